"""Decide which file each of a new migration's operations is written to.

An operation that needs a stage goes in that stage's file. The others could go in
either, but they run whenever the rest of their file does, and sometimes that matters.
:func:`place_operations` picks a stage for those, and :func:`split_by_stage` then groups
the operations into files.
"""

from collections.abc import Mapping
from typing import Any

from django.db.migrations import (
    AddIndex,
    AlterField,
    AlterModelOptions,
    DeleteModel,
    RemoveIndex,
)
from django.db.migrations.state import ProjectState

from syzygy.analysis.fields import get_options, is_managed
from syzygy.constants import Stage
from syzygy.stages.classifier import JudgedMigration
from syzygy.stages.judged_operations import (
    JudgedOperation,
    combine_verdicts,
    has_conversion,
)
from syzygy.stages.ordering.first_part import find_first_part
from syzygy.stages.ordering.overtaking import can_swap
from syzygy.stages.rules.verdicts import NO_EFFECT, UNIQUE_OF_NEW_FIELD, SafeIn, Trait


def place_operations(
    judged_operations: list[JudgedOperation],
    parent: JudgedMigration,
    before: ProjectState,
) -> list[JudgedOperation]:
    """Return the operations, each with the stage of the file that suits it best.

    ``parent`` is the migration that Django detected, and ``before`` is the project
    state without any of the new migrations.
    """
    replacing = {
        replacement.addition.position
        for replacement in parent.replacements
        if replacement.addition.migration is parent.migration
    }
    placed = []
    for position, judged in enumerate(judged_operations):
        if stage := _find_better_stage(judged, parent, before):
            verdict = judged.verdict._replace(
                stage=stage, traits=Trait.WORTH_SPLITTING, sub_verdicts=()
            )
            placed.append(judged._replace(verdict=verdict))
        else:
            is_replacement = position in replacing
            placed.append(_place_constraint(judged, is_replacement=is_replacement))
    return placed


def _find_better_stage(
    judged: JudgedOperation, parent: JudgedMigration, before: ProjectState
) -> Stage | None:
    """Return the stage that an operation should have, even if that takes another file.

    Return ``None`` if its verdict already says all there is to say.
    """
    if _is_index_in_the_way(judged, parent, before):
        return Stage.PRE_DEPLOY
    if judged.verdict.code != NO_EFFECT.code:
        return None

    # The remaining operations don't change the schema, but their stage still matters.
    info = judged.info
    if info.added or any(nested.renamed for nested in info.flattened):
        # Later migrations can't run ahead of these, so they would have to wait too. A
        # new proxy or unmanaged model also brings permissions for the new release.
        return Stage.PRE_DEPLOY
    if isinstance(info.operation, DeleteModel):
        # A field that's removed after the rollout may still point to this proxy or
        # unmanaged model, so its file couldn't run ahead of any postponed removal.
        is_replaced = any(op.info.added == info.dropped for op in parent.operations)
        return None if is_replaced else Stage.POST_DEPLOY
    if isinstance(info.operation, AlterModelOptions) and info.model:
        old_options = get_options(info.model, before.models)
        new_options = info.operation.options
        if is_managed(new_options) and not is_managed(old_options):
            # Later migrations that change the model would have to wait too.
            return Stage.PRE_DEPLOY
        if _get_permissions(new_options) - _get_permissions(old_options):
            # Django only creates a permission once its migration has been applied.
            return Stage.PRE_DEPLOY
    return None


def _get_permissions(options: Mapping[str, Any]) -> set[str]:
    """Return a model's default actions and the codenames of its other permissions."""
    actions = options.get("default_permissions", ("add", "change", "delete", "view"))
    codenames = [codename for codename, _ in options.get("permissions", ())]
    return {*actions, *codenames}


