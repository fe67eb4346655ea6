"""Backfills run in batches that give way to clients, at any isolation level."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from threading import Event
from typing import Any
from uuid import uuid4

import pytest
from django.core.management import CommandError
from django.db import OperationalError, connection, migrations, router
from django.db.migrations.loader import MigrationLoader
from django.db.models import (
    CASCADE,
    BigIntegerField,
    CompositePrimaryKey,
    F,
    ForeignKey,
    IntegerField,
    JSONField,
    Manager,
    ManyToManyField,
    Max,
    OneToOneField,
    Q,
    UUIDField,
)
from django.db.models.expressions import RawSQL

from syzygy.database.backends import get_backend
from syzygy.database.rows import backfills, batches
from syzygy.operations import Backfill, ConvertFields
from tests.settings import VENDOR
from tests.support.books import Books, seven
from tests.support.commands import migrate, run
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.interference import before_statement, other_session
from tests.support.marks import is_mariadb, only_mysql, only_postgresql, only_servers
from tests.support.processes import wait_until
from tests.support.sql import applied, column, execute, query

# The first statement of a batch that locks rows.
FIRST_ROW_LOCK = (
    r"UPDATE .shop_book. (?!.*1 = 0)|SELECT .*shop_book.* FOR (NO KEY )?UPDATE"
)
read_databases: list[str] = []
keys_called: list[int] = []


def count_unlocked_books(novel: Any) -> int:
    """Return the number of books that a client could change now."""
    with other_session() as client:
        return len(client("SELECT 1 FROM shop_book FOR UPDATE SKIP LOCKED"))


def record_read_databases_of_two_threads(book: Any) -> int:
    """Record the database that this thread reads books from, then another thread's."""
    read_databases.append(router.db_for_read(type(book)))
    with ThreadPoolExecutor() as pool:
        read_databases.append(pool.submit(router.db_for_read, type(book)).result())
    return 7


def use_isolation_level(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    level: object = name
    if VENDOR == "postgresql":
        level = {"repeatable read": 3, "serializable": 4}[name]  # psycopg's numbers.
    monkeypatch.setitem(connection.settings_dict, "OPTIONS", {"isolation_level": level})
    connection.close()


def has_snapshot_isolation() -> bool:
    """Return whether MariaDB's snapshot isolation is on (the default in 11.8)."""
    sql = "SHOW VARIABLES LIKE 'innodb_snapshot_isolation'"
    return VENDOR == "mysql" and any(value == "ON" for _, value in query(sql))


def is_backfilled(key: int) -> bool:
    """Return whether a book's last column has a committed value."""
    [row] = query(f"SELECT * FROM shop_book WHERE id = {key}")
    return row[-1] is not None


# For each kind of backfill, the initial value of "n" and the operations that fill in
# the last column.
KINDS_OF_BACKFILL: dict[str, tuple[str, list[Any]]] = {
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
        # On PostgreSQL, the migration's transaction has already locked the table.
        pytest.param(
            "unique", None, marks=pytest.mark.skipif(VENDOR != "mysql", reason="")
        ),
        pytest.param("shadow-column", "serializable", marks=only_postgresql),
    ],
)
def test_batch_holds_no_row_while_it_waits_for_a_client(
    books: Books, settings: Any, kind: str, isolation: str | None
) -> None:
    """A client locks row 4 just before the first batch does, waits until row 3 is
    backfilled, and then updates the other rows. If the batch held its locks while
    waiting for row 4, they would deadlock.

    ``kind`` picks a migration that fills a column of the six books in batches, such as
    a Backfill, a change to NOT NULL or a conversion. All six must end up filled.
    """
    initial_n, operations = KINDS_OF_BACKFILL[kind]
    books.deploy(*[f"'a', {initial_n}"] * 6, n=IntegerField(null=True))
    books.count_as_large()
    books.add(*operations, atomic=not isinstance(operations[0], Backfill))
    settings.MIGRATION_LOCK_TIMEOUT = 60
    if isolation:
        use_isolation_level(books.monkeypatch, isolation)
    clients = []

    with other_session() as client, ThreadPoolExecutor() as pool:

        def lock_row_4() -> None:
            client("BEGIN")
            client("UPDATE shop_book SET title = 'b' WHERE id = 4")
            clients.append(pool.submit(update_other_rows))

        def update_other_rows() -> None:
            try:
                with closing(connection):
                    wait_until(lambda: is_backfilled(3), seconds=20)
                for key in (3, 1, 5, 2, 6):
                    client(f"UPDATE shop_book SET title = 'b' WHERE id = {key}")
            finally:
                client("COMMIT")

        with before_statement(FIRST_ROW_LOCK, lock_row_4):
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


