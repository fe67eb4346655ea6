"""``manage.py check``. Importing this package registers the system checks.

``migrations.py`` rejects mixed and unsafe migrations. ``settings.py``, ``databases.py``
and ``installation.py`` check the project's setup. Nearly every command runs all of
these, so they import what takes long only when they need it.
"""

from syzygy.checks.system import databases, installation, migrations, settings  # noqa: F401
