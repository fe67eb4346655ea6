"""The advice on a mixed migration: one with operations of both stages."""

from collections.abc import Iterator, Sequence

from django.db.migrations import RunPython

from syzygy.analysis.description import Description
from syzygy.constants import Stage
from syzygy.lint.checks import check_nulls_not_filled
from syzygy.lint.copies import COPY_THEN_DROP, find_lost_copies
from syzygy.lint.operation import LintedOperation
from syzygy.stages.backfill_advice import (
    UPDATES,
    WRITES,
    describe_backfills,
    suggest_backfills,
)
from syzygy.stages.classifier import (
    JudgedMigration,
    JudgedOperation,
    find_first_part,
    is_post_deploy_restriction,
)
from syzygy.stages.ordering import can_swap
from syzygy.stages.references import read_mentions, read_words
from syzygy.stages.rules.verdicts import AMBIGUOUS, OPAQUE, PREPARE
from syzygy.stages.split_advice import (
    CONSTRAINT_REMOVALS,
    SuggestedFile,
    describe_files,
    separate,
)

# It is post-deploy, and each operation may overtake it.
_PLACE_OF_BACKFILL = JudgedOperation(
    Description(RunPython(RunPython.noop), ""), PREPARE
)


def as_advised(judged: JudgedMigration) -> JudgedMigration:
    """Return a migration whose data migrations have the stages of the advised split.

    The other findings then agree with that advice.
    """
    if judged.verdict.code != AMBIGUOUS:
        return judged
    backfills = {backfill.position for backfill in suggest_backfills(judged.migration)}
    operations = list(judged.operations)
    for position, item in enumerate(operations):
        if item.verdict.code != OPAQUE.code:
            continue
        if position in backfills or _is_cleanup(judged, position):
            operations[position] = item._replace(verdict=PREPARE)
    return judged._replace(operations=operations)


def _is_cleanup(judged: JudgedMigration, position: int) -> bool:
    """Return whether a data migration may correct rows for a later restriction."""
    mentions = read_mentions(judged.operations[position].description, judged)
    if not mentions.obstacle and mentions.words.isdisjoint({"delete", *UPDATES}):
        return False
    new_names = {name.lower() for _, _, name in judged.new_release.fields}
    new_names |= {f"{name}_id" for name in new_names}
    new_names |= {name for _, name in judged.new_release.models}
    if mentions.words & new_names or (mentions.obstacle and new_names):
        return False  # The new release may need the result.
    for item in judged.operations[position:]:
        model = item.description.model
        if is_post_deploy_restriction(item.verdict) and (
            mentions.obstacle or not model or mentions.has_model(model, judged.models)
        ):
            return True
    return False


def advise_on_split(subjects: Sequence[LintedOperation]) -> str:
    """Return how to split the migration of these operations, or why no split works."""
    judged = subjects[0].judged
    migration = judged.migration
    operations = judged.operations
    if not all(item.verdict.safe for item in operations):
        return "First correct the operations for which no stage is safe."
    backfills = suggest_backfills(migration)
    movable = list(operations)
    for backfill in backfills:
        movable[backfill.position] = _PLACE_OF_BACKFILL
    first_part = find_first_part(movable)
    if first_part is None:
        return _describe_conflict(movable)

    second_part = _order_second_part(judged, first_part)
    files = [
        *separate(migration, first_part, Stage.PRE_DEPLOY),
        *_suggest_new_files(subjects),
        *separate(migration, second_part, Stage.POST_DEPLOY),
    ]
    advice = describe_files(migration, files, describe_backfills(backfills))
    for replacement in judged.replacements:
        removal, addition = replacement.removal, replacement.addition
        if removal.migration is not migration or not replacement.is_in_one_file:
            continue
        [file] = [each for each in files if removal.position in each.positions]
        if addition.position not in file.positions and not replacement.adds_first:
            return (
                f"A split would separate operation {removal.position + 1} from "
                f"operation {addition.position + 1}, which replaces its constraint. "
                "Replace the constraint in a migration of its own."
            )
        if removal.position in second_part and not replacement.is_equal:
            advice += (
                f"\nThe old {replacement.old} holds until after the rollout, "
                "so data migrations and the new release may get an IntegrityError."
            )
    pre_deploy_codes = {
        item.verdict.code
        for item in operations
        if item.verdict.needs is Stage.PRE_DEPLOY
    }
    if pre_deploy_codes == {OPAQUE.code}:
        advice += (
            "\nIf the new release doesn't need the result of the data migration, "
            "add stage = Stage.POST_DEPLOY to this migration instead."
        )
    return advice


def _order_second_part(judged: JudgedMigration, first_part: list[int]) -> list[int]:
    """Return the positions of the post-deploy operations.

    Code that only deletes rows needs no constraint removed. It goes before the removal,
    so that it isn't in the file that replaces the constraint.
    """
    ordered: list[int] = []
    removals: list[int] = []
    for position, item in enumerate(judged.operations):
        if position in first_part:
            continue
        words = read_words(item.description, judged.migration)
        if isinstance(item.operation, CONSTRAINT_REMOVALS):
            removals.append(position)
        elif words & WRITES == {"delete"}:
            ordered.append(position)
        else:
            ordered += [*removals, position]
            removals = []
    return ordered + removals


def _suggest_new_files(subjects: Sequence[LintedOperation]) -> Iterator[SuggestedFile]:
    """Yield the data migrations without which the checks refuse the other files."""
    drops = {str(lost.drop) for each in subjects for lost in find_lost_copies(each)}
    if drops:
        second_copy = (
            f"a second copy of {', '.join(sorted(drops))}, only for the rows without a "
            f'copy. See "check_migrations --explain {COPY_THEN_DROP}" for what that '
            "misses, and for the alternatives."
        )
        yield SuggestedFile([], "with stage = Stage.POST_DEPLOY", second_copy)
    for subject in subjects:
        if any(check_nulls_not_filled(subject)):
            backfill = f"a Backfill of the NULLs, for operation {subject.position + 1}"
            yield SuggestedFile([], "with atomic = False", backfill)


def _describe_conflict(operations: list[JudgedOperation]) -> str:
    """Name the first pre-deploy operation that depends on a postponed operation."""
    end = len(operations)
    while (first_part := find_first_part(operations[:end])) is None:
        end -= 1
    blocked = operations[end]
    blocker = next(
        position
        for position, item in enumerate(operations[:end])
        if position not in first_part
        and not can_swap([blocked.description], [item.description])
    )
    advice = (
        f"No split fits one rollout: operation {end + 1} "
        f"({blocked.operation.describe()}) runs before the rollout, but may depend on "
        f"operation {blocker + 1} ({operations[blocker].operation.describe()}), which "
        "runs after it.\nIf it doesn't depend on that operation, move it up. Otherwise "
        "leave it, and its change to the models, to a later release."
    )
    if blocked.description.renamed:
        advice += (
            " The old release then uses what is renamed, so keep its name in the "
            "database with db_column or db_table."
        )
    return advice
