"""Run the steps that a planner yields, and record and report on each one.

Start with ``executor.py``. The other modules are:

- ``long_locks.py``: refuses a long lock on a table above ``MIGRATION_LONG_LOCK_LIMIT``,
  and warns about other long locks, including those of postponed migrations.
- ``recording.py``: records releases and deployments in the journal.
- ``reporting.py``: prints and logs each step, sends ``pre_step`` and ``post_step``, and
  adds advice to a database error.
- ``progress.py``: polls the server for the progress of a slow statement.
- ``outcomes.py``: says what state a failed step has left the database in.
- ``receivers.py``: warns about ``post_migrate`` receivers that never run because the
  command failed.
- ``lost_triggers.py``: warns about triggers that SQLite loses when it copies a table.
"""
