"""``CreateModel`` and ``DeleteModel``. Only one of the two releases uses the table."""

from syzygy.changes.elements import Parts, field_key
from syzygy.changes.strategies.base import Change, Context, Relaxation
from syzygy.changes.strategies.remove_field import make_optional


class CreateModelChange(Change):
    """Creates a table before the rollout, as Django does."""

    def destroys_data(self, context: Context, *, is_backward: bool) -> bool:
        """Return whether the table is dropped."""
        return is_backward


class DeleteModelChange(Change):
    """Drops a table after the rollout, as Django does."""

    def relax(self, relaxation: Relaxation) -> Parts:
        """Drop the model's foreign key constraints.

        The new release deletes the referenced rows without querying this table.
        """
        fields = relaxation.get_declared_fields(self.model)
        parts: Parts = {}
        for name, field in fields.items():
            if field.remote_field:
                key = field_key(self.model, name)
                parts[key] = make_optional(field, relaxation.connection)
        return parts

    def destroys_data(self, context: Context, *, is_backward: bool) -> bool:
        """Return whether the table is dropped."""
        return not is_backward
