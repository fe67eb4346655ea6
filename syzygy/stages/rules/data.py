"""The rules for ``RunPython``, ``RunSQL``, and operations that contain others."""

from collections.abc import Iterable

from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation

from syzygy.stages.description import Description
from syzygy.stages.fields import find_model, get_column
from syzygy.stages.rules.registry import Context, judge, rule
from syzygy.stages.rules.verdicts import (
    ADD_UNIQUE,
    NO_EFFECT,
    OBEYED_UNIQUE_BY_SQL,
    OPAQUE,
    REMOVE_FIELD,
    UNIQUE_BY_SQL,
    UNKNOWN,
    Verdict,
    post,
    unsafe,
    with_renamed_tables,
)
from syzygy.utils.sql.actions import (
    DDLKind,
    UniqueIndex,
    find_unique_indexes,
    only_adds_unique_indexes,
)


@rule(ops.RunPython)
def _run_python(operation: ops.RunPython, context: Context) -> Verdict:
    if context.description.is_noop:
        return NO_EFFECT
    return OPAQUE


@rule(ops.RunSQL)
def _run_sql(operation: ops.RunSQL, context: Context) -> Verdict | list[Verdict]:
    if not operation.sql:
        return NO_EFFECT
    description = context.description
    actions = description.ddl_actions
    renames = {DDLKind.RENAME_TABLE, DDLKind.RENAME_COLUMN}
    renamed_tables = [action.table for action in actions if action.kind in renames]
    if renamed_tables:
        verdict = unsafe(
            "rename-by-sql",
            "The old release needs the old name, and the new release the new one.",
            "Keep the name in the database, and set db_column or db_table in "
            "models.py.",
        )
        return with_renamed_tables(verdict, *renamed_tables)
    if description.sql_drops:
        reason = "The old release uses the table or column that the SQL drops."
        return post("drop-by-sql", reason)
    described = _judge_nested(description.state_operations, context)
    if _describes_unique_indexes(described):
        return described
    return _judge_unique_indexes(operation, context) or described or OPAQUE


def _describes_unique_indexes(state_verdicts: Iterable[Verdict]) -> bool:
    """Return whether state operations account for any unique index of their SQL."""
    codes = {ADD_UNIQUE.code, "replace-constraint"}
    return any(verdict.codes & codes for verdict in state_verdicts)


def _judge_unique_indexes(operation: ops.RunSQL, context: Context) -> Verdict | None:
    """Return the verdict on SQL that makes columns of the old release unique."""
    indexes = find_unique_indexes(operation.sql)
    if not indexes:
        return None
    verdicts = [_judge_unique_index(index, context) for index in indexes]
    is_postponed = UNIQUE_BY_SQL in verdicts
    # Queries are taken to prepare the rows, unless they may backfill a new field.
    may_change_rows = is_postponed and not context.new.fields
    is_alone = only_adds_unique_indexes(operation.sql, may_change_rows=may_change_rows)
    if all(verdicts) and is_alone:
        return UNIQUE_BY_SQL if is_postponed else OBEYED_UNIQUE_BY_SQL
    if not is_postponed:
        return None
    return unsafe(
        "unique-by-sql",
        "The old release may violate the unique index that the SQL creates, and the "
        "new release may need the other changes of the SQL.",
        "Create the unique index in a later migration, with a RunSQL of its own.",
    )


def _judge_unique_index(index: UniqueIndex, context: Context) -> Verdict | None:
    """Return the verdict on an index, or ``None`` if it has no old-release rows."""
    state = context.state
    model = find_model(index.table, state.models)
    if model is None or model in context.new.models:
        return None
    if index.takes_over_index:
        return OBEYED_UNIQUE_BY_SQL
    names_by_column = {
        get_column(name, field).lower(): name
        for name, field in state.models[model].fields.items()
    }
    if index.words and index.words.isdisjoint(names_by_column):
        return None

    old_release = context.new.old_release
    names = {names_by_column[key] for key in index.columns if key in names_by_column}
    # A row with NULL in one of the columns is no duplicate.
    if not names.isdisjoint(old_release.find_null_fields(model)):
        return None
    if old_release.keeps_unique(model, names, state):
        return OBEYED_UNIQUE_BY_SQL
    return UNIQUE_BY_SQL


@rule(Operation)
def _custom_operation(
    operation: Operation, context: Context
) -> Verdict | list[Verdict]:
    return _judge_nested(context.description.state_operations, context) or UNKNOWN


@rule(ops.SeparateDatabaseAndState)
def _separate_database_and_state(
    operation: ops.SeparateDatabaseAndState, context: Context
) -> list[Verdict]:
    description = context.description
    database_verdicts = _judge_nested(description.database_operations, context)
    state_verdicts = _judge_nested(description.state_operations, context)
    database_codes = {verdict.code for verdict in database_verdicts}
    indexes = [
        verdict for verdict in database_verdicts if verdict.code == UNIQUE_BY_SQL.code
    ]
    if indexes and _describes_unique_indexes(state_verdicts):
        return state_verdicts
    is_opaque = OPAQUE.code in database_codes or UNKNOWN.code in database_codes
    if is_opaque and state_verdicts:
        # The state operations describe what the Python code or the SQL does.
        return [*state_verdicts, *indexes]
    if database_verdicts:
        return database_verdicts
    # A column that is only removed from the state has to accept INSERTs that omit it.
    return [verdict for verdict in state_verdicts if verdict.code == REMOVE_FIELD.code]


def _judge_nested(nested: Iterable[Description], context: Context) -> list[Verdict]:
    """Return the verdicts on nested operations, except for ``NO_EFFECT``."""
    verdicts = []
    for description in nested:
        operation = description.operation
        verdict = judge(operation, context.app_label, context.state, context.new)
        if verdict.code != NO_EFFECT.code:
            verdicts.append(verdict)
    return verdicts
