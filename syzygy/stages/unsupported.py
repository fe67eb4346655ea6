"""Allow either stage for unique constraints that the database doesn't support.

Syzygy normally assigns an operation the same stage on every database. But Django
silently skips unique constraints that a database doesn't support, such as conditional
ones on MySQL. Adding or removing one of those can't break either release, so the
operation still defaults to its usual stage but is allowed to run in the other.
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
    """Work out each migration's stage, allowing for constraints that Django will skip.

    For example, MySQL has no conditional unique constraints, so adding one there does
    nothing and is safe in either stage. See ``judge_migrations()`` for the meaning of
    ``state`` and ``begun``.
    """
    judged_migrations = judge_migrations(migrations, state, begun)
    omitted = set(_find_omitted(judged_migrations, state, connection))
    return [_revise(judged, omitted) for judged in judged_migrations]


def _find_omitted(
    migrations: Sequence[JudgedMigration],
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
    for judged in migrations:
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


def is_surely_unsupported(declaration: object, connection: BaseDatabaseWrapper) -> bool:
    """Like :func:`is_unsupported`, but for checks that have to work without a database.

    If there's no open connection and only the server could tell, assume that it
    supports the constraint.
    """
    if connection.connection is None and _depends_on_server(declaration, connection):
        return False
    return is_unsupported(declaration, connection)


def _depends_on_server(declaration: object, connection: BaseDatabaseWrapper) -> bool:
    if connection.vendor == "mysql" and isinstance(declaration, UniqueConstraint):
        # Django asks the server about expressions, but none supports a condition.
        return declaration.contains_expressions and not declaration.condition
    # Django 5.2 asks PostgreSQL about nulls_distinct. The vendor is "unknown" if the
    # settings don't configure the database.
    return connection.vendor in {"postgresql", "unknown"}


def _revise(judged: JudgedMigration, omitted: set[OperationInfo]) -> JudgedMigration:
    """Recompute a migration's stage, treating ``omitted`` as safe in either stage.

    The operations in ``omitted`` add or remove a constraint that the database doesn't
    support.
    """
    if judged.verdict.safe:
        # If the deployment adds a constraint and later removes it, both operations keep
        # their usual stages. The scheduler already handles such a pair, by skipping a
        # post-deploy addition that a later pre-deploy operation removes.
        lifted = judged.new_release.restrictions.lifted
        removals = [restriction.lifting for restriction in lifted.values()]
        omitted = omitted.difference(lifted, removals)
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
