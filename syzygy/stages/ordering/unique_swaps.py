"""Decide where MySQL can replace a unique constraint in a single statement.

MySQL and MariaDB commit each statement, so dropping one constraint and then adding
another leaves a gap. One ``ALTER TABLE`` can do both, but it has to take the place of
either the removal or the addition, and the operations in between mustn't mind.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import product

from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.models import BaseConstraint, BinaryField, Field, JSONField, TextField

from syzygy.analysis.constraints import Constraint
from syzygy.analysis.fields import (
    get_collation,
    get_column,
    get_default_table,
    has_db_index,
)
from syzygy.analysis.operation_info import OperationInfo, analyze, analyze_migration
from syzygy.stages.ordering.replaced_constraints import ConstraintChange, Replacement
from syzygy.utils import provenance

# The operations for which Django itself drops or adds a unique index.
CONSTRAINT_OPERATIONS = (
    ops.AddConstraint,
    ops.AlterField,
    ops.AlterUniqueTogether,
    ops.RemoveConstraint,
)
# An index holds 768 characters in utf8mb4. This leaves room for its other columns.
_LONG_TEXT = 500


@dataclass(frozen=True)
class UniqueSwap:
    """Replacements of a table's unique constraints that overlap in one migration."""

    replacements: list[Replacement]

    @cached_property
    def old(self) -> list[Constraint]:
        """The constraints that applying the migration removes."""
        return [replacement.old for replacement in self.replacements]

    @cached_property
    def new(self) -> list[Constraint]:
        """The constraints that applying the migration adds."""
        return [replacement.new for replacement in self.replacements]

    @property
    def end(self) -> int:
        """The position of the last addition."""
        return max(replacement.addition.position for replacement in self.replacements)

    @property
    def is_possible(self) -> bool:
        """Whether the swap can be made at all."""
        return not self.is_renamed and (self.can_keep_old or self.can_have_new_early)

    @property
    def is_renamed(self) -> bool:
        """Whether renaming a column or the table keeps the swap from being planned.

        That's the case if an index has to be looked up by its columns, or if the new
        one has to be added early, when its columns may still have other names.
        """
        constraints = [*self.old, *self.new]
        if all(constraint.name for constraint in constraints) and self.can_keep_old:
            return False
        migration = self._changes[0].migration
        infos = analyze(migration.operations[: self.end + 1], migration.app_label)
        return any(_renames(*pair) for pair in product(infos, constraints))

    @property
    def can_keep_old(self) -> bool:
        """Whether the old constraints can exist at the position of the addition."""
        for (name, field), old in product(self._altered_fields, self.old):
            if name not in old.columns:
                continue
            # NULLs never conflict, but the default that replaces them may.
            if name in old.nullable_fields and not field.null:
                return False
            if _may_outgrow_index(field) and name not in _get_fields(self.new):
                return False
            # The key would rely on the old index, which then couldn't be dropped.
            if field.is_relation and not has_db_index(field):
                return False
        return self._can_span(self.old, self.new, _find_lost_fields)

    @property
    def can_have_new_early(self) -> bool:
        """Whether the new constraints can exist at the position of the removal."""
        required = {
            name
            for old in self.old
            for name in old.columns.keys() - old.nullable_fields
        }
        for (name, field), new in product(self._altered_fields, self.new):
            if name not in new.columns:
                continue
            if name not in _get_fields(self.old):
                return False  # The field may only now become indexable.
            # Unapplying the operation could make different values equal.
            if get_collation(field) or (field.null and name in required):
                return False
        return self._can_span(self.new, self.old, _find_gained_fields)

    @property
    def _altered_fields(self) -> list[tuple[str, Field]]:
        return [
            (info.operation.name, info.operation.field)
            for info in self._operations_on_model
            if isinstance(info.operation, ops.AlterField)
        ]

    @cached_property
    def _changes(self) -> list[ConstraintChange]:
        return [
            change
            for replacement in self.replacements
            for change in (replacement.removal, replacement.addition)
        ]

    @cached_property
    def _members(self) -> list[Operation]:
        """The operations that remove and add the constraints."""
        return [
            change.migration.operations[change.position] for change in self._changes
        ]

    @cached_property
    def _operations(self) -> list[OperationInfo]:
        """The operations that run from the first removal to the last addition."""
        migration = self._changes[0].migration
        start = min(change.position for change in self._changes)
        infos = analyze(migration.operations[start : self.end + 1], migration.app_label)
        return [nested for info in infos for nested in info.running_operations]

    @property
    def _operations_on_model(self) -> Iterator[OperationInfo]:
        model = self.old[0].model
        for info in self._operations:
            # A Backfill doesn't have ``info.model``, because it doesn't change a model.
            name = getattr(info.operation, "model_name", "").lower()
            if model in {info.model, (info.app_label, name)}:
                yield info

    @property
    def is_plain(self) -> bool:
        """Whether Django writes all the SQL, and none of the project's code runs."""
        if any(map(_runs_own_code, self._operations)):
            return False
        return all(map(_can_be_combined, self._changes))

    def _can_span(
        self,
        constraints: list[Constraint],
        others: list[Constraint],
        find_fields: Callable[[OperationInfo], set[str]],
    ) -> bool:
        """Return whether ``constraints`` can exist during all of the operations.

        ``others`` are the constraints that they're swapped with. ``find_fields``
        returns the fields that mustn't have a constraint while an operation runs.
        """
        fields = _get_fields(constraints)
        for info in self._operations_on_model:
            if info.renamed and fields & {info.renamed.old.name, info.renamed.new.name}:
                fields |= {info.renamed.old.name, info.renamed.new.name}
        names = {item.name for item in constraints} - {item.name for item in others}
        for info in self._operations_on_model:
            operation = info.operation
            needs_name = (
                _get_index_name(operation) in names and operation not in self._members
            )
            if needs_name or fields & find_fields(info):
                return False
        return self.is_plain


