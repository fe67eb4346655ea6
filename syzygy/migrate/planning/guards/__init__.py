"""Checks that make ``migrate`` stop or print a warning before its first step.

Start with ``errors.py`` and ``warnings.py``. Each of the other modules detects one
kind of problem:

- ``changed_conversions.py``: a ``ConvertFields`` doesn't match its sync triggers.
- ``empty_backfills.py``: a ``Backfill`` can't match any rows.
- ``invalid_indexes.py``: a migration's failed concurrent build left an invalid index.
- ``newer_release.py``: the code was rolled back, but the database wasn't.
- ``restores.py``: the tables don't match the journal, for example after a restore.
- ``rewritten_history.py``: the migration files don't match the journal.
- ``squashes.py``: a squash is half applied, and its remaining files are gone.

The checks for a rollback are in ``migrate/planning/rollback/``, and long locks are
refused in ``migrate/execution/long_locks.py``.
"""
