"""The ``renamed`` family: a harmless rename combined with one or two field changes.

The table and column are named by ``db_table`` and ``db_column``, so the rename doesn't
change anything in the database.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from tests.generative.enumeration.alphabet import FIELDS
from tests.generative.enumeration.design import Part, add_argument
from tests.generative.enumeration.scripts import File, Script, write_operation

# The name of the file that has the rename.
RENAME = "rename"
RENAMES = {
    "model": write_operation("RenameModel", "Book", "Novel"),
    "field": write_operation("RenameField", "book", "f", "g"),
}

FIRST_DEFINITIONS = ["absent", "int_null", "int_default"]
# A change gives the field one of these definitions, or is one of the operations below.
DEFINITIONS = [
    "absent",
    "int_null",
    "int_default",
    "int_null_default",
    "int_unique",
    "char20_null",
]
OPERATIONS = {
    "unique": (
        "migrations.AddConstraint("
        "{model!r}, UniqueConstraint(fields=[{field!r}], name='once'))"
    ),
    "check": (
        "migrations.AddConstraint("
        "{model!r}, CheckConstraint(condition=Q({field}__gt=0), name='positive'))"
    ),
    "backfill": "Backfill({model!r}, {field!r}, F('n'))",
}


@dataclass(frozen=True)
class Subject:
    """The field at one point of a rollout."""

    definition: str
    model: str = "book"
    field: str = "f"
    has_constraint: bool = False

    def allows(self, change: str) -> bool:
        """Return whether a change or a rename can come next."""
        # Django's RenameField and RemoveField would leave the constraint behind.
        if self.has_constraint and change in {"field", "absent"}:
            return False
        if change in OPERATIONS or change == "field":
            return self.definition != "absent"
        return change != self.definition

    def follow(self, change: str) -> Subject:
        """Return the field after a change or a rename."""
        if change == "model":
            return replace(self, model="novel")
        if change == "field":
            return replace(self, field="g")
        if change in {"unique", "check"}:
            return replace(self, has_constraint=True)
        return self if change in OPERATIONS else replace(self, definition=change)

    def write(self, change: str) -> str:
        """Return the operation for a change or a rename."""
        if change in RENAMES:
            return RENAMES[change]
        if change in OPERATIONS:
            return OPERATIONS[change].format(model=self.model, field=self.field)
        if change == "absent":
            return write_operation("RemoveField", self.model, self.field)
        name = "AddField" if self.definition == "absent" else "AlterField"
        _, _, source = _define(change).partition(" = ")
        return write_operation(name, self.model, self.field, source=source)


def get_scripts() -> Iterator[tuple[str, Script]]:
    """Yield each rename at each position among the changes."""
    for first, changes in itertools.product(FIRST_DEFINITIONS, _get_chains()):
        for rename, position in itertools.product(RENAMES, range(len(changes) + 1)):
            steps = [*changes[:position], rename, *changes[position:]]
            if script := _write_script(first, steps):
                name = ">".join([first, *steps]).replace(rename, f"rename_{rename}")
                yield name, script


def write_twin(name: str) -> tuple[str, Script]:
    """Return the name and the script of the same changes without their rename."""
    first, *steps = [each for each in name.split(">") if not each.startswith(RENAME)]
    script = _write_script(first, steps)
    assert script
    return ">".join([first, *steps]), script


def _get_chains() -> Iterator[Sequence[str]]:
    changes = [*DEFINITIONS, *OPERATIONS]
    yield from itertools.permutations(changes, 1)
    yield from itertools.permutations(changes, 2)


def _write_script(first: str, steps: Sequence[str]) -> Script | None:
    """Return a file for each step, or ``None`` if one of the steps is impossible."""
    subject = Subject(first)
    files = []
    for step in steps:
        if not subject.allows(step):
            return None
        files.append(File([subject.write(step)], RENAME if step in RENAMES else step))
        subject = subject.follow(step)
    part = Part(field=_define(first), option="db_table = 'shop_book'")
    return Script({"field": part}, [files])


def _define(name: str) -> str:
    if name == "absent":
        return ""
    field = add_argument(FIELDS[name], "db_column='f'")
    # Without a default, Django can't add a required field to rows.
    return add_argument(field, "default=11") if name == "int_unique" else field
