"""The steps that create and remove temporary changes of columns and constraints."""

from collections.abc import Generator, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

from django.db import DatabaseError, DataError
from django.db.migrations import AlterField, Migration
from django.db.migrations.operations.base import Operation
from django.db.models import Field

from syzygy.backends.errors import is_caused_by_rows
from syzygy.journal import Kind, MigrationKey
from syzygy.planning.alteration import Alteration
from syzygy.planning.steps import (
    Begin,
    Database,
    Record,
    Step,
    Steps,
    make_backfill_step,
    make_check_step,
)
from syzygy.rows import batches
from syzygy.rows.violations import find_rounded
from syzygy.stages.fields import change, find_field, get_field
from syzygy.transitional.defaults import has_own_values
from syzygy.transitional.differences import Differences, find_differences
from syzygy.transitional.parts import PartKey, Parts
from syzygy.transitional.schema import TransitionalSchema

# An operation that alters the transitional schema, with the label of its app.
Alter = tuple[str, Operation]

# The descriptions of the step that creates a temporary change, and of the step that
# removes it.
_DESCRIPTIONS = {
    Kind.TEMPORARY_DEFAULT: (
        "give {} a temporary default",
        "drop the temporary default of {}",
    ),
    Kind.DROPPED_NOT_NULL: ("allow NULL in {}", "restore NOT NULL on {}"),
    Kind.DROPPED_UNIQUE: ("allow duplicates in {}", "restore UNIQUE on {}"),
    Kind.DROPPED_FOREIGN_KEY: (
        "drop the foreign key of {}",
        "restore the foreign key of {}",
    ),
    Kind.DROPPED_CONSTRAINT: ("drop the constraint {}", "restore the constraint {}"),
    Kind.DROPPED_UNIQUE_TOGETHER: ("allow duplicates in {}", "restore UNIQUE on {}"),
    Kind.WIDENED_COLUMN: ("widen {}", "restore the type of {}"),
    Kind.SHADOW_COLUMN: ("add the shadow column {}", "drop the shadow column {}"),
}


def alter(  # noqa: PLR0913 - the last two are optional
    database: Database,
    schema: TransitionalSchema,
    alteration: Alter,
    owner: MigrationKey | None,
    *,
    description: str = "",
    only_ends_changes: bool = False,
) -> Steps:
    """Yield the steps that run an operation and record it, and update ``schema``.

    ``owner`` is the migration that it is for.
    """
    app_label, operation = alteration
    migration = Migration("columns", app_label)
    migration.operations = [operation]
    before = schema.differences
    state = migration.mutate_state(schema.state)
    after = find_differences(schema.models, state)
    description = description or _describe(before, after) or operation.describe()
    yield from Alteration(
        database,
        description,
        migration,
        schema.state,
        owner,
        before,
        after,
        only_ends_changes,
    ).steps()
    schema.state = state


def _describe(before: Differences, after: Differences) -> str:
    clauses = []
    for key in {**before, **after}:
        if before.get(key) != after.get(key):
            creation, removal = _DESCRIPTIONS[key.kind]
            template = creation if key in after else removal
            clauses.append(template.format(f"{key.table}.{key.column}"))
    text = "; ".join(clauses)
    return text[:1].upper() + text[1:]


def restore(
    database: Database, schema: TransitionalSchema, parts: Parts
) -> Generator[Step | Record | Begin, None, list[Alter]]:
    """Yield the steps that make these parts strict again. Return what existing rows violate."""
    owners = {key: row.owner for key, row in schema.changes}
    rejected = []
    for key, part in parts.items():
        attempt = partial(_try_part, database, schema, key, owners.get(key))
        failed = yield from attempt(part)
        rejected += failed
        if failed and isinstance(key[2], str) and not part.many_to_many:
            # Restore the field except for NOT NULL. If that also fails, restore only
            # its default.
            current = get_field(schema.state, *key)
            failed_with_null = yield from attempt(change(part, null=current.null))
            if failed_with_null:
                current = get_field(schema.state, *key)
                yield from attempt(change(current, db_default=part.db_default))
    return rejected


def _try_part(
    database: Database,
    schema: TransitionalSchema,
    key: PartKey,
    owner: MigrationKey | None,
    part: Any,
) -> Generator[Step | Record | Begin, None, list[Alter]]:
    """Yield the steps that alter one part. Return the operations that existing rows violate."""
    rejected = []
    for alteration in schema.compare({key: part}):
        kinds = {row.key.kind for changed, row in schema.changes if changed == key}
        if kinds != {Kind.TEMPORARY_DEFAULT}:
            database.forecast.add_caveat(
                "constraints that existing rows violate are not restored"
            )
        try:
            yield from _check_rounding(database, schema, alteration, owner)
            yield from alter(
                database, schema, alteration, owner, only_ends_changes=True
            )
        except DatabaseError as error:
            if not is_caused_by_rows(error):
                raise
            rejected.append(alteration)
            # Some statements have run.
            if not database.connection.features.can_rollback_ddl:
                database.forecast.defaults.clear()
                current = database.read_schema(schema.models)
                yield Record(current.settle_journal)
                schema.state = current.state
    return rejected


def _check_rounding(
    database: Database,
    schema: TransitionalSchema,
    alteration: Alter,
    owner: MigrationKey | None,
) -> Iterator[Step]:
    """Yield a step that fails if a column has values which the server would round silently."""
    app_label, operation = alteration
    if not isinstance(operation, AlterField):
        return
    model: Any = schema.state.apps.get_model(app_label, operation.model_name)
    field = model._meta.get_field(operation.name)
    rounded = find_rounded(
        field, operation.field, model._base_manager.using(database.connection.alias)
    )
    if rounded is None:
        return

    def run() -> None:
        if rounded.exists():
            raise DataError(f"{field.column} has values with more decimal places.")

    table = model._meta.db_table
    yield make_check_step(
        f"Check that no value of {table}.{field.column} is rounded", run, owner, table
    )


def fill_unique_fields(
    database: Database,
    schema: TransitionalSchema,
    keys: Iterable[PartKey],
    *,
    is_optional: bool,
) -> Steps:
    """Yield the steps that give each row a distinct value in these fields, if they need one."""
    owners = {key: row.owner for key, row in schema.changes}
    for key in keys:
        field = find_field(schema.models, *key)
        if field and has_own_values(field):
            model = schema.state.apps.get_model(*key[:2])
            for step in fill_unique_field(
                database, model, key[2], field, owners.get(key)
            ):
                yield replace(step, is_optional=is_optional)


def fill_unique_field(
    database: Database, model: Any, name: str, field: Field, owner: MigrationKey | None
) -> Iterator[Step]:
    """Yield the step that replaces each NULL in a model's field with a new default of ``field``."""
    if not Operation().allow_migrate_model(database.connection.alias, model):
        return
    table, column = model._meta.db_table, model._meta.get_field(name).column
    quoted = database.backend.quote(column)
    run = partial(batches.fill_defaults, database.connection, model, name, field)
    quoted_table = database.backend.quote(table)
    sql = f"UPDATE {quoted_table} SET {quoted} = %s WHERE {quoted} IS NULL"
    description = f"Give each row a distinct value in {table}.{column}"
    yield make_backfill_step(description, run, owner, table, sql)
