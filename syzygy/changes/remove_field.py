"""``RemoveField``. The old release uses the column until it is gone, and the new one omits it."""

from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import RemoveField
from django.db.models import NOT_PROVIDED

from syzygy.changes.base import Change, Context, Relaxation
from syzygy.stages.fields import change, find_custom_classes, get_kind
from syzygy.transitional.defaults import EMPTY, Purpose, with_default
from syzygy.transitional.parts import Parts


class RemoveFieldChange(Change):
    """Drops a column after the rollout.

    Django's operation runs unchanged in both directions. If it is reverted before a
    rollback, the column comes back optional, as :meth:`relax` defines it.
    """

    operation: RemoveField

    def relax(self, relaxation: Relaxation) -> Parts:
        """Let the new release insert rows without the column, and delete what it refers to."""
        field = relaxation.get_field(self.model, self.operation.name)
        if field is None:
            return {}
        return {
            (*self.model, self.operation.name): make_optional(
                field, relaxation.connection
            )
        }

    def destroys_data(self, context: Context, *, is_backward: bool) -> bool:
        """Return whether the column is dropped."""
        return not is_backward


def make_optional(field: Any, connection: BaseDatabaseWrapper) -> Any:
    """Return the field, changed so that an INSERT may omit it, and its target may be deleted."""
    if field.many_to_many and field.remote_field.through:
        return field
    if field.remote_field:
        # Also with DB_CASCADE: it would delete rows that the new release means to keep.
        field = change(field, db_constraint=False)
    if field.many_to_many or field.primary_key or field.generated or field.null:
        return field
    # A custom field class may be unable to read any other value than its default.
    is_readable = field.has_default() or not find_custom_classes(
        field, ("db_type", "from_db_value")
    )
    # All rows would get the same default, which rules it out for a unique column.
    if is_readable and not field.remote_field and not field.unique:
        empty = EMPTY.get(get_kind(field).split()[0])
        field = with_default(field, connection, Purpose.LEAVING, empty)
    if field.has_db_default():
        return field
    return change(field, null=True, default=NOT_PROVIDED)
