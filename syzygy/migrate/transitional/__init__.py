"""Temporary schema changes that let both releases use the database during a rollout.

Between ``migrate --pre-deploy`` and ``migrate``, the database is less strict than the
models. For example, a new NOT NULL column has a temporary default so that the old
release can still insert rows. A field or constraint in this condition is *relaxed*.

Start with ``strategies/``, which defines what each kind of operation needs. Then read
``schema.py``, which represents the resulting *transitional schema* as a
``ProjectState``. The other modules translate between that state, the journal, and the
database's catalog. Nothing in this package alters tables. The steps that do are in
``migrate/planning/temporary_changes.py``.
"""
