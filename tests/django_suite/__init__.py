"""Runs Django's own tests of migrations with the states of ``syzygy.states``.

``tox run -e django-suite,django-suite-postgresql``

The tests come from the source distribution of the installed version of Django.
"""
