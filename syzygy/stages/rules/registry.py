"""Registers the rules, and judges an operation by the rule for its class."""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, TypeAlias

from django.core.exceptions import ImproperlyConfigured
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import Field

from syzygy.analysis.fields import find_field, get_options, has_table
from syzygy.analysis.operation_info import FieldOrModel, OperationInfo
from syzygy.analysis.states import ModelKey
from syzygy.constants import Stage
from syzygy.stages.releases.new_release import NewRelease
from syzygy.stages.rules.verdicts import (
    DECLARED,
    NO_EFFECT,
    SafeIn,
    Trait,
    Verdict,
    combine,
    disregard_old_release,
    post,
    refuse_unknown_stage,
    unsafe,
)
from syzygy.utils.provenance import get_package


class Context(NamedTuple):
    """What a rule knows in addition to the operation."""

    # What the operation does.
    info: OperationInfo
    #: The app label and the lowercase name of the model that the operation changes.
    #: For a custom operation, the name is empty unless it has ``model_name_lower`` or
    #: is a ``ModelOperation``. A model that ``state`` lacks has no options or fields.
    model: ModelKey
    #: The ``ProjectState`` before the operation. Don't modify it.
    state: ProjectState
    # How the earlier operations of the same rollout make the new release differ.
    new: NewRelease

    @property
    def app_label(self) -> str:
        """The app of the operation."""
        return self.info.app_label

    @property
    def options(self) -> dict[str, Any]:
        """The ``Meta`` options of the model."""
        return get_options(self.model, self.state.models)

    def find_field(self, name: str) -> Field | None:
        """Return a field of the model, or ``None``."""
        app_label, model_name = self.model
        return find_field(self.state, app_label, model_name, name)

    def is_new(self, name: str) -> bool:
        """Return whether an earlier operation of the rollout has added this field.

        The fields of a ``CreateModel`` don't count. Under :func:`judge`, no field does.
        """
        return self.new.is_new(FieldOrModel(self.model, name))


# The first argument is an instance of the operation class that the rule is registered
# for.
Rule: TypeAlias = Callable[[Any, Context], Verdict | Iterable[Verdict]]


_rules: dict[type[Operation], Rule] = {}


def rule(*classes: type[Operation]) -> Callable[[Rule], Rule]:
    """Return a decorator that registers a rule for operation classes and subclasses.

    A rule is a function that takes the operation and a :class:`Context`. It returns a
    :class:`Verdict`, or an iterable of verdicts if the operation makes several changes.
    Verdicts that need both stages make the operation unsafe. If a rule returns no
    verdict, :func:`judge` raises ``ImproperlyConfigured``.

    A rule replaces an earlier rule for the same class. It doesn't decide if the
    operation declares a stage. If the same rollout creates the model, the old release
    doesn't use the table, so an unsafe or post-deploy verdict becomes pre-deploy.
    """

    def register(function: Rule) -> Rule:
        for operation_class in classes:
            _rules[operation_class] = function
        return function

    return register


def judge(
    operation: Operation,
    app_label: str,
    state: ProjectState,
    new: NewRelease | None = None,
) -> Verdict:
    """Return the verdict on an operation.

    ``app_label`` is the app of its migration, and ``state`` the state before it.
    ``new``, which isn't public, has recorded the earlier operations of the rollout.
    Neither is modified. An unsafe operation raises no error: see ``Verdict.safe``.
    Anything but an operation raises ``TypeError``.
    """
    info = OperationInfo(operation, app_label)
    try:
        stage = info.declared_stage
    except ValueError as error:
        return refuse_unknown_stage(error)
    if stage is None:
        return _judge_by_rule(info, state, new)
    verdict = Verdict(DECLARED, stage, "The operation declares this stage.")
    if isinstance(operation, ops.RenameField | ops.RenameModel | ops.AlterField):
        undeclared = _judge_by_rule(info, state, new)
        return verdict._replace(renamed_tables=undeclared.renamed_tables)
    return verdict


