"""An app that makes Syzygy's ``migrate`` work with django-tenants.

``management/commands/migrate_schemas.py`` is the command that migrates all schemas. It
uses ``survey.py`` to find the tenants that have work to do, and ``running.py`` to pass
them to a django-tenants executor, which runs the command in ``schema.py`` for each one.
Nothing else in Syzygy imports this package.
"""
