"""Lists the steps of a command with their SQL and their locks, and runs none.

Begin with ``plan.py``. ``reports.py`` formats its result for ``migrate --plan``, and
``long_locks.py`` uses it to refuse a long lock before the first step of ``migrate``.
"""
