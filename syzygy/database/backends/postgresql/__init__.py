"""PostgreSQL support, including changing large tables without blocking them.

Start with ``backend.py``, which ties the other modules together.

On a large table, Syzygy "prebuilds" indexes and constraints: it builds them online
before their migration runs. ``online.py`` generates the SQL, and ``partitions.py``
adapts it to partitioned tables. Column type changes are handled by
``shadow_columns.py``, with help from ``allowlist.py`` and ``snapshots.py``.
``corrupt_indexes.py`` rules out online builds on versions that get them wrong.

``analyzer.py`` works out what a statement locks, using ``probe.py`` to test it on an
empty copy of the table, or ``probe_fallback.py`` if that isn't possible.
``predictions.py`` predicts locks from the model fields alone.

``advisory_locks.py`` implements the migration lock. ``timeouts.py`` sets the lock
timeout, finds out who holds a lock, and cancels autovacuum. ``editor.py`` extends
Django's schema editor, ``triggers.py`` manages sync triggers, and ``statistics.py``
reads ``pg_stat_statements``.
"""