def _judge_by_rule(
    info: OperationInfo, state: ProjectState, new: NewRelease | None
) -> Verdict:
    """Return the verdict on an operation, whichever stage it declares."""
    operation = info.operation
    model = info.model
    if model is None:
        model = (info.app_label, "")  # No state has such a model.
    new_release = new or NewRelease()
    context = Context(info, model, state, new_release)
    # Django's operations skip proxy and unmanaged models. Those of a project may not.
    if not has_table(context.options) and not has_project_rule(operation):
        return NO_EFFECT

    verdicts = _apply_rule(operation, context)
    is_new = new_release.is_new(FieldOrModel(model))
    is_new_model = is_new and has_table(context.options)
    if is_new_model and not isinstance(operation, ops.DeleteModel):
        reason = "Only the new release uses the table."
        verdicts = [disregard_old_release(verdict, reason) for verdict in verdicts]

    combined = combine(verdicts)
    if combined is None:
        combined = _judge_both_stages(operation, verdicts)
    elif (
        any(verdict.has(Trait.OBEYED) for verdict in verdicts)
        and combined.required_stage is Stage.PRE_DEPLOY
        and _can_lift_temporarily(operation)
    ):
        # As with any other unique constraint, the operation may also be postponed.
        combined = combined._replace(safe_in=SafeIn.EITHER_STAGE)
    sub_verdicts: list[Verdict] = []
    renamed_tables: list[str] = []
    for verdict in verdicts:
        sub_verdicts.extend(verdict.changes)
        renamed_tables.extend(verdict.renamed_tables)
    return combined._replace(
        sub_verdicts=tuple(sub_verdicts), renamed_tables=tuple(renamed_tables)
    )


def _get_rule(operation: Operation) -> Rule:
    """Return the rule for the most specific class of an operation that has one."""
    for operation_class in type(operation).__mro__:
        if operation_class in _rules:
            return _rules[operation_class]
    raise TypeError(f"{operation!r} is not a migration operation.")


def has_project_rule(operation: Operation) -> bool:
    """Return whether the project or a third-party app has the operation's rule."""
    return get_package(_get_rule(operation)) != "syzygy"


def _apply_rule(operation: Operation, context: Context) -> list[Verdict]:
    """Return the verdicts of an operation's rule."""
    function = _get_rule(operation)
    result: object = function(operation, context)
    if isinstance(result, Verdict):
        return [result]
    verdicts = list(result) if isinstance(result, Iterable) else []
    # Syzygy's own rules yield nothing for an operation that has no effect.
    is_missing = not verdicts and has_project_rule(operation)
    if is_missing or not all(isinstance(verdict, Verdict) for verdict in verdicts):
        raise ImproperlyConfigured(
            f"The rule for {type(operation).__name__} in {function.__module__} "
            "returned no verdict. Return pre(), post(), either() or unsafe()."
        )
    return verdicts


def _judge_both_stages(operation: Operation, verdicts: Iterable[Verdict]) -> Verdict:
    """Return the verdict on an operation that both lifts a restriction and adds one."""
    if _can_lift_temporarily(operation):
        reason = next(
            verdict.reason
            for verdict in verdicts
            if verdict.required_stage is Stage.POST_DEPLOY
        )
        return post("allow-then-forbid", reason, traits=Trait.TOLERABLE)
    requirements = [verdict.reason for verdict in verdicts if verdict.required]
    reasons = " ".join(dict.fromkeys(requirements))  # Without duplicates.
    fix = (
        "Write two migrations. The first runs before the rollout, and has the change "
        "that allows more, such as null=True. The second runs after the rollout, and "
        "has the change that forbids more, such as a unique constraint."
    )
    return unsafe(
        "both-stages",
        f"It needs both stages. {reasons}",
        fix,
        traits=Trait.FIXED_IN_FILE,
    )


def _can_lift_temporarily(operation: Operation) -> bool:
    """Return whether a temporary change can lift the restriction in pre-deploy."""
    if isinstance(operation, ops.AlterField):
        return not operation.field.is_relation
    return isinstance(operation, ops.AlterUniqueTogether)
