"""Run Django's own migration tests with Syzygy.

``tox run -e django-suite,django-suite-postgresql``

The operation tests use the states from ``syzygy.analysis.states``. The command tests
use Syzygy's commands, and ``differences.toml`` lists the ones that fail.

The tests come from the source distribution for the installed version of Django.
"""
