"""Turns a ``migrate`` command into steps. Only running a step changes a table.

Begin with ``Planner.steps()`` in ``planner.py``. It is a generator: ``migrate`` runs
each step before it asks for the next one, and ``migrate/preview/`` takes the same
steps, and runs none. ``pre_deploy.py`` and ``post_deploy.py`` have what the stages do
differently.

Which migrations run
    ``request.py``, ``selection.py`` and ``rollback.py``.
What is refused, or pointed out
    ``guards/``.
The steps of the migrations
    ``forwards.py`` and ``backwards.py``. Both use ``migration_steps.py``, and end in
    ``alteration.py``.
The steps around the migrations
    ``waiting.py``, ``journal_steps.py``, ``conversions.py``, ``temporary.py`` and
    ``default_drops.py``. ``ownership.py`` decides which temporary changes end, and
    ``replaced_constraints.py`` which constraints are never dropped temporarily.
"""
