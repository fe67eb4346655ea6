"""The transitional schema, which both releases can use, as a ``ProjectState``.

Between ``migrate --pre-deploy`` and ``migrate`` the database is less strict than the
models. The journal records each difference, and this package translates between the
two. It changes no table.
"""