def migrate_while_client_locks_book(settings: Any, key: int) -> None:
    """Run ``migrate`` while a client locks book ``key`` until book 3 is backfilled."""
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
    """Books 1 to 4 are novels. The client only releases book 4 once book 3 has been
    committed, so the batch has to go ahead without it.
    """
    books.deploy(n=IntegerField(null=True))
    for _ in range(5):
        books.insert(title="a", n=None)
    link = OneToOneField("shop.Book", CASCADE, parent_link=True, primary_key=True)
    books.add(
        migrations.CreateModel("Novel", [("book_ptr", link)], bases=("shop.book",))
    )
    migrate()
    execute("INSERT INTO shop_novel VALUES (1), (2), (3), (4)")
    books.add(Backfill("Novel", "n", **options), atomic=False)

    migrate_while_client_locks_book(settings, key=4)

    assert column("n") == [7, 7, 7, 7, None]


@only_mysql
def test_batch_does_not_wait_for_the_shortest_lock_timeout(books: Books) -> None:
    """MySQL's shortest lock timeout is a second, during which the batch would hold its
    other rows. It uses NOWAIT instead, and retries once the client has committed.
    """
    if not get_backend(connection).features.always_waits_for_rows:
        pytest.skip("MariaDB's shortest lock timeout is 0.")
    books.deploy(n=IntegerField(null=True))
    for _ in range(3):
        books.insert(title="a", n=1)
    books.add(
        migrations.AddField("Book", "m", IntegerField(null=True)),
        ConvertFields("Book", {"m": F("n") * 100}, {"n": F("m") / 100}),
        migrations.RemoveField("Book", "n"),
    )
    messages = []

    with other_session() as client:

        def lock_row_2() -> None:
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
            before_statement(FIRST_ROW_LOCK, lock_row_2),
            connection.execute_wrapper(commit_after_error),
        ):
            migrate("--pre-deploy")

    assert "NOWAIT is set" in messages[0]
    assert column("m") == [100, 100, 100]


