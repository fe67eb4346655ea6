"""Make ``migrate`` an alias for ``migrate_schemas``, as django-tenants does."""

from syzygy.tenants.management.commands.migrate_schemas import Command

__all__ = ["Command"]
