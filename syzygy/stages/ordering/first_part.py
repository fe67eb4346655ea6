"""Choose which of a mixed migration's operations can run before the rollout.

Those operations are the migration's "first part". ``split.py`` turns them into a
migration of their own.
"""

from django.db.migrations import RenameField
from django.db.models import Field

from syzygy.analysis.fields import has_constraint, has_db_index
from syzygy.analysis.operation_info import OperationInfo
from syzygy.analysis.table_changes import AlteredColumn
from syzygy.constants import Stage
from syzygy.stages.judged_operations import (
    JudgedOperation,
    combine_verdicts,
    has_conversion,
)
from syzygy.stages.ordering.managed import stops_managing
from syzygy.stages.ordering.overtaking import can_swap
from syzygy.stages.ordering.replaced_constraints import Replacement
from syzygy.stages.rules.verdicts import REMOVE_INDEX, SafeIn


def choose_first_part(
    operations: list[JudgedOperation],
    replacements: list[Replacement],
    *,
    is_third_party: bool,
    fallback: Stage | None,
) -> list[int]:
    """Return the positions in a migration's first part, or ``[]`` if it isn't split.

    A migration that needs both stages is only split if it contains ``ConvertFields``,
    or if it belongs to a third-party app and so can't be edited. ``fallback`` is the
    migration's stage from the fallback settings.
    """
    staged = operations
    if is_third_party and fallback:
        # An unsafe rename would force the whole migration into the stage given by the
        # fallback setting. Apply that stage to the rename alone, so that the other
        # operations can still be split between the two stages.
        staged = [_with_fallback_for_rename(judged, fallback) for judged in operations]
    needs_both_stages = combine_verdicts(staged) is None
    may_split = is_third_party or has_conversion(operations)
    if not (needs_both_stages and may_split):
        return []
    first_part = find_first_part(staged) or []
    if is_third_party and _leaves_gap(first_part, operations, replacements):
        return []
    return first_part


def find_first_part(operations: list[JudgedOperation]) -> list[int] | None:
    """Return the positions of the operations that can run before the rollout.

    Return ``None`` if a pre-deploy operation depends on a post-deploy operation.
    """
    preferred_stages = [judged.verdict.stage for judged in operations]
    positions = _divide(operations, preferred_stages)
    if positions is not None:
        return positions
    # A pre-deploy operation depends on a postponed one. That one might be safe in
    # either stage, so try again, postponing only the operations that have to wait.
    required_stages = [judged.verdict.required_stage for judged in operations]
    return _divide(operations, required_stages)


def _divide(
    operations: list[JudgedOperation], stages: list[Stage | None]
) -> list[int] | None:
    """Return the positions of the operations that aren't postponed.

    An operation is postponed if its entry in ``stages`` is post-deploy or it depends on
    another postponed operation. Return ``None`` if that would postpone an operation
    that must run before the rollout.
    """
    positions = []
    postponed: list[OperationInfo] = []
    for position, item in enumerate(operations):
        is_unmanaged = any(stops_managing(other, item.info) for other in postponed)
        if stages[position] is Stage.POST_DEPLOY or is_unmanaged:
            can_run_first = False
        else:
            can_run_first = can_swap([item.info], postponed)

        if can_run_first:
            positions.append(position)
        elif item.verdict.required_stage is Stage.PRE_DEPLOY:
            return None
        else:
            postponed.append(item.info)
    return positions


def _with_fallback_for_rename(
    judged: JudgedOperation, fallback: Stage
) -> JudgedOperation:
    """Treat an unsafe ``RenameField`` as if it required the fallback stage."""
    verdict = judged.verdict
    if verdict.safe or not isinstance(judged.operation, RenameField):
        return judged
    return judged._replace(
        verdict=verdict._replace(stage=fallback, safe_in=SafeIn.ONE_STAGE)
    )


def _leaves_gap(
    first_part: list[int],
    operations: list[JudgedOperation],
    replacements: list[Replacement],
) -> bool:
    """Return whether splitting a migration would temporarily lose a constraint.

    That happens if the pre-deploy operations (``first_part``) remove a constraint or
    index and the post-deploy ones restore it. The constraint would be missing during
    the rollout, even though both releases have it in their models and rely on it.
    """
    for replacement in replacements:
        if not (replacement.is_in_one_file and replacement.is_equal):
            continue
        is_removed = replacement.removal.position in first_part
        if is_removed and replacement.addition.position not in first_part:
            return True
    # AlterField can lose a constraint too, such as unique=True. For each altered
    # column, record how its field is defined before the migration, between the two
    # parts, and after the migration.
    before: dict[tuple[str, str], Field] = {}
    between = {}
    after = {}
    for position, item in enumerate(operations):
        for change in item.table_changes:
            if isinstance(change, AlteredColumn):
                column = change.table, change.name
                before.setdefault(column, change.old)
                after[column] = change.new
                if position in first_part:
                    between[column] = change.new
    for column, field in between.items():
        shared = _get_guarantees(before[column]) & _get_guarantees(after[column])
        if shared - _get_guarantees(field):
            return True
    return False


def _get_guarantees(field: Field) -> set[str]:
    """Return the kinds of index and constraint that a field puts on its column."""
    kinds = {
        "index": has_db_index(field) or field.unique,
        "unique": field.unique,
        "foreign key": has_constraint(field),
        "not null": not field.null,
    }
    return {kind for kind, is_present in kinds.items() if is_present}


def can_remove_index_last(operations: list[JudgedOperation], position: int) -> bool:
    """Return whether an operation only removes an index and can be moved to the end."""
    removal = operations[position]
    if removal.verdict.changes != (REMOVE_INDEX,):
        return False
    later = [judged.info for judged in operations[position + 1 :]]
    if any(map(removal.would_drop, later)):
        return False
    return can_swap(later, [removal.info])
