"""Restrictions that one migration of a rollout adds, and a later one lifts.

Neither release has such a restriction, so both may write rows that violate it. There is
no moment at which the operation that adds it can run safely.
:mod:`~syzygy.stages.schedule` skips the operation if it only adds a constraint, and
refuses the rollout otherwise.
"""

from collections import defaultdict
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple, TypeAlias, cast

from django.db.migrations import operations as ops
from django.db.migrations.state import ProjectState
from django.db.models import Field
from django.db.models.options import normalize_together

from syzygy.analysis.column_types import can_store
from syzygy.analysis.fields import find_field, get_options, has_constraint
from syzygy.analysis.operation_info import OperationInfo
from syzygy.analysis.states import ModelKey

# The entries of unique_together, each a tuple of field names.
UniqueSets: TypeAlias = set[tuple[str, ...]]


class Restriction(Enum):
    """A way in which a column accepts fewer writes than it did before."""

    NOT_NULL = auto()
    UNIQUE = auto()
    FOREIGN_KEY = auto()
    NO_DEFAULT = auto()
    SMALLER_TYPE = auto()


def find_restrictions(old: Field, new: Field) -> set[Restriction]:
    """Return the ways in which the column of ``new`` is stricter than ``old``."""
    restrictions = set()
    if old.null and not new.null and not new.many_to_many:
        restrictions.add(Restriction.NOT_NULL)
    if new.unique and not old.unique:
        restrictions.add(Restriction.UNIQUE)
    if has_constraint(new) and not has_constraint(old):
        restrictions.add(Restriction.FOREIGN_KEY)
    if old.has_db_default() and not new.has_db_default():
        restrictions.add(Restriction.NO_DEFAULT)
    if not new.is_relation and not can_store(new, old):
        restrictions.add(Restriction.SMALLER_TYPE)
    return restrictions


def get_unique_sets(unique_together: UniqueSets | None) -> UniqueSets:
    """Return the entries of a value of ``unique_together``, which may be ``None``."""
    return set(normalize_together(unique_together or ()))


class _FieldOrConstraint(NamedTuple):
    """Identifies a field or a constraint."""

    model: ModelKey
    name: str


# The operations that have altered a field, and the restrictions that each has added.
_FieldHistory: TypeAlias = dict[OperationInfo, set[Restriction]]
# The operations that have altered a unique_together, and the entries that each added.
_UniqueHistory: TypeAlias = dict[OperationInfo, UniqueSets]


@dataclass(frozen=True)
class Reversal:
    """The operation that lifts a restriction which an earlier operation has added.

    ``is_complete`` is true if it lifts all restrictions of the earlier operation.
    """

    lifting: OperationInfo
    is_complete: bool


