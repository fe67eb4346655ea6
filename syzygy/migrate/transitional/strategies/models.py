"""``DeleteModel``. Only the old release uses the table."""

from collections.abc import Iterable

from django.db.migrations import CreateModel, Migration
from django.db.migrations.state import ProjectState

from syzygy.analysis.fields import get_table
from syzygy.analysis.operation_info import analyze
from syzygy.analysis.states import ModelKey
from syzygy.migrate.transitional.elements import Elements, field_key
from syzygy.migrate.transitional.strategies.base import RelaxContext, Strategy
from syzygy.migrate.transitional.strategies.remove_field import make_optional


class DeleteModelStrategy(Strategy):
    """Drops a table after the rollout, as Django does."""

    def relax(self, context: RelaxContext) -> Elements:
        """Drop the model's foreign key constraints.

        The new release deletes the referenced rows without querying this table.
        """
        fields = context.get_declared_fields(self.model)
        elements: Elements = {}
        for name, field in fields.items():
            if field.remote_field:
                key = field_key(self.model, name)
                elements[key] = make_optional(field, context.connection)
        return elements


def is_moved(model: ModelKey, state: ProjectState, known: Iterable[Migration]) -> bool:
    """Return whether another app adds a model's name or table to the state alone."""
    app_label, name = model
    table = get_table(model, state.models)
    for migration in known:
        for info in analyze(migration.operations, migration.app_label):
            for nested in info.state_operations:
                new = nested.operation
                if not isinstance(new, CreateModel) or nested.app_label == app_label:
                    continue
                if new.name_lower == name or new.options.get("db_table") == table:
                    return True
    return False
