"""Predict which changes will scan or rewrite a table, using only the model fields.

These rules never query the database. They're based on "ALTER TABLE" in the PostgreSQL
manual and on Syzygy's tests, which check the predictions against a real server.
"""

from collections.abc import Iterable

from django.db.models import AutoField, DecimalField, Field, Func, TextField
from django.db.models.expressions import BaseExpression, RawSQL

from syzygy.analysis.column_types import (
    can_store,
    get_internal_type,
    get_kind,
    get_size,
    has_check,
    has_same_type,
)
from syzygy.analysis.constraints import get_field_names
from syzygy.analysis.fields import get_collation, has_constraint, has_db_index
from syzygy.analysis.table_changes import (
    AlteredColumn,
    NewColumn,
    NewIndexOrConstraint,
    RetypedReference,
    TableChange,
)
from syzygy.database.backends.statements import LongLockCause
from syzygy.stages.recipes import EXPLAIN
from syzygy.utils.output import format_names

# Changes that can't be made online.
EXCLUSION = LongLockCause(
    "PostgreSQL can't build an exclusion constraint concurrently",
    "If a UniqueConstraint can express the rule, use that instead.",
)
STORED_COLUMN = LongLockCause(
    "PostgreSQL has to compute a stored generated column for every row",
    f'Add an ordinary field instead and follow "{EXPLAIN} derive".',
)
VOLATILE_DEFAULT = LongLockCause(
    "PostgreSQL has to compute the new column's default for every row",
    "Add the field with null=True and no db_default. Set db_default in a second "
    "migration, and run a Backfill on the existing rows in a third.",
)
IDENTITY_COLUMN = LongLockCause(
    "PostgreSQL has to number every row when an identity column is added",
    "There's no way to add an AutoField without this lock. Set allow_long_locks = True "
    "in the migration and deploy it when traffic to the table is low.",
)
_NEW_COLLATION = LongLockCause(
    "PostgreSQL rebuilds a column's indexes when its collation changes",
    "The lock is unavoidable as long as the column is indexed. Set allow_long_locks = "
    "True in the migration and deploy it when traffic to the table is low.",
)
# The only built-in Django functions that return a different value for each row.
_VOLATILE_FUNCTIONS = {"Random", "RandomUUID", "UUID4", "UUID7"}
_MODULES_OF_FUNCTIONS = ("django.db.models.functions.", "django.contrib.")


def predict_lock_cause(change: TableChange) -> LongLockCause | None:
    """Return why a change may lock its table for a long time, or ``None``.

    This only covers causes in the change itself, not in the rest of its migration. It
    doesn't query the database.
    """
    # Import here, since projects on other databases may not have psycopg installed.
    from django.contrib.postgres.constraints import ExclusionConstraint

    if isinstance(change, NewColumn):
        return _judge_new_column(change.field)
    if isinstance(change, AlteredColumn) and _collates_index_again(change):
        return _NEW_COLLATION
    if isinstance(change, AlteredColumn) and _reevaluates(change):
        return explain_reevaluation(change.conditional)
    if isinstance(change, NewIndexOrConstraint) and isinstance(
        change.definition, ExclusionConstraint
    ):
        return EXCLUSION
    return None


def explain_reevaluation(names: Iterable[str]) -> LongLockCause:
    """Return why these indexes and constraints make widening a column read its rows."""
    return LongLockCause(
        "PostgreSQL revalidates a column's check constraints and rebuilds its partial "
        "and expression indexes when its type or comment changes "
        f"({format_names(names)})",
        "The lock is unavoidable as long as the column has such a constraint or index. "
        "Set allow_long_locks = True in the migration and deploy it when traffic to "
        "the table is low.",
    )


def _reevaluates(change: AlteredColumn) -> bool:
    """Return whether a change keeps the rows, but has them checked or indexed again."""
    old, new = change.old, change.new
    if not change.conditional or rewrites_column(old, new):
        return False
    # Between integer fields, such a change only adds or drops a check constraint.
    is_retyped = get_kind(old) != "integer" and not has_same_type(old, new)
    # Django repeats the column's type when it changes the comment.
    return is_retyped or old.db_comment != new.db_comment