@only_servers
def test_function_reads_the_row_of_a_parent_model_under_a_lock(books: Books) -> None:
    """The function stores how many books a client could lock at that moment."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    link = OneToOneField("shop.Book", CASCADE, parent_link=True, primary_key=True)
    books.add(
        migrations.CreateModel("Novel", [("book_ptr", link)], bases=("shop.book",))
    )
    migrate()
    execute("INSERT INTO shop_novel VALUES (1)")
    books.add(Backfill("Novel", "n", from_row=count_unlocked_books), atomic=False)

    migrate()

    assert column("n") == [0]


@contextmanager
def client_commits_during(pattern: str, *statements: str) -> Iterator[None]:
    """Run a client's statements before a query, and commit once the query is waiting.

    A real client only has a few milliseconds to commit in the middle of a query.
    """
    is_over = Event()
    find_waiting = (
        "SELECT 1 FROM pg_locks "
        "WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))"
    )
    with other_session() as client, ThreadPoolExecutor() as pool:

        def commit() -> None:
            wait_until(lambda: is_over.is_set() or client(find_waiting))
            client("COMMIT")

        def write() -> None:
            for statement in statements:
                client(statement)
            execute("SET LOCAL lock_timeout = '60s'")
            pool.submit(commit)

        try:
            with before_statement(pattern, write):
                yield
        finally:
            is_over.set()


def price_in_cents(novel: Any) -> int:
    return int(novel.price * 100)


def deploy_two_novels_without_cents(books: Books) -> None:
    """Both have a price of 1, which is stored in the table of their parent, Book."""
    books.deploy("'Emma', 1", "'Persuasion', 1", price=IntegerField())
    link = OneToOneField("shop.Book", CASCADE, parent_link=True, primary_key=True)
    fields: Any = [("book_ptr", link), ("cents", IntegerField(null=True))]
    books.add(migrations.CreateModel("Novel", fields, bases=("shop.book",)))
    migrate()
    execute("INSERT INTO shop_novel VALUES (1, NULL), (2, NULL)")


@only_postgresql
def test_function_sees_a_clients_write_to_a_parent_model(books: Books) -> None:
    deploy_two_novels_without_cents(books)
    books.add(
        Backfill("Novel", "cents", from_row=price_in_cents, where=Q()), atomic=False
    )

    with client_commits_during(
        "SELECT .*shop_novel.* FOR NO KEY UPDATE",
        "BEGIN",
        "UPDATE shop_book SET price = 2 WHERE id = 1",
        "UPDATE shop_novel SET cents = 200 WHERE book_ptr_id = 1",
    ):
        migrate()

    assert query("SELECT * FROM shop_novel ORDER BY 1") == [(1, 200), (2, 100)]


@only_postgresql
def test_row_that_starts_to_match_after_the_lock_is_not_overwritten(
    books: Books,
) -> None:
    """A client saves novel 3 twice: before the locked rows are read, and meanwhile."""
    deploy_two_novels_without_cents(books)
    execute("UPDATE shop_novel SET cents = 0")
    execute("INSERT INTO shop_book (title, price) VALUES ('Sanditon', 1)")
    execute("INSERT INTO shop_novel VALUES (3, NULL)")
    has_cents = Q(cents__isnull=False)
    books.add(
        Backfill("Novel", "cents", from_row=price_in_cents, where=has_cents),
        atomic=False,
    )
    locking_query = "SELECT .*shop_novel.* FOR NO KEY UPDATE"
    client = client_commits_during(
        locking_query,
        "UPDATE shop_novel SET cents = 100 WHERE book_ptr_id = 3",
        "BEGIN",
        "UPDATE shop_book SET price = 2 WHERE id = 3",
        "UPDATE shop_novel SET cents = 200 WHERE book_ptr_id = 3",
    )
    stack = ExitStack()

    # The query runs twice. Start watching during the first run, to catch the second.
    with before_statement(locking_query, lambda: stack.enter_context(client)), stack:
        migrate()

    assert query("SELECT cents FROM shop_novel ORDER BY 1") == [(100,), (100,), (200,)]


@only_postgresql
def test_row_that_a_client_excludes_through_a_join_is_not_overwritten(
    books: Books,
) -> None:
    """Books 2 and 3 have drafts as prequels, until a client publishes book 1."""
    books.deploy(
        n=IntegerField(null=True), prequel=ForeignKey("shop.Book", CASCADE, null=True)
    )
    books.insert(title="draft")
    books.insert(title="draft", prequel_id=1)
    books.insert(title="draft", prequel_id=2)
    follows_draft = Q(prequel__title="draft")
    books.add(Backfill("Book", "n", from_row=seven, where=follows_draft), atomic=False)

    with client_commits_during(
        "SELECT .*shop_book.* FOR NO KEY UPDATE",
        "BEGIN",
        "UPDATE shop_book SET title = 'Emma' WHERE id = 1",
        "UPDATE shop_book SET n = 1 WHERE id = 2",
    ):
        migrate()

    assert column("n") == [None, 1, 7]


PREQUELS_OF_EMMA = RawSQL("select prequel_id from shop_book where title = 'Emma'", [])


@only_postgresql
@pytest.mark.parametrize(
    "has_no_published_sequel",
    [
        # Django writes a negated lookup on a to-many relation as a subquery.
        pytest.param(~Q(book__title="Emma"), id="negated"),
        pytest.param(~Q(pk__in=PREQUELS_OF_EMMA), id="raw"),
    ],
)
def test_row_that_a_client_excludes_through_a_subquery_is_not_overwritten(
    books: Books, has_no_published_sequel: Q
) -> None:
    """No book has a published sequel, until a client publishes book 3."""
    books.deploy(
        n=IntegerField(null=True), prequel=ForeignKey("shop.Book", CASCADE, null=True)
    )
    books.insert(title="draft")
    books.insert(title="draft")
    books.insert(title="draft", prequel_id=2)
    books.add(
        Backfill("Book", "n", from_row=seven, where=has_no_published_sequel),
        atomic=False,
    )

    with client_commits_during(
        "SELECT .*shop_book.* FOR NO KEY UPDATE",
        "BEGIN",
        "UPDATE shop_book SET title = 'Emma' WHERE id = 3",
        "UPDATE shop_book SET n = 1 WHERE id = 2",
    ):
        migrate()

    assert column("n") == [7, 1, 7]


class PrequelManager(Manager[Any]):
    use_in_migrations = True

    def get_queryset(self) -> Any:
        return super().get_queryset().select_related("prequel")


def measure_prequels_title(book: Any) -> int:
    return len(book.prequel.title) if book.prequel else 0


@only_postgresql
def test_function_sees_a_clients_write_to_a_row_that_the_manager_joins(
    books: Books,
) -> None:
    books.deploy(
        n=IntegerField(null=True), prequel=ForeignKey("shop.Book", CASCADE, null=True)
    )
    books.insert(title="draft")
    books.insert(title="draft")
    execute("UPDATE shop_book SET prequel_id = 2 WHERE id = 1")
    books.add(
        migrations.AlterModelManagers("Book", [("objects", PrequelManager())]),
        migrations.AlterModelOptions("Book", {"base_manager_name": "objects"}),
    )
    books.add(
        Backfill("Book", "n", from_row=measure_prequels_title, where=Q()),
        atomic=False,
    )

    with client_commits_during(
        "SELECT .*shop_book.* FOR NO KEY UPDATE",
        "BEGIN",
        "UPDATE shop_book SET title = 'Emma' WHERE id = 2",
        "UPDATE shop_book SET n = 4 WHERE id = 1",
    ):
        migrate()

    assert column("n") == [4, 0]


@pytest.mark.parametrize(
    "key_fields",
    [
        pytest.param({"token": UUIDField(default=uuid4, primary_key=True)}, id="uuid"),
        pytest.param(
            {
                "pk": CompositePrimaryKey("book", "token"),
                "token": UUIDField(default=uuid4),
            },
            id="composite",
        ),
    ],
)
def test_function_with_a_join_fills_rows_whose_keys_need_converting(
    books: Books, key_fields: dict[str, Any]
) -> None:
    books.deploy("'Emma'")
    fields = {
        **key_fields,
        "book": ForeignKey("shop.Book", CASCADE),
        "n": IntegerField(null=True),
    }
    books.add(migrations.CreateModel("Copy", list(fields.items())))
    migrate()
    copies = (
        MigrationLoader(None).project_state().apps.get_model("shop", "Copy").objects
    )
    copies.bulk_create([copies.model(book_id=1), copies.model(book_id=1)])
    books.add(
        Backfill("Copy", "n", from_row=seven, where=Q(book__title="Emma")), atomic=False
    )

    migrate()

    assert query("SELECT n FROM shop_copy") == [(7,), (7,)]


def describe_as_sold(book: Any) -> dict[str, bool]:
    return {"sold": True}


@only_postgresql
def test_function_does_not_need_a_valid_default_ordering(books: Books) -> None:
    """``RenameField`` leaves the old name in ``Meta.ordering``."""
    books.deploy(
        "'Emma', '{}'",
        "'Persuasion', '{}'",
        data=JSONField(),
        options={"ordering": ["title"]},
    )
    books.add(migrations.RenameField("Book", "title", "name"))
    books.add(
        Backfill("Book", "data", from_row=describe_as_sold, where=Q(data={})),
        atomic=False,
    )

    migrate()

    assert query("SELECT data ->> 'sold' FROM shop_book") == [("true",), ("true",)]


def make_both_novels_sagas(books: Books) -> None:
    link = OneToOneField("shop.Novel", CASCADE, parent_link=True, primary_key=True)
    books.add(
        migrations.CreateModel("Saga", [("novel_ptr", link)], bases=("shop.novel",))
    )
    migrate()
    execute("INSERT INTO shop_saga VALUES (1), (2)")


@pytest.mark.parametrize("model_name", ["Novel", "Saga"])
def test_function_fills_a_child_or_grandchild_from_its_parent(
    books: Books, model_name: str
) -> None:
    deploy_two_novels_without_cents(books)
    make_both_novels_sagas(books)
    books.add(Backfill(model_name, "cents", from_row=price_in_cents), atomic=False)

    migrate()

    assert query("SELECT cents FROM shop_novel") == [(100,), (100,)]


@only_postgresql
def test_function_sees_a_write_that_leaves_the_childs_table_alone(books: Books) -> None:
    """The backfill is on Saga, but the client saves the row as a Novel."""
    deploy_two_novels_without_cents(books)
    make_both_novels_sagas(books)
    books.add(
        Backfill("Saga", "cents", from_row=price_in_cents, where=Q()), atomic=False
    )

    with client_commits_during(
        "SELECT .*shop_saga.* FOR NO KEY UPDATE",
        "BEGIN",
        "UPDATE shop_book SET price = 2 WHERE id = 1",
        "UPDATE shop_novel SET cents = 200 WHERE book_ptr_id = 1",
    ):
        migrate()

    assert query("SELECT * FROM shop_novel ORDER BY 1") == [(1, 200), (2, 100)]


@only_servers
def test_slow_batch_commits_what_it_has(books: Books) -> None:
    """With no time to compute, each batch locks the remaining rows but commits after
    one. Each row stores how many books were unlocked, which is those before it.
    """
    books.deploy(n=IntegerField(null=True))
    for _ in range(4):
        books.insert(title="a", n=None)
    books.add(Backfill("Book", "n", from_row=count_unlocked_books), atomic=False)
    books.monkeypatch.setattr(backfills, "COMPUTING_SECONDS", 0)

    migrate()

    assert column("n") == [0, 1, 2, 3]


def highest_n_plus_one(book: Any) -> int:
    return int(type(book).objects.aggregate(last=Max("n", default=0))["last"] + 1)


def n_of_prequel_plus_one(book: Any) -> int:
    return book.prequel.n + 1 if book.prequel else 1


def increment_counter_on_shelf(book: Any) -> int:
    shelf = book.shelf
    type(shelf).objects.update(taken=F("taken") + 1)
    return int(shelf.taken + 1)


def count_calls(book: Any) -> int:
    keys_called.append(book.pk)
    return len(keys_called)


@pytest.mark.parametrize("is_slow", [False, True])
@pytest.mark.parametrize(
    "function",
    [
        highest_n_plus_one,
        n_of_prequel_plus_one,
        increment_counter_on_shelf,
        count_calls,
    ],
)
def test_function_numbers_the_rows_as_a_loop_does(
    books: Books, function: Any, is_slow: bool
) -> None:
    """Each function depends on what it did for earlier rows, so it only counts from 1
    to 5 if the rows are processed and saved one at a time, in key order.

    With ``is_slow``, there's no time to compute, so each batch commits after one row.
    """
    books.deploy(n=IntegerField(null=True))
    for _ in range(5):
        books.insert(title="a", n=None)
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
    keys_called.clear()

    migrate()

    assert column("n") == [1, 2, 3, 4, 5]


def test_rows_do_not_share_a_related_object(books: Books) -> None:
    """All four books are on one shelf, but each must see its own instance of it."""
    books.deploy(n=IntegerField(null=True))
    for _ in range(4):
        books.insert(title="a", n=None)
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
    books.add(
        Backfill("Book", "n", from_row=increment_shelf_without_saving), atomic=False
    )

    migrate()

    assert column("n") == [1, 1, 1, 1]


def increment_shelf_without_saving(book: Any) -> int:
    book.shelf.taken += 1
    return int(book.shelf.taken)


def test_large_batch_in_which_each_row_has_its_own_related_object(books: Books) -> None:
    """One batch has 1,100 books, and each is on the shelf that has the same ID."""
    books.deploy(*["'a', NULL"] * 1100, n=IntegerField(null=True))
    key = IntegerField(primary_key=True)
    books.add(
        migrations.CreateModel("Shelf", [("id", key), ("taken", IntegerField())]),
        migrations.AddField(
            "Book", "shelf", ForeignKey("shop.Shelf", CASCADE, null=True)
        ),
    )
    migrate()
    execute("INSERT INTO shop_shelf SELECT id, id FROM shop_book")
    execute("UPDATE shop_book SET shelf_id = id")
    books.monkeypatch.setattr(batches, "SMALLEST_BATCH", 1100)
    books.add(
        Backfill("Book", "n", from_row=increment_shelf_without_saving), atomic=False
    )

    migrate()

    assert column("n") == [book_id + 1 for book_id in column("id")]


def append_key_to_shared_list(book: Any) -> list[int]:
    keys_called.append(book.pk)
    return keys_called


def test_value_is_saved_before_the_function_modifies_it_for_a_later_row(
    books: Books,
) -> None:
    """The function returns the same list every time, after appending to it."""
    books.deploy(n=JSONField(null=True))
    for _ in range(3):
        books.insert(title="a", n=None)
    books.add(Backfill("Book", "n", from_row=append_key_to_shared_list), atomic=False)
    keys_called.clear()

    migrate()

    assert column("n") == ["[1]", "[1, 2]", "[1, 2, 3]"]


def test_slow_default_leaves_the_transaction_of_its_migration_usable(
    books: Books,
) -> None:
    """With no time to compute, each batch ends early, inside an atomic migration."""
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
    """Book 4 is about to refer to book 5, which the client only releases once book 3
    has been committed.
    """
    if VENDOR == "mysql" and not is_mariadb():
        pytest.skip("MySQL can't refuse to wait for a referenced row.")
    books.deploy()
    for _ in range(4):
        books.insert(title="a")
    books.add(
        migrations.AddField(
            "Book", "sequel", ForeignKey("shop.Book", CASCADE, null=True)
        )
    )
    migrate()
    execute("INSERT INTO shop_book (id, title, sequel_id) VALUES (5, 'a', 1)")
    books.add(Backfill("Book", "sequel", F("id") + 1), atomic=False)

    migrate_while_client_locks_book(settings, key=5)

    assert column("sequel_id") == [2, 3, 4, 5, 1]


@only_postgresql
@pytest.mark.parametrize("isolation", ["repeatable read", "serializable"])
def test_client_may_change_a_row_after_its_batch_has_begun(
    books: Books, isolation: str
) -> None:
    """A client sets row 2 to 1 after the batch's transaction has begun, but before it
    locks any rows. That mustn't cause a serialization failure or be overwritten.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    books.insert(title="a", n=None)
    books.add(Backfill("Book", "n", 7), atomic=False)
    use_isolation_level(books.monkeypatch, isolation)

    with other_session() as client:

        def write() -> None:
            query("SELECT 1")  # The batch's transaction takes its snapshot.
            client("UPDATE shop_book SET title = 'b', n = 1 WHERE id = 2")

        with before_statement(FIRST_ROW_LOCK, write):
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
        before_statement(FIRST_ROW_LOCK, lambda: client("UPDATE shop_book SET n = 1")),
    ):
        migrate()

    assert column("n") == [1]


