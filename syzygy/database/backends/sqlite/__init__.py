"""SQLite, which has no online DDL, and alters most columns by copying their table.

Begin with ``backend.py``. ``editor.py`` keeps what Django would lose in such a copy,
and ``objects.py`` reads it from the catalog. ``file_locks.py`` has the migration lock.
"""