class RestrictionLog:
    """Follows the operations of a rollout, in the order in which Django applies them.

    ``reversals`` maps each operation whose restriction the new release doesn't have to
    the :class:`Reversal` that lifts it. ``reinstated`` maps each ``AlterField`` that
    brings back a lifted restriction to the operation that has lifted it.
    """

    def __init__(self) -> None:
        self.reversals: dict[OperationInfo, Reversal] = {}
        self.reinstated: dict[OperationInfo, OperationInfo] = {}
        self._lifted: dict[_FieldOrConstraint, _FieldHistory] = defaultdict(dict)
        self._fields: dict[_FieldOrConstraint, _FieldHistory] = defaultdict(dict)
        self._unique_sets: dict[ModelKey, _UniqueHistory] = defaultdict(dict)
        # The operation that has added each constraint.
        self._constraints: dict[_FieldOrConstraint, OperationInfo] = {}

    def record(self, info: OperationInfo, model: ModelKey, state: ProjectState) -> None:
        """Record an operation on a model. ``state`` is the state before it."""
        operation = info.operation
        if isinstance(operation, ops.AlterField):
            self._alter_field(info, _FieldOrConstraint(model, operation.name), state)
        elif isinstance(operation, ops.RenameField):
            for histories in (self._fields, self._lifted):
                history = histories.pop(
                    _FieldOrConstraint(model, operation.old_name), {}
                )
                histories[_FieldOrConstraint(model, operation.new_name)] = history
        elif isinstance(operation, ops.RemoveField):
            self._remove_field(info, _FieldOrConstraint(model, operation.name))
        elif isinstance(operation, ops.DeleteModel):
            self._delete_model(info, model)
        elif isinstance(operation, ops.AlterUniqueTogether):
            new_sets = get_unique_sets(operation.option_value)
            self._alter_unique_together(info, model, new_sets, state)
        elif isinstance(operation, ops.AddConstraint):
            self._constraints[_FieldOrConstraint(model, operation.constraint.name)] = (
                info
            )
        elif isinstance(operation, ops.RemoveConstraint):
            addition = self._constraints.pop(
                _FieldOrConstraint(model, operation.name), None
            )
            if addition:
                self.reversals[addition] = Reversal(info, is_complete=True)

    def _record_reversal(
        self, earlier: OperationInfo, lifting: OperationInfo, *, is_complete: bool
    ) -> None:
        """Record that a restriction of ``earlier`` is lifted, unless one already is."""
        if earlier not in self.reversals:
            self.reversals[earlier] = Reversal(lifting, is_complete)

    def _alter_field(
        self, alteration: OperationInfo, key: _FieldOrConstraint, state: ProjectState
    ) -> None:
        new_field = _get_field(alteration)
        history = self._fields[key]
        for earlier, added in history.items():
            # The restrictions that the earlier field has, and the new field doesn't.
            absent = find_restrictions(old=new_field, new=_get_field(earlier))
            lifted = added & absent
            if lifted:
                is_complete = lifted == added
                self._record_reversal(earlier, alteration, is_complete=is_complete)
            else:
                # The new release has the restriction, even if another operation had
                # lifted it.
                self.reversals.pop(earlier, None)

        old_field = find_field(state, *key.model, key.name)
        if old_field is None:
            return
        history[alteration] = find_restrictions(old_field, new_field)
        for earlier, lifted in self._lifted[key].items():
            if lifted & history[alteration]:
                self.reinstated[alteration] = earlier
        # Unique fields are a matter of replacements.py, and a default rejects no value.
        ignored = {Restriction.UNIQUE, Restriction.NO_DEFAULT}
        lifted = find_restrictions(old=new_field, new=old_field)
        self._lifted[key][alteration] = lifted - ignored

    def _remove_field(self, removal: OperationInfo, key: _FieldOrConstraint) -> None:
        history = self._fields.pop(key, {})
        for earlier, added in history.items():
            # The new release omits the column, and its default fits into any type.
            lifted = added - {Restriction.SMALLER_TYPE}
            if lifted:
                self._record_reversal(earlier, removal, is_complete=False)

    def _delete_model(self, deletion: OperationInfo, model: ModelKey) -> None:
        # The new release doesn't write to the table, but it deletes rows that the table
        # refers to.
        for key in list(self._fields):
            if key.model != model:
                continue
            history = self._fields.pop(key)
            for earlier, added in history.items():
                if Restriction.FOREIGN_KEY in added:
                    self._record_reversal(earlier, deletion, is_complete=False)

    def _alter_unique_together(
        self,
        alteration: OperationInfo,
        model: ModelKey,
        new_sets: UniqueSets,
        state: ProjectState,
    ) -> None:
        options = get_options(model, state.models)
        old_sets = get_unique_sets(options.get("unique_together"))
        removed = old_sets - new_sets
        history = self._unique_sets[model]
        for earlier, added in history.items():
            lifted = added & removed
            if lifted:
                is_complete = added.isdisjoint(new_sets)
                self._record_reversal(earlier, alteration, is_complete=is_complete)
        history[alteration] = new_sets - old_sets


def _get_field(alteration: OperationInfo) -> Field:
    """Return the field that an ``AlterField`` defines."""
    return cast("ops.AlterField", alteration.operation).field
