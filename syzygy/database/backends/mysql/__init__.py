"""MySQL and MariaDB, which have online DDL of their own, and can't roll back DDL.

Begin with ``backend.py``. ``online.py`` makes the server refuse a long lock, and
``editor.py`` applies that to Django's statements. ``locks.py`` tells what a statement
locks, for which ``probe.py`` tries the statement on an empty table. ``predictions.py``
predicts the lock from the fields alone, and ``probe_fallback.py`` decides if the
statement can't be tried. ``digests.py`` reads the query statistics, ``privileges.py``
the grants, ``blockers.py`` who holds a lock, and ``binlog.py`` the lag of replicas.
"""
