"""An operation paired with its verdict, which is what the classifier works with."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from django.db.migrations import (
    AddConstraint,
    AlterField,
    AlterUniqueTogether,
    RemoveConstraint,
)
from django.db.migrations.operations.base import Operation
from django.db.models import F, UniqueConstraint

from syzygy.analysis.constraints import Definition
from syzygy.analysis.operation_info import OperationInfo
from syzygy.analysis.table_changes import TableChange
from syzygy.constants import Stage
from syzygy.stages.drops import Drop
from syzygy.stages.rules.verdicts import CONVERT, REMOVE_INDEX, Trait, Verdict, combine


class JudgedOperation(NamedTuple):
    """One of a migration's operations, together with its verdict."""

    info: OperationInfo
    verdict: Verdict
    # The dropped fields and models, limited to those that the old release writes to.
    drops: Sequence[Drop] = ()
    # What the operation adds to tables or alters in them.
    table_changes: Sequence[TableChange] = ()
    # The indexes, constraints, and generated fields that seem to use the field that the
    # operation adds or renames, but were created for an earlier field with that name.
    lost_definitions: Sequence[Definition] = ()

    @property
    def operation(self) -> Operation:
        """The underlying Django operation."""
        return self.info.operation

    def would_drop(self, addition: OperationInfo) -> bool:
        """Return whether this operation would drop the constraint ``addition`` adds.

        When a field loses ``db_index``, Django drops every B-tree index on just that
        column, except those in ``Meta.indexes``. That can include a unique constraint.
        """
        removes_index = REMOVE_INDEX in self.verdict.changes
        return removes_index and _is_lost_with_index(addition, self.info)

    @property
    def is_expandable(self) -> bool:
        """Whether the new release still works if this operation is postponed.

        It does if the operation isn't required before the rollout, or if Syzygy can get
        the same effect by temporarily changing the schema until the operation runs. For
        example, if an ``AlterField`` that sets ``null=True`` is postponed, Syzygy drops
        the column's NOT NULL before the rollout.
        """
        if self.verdict.required_stage is not Stage.PRE_DEPLOY:
            return True
        if not self.verdict.has_only(Trait.EXPANDABLE):
            return False
        if isinstance(self.operation, AlterField):
            field = self.operation.field
            has_default_target = field.is_relation and field.has_db_default()
            return not (field.primary_key or field.generated or has_default_target)
        return isinstance(self.operation, RemoveConstraint | AlterUniqueTogether)


def combine_verdicts(operations: list[JudgedOperation]) -> Verdict | None:
    """Return the operations' combined verdict, or ``None`` if they need both stages."""
    return combine([judged.verdict for judged in operations])


def has_conversion(operations: list[JudgedOperation]) -> bool:
    """Return whether one of the operations is a ``ConvertFields``."""
    codes = {judged.verdict.code for judged in operations}
    return CONVERT.code in codes


def _is_lost_with_index(addition: OperationInfo, removal: OperationInfo) -> bool:
    """Return whether removing an index would also drop a new unique constraint.

    When a field loses ``db_index``, Django drops every B-tree index on just that
    column, except those in ``Meta.indexes``.
    """
    operation = removal.operation
    if not isinstance(operation, AlterField) or addition.model != removal.model:
        return False
    names = {operation.name, f"{operation.name}_id"}
    match addition.operation:
        case AlterUniqueTogether(option_value=sets):
            return any(map(names.issuperset, sets or ()))
        case AddConstraint(constraint=UniqueConstraint() as unique):
            keys = unique.fields or map(_get_plain_key, unique.expressions)
            return names.issuperset(keys)
    return False


def _get_plain_key(expression: Any) -> str | None:
    """Return the field an index expression refers to, or ``None`` if it's computed."""
    # Match by class name to avoid importing OpClass from django.contrib.postgres.
    while type(expression).__name__ in {"Collate", "OpClass", "OrderBy"}:
        [expression] = expression.get_source_expressions()
    is_plain = isinstance(expression, F)
    return str(expression.name) if is_plain else None