def _is_index_in_the_way(
    judged: JudgedOperation, parent: JudgedMigration, before: ProjectState
) -> bool:
    """Return whether this removes an index that another operation may need gone.

    That's the case if the migration adds an index with the same name. It's also the
    case if the migration increases the length of a field that the index may cover,
    because MySQL can't index long text columns.
    """
    removal, model = judged.operation, judged.info.model
    if not isinstance(removal, RemoveIndex) or model is None:
        return False
    indexes = get_options(model, before.models).get("indexes", [])
    old = next((index for index in indexes if index.name == removal.name), None)
    for other in parent.operations:
        operation = other.operation
        if isinstance(operation, AddIndex) and operation.index.name == removal.name:
            return True
        if isinstance(operation, AlterField) and other.info.model == model:
            is_longer = any(part.code == "lengthen" for part in other.verdict.changes)
            names = dict(old.fields_orders) if old else {}
            if is_longer and (not names or operation.name in names):
                return True
    return False


def _place_constraint(
    judged: JudgedOperation, *, is_replacement: bool
) -> JudgedOperation:
    """Choose the stage for a new constraint that the old release can't violate.

    Such a constraint is safe in either stage. If it replaces an old constraint, add it
    before the rollout, along with the old constraint's removal.

    Otherwise, put it in the post-deploy file, away from operations that must run before
    the rollout, because another migration in the same deployment could still force it
    to wait. For example, a constraint may only be safe because the old release's rows
    have NULL in a new column, and another migration may fill in that column.

    Return any other kind of operation unchanged.
    """
    verdict = judged.verdict
    if verdict.stage is not Stage.PRE_DEPLOY or verdict.required:
        return judged
    if not verdict.has(Trait.OBEYED):
        return judged
    stage = Stage.PRE_DEPLOY if is_replacement else Stage.POST_DEPLOY
    return judged._replace(
        verdict=verdict._replace(stage=stage, safe_in=SafeIn.ONE_STAGE)
    )


def split_by_stage(
    judged_operations: list[JudgedOperation],
) -> list[list[JudgedOperation]] | None:
    """Group the operations into files: either a single file or one per stage.

    Return ``None`` if the operations need both stages but can't be split.
    """
    verdict = combine_verdicts(judged_operations)
    if verdict is not None:
        # The operations could share one file, unless one of them is better off in the
        # other stage.
        preferred_stages = {
            judged.verdict.stage
            for judged in judged_operations
            if judged.verdict.has(Trait.WORTH_SPLITTING)
        }
        if preferred_stages <= {verdict.stage}:
            return [judged_operations]

    first_part = find_first_part(judged_operations)
    if not first_part:
        needs_both_stages = verdict is None
        if needs_both_stages:
            return None
        return [judged_operations]
    if has_conversion(judged_operations):
        # A migration with a ConvertFields stays in one file. "migrate" runs part of it
        # before the rollout and the rest afterward.
        return [judged_operations]

    pre_deploy = []
    post_deploy = []
    for position, judged in enumerate(judged_operations):
        if position in first_part:
            pre_deploy.append(judged)
        else:
            post_deploy.append(judged)
    return [group for group in (pre_deploy, post_deploy) if group]


def separate_unique_constraints(
    judged_operations: list[JudgedOperation],
) -> list[list[JudgedOperation]]:
    """Move unique constraints on new fields into an earlier file of their own.

    Such a constraint can be added before the rollout, so that it's already enforced
    when the new release starts writing. If it shared a file with a post-deploy
    operation, it would be postponed along with that operation.

    Return the operations for each resulting file.
    """
    constraints: list[JudgedOperation] = []
    others: list[JudgedOperation] = []
    obeyed = [
        judged.info
        for judged in judged_operations
        if judged.verdict.code == UNIQUE_OF_NEW_FIELD.code
    ]
    for judged in judged_operations:
        # When a field loses db_index, Django may drop a unique constraint on the same
        # column along with the index. To keep a new constraint from being dropped, the
        # operation that removes the index has to stay ahead of it.
        may_be_early = judged.verdict.required_stage is not Stage.POST_DEPLOY
        must_precede = may_be_early and any(map(judged.would_drop, obeyed))
        is_early = judged.info in obeyed or must_precede
        if any(other.would_drop(judged.info) for other in others):
            others.append(judged)
        elif is_early and can_swap([judged.info], [other.info for other in others]):
            constraints.append(judged)
        else:
            others.append(judged)
    return [group for group in (constraints, others) if group]
