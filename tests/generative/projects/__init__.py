"""Put random projects through ``makemigrations``, and test the files that it writes.

README.rst explains how to run it.

- ``design``: a project's models, and their source code.
- ``generate``: builds a project's releases from a seed, with a few edits in each.
- ``checkout``: the project's files, and the migration graph that they make.
- ``trials``: what the files have to do, with and without a database. Start here.
- ``expected``: the failures that are left on purpose.
- ``cli``: the command line.
"""
