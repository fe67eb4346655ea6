"""Try every small change to a field or model, with Syzygy and with plain Django.

README.rst explains how to run the enumeration. These modules define the cases:

- ``alphabet``: the field definitions, the things that can refer to a field, and the
  changes to a model. Start here.
- ``cases``: the families of cases, which combine these in every possible way.
- ``limits`` and ``postponed``: the families that vary sizes and ``on_delete``, and that
  put each change next to an unrelated removal.
- ``design``: one release's models and their source code.
- ``habits``, ``renames`` and ``replacements``: the families with handwritten files.
  ``scripts`` has the source code for those files, and ``statements`` has their SQL.
- ``excluded``: the parts of Django that the alphabet deliberately leaves out.

These modules play a case:

- ``pipelines``: the sequences of commands. Read this next.
- ``oracles``: what must be true after the commands, checked using ``comparisons``.
- ``coexistence``: what must be true between them, as the releases try ``actions``.
- ``twins``: the pipelines and oracle for harmless renames.
- ``declarations``: the pipelines and oracles for replaced fields.
- ``expected``: the differences from Django that the manual allows.
- ``reference``: what plain Django does with the same files.
- ``writers``: writes migration files with Django's or Syzygy's ``makemigrations``.
- ``deployment``: the steps in a pipeline. ``rows`` has what the releases insert.
- ``project``: the files and management commands, which are the only way Syzygy is used.
- ``databases``: reads the database's schema and rows.

``results`` has the findings, ``summary`` groups them, and ``cli`` is the command line.
``test_enumeration`` plays a fixed sample and the cases in ``regressions.txt`` in CI,
and ``test_alphabet`` checks that the alphabet keeps up with Django. ``examples`` has
the named cases that both use.
"""
