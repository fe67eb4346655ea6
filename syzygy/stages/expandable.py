"""Which pre-deploy operations can be postponed, as temporary changes stand in."""

from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation

from syzygy.constants import Stage
from syzygy.stages.rules.verdicts import Verdict

# The codes of the rules for an AlterField that temporary changes can stand in for.
# "not-null" is a new field that becomes required. Until then, the new release may read
# NULL.
_EXPANDABLE_FOR_RELATION = {
    "add-index",
    "comment",
    "not-null",
    "null",
    "remove-index",
    "remove-unique",
}
_EXPANDABLE_FOR_COLUMN = {
    *_EXPANDABLE_FOR_RELATION,
    "add-default",
    "lengthen",
    "widen",
}


def is_expandable(operation: Operation, verdict: Verdict) -> bool:
    """Return whether the new release works while an operation is postponed."""
    if verdict.needs is not Stage.PRE_DEPLOY:
        return True
    return verdict.codes.issubset(_get_expandable_codes(operation))


def _get_expandable_codes(operation: Operation) -> set[str]:
    """Return the codes of the rules that allow such an operation to be postponed."""
    if isinstance(operation, (ops.RemoveConstraint, ops.AlterUniqueTogether)):
        return {"remove-constraint"}
    if not isinstance(operation, ops.AlterField):
        return set()
    if operation.field.primary_key:
        return set()
    if operation.field.is_relation:
        return _EXPANDABLE_FOR_RELATION
    return _EXPANDABLE_FOR_COLUMN
