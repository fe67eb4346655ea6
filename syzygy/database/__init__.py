"""What talks to the database. Nothing here plans a command.

Each folder imports only from those below it:

``rows/``
    Backfills, conversions, verifications, and the search for violating rows.
``journal/``
    The record of rollouts and temporary changes, and the migration lock.
``backends/``
    What differs between the servers: catalog queries, locks and their timeouts, online
    DDL, triggers, query statistics and replicas. Begin with its ``base.py``.
"""
