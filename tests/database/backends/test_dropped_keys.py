"""On PostgreSQL, dropping a foreign key locks the table that it refers to."""

from typing import Any

import pytest
from django.db import connection, migrations
from django.test.utils import CaptureQueriesContext

from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.interference import before, client
from tests.support.marks import only_postgresql
from tests.support.planned import read_plan
from tests.support.relations import create, link_to

pytestmark = only_postgresql


def count_planned_exclusive_book_locks(*arguments: str) -> int:
    """Return how many planned steps take an ACCESS EXCLUSIVE lock on shop_book."""
    effects = [effect for step in read_plan(*arguments) for effect in step["tables"]]
    locks = [(effect["table"], effect["lock"]) for effect in effects]
    return locks.count(("shop_book", "ACCESS EXCLUSIVE"))


@pytest.mark.parametrize(
    "operation",
    [
        migrations.RemoveField("Note", "book"),
        migrations.DeleteModel("Note"),
        migrations.AlterField("Note", "book", link_to("Book", db_constraint=False)),
        migrations.RunSQL("alter table public.Shop_Note drop if exists Book_Id"),
    ],
    ids=["field", "model", "constraint", "sql"],
)
def test_retry_names_the_blocker_and_locks_the_target_first(
    books: Books, monkeypatch: pytest.MonkeyPatch, operation: Any
) -> None:
    """Each operation drops the key to shop_book, where a reader blocks it.

    The reader commits just before Syzygy's next LOCK TABLE, so that the retry succeeds.
    """
    books.deploy()
    books.insert(title="a")
    books.add(create("Note", book=link_to("Book")))

    migrate()
    monkeypatch.setattr("syzygy.database.backends.timeouts.GIVE_UP_AFTER", 20)
    monkeypatch.setattr("syzygy.database.backends.timeouts._REORDER_WITHIN", 60)
    books.add(operation)
    assert count_planned_exclusive_book_locks() == 1

    with (
        client("BEGIN", "SELECT * FROM shop_book") as reader,
        before("LOCK TABLE shop_book", lambda: reader.execute("COMMIT")),
        CaptureQueriesContext(connection) as sent,
    ):
        assert "has been using shop_book" in migrate()

    locks = [each["sql"] for each in sent if "ACCESS EXCLUSIVE" in each["sql"]]
    assert locks[0] == 'LOCK TABLE "shop_book" IN ACCESS EXCLUSIVE MODE'
    books.assert_same_as_django()


@pytest.mark.parametrize(
    "operation",
    [
        migrations.RemoveField("Note", "book"),
        migrations.DeleteModel("Note"),
        migrations.AlterField("Note", "book", link_to("Book", db_constraint=False)),
        migrations.RunSQL("alter table public.Shop_Note drop if exists Book_Id"),
    ],
    ids=["field", "model", "constraint", "sql"],
)
def test_long_lock_on_the_target_is_refused(
    books: Books, settings: Any, operation: Any
) -> None:
    """Dropping the key locks shop_book, and the SQL after it could be slow."""
    books.deploy()
    books.insert(title="a")
    books.add(create("Note", book=link_to("Book")))

    migrate()
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    books.add(operation, migrations.RunSQL("SELECT pg_sleep(0)"))
    with refused_with("long-lock") as error:
        migrate()

    assert "shop_book is locked" in str(error.value)


def test_key_counts_only_while_the_plan_has_not_dropped_it(books: Books) -> None:
    """Both AlterFields drop the key, but it's gone when the model is deleted."""
    books.deploy()
    books.insert(title="a")
    books.add(create("Note", book=link_to("Book")))

    migrate()
    books.add(migrations.AlterField("Note", "book", link_to("Book", null=True)))
    books.add(
        migrations.AlterField("Note", "book", link_to("Book", db_constraint=False))
    )
    books.add(migrations.DeleteModel("Note"))
    assert count_planned_exclusive_book_locks() == 2


def test_removed_key_locks_its_target_only_before_the_rollout(books: Books) -> None:
    """Pre-deploy drops the key, which locks shop_book. Dropping the column doesn't."""
    books.deploy()
    books.insert(title="a")
    books.add(create("Note", book=link_to("Book")))

    migrate()
    books.add(migrations.RemoveField("Note", "book"))
    assert count_planned_exclusive_book_locks("--pre-deploy") == 1

    migrate("--pre-deploy")

    assert count_planned_exclusive_book_locks() == 0
