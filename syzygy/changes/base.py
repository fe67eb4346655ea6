"""The questions that each kind of change answers, and what it is told for that."""

from collections.abc import Collection, Iterable, Sequence
from copy import copy
from dataclasses import dataclass, field
from typing import Any, TypeVar

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import AddField, AlterField, Migration, RenameModel
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.constants import Stage
from syzygy.operations import ConvertFields
from syzygy.stages.fields import ModelKey
from syzygy.stages.ordering import flatten
from syzygy.stages.rules import ReleaseChanges, model_key
from syzygy.transitional.parts import PartKey, Parts
from syzygy.transitional.schema import TransitionalSchema

FieldDefinition = TypeVar("FieldDefinition", AddField, AlterField)


@dataclass(frozen=True)
class PlannedRollout:
    """The migrations that go out together, or that are reverted together.

    ``schema`` is the database before them. ``state`` has the models while both releases
    run, and ``new`` what only the new release knows.
    """

    schema: TransitionalSchema
    migrations: Sequence[Migration]
    state: ProjectState
    new: ReleaseChanges
    is_backward: bool

    def get_operations(self, model: ModelKey) -> list[Any]:
        """Return the operations that are about a model."""
        return [
            operation
            for migration in self.migrations
            for operation in flatten(migration.operations)
            if model_key(operation, migration.app_label) == model
        ]


@dataclass(frozen=True)
class Relaxation:
    """The declared ``models``, and the ``parts`` that earlier postponed operations have relaxed."""

    connection: BaseDatabaseWrapper
    models: ProjectState
    parts: Parts = field(default_factory=dict)

    def get_field(self, model: ModelKey, name: str) -> Any:
        """Return a field as it is relaxed so far, or ``None`` if the model has no such field."""
        declared = self.models.models[model].fields.get(name)
        return self.parts.get((*model, name), declared) if declared else None


@dataclass(frozen=True)
class Context:
    """The situation just before an operation, in the order in which migrations are applied.

    ``declared`` is the state as the files have it, and ``actual`` as the database has
    it. ``following`` are the later operations of the same migration. ``conversions``
    are those that have yet to end, each with the label of its app. ``dropped`` has the
    constraints that the transitional schema omits when the migration is reverted.
    """

    connection: BaseDatabaseWrapper
    stage: Stage
    declared: ProjectState
    actual: ProjectState
    conversions: Sequence[tuple[str, ConvertFields]]
    following: Sequence[Operation] = ()
    dropped: Collection[PartKey] = ()


class Change:
    """An operation on a model. As it is, this class lets the operation run as Django wrote it.

    Django computes the SQL of an operation from the difference between two states.
    During a rollout the database is less strict than the models declare, so an
    unchanged operation could undo what the transitional schema provides, or drop a
    constraint that is already gone. :meth:`expand`, :meth:`contract` and :meth:`abort`
    return the operations that run in its place. They change what the original changes,
    and never modify the original.
    """

    def __init__(self, operation: Any, model: ModelKey) -> None:
        self.operation = operation
        self.model = model
        self.app_label = model[0]

    def validate(self, rollout: PlannedRollout) -> None:
        """Raise ``CommandError`` if it can't be done while both releases run. Changes nothing."""

    def relax(self, relaxation: Relaxation) -> Parts:
        """Return the parts of the model as both releases need them while it is postponed."""
        return {}

    def expand(self, context: Context) -> list[Operation]:
        """Return what is applied in its place before the rollout."""
        return self.contract(context)

    def contract(self, context: Context) -> list[Operation]:
        """Return what is applied in its place after the rollout."""
        return [self.operation]

    def abort(self, context: Context) -> list[Operation]:
        """Return what is reverted in its place if the release is rolled back."""
        return [self.operation]

    def destroys_data(self, context: Context, *, is_backward: bool) -> bool:
        """Return whether applying it, or reverting it, loses values that the rows have."""
        return False


def with_field(operation: FieldDefinition, field: Any) -> FieldDefinition:
    """Return a copy of an operation that defines its field differently."""
    adapted = copy(operation)
    adapted.field = field
    return adapted


def follow_renamed_models(
    operations: Iterable[tuple[Migration, Operation]], models: ProjectState
) -> list[tuple[ModelKey | None, Any]]:
    """Return copies of operations, each with its model under the name that ``models`` has."""
    copies: list[tuple[Any, Any]] = [
        (model_key(operation, migration.app_label), copy(operation))
        for migration, operation in operations
    ]
    renames = [
        (model, (model[0], operation.new_name_lower))
        for model, operation in copies
        if isinstance(operation, RenameModel)
    ]
    renames += [(new, old) for old, new in reversed(renames)]
    for name, other_name in renames:
        if name not in models.models:
            copies = [
                (other_name if key == name else key, operation)
                for key, operation in copies
            ]
    return copies
