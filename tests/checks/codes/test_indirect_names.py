"""Lazy imports, ``frozendict``, and template strings can't hide a loss."""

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
EXECUTE = "editor.connection.cursor().execute({})"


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
    (package / "deep").mkdir()
    (package / "deep" / "api.py").write_text("from acme.helpers import copy")
    (package / "broken.py").write_text("raise SystemExit('Imported too early.')")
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
        ("import acme.deep.api", "acme.deep.api.copy(rows)"),
        ("from acme import api", "api.copy(rows)"),
        ("from acme.helpers import SELECT", "editor.execute(SELECT)"),
        ("from acme.helpers import COLUMNS", USE_COLUMNS.format("COLUMNS")),
        ("from acme.helpers import FROZEN_COLUMNS as C", USE_COLUMNS.format("C")),
    ],
    ids=["name", "module", "dotted", "deep", "reexport", "sql", "dict", "frozendict"],
)
def test_copy_of_a_dropped_field_is_refused(
    books: Books, keyword: str, statement: str, call: str
) -> None:
    errors = deploy(books, keyword + statement, call, source="pages")

    assert "error[copy-then-drop]" in errors
    assert column("length") == [None]


def test_lazy_import_does_not_run_during_the_checks(books: Books) -> None:
    errors = deploy(books, "lazy from acme.broken import copy", "copy(rows)", "pages")

    assert "it imports acme.broken.copy lazily" in " ".join(errors.split())
    assert "Imported too early." not in errors


@pytest.mark.parametrize(
    ("head", "call"),
    [
        ("lazy from django.db.models import F", "rows.update(length=F('weight'))"),
        ("from acme.helpers import FROZEN_COLUMNS as C", USE_COLUMNS.format("C")),
        ("N = 2", "rows.update(length=N) or " + EXECUTE.format('t"SELECT {N}"')),
    ],
    ids=["lazy-library", "frozendict", "bound-parameter"],
)
def test_code_that_leaves_the_dropped_field_alone_is_applied(
    books: Books, head: str, call: str
) -> None:
    """Only psycopg accepts a template string, so that one is never executed."""
    errors = deploy(books, head, call, source="weight")

    assert column("length") == [2], errors


@pytest.mark.parametrize(
    ("head", "sql"),
    [
        ('END = t"es"', 't"UPDATE shop_book SET length = pag{END:q}"'),
        ('SQL = t"UPDATE shop_book SET length = pages"', "SQL"),
        ('NAME = "pages"; SQL = t"UPDATE shop_book SET length = {NAME:i}"', "SQL"),
        ('SQL = t"CREATE TABLE archive AS SELECT * FROM shop_book"', "SQL"),
    ],
    ids=["built-name", "constant", "identifier", "whole-rows"],
)
def test_copy_in_a_template_string_is_refused(
    books: Books, head: str, sql: str
) -> None:
    errors = deploy(books, head, EXECUTE.format(sql), source="pages")

    assert "error[copy-then-drop]" in errors
    assert column("length") == [None]


def test_random_default_is_recognized_behind_a_lazy_alias(books: Books) -> None:
    books.deploy()
    (books.project.folder / "pins.py").write_text("def random_pin(): return 4")
    code = """
lazy from pins import random_pin as draw

def pick():
    return draw()
"""
    field = "models.IntegerField(default=pick)"
    write(books, 2, f'migrations.AddField("book", "pin", {field})', head=code)

    done = books.project.run("migrate", "--pre-deploy")

    assert "error[shared-default]" in done.stderr
