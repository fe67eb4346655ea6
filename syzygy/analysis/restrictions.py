"""Restrictions that one migration of a rollout adds, and a later one lifts.

Neither release has such a restriction, so both may write rows that violate it. There is
no moment at which the operation that adds it can run safely.
:mod:`~syzygy.stages.schedule` skips the operation if it only adds a constraint, and
refuses the rollout otherwise.
"""

from collections import defaultdict
from dataclasses import dataclass
from enum import Enum, auto
from typing import TypeAlias, cast

from django.db.migrations import operations as ops
from django.db.migrations.state import ProjectState
from django.db.models import Field
from django.db.models.options import normalize_together

from syzygy.analysis.column_types import can_store
from syzygy.analysis.fields import find_field, get_options, has_constraint
from syzygy.analysis.lineage import Life, Lineage
from syzygy.analysis.operation_info import FieldOrModel, OperationInfo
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
        self._lifted: dict[Life, _FieldHistory] = defaultdict(dict)
        self._fields: dict[Life, _FieldHistory] = defaultdict(dict)
        self._unique_sets: dict[Life, _UniqueHistory] = defaultdict(dict)
        # The operation that has added each constraint, by its model and its name.
        self._constraints: dict[tuple[Life, str], OperationInfo] = {}

    def record(
        self,
        info: OperationInfo,
        model: ModelKey,
        state: ProjectState,
        lineage: Lineage,
    ) -> None:
        """Record an operation on a model.

        ``state`` is the state before it, and ``lineage`` has just recorded it.
        """
        operation = info.operation
        model_life = lineage.find(FieldOrModel(model))
        if isinstance(operation, ops.AlterField):
            life = lineage.find(FieldOrModel(model, operation.name))
            self._alter_field(info, life, find_field(state, *model, operation.name))
        elif isinstance(operation, ops.RemoveField):
            self._remove_field(info, lineage.find(FieldOrModel(model, operation.name)))
        elif isinstance(operation, ops.DeleteModel):
            self._delete_model(info)
        elif isinstance(operation, ops.AlterUniqueTogether):
            options = get_options(model, state.models)
            old_sets = get_unique_sets(options.get("unique_together"))
            new_sets = get_unique_sets(operation.option_value)
            self._alter_unique_together(info, model_life, old_sets, new_sets)
        elif isinstance(operation, ops.AddConstraint):
            self._constraints[model_life, operation.constraint.name] = info
        elif isinstance(operation, ops.RemoveConstraint):
            addition = self._constraints.pop((model_life, operation.name), None)
            if addition:
                self.reversals[addition] = Reversal(info, is_complete=True)

    def _record_reversal(
        self, earlier: OperationInfo, lifting: OperationInfo, *, is_complete: bool
    ) -> None:
        """Record that a restriction of ``earlier`` is lifted, unless one already is."""
        if earlier not in self.reversals:
            self.reversals[earlier] = Reversal(lifting, is_complete)

    def _alter_field(
        self, altering: OperationInfo, life: Life, old_field: Field | None
    ) -> None:
        new_field = _get_field(altering)
        history = self._fields[life]
        for earlier, added in history.items():
            # The restrictions that the earlier field has, and the new field doesn't.
            absent = find_restrictions(old=new_field, new=_get_field(earlier))
            lifted = added & absent
            if lifted:
                is_complete = lifted == added
                self._record_reversal(earlier, altering, is_complete=is_complete)
            else:
                # The new release has the restriction, even if another operation had
                # lifted it.
                self.reversals.pop(earlier, None)

        if old_field is None:
            return
        history[altering] = find_restrictions(old_field, new_field)
        for earlier, lifted in self._lifted[life].items():
            if lifted & history[altering]:
                self.reinstated[altering] = earlier
        # Unique fields are a matter of replaced_constraints.py. A default rejects no
        # value.
        ignored = {Restriction.UNIQUE, Restriction.NO_DEFAULT}
        lifted = find_restrictions(old=new_field, new=old_field)
        self._lifted[life][altering] = lifted - ignored

    def _remove_field(self, removal: OperationInfo, life: Life) -> None:
        history = self._fields.pop(life, {})
        for earlier, added in history.items():
            # The new release omits the column, and its default fits into any type.
            lifted = added - {Restriction.SMALLER_TYPE}
            if lifted:
                self._record_reversal(earlier, removal, is_complete=False)

    def _delete_model(self, deletion: OperationInfo) -> None:
        # The new release doesn't write to the table, but it deletes rows that the table
        # refers to.
        for life, history in self._fields.items():
            if life.removal is not deletion:
                continue
            for earlier, added in history.items():
                if Restriction.FOREIGN_KEY in added:
                    self._record_reversal(earlier, deletion, is_complete=False)

    def _alter_unique_together(
        self,
        altering: OperationInfo,
        model: Life,
        old_sets: UniqueSets,
        new_sets: UniqueSets,
    ) -> None:
        removed = old_sets - new_sets
        history = self._unique_sets[model]
        for earlier, added in history.items():
            lifted = added & removed
            if lifted:
                is_complete = added.isdisjoint(new_sets)
                self._record_reversal(earlier, altering, is_complete=is_complete)
        history[altering] = new_sets - old_sets


def _get_field(altering: OperationInfo) -> Field:
    """Return the field that an ``AlterField`` defines."""
    return cast("ops.AlterField", altering.operation).field
