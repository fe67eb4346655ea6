"""The rules for operations on constraints and indexes."""

from collections.abc import Collection, Hashable, Iterator

from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.models import CheckConstraint, UniqueConstraint

from syzygy.constants import Stage
from syzygy.stages.new_release import (
    ConstraintKey,
    get_definition,
    get_unique_definitions,
)
from syzygy.stages.rules.registry import Context, rule
from syzygy.stages.rules.verdicts import (
    ADD_UNIQUE,
    CHECK_OF_NULL,
    IMPLIED_UNIQUE,
    NO_EFFECT,
    REMOVE_CONSTRAINT,
    REMOVE_INDEX,
    Verdict,
    either,
    post,
    pre,
    unsafe,
)


@rule(ops.AlterUniqueTogether)
def _alter_unique_together(
    operation: ops.AlterUniqueTogether, context: Context
) -> Iterator[Verdict]:
    old_definitions = get_unique_definitions(context.options.get("unique_together"))
    new_definitions = get_unique_definitions(operation.option_value)
    removed = old_definitions - new_definitions
    added = new_definitions - old_definitions
    if removed:
        yield REMOVE_CONSTRAINT
    for definition in added:
        replacement = _judge_replacement(definition, context)
        yield replacement or judge_unique(definition, context)


def judge_unique(field_names: Collection[str], context: Context) -> Verdict:
    """Return the verdict on making a combination of fields unique."""
    if context.new.old_release.keeps_unique(context.model, field_names, context.state):
        return IMPLIED_UNIQUE
    return ADD_UNIQUE


@rule(ops.RemoveConstraint)
def _remove_constraint(operation: ops.RemoveConstraint, context: Context) -> Verdict:
    constraints = context.options.get("constraints")
    # The model isn't in the state, so the name can't be checked.
    if constraints is None:
        return REMOVE_CONSTRAINT
    if any(constraint.name == operation.name for constraint in constraints):
        return REMOVE_CONSTRAINT
    return unsafe(
        "no-constraint",
        "The model has no constraint of this name.",
        "Correct the name.",
    )


@rule(ops.AddConstraint)
def _add_constraint(operation: ops.AddConstraint, context: Context) -> Verdict:
    constraint = operation.constraint
    definition = get_definition(constraint)
    replacement = _judge_replacement(definition, context)
    if replacement:
        return replacement
    old_release = context.new.old_release
    if isinstance(constraint, UniqueConstraint):
        if old_release.obeys_unique(context.model, constraint, context.state):
            return IMPLIED_UNIQUE
        return ADD_UNIQUE
    if old_release.obeys_check(context.model, constraint):
        return CHECK_OF_NULL
    reason = "The old release may still write rows that violate this constraint."
    if isinstance(constraint, CheckConstraint):
        return post("add-constraint", reason)
    return post("exclude", reason)


def _judge_replacement(definition: Hashable, context: Context) -> Verdict | None:
    """Return the verdict on a new constraint if the old release obeys an equal one."""
    key = ConstraintKey(context.model, definition)
    if key not in context.new.removed_constraints:
        return None
    reason = "It replaces an equivalent constraint."
    return either("replace-constraint", Stage.PRE_DEPLOY, reason)


@rule(ops.AlterConstraint)
def _alter_constraint(operation: ops.AlterConstraint, context: Context) -> Verdict:
    # Django writes this operation only if violation_error_message or
    # violation_error_code changes.
    return NO_EFFECT


@rule(ops.AddIndex)
def _add_index(operation: ops.AddIndex, context: Context) -> Verdict:
    return pre("add-index", "The new release may be slow without the index.")


@rule(ops.RemoveIndex, ops.AlterIndexTogether)
def _remove_index(operation: Operation, context: Context) -> Verdict:
    return REMOVE_INDEX


@rule(ops.RenameIndex)
def _rename_index(operation: ops.RenameIndex, context: Context) -> Verdict:
    return either("rename-index", Stage.PRE_DEPLOY, "No query depends on the name.")
