"""Relax the verdicts on unique constraints that the database doesn't support.

The rules are the same for every database, but Django silently skips unique constraints
that a database doesn't support, such as conditional ones on MySQL. Adding or removing
one of those is safe in either stage, so its usual stage becomes just a preference.
"""

from collections.abc import Iterator, Sequence

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import AddConstraint, Migration, RemoveConstraint
from django.db.migrations.state import ProjectState
from django.db.models import BaseConstraint, UniqueConstraint

from syzygy.analysis.operation_info import OperationInfo
from syzygy.analysis.states import ModelKey
from syzygy.stages.classifier import JudgedMigration, judge_migrations
from syzygy.stages.rules.verdicts import SafeIn
from syzygy.utils import internals

_REASON = "This database doesn't support the constraint, so Django skips it."


def judge_for_server(
    migrations: Sequence[Migration],
    state: ProjectState,
    connection: BaseDatabaseWrapper,
    begun: Sequence[Migration] = (),
) -> list[JudgedMigration]:
    """Like ``judge_migrations()``, but allow for constraints the database will skip.

    For example, MySQL has no conditional unique constraints, so adding one is safe in
    either stage. ``state`` and ``begun`` are passed on to ``judge_migrations()``.
    """
    rollout = judge_migrations(migrations, state, begun)
    omitted = set(_find_omitted(rollout, state, connection))
    return [_revise(judged, omitted) for judged in rollout]


def _find_omitted(
    rollout: Sequence[JudgedMigration],
    state: ProjectState,
    connection: BaseDatabaseWrapper,
) -> Iterator[OperationInfo]:
    """Yield the operations that add or remove a constraint that Django will skip."""
    # Keyed by model and constraint name.
    constraints: dict[tuple[ModelKey | None, str], BaseConstraint] = {
        (model, constraint.name): constraint
        for model, model_state in state.models.items()
        for constraint in model_state.options.get("constraints", ())
    }
    constraint: BaseConstraint | None
    for judged in rollout:
        for info in judged.flattened:
            operation = info.operation
            if isinstance(operation, AddConstraint):
                constraint = operation.constraint
                constraints[info.model, constraint.name] = constraint
            elif isinstance(operation, RemoveConstraint):
                constraint = constraints.get((info.model, operation.name))
            else:
                continue
            # A subclass of the operation or the constraint might run its own SQL.
            if not info.is_custom and is_unsupported(constraint, connection):
                yield info


def is_unsupported(declaration: object, connection: BaseDatabaseWrapper) -> bool:
    """Return whether Django skips a constraint because the database can't create it."""
    if type(declaration) is not UniqueConstraint:
        return False
    return not internals.supports_unique_constraint(connection, declaration)


def _revise(judged: JudgedMigration, omitted: set[OperationInfo]) -> JudgedMigration:
    """Recompute a migration's stage, treating ``omitted`` as safe in either stage.

    The operations in ``omitted`` add or remove a constraint that the database doesn't
    support.
    """
    if judged.verdict.safe:
        # If the deployment both adds and removes a constraint, leave those operations
        # alone. The scheduler skips them.
        reversals = judged.new_release.restrictions.reversals
        removals = [reversal.lifting for reversal in reversals.values()]
        omitted = omitted.difference(reversals, removals)
    if omitted.isdisjoint(judged.flattened):
        return judged
    operations = []
    for item in judged.operations:
        is_omitted = bool(item.info.flattened) and omitted.issuperset(
            item.info.flattened
        )
        if is_omitted and item.verdict.required_stage and not item.verdict.is_declared:
            revised = item.verdict._replace(safe_in=SafeIn.EITHER_STAGE, reason=_REASON)
            operations.append(item._replace(verdict=revised))
        else:
            operations.append(item)
    return judged.with_operations(operations)
