"""Find restrictions that are added and then lifted again within one deployment.

For example, one migration makes a column NOT NULL and a later one makes it nullable
again. Neither release has the restriction, so both may write rows that violate it, and
there's no safe time to add it. :mod:`~syzygy.stages.schedule` skips the operation if it
only adds a constraint, and rejects the deployment otherwise.
"""

from collections import defaultdict
from dataclasses import dataclass
from enum import Enum, auto
from typing import cast

from django.db.migrations import operations as ops
from django.db.migrations.state import ProjectState
from django.db.models import Field
from django.db.models.options import normalize_together

from syzygy.analysis.column_types import can_store
from syzygy.analysis.fields import (
    find_field,
    get_options,
    has_constraint,
    has_db_default,
)
from syzygy.analysis.lineage import Lineage, TrackedItem
from syzygy.analysis.operation_info import FieldOrModel, OperationInfo
from syzygy.analysis.states import ModelKey

# The entries of unique_together, each a tuple of field names.
type UniqueSets = set[tuple[str, ...]]


class Restriction(Enum):
    """A way in which a column can become stricter about the writes it accepts."""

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
    loses_default = has_db_default(old) and not has_db_default(new)
    if loses_default and old.db_default != new.db_default:
        restrictions.add(Restriction.NO_DEFAULT)
    if not new.is_relation and not can_store(new, old):
        restrictions.add(Restriction.SMALLER_TYPE)
    return restrictions


def get_unique_sets(unique_together: UniqueSets | None) -> UniqueSets:
    """Normalize a ``unique_together`` value, which may be ``None``, to a set."""
    return set(normalize_together(unique_together or ()))


# Maps each operation that altered a field to the restrictions it added.
type _FieldHistory = dict[OperationInfo, set[Restriction]]
# Maps each operation that altered unique_together to the entries it added.
type _UniqueHistory = dict[OperationInfo, UniqueSets]


@dataclass(frozen=True)
class LiftedRestriction:
    """An operation that lifts a restriction that an earlier operation added.

    For example, it makes a NOT NULL column nullable again. ``is_complete`` is true if
    it lifts every restriction that the earlier operation added.
    """

    lifting: OperationInfo
    is_complete: bool


