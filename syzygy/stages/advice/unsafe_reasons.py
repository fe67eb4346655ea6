"""Explain why a migration isn't safe in either stage."""

from collections.abc import Iterator
from typing import NamedTuple

from django.db.migrations import Migration

from syzygy.analysis.naming import name_operation
from syzygy.constants import Stage
from syzygy.stages.advice.existing_files import advise_on_file
from syzygy.stages.judged_operations import JudgedOperation, combine_verdicts
from syzygy.stages.rules.verdicts import AMBIGUOUS, OPAQUE, Trait, Verdict, unsafe


class UnsafeReason(NamedTuple):
    """A reason why a migration isn't safe in either stage."""

    verdict: Verdict
    # The position of the unsafe operation, or None if the whole migration is at fault.
    position: int | None = None


def explain_unsafe_reasons(
    migration: Migration, operations: list[JudgedOperation]
) -> Iterator[UnsafeReason]:
    """Yield the reasons to reject a migration.

    There's one for each unsafe operation, plus one if the remaining operations need
    both stages.
    """
    for position, item in enumerate(operations):
        if not item.verdict.safe:
            operation_name = name_operation(item.operation)
            reason = f"{operation_name}: no stage is safe. {item.verdict.reason}"
            fix = advise_on_file(item.verdict, migration)
            verdict = item.verdict._replace(reason=reason, advice=fix)
            yield UnsafeReason(verdict, position)
    safe_operations = [judged for judged in operations if judged.verdict.safe]
    # Don't also tell the user to split the migration by stage if an operation's own
    # advice covers it. A MIXED operation's advice is already to split it. A NAME_TAKEN
    # operation reuses a removed name (as when a field is removed and then added again),
    # and its advice already says what to write instead.
    if any(
        judged.verdict.traits & (Trait.MIXED | Trait.NAME_TAKEN)
        for judged in operations
    ):
        return
    if combine_verdicts(safe_operations) is None:
        yield UnsafeReason(_explain_conflict(migration, operations))


def _explain_conflict(
    migration: Migration, operations: list[JudgedOperation]
) -> Verdict:
    """Return the verdict on operations that need both stages."""
    last_by_stage = {judged.verdict.required_stage: judged for judged in operations}
    pre_deploy = last_by_stage[Stage.PRE_DEPLOY]
    post_deploy = last_by_stage[Stage.POST_DEPLOY]
    requirement = "has to run before the rollout"
    if pre_deploy.verdict.code == OPAQUE.code:
        requirement = "runs before the rollout because it doesn't declare a stage"
    reason = (
        f'"{name_operation(pre_deploy.operation)}" {requirement}, but '
        f'"{name_operation(post_deploy.operation)}" has to run after it.'
    )
    # checks/mixed_migrations.py gives fuller advice for files users can edit.
    fix = "Split the migration so that each stage has its own file."
    if migration.replaces:
        fix = "Don't squash the original migrations until they've been deployed."
    return unsafe(AMBIGUOUS, reason, fix, traits=Trait.FIXED_IN_FILE | Trait.MIXED)
