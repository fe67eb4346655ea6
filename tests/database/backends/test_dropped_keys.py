"""On PostgreSQL, dropping a foreign key locks the table that it refers to."""

from typing import Any

import pytest
from django.core.management import CommandError
from django.db import connection, migrations
from django.test.utils import CaptureQueriesContext

from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.interference import before, client
from tests.support.marks import only_postgresql
from tests.support.planned import read_plan
from tests.support.relations import create, link_to

pytestmark = only_postgresql

REMOVAL = migrations.RemoveField("Note", "book")
each_drop = pytest.mark.parametrize(
    "operation",
    [
        REMOVAL,
        migrations.DeleteModel("Note"),
        migrations.AlterField("Note", "book", link_to("Book", db_constraint=False)),
        migrations.RunSQL("alter table public.Shop_Note drop if exists Book_Id"),
    ],
    ids=["field", "model", "constraint", "sql"],
)


@pytest.fixture
def shop(books: Books) -> Books:
    books.deploy()
    books.insert(title="a")
    books.add(create("Note", book=link_to("Book")))
    migrate()
    return books


def count_steps_on_target(*arguments: str) -> int:
    effects = [effect for step in read_plan(*arguments) for effect in step["tables"]]
    locks = [(effect["table"], effect["lock"]) for effect in effects]
    return locks.count(("shop_book", "ACCESS EXCLUSIVE"))


@each_drop
def test_retry_names_the_blocker_and_locks_the_target_first(
    shop: Books, monkeypatch: pytest.MonkeyPatch, operation: Any
) -> None:
    monkeypatch.setattr("syzygy.database.backends.timeouts.GIVE_UP_AFTER", 20)
    monkeypatch.setattr("syzygy.database.backends.timeouts._REORDER_WITHIN", 60)
    shop.add(operation)
    assert count_steps_on_target() == 1
    with (
        client("BEGIN", "SELECT * FROM shop_book") as reader,
        before("LOCK TABLE shop_book", lambda: reader.execute("COMMIT")),
        CaptureQueriesContext(connection) as sent,
    ):
        assert "has been using shop_book" in migrate()
    locks = [each["sql"] for each in sent if "ACCESS EXCLUSIVE" in each["sql"]]
    assert locks[0] == 'LOCK TABLE "shop_book" IN ACCESS EXCLUSIVE MODE'
    shop.assert_same_as_django()


@each_drop
def test_long_lock_on_the_target_is_refused(
    shop: Books, settings: Any, operation: Any
) -> None:
    shop.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    shop.add(operation, migrations.RunSQL("SELECT pg_sleep(0)"))
    with pytest.raises(CommandError, match="shop_book is locked"):
        migrate()


def test_key_counts_only_while_the_plan_has_not_dropped_it(shop: Books) -> None:
    shop.add(migrations.AlterField("Note", "book", link_to("Book", null=True)))
    shop.add(
        migrations.AlterField("Note", "book", link_to("Book", db_constraint=False))
    )
    shop.add(migrations.DeleteModel("Note"))
    assert count_steps_on_target() == 2


def test_removed_key_locks_its_target_only_before_the_rollout(shop: Books) -> None:
    shop.add(REMOVAL)
    assert count_steps_on_target("--pre-deploy") == 1
    migrate("--pre-deploy")
    assert count_steps_on_target() == 0
