"""MySQL and MariaDB, which have online DDL of their own, and can't roll back DDL.

Begin with ``backend.py``. ``online.py`` makes the server refuse a long lock, and
``editor.py`` applies that to Django's statements. ``locks.py`` tells what a statement
locks, for which ``probe.py`` tries the statement on an empty table.
``predictions.py`` tells that from the fields alone. ``binlog.py`` measures the lag of
replicas.
"""
