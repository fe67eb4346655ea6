"""Temporary changes, which let both releases use the database during a rollout.

Between ``migrate --pre-deploy`` and ``migrate`` the database is less strict than the
models. Begin with ``strategies/``, which says what each kind of operation needs, and
then read ``schema.py``, which has the resulting *transitional schema* as a
``ProjectState``. The other modules translate between that state, the journal and the
catalog. Nothing here changes a table: ``migrate/planning/temporary.py`` has those
steps.
"""
