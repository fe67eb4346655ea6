"""What the text of SQL tells without a database.

Begin with ``text.py``, which finds the strings, statements and tables in a script.
``actions.py``, ``locks.py`` and ``transactions.py`` match regular expressions against
the result.
"""
