"""The system checks for ``manage.py check``. Importing this package registers them.

``migrations.py`` rejects migrations that are unsafe or that mix pre-deploy and
post-deploy operations. ``settings.py``, ``databases.py``, and ``installation.py`` check
the project's setup. Nearly every management command runs the system checks, so slow
imports are deferred until they're needed.
"""

from syzygy.checks.system import databases, installation, migrations, settings  # noqa: F401
