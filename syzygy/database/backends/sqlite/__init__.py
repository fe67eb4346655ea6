"""Support for SQLite, which has no online DDL and copies a table for most changes.

Start with ``backend.py``. ``editor.py`` preserves the triggers, indexes and columns
that Django would lose when it copies a table, and ``objects.py`` reads their
definitions. ``file_locks.py`` implements the migration lock.
"""
