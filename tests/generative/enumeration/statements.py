"""The SQL that a team would write for the database under test.

Not every database accepts all of it. For example, SQLite rejects ``DROP CONSTRAINT``.
Those cases are skipped, since Django can't apply their files.
"""

from typing import NamedTuple

from django.db.backends.utils import names_digest

from tests.settings import VENDOR


class Statements(NamedTuple):
    """What creates an object of the table ``shop_book``, and what drops it."""

    create: list[str]
    drop: list[str]


def generate_name(*columns: str, suffix: str = "") -> str:
    """Return Django's name for an index or a constraint."""
    digest = names_digest("shop_book", *columns, length=8)
    return f"shop_book_{'_'.join(columns)}_{digest}{suffix}"


def define_index(name: str, definition: str, kind: str = "INDEX") -> Statements:
    """Return the statements for an index, which PostgreSQL builds concurrently."""
    option = " CONCURRENTLY" if VENDOR == "postgresql" else ""
    table = " ON shop_book" if VENDOR == "mysql" else ""
    return Statements(
        [f"CREATE {kind}{option} {name} ON shop_book {definition}"],
        [f"DROP INDEX{option} {name}{table}"],
    )


def define_constraint(name: str, definition: str) -> Statements:
    """Return the statements for a constraint."""
    return Statements(
        [f"ALTER TABLE shop_book ADD CONSTRAINT {name} {definition}"],
        [f"ALTER TABLE shop_book DROP CONSTRAINT {name}"],
    )


def define_unique(name: str, columns: str) -> Statements:
    """Return the statements for a unique constraint, which begins as an index."""
    index = define_index(name, columns, "UNIQUE INDEX")
    if VENDOR != "postgresql":
        return index
    constraint = define_constraint(name, f"UNIQUE USING INDEX {name}")
    return Statements([*index.create, *constraint.create], constraint.drop)


def define_foreign_key() -> Statements:
    """Return the statements for the constraint of the column ``f_id``."""
    name = generate_name("f_id", suffix="_fk_shop_author_id")
    definition = "FOREIGN KEY (f_id) REFERENCES shop_author (id)"
    if VENDOR == "mysql":
        create, _ = define_constraint(name, definition)
        return Statements(create, [f"ALTER TABLE shop_book DROP FOREIGN KEY {name}"])
    return define_constraint(name, f"{definition} DEFERRABLE INITIALLY DEFERRED")


def drop_column(column: str, *, has_index: bool, has_foreign_key: bool) -> list[str]:
    """Return the statements that drop a column, and what would prevent that."""
    if VENDOR == "postgresql":
        return [f"ALTER TABLE shop_book DROP COLUMN IF EXISTS {column}"]
    drop = f"ALTER TABLE shop_book DROP COLUMN {column}"
    if VENDOR == "sqlite" and has_index:
        return [f"DROP INDEX {generate_name(column)}", drop]
    if VENDOR == "mysql" and has_foreign_key:
        return [*define_foreign_key().drop, drop]
    return [drop]
