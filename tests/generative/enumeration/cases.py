"""Build the families of cases exhaustively, rather than by hand or at random."""

import hashlib
import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum, auto

from tests.generative.enumeration import (
    habits,
    limits,
    postponed,
    renames,
    replacements,
)
from tests.generative.enumeration.alphabet import (
    FIELD_CHANGES,
    FIELDS,
    MODEL_CHANGES,
    PLAIN_BOOK,
    REFERENCES,
    Reference,
)
from tests.generative.enumeration.design import (
    Design,
    Part,
    add_argument,
    fill_in_field,
    render,
)
from tests.generative.enumeration.scripts import Release


class Family(StrEnum):
    """A way to combine the alphabet. A and B are definitions of a field."""

    # A becomes B.
    PAIR = auto()
    # A is added, and becomes B.
    ADD = auto()
    # A becomes B, and is removed.
    REMOVE = auto()
    # A becomes B, and then A again.
    BACK = auto()
    # A becomes B in the state only, or in the database only.
    STATE = auto()
    DATABASE = auto()
    # A field changes, and something that refers to it is kept, added or removed.
    REFERENCE = auto()
    # One change of a model, or two in a row.
    MODEL = auto()
    # What teams write by hand to deploy without downtime.
    HANDWRITTEN = auto()
    # The model or the field is renamed, and keeps its name in the database.
    RENAMED = auto()
    # A new field takes over the name of one that has an index or a constraint.
    REPLACED = auto()
    # A column, a key or an array changes size, or a foreign key changes its on_delete.
    LIMITS = auto()
    # A single change is made together with an unrelated removal, or after it.
    BESIDE = auto()
    BEHIND = auto()


class Writer(StrEnum):
    """Whose ``makemigrations`` writes the files."""

    DJANGO = auto()
    SYZYGY = auto()


@dataclass(frozen=True)
class Case:
    """One rollout: the deployed design, and the design after each pull request."""

    family: Family
    writer: Writer
    change: str
    designs: list[Design]
    # The files of each release, if they are written by hand. See Script.
    releases: Sequence[Release] = ()

    @property
    def name(self) -> str:
        """The name by which ``--only`` finds the case."""
        return f"{self.family}/{self.writer}/{self.change}"

    @property
    def keeps_field(self) -> bool:
        """Whether the case changes a field that each of its designs has."""
        if self.releases:
            return False
        return all(design.get("field", Part()).field for design in self.designs)


# The name of a change, and its designs.
Changes = Iterator[tuple[str, list[Design]]]

_SCRIPTS = {
    Family.HANDWRITTEN: habits.get_scripts,
    Family.RENAMED: renames.get_scripts,
    Family.REPLACED: replacements.get_scripts,
    Family.BESIDE: postponed.get_scripts_beside,
    Family.BEHIND: postponed.get_scripts_behind,
}


def get_cases() -> list[Case]:
    """Return all cases, in an order in which each stretch is a fair sample."""
    cases = [
        Case(family, writer, change, designs)
        for family, changes in _get_changes().items()
        for change, designs in changes
        for writer in _get_writers(family)
    ]
    cases += [
        Case(family, Writer.DJANGO, change, script.designs, script.releases)
        for family, get_scripts in _SCRIPTS.items()
        for change, script in get_scripts()
    ]
    return sorted(cases, key=lambda case: scramble(f"order of {case.name}"))


def scramble(text: str) -> int:
    """Return a number that looks random, and is the same in each run."""
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8])


def _get_writers(family: Family) -> list[Writer]:
    if family in {Family.STATE, Family.DATABASE}:  # People write these files by hand.
        return [Writer.DJANGO]
    if family is Family.REPLACED:  # Django would alter the field and keep its column.
        return [Writer.SYZYGY]
    return list(Writer)


def _get_changes() -> dict[Family, Changes]:
    return {
        Family.PAIR: _change_field(list(FIELDS), lambda a, b: [a, b]),
        Family.ADD: _change_field(_PRESENT_FIELDS, lambda a, b: ["absent", a, b]),
        Family.REMOVE: _change_field(_PRESENT_FIELDS, lambda a, b: [a, b, "absent"]),
        Family.BACK: _change_field(_PRESENT_FIELDS, lambda a, b: [a, b, a]),
        Family.STATE: _change_field(list(FIELDS), lambda a, b: [a, b]),
        Family.DATABASE: _change_field(list(FIELDS), lambda a, b: [a, b]),
        Family.REFERENCE: _change_field_with_reference(),
        Family.MODEL: itertools.chain(_change_model_once(), _change_model_twice()),
        Family.REPLACED: replacements.get_changes(),
        Family.LIMITS: limits.get_changes(),
        Family.BESIDE: _add_removal(postponed.put_beside),
        Family.BEHIND: _add_removal(postponed.put_behind),
    }


_PRESENT_FIELDS = [name for name in FIELDS if name != "absent"]


def _change_field(names: list[str], chain: Callable[[str, str], list[str]]) -> Changes:
    designs = {name: {"field": Part(field=FIELDS[name])} for name in FIELDS}
    for a, b in itertools.permutations(names, 2):
        yield f"{a}>{b}", [designs[name] for name in chain(a, b)]


def _change_field_with_reference() -> Changes:
    for (change, (old, new)), (name, reference) in itertools.product(
        FIELD_CHANGES.items(), REFERENCES.items()
    ):
        old_alone, old_with_reference = _get_designs(old, reference)
        new_alone, new_with_reference = _get_designs(new, reference)
        if old and new:
            yield f"{change}>keep_{name}", [old_with_reference, new_with_reference]
        if new:
            yield f"{change}>add_{name}", [old_alone, new_with_reference]
        if old:
            yield f"{change}>remove_{name}", [old_with_reference, new_alone]


def _get_designs(field: str, reference: Reference) -> tuple[Design, Design]:
    """Return the design of a field alone, and with something that refers to it."""
    if field and reference.needs:
        field = add_argument(field, reference.needs)
    name, _, _ = field.partition(" = ")
    alone = {"field": Part(field=field)}
    return alone, {**alone, "reference": fill_in_field(reference.part, name)}


def _change_model_once() -> Changes:
    for name, change in MODEL_CHANGES.items():
        before = {"book": PLAIN_BOOK, change.slot: change.old}
        yield name, [before, {**before, change.slot: change.new}]


def _change_model_twice() -> Changes:
    for (a, first), (b, second) in itertools.permutations(MODEL_CHANGES.items(), 2):
        before = {"book": PLAIN_BOOK, second.slot: second.old, first.slot: first.old}
        between = {**before, first.slot: first.new}
        after = {**between, second.slot: second.new}
        can_follow = between[second.slot] == second.old
        # A model that doesn't exist can't change.
        is_visible = render(before) != render(between) != render(after)
        if can_follow and is_visible:
            yield f"{a}>{b}", [before, between, after]


def _add_removal(put: Callable[[Design, Design], list[Design]]) -> Changes:
    for name, (old, new) in _get_single_changes():
        yield name, put(old, new)


def _get_single_changes() -> Changes:
    """Yield the changes to one thing, with only one example of each conversion."""
    for name, designs in _change_field(list(FIELDS), lambda a, b: [a, b]):
        a, b = name.split(">")
        if "absent" in {a, b} or _get_class(FIELDS[a]) == _get_class(FIELDS[b]):
            yield name, designs
    for name, designs in _change_field_with_reference():
        if ">keep_" in name:
            yield name, designs
    yield from _change_model_once()
    yield from limits.get_changes()


def _get_class(field: str) -> str:
    _name, _equals, name_of_class = field.partition("(")[0].split()
    return name_of_class
