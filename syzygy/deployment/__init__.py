"""Runs the steps that ``planning`` yields, and tells how far a deployment has come.

Begin with ``executor.py``, which runs and reports each step of ``migrate``, with the
help of ``progress.py``. ``status.py`` is ``migrate --status``. ``backfill.py`` selects
the work of the ``backfill`` command, ``workers.py`` hands that work to a task queue,
and ``work_locks.py`` keeps ``migrate`` from doing the same work at the same time.
"""
