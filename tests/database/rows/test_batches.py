"""Batches give way to clients, at any isolation level of the project."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any
from uuid import uuid4

import pytest
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection, migrations, router
from django.db.models import (
    CASCADE,
    BigIntegerField,
    F,
    ForeignKey,
    IntegerField,
    JSONField,
    ManyToManyField,
    Max,
    OneToOneField,
    Q,
    UUIDField,
)

from syzygy.database.backends import get_backend
from syzygy.database.rows import backfills
from syzygy.operations import Backfill, ConvertFields
from tests.settings import VENDOR
from tests.support.books import Books, seven
from tests.support.commands import migrate
from tests.support.fields import char
from tests.support.interference import before_statement, other_session
from tests.support.marks import only_mysql, only_postgresql, only_servers
from tests.support.processes import wait_until
from tests.support.sql import applied, column, execute, query

# The first statement of a batch that locks rows.
LOCKS_ROWS = r"UPDATE .shop_book. (?!.*1 = 0)|SELECT .*shop_book.* FOR (NO KEY )?UPDATE"
READS: list[str] = []
CALLS: list[int] = []


def count_unlocked(novel: Any) -> int:
    """Return the number of books that a client could change now."""
    with other_session() as client:
        return len(client("SELECT 1 FROM shop_book FOR UPDATE SKIP LOCKED"))


def note_databases(book: Any) -> int:
    """Note where this thread reads books, and where another thread does."""
    READS.append(router.db_for_read(type(book)))
    with ThreadPoolExecutor() as pool:
        READS.append(pool.submit(router.db_for_read, type(book)).result())
    return 7


def use_isolation_level(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    level: object = name
    if VENDOR == "postgresql":
        level = {"repeatable read": 3, "serializable": 4}[name]  # psycopg's numbers.
    monkeypatch.setitem(connection.settings_dict, "OPTIONS", {"isolation_level": level})
    connection.close()


def has_snapshot_isolation() -> bool:
    """Return whether MariaDB has this setting on, as it has by default in 11.8."""
    sql = "SHOW VARIABLES LIKE 'innodb_snapshot_isolation'"
    return VENDOR == "mysql" and any(value == "ON" for _, value in query(sql))


def is_backfilled(key: int) -> bool:
    """Return whether the last column of a book has a value that is committed."""
    [row] = query(f"SELECT * FROM shop_book WHERE id = {key}")
    return row[-1] is not None


# The value of "n" in all rows, and operations that backfill the last column.
BACKFILLS: dict[str, tuple[str, list[Any]]] = {
    "constant": ("NULL", [Backfill("Book", "n", 7)]),
    "function": ("NULL", [Backfill("Book", "n", from_row=seven)]),
    "not-null": ("NULL", [migrations.AlterField("Book", "n", IntegerField(default=7))]),
    "unique": (
        "1",
        [
            migrations.AddField(
                "Book", "key", UUIDField(default=uuid4, unique=True, null=True)
            )
        ],
    ),
    "conversion": (
        "1",
        [
            migrations.AddField("Book", "m", IntegerField(null=True)),
            ConvertFields("Book", {"m": F("n") * 100}, {"n": F("m") / 100}),
            migrations.RemoveField("Book", "n"),
        ],
    ),
    "shadow-column": (
        "1",
        [migrations.AlterField("Book", "n", BigIntegerField(null=True))],
    ),
}


@only_servers
@pytest.mark.parametrize(
    ("kind", "isolation"),
    [
        ("constant", "repeatable read"),
        ("function", "serializable"),
        ("not-null", None),
        ("conversion", None),
        ("conversion", "repeatable read"),
        # On PostgreSQL, the transaction of the migration has locked the table.
        pytest.param(
            "unique", None, marks=pytest.mark.skipif(VENDOR != "mysql", reason="")
        ),
        pytest.param("shadow-column", "serializable", marks=only_postgresql),
    ],
)
def test_batch_holds_no_row_while_it_waits_for_a_client(
    books: Books, settings: Any, kind: str, isolation: str | None
) -> None:
    """The client changes row 4, and then the others. That would be a deadlock."""
    value, operations = BACKFILLS[kind]
    books.deploy(*[f"'a', {value}"] * 6, n=IntegerField(null=True))
    books.count_as_large()
    books.add(*operations, atomic=not isinstance(operations[0], Backfill))
    settings.MIGRATION_LOCK_TIMEOUT = 60
    if isolation:
        use_isolation_level(books.monkeypatch, isolation)
    clients = []

    with other_session() as client, ThreadPoolExecutor() as pool:

        def begin() -> None:
            client("BEGIN")
            client("UPDATE shop_book SET title = 'b' WHERE id = 4")
            clients.append(pool.submit(finish))

        def finish() -> None:
            try:
                with closing(connection):
                    wait_until(lambda: is_backfilled(3), seconds=20)
                for key in (3, 1, 5, 2, 6):
                    client(f"UPDATE shop_book SET title = 'b' WHERE id = {key}")
            finally:
                client("COMMIT")

        with before_statement(LOCKS_ROWS, begin):
            migrate("--pre-deploy")
            migrate()
    if isolation == "serializable" and has_snapshot_isolation():
        # The client changes a row that was backfilled after its transaction began.
        with pytest.raises(OperationalError, match="1020"):
            clients[0].result()
        assert column("title") == ["a"] * 6
    else:
        clients[0].result()
        assert column("title") == ["b"] * 6
    assert all(is_backfilled(key) for key in range(1, 7))


def migrate_while_locked(settings: Any, key: int) -> None:
    """Run the command, while a client locks a book until book 3 is backfilled."""
    settings.MIGRATION_LOCK_TIMEOUT = 60
    with other_session() as client, ThreadPoolExecutor() as pool:

        def commit_later() -> None:
            try:
                with closing(connection):
                    wait_until(lambda: is_backfilled(3), seconds=20)
            finally:
                client("COMMIT")

        client("BEGIN")
        client(f"SELECT 1 FROM shop_book WHERE id = {key} FOR UPDATE")
        committed = pool.submit(commit_later)
        migrate()
        committed.result()


@only_servers
@pytest.mark.parametrize("options", [{"value": 7}, {"from_row": seven}])
def test_batch_gives_way_in_the_table_of_a_parent_model(
    books: Books, settings: Any, options: dict[str, Any]
) -> None:
    books.deploy(*["'a', NULL"] * 5, n=IntegerField(null=True))
    link = OneToOneField("shop.Book", CASCADE, parent_link=True, primary_key=True)
    books.add(
        migrations.CreateModel("Novel", [("book_ptr", link)], bases=("shop.book",))
    )
    migrate()
    execute("INSERT INTO shop_novel VALUES (1), (2), (3), (4)")
    books.add(Backfill("Novel", "n", **options), atomic=False)
    migrate_while_locked(settings, key=4)
    assert column("n") == [7, 7, 7, 7, None]


@only_mysql
def test_batch_does_not_wait_for_the_shortest_lock_timeout(books: Books) -> None:
    """That is a second on MySQL, during which the batch would hold its other rows."""
    if not get_backend(connection).features.always_waits_for_rows:
        pytest.skip("MariaDB's shortest lock timeout is 0.")
    value, operations = BACKFILLS["conversion"]
    books.deploy(*[f"'a', {value}"] * 3, n=IntegerField(null=True))
    books.add(*operations)
    messages = []

    with other_session() as client:

        def begin() -> None:
            client("BEGIN")
            client("UPDATE shop_book SET title = 'b' WHERE id = 2")

        def commit_after_error(run: Any, *arguments: Any) -> Any:
            try:
                return run(*arguments)
            except OperationalError as error:
                messages.append(str(error))
                client("COMMIT")
                raise

        with (
            before_statement(LOCKS_ROWS, begin),
            connection.execute_wrapper(commit_after_error),
        ):
            migrate("--pre-deploy")
    assert "NOWAIT is set" in messages[0]
    assert column("m") == [100, 100, 100]


@only_servers
def test_function_reads_the_row_of_a_parent_model_under_a_lock(books: Books) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    link = OneToOneField("shop.Book", CASCADE, parent_link=True, primary_key=True)
    books.add(
        migrations.CreateModel("Novel", [("book_ptr", link)], bases=("shop.book",))
    )
    migrate()
    execute("INSERT INTO shop_novel VALUES (1)")
    books.add(Backfill("Novel", "n", from_row=count_unlocked), atomic=False)
    migrate()
    assert column("n") == [0]


@only_servers
def test_slow_batch_commits_what_it_has(books: Books) -> None:
    books.deploy(*["'a', NULL"] * 4, n=IntegerField(null=True))
    books.add(Backfill("Book", "n", from_row=count_unlocked), atomic=False)
    books.monkeypatch.setattr(backfills, "COMPUTING_SECONDS", 0)
    migrate()
    assert column("n") == [0, 1, 2, 3]


def next_number(book: Any) -> int:
    return int(type(book).objects.aggregate(last=Max("n", default=0))["last"] + 1)


def depth(book: Any) -> int:
    return book.prequel.n + 1 if book.prequel else 1


def take_number(book: Any) -> int:
    shelf = book.shelf
    type(shelf).objects.update(taken=F("taken") + 1)
    return int(shelf.taken + 1)


def count_calls(book: Any) -> int:
    CALLS.append(book.pk)
    return len(CALLS)


@pytest.mark.parametrize("is_slow", [False, True])
@pytest.mark.parametrize("function", [next_number, depth, take_number, count_calls])
def test_function_numbers_the_rows_as_a_loop_does(
    books: Books, function: Any, is_slow: bool
) -> None:
    books.deploy(*["'a', NULL"] * 5, n=IntegerField(null=True))
    key = IntegerField(primary_key=True)
    books.add(
        migrations.CreateModel("Shelf", [("id", key), ("taken", IntegerField())]),
        migrations.AddField(
            "Book", "shelf", ForeignKey("shop.Shelf", CASCADE, null=True)
        ),
        migrations.AddField(
            "Book", "prequel", ForeignKey("shop.Book", CASCADE, null=True)
        ),
        migrations.AlterModelOptions("Book", {"ordering": ["-id"]}),
    )
    migrate()
    execute("INSERT INTO shop_shelf VALUES (1, 0)")
    execute("UPDATE shop_book SET shelf_id = 1, prequel_id = NULLIF(id - 1, 0)")
    books.add(Backfill("Book", "n", from_row=function, where=Q()), atomic=False)
    if is_slow:
        books.monkeypatch.setattr(backfills, "COMPUTING_SECONDS", 0)
    CALLS.clear()
    migrate()
    assert column("n") == [1, 2, 3, 4, 5]


def test_rows_do_not_share_a_related_object(books: Books) -> None:
    books.deploy(*["'a', NULL"] * 4, n=IntegerField(null=True))
    key = IntegerField(primary_key=True)
    books.add(
        migrations.CreateModel("Shelf", [("id", key), ("taken", IntegerField())]),
        migrations.AddField(
            "Book", "shelf", ForeignKey("shop.Shelf", CASCADE, null=True)
        ),
    )
    migrate()
    execute("INSERT INTO shop_shelf VALUES (1, 0)")
    execute("UPDATE shop_book SET shelf_id = 1")
    books.add(Backfill("Book", "n", from_row=modify_shelf), atomic=False)
    migrate()
    assert column("n") == [1, 1, 1, 1]


def modify_shelf(book: Any) -> int:
    book.shelf.taken += 1
    return int(book.shelf.taken)


def list_calls(book: Any) -> list[int]:
    CALLS.append(book.pk)
    return CALLS


def test_function_may_modify_the_value_of_an_earlier_row(books: Books) -> None:
    books.deploy(*["'a', NULL"] * 3, n=JSONField(null=True))
    books.add(Backfill("Book", "n", from_row=list_calls), atomic=False)
    CALLS.clear()
    migrate()
    assert column("n") == ["[1]", "[1, 2]", "[1, 2, 3]"]


def test_slow_default_leaves_the_transaction_of_its_migration_usable(
    books: Books,
) -> None:
    books.deploy()
    books.insert(title="a")
    books.insert(title="b")
    books.insert(title="c")
    field = UUIDField(default=uuid4, unique=True, null=True)
    books.add(migrations.AddField("Book", "token", field))
    books.monkeypatch.setattr(backfills, "COMPUTING_SECONDS", 0)
    migrate()
    assert len(set(column("token")) - {None}) == 3


@only_servers
def test_batch_holds_no_other_row_while_it_waits_for_a_referenced_row(
    books: Books, settings: Any
) -> None:
    if VENDOR == "mysql" and not connection.mysql_is_mariadb:  # type: ignore[attr-defined]
        pytest.skip("MySQL can't refuse to wait for a referenced row.")
    books.deploy(*["'a'"] * 4)
    books.add(
        migrations.AddField(
            "Book", "sequel", ForeignKey("shop.Book", CASCADE, null=True)
        )
    )
    migrate()
    execute("INSERT INTO shop_book (id, title, sequel_id) VALUES (5, 'a', 1)")
    books.add(Backfill("Book", "sequel", F("id") + 1), atomic=False)
    migrate_while_locked(settings, key=5)
    assert column("sequel_id") == [2, 3, 4, 5, 1]


@only_postgresql
@pytest.mark.parametrize("isolation", ["repeatable read", "serializable"])
def test_client_may_change_a_row_after_its_batch_has_begun(
    books: Books, isolation: str
) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    books.insert(title="a", n=None)
    books.add(Backfill("Book", "n", 7), atomic=False)
    use_isolation_level(books.monkeypatch, isolation)
    with other_session() as client:

        def write() -> None:
            query("SELECT 1")  # The transaction of the batch gets its snapshot.
            client("UPDATE shop_book SET title = 'b', n = 1 WHERE id = 2")

        with before_statement(LOCKS_ROWS, write):
            migrate()
    assert column("n") == [7, 1]


@only_servers
def test_single_row_keeps_the_value_that_a_client_writes_before_its_lock(
    books: Books,
) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    books.add(Backfill("Book", "n", 7), atomic=False)
    with (
        other_session() as client,
        before_statement(LOCKS_ROWS, lambda: client("UPDATE shop_book SET n = 1")),
    ):
        migrate()
    assert column("n") == [1]


def test_backfill_of_a_unique_field_keeps_the_values_that_rows_have(
    books: Books,
) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(
        migrations.AddField("Book", "token", UUIDField(default=uuid4, unique=True))
    )
    migrate("--pre-deploy")
    tokens = column("token")
    migrate()
    assert column("token") == tokens


def test_backfill_routes_only_the_reads_of_its_own_thread(books: Books) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    books.add(Backfill("Book", "n", from_row=note_databases), atomic=False)
    READS.clear()
    migrate("--database", "other")
    assert READS == ["other", "default"]
    assert not router.routers


def restore_null() -> None:
    execute("UPDATE shop_book SET n = NULL WHERE id = 1")


@pytest.mark.parametrize("where", [None, Q()])
@pytest.mark.parametrize("options", [{"from_row": seven}, {"value": 7}])
def test_second_pass_fills_the_nulls_that_a_client_has_restored(
    books: Books, where: Q | None, options: dict[str, Any]
) -> None:
    books.deploy(*["'a', NULL"] * 3, n=IntegerField(null=True))
    books.add(Backfill("Book", "n", where=where, **options), atomic=False)
    books.add(migrations.AlterField("Book", "n", IntegerField()))
    books.monkeypatch.setattr(backfills, "COMPUTING_SECONDS", 0)
    books.monkeypatch.setattr("syzygy.database.rows.batches.SMALLEST_BATCH", 2)
    with before_statement(r"SELECT .*shop_book...id. > ", restore_null):
        assert "NULL" not in migrate()
    assert column("n") == [7, 7, 7]


SEEN: list[int] = []


def only_odd(book: Any) -> int | None:
    SEEN.append(book.pk)
    return book.pk % 2 or None


def test_computed_nulls_need_no_second_pass(books: Books) -> None:
    books.deploy(*["'a', NULL"] * 3, n=IntegerField(null=True))
    books.add(Backfill("Book", "n", from_row=only_odd), atomic=False)
    SEEN.clear()
    assert "Book.n is still NULL in 1 row." in migrate()
    assert SEEN == [1, 2, 3]


@pytest.mark.parametrize("is_large", [False, True])
def test_null_after_the_backfill_is_filled_as_advised(
    books: Books, is_large: bool
) -> None:
    books.deploy()
    books.insert(title="a")
    books.insert(title="b")
    fill = Backfill("Book", "n", from_row=seven)
    books.add(migrations.AddField("Book", "n", IntegerField(null=True)))
    books.add(fill, atomic=False)
    books.add(migrations.AlterField("Book", "n", IntegerField()))
    books.add(migrations.AddField("Book", "later", IntegerField(default=0)))
    if is_large:
        books.count_as_large()
    migrate("--pre-deploy")
    with (
        before_statement("INSERT INTO .django_migrations", restore_null),
        pytest.raises(CommandError, match="repeat the Backfill in a new migration"),
    ):
        migrate()

    earlier = [("shop", "0003_step")]
    books.project.add("shop", "0003_again", [fill], atomic=False, dependencies=earlier)
    path = books.project.path("shop", "0004_step")
    path.write_text(path.read_text().replace("0003_step", "0003_again"))
    books.project.forget("shop", "0004_step")
    migrate("--pre-deploy")
    execute("UPDATE shop_book SET n = 0 WHERE id = 2")
    migrate()
    assert column("n") == [7, 0]


@pytest.mark.parametrize("where", [None, Q()])
def test_backfill_of_a_field_without_a_column_is_refused(
    books: Books, where: Q | None
) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "links", ManyToManyField("shop.Book")))
    books.add(Backfill("Book", "links", 1, where=where), atomic=False)
    for command in ("check --tag syzygy", "migrate --pre-deploy", "migrate"):
        with pytest.raises(CommandError, match="have a writable column"):
            call_command(*command.split())
    assert applied() == ["0001"]


@pytest.mark.parametrize("model", ["Book", "Novel", "Proxy"])
def test_backfill_that_can_select_no_row_is_refused(
    books: Books, model: str, capsys: pytest.CaptureFixture[str]
) -> None:
    books.deploy()
    books.insert(title="a")
    link = OneToOneField("shop.Book", CASCADE, parent_link=True, primary_key=True)
    books.add(
        migrations.AddField(
            "Book", "n", IntegerField(default=0, null=model == "Proxy")
        ),
        migrations.CreateModel("Novel", [("book_ptr", link)], bases=("shop.book",)),
        migrations.CreateModel("Proxy", [], {"proxy": True}, bases=("shop.book",)),
    )
    books.add(Backfill(model, "n", 7), atomic=False)
    for command in ("check --tag syzygy", "migrate --pre-deploy", "migrate"):
        with pytest.raises(CommandError, match=r"\[empty-backfill\]"):
            call_command(*command.split())
    with pytest.raises((CommandError, SystemExit)):
        call_command("check_migrations", "--all")
    assert "no rows can match" in capsys.readouterr().out
    assert applied() == ["0001"]

    books.project.path("shop", "0003_step").unlink()
    books.project.forget("shop", "0003_step")
    fill = Backfill("Book", "n", 7, where=Q())
    books.project.add("shop", "0003_step", [fill], atomic=False)
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('b')")
    assert "NULL" not in migrate()
    assert column("n") == [7, 7]


def test_backfill_of_a_new_nullable_field_with_a_default_is_refused(
    books: Books,
) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(default=0, null=True)))
    books.add(Backfill("Book", "n", 7), atomic=False)
    with pytest.raises(CommandError, match="get the new field's default"):
        migrate("--pre-deploy")


@pytest.mark.parametrize("is_deployed", [False, True])
def test_files_between_a_default_and_its_backfill(
    books: Books, is_deployed: bool
) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "size", IntegerField(default=0, null=True)))
    books.add(migrations.RenameField("Book", "size", "n"))
    books.add(migrations.AddField("Book", "other", IntegerField(null=True)))
    books.add(Backfill("Book", "other", 1), atomic=False)
    if is_deployed:
        migrate()
    books.add(Backfill("Book", "n", 7), atomic=False)
    if not is_deployed:
        with pytest.raises(CommandError, match="get the new field's default"):
            migrate("--pre-deploy")
        books.correct(Backfill("Book", "n", 7, where=Q(n=None)), atomic=False)
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, n) VALUES ('b', NULL)")
    migrate()
    assert column("n") == [0, 7]


def test_later_backfill_of_a_default_passes_in_the_whole_history(books: Books) -> None:
    books.project.add("press", "0001_initial", [])
    books.deploy()
    books.add(migrations.AddField("Book", "n", IntegerField(default=0, null=True)))
    books.add()
    books.add(Backfill("Book", "n", 7), atomic=False)
    call_command("check", tags=["syzygy"])
    migrate("shop", "zero")
    migrate()


@pytest.mark.parametrize("squashed", [None, "0003", "0004"])
def test_plain_migrate_catches_up_on_a_later_backfill_of_a_default(
    books: Books, squashed: str | None
) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(default=0, null=True)))
    books.add(migrations.AddField("Book", "other", IntegerField(null=True)))
    migrate()
    if squashed == "0003":
        call_command("squashmigrations", "shop", "0002", "0003", "--noinput", "-v0")
        previous = "0002_step_squashed_0003_step"
    else:
        previous = "0003_step"
    books.add(Backfill("Book", "n", 7), atomic=False, dependencies=[("shop", previous)])
    migrate("--pre-deploy")
    migrate()
    if squashed == "0004":
        call_command("squashmigrations", "shop", "0002", "0004", "--noinput", "-v0")
        path = books.project.path("shop", "0002_step_squashed_0004_step")
        path.write_text(f"{path.read_text()}    atomic = False\n")

    migrate("shop", "0001")
    migrate("--plan")
    migrate()
    books.assert_same_as_django()


def test_plain_migrate_refuses_a_backfill_of_a_new_default_after_the_baseline(
    books: Books, settings: Any
) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(default=0, null=True)))
    books.add(Backfill("Book", "n", 7), atomic=False)
    with pytest.raises(CommandError, match="get the new field's default"):
        migrate()
    settings.MIGRATION_STAGES_BASELINE = {"shop": "0003_step"}
    migrate()
    books.assert_same_as_django()


def test_backfill_of_a_new_field_that_was_required_is_refused(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "code", char(blank=True)))
    books.add(migrations.AlterField("Book", "code", char(null=True)))
    books.add(Backfill("Book", "code", "a"), atomic=False)
    with pytest.raises(CommandError, match="get the new field's default"):
        migrate("--pre-deploy")