def test_post_deploy_keeps_the_unique_values_that_pre_deploy_generated(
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
    """The function appends the database that the router picks for reads to
    ``read_databases``, first in its own thread and then in a new one. Only the first
    follows --database, and the temporary router is removed afterward.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    books.add(
        Backfill("Book", "n", from_row=record_read_databases_of_two_threads),
        atomic=False,
    )
    read_databases.clear()

    migrate("--database", "other")

    assert read_databases == ["other", "default"]
    assert not router.routers


def set_n_to_null_in_row_1() -> None:
    execute("UPDATE shop_book SET n = NULL WHERE id = 1")


@pytest.mark.parametrize("where", [None, Q()])
@pytest.mark.parametrize("options", [{"from_row": seven}, {"value": 7}])
def test_second_pass_fills_the_nulls_that_a_client_has_restored(
    books: Books, where: Q | None, options: dict[str, Any]
) -> None:
    """Row 1 is set back to NULL just before the second batch is selected."""
    books.deploy(n=IntegerField(null=True))
    for _ in range(3):
        books.insert(title="a", n=None)
    books.add(Backfill("Book", "n", where=where, **options), atomic=False)
    books.add(migrations.AlterField("Book", "n", IntegerField()))
    books.monkeypatch.setattr(backfills, "COMPUTING_SECONDS", 0)
    books.monkeypatch.setattr("syzygy.database.rows.batches.SMALLEST_BATCH", 2)

    with before_statement(r"SELECT .*shop_book...id. > ", set_n_to_null_in_row_1):
        assert "NULL" not in migrate()

    assert column("n") == [7, 7, 7]


def record_key_and_return_null_if_even(book: Any) -> int | None:
    keys_called.append(book.pk)
    return book.pk % 2 or None


def test_computed_nulls_need_no_second_pass(books: Books) -> None:
    """Row 2 stays NULL, but the function isn't called for it again."""
    books.deploy(n=IntegerField(null=True))
    for _ in range(3):
        books.insert(title="a", n=None)
    books.add(
        Backfill("Book", "n", from_row=record_key_and_return_null_if_even), atomic=False
    )
    keys_called.clear()

    assert "Book.n is still NULL in 1 row." in migrate()

    assert keys_called == [1, 2, 3]


@pytest.mark.parametrize("is_large", [False, True])
def test_null_after_the_backfill_is_filled_as_advised(
    books: Books, is_large: bool
) -> None:
    """Row 1 is set back to NULL just as the backfill is recorded, so making "n"
    required fails. The error advises repeating the Backfill in a new migration.
    """
    books.deploy()
    books.insert(title="a")
    books.insert(title="b")
    fill = Backfill("Book", "n", from_row=seven)
    books.add(migrations.AddField("Book", "n", IntegerField(null=True)))
    books.add(fill, name="fill", atomic=False)
    books.add(migrations.AlterField("Book", "n", IntegerField()), name="require")
    books.add(migrations.AddField("Book", "later", IntegerField(default=0)))
    if is_large:
        books.count_as_large()
    migrate("--pre-deploy")

    with (
        before_statement("INSERT INTO .django_migrations", set_n_to_null_in_row_1),
        pytest.raises(CommandError, match="repeat the Backfill in a new migration"),
    ):
        migrate()

    # Insert the new migration between "fill" and "require".
    earlier = [("shop", "0003_fill")]
    books.project.add(
        "shop", "0003_fill_again", [fill], atomic=False, dependencies=earlier
    )
    path = books.project.path("shop", "0004_require")
    path.write_text(path.read_text().replace("0003_fill", "0003_fill_again"))
    books.project.forget("shop", "0004_require")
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
            run(*command.split())

    assert applied() == ["0001"]


@pytest.mark.parametrize(
    ("model", "null"),
    [
        pytest.param("Book", False, id="required-field"),
        pytest.param("Novel", False, id="inherited-required-field"),
        pytest.param("Proxy", True, id="proxy-model"),
    ],
)
def test_backfill_that_cannot_match_any_rows_is_refused(
    books: Books, model: str, null: bool
) -> None:
    """Without ``where``, a Backfill only fills NULLs. Migrations skip proxy models."""
    books.deploy()
    books.insert(title="a")
    link = OneToOneField("shop.Book", CASCADE, parent_link=True, primary_key=True)
    books.add(
        migrations.AddField("Book", "n", IntegerField(default=0, null=null)),
        migrations.CreateModel("Novel", [("book_ptr", link)], bases=("shop.book",)),
        migrations.CreateModel("Proxy", [], {"proxy": True}, bases=("shop.book",)),
    )
    books.add(Backfill(model, "n", 7), atomic=False)

    for command in ("check --tag syzygy", "migrate --pre-deploy", "migrate"):
        with pytest.raises(CommandError, match=r"\[empty-backfill\]"):
            run(*command.split())
    assert "no rows can match" in run("check_migrations", "--all", status=1)
    assert applied() == ["0001"]

    books.correct(Backfill("Book", "n", 7, where=Q()), atomic=False)
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('b')")
    assert "NULL" not in migrate()
    assert column("n") == [7, 7]


def test_backfill_of_a_new_nullable_field_with_a_default_is_refused(
    books: Books,
) -> None:
    """A Backfill only fills NULLs, but the existing rows will all be 0."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(default=0, null=True)))
    books.add(Backfill("Book", "n", 7), atomic=False)

    with refused_with("empty-backfill") as raised:
        migrate("--pre-deploy")

    assert "get the new field's default" in str(raised.value)


def test_backfill_of_a_new_default_is_refused_despite_migrations_in_between(
    books: Books,
) -> None:
    """An explicit ``where`` shows that only the NULLs written later are meant."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "size", IntegerField(default=0, null=True)))
    books.add(migrations.RenameField("Book", "size", "n"))
    books.add(migrations.AddField("Book", "other", IntegerField(null=True)))
    books.add(Backfill("Book", "other", 1), atomic=False)
    books.add(Backfill("Book", "n", 7), atomic=False)

    with refused_with("empty-backfill") as raised:
        migrate("--pre-deploy")

    assert "get the new field's default" in str(raised.value)

    books.correct(Backfill("Book", "n", 7, where=Q(n=None)), atomic=False)
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, n) VALUES ('b', NULL)")
    migrate()
    assert column("n") == [0, 7]


