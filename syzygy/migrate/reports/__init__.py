"""Tell the user where a deployment stands and what to run next.

- ``status.py``: implements ``migrate --status``, including its advice on what to run.
- ``summary.py``: prints the plan, the postponed migrations and the remaining work after
  Django's own ``migrate`` output.
- ``violating_rows.py``: warns about existing rows that will cause trouble for postponed
  migrations.
- ``next_commands.py``: works out that summary's last lines, which say what to run next.

Whatever is printed while the steps are running comes from ``migrate/execution/``.
"""
