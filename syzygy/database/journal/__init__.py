"""What the database records about its deployments, and who may write that record.

Begin with ``records.py``, which defines a rollout and an entry. ``tables.py`` stores
them, and ``validation.py`` checks each row that is read. ``rollouts.py`` decides which
rollout a command belongs to, and ``releases.py`` names the releases. ``loader.py``
combines the journal with ``django_migrations``. ``lock.py`` has the migration lock.
"""
