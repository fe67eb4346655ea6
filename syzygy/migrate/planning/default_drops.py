"""Plan the steps that drop all of a table's temporary defaults in one statement.

These steps don't need to track their progress with ``migrate/steps/resume/``. A single
statement either runs completely or not at all, and after an interruption, the catalog
shows which.
"""

from collections import defaultdict
from collections.abc import Mapping
from copy import copy
from functools import partial

from django.db.migrations.operations.base import Operation
from django.db.models import Field

from syzygy.analysis.columns import ColumnOrTable, describe_names
from syzygy.analysis.fields import has_db_default
from syzygy.analysis.graph import MigrationKey
from syzygy.analysis.states import ModelKey, get_model
from syzygy.database.backends import timeouts
from syzygy.database.backends.editor import EditorOptions
from syzygy.database.rows.fields import get_field
from syzygy.migrate.online.prebuilt import PrebuiltObjects
from syzygy.migrate.steps.database import Database
from syzygy.migrate.steps.resume import interrupted
from syzygy.migrate.steps.resume.progress import find_unfinished
from syzygy.migrate.steps.step import Step, StepKind, Steps
from syzygy.migrate.transitional.elements import ElementKey, Elements
from syzygy.migrate.transitional.recording import recorded
from syzygy.migrate.transitional.schema import TransitionalSchema


def drop_defaults(
    database: Database,
    schema: TransitionalSchema,
    elements: Elements,
    owners: Mapping[ElementKey, MigrationKey],
) -> Steps:
    """Yield one step per table to drop temporary defaults.

    ``elements`` holds fields and constraints in their final form. Only fields that need
    nothing but their default dropped are handled here. ``owners`` maps each key to the
    migration its temporary change was made for. ``schema`` is updated after each step.
    """
    fields_by_model: dict[ModelKey, Elements] = defaultdict(dict)
    for key, element in elements.items():
        if _only_loses_default(schema, key, element):
            fields_by_model[key.model][key] = element
    for model_key, fields in fields_by_model.items():
        # Only attribute the step to a migration if all the defaults belong to it.
        migrations = {owners[key] for key in fields}
        owner = migrations.pop() if len(migrations) == 1 else None
        yield from _drop_in_table(database, schema, model_key, fields, owner)


def _only_loses_default(
    schema: TransitionalSchema, key: ElementKey, restored: object
) -> bool:
    if not isinstance(restored, Field) or has_db_default(restored):
        return False
    differs = any(schema.compare({key: restored}))
    return differs and schema.has_only_temporary_default(key)


def _drop_in_table(
    database: Database,
    schema: TransitionalSchema,
    model_key: ModelKey,
    fields: Elements,
    owner: MigrationKey | None,
) -> Steps:
    model = get_model(schema.state, model_key)
    if not Operation().allow_migrate_model(database.connection.alias, model):
        return
    restored = copy(schema)
    restored.assume(fields)
    restored_model = get_model(restored.state, model_key)
    pairs = [
        (get_field(model, key.field_name), get_field(restored_model, key.field_name))
        for key in fields
    ]
    statement = database.backend.ddl.get_drop_defaults_statement(model, pairs)
    table = model._meta.db_table
    columns = [str(field.column) for field, _ in pairs]
    allow_long_locks = owner in database.allow_long_locks_in
    options = EditorOptions(
        is_guarded=partial(database.is_guarded, allow_long_locks=allow_long_locks)
    )
    recording = partial(
        recorded, database.journal, schema.changes, restored.changes, owner=None
    )

    def run() -> None:
        with (
            recording(),
            database.backend.ddl.editing(options),
            database.connection.schema_editor() as editor,
        ):
            editor.execute(statement.sql, None)

    interrupted.refuse_altering(find_unfinished(database.journal), [statement])
    prebuilt = PrebuiltObjects(database, owner)
    yield from prebuilt.drop_conflicting_leftovers([statement], lambda entry: False)
    is_atomic = database.backend.ddl.can_enclose_migrations()
    retry = timeouts.retry_atomic if is_atomic else timeouts.retry
    noun = "default" if len(columns) == 1 else "defaults"
    names = describe_names(ColumnOrTable(table, column) for column in columns)
    yield Step(
        kind=StepKind.SCHEMA,
        description=f"Remove the temporary {noun} from {names}",
        run=partial(retry, database.connection, run),
        owner=owner,
        table=table,
        statements=[statement],
        is_atomic=is_atomic,
        allow_long_locks=allow_long_locks,
    )
    if database.is_preview:
        # A preview doesn't run the statement, but it still has to update its in-memory
        # copy of the journal.
        with recording():
            pass
    for column in columns:
        database.known_defaults.pop((table, column), None)
    schema.state = restored.state
