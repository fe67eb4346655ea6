"""The checks see through lazy imports, ``frozendict``, and template strings."""

import pytest
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.sources import write
from tests.support.sql import column

HELPERS = """
COLUMNS = dict(old="{source}", new="length")
FROZEN_COLUMNS = frozendict(COLUMNS)
SELECT = "CREATE TABLE archive AS SELECT * FROM shop_book"

def copy(rows):
    from django.db.models import F
    rows.update(length=F("{source}"))
"""
USE_COLUMNS = "rows.update(length=models.F({}['old']))"


def deploy(books: Books, head: str, call: str, source: str) -> str:
    """Run ``call`` before the rollout and drop "pages" after it. Return the errors."""
    books.deploy(
        pages=IntegerField(null=True),
        weight=IntegerField(null=True),
        length=IntegerField(null=True),
    )
    books.insert(title="a", pages=1, weight=2)
    package = books.project.folder / "acme"
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "helpers.py").write_text(HELPERS.format(source=source))
    (package / "api.py").write_text("lazy from acme.helpers import copy")
    (package / "broken.py").write_text("raise RuntimeError")
    code = f"""
{head}

def code(apps, editor):
    rows = apps.get_model("shop", "Book").objects.all()
    {call}
"""
    write(books, 2, "migrations.RunPython(code)", "stage = Stage.PRE_DEPLOY", head=code)
    write(books, 3, 'migrations.RemoveField("book", "pages")')
    return books.project.run("migrate", "--pre-deploy").stderr


@pytest.mark.parametrize("keyword", ["", "lazy "], ids=["eager", "lazy"])
@pytest.mark.parametrize(
    ("statement", "call"),
    [
        ("from acme.helpers import copy", "copy(rows)"),
        ("from acme import helpers", "helpers.copy(rows)"),
        ("import acme.helpers", "acme.helpers.copy(rows)"),
        ("from acme import api", "api.copy(rows)"),
        ("from acme.helpers import SELECT", "editor.execute(SELECT)"),
        ("from acme.helpers import COLUMNS", USE_COLUMNS.format("COLUMNS")),
        ("from acme.helpers import FROZEN_COLUMNS as C", USE_COLUMNS.format("C")),
    ],
    ids=["function", "module", "dotted", "reexport", "sql", "dict", "frozendict"],
)
def test_copy_of_a_dropped_field_is_refused(
    books: Books, keyword: str, statement: str, call: str
) -> None:
    errors = deploy(books, keyword + statement, call, source="pages")

    assert "error[copy-then-drop]" in errors
    assert column("length") == [None]


@pytest.mark.parametrize(
    ("head", "call"),
    [
        ("lazy from acme.helpers import copy", "copy(rows)"),
        ("lazy from acme.helpers import FROZEN_COLUMNS as C", USE_COLUMNS.format("C")),
        (
            "lazy from acme.helpers import copy\nlazy from acme.broken import fail",
            "copy(rows) if rows.exists() else fail()",
        ),
    ],
    ids=["function", "frozendict", "unused-import-fails"],
)
def test_copy_of_a_field_that_stays_is_applied(
    books: Books, head: str, call: str
) -> None:
    errors = deploy(books, head, call, source="weight")

    assert column("length") == [2], errors


@pytest.mark.parametrize("prefix", ["f", "t"])
def test_name_that_is_built_in_sql_may_be_the_dropped_field(
    books: Books, prefix: str
) -> None:
    """psycopg accepts template strings, and ``:q`` inserts a piece of SQL."""
    sql = f'{prefix}"UPDATE shop_book SET length = pag{{ENDING:q}}"'
    call = f"editor.connection.cursor().execute({sql})"

    errors = deploy(books, 'ENDING = t"es"', call, source="pages")

    assert "error[copy-then-drop]" in errors
    assert column("length") == [None]
