"""Resumes interrupted migrations on MySQL and MariaDB, which can't roll back DDL.

While a migration runs, a journal entry records how far it has come. The next
``migrate`` continues there, even if the file was corrected, provided that the file
still describes what has run. Otherwise the command is refused.

Begin with ``progress.py``, which has the entry and its signature. ``outline.py``
numbers the operations of a file, and ``fingerprints.py`` shows whether they were
edited. ``tracking.py`` runs the operations and records the progress, with what
``effects.py`` finds changed in the tables. The next command begins with
``interrupted.py``, and ``resumption.py`` continues the migration itself.
``sessions.py`` restores the variables of a user's SQL. ``advice.py`` has the refusals.
"""
