"""The checks, with one module for each code. Start with ``irreversible.py``.

A module is named after its code. It has a ``HEADLINE``, which is the first line of its
messages, and one or more functions that are declared with the decorators in
``base/check.py`` and listed in ``registry.py``. The few checks that can't be declared
this way have a comment that names their caller.

A module's docstring is the user documentation for its check, and ``--explain`` prints
it. State the problem, then the fix, then a bad and a good example, and leave any
details for last. Each example is the body of a ``Migration`` class. The tests verify
that the check reports the bad one and accepts the good one.
"""
