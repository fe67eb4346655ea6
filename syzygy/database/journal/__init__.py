"""The journal: Syzygy's own record of deployments, kept next to ``django_migrations``.

Start with ``records.py``, which defines deployments and entries. ``tables.py`` stores
them in the rows that ``schema.py`` defines, and ``validation.py`` checks every row
that's read back. ``deployments.py`` decides which deployment a command belongs to, and
``releases.py`` names the releases.
``loader.py`` extends Django's migration loader to take the journal into account, and
``migration_lock.py`` makes sure that only one ``migrate`` runs at a time.
"""