def _collates_index_again(change: AlteredColumn) -> bool:
    old = change.old
    new = change.new
    # Ignore a collation change if the column is also rewritten. In that case, Syzygy
    # builds a replacement column, whose indexes are built online with the new
    # collation.
    if get_collation(old) == get_collation(new) or rewrites_column(old, new):
        return False
    return change.is_referenced or (_is_indexed(old) and _is_indexed(new))


def _judge_new_column(field: Field) -> LongLockCause | None:
    if getattr(field, "db_persist", False):
        return STORED_COLUMN
    if isinstance(field, AutoField):
        return IDENTITY_COLUMN
    if isinstance(field.db_default, BaseExpression):
        return _judge_default(field.db_default)
    return None


def _judge_default(default: BaseExpression) -> LongLockCause | None:
    """Return a long lock's cause if a new column's default may differ between rows."""
    nodes = list(default.flatten())
    if any(type(node).__name__ in _VOLATILE_FUNCTIONS for node in nodes):
        return VOLATILE_DEFAULT
    for node in nodes:
        is_known = type(node).__module__.startswith(_MODULES_OF_FUNCTIONS)
        if isinstance(node, (Func, RawSQL)) and not is_known:
            depends_on = "whether the default calls a volatile function"
            return VOLATILE_DEFAULT._replace(depends_on=depends_on)
    return None


def needs_online_ddl(change: TableChange) -> bool:
    """Return whether Django's SQL for a change scans or rewrites its table."""
    if isinstance(change, NewColumn):
        field = change.field
        return _is_indexed(field) or has_constraint(field) or has_check(field)
    if not isinstance(change, AlteredColumn):
        return True
    old = change.old
    new = change.new
    if has_constraint(new) and (change.is_renamed or change.altered_options):
        return True
    if has_check(new) and not has_check(old):
        return True
    becomes_required = old.null and not new.null
    return becomes_required or _builds_index(old, new) or rewrites_column(old, new)


def rules_out_shadow_column(change: TableChange, name: str) -> bool:
    """Return whether an earlier change prevents changing a field's type online.

    An online type change builds a replacement ("shadow") column before the migration
    runs, so it would miss the migration's earlier changes to the field. ``name`` is the
    field, and ``change`` is an earlier change to the same table in the same migration.
    Dropping an index or a constraint is harmless.
    """
    if isinstance(change, NewIndexOrConstraint):
        included = getattr(change.definition, "include", ())
        return name in {*get_field_names(change.definition), *included}
    if isinstance(change, AlteredColumn):
        return change.name == name and _alters_column(change)
    if isinstance(change, NewColumn | RetypedReference):
        # Never match an empty name. Syzygy records both foreign keys of an auto-created
        # many-to-many table under the name "", so it can't tell which one was changed.
        return bool(name) and change.name == name
    return False


def _alters_column(change: AlteredColumn) -> bool:
    """Return whether a change does more than drop a column's indexes or constraints."""
    old = change.old
    new = change.new
    if needs_online_ddl(change):
        return True
    # Count a type change that needs no rewrite, such as a longer varchar. Leave out
    # integer fields, where such a change (PositiveIntegerField to IntegerField, say)
    # only drops a check constraint.
    if get_kind(old) != "integer" and not has_same_type(old, new):
        return True
    options = ("null", "db_default", "db_collation", "db_comment")
    return any(getattr(old, name, None) != getattr(new, name, None) for name in options)


def _is_indexed(field: Field) -> bool:
    return has_db_index(field) or field.unique


def _builds_index(old: Field, new: Field) -> bool:
    if not _is_indexed(new):
        return False
    if not _is_indexed(old) or old.unique != new.unique:
        return True
    # Django rebuilds the "_like" index when a varchar column becomes text.
    return isinstance(new, TextField) and not isinstance(old, TextField)


def rewrites_column(old: Field, new: Field) -> bool:
    """Return whether a type change makes PostgreSQL rewrite the column's values.

    Merely raising a limit, such as ``max_length``, doesn't.
    """
    if has_same_type(old, new):
        return False
    if isinstance(old, DecimalField) and isinstance(new, DecimalField):
        places = get_size(old, "decimal_places")
        return places != get_size(new, "decimal_places") or not can_store(new, old)
    if get_kind(new) == "text":
        return not can_store(new, old)
    # PositiveIntegerField and IntegerField, say, only differ by a check.
    old_type = get_internal_type(old).removeprefix("Positive")
    new_type = get_internal_type(new).removeprefix("Positive")
    return old_type != new_type or has_check(old) == has_check(new)
