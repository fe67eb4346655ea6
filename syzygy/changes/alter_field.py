"""``AlterField``. During the rollout, the column accepts what either release writes."""

from typing import Any

from django.db.migrations import AlterField, Migration
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.changes.base import Change, Context, Relaxation, with_field
from syzygy.stages.fields import change, find_common, find_field, get_kind, widen
from syzygy.transitional.defaults import (
    Purpose,
    get_purpose,
    is_null_default,
    with_default,
)
from syzygy.transitional.parts import Parts, keep_relaxations


class AlterFieldChange(Change):
    """Alters a column, and keeps what the transitional schema has added to it.

    Its abort is Django's operation as it is, which returns to the result of ``relax``.
    """

    operation: AlterField

    def relax(self, relaxation: Relaxation) -> Parts:
        """Allow now whatever the altered column is going to allow, and forbid nothing yet."""
        field = relaxation.get_field(self.model, self.operation.name)
        if field is None:
            return {}
        return {(*self.model, self.operation.name): widen(field, self.operation.field)}

    def expand(self, context: Context) -> list[Operation]:
        """Alter the column such that the old release can still omit it."""
        return self._alter(context, is_omitted=True)

    def contract(self, context: Context) -> list[Operation]:
        """Alter the column."""
        return self._alter(context, is_omitted=False)

    def destroys_data(self, context: Context, *, is_backward: bool) -> bool:
        """Return whether the server rounds or casts values. It rejects those that are too long."""
        old: Any = find_field(context.actual, *self.model, self.operation.name)
        new: Any = self.operation.field
        if old is None or old.is_relation or old.generated or new.generated:
            return False
        if is_backward:
            old, new = new, old
        if get_kind(old) == get_kind(new) == "decimal":
            return bool(new.decimal_places < old.decimal_places)
        return get_kind(new) not in {get_kind(old), "text"}

    def _alter(self, context: Context, *, is_omitted: bool) -> list[Operation]:
        operation = self.operation
        declared = find_field(context.declared, *self.model, operation.name)
        actual = find_field(context.actual, *self.model, operation.name)
        if declared is None or actual is None:
            return [operation]
        field = keep_relaxations(declared, actual, operation.field)
        fills_nulls = actual.null and not field.null
        keeps_default = _can_keep_temporary_default(declared, actual, field)
        if keeps_default and not fills_nulls:
            return [with_field(operation, change(field, db_default=actual.db_default))]
        if is_omitted and (fills_nulls or actual.has_db_default()):
            # This default is also the one for existing NULLs.
            field = with_default(
                field, context.connection, get_purpose(actual) or Purpose.NEW
            )
        operations: list[Operation] = [with_field(operation, field)]
        if keeps_default and not field.has_db_default():
            # Separately, or Django would replace the NULLs with the temporary default.
            operations.append(
                with_field(operation, change(field, db_default=actual.db_default))
            )
        return operations


def _can_keep_temporary_default(declared: Any, actual: Any, altered: Any) -> bool:
    has_temporary_default = actual.has_db_default() and not declared.has_db_default()
    return (
        has_temporary_default
        and not altered.has_db_default()
        and find_common(actual, altered) is not None
        and (altered.null or not is_null_default(actual))
    )


def find_early_defaults(migration: Migration, actual: ProjectState) -> Parts:
    """Return the nullable columns that an adapted migration makes required, with their defaults.

    A large table gets the NOT NULL check before the migration's transaction. From then
    on an INSERT that omits the column needs the default.
    """
    parts: Parts = {}
    for operation in migration.operations:
        if isinstance(operation, AlterField):
            key = migration.app_label, operation.model_name_lower, operation.name
            old: Any = find_field(actual, *key)
            new: Any = operation.field
            becomes_required = old is not None and old.null and not new.null
            if becomes_required and new.has_db_default() and not old.has_db_default():
                parts[key] = change(old, db_default=new.db_default)
    return parts
