"""Preview a command's steps, with their SQL and locks, without running them.

Start with ``dry_run.py``, which builds the plan. ``formats.py`` and ``stage_labels.py``
format it for ``migrate --plan``. ``long_locks.py`` uses it to refuse long locks before
``migrate`` runs its first step.
"""
