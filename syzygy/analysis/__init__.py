"""Facts about operations, fields and graphs, without a database.

Begin with ``operation_info.py``, which says what one operation does.
``table_changes.py`` says what it does to a table. ``code_text.py`` reads its code, and
``dynamic_code.py`` says whether that is enough. ``fields.py``, ``column_types.py``,
``constraints.py`` and ``restrictions.py`` look up and compare what a model declares,
and ``field_copies.py`` varies a field. ``columns.py`` names the columns and tables of a
state. ``lineage.py`` follows a field through renames, and ``graph.py`` looks up
migrations. ``usage.py`` distinguishes what the models use from what the tables have.

``sql/`` reads the text of SQL, and ``states/`` decides which models an operation sees.
"""
