"""The journal: Syzygy's own record of deployments, kept next to ``django_migrations``.

Start with ``records.py``, which defines rollouts and entries. ``tables.py`` stores
them, and ``validation.py`` checks every row that's read back. ``records.py`` decides
which rollout a command belongs to, and ``releases.py`` names the releases.
``loader.py`` extends Django's migration loader to take the journal into account, and
``lock.py`` makes sure that only one ``migrate`` runs at a time.
"""