def test_backfill_of_a_field_whose_default_is_already_deployed_is_accepted(
    books: Books,
) -> None:
    """Clients may have written NULLs since the field was added."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "size", IntegerField(default=0, null=True)))
    books.add(migrations.RenameField("Book", "size", "n"))
    books.add(migrations.AddField("Book", "other", IntegerField(null=True)))
    books.add(Backfill("Book", "other", 1), atomic=False)
    migrate()
    books.add(Backfill("Book", "n", 7), atomic=False)

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, n) VALUES ('b', NULL)")
    migrate()
    assert column("n") == [0, 7]


def test_later_backfill_of_a_default_passes_in_the_whole_history(books: Books) -> None:
    """The Backfill may have been deployed later than the field, so neither the system
    check nor a migrate from scratch rejects it.
    """
    books.project.add("press", "0001_initial", [])
    books.deploy()
    books.add(migrations.AddField("Book", "n", IntegerField(default=0, null=True)))
    books.add()  # An unrelated migration.
    books.add(Backfill("Book", "n", 7), atomic=False)

    run("check", "--tag", "syzygy")
    migrate("shop", "zero")
    migrate()


def test_plain_migrate_catches_up_on_a_later_backfill_of_a_default(
    books: Books,
) -> None:
    """The field and its Backfill were deployed separately, but now run together."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(default=0, null=True)))
    books.add(migrations.AddField("Book", "other", IntegerField(null=True)))
    migrate()
    books.add(Backfill("Book", "n", 7), atomic=False)
    migrate("--pre-deploy")
    migrate()
    migrate("shop", "0001")

    migrate("--plan")
    migrate()

    books.assert_same_as_django()


