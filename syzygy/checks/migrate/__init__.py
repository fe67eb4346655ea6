"""The checks that ``migrate`` runs before changing anything, one module per stage.

``late_jobs.py``, ``repeated_copies.py``, and ``rollbacks.py`` find the losses that
depend on earlier commands, in either stage. ``losses.py`` and ``migration_code.py``
have what they share.
"""