class RestrictionLog:
    """Track the restrictions, such as NOT NULL, that a deployment adds and lifts.

    Operations are recorded in the order Django applies them. ``lifted`` maps each
    operation that adds a restriction the new release doesn't have to the
    :class:`LiftedRestriction` that says which operation lifts it. ``reinstated`` covers
    the opposite order: it maps each ``AlterField`` that brings back a restriction to
    the earlier operation that lifted it.
    """

    def __init__(self) -> None:
        self.lifted: dict[OperationInfo, LiftedRestriction] = {}
        self.reinstated: dict[OperationInfo, OperationInfo] = {}
        self._loosened: dict[TrackedItem, _FieldHistory] = defaultdict(dict)
        self._fields: dict[TrackedItem, _FieldHistory] = defaultdict(dict)
        self._unique_sets: dict[TrackedItem, _UniqueHistory] = defaultdict(dict)
        # The operation that added each constraint, keyed by model and constraint name.
        self._constraints: dict[tuple[TrackedItem, str], OperationInfo] = {}

    def record(
        self,
        info: OperationInfo,
        model: ModelKey,
        state: ProjectState,
        lineage: Lineage,
    ) -> None:
        """Record an operation on a model.

        ``state`` is the state before the operation. Call this right after passing the
        same operation to ``lineage.record()``, which tracks renames.
        """
        operation = info.operation
        tracked_model = lineage.find(FieldOrModel(model))
        if isinstance(operation, ops.AlterField):
            tracked = lineage.find(FieldOrModel(model, operation.name))
            self._alter_field(info, tracked, find_field(state, *model, operation.name))
        elif isinstance(operation, ops.RemoveField):
            self._remove_field(info, lineage.find(FieldOrModel(model, operation.name)))
        elif isinstance(operation, ops.DeleteModel):
            self._delete_model(info)
        elif isinstance(operation, ops.AlterUniqueTogether):
            options = get_options(model, state.models)
            old_sets = get_unique_sets(options.get("unique_together"))
            new_sets = get_unique_sets(operation.option_value)
            self._alter_unique_together(info, tracked_model, old_sets, new_sets)
        elif isinstance(operation, ops.AddConstraint):
            self._constraints[tracked_model, operation.constraint.name] = info
        elif isinstance(operation, ops.RemoveConstraint):
            addition = self._constraints.pop((tracked_model, operation.name), None)
            if addition:
                self.lifted[addition] = LiftedRestriction(info, is_complete=True)

    def _record_lifting(
        self, earlier: OperationInfo, lifting: OperationInfo, *, is_complete: bool
    ) -> None:
        """Record that ``lifting`` undoes a restriction that ``earlier`` added.

        If several operations do so, only the first is recorded.
        """
        if earlier not in self.lifted:
            self.lifted[earlier] = LiftedRestriction(lifting, is_complete)

    def _alter_field(
        self, altering: OperationInfo, tracked: TrackedItem, old_field: Field | None
    ) -> None:
        new_field = _get_field(altering)
        history = self._fields[tracked]
        for earlier, added in history.items():
            # Restrictions that the earlier definition has but the new one doesn't.
            absent = find_restrictions(old=new_field, new=_get_field(earlier))
            lifted = added & absent
            if lifted:
                is_complete = lifted == added
                self._record_lifting(earlier, altering, is_complete=is_complete)
            else:
                # The new definition has every restriction that the earlier operation
                # added, so forget that an operation in between may have lifted one.
                self.lifted.pop(earlier, None)

        if old_field is None:
            return
        history[altering] = find_restrictions(old_field, new_field)
        for earlier, lifted in self._loosened[tracked].items():
            if lifted & history[altering]:
                self.reinstated[altering] = earlier
        # Record the restrictions that this operation lifts, so that the loop above can
        # tell when a later operation brings one back. Leave out UNIQUE, which is
        # handled in stages/ordering/replaced_constraints.py. Also leave out NO_DEFAULT,
        # since removing a default again doesn't make any value invalid.
        ignored = {Restriction.UNIQUE, Restriction.NO_DEFAULT}
        lifted = find_restrictions(old=new_field, new=old_field)
        self._loosened[tracked][altering] = lifted - ignored

    def _remove_field(self, removal: OperationInfo, tracked: TrackedItem) -> None:
        history = self._fields.pop(tracked, {})
        for earlier, added in history.items():
            # The new release doesn't have this field, so its INSERTs omit the column,
            # which gets its database default or NULL. That may violate a restriction:
            # NULL fails NOT NULL, a repeated default fails UNIQUE, and so on. A smaller
            # type is the exception, since the column's default always fits its type.
            lifted = added - {Restriction.SMALLER_TYPE}
            if lifted:
                self._record_lifting(earlier, removal, is_complete=False)

    def _delete_model(self, deletion: OperationInfo) -> None:
        # The new release doesn't write to a deleted model's table, so most restrictions
        # on it don't matter. Foreign keys do, because the new release may still delete
        # the rows that they point to.
        for tracked, history in self._fields.items():
            if tracked.removal is not deletion:
                continue
            for earlier, added in history.items():
                if Restriction.FOREIGN_KEY in added:
                    self._record_lifting(earlier, deletion, is_complete=False)

    def _alter_unique_together(
        self,
        altering: OperationInfo,
        model: TrackedItem,
        old_sets: UniqueSets,
        new_sets: UniqueSets,
    ) -> None:
        removed = old_sets - new_sets
        history = self._unique_sets[model]
        for earlier, added in history.items():
            lifted = added & removed
            if lifted:
                is_complete = added.isdisjoint(new_sets)
                self._record_lifting(earlier, altering, is_complete=is_complete)
        history[altering] = new_sets - old_sets


def _get_field(altering: OperationInfo) -> Field:
    """Return the field that an ``AlterField`` defines."""
    return cast("ops.AlterField", altering.operation).field
