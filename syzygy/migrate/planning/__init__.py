"""Turn a ``migrate`` command into steps. No table changes until a step is run.

Start with ``Planner.steps()`` in ``planner.py``. It's a generator, so ``migrate`` runs
each step before asking for the next one, while ``migrate/preview/`` goes through the
same steps without running them. The differences between the two stages are in
``pre_deploy.py`` and ``post_deploy.py``.

Choosing which migrations to run
    ``request.py`` and ``selection.py``.
Errors and warnings before the first step
    ``guards/``.
Applying migrations
    ``forwards.py``, which uses ``django_executor.py`` and hands each migration over to
    ``single_migration.py``.
Rolling back
    ``rollback/``, which chooses what to unapply, checks that it's safe, and plans the
    steps with the help of the same two modules.
Steps before, between, and after the migrations
    ``waiting.py``, ``journal_steps.py``, ``conversions.py``, ``temporary_changes.py``,
    and ``default_drops.py``. ``ownership.py`` decides which temporary changes to clean
    up, and ``replaced_constraints.py`` which constraints can't be dropped early.
"""
