"""The steps that let a release write to tables while its migrations are postponed."""

from collections.abc import Sequence

from django.db.migrations import Migration
from django.db.migrations.state import ProjectState
from django.db.models import Field

from syzygy.changes import strategies
from syzygy.changes.elements import (
    Element,
    ElementKey,
    Elements,
    get_state_field,
    keep_relaxations,
)
from syzygy.changes.schema import TransitionalSchema
from syzygy.planning import temporary
from syzygy.rows.defaults import get_purpose
from syzygy.stages.fields import change
from syzygy.stages.ordering import Key
from syzygy.stages.split import get_key
from syzygy.steps.step import Database, Steps


def relax(
    database: Database, schema: TransitionalSchema, postponed: Sequence[Migration]
) -> Steps:
    """Yield the steps that make the temporary changes for postponed migrations.

    Existing temporary changes stay. ``schema`` is updated after each change.
    """
    models = schema.models
    needed_elements = strategies.relax(postponed, models, database.connection)
    target_elements = _with_current_relaxations(schema, needed_elements)
    for key, element in target_elements.items():
        for alteration in schema.compare({key: element}):
            owner = _find_owner(
                database, postponed, models, key=key, needed=needed_elements[key]
            )
            yield from temporary.alter(database, schema, alteration, owner)


def _find_owner(
    database: Database,
    postponed: Sequence[Migration],
    models: ProjectState,
    key: ElementKey,
    needed: Element | None,
) -> Key:
    """Return the first postponed migration that needs a part to be fully relaxed.

    ``needed`` is the part ``key`` as all postponed migrations together need it.
    """
    app_migrations = [
        migration for migration in postponed if migration.app_label == key.app_label
    ]
    final_schema = TransitionalSchema(database.journal, models, known_defaults={})
    final_schema.assume({key: needed})
    for count, migration in enumerate(app_migrations, start=1):
        migrations_so_far = app_migrations[:count]
        elements = strategies.relax(migrations_so_far, models, database.connection)
        if key not in elements:
            continue
        element_so_far = elements[key]
        differences = final_schema.compare({key: element_so_far})
        if not any(differences):
            return get_key(migration)
    return get_key(app_migrations[-1])


def _with_current_relaxations(
    schema: TransitionalSchema, needed_elements: Elements
) -> Elements:
    """Return the needed parts, with the temporary changes that they have already."""
    elements: Elements = {}
    for key, needed in needed_elements.items():
        if isinstance(needed, Field):
            declared = get_state_field(schema.models, key)
            actual = get_state_field(schema.state, key)
            elements[key] = _combine_relaxations(declared, actual, needed)
        elif needed is None:  # The part is a constraint that has to be dropped.
            elements[key] = None
    return elements


def _combine_relaxations(declared: Field, actual: Field, needed: Field) -> Field:
    """Return the ``needed`` field with the temporary changes of the ``actual`` one."""
    field = keep_relaxations(declared, actual, needed)
    has_temporary_default = actual.has_db_default() and not declared.has_db_default()
    needs_own_default = field.has_db_default() and get_purpose(field)
    if has_temporary_default and not needs_own_default:
        return change(field, db_default=actual.db_default)
    return field
