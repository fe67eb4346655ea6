"""The code that talks to the database. Planning what a command does happens elsewhere.

Each subpackage imports only from the ones listed after it:

``rows/``
    Backfilling, converting and verifying rows, and finding rows that violate a
    constraint.
``journal/``
    The tables in which Syzygy records deployments and temporary changes, and the lock
    that lets only one ``migrate`` run at a time.
``backends/``
    Everything that differs between databases: introspection, locks and lock timeouts,
    online DDL, triggers, query statistics and replicas. Start with ``base.py``.
"""
