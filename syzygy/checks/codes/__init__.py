"""The checks. Each module is named after the code that reports and comments use.

The docstring of a module is its documentation, which ``--explain`` also prints. It has
the problem, the action, a bad and a good example, and only then any details. The
examples are bodies of a ``Migration`` class. The tests verify that the check reports
the bad example and accepts the good one. ``irreversible.py`` is a short one.
"""
