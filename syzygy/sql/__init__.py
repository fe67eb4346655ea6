"""What the text of SQL tells without a database.

``text`` finds the strings, statements and tables in a script. ``changes`` and ``locks``
match regular expressions against the result.
"""
