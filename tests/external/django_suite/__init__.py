"""Runs Django's own tests of migrations with Syzygy.

``tox run -e django-suite,django-suite-postgresql``

The tests of operations run with the states of ``syzygy.analysis.states``. The tests of
the commands run with Syzygy's, and ``differences.toml`` lists those that fail.

The tests come from the source distribution of the installed version of Django.
"""
