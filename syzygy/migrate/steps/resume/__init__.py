"""Resumes interrupted migrations on MySQL and MariaDB, which can't roll back DDL.

While a migration runs, a journal entry records how far it has come, and how it has left
its tables. The next ``migrate`` continues only if the catalog proves that entry right.
Otherwise it says what has run, and the user names the place with ``--resume-at``.

Begin with ``progress.py``, which has the entry, and ``locating.py``, which decides
where to resume. ``outline.py`` numbers the operations of a file, and ``definitions.py``
compares tables. ``tracking.py`` runs the operations and records the progress. The next
command begins with ``interrupted.py``, and ``resumption.py`` continues the migration
itself. ``advice.py`` has the messages.
"""
