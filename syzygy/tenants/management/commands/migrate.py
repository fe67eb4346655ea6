"""``migrate`` is another name of ``migrate_schemas``, as in django-tenants."""

from syzygy.tenants.management.commands.migrate_schemas import Command

__all__ = ["Command"]
