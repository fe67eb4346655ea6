"""PostgreSQL, on which Syzygy prebuilds the objects of large tables.

Begin with ``backend.py``. ``online.py`` has the SQL that prebuilds an index or a
constraint, and ``partitions.py`` applies it to partitioned tables. A type change has
``shadow_columns.py``, ``allowlist.py`` and ``snapshots.py``. ``locks.py`` tells what a
statement locks, for which ``probe.py`` tries the statement on an empty table.
``predictions.py`` predicts the lock from the fields alone, and ``probe_fallback.py``
decides if the statement can't be tried. ``advisory_locks.py`` has the migration lock.

``timeouts.py`` sets the lock timeout, finds who holds a lock, and cancels an
autovacuum. ``editor.py`` extends Django's schema editor, ``triggers.py`` has the sync
triggers, and ``statistics.py`` reads ``pg_stat_statements``.
"""
