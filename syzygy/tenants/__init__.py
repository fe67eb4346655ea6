"""The app that makes ``migrate`` work with django-tenants.

``management/commands/migrate_schemas.py`` is the command for all schemas. ``survey.py``
tells it which tenants have work to do, and ``running.py`` hands these to an executor of
django-tenants, which runs the command in ``schema.py`` for each. No other package
imports from here.
"""