def find_swaps(replacements: Iterable[Replacement]) -> list[UniqueSwap]:
    """Group the replacements that drop a unique constraint first, within one file."""
    gaps = [
        replacement
        for replacement in replacements
        if replacement.is_in_one_file
        and not (replacement.adds_first or replacement.old.is_check)
    ]
    swaps: list[UniqueSwap] = []
    latest: dict[tuple[str, str], list[Replacement]] = {}
    for gap in sorted(gaps, key=lambda gap: gap.removal.position):
        key = str(gap.removal.migration), gap.old.table
        group = latest.get(key)
        if group and gap.removal.position <= UniqueSwap(group).end:
            group.append(gap)
        else:
            latest[key] = [gap]
            swaps.append(UniqueSwap(latest[key]))
    return swaps


def _get_fields(constraints: list[Constraint]) -> set[str]:
    return {name for constraint in constraints for name in constraint.columns}


def _may_outgrow_index(field: Field) -> bool:
    is_large = isinstance(field, BinaryField | JSONField | TextField)
    return is_large or (field.max_length or 0) > _LONG_TEXT


def _renames(info: OperationInfo, constraint: Constraint) -> bool:
    """Return whether an operation renames a constraint's table or one of its columns.

    A renamed model or field that keeps its table or column has a name set explicitly.
    """
    operation = info.operation
    if isinstance(operation, ops.AlterField) and info.model == constraint.model:
        column = get_column(operation.name, operation.field)
        return constraint.columns.get(operation.name, column) != column
    if info.renamed is None or info.renamed.new.model != constraint.model:
        return False
    name = info.renamed.new.name
    if name:
        return constraint.columns.get(name) in {name, f"{name}_id"}
    return constraint.table == get_default_table(constraint.model)


def _can_be_combined(change: ConstraintChange) -> bool:
    if type(change.migration.operations[change.position]) not in CONSTRAINT_OPERATIONS:
        return False
    declaration = change.constraint.declaration
    if not isinstance(declaration, BaseConstraint):
        return True
    # Statements are told apart by name, so it may only be removed and added once each.
    uses = [
        type(info.operation)
        for info in analyze_migration(change.migration)
        if info.model == change.constraint.model
        and _get_index_name(info.operation) == declaration.name
    ]
    is_unambiguous = len(set(uses)) == len(uses)
    return is_unambiguous and provenance.are_djangos(
        declaration, "create_sql", "remove_sql"
    )


def _runs_own_code(info: OperationInfo) -> bool:
    """Return whether an operation runs code that may need a constraint to be gone."""
    operation = info.operation
    if info.is_custom or info.sql or info.reverse_sql:
        return True
    if not isinstance(operation, ops.RunPython):
        return False
    # Django adds a RunPython to rename a content type, and Syzygy to fill a new column.
    functions = filter(None, [operation.code, operation.reverse_code])
    packages = {provenance.get_package(function) for function in functions}
    return not packages <= provenance.KNOWN_PACKAGES


def _get_index_name(operation: object) -> str | None:
    """Return the name of the index or constraint that an operation adds or removes."""
    match operation:
        case ops.AddIndex(index=named) | ops.AddConstraint(constraint=named):
            return str(named.name)
        case ops.RemoveIndex(name=name) | ops.RemoveConstraint(name=name):
            return str(name)
    return None


def _find_lost_fields(info: OperationInfo) -> set[str]:
    """Return the fields that an operation removes or fills."""
    return {info.dropped.name} if info.dropped else _find_filled_fields(info)


def _find_gained_fields(info: OperationInfo) -> set[str]:
    """Return the fields that an operation adds or fills."""
    return {info.added.name} if info.added else _find_filled_fields(info)


def _find_filled_fields(info: OperationInfo) -> set[str]:
    if info.is_python:  # It's a Backfill.
        return {getattr(info.operation, "name", "")}
    return {field.name for field in info.converted_fields}
