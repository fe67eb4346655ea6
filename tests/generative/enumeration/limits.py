"""The ``limits`` family: changes to what a column can hold, or to what a deletion does.

Each definition is changed into every other one in its group.
"""

import itertools
from collections.abc import Iterator

import django

from tests.generative.enumeration.alphabet import NO_BOOK, REFERENCES
from tests.generative.enumeration.design import Design, Part, add_argument
from tests.settings import VENDOR

# Each group has one kind of value, in different sizes.
SIZES = [
    {
        "smallint": "SmallIntegerField()",
        "int": "IntegerField()",
        "bigint": "BigIntegerField()",
        "positive": "PositiveIntegerField()",
        "positive_bigint": "PositiveBigIntegerField()",
    },
    {
        "char10": "CharField(max_length=10)",
        "char20": "CharField(max_length=20)",
        "text": "TextField()",
    },
    {
        "decimal": "DecimalField(max_digits=8, decimal_places=2)",
        "decimal_wide": "DecimalField(max_digits=12, decimal_places=2)",
        "decimal_fine": "DecimalField(max_digits=8, decimal_places=4)",
    },
]

# The arguments of a foreign key from a book to its author.
ON_DELETE = {
    "cascade": "CASCADE",
    "set_null": "SET_NULL",
    "protect": "PROTECT",
    "do_nothing": "DO_NOTHING",
    "loose_cascade": "CASCADE, db_constraint=False",
}
if django.VERSION >= (6, 1):
    ON_DELETE |= {
        "db_cascade": "DB_CASCADE",
        "db_set_null": "DB_SET_NULL",
        "db_set_default": "DB_SET_DEFAULT, db_default=12",
    }


def get_changes() -> Iterator[tuple[str, list[Design]]]:
    """Yield the name of each change, and the designs before and after it."""
    for group in _get_groups():
        for a, b in itertools.permutations(group, 2):
            yield f"{a}>{b}", [group[a], group[b]]


def _get_groups() -> Iterator[dict[str, Design]]:
    for sizes in SIZES:
        yield {f"{name}_column": _define(field) for name, field in sizes.items()}
        yield {
            f"{name}_pk": _define_key(field)
            for name, field in sizes.items()
            if name != "text"  # MySQL can't index it.
        }
        if VENDOR == "postgresql":
            yield {
                f"{name}_array": _define(f"ArrayField({field})")
                for name, field in sizes.items()
            }
    keys = {
        name: _define(f"ForeignKey(Author, {arguments}, null=True)")
        for name, arguments in ON_DELETE.items()
    }
    yield {**keys, "no_key": {}, "no_book": {"existence": NO_BOOK}}


def _define(field: str) -> Design:
    return {"field": Part(field=f"f = {field}")}


def _define_key(field: str) -> Design:
    """Return a primary key that the releases supply, and a foreign key to it."""
    reference = REFERENCES["foreign_key"]
    key = _define(add_argument(field, reference.needs))
    return {**key, "reference": reference.part}
