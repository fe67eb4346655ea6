"""The steps that let a release write to the tables although its migrations are postponed."""

from collections.abc import Sequence
from typing import Any

from django.db.migrations import Migration
from django.db.migrations.state import ProjectState

from syzygy import changes
from syzygy.planning import temporary
from syzygy.planning.steps import Database, Steps
from syzygy.stages.fields import change
from syzygy.stages.ordering import Key
from syzygy.stages.split import get_key
from syzygy.transitional.defaults import get_purpose
from syzygy.transitional.parts import PartKey, Parts, get_part, keep_relaxations
from syzygy.transitional.schema import TransitionalSchema


def relax(
    database: Database, schema: TransitionalSchema, postponed: Sequence[Migration]
) -> Steps:
    """Yield the steps that make the temporary changes for these migrations, and update ``schema``.

    The temporary changes that exist already stay.
    """
    relaxed_parts = changes.relax(postponed, schema.models, database.connection)
    for key, part in _add_current_relaxations(schema, relaxed_parts).items():
        for alteration in schema.compare({key: part}):
            owner = _find_owner(
                database, postponed, schema.models, key, relaxed_parts[key]
            )
            yield from temporary.alter(database, schema, alteration, owner)


def _find_owner(
    database: Database,
    postponed: Sequence[Migration],
    models: ProjectState,
    key: PartKey,
    part: Any,
) -> Key:
    """Return the postponed migration from which on a part has to be this relaxed."""
    of_app = [migration for migration in postponed if migration.app_label == key[0]]
    final = TransitionalSchema(database.journal, models, {})
    final.assume({key: part})
    for count, migration in enumerate(of_app, start=1):
        relaxed = changes.relax(of_app[:count], models, database.connection)
        if key in relaxed and not any(final.compare({key: relaxed[key]})):
            return get_key(migration)
    return get_key(of_app[-1])


def _add_current_relaxations(schema: TransitionalSchema, relaxed_parts: Parts) -> Parts:
    """Return parts that are as relaxed as the postponed migrations need, and as they are now."""
    parts: Parts = {}
    for key, relaxed in relaxed_parts.items():
        if isinstance(key[2], str):
            declared, actual = get_part(schema.models, key), get_part(schema.state, key)
            parts[key] = _keep_current_field(declared, actual, relaxed)
        elif relaxed is None:
            parts[key] = None
    return parts


def _keep_current_field(declared: Any, actual: Any, relaxed: Any) -> Any:
    field = keep_relaxations(declared, actual, relaxed)
    has_temporary_default = actual.has_db_default() and not declared.has_db_default()
    needs_own_default = field.has_db_default() and get_purpose(field)
    if has_temporary_default and not needs_own_default:
        return change(field, db_default=actual.db_default)
    return field
