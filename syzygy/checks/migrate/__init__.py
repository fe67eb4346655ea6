"""The checks that ``migrate`` runs before changing anything, one module per stage.

``late_jobs.py`` and ``rollbacks.py`` find the losses that depend on earlier commands,
in either stage, and ``losses.py`` has what they share.
"""
