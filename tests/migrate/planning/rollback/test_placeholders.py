"""A removed field's placeholder doesn't hide the new release's rows from a reverse."""

from typing import Any

import pytest
from django.core.management import call_command
from django.db import migrations
from django.db.models import F

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.fields import char
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import column, execute

ALLOW_NULL = migrations.AlterField("Book", "code", char(null=True))
REMOVE_CODE = migrations.RemoveField("Book", "code")
FILL_BY_SQL = migrations.RunSQL(
    "", "UPDATE shop_book SET code = title WHERE code IS NULL"
)


def fill(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Book").objects.filter(code=None).update(code=F("title"))


def delete(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Book").objects.filter(code=None).delete()


def run_command(apps: Any, editor: Any) -> None:
    call_command("fill_codes")


def in_reverse(function: Any) -> migrations.RunPython:
    return migrations.RunPython(migrations.RunPython.noop, function)


@pytest.mark.parametrize(
    ("operation", "codes"),
    [
        (in_reverse(fill), ["a", "New"]),
        (FILL_BY_SQL, ["a", "New"]),
        (in_reverse(delete), ["a"]),
    ],
    ids=["python", "sql", "delete"],
)
def test_reverse_finds_the_new_releases_row(
    books: Books, operation: Any, codes: list[str]
) -> None:
    books.deploy("'Emma', 'a'", code=char())
    books.add(ALLOW_NULL, operation, stage=Stage.PRE_DEPLOY)
    books.add(REMOVE_CODE)
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('New')")

    release = old_release()
    migrate("--pre-deploy", "--rollback-to", release)
    migrate("--rollback-to", release)

    assert column("code") == codes
    assert schema() == schema("other")


def test_reverse_that_cannot_be_read_gets_null_too(books: Books) -> None:
    books.deploy("'Emma', 'a'", code=char())
    books.add(ALLOW_NULL, in_reverse(run_command), stage=Stage.PRE_DEPLOY)
    books.add(REMOVE_CODE)

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('New')")

    assert column("code") == ["a", None]


def test_unrelated_reverse_leaves_the_placeholder(books: Books) -> None:
    books.deploy("'Emma', 'a'", code=char())
    trim = migrations.RunSQL("", "UPDATE shop_book SET title = trim(title)")
    books.add(ALLOW_NULL, trim, stage=Stage.PRE_DEPLOY)
    books.add(REMOVE_CODE)

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('New')")

    assert column("code") == ["a", ""]


def test_postponed_reverse_leaves_the_placeholder(books: Books) -> None:
    """A rollback wouldn't run this reverse, so nothing would replace a NULL."""
    books.deploy("'Emma', 'a'", code=char())
    books.add(ALLOW_NULL)
    books.add(FILL_BY_SQL, REMOVE_CODE, stage=Stage.POST_DEPLOY)

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('New')")

    assert column("code") == ["a", ""]
