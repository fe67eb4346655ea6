"""Work out what SQL does from its text alone, without a database.

Start with ``text.py``, which splits a script into statements and finds its strings and
tables. ``actions.py``, ``locks.py``, ``transactions.py``, and ``writes.py`` then match
regular expressions against those statements. ``sets.py`` compares expressions.
"""
