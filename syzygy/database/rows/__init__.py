"""Reads and writes the rows of tables: backfills, conversions and verifications.

Begin with ``backfills.py``, and ``batches.py``, on which every backfill is built.
``ranges.py`` divides a backfill among workers. ``conversions.py`` keeps two sets of
columns in sync, ``conversion_runner.py`` ends or reverts such a conversion, and
``verification.py`` confirms a copy before its original is dropped.
``conversion_trials.py`` tries a conversion before it begins.
``violations.py``, ``nulls.py`` and ``orphans.py`` find rows that violate a constraint.
"""
