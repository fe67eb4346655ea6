"""Inspect the constraints that a generated row has to satisfy."""

from collections.abc import Iterator

from django.db.models import (
    AutoField,
    BaseConstraint,
    CompositePrimaryKey,
    Model,
    Q,
    UniqueConstraint,
)

from syzygy.analysis.constraints import get_field_names


def get_constraints(model: type[Model]) -> list[BaseConstraint]:
    """Return all of a model's constraints, including implicit unique constraints.

    Those come from unique fields, the primary key (unless it's an ``AutoField``), and
    ``unique_together``.
    """
    options = model._meta
    unique_sets = [
        [field.name]
        for field in options.local_concrete_fields
        if field.unique and not isinstance(field, AutoField)
    ]
    unique_sets += [list(names) for names in options.unique_together]
    if isinstance(options.pk, CompositePrimaryKey):
        unique_sets.append([field.name for field in options.pk_fields])
    constraints = list(options.constraints)
    for names in unique_sets:
        name = "unique " + ", ".join(names)
        constraints.append(UniqueConstraint(fields=names, name=name))
    return constraints


def get_literals(constraint: BaseConstraint) -> Iterator[object]:
    """Yield the literal values in the condition of a constraint."""
    condition = getattr(constraint, "condition", None)
    if not condition:
        return
    for node in Q(condition).flatten():
        if isinstance(node, list | tuple | set):
            yield from node  # The argument of "in" or "range".
        elif not hasattr(node, "resolve_expression"):
            yield node


def is_constrained(model: type[Model], field_name: str) -> bool:
    """Return whether any constraint of a model refers to a field."""
    for constraint in get_constraints(model):
        if field_name in get_field_names(constraint):
            return True
    return False
