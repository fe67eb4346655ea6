"""The checks, one per module, each named after the code that it reports.

A module's docstring is the user documentation for its check, and ``--explain`` prints
it. State the problem, then the fix, then a bad and a good example, and leave any
details for last. Each example is the body of a ``Migration`` class. The tests verify
that the check reports the bad one and accepts the good one. See ``irreversible.py`` for
a short check to start from.
"""
