"""The system checks for ``manage.py check``. ``apps.py`` registers them.

``migrations.py`` rejects migrations that are unsafe or that mix pre-deploy and
post-deploy operations. ``settings.py``, ``databases.py``, and ``installation.py`` check
the project's setup. Nearly every management command runs the system checks, so slow
imports are deferred until they're needed.
"""
