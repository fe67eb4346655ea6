"""What each kind of operation needs while two releases use the database.

There is one module for each kind, with a subclass of
:class:`~syzygy.changes.base.Change`. These return operations, and never run them.

================  =========================  ===========================  =================
Operation         ``migrate --pre-deploy``   While both releases run      ``migrate``
================  =========================  ===========================  =================
AddField          adds the column            it has a default             drops the default
RemoveField       gives it a default, or     the new release omits it     drops the column
                  allows NULL; drops its
                  foreign key constraint
DeleteModel       drops its foreign keys     its rows protect no others   drops the table
AlterField        makes room for both        it holds what either writes  alters the column
RemoveConstraint  drops the constraint
RenameField       adds a shadow column       triggers keep both equal     drops the shadow
ConvertFields     adds and backfills fields  triggers compute each side   drops the old ones
================  =========================  ===========================  =================
"""

from collections.abc import Iterable

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.changes.add_field import AddFieldChange
from syzygy.changes.alter_field import AlterFieldChange
from syzygy.changes.base import (
    Change,
    PlannedRollout,
    Relaxation,
    follow_renamed_models,
)
from syzygy.changes.constraints import (
    AddConstraintChange,
    AlterUniqueTogetherChange,
    RemoveConstraintChange,
)
from syzygy.changes.convert_fields import ConvertFieldsChange
from syzygy.changes.data import RunSQLChange
from syzygy.changes.models import CreateModelChange, DeleteModelChange
from syzygy.changes.remove_field import RemoveFieldChange
from syzygy.changes.rename_field import RenameFieldChange, follow_renamed_fields
from syzygy.operations import ConvertFields
from syzygy.stages.fields import ModelKey
from syzygy.stages.ordering import flatten
from syzygy.stages.rules import model_key
from syzygy.transitional.parts import Parts

_CHANGES: dict[type[Operation], type[Change]] = {
    ops.AddField: AddFieldChange,
    ops.RemoveField: RemoveFieldChange,
    ops.AlterField: AlterFieldChange,
    ops.RenameField: RenameFieldChange,
    ConvertFields: ConvertFieldsChange,
    ops.AddConstraint: AddConstraintChange,
    ops.RemoveConstraint: RemoveConstraintChange,
    ops.AlterUniqueTogether: AlterUniqueTogetherChange,
    ops.CreateModel: CreateModelChange,
    ops.DeleteModel: DeleteModelChange,
    ops.RunSQL: RunSQLChange,
}


def get_change(
    operation: Operation, app_label: str, model: ModelKey | None = None
) -> Change:
    """Return the change for an operation. ``model`` is by default the one that it names.

    An operation of another kind runs as it is. :mod:`syzygy.stages` has decided when
    that is safe.
    """
    model = model or model_key(operation, app_label) or (app_label, "")
    for operation_class, change_class in _CHANGES.items():
        if isinstance(operation, operation_class):
            return change_class(operation, model)
    return Change(operation, model)


def validate(rollout: PlannedRollout) -> None:
    """Raise ``CommandError`` if an operation can't run while both releases use the database."""
    for migration in rollout.migrations:
        for operation in flatten(migration.operations):
            get_change(operation, migration.app_label).validate(rollout)


def relax(
    migrations: Iterable[Migration],
    models: ProjectState,
    connection: BaseDatabaseWrapper,
) -> Parts:
    """Return the parts of the models that these migrations change, as both releases can write."""
    operations = follow_renamed_models(
        [
            (migration, operation)
            for migration in migrations
            for operation in flatten(migration.operations)
        ],
        models,
    )
    follow_renamed_fields(operations, models)
    # A conversion has the last word on its fields.
    operations.sort(key=lambda item: isinstance(item[1], ConvertFields))
    relaxation = Relaxation(connection, models)
    for model, operation in operations:
        if model is None or model not in models.models:
            continue
        if operation.allow_migrate_model(
            connection.alias, models.apps.get_model(*model)
        ):
            relaxation.parts.update(
                get_change(operation, model[0], model).relax(relaxation)
            )
    return relaxation.parts
