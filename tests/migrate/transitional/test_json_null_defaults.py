"""JSON's ``null`` is a real ``db_default``, unlike SQL's NULL."""

from typing import Any

import pytest
from django.db import migrations
from django.db.models import JSONField, Value

from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import column, execute

pytestmark = pytest.mark.parametrize(
    "null", [None, Value(None, JSONField())], ids=["none", "value"]
)


def test_old_release_can_omit_an_added_field(books: Books, null: Any) -> None:
    books.deploy("'before'")
    books.add(migrations.AddField("Book", "details", JSONField(db_default=null)))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old')")
    migrate()

    assert column("details") == ["null", "null"]


@pytest.mark.parametrize("is_finished", [False, True])
def test_removed_field_keeps_its_default(
    books: Books, null: Any, is_finished: bool
) -> None:
    books.deploy(details=JSONField(db_default=null))
    before = schema()
    books.add(migrations.RemoveField("Book", "details"))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('new')")
    assert column("details") == ["null"]
    if is_finished:
        migrate()

    release = old_release()
    migrate("--pre-deploy", "--rollback-to", release)
    migrate("--rollback-to", release)

    assert schema() == before
    execute("INSERT INTO shop_book (title) VALUES ('old')")
    assert column("details") == ["null", "null"]
