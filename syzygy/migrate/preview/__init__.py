"""Preview a command's steps, with their SQL and locks, without running them.

Start with ``dry_run.py``, which builds the plan. ``formats.py`` and ``stage_labels.py``
format it for ``migrate --plan``. A real run also builds the plan, so that
``migrate/execution/long_locks.py`` can refuse a long lock before the first step.
"""
