"""Keep a default that SQL gave to a column whose field is being removed.

Such a default already lets the new release omit the column. Django's state doesn't have
it, so a temporary default would overwrite it for good, and so would allowing NULL on
MySQL or SQLite.
"""

from collections.abc import Sequence

from django.db.migrations import AlterField, Migration
from django.db.models import NOT_PROVIDED, Field

from syzygy.analysis.columns import get_name
from syzygy.analysis.field_copies import with_options
from syzygy.analysis.operation_info import (
    FieldOrModel,
    OperationInfo,
    analyze_migration,
)
from syzygy.migrate.steps.database import Database
from syzygy.migrate.transitional.elements import ElementKey, Elements, get_state_field
from syzygy.migrate.transitional.schema import TransitionalSchema


def keep_sql_defaults(
    database: Database,
    schema: TransitionalSchema,
    postponed: Sequence[Migration],
    needed: Elements,
) -> Elements:
    """Return ``needed`` without the changes that a default from SQL makes needless."""
    infos = [info for migration in postponed for info in analyze_migration(migration)]
    removed = {info.dropped for info in infos}
    elements = dict(needed)
    for key, target in needed.items():
        if not isinstance(target, Field):
            continue
        if FieldOrModel(key.model, key.field_name) not in removed:
            continue
        if any(_needs_usual_changes(database, key, info) for info in infos):
            continue
        actual = get_state_field(schema.state, key)
        if not actual.has_db_default() and _has_default(database, schema, key):
            elements[key] = with_options(
                target, null=actual.null, db_default=NOT_PROVIDED
            )
    return elements


def _needs_usual_changes(
    database: Database, key: ElementKey, info: OperationInfo
) -> bool:
    """Return whether a postponed operation rules out relying on a column's default."""
    if info.model != key.model or info.dropped:
        return False
    if database.backend.features.copies_tables:
        # Django would lose the default by copying the table, while the new release is
        # running and the column still exists.
        return True
    if info.conversion:
        # The sync triggers need NULL to tell which fields a release has omitted.
        return key.field_name in info.conversion.backwards
    operation = info.operation
    return isinstance(operation, AlterField) and operation.name == key.field_name


def _has_default(
    database: Database, schema: TransitionalSchema, key: ElementKey
) -> bool:
    """Return whether the catalog shows a default for a field's column."""
    name = get_name(schema.models, key.model, key.field_name)
    if name is None or not name.column:
        return False
    column = database.backend.catalog.read_column(*name)
    if column is None or column.default is None:
        return False
    # In a preview, the catalog doesn't reflect the earlier steps yet.
    quoted_column = database.backend.quote(name.column)
    return not database.forecast.drops_default(name.table, quoted_column)
