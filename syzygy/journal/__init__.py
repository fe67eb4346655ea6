"""What the database records about its deployments, and who may write that record.

Begin with ``tables.py``, which has the rollouts and the temporary changes.
``rollouts.py`` decides which rollout a command belongs to. ``loader.py`` combines the
journal with ``django_migrations``, and ``lock.py`` is the migration lock.
"""
