"""Deploy changes while clients write, and while the commands are disrupted.

README.rst explains how to run this test. Its modules are:

- ``scenarios``: the models, their changes, and a random selection for a seed.
- ``deployment``: the order of the commands, and what is checked when. Begin here.
- ``project``: the files of the project, and its commands.
- ``disruptions``: how a command is killed, cancelled or disconnected.
- ``clients``: the threads that use the ORM.
- ``ledger``: the acknowledged writes, with which each read is compared.
- ``schemas``: the database, and the schema that plain Django produces.
- ``results``: faults and statistics.

``cli`` is the command line, and ``test_load`` runs a short sample in CI.
"""
