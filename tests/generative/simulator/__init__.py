"""Deploy random histories of a project, and compare the result with plain Django's.

README.rst explains how to run the simulator. These modules describe a history:

- ``design``: the models of one release, as plain data.
- ``changes``: what a pull request does to them.
- ``history``: pull requests grouped into rollouts, and their JSON form.
- ``generate``: a random history for a seed.

These modules play a history:

- ``simulation``: the deployment pipelines. Begin here.
- ``project`` and ``source``: the files of each release.
- ``commands``: management commands, which are the only way in which Syzygy is used.
- ``release`` and ``traffic``: live releases, and what they write and expect to read.
- ``restrictions``: the rows that both releases forbid.
- ``reference`` and ``plain_operations``: the same migrations, applied by plain Django.
- ``databases`` and ``extras``: the catalog, and objects that Django doesn't know.
- ``results``: faults, and other ends of a history.

``shrink`` reduces a history that has a fault, and ``cli`` is the command line.
``test_simulator`` plays fixed histories in CI.
"""
