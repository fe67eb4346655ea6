"""Revise the verdict on an operation in light of the rest of its migration.

A rule judges one operation at a time and can't see the ones that follow. For example,
removing a constraint is normally pre-deploy, but it can wait if the same file adds a
post-deploy replacement. ``classifier.py`` makes these revisions before it chooses the
migration's stage.
"""

from collections.abc import Container, Iterable

from django.db.migrations import DeleteModel

from syzygy.analysis.operation_info import FieldOrModel, OperationInfo
from syzygy.analysis.states import ModelKey
from syzygy.constants import Stage
from syzygy.stages.judged_operations import JudgedOperation
from syzygy.stages.ordering.replaced_constraints import Replacement
from syzygy.stages.recipes import REPLACE_BY_RECIPE
from syzygy.stages.releases.new_release import NewRelease
from syzygy.stages.rules.verdicts import (
    ADD_FIELD,
    DELETE_MODEL,
    NO_EFFECT,
    OPAQUE,
    PREPARE,
    REMOVE_CONSTRAINT,
    UNIQUE_BY_SQL,
    SafeIn,
    Trait,
    Verdict,
)


def get_deleted_models(infos: Iterable[OperationInfo]) -> set[ModelKey]:
    """Return the models that these operations delete."""
    drops = [info.dropped for info in infos]
    return {drop.model for drop in drops if drop and not drop.name}


def revise_for_deleted_model(judged: JudgedOperation) -> JudgedOperation:
    """Revise an operation that acts on a model that its migration also deletes.

    It's treated as part of the deletion. For example, Django 6.1+ removes a model's
    constraints before deleting the model.
    """
    verdict = DELETE_MODEL
    if judged.verdict.code in {ADD_FIELD.code, NO_EFFECT.code}:
        # A field added to a model that's about to be deleted can only be meant for a
        # data migration. Neither release uses the field, so allow either stage.
        verdict = judged.verdict._replace(safe_in=SafeIn.EITHER_STAGE)
    drops = judged.drops if isinstance(judged.operation, DeleteModel) else ()
    return judged._replace(verdict=verdict, drops=drops)


def get_converted_fields(infos: Iterable[OperationInfo]) -> set[FieldOrModel]:
    """Return the new fields whose values are computed by a ``ConvertFields``."""
    fields = set()
    for info in infos:
        fields.update(info.converted_fields)
    return fields


def revise_for_conversion(judged: JudgedOperation) -> JudgedOperation:
    """Accept a new field that needs distinct values, since a conversion fills it."""
    if Trait.NEEDS_DISTINCT_VALUES in judged.verdict.traits:
        return judged._replace(verdict=ADD_FIELD)
    return judged


def find_fields_set_aside(infos: Iterable[OperationInfo]) -> set[FieldOrModel]:
    """Return the fields that are renamed, and then dropped after a data migration."""
    old_names: dict[FieldOrModel, FieldOrModel] = {}
    copied: dict[FieldOrModel, FieldOrModel] = {}
    fields = set()
    for info in infos:
        if info.renamed and info.renamed.old.name:
            old_names[info.renamed.new] = info.renamed.old
        elif old_names and info.is_about_rows:
            copied |= old_names
        elif info.dropped in copied:
            fields.add(copied[info.dropped])
    return fields


def revise_for_set_aside(
    judged: JudgedOperation, fields: Container[FieldOrModel]
) -> JudgedOperation:
    """Advise a recipe for renaming one of ``fields``, or for reusing its name.

    The usual advice is about the temporary name, which isn't in ``models.py``.
    """
    info = judged.info
    field = info.renamed.old if info.renamed else info.added
    if judged.verdict.safe or field not in fields:
        return judged
    return judged._replace(verdict=judged.verdict._replace(advice=REPLACE_BY_RECIPE))


def revise_for_constraints(
    operations: list[JudgedOperation],
    replacements: Iterable[Replacement],
    new_release: NewRelease,
) -> list[JudgedOperation]:
    """Postpone the operations that make way for a post-deploy constraint.

    They either remove the constraint it replaces or clean up the rows that violate it.
    """
    operations = _postpone_removals(operations, replacements)
    operations = _postpone_corrections(operations, new_release)
    for position in _find_preparations(operations, new_release):
        operations[position] = operations[position]._replace(verdict=PREPARE)
    return operations


