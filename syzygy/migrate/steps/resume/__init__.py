"""Resume interrupted migrations on MySQL and MariaDB, which can't roll back DDL.

If a migration adds two columns and fails on the second, the first stays in place, and
rerunning the migration from the top would fail. So while a migration runs, a journal
entry records how far it has gotten and what its tables look like. The next ``migrate``
picks up from there, but only if the actual tables match the entry. Otherwise, it lists
what has run and asks the user to say where to continue with ``--resume-at``.

Start with ``progress.py``, which defines the entry, and ``locating.py``, which decides
where to resume. The other modules are:

- ``outline.py``: numbers a migration's operations.
- ``definitions.py``: compares table definitions.
- ``tracking.py``: runs the operations and records their progress.
- ``interrupted.py``: deals with interrupted steps at the start of the next command.
- ``resumption.py``: resumes the migration itself.
- ``advice.py``: builds the messages.
"""
