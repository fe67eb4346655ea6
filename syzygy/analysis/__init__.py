"""Inspect migration operations, fields, and graphs without touching the database.

Start with ``operation_info.py``, which describes what a single operation does.

- ``table_changes.py`` works out how an operation changes a table.
- ``code/`` reads the Python code in migrations.
- ``fields.py``, ``column_types.py``, ``constraints.py``, and ``restrictions.py`` look
  up and compare the fields and constraints that models declare.
- ``field_copies.py`` copies a field with different options.
- ``columns.py`` lists the tables and columns in a project state.
- ``lineage.py`` tracks fields and models across renames, and ``reused_names.py`` finds
  the indexes that stay behind when a field takes over another's name.
- ``sources.py`` finds the tables that SQL copies rows from.
- ``migration_files.py`` finds operations and ignore comments in a migration's source,
  and ``function_source.py`` finds a function's syntax tree.
- ``graph.py`` looks up migrations in the migration graph.
- ``usage.py`` tracks where the models and the actual tables differ.
- ``sql/`` parses SQL, and ``states/`` renders the models that each operation needs.
"""
