"""The steps that make up a ``migrate`` plan, and the code that runs and resumes them.

A step is a unit of work, such as applying a migration or building an index. A preview,
such as ``migrate --plan``, goes through the same steps without running them.

Start with ``step.py``. The other modules are:

- ``database.py``: the database being migrated.
- ``large_tables.py``: predicts whether a step may touch a large table.
- ``adapted_migration.py``: describes a migration that's ready to run.
- ``collecting.py``: generates a migration's SQL without running it.
- ``running.py``: runs the migration. A preview uses ``drafting.py`` instead.
- ``giving_way.py``: rolls back a data migration that keeps clients waiting, unless
  ``connection_use.py`` has seen it use another connection.
- ``resume/``: resumes interrupted steps on MySQL.
- ``unique_swaps.py`` and ``gaps.py``: keep bad rows out while MySQL replaces a
  constraint.
- ``strict_mode.py``: keeps MySQL from changing values that don't fit.
- ``project_code.py``: finds Python code that a step must not run twice.
"""
