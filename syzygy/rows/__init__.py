"""Reads and writes the rows of tables: backfills, conversions and verifications.

Begin with ``batches.py``, on which every backfill is built. ``conversions.py`` keeps
two sets of columns in sync, and ``verification.py`` confirms a copy before its original
is dropped. ``violations.py`` finds the rows that a new constraint would reject.
"""
