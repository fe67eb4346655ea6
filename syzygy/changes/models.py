"""``CreateModel`` and ``DeleteModel``. Only one of the two releases knows the table."""

from syzygy.changes.base import Change, Context, Relaxation
from syzygy.changes.remove_field import make_optional
from syzygy.transitional.parts import Parts


class CreateModelChange(Change):
    """Creates a table before the rollout, as Django does."""

    def destroys_data(self, context: Context, *, is_backward: bool) -> bool:
        """Return whether the table is dropped."""
        return is_backward


class DeleteModelChange(Change):
    """Drops a table after the rollout, as Django does."""

    def relax(self, relaxation: Relaxation) -> Parts:
        """Drop its foreign keys. The new release deletes rows without looking at this table."""
        return {
            (*self.model, name): make_optional(field, relaxation.connection)
            for name, field in relaxation.models.models[self.model].fields.items()
            if field.remote_field
        }

    def destroys_data(self, context: Context, *, is_backward: bool) -> bool:
        """Return whether the table is dropped."""
        return not is_backward
