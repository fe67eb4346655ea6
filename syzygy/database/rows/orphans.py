"""Find rows that were orphaned while their foreign key constraint was dropped."""

from collections.abc import Iterator
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import Exists, ForeignKey, Model, OuterRef

from syzygy.database.rows.violations import Violation, count_violation
from syzygy.diagnostics import Paragraph


def describe_orphans(
    model: type[Model], field_name: str, connection: BaseDatabaseWrapper
) -> Iterator[Paragraph]:
    """Yield a count of a relation's orphaned rows, along with a query to find them.

    For a many-to-many field, look for orphans in its through table.
    """
    # The type stubs can't tell which kind of relation this is.
    field: Any = model._meta.get_field(field_name)
    fields = [field]
    if field.many_to_many:
        fields = field.remote_field.through._meta.local_fields
    for foreign_key in fields:
        if isinstance(foreign_key, ForeignKey):
            for counted in count_violation(_get_orphans(foreign_key), connection):
                yield counted.paragraph


def _get_orphans(field: Any) -> Violation:
    same_key = {field.target_field.name: OuterRef(field.attname)}
    targets = field.related_model._base_manager.filter(**same_key)
    referring = field.model._base_manager.exclude(**{field.attname: None})
    orphans = referring.filter(~Exists(targets))
    description = f"refer to a deleted row through {field.column}"
    return Violation(description, orphans.values("pk"))