def test_plain_migrate_catches_up_on_a_backfill_of_a_squashed_default(
    books: Books,
) -> None:
    """The Backfill was deployed later, but directly follows the squashed migration."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(default=0, null=True)))
    books.add(migrations.AddField("Book", "other", IntegerField(null=True)))
    migrate()
    run("squashmigrations", "shop", "0002", "0003", "--noinput")
    books.add(
        Backfill("Book", "n", 7),
        atomic=False,
        dependencies=[("shop", "0002_step_squashed_0003_step")],
    )
    migrate("--pre-deploy")
    migrate()
    migrate("shop", "0001")

    migrate("--plan")
    migrate()

    books.assert_same_as_django()


def test_plain_migrate_catches_up_on_a_backfill_squashed_with_its_default(
    books: Books,
) -> None:
    """The field and its Backfill were deployed separately, but now share a file."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(default=0, null=True)))
    books.add(migrations.AddField("Book", "other", IntegerField(null=True)))
    migrate()
    books.add(Backfill("Book", "n", 7), atomic=False)
    migrate("--pre-deploy")
    migrate()
    run("squashmigrations", "shop", "0002", "0004", "--noinput")
    path = books.project.path("shop", "0002_step_squashed_0004_step")
    path.write_text(f"{path.read_text()}    atomic = False\n")
    migrate("shop", "0001")

    migrate("--plan")
    migrate()

    books.assert_same_as_django()


def test_plain_migrate_refuses_a_backfill_of_a_new_default_unless_in_the_baseline(
    books: Books, settings: Any
) -> None:
    """A Backfill only fills NULLs, but the existing row gets the default of 0. The
    baseline marks migrations up to 0003 as history, which exempts them.
    """
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(default=0, null=True)))
    books.add(Backfill("Book", "n", 7), name="fill", atomic=False)

    with refused_with("empty-backfill") as raised:
        migrate()

    assert "get the new field's default" in str(raised.value)

    settings.MIGRATION_STAGES_BASELINE = {"shop": "0003_fill"}
    migrate()
    books.assert_same_as_django()


def test_backfill_of_a_new_field_that_was_required_is_refused(books: Books) -> None:
    """Existing rows get "" when the field is added, so there won't be any NULLs."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "code", char(blank=True)))
    books.add(migrations.AlterField("Book", "code", char(null=True)))
    books.add(Backfill("Book", "code", "a"), atomic=False)

    with refused_with("empty-backfill") as raised:
        migrate("--pre-deploy")

    assert "get the new field's default" in str(raised.value)
