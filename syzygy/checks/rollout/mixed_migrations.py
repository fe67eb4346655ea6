"""Advice on splitting a migration that has both pre- and post-deploy operations."""

from syzygy.analysis.naming import name_operation
from syzygy.analysis.operation_info import is_schema_only
from syzygy.constants import Stage
from syzygy.diagnostics import Paragraph, Prose
from syzygy.stages.advice.existing_files import with_installed_case
from syzygy.stages.advice.separate_files import describe_files, separate
from syzygy.stages.classifier import (
    JudgedMigration,
    JudgedOperation,
    Refusal,
    find_first_part,
)
from syzygy.stages.ordering.overtaking import can_swap
from syzygy.stages.recipes import CHOOSE_RECIPE, IMPORT_STAGE
from syzygy.stages.rules.verdicts import OPAQUE, PREPARE, UNKNOWN, Trait

_GENERATE_AGAIN = (
    "If it is the latest file, generated and never applied, delete it instead: "
    "makemigrations splits it for you."
)


def advise_on_refusal(judged: JudgedMigration, refusal: Refusal) -> Prose:
    """Return the fix for one of the project's migrations that has no safe stage."""
    is_mixed = refusal.position is None and Trait.MIXED in refusal.verdict.traits
    if is_mixed and not judged.migration.replaces:
        return with_installed_case(_advise_on_split(judged), judged.migration.app_label)
    return refusal.verdict.advice


def _advise_on_split(judged: JudgedMigration) -> Prose:
    """Explain how to split a migration, or why it can't be split."""
    migration = judged.migration
    operations = judged.operations
    if not all(item.verdict.safe for item in operations):
        return "First correct the operations for which no stage is safe."
    if any(map(_is_data_migration, operations)):
        return _describe_stages(operations)
    first_part = find_first_part(operations)
    if first_part is None:
        return _describe_conflict(operations)

    second_part = [index for index in range(len(operations)) if index not in first_part]
    files = [
        *separate(migration, first_part, Stage.PRE_DEPLOY),
        *separate(migration, second_part, Stage.POST_DEPLOY),
    ]
    advice: list[Prose] = [describe_files(migration, files)]
    for replacement in judged.replacements:
        removal, addition = replacement.removal, replacement.addition
        if removal.migration is not migration or not replacement.is_in_one_file:
            continue
        [file] = [part for part in files if removal.position in part.positions]
        if addition.position not in file.positions and not replacement.adds_first:
            return (
                f"A split would separate operation {removal.position + 1} from "
                f"operation {addition.position + 1}, which replaces its constraint. "
                "Replace the constraint in a migration of its own."
            )
        if removal.position in second_part and not replacement.is_equal:
            advice.append(
                f"The old {replacement.old} holds until after the rollout, "
                "so the new release may get an IntegrityError."
            )
    if is_schema_only(migration):
        advice.append(_GENERATE_AGAIN)
    return *advice, IMPORT_STAGE


def _is_data_migration(item: JudgedOperation) -> bool:
    """Return whether the right stage for an operation depends on what it's for."""
    return item.verdict.code in {OPAQUE.code, PREPARE.code, UNKNOWN.code}


def _describe_stages(operations: list[JudgedOperation]) -> Prose:
    """List the stage for each schema change, leaving data migrations to the author."""
    steps = []
    for item in operations:
        if _is_data_migration(item):
            stage = "depends on its purpose"
        else:
            stage = str(item.verdict.required_stage or "either stage")
        steps.append(f"{name_operation(item.operation)}: {stage}")
    heading = "Split the migration. Its operations need these stages:"
    return (
        Paragraph(heading, steps=tuple(steps)),
        f"A data migration may miss or overwrite what clients write. {CHOOSE_RECIPE}",
    )


def _describe_conflict(operations: list[JudgedOperation]) -> Prose:
    """Describe the first pre-deploy operation that depends on a postponed one."""
    end = len(operations)
    while (first_part := find_first_part(operations[:end])) is None:
        end -= 1
    blocked = operations[end]
    blocker = next(
        position
        for position, item in enumerate(operations[:end])
        if position not in first_part and not can_swap([blocked.info], [item.info])
    )
    advice = (
        f"If operation {end + 1} doesn't depend on operation {blocker + 1}, move it "
        "up. Otherwise leave it, and its change to the models, to a later release."
    )
    if blocked.info.renamed:
        advice += (
            " The old release then uses what is renamed, so keep its name in the "
            "database with db_column or db_table."
        )
    earlier = name_operation(operations[blocker].operation)
    later = name_operation(blocked.operation)
    return (
        advice,
        f"No split fits one rollout: operation {end + 1} ({later}) runs before the "
        f"rollout, but may depend on operation {blocker + 1} ({earlier}), which runs "
        "after it.",
    )
