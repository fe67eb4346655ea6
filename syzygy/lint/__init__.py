"""The checks of ``check_migrations``: find what breaks a release or locks a table.

Begin with ``catalog.py``, which has the checks. ``review.py`` selects the migrations,
with the help of ``git.py``, ``linter.py`` runs the checks on them, and ``reporters.py``
formats the findings.
"""
