"""Runs the steps that ``planning`` yields, and tells how far a deployment has come.

Begin with ``executor.py``, which runs each step of ``migrate``. ``problems.py`` may
refuse the command first, ``reporting.py`` and ``progress.py`` show the steps, and
``recording.py`` keeps the record of the rollout. ``status.py`` is ``migrate --status``.

``backfill.py`` selects the work of the ``backfill`` command, and ``workers.py`` hands
that work to a task queue.
"""
