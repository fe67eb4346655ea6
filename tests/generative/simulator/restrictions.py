"""Work out what a release's models disallow and which rows two releases both reject."""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import Enum

from django.db import connection

from tests.generative.simulator.design import (
    CHECK_RULES,
    INTEGERS,
    SIGNED_INTEGERS,
    Design,
    Field,
    Kind,
    Model,
    Rule,
    RuleKind,
)


class Violation(Enum):
    """What is wrong with a forbidden row."""

    NULL = "NULL"
    NEGATIVE = "a negative value"
    DUPLICATE = "a duplicate"
    ORPHAN = "an orphan"


@dataclass(frozen=True)
class Restriction:
    """Forbids the rows that have a violation in all of some fields, by identity."""

    violation: Violation
    fields: frozenset[int]
    # The fields that need an ordinary value for the restriction to apply.
    condition: frozenset[int] = frozenset()
    name: str | None = None

    def corresponds_to(self, other: Restriction) -> bool:
        """Return whether the other restriction is this one, or could replace it."""
        has_same_name = self.name is not None and self.name == other.name
        shares_field = not self.fields.isdisjoint(other.fields)
        return self.violation is other.violation and (has_same_name or shares_field)


def find_shared_restrictions(designs: list[Design]) -> list[Restriction]:
    """Return what all designs forbid, even if they do so by different constraints."""
    shared = list(_find_restrictions(designs[0]))
    for design in designs[1:]:
        pairs = itertools.product(shared, _find_restrictions(design))
        merged = [_merge(old, new) for old, new in pairs if old.corresponds_to(new)]
        shared = list(dict.fromkeys(merged))  # Without duplicates.
    return shared


def _merge(old: Restriction, new: Restriction) -> Restriction:
    """Return a restriction against the rows that violate both of two restrictions."""
    return replace(
        new, fields=old.fields | new.fields, condition=old.condition | new.condition
    )


def _find_restrictions(design: Design) -> Iterator[Restriction]:
    for model in design.get_models():
        for field in model.fields.values():
            for violation in _find_violations(field):
                yield Restriction(violation, frozenset([field.identity]))
        for rule in model.rules:
            restriction = _get_restriction(model, rule)
            if restriction:
                yield restriction


def _find_violations(field: Field) -> Iterator[Violation]:
    # For sync triggers, NULL means "not written": see docs/converting.rst.
    if not field.null and not field.is_converted:
        yield Violation.NULL
    if field.unique:
        yield Violation.DUPLICATE
    if field.kind in INTEGERS and field.kind not in SIGNED_INTEGERS:
        yield Violation.NEGATIVE
    if field.kind is Kind.FOREIGN_KEY and field.db_constraint:
        yield Violation.ORPHAN


def _get_restriction(model: Model, rule: Rule) -> Restriction | None:
    """Return what a rule forbids. Django omits those that the server can't enforce."""
    identities = [model.fields[name].identity for name in rule.field_names]
    unique = Restriction(Violation.DUPLICATE, frozenset(identities), name=rule.name)
    features = connection.features
    match rule.kind:
        case RuleKind.UNIQUE | RuleKind.UNIQUE_TOGETHER:
            return unique
        case RuleKind.EXPRESSION_UNIQUE if features.supports_expression_indexes:
            return unique
        case RuleKind.CONDITIONAL_UNIQUE if features.supports_partial_indexes:
            first, *others = identities
            return replace(
                unique, fields=frozenset([first]), condition=frozenset(others)
            )
        case kind if kind in CHECK_RULES:
            return replace(unique, violation=Violation.NEGATIVE)
    return None
