"""Preview a command's steps, with their SQL and locks, without running them.

Start with ``dry_run.py``, which lists the steps. ``effects.py`` works out how each one
affects its tables, and ``formats.py`` and ``stage_labels.py`` format the result for
``migrate --plan``. A real run also builds the plan, so that
``migrate/execution/long_locks.py`` can refuse a long lock before the first step.
"""
