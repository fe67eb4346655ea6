"""Only a data migration that may fill a field excuses it from ``nulls-not-filled``."""

import pytest
from django.db import migrations
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.sources import write
from tests.support.sql import column, execute


def add_required_field_after(books: Books, statement: str) -> None:
    """Add a nullable field, run a statement after the rollout, and disallow NULL."""
    books.deploy("'Emma'")
    books.add(migrations.AddField("Book", "cents", IntegerField(null=True)))
    books.project.write("shop", "_jobs", "def fill(rows): rows.update(cents=0)")
    books.project.write("shop", "_trim", "def trim(rows): rows.update(title='')")
    code = f"""
class Price(models.Model):
    LOWEST = 1

    class Meta:
        abstract = True

def code(apps, editor):
    rows = apps.get_model("shop", "Book").objects.all()
    {statement}
"""
    # On MySQL, Django doesn't allow editor.execute() in an atomic RunPython.
    operation = f"migrations.RunPython(code, atomic={'editor' not in statement})"
    write(books, 3, operation, "stage = Stage.POST_DEPLOY", code)
    books.project.ignore("emptied-table")
    books.count += 1
    books.add(migrations.AlterField("Book", "cents", IntegerField()))


@pytest.mark.parametrize(
    "statement",
    [
        "rows.filter(title='').update(title='Untitled')",
        "rows.filter(title='').delete()",
        "rows.exclude(cents=None).update(title='Priced')",
        "editor.execute('UPDATE shop_book SET title = title WHERE cents > 0')",
        "for row in rows.select_for_update(): row.title = ''; row.save()",
        "editor.execute('DELETE FROM shop_book WHERE id < 0')",
        "from ._trim import trim; trim(rows)",
        "rows.filter(title='').update(title=Price.LOWEST)",
    ],
)
def test_unrelated_repair_is_no_excuse(books: Books, statement: str) -> None:
    add_required_field_after(books, statement)

    with refused_with("nulls-not-filled"):
        migrate("--pre-deploy")


@pytest.mark.parametrize(
    ("statement", "cents"),
    [
        ("rows.filter(cents=None).update(cents=0)", [0, 0]),
        ("editor.execute('UPDATE shop_book SET cents = 0')", [0, 0]),
        ("from ._jobs import fill; fill(rows)", [0, 0]),
        ("rows.update(**{f'{unit}s': 0 for unit in ['cent']})", [0, 0]),
        ("rows.delete()", []),
        ("rows.filter(cents=None).delete()", []),
        ("editor.execute('DELETE FROM shop_book')", []),
    ],
)
def test_code_that_gets_rid_of_the_nulls_is_deployed(
    books: Books, statement: str, cents: list[int]
) -> None:
    add_required_field_after(books, statement)

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('Dune')")
    migrate()

    assert column("cents") == cents
