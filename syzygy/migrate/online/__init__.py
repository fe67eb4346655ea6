"""Migrate large tables online, so that clients can keep reading and writing them.

Some of Django's statements, such as CREATE INDEX, lock a table for as long as it takes
to scan it. This package does that slow work ahead of the migration, without a long
lock. For example, it *prebuilds* the index concurrently under a temporary name. The
migration then *takes over* the index, which only requires renaming it.

Start with ``planner.py``, which picks the slow statements out of a migration, and
``prebuild_planner.py``, which extends it for PostgreSQL. The other modules are:

- ``building.py``: steps that prebuild indexes, constraints and shadow columns.
- ``swaps.py``: steps that change a column's type.
- ``null_backfills.py``: steps that replace NULLs before a column becomes NOT NULL.
- ``prebuilt.py``: tracks prebuilt objects in the journal and drops unused ones.
- ``conflicts.py``: detects statements that invalidate a prebuilt object.
- ``long_lock_causes.py``: explains why a migration can't run online.
- ``takeover.py``: the SQL that's left for the migration itself to run.
"""
