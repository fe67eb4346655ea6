"""Deploy changes while clients are writing and the commands are being disrupted.

README.rst explains how to run this test. Its modules are:

- ``scenarios``: the models and their changes, selected at random from a seed.
- ``deployment``: the order of the commands, and what's checked when. Start here.
- ``project``: the project's files and commands.
- ``disruptions``: kills, cancels or disconnects a command.
- ``clients``: the threads that use the ORM.
- ``ledger``: the acknowledged writes, which every read is checked against.
- ``schemas``: the database's schema, and the one that plain Django produces.
- ``results``: faults and statistics.

``cli`` is the command line, and ``test_load`` runs a short sample in CI.
"""
