"""One step of a plan: what it is, which SQL it has, and how it is resumed.

Begin with ``step.py``. ``database.py`` describes the database that a step is for,
``concerned_tables.py`` tells whether a step may concern a large table,
``alteration.py`` says what a migration is to do, ``collecting.py`` lets Django write
its SQL, and ``running.py`` runs it. A preview calls ``drafting.py`` instead.
``resume/`` continues an interrupted step on MySQL, where ``gaps.py`` guards a replaced
constraint. ``project_code.py`` finds the Python code that a step mustn't run twice.
"""
