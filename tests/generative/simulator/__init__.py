"""Deploy random histories of a project and compare the result with plain Django's.

README.rst explains how to run the simulator. These modules describe a history:

- ``design``: one release's models, as plain data.
- ``changes``: the changes that a pull request can make to them.
- ``history``: pull requests grouped into deployments, and their JSON form.
- ``generate``: builds a random history from a seed.

These modules play it:

- ``simulation``: the deployment pipelines. Start here.
- ``project`` and ``source``: each release's files.
- ``commands``: runs management commands, which are the only way Syzygy is used.
- ``release`` and ``traffic``: live releases, and what they write and expect to read.
- ``restrictions``: the rows that both releases disallow.
- ``reference`` and ``plain_operations``: the same migrations, applied by plain Django.
- ``databases`` and ``extras``: the catalog, and objects that Django doesn't know about.
- ``results``: faults and other outcomes.

``shrink`` reduces a failing history, and ``cli`` is the command line.
``test_simulator`` plays fixed histories in CI.
"""
