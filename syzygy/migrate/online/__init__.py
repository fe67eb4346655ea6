"""How a step avoids a long lock on a large table.

Begin with ``planner.py``, which takes the slow statements out of a migration, and which
``prebuild_planner.py`` extends for PostgreSQL. The steps that replace these statements
are in ``building.py`` (indexes, constraints and shadow columns), ``swaps.py`` (type
changes) and ``null_backfills.py`` (NOT NULL). ``prebuilt.py`` records and drops the
prebuilt objects, and ``conflicts.py`` tells when one has become useless.
``obstacles.py`` explains why a migration can't run online. ``takeover.py`` has the
result: the SQL that the migration still runs.
"""
