"""Turns a ``migrate`` command into steps.

:meth:`Planner.steps <syzygy.planning.planner.Planner.steps>` is a generator, and
changes nothing itself. ``migrate`` runs each step before it asks for the next one.
``migrate --plan`` and the other readers of the plan take the same steps from
:func:`~syzygy.preview.plan.make_plan`, and run none.
"""
