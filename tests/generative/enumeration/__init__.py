"""Try every small change of a field or a model, with Syzygy and with plain Django.

README.rst explains how to run the enumeration. These modules say what is tried:

- ``alphabet``: the definitions of a field, what can refer to a field, and the changes
  of a model. Begin here.
- ``cases``: the families, which combine them in every way.
- ``design``: the models of one release, and their source.
- ``habits``, ``renames`` and ``replacements``: the families whose files are written by
  hand. ``scripts`` has the source of such files, and ``statements`` their SQL.
- ``excluded``: what Django has, and the alphabet lacks on purpose.

These modules play a case:

- ``pipelines``: the orders in which the commands run. Read this next.
- ``oracles``: what has to hold after them, with the help of ``comparisons``.
- ``coexistence``: what has to hold between the commands, for the releases' ``actions``.
- ``twins``: the pipelines and the oracle for harmless renames.
- ``declarations``: the pipelines and the oracles for replaced fields.
- ``expected``: the differences from Django that the manual allows.
- ``reference``: what plain Django does with the same files.
- ``writers``: the migration files, from Django's ``makemigrations`` or from Syzygy's.
- ``deployment``: the steps of a pipeline. ``rows`` has what the releases insert.
- ``project``: the files, and management commands, which are the only way in which
  Syzygy is used.
- ``databases``: the schema and the rows of the database.

``results`` has the findings, ``summary`` groups them, and ``cli`` is the command line.
``test_enumeration`` plays a fixed sample in CI, and the cases of ``regressions.txt``.
``test_alphabet`` checks that the alphabet keeps up with Django. ``examples`` has the
named cases that both use.
"""
