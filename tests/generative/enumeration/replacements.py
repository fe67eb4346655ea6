"""The ``replaced`` family: a new field takes over the name of an indexed field.

Indexes and constraints name their fields, but the database attaches them to columns.
If the field ``f`` gets another column, the models can go on declaring an index that
the database has dropped with the old one. In this module, a *definition* is an index
or a constraint in ``Meta``.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from tests.generative.enumeration.design import Design, Part, add_argument
from tests.generative.enumeration.scripts import (
    File,
    Script,
    write_field_operation,
    write_operation,
)
from tests.settings import VENDOR

NAME = "on_f"
INDEXES = {
    "index": "Index(fields=['n', '-f'])",
    "partial_index": "Index(fields=['n'], condition=Q(f__isnull=False))",
}
CONSTRAINTS = {
    "check": "CheckConstraint(condition=Q(f__isnull=False) | Q(n__gt=0))",
    "unique": "UniqueConstraint(fields=['f'])",
    "partial_unique": "UniqueConstraint(fields=['f'], condition=Q(n__gt=0))",
    "pair_unique": "UniqueConstraint(fields=['n', 'f'])",
}

NUMBER = "f = IntegerField(null=True)"
TEXT = "f = CharField(max_length=20, null=True, db_column='f_char')"
# The expressions have no literals. With one, Django can't create a table that has a
# conditional unique constraint on MySQL.
DOUBLE = (
    "f = GeneratedField("
    "expression=F('n') + F('n'), output_field=BigIntegerField(), db_persist=True)"
)
SQUARE = DOUBLE.replace("+", "*")
CONVERSION = (
    "ConvertFields('book', "
    "{{{new!r}: Cast({old!r}, TextField())}}, "
    "{{{old!r}: Cast({new!r}, IntegerField())}})"
)
# What the error "replace-field" tells people to add for a generated field.
IN_ONE_STAGE = [
    "# syzygy: ignore[replace-field, wrong-stage]",
    "stage = Stage.PRE_DEPLOY",
]
ACCEPT_GAP = "# syzygy: ignore[constraint-gap]"

# The last part of a case's name, if it follows Syzygy's advice.
ADVISED = "as_advised"


@dataclass(frozen=True)
class Definition:
    """An index or a constraint, and the operations that remove and add it."""

    part: Part
    removal: str
    addition: str


@dataclass(frozen=True)
class Replacement:
    """The operations that replace the field ``f``, in three groups."""

    old_field: str
    new_field: str
    # These end with the operation that frees the name.
    freeing: Sequence[str]
    # This one gives the name to the new field.
    taking: str
    finishing: Sequence[str] = ()
    # Further lines of the Migration class.
    attributes: Sequence[str] = ()

    @property
    def operations(self) -> list[str]:
        """All operations, in their order."""
        return [*self.freeing, self.taking, *self.finishing]


def get_scripts() -> Iterator[tuple[str, Script]]:
    """Yield each replacement with each definition, handled in each way."""
    for (change, replacement), (kind, definition) in itertools.product(
        _get_replacements().items(), _get_definitions().items()
    ):
        ways = _handle(replacement, definition)
        if advised := _follow_advice(change, kind, definition):
            ways[ADVISED] = [advised]
        old = _design(replacement.old_field, definition.part)
        new = _design(replacement.new_field, definition.part)
        for way, files in ways.items():
            yield f"{change}>{kind}>{way}", Script(old, [files], new)


def get_changes() -> Iterator[tuple[str, list[Design]]]:
    """Yield the conversions that are left to ``makemigrations``.

    The definition either stays as it is or gets another name.
    """
    for kind, definition in _get_definitions().items():
        old = _design(NUMBER, definition.part)
        yield f"convert>{kind}>keep", [old, _design(TEXT, definition.part)]
        renamed = _get_definitions("renamed")[kind].part
        if renamed != definition.part:
            yield f"convert>{kind}>rename", [old, _design(TEXT, renamed)]


def _design(field: str, definition: Part) -> Design:
    return {"field": Part(field=field), "definition": definition}


def _get_definitions(name: str = NAME) -> dict[str, Definition]:
    definitions = {}
    for kind, unnamed in INDEXES.items():
        index = add_argument(unnamed, f"name={name!r}")
        definitions[kind] = Definition(
            Part(index=index),
            write_operation("RemoveIndex", "book", name),
            write_operation("AddIndex", "book", source=index),
        )
    for kind, unnamed in CONSTRAINTS.items():
        constraint = add_argument(unnamed, f"name={name!r}")
        definitions[kind] = Definition(
            Part(constraint=constraint),
            write_operation("RemoveConstraint", "book", name),
            write_operation("AddConstraint", "book", source=constraint),
        )
    definitions["together"] = Definition(
        Part(option="unique_together = [('n', 'f')]"),
        write_operation("AlterUniqueTogether", "book", source="set()"),
        write_operation("AlterUniqueTogether", "book", source="{('n', 'f')}"),
    )
    return definitions


def _get_replacements() -> dict[str, Replacement]:
    add_g = _add(TEXT.replace("f = ", "g = "))
    convert_to_g = CONVERSION.format(old="f", new="g")
    return {
        "convert": _convert(),
        "convert_then_rename": Replacement(
            NUMBER, TEXT, [add_g, convert_to_g, _remove("f")], _rename("g", "f")
        ),
        "regenerate": Replacement(
            DOUBLE, SQUARE, [_remove("f")], _add(SQUARE), attributes=IN_ONE_STAGE
        ),
        # These two discard the old values, and are always refused without a stage.
        "remove_then_add": Replacement(
            NUMBER, TEXT, [_remove("f")], _add(TEXT), attributes=IN_ONE_STAGE
        ),
        "rename_then_add": replace(
            _convert(), finishing=[_remove("f_before")], attributes=IN_ONE_STAGE
        ),
    }


def _convert(transitional_field: str = NUMBER) -> Replacement:
    """Return the recipe of ``check_migrations --explain alter-type``.

    ``transitional_field`` defines the old field for the duration of the rollout.
    """
    pinned = add_argument(transitional_field, "db_column='f'")
    return Replacement(
        NUMBER,
        TEXT,
        [write_field_operation("AlterField", "book", pinned), _rename("f", "f_before")],
        _add(TEXT),
        [CONVERSION.format(old="f_before", new="f"), _remove("f_before")],
    )


def _add(field: str) -> str:
    return write_field_operation("AddField", "book", field)


def _remove(name: str) -> str:
    return write_operation("RemoveField", "book", name)


def _rename(old_name: str, new_name: str) -> str:
    return write_operation("RenameField", "book", old_name, new_name)


def _handle(replacement: Replacement, definition: Definition) -> dict[str, list[File]]:
    """Return the files for each way in which an author might treat the definition."""
    removal, addition = definition.removal, definition.addition
    operations, freeing = replacement.operations, replacement.freeing
    rest = [replacement.taking, *replacement.finishing]
    ways: dict[str, list[Sequence[str]]] = {
        "keep": [operations],
        "keep_in_two_files": [freeing, rest],
        "remove_first": [[removal, *operations, addition]],
        "remove_in_own_file": [[removal], operations, [addition]],
        "remove_midway": [[*freeing, removal, *rest, addition]],
        "remove_between_files": [freeing, [removal], [*rest, addition]],
        "remove_last": [[*operations, removal, addition]],
    }
    if replacement.finishing:
        ways["add_midway"] = [
            [removal, *freeing, replacement.taking, addition, *replacement.finishing]
        ]
    # Without this comment, most cases with a unique constraint would only be refused.
    attributes = [ACCEPT_GAP, *replacement.attributes]
    return {
        way: [File(file, attributes=attributes) for file in files]
        for way, files in ways.items()
    }


def _follow_advice(change: str, kind: str, definition: Definition) -> File | None:
    """Return the file that Syzygy tells people to write, if it has advice for them."""
    if change not in {"convert", "regenerate"}:
        return None
    replacement = _get_replacements()[change]
    if change == "convert" and kind == "unique":
        replacement = _convert(add_argument(NUMBER, "unique=True"))
    elif change == "convert" and kind not in INDEXES:
        replacement = replace(replacement, attributes=[ACCEPT_GAP])
    elif kind not in INDEXES and VENDOR == "mysql":
        replacement = replace(replacement, attributes=[ACCEPT_GAP, *IN_ONE_STAGE])
    *preparation, freeing = replacement.freeing
    operations = [
        *preparation,
        definition.removal,
        freeing,
        replacement.taking,
        definition.addition,
        *replacement.finishing,
    ]
    return File(operations, attributes=replacement.attributes)
