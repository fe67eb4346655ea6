"""Support for MySQL and MariaDB, which have online DDL but can't roll back DDL.

Start with ``backend.py``. ``online.py`` tells the server to refuse a statement rather
than take a long lock, and ``editor.py`` applies that to Django's statements.
``rebuilds.py`` works around a bug that loses rows, and ``session.py`` changes
variables such as ``sql_mode``.

``analyzer.py`` works out what a statement locks, using ``probe.py`` to test it on an
empty copy of the table, or ``probe_fallback.py`` when that isn't possible.
``predictions.py`` predicts locks from the model fields alone, and ``detours.py``
predicts what ``rebuilds.py`` will do.

``digests.py`` reads query statistics, ``privileges.py`` reads grants, ``blockers.py``
finds out who holds a lock, and ``binlog.py`` measures replica lag.
``migration_lock.py`` lets one command migrate at a time.
"""