def _postpone_removals(
    operations: list[JudgedOperation], replacements: Iterable[Replacement]
) -> list[JudgedOperation]:
    """Postpone a constraint's removal if the same file adds a post-deploy replacement.

    The removal and the addition then have the same stage, so the migration doesn't have
    to be split. The user can still declare a stage for the migration as a whole.
    """
    revised = list(operations)
    for replacement in replacements:
        if not replacement.is_in_one_file:
            continue
        removal = operations[replacement.removal.position]
        addition = operations[replacement.addition.position]
        stages = removal.verdict.required_stage, addition.verdict.required_stage
        if stages != (Stage.PRE_DEPLOY, Stage.POST_DEPLOY):
            continue
        if removal.is_expandable:
            revised[replacement.removal.position] = _postpone_removal(removal)
    return revised


def _postpone_corrections(
    operations: list[JudgedOperation], new_release: NewRelease
) -> list[JudgedOperation]:
    """Postpone removing a constraint that was only added earlier in this deployment.

    Suppose 0002 adds a constraint and 0003, deployed with it, corrects that constraint.
    ``makemigrations`` writes 0003 as a removal (pre-deploy) followed by an addition. If
    the addition is post-deploy, the file would be rejected for needing both stages, and
    splitting it wouldn't help. Postponing the removal gives the file a single stage.

    ``_postpone_removals()`` doesn't cover this case because it only handles constraints
    that the old release has, and so may be relying on.
    """
    adds_constraint = any(
        judged.verdict.required_stage is Stage.POST_DEPLOY
        and judged.verdict.has(Trait.ADDS_CONSTRAINT)
        for judged in operations
    )
    own_infos = {judged.info for judged in operations}
    corrections = {
        lifted.lifting
        for addition, lifted in new_release.restrictions.lifted.items()
        if addition not in own_infos
    }
    revised = list(operations)
    for position, judged in enumerate(operations):
        is_removal = judged.verdict.code == REMOVE_CONSTRAINT.code
        if adds_constraint and is_removal and judged.info in corrections:
            revised[position] = _postpone_removal(judged)
    return revised


def _postpone_removal(removal: JudgedOperation) -> JudgedOperation:
    verdict = removal.verdict._replace(
        stage=Stage.POST_DEPLOY,
        safe_in=SafeIn.EITHER_STAGE,
        reason="A post-deploy operation replaces the constraint.",
    )
    return removal._replace(verdict=verdict)


def _find_preparations(
    operations: list[JudgedOperation], new_release: NewRelease
) -> list[int]:
    """Return the positions of data operations that clean up rows for a new constraint.

    A ``RunPython`` or ``RunSQL`` directly before a post-deploy restriction, such as a
    unique constraint or NOT NULL, is assumed to fix the rows that violate it. It has to
    be postponed too, or the old release could write more such rows after the cleanup.
    The exception is when the restricted model also gains a field in this deployment,
    since the operation may be there to backfill that field instead.
    """
    models_with_new_fields = {
        (label, model_name) for label, model_name, _ in new_release.fields
    }
    # A constraint that the old release can't violate is normally pre-deploy, but it's
    # postponed if anything else in the migration is.
    is_post_deploy = any(
        judged.verdict.required_stage is Stage.POST_DEPLOY for judged in operations
    )
    positions = []
    precedes_restriction = False
    for position in reversed(range(len(operations))):
        info = operations[position].info
        verdict = operations[position].verdict
        is_obeyed = verdict.has(Trait.OBEYED)
        if precedes_restriction and verdict.code == OPAQUE.code:
            positions.append(position)
        elif verdict.code == UNIQUE_BY_SQL.code and verdict.required:
            # This RunSQL adds a unique index, but its model is unknown. If any model
            # gains a field, the index could be on that model, so a data operation just
            # before it may be a backfill and isn't counted as a cleanup.
            precedes_restriction = not models_with_new_fields
        elif _is_post_deploy_restriction(verdict) or (is_post_deploy and is_obeyed):
            precedes_restriction = info.model not in models_with_new_fields
        else:
            precedes_restriction = False
    return positions


def _is_post_deploy_restriction(verdict: Verdict) -> bool:
    """Return whether an operation adds a restriction the old release could violate."""
    if verdict.required_stage is not Stage.POST_DEPLOY:
        return False
    return verdict.has(Trait.RESTRICTS)
