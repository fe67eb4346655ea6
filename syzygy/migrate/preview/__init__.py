"""Lists the steps of a command with their SQL and their locks, and runs none.

Begin with ``dry_run.py``. ``reports.py`` and ``verdicts.py`` make the output of
``migrate --plan``. ``long_locks.py`` uses the plan to refuse a long lock before the
first step of ``migrate``.
"""
