"""``for_each_batch()`` changes each row once, and refuses loops that might not.

These tests call it directly. ``tests/migrate/test_loops.py`` runs it in migrations.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest
from django.db import (
    DatabaseError,
    IntegrityError,
    connection,
    migrations,
    models,
    transaction,
)
from django.db.migrations.loader import MigrationLoader
from django.db.models import (
    Count,
    Exists,
    F,
    FilteredRelation,
    Min,
    OuterRef,
    Q,
    Subquery,
    Window,
)
from django.db.models.functions import RowNumber
from django.db.models.lookups import GreaterThan
from django.db.models.signals import post_save
from django.db.transaction import TransactionManagementError
from django.test import TestCase

from syzygy.database.backends import get_backend
from syzygy.database.rows import batches, loops
from syzygy.operations import for_each_batch
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.interference import before_statement, other_session
from tests.support.marks import only_mysql, only_postgresql, only_servers
from tests.support.sql import column, execute, query

SELECT_FOR_UPDATE = r"SELECT .*shop_book.* FOR (NO KEY )?UPDATE"


def get_model(name: str) -> Any:
    return MigrationLoader(None).project_state().apps.get_model("shop", name)


@pytest.fixture
def six_books(books: Books) -> Any:
    """Return the manager of books 1 to 6, which are unfinished and have no copies.

    They're all on shelf 1, which is open. A batch has at most four rows.
    """
    books.deploy(
        copies=models.IntegerField(db_default=0),
        is_done=models.BooleanField(db_default=False),
        prequel=models.ForeignKey("shop.Book", models.SET_NULL, null=True),
        options={"ordering": ["-id"]},
    )
    books.add(
        migrations.CreateModel(
            "Shelf",
            [
                ("id", models.IntegerField(primary_key=True)),
                ("is_open", models.BooleanField(default=True)),
                ("count", models.IntegerField(default=0)),
            ],
        ),
        migrations.AddField(
            "Book", "shelf", models.ForeignKey("shop.Shelf", models.CASCADE, null=True)
        ),
        migrations.CreateModel(
            "Note",
            [
                ("id", models.AutoField(primary_key=True)),
                ("book", models.ForeignKey("shop.Book", models.CASCADE)),
            ],
        ),
    )
    migrate()
    get_model("Shelf").objects.create(pk=1)
    manager = get_model("Book").objects
    manager.bulk_create(manager.model(title="Emma", shelf_id=1) for _ in range(6))
    books.monkeypatch.setattr(loops, "LARGEST_BATCH", 4)
    books.monkeypatch.setattr(batches, "SMALLEST_BATCH", 4)
    books.monkeypatch.setattr(batches, "BATCH_SECONDS", 600)
    return manager


def add_copy_and_mark_done(batch: Any) -> None:
    """Finish each book in a way that would show if it happened twice."""
    for book in batch:
        book.copies += 1
        book.is_done = True
        book.save()


def get_keys(batch: Any) -> list[int]:
    return [row.pk for row in batch]


@contextmanager
def client_holding_locks(*statements: str, conflicts: int = 1) -> Iterator[None]:
    """Run SQL in a client's transaction, and commit after it has caused lock errors."""
    errors = []

    def commit_after_errors(run: Any, *arguments: Any) -> Any:
        try:
            return run(*arguments)
        except DatabaseError as error:
            errors.append(error)
            if len(errors) == conflicts:
                client("COMMIT")
            raise

    with other_session() as client, connection.execute_wrapper(commit_after_errors):
        for statement in ["BEGIN", *statements]:
            client(statement)
        yield
    assert len(errors) >= conflicts


# What a batch is.


def test_batches_are_in_primary_key_order(six_books: Any) -> None:
    """Books 1 to 6 start with no copies. A batch covers at most four keys."""
    six_books.filter(pk=2).update(is_done=True)
    seen = []

    def finish(batch: Any) -> None:
        seen.append(get_keys(batch))
        add_copy_and_mark_done(batch)

    for_each_batch(six_books.filter(is_done=False), finish)

    assert seen == [[1, 3, 4], [5, 6]]
    assert column("copies") == [1, 0, 1, 1, 1, 1]


def test_batch_has_at_most_a_thousand_rows(books: Books) -> None:
    books.deploy()
    manager = get_model("Book").objects
    manager.bulk_create(manager.model(title="") for _ in range(2100))
    books.monkeypatch.setattr(batches, "SMALLEST_BATCH", 5000)
    books.monkeypatch.setattr(batches, "BATCH_SECONDS", 600)
    sizes = []

    for_each_batch(
        manager.filter(title=""), lambda batch: sizes.append(batch.update(title="Emma"))
    )

    assert sizes == [1000, 1000, 100]


SUPPORTED_QUERYSETS: dict[str, Callable[[Any], Any]] = {
    "none": lambda books: books.none(),
    "ordered by key": lambda books: books.order_by("id"),
    "only": lambda books: books.only("title"),
    "select_related": lambda books: books.select_related("shelf"),
    "select_for_update": lambda books: books.select_for_update(),
    "foreign key": lambda books: books.filter(shelf__is_open=True),
    "no related rows": lambda books: books.filter(note=None),
    "duplicates": lambda books: books.filter(note__isnull=False),
    "distinct": lambda books: books.filter(note__isnull=False).distinct(),
    "aggregate": lambda books: books.annotate(notes=Count("note")).filter(notes=2),
    "or": lambda books: books.filter(pk=1) | books.filter(pk=6),
}


@pytest.mark.parametrize("name", SUPPORTED_QUERYSETS)
def test_batches_add_up_to_the_queryset(six_books: Any, name: str) -> None:
    """Each ``name`` picks a way to refine the queryset of six unfinished books, such as
    ``only()``, ``distinct()`` or a join. The batches must contain exactly the rows that
    it selects, in key order. The notes give the joins some duplicates.
    """
    execute("INSERT INTO shop_note (book_id) VALUES (2), (4), (4), (5), (5)")
    queryset = SUPPORTED_QUERYSETS[name](six_books.filter(is_done=False))
    with transaction.atomic():
        expected = sorted(get_keys(queryset.all()))
    seen = []

    def finish(batch: Any) -> None:
        seen.extend(get_keys(batch))
        six_books.filter(pk__in=get_keys(batch)).update(is_done=True)

    for_each_batch(queryset, finish)

    assert seen == expected


@pytest.fixture
def many_pages(books: Books) -> Any:
    """Return the manager of 1,100 pages of "Emma", which have a composite primary key.

    They have no words yet, and the batches are as large as they can be.
    """
    books.deploy()
    books.insert(id=1, title="Emma")
    fields: list[Any] = [
        ("pk", models.CompositePrimaryKey("volume", "number")),
        ("volume", models.IntegerField()),
        ("number", models.IntegerField()),
        ("words", models.IntegerField(default=0)),
        ("book", models.ForeignKey("shop.Book", models.CASCADE, default=1)),
    ]
    books.add(migrations.CreateModel("Page", fields))
    migrate()
    pages = get_model("Page").objects
    pages.bulk_create(pages.model(volume=key % 3, number=key) for key in range(1100))
    books.monkeypatch.setattr(batches, "SMALLEST_BATCH", 1000)
    return pages


def test_composite_primary_key(many_pages: Any) -> None:
    sizes = []

    for_each_batch(
        many_pages.filter(words=0), lambda batch: sizes.append(batch.update(words=7))
    )

    assert sizes == [1000, 100]
    assert query("SELECT DISTINCT words FROM shop_page") == [(7,)]


def test_batch_of_composite_keys_works_in_nested_subqueries(many_pages: Any) -> None:
    """The join makes ``update()`` put a second subquery around the batch."""

    def finish(batch: Any) -> None:
        pages = many_pages.filter(book__title="Emma", number__in=batch.values("number"))
        pages.update(words=F("words") + 7)

    for_each_batch(many_pages.filter(words=0), finish)

    assert query("SELECT DISTINCT words FROM shop_page") == [(7,)]


@pytest.mark.usefixtures("six_books")
def test_function_may_delete_its_rows(books: Books) -> None:
    """The books refer to a shelf, but deleting them doesn't delete the shelf."""
    prequel = models.ForeignKey("shop.Book", models.PROTECT, null=True)
    books.add(migrations.AlterField("Book", "prequel", prequel))
    migrate()
    execute("INSERT INTO shop_note (book_id) VALUES (5)")
    all_books = get_model("Book").objects.filter(pk__isnull=False)

    for_each_batch(all_books, lambda batch: batch.delete())

    assert column("id") == []
    assert query("SELECT id FROM shop_note") == []


def test_function_may_finish_a_row_by_creating_a_related_one(six_books: Any) -> None:
    """Each of the six books gets one note, which takes it out of the queryset."""

    def add_notes(batch: Any) -> None:
        for book in batch:
            book.note_set.create()

    for_each_batch(six_books.filter(note=None), add_notes)

    assert query("SELECT COUNT(*), COUNT(DISTINCT book_id) FROM shop_note") == [(6, 6)]


def test_batch_keeps_its_filters_and_its_order(six_books: Any) -> None:
    """The six books are on shelf 1, are titled "Emma" and come in batches of four. Once
    they have notes, the batch no longer matches them, so its update() does nothing.
    """
    counts = []

    def finish(batch: Any) -> None:
        counts.extend(batch.order_by().values_list("shelf").annotate(Count("pk")))
        rows = list(batch)
        for book in rows:
            book.note_set.create()
            book.copies += 1
        batch.update(title="Skipped")
        six_books.bulk_update(rows, ["copies"])

    for_each_batch(six_books.filter(note=None), finish)

    assert counts == [(1, 4), (1, 2)]
    assert column("title") == ["Emma"] * 6
    assert column("copies") == [1, 1, 1, 1, 1, 1]


def find_unlocked(batch: Any) -> list[int]:
    """Return the keys of the batch's books that a client could change right now."""
    with other_session() as client:
        rows = client("SELECT id FROM shop_book FOR UPDATE SKIP LOCKED")
    return [key for key in get_keys(batch) if (key,) in rows]


@only_servers
def test_each_batch_is_locked_and_committed_separately(six_books: Any) -> None:
    """The batches are books 1 to 4, then 5 and 6. A client looks on during each one."""
    unlocked, committed = [], []

    def finish(batch: Any) -> None:
        unlocked.append(find_unlocked(batch))
        with other_session() as client:
            committed.append(
                client("SELECT id FROM shop_book WHERE is_done ORDER BY id")
            )
        add_copy_and_mark_done(batch)

    for_each_batch(six_books.filter(is_done=False), finish)

    assert unlocked == [[], []]
    assert committed == [[], [(1,), (2,), (3,), (4,)]]


@only_servers
def test_writes_just_before_the_lock_are_kept(six_books: Any) -> None:
    """Books 1 to 6 start with no copies. A client changes three of them just before the
    first batch is locked.
    """

    def write() -> None:
        with other_session() as client:
            client("UPDATE shop_book SET copies = 10 WHERE id = 1")
            client("UPDATE shop_book SET is_done = TRUE WHERE id = 2")
            client("DELETE FROM shop_book WHERE id = 3")

    with before_statement(SELECT_FOR_UPDATE, write):
        for_each_batch(six_books.filter(is_done=False), add_copy_and_mark_done)

    assert column("id") == [1, 2, 4, 5, 6]
    assert column("copies") == [11, 0, 1, 1, 1]


@only_mysql
def test_write_before_the_lock_is_kept_without_read_committed(
    six_books: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A server with a statement-based binary log needs REPEATABLE READ."""
    backend_class = type(get_backend(connection).rows)
    monkeypatch.setattr(backend_class, "can_use_read_committed", lambda self: False)
    execute("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    if query("SHOW VARIABLES LIKE 'innodb_snapshot_isolation'"):
        execute("SET SESSION innodb_snapshot_isolation = OFF")

    def write() -> None:
        query("SELECT id FROM shop_book")  # The batch's transaction takes its snapshot.
        with other_session() as client:
            client("UPDATE shop_book SET copies = 10 WHERE id = 1")

    with before_statement(SELECT_FOR_UPDATE, write):
        for_each_batch(six_books.filter(is_done=False), add_copy_and_mark_done)

    assert column("copies") == [11, 1, 1, 1, 1, 1]


@only_servers
def test_rows_of_a_parent_model_are_locked_too(books: Books, six_books: Any) -> None:
    """Books 1 to 3 are novels, and all six start with no copies. The loop has to wait
    for a client that's changing book 2.
    """
    link = models.OneToOneField(
        "shop.Book", models.CASCADE, parent_link=True, primary_key=True
    )
    books.add(
        migrations.CreateModel("Novel", [("book_ptr", link)], bases=("shop.book",))
    )
    migrate()
    execute("INSERT INTO shop_novel VALUES (1), (2), (3)")
    unlocked = []

    def finish(batch: Any) -> None:
        unlocked.extend(find_unlocked(batch))
        add_copy_and_mark_done(batch)

    with client_holding_locks("UPDATE shop_book SET copies = 10 WHERE id = 2"):
        for_each_batch(get_model("Novel").objects.filter(is_done=False), finish)

    assert unlocked == []
    assert column("copies") == [1, 11, 1, 0, 0, 0]


# Each row has to leave the queryset.


def test_function_that_would_repeat_is_rolled_back(six_books: Any) -> None:
    """The function adds a copy but never sets is_done, so a rerun would add another."""
    with refused_with("unfinished-row") as raised:
        for_each_batch(
            six_books.filter(is_done=False),
            lambda batch: batch.update(copies=F("copies") + 1),
        )

    assert "Row 1 of shop_book still matches" in str(raised.value)
    assert column("copies") == [0, 0, 0, 0, 0, 0]


def test_skipped_row_in_a_later_batch_can_be_filtered_out(six_books: Any) -> None:
    """Books 1 to 6 start with no copies. Skipping book 6 rolls back its whole batch."""
    calls = []

    def skip_the_last_book(batch: Any) -> None:
        calls.append(get_keys(batch))
        add_copy_and_mark_done(batch.exclude(pk=6))

    with refused_with("unfinished-row") as raised:
        for_each_batch(six_books.filter(is_done=False), skip_the_last_book)

    assert "Row 6 of shop_book still matches" in str(raised.value)
    assert calls == [[1, 2, 3, 4], [5, 6]]
    assert column("copies") == [1, 1, 1, 1, 0, 0]

    for_each_batch(six_books.filter(is_done=False).exclude(pk=6), skip_the_last_book)

    assert column("copies") == [1, 1, 1, 1, 1, 0]


# Errors and retries.


@only_servers
def test_batch_with_a_locked_row_is_retried_in_halves(six_books: Any) -> None:
    """Book 2 stays locked for two attempts, so the first batch shrinks from four books
    to two and then to one. All six start with no copies.
    """
    seen = []

    def finish(batch: Any) -> None:
        seen.append(get_keys(batch))
        add_copy_and_mark_done(batch)

    with client_holding_locks(
        "UPDATE shop_book SET copies = 10 WHERE id = 2", conflicts=2
    ):
        for_each_batch(six_books.filter(is_done=False), finish)

    assert seen == [[1], [2, 3, 4], [5, 6]]
    assert column("copies") == [1, 11, 1, 1, 1, 1]


@only_servers
@pytest.mark.parametrize("caught", [KeyError, Exception])
def test_lock_error_is_retried_even_if_the_function_catches_it(
    six_books: Any, caught: type[Exception]
) -> None:
    """A client locks the shelf and sets its count to 100. The six books must still be
    added to that count, once each.
    """
    shelves = get_model("Shelf").objects

    def count_books(batch: Any) -> None:
        with suppress(caught), transaction.atomic():
            shelf = shelves.select_for_update(nowait=True).get()
            shelf.count += len(batch)
            shelf.save()
        add_copy_and_mark_done(batch)

    with client_holding_locks("UPDATE shop_shelf SET count = 100"):
        for_each_batch(six_books.filter(is_done=False), count_books)

    assert shelves.get().count == 106
    assert column("copies") == [1, 1, 1, 1, 1, 1]


def test_rejected_row_is_named(six_books: Any) -> None:
    """Shelf 99 doesn't exist. The batch is split until book 3 fails on its own, so only
    the books before it get a copy.
    """

    def misplace_a_book(batch: Any) -> None:
        batch.filter(pk=3).update(shelf=99)
        add_copy_and_mark_done(batch)

    with refused_with("rejected-row") as raised:
        for_each_batch(six_books.filter(is_done=False), misplace_a_book)

    assert "Row 3 of shop_book" in str(raised.value)
    assert column("copies") == [1, 1, 0, 0, 0, 0]


def test_other_exception_only_rolls_back_its_own_batch(six_books: Any) -> None:
    """The batches are books 1 to 4, then 5 and 6. All start with no copies."""

    def fail_in_the_second_batch(batch: Any) -> None:
        add_copy_and_mark_done(batch)
        if 5 in get_keys(batch):
            raise LookupError

    with pytest.raises(LookupError):
        for_each_batch(six_books.filter(is_done=False), fail_in_the_second_batch)

    assert column("copies") == [1, 1, 1, 1, 0, 0]
    assert connection.get_autocommit()


def test_caught_error_that_breaks_the_transaction_is_not_silent(six_books: Any) -> None:
    """Shelf 1 already exists, and the error is swallowed without a savepoint."""
    shelves = get_model("Shelf").objects

    def finish(batch: Any) -> None:
        add_copy_and_mark_done(batch)
        with suppress(IntegrityError):
            shelves.create(pk=1)

    with pytest.raises(TransactionManagementError):
        for_each_batch(six_books.filter(is_done=False), finish)

    assert column("copies") == [0, 0, 0, 0, 0, 0]


# Signals and commit hooks.


def test_signals_repeat_on_a_retry_but_commit_hooks_do_not(six_books: Any) -> None:
    """The first batch, books 1 to 4, fails once because shelf 99 doesn't exist. On
    PostgreSQL and SQLite, that only happens when it commits.
    """
    signaled, committed = [], []
    shelf_keys = [99]

    def receiver(instance: Any, **arguments: Any) -> None:
        signaled.append(instance.pk)
        transaction.on_commit(lambda: committed.append(instance.pk))

    def fail_once(batch: Any) -> None:
        add_copy_and_mark_done(batch)
        if shelf_keys:
            six_books.filter(pk=1).update(shelf=shelf_keys.pop())

    post_save.connect(receiver, six_books.model)
    for_each_batch(six_books.filter(is_done=False), fail_once)
    post_save.disconnect(receiver, six_books.model)

    assert signaled == [1, 2, 3, 4, 1, 2, 3, 4, 5, 6]
    assert committed == [1, 2, 3, 4, 5, 6]


def test_database_error_in_a_commit_hook_stops_the_loop(six_books: Any) -> None:
    """Shelf 1 already exists, so the hook fails after books 1 to 4 are committed."""
    shelves = get_model("Shelf").objects

    def finish(batch: Any) -> None:
        add_copy_and_mark_done(batch)
        transaction.on_commit(lambda: shelves.create(pk=1))

    with pytest.raises(IntegrityError):
        for_each_batch(six_books.filter(is_done=False), finish)

    assert column("copies") == [1, 1, 1, 1, 0, 0]


def test_robust_commit_hook_does_not_stop_the_loop(six_books: Any) -> None:
    """Shelf 1 already exists, so the hook fails after each batch."""
    shelves = get_model("Shelf").objects

    def finish(batch: Any) -> None:
        add_copy_and_mark_done(batch)
        transaction.on_commit(lambda: shelves.create(pk=1), robust=True)

    for_each_batch(six_books.filter(is_done=False), finish)

    assert column("copies") == [1, 1, 1, 1, 1, 1]


# The choice of database.


class WritesToOther:
    def db_for_read(self, model: Any, **hints: Any) -> str:
        return "default"

    def db_for_write(self, model: Any, **hints: Any) -> str:
        return "other"


def test_router_chooses_the_database_for_writes(books: Books, settings: Any) -> None:
    """The router sends reads to "default" and writes to "other", and both have the
    draft. The loop changes "other", and reads inside the function go there too.
    """
    books.deploy()
    books.insert(title="draft")
    settings.DATABASE_ROUTERS = [WritesToOther()]
    manager = get_model("Book").objects
    reads = []

    def rename(batch: Any) -> None:
        reads.append(manager.all().db)
        batch.update(title="Emma")

    for_each_batch(manager.filter(title="draft"), rename)

    assert reads == ["other"]
    assert column("title", "other") == ["Emma"]
    assert column("title") == ["draft"]


def test_database_of_the_queryset_beats_the_router(books: Books, settings: Any) -> None:
    books.deploy()
    books.insert(title="draft")
    settings.DATABASE_ROUTERS = [WritesToOther()]
    drafts = get_model("Book").objects.using("default").filter(title="draft")

    for_each_batch(drafts, lambda batch: batch.update(title="Emma"))

    assert column("title") == ["Emma"]
    assert column("title", "other") == ["draft"]


# Refusals that don't need any rows.


def test_unsupported_querysets_are_refused_on_an_empty_table(books: Books) -> None:
    books.deploy()
    manager = get_model("Book").objects
    drafts = manager.filter(title="draft")
    rank = Window(Count("pk"))
    refusals = [
        (manager, "filters out the finished rows"),
        (manager.all(), "filters out the finished rows"),
        (manager.filter(Q()), "filters out the finished rows"),
        (drafts[:5], "a slice"),
        (drafts.order_by("title"), "any other order"),
        (drafts.order_by("-pk"), "any other order"),
        (drafts.order_by("pk").reverse(), "any other order"),
        (drafts.extra(order_by=["title"]), "any other order"),
        (drafts.values("title"), "values()"),
        (drafts.values_list("pk", flat=True), "values_list()"),
        (drafts.union(drafts), "union()"),
        (drafts.annotate(rank=rank), "a window function"),
        (drafts.filter(GreaterThan(rank, 1)), "a window function"),
        (drafts.distinct("title"), "distinct() on fields"),
    ]

    for queryset, phrase in refusals:
        with pytest.raises(ValueError, match="for_each_batch") as raised:
            for_each_batch(queryset, add_copy_and_mark_done)
        assert phrase in str(raised.value)


def test_list_is_refused() -> None:
    rows: Any = []

    with pytest.raises(TypeError, match="needs a queryset, but got 'list'"):
        for_each_batch(rows, add_copy_and_mark_done)


def test_open_transaction_is_refused_on_an_empty_table(books: Books) -> None:
    books.deploy()
    drafts = get_model("Book").objects.filter(title="draft")

    with refused_with("batches-in-transaction"), transaction.atomic():
        for_each_batch(drafts, add_copy_and_mark_done)


def test_transaction_of_a_test_case_is_allowed(six_books: Any) -> None:
    """The six books take two batches, each of which registers a commit hook."""

    def finish(batch: Any) -> None:
        add_copy_and_mark_done(batch)
        transaction.on_commit(print)

    test_case: Any = TestCase
    atomics = test_case._enter_atomics()
    try:
        with TestCase.captureOnCommitCallbacks() as hooks:
            for_each_batch(six_books.filter(is_done=False), finish)

        assert column("copies") == [1, 1, 1, 1, 1, 1]
        assert hooks == [print, print]
    finally:
        test_case._rollback_atomics(atomics)


# Refusals of functions that change which rows later batches select.


@pytest.mark.parametrize("ignore_conflicts", [False, True])
def test_insert_into_the_same_table_is_refused(
    six_books: Any, ignore_conflicts: bool
) -> None:
    """A later batch could pick up the new sequels. The first batch is rolled back, so
    the six books, which start with no copies, don't keep the one that it added.
    """

    def add_sequels(batch: Any) -> None:
        sequels = [six_books.model(title="Sequel", prequel=book) for book in batch]
        six_books.bulk_create(sequels, ignore_conflicts=ignore_conflicts)
        add_copy_and_mark_done(batch)

    with refused_with("dependent-batches") as raised:
        for_each_batch(six_books.filter(is_done=False), add_sequels)

    assert "inserts into shop_book" in str(raised.value)
    assert column("copies") == [0, 0, 0, 0, 0, 0]


def test_insert_is_noticed_if_the_table_name_has_a_space(books: Books) -> None:
    books.deploy(options={"db_table": "old books"})
    manager = get_model("Book").objects
    manager.create(title="draft")

    def replace(batch: Any) -> None:
        batch.delete()
        manager.create(title="Emma")

    with refused_with("dependent-batches"):
        for_each_batch(manager.filter(title="draft"), replace)


def test_write_to_a_joined_table_is_refused(six_books: Any) -> None:
    """All six books are on one shelf. Closing it in the first batch of four would hide
    books 5 and 6.
    """
    shelves = get_model("Shelf").objects

    def close_shelves(batch: Any) -> None:
        add_copy_and_mark_done(batch)
        shelves.update(is_open=False)

    with refused_with("dependent-batches") as raised:
        for_each_batch(six_books.filter(shelf__is_open=True), close_shelves)

    assert "writes to shop_shelf" in str(raised.value)
    assert column("copies") == [0, 0, 0, 0, 0, 0]
    assert shelves.get().is_open

    # As advised, this queryset doesn't depend on the shelves.
    for_each_batch(
        six_books.filter(is_done=False).select_related("shelf"), close_shelves
    )

    assert column("copies") == [1, 1, 1, 1, 1, 1]


def test_write_to_a_table_beyond_a_foreign_key_is_refused(six_books: Any) -> None:
    """All six books are titled "Emma" and share a shelf, so they all match through book
    1's note. Deleting it in the first batch of four would hide books 5 and 6.
    """
    execute("INSERT INTO shop_note (book_id) VALUES (1)")
    notes = get_model("Note").objects

    with refused_with("dependent-batches") as raised:
        for_each_batch(
            six_books.filter(shelf__book__note__book__title="Emma"),
            lambda batch: notes.all().delete(),
        )

    assert "writes to shop_note" in str(raised.value)
    assert notes.count() == 1


def test_write_to_a_table_that_joins_itself_is_refused(six_books: Any) -> None:
    """``book=None`` selects the books that aren't any other's prequel: 1 to 5 of the
    six. Deleting book 1 would make book 6 match too, so a later batch would delete it.
    """
    six_books.filter(pk=1).update(prequel=6)

    with refused_with("dependent-batches"):
        for_each_batch(six_books.filter(book=None), lambda batch: batch.delete())

    assert column("id") == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("field_class", [models.ForeignKey, models.OneToOneField])
@pytest.mark.parametrize("on_delete", [models.CASCADE, models.SET_NULL])
def test_deletion_that_could_reach_a_later_batch_is_refused(
    books: Books, field_class: Any, on_delete: Any
) -> None:
    """Deleting book 1 would delete or change book 2 before the function sees it."""
    books.deploy(prequel=field_class("shop.Book", on_delete, null=True))
    books.insert(id=1, title="draft")
    books.insert(id=2, title="draft", prequel_id=1)
    books.monkeypatch.setattr(loops, "LARGEST_BATCH", 1)
    drafts = get_model("Book").objects.filter(title="draft")

    with refused_with("dependent-batches") as raised:
        for_each_batch(drafts, lambda batch: batch.delete())

    assert "the on_delete of shop.Book.prequel" in str(raised.value)
    assert column("prequel_id") == [None, 1]


@pytest.mark.usefixtures("six_books")
def test_deletion_of_a_shared_related_row_is_refused(books: Books) -> None:
    """All six books are on one shelf. Deleting it in the first batch of four would hide
    books 5 and 6.
    """
    shelf = models.ForeignKey("shop.Shelf", models.SET_NULL, null=True)
    books.add(migrations.AlterField("Book", "shelf", shelf))
    migrate()
    shelves = get_model("Shelf").objects
    shelved_books = get_model("Book").objects.filter(shelf__isnull=False)

    def unshelve(batch: Any) -> None:
        batch.update(shelf=None, copies=F("copies") + 1)

    def delete_shelves(batch: Any) -> None:
        unshelve(batch)
        shelves.all().delete()

    with refused_with("dependent-batches") as raised:
        for_each_batch(shelved_books, delete_shelves)

    assert "deletes from shop_shelf" in str(raised.value)
    assert column("copies") == [0, 0, 0, 0, 0, 0]

    # As advised, this deletes the shelves afterward.
    for_each_batch(shelved_books, unshelve)
    shelves.all().delete()

    assert column("copies") == [1, 1, 1, 1, 1, 1]


@pytest.mark.usefixtures("six_books")
def test_function_may_delete_a_one_to_one_row(books: Books) -> None:
    """Books 1 to 5 of the six are recalled. Deleting one also deletes its recall."""
    book = models.OneToOneField("shop.Book", models.CASCADE, primary_key=True)
    books.add(migrations.CreateModel("Recall", [("book", book)]))
    migrate()
    execute("INSERT INTO shop_recall VALUES (1), (2), (3), (4), (5)")

    def delete_books(batch: Any) -> None:
        for recall in batch:
            recall.book.delete()

    for_each_batch(get_model("Recall").objects.filter(pk__isnull=False), delete_books)

    assert column("id") == [6]


# Subqueries.


def get_keys_of_first(rows: Any, *, each: str) -> Any:
    """Return a subquery for the lowest key with each value of a field."""
    return rows.order_by().values(each).annotate(first=Min("pk")).values("first")


READING_SHELVES: dict[str, Callable[[Any, Any], Q]] = {
    "in": lambda books, shelves: Q(shelf__in=shelves.filter(is_open=True)),
    "in, without a filter": lambda books, shelves: Q(shelf__in=shelves.all()),
    "exists": lambda books, shelves: Q(Exists(shelves.filter(pk=OuterRef("shelf")))),
    "exists, without a filter": lambda books, shelves: Q(Exists(shelves.all())),
    "exact": lambda books, shelves: Q(shelf=Subquery(shelves.values("pk")[:1])),
    "arithmetic": lambda books, shelves: Q(
        copies__lt=Subquery(shelves.values("count")) + 1
    ),
    "list": lambda books, shelves: Q(copies__in=[7, Subquery(shelves.values("count"))]),
    "or": lambda books, shelves: Q(copies=7) | Q(shelf__in=shelves.all()),
    "not": lambda books, shelves: ~Q(shelf__in=shelves.filter(is_open=False)),
    "nested": lambda books, shelves: Q(pk__in=books.filter(shelf__in=shelves.all())),
    "joined in a subquery": lambda books, shelves: Q(
        pk__in=books.filter(shelf__is_open=True)
    ),
    "selected by a subquery": lambda books, shelves: Q(
        copies=books.filter(pk=OuterRef("pk")).values(
            count=Subquery(shelves.values("count"))
        )[:1]
    ),
}


@pytest.mark.parametrize("name", READING_SHELVES)
def test_write_to_a_table_that_a_subquery_reads_is_refused(
    six_books: Any, name: str
) -> None:
    """Each filter selects all six books, depending on the shelf that they share."""
    shelves = six_books.model.shelf.field.related_model.objects
    condition = READING_SHELVES[name](six_books, shelves)

    def close_shelves(batch: Any) -> None:
        add_copy_and_mark_done(batch)
        shelves.update(is_open=False)

    with refused_with("dependent-batches") as raised:
        for_each_batch(six_books.filter(condition, is_done=False), close_shelves)

    assert "writes to shop_shelf" in str(raised.value)
    assert column("copies") == [0, 0, 0, 0, 0, 0]
    assert shelves.get().is_open


def test_subquery_may_read_a_table_that_the_function_leaves_alone(
    six_books: Any,
) -> None:
    open_shelves = get_model("Shelf").objects.filter(is_open=True).values("pk")

    for_each_batch(
        six_books.filter(is_done=False, shelf__in=open_shelves), add_copy_and_mark_done
    )

    assert column("copies") == [1, 1, 1, 1, 1, 1]


def test_write_to_a_table_that_a_filtered_relation_reads_is_refused(
    six_books: Any,
) -> None:
    execute("INSERT INTO shop_note (book_id) SELECT id FROM shop_book")
    shelves = get_model("Shelf").objects
    count = Subquery(shelves.values("count"))
    notes = FilteredRelation("note", condition=Q(note__id__gt=count))

    with refused_with("dependent-batches"):
        for_each_batch(
            six_books.alias(notes=notes).filter(notes__isnull=False),
            lambda batch: shelves.update(count=100),
        )

    assert shelves.get().count == 0


READING_OTHER_BOOKS: dict[str, Callable[[Any], Any]] = {
    "on a shelf without finished books": lambda books: books.exclude(
        shelf__book__is_done=True
    ),
    "first of each title": lambda books: books.filter(
        pk__in=get_keys_of_first(books, each="title")
    ),
    "all but the first of each title": lambda books: books.exclude(
        pk__in=get_keys_of_first(books, each="title")
    ),
    "with an older duplicate": lambda books: books.filter(
        Exists(books.filter(title=OuterRef("title"), pk__lt=OuterRef("pk")))
    ),
    "without a sequel": lambda books: books.exclude(
        Exists(books.filter(prequel=OuterRef("pk")))
    ),
    "not a prequel": lambda books: books.exclude(
        pk__in=books.filter(prequel__isnull=False).values("prequel")
    ),
    "itself or a finished book": lambda books: books.filter(
        Exists(books.filter(Q(pk=OuterRef("pk")) | Q(is_done=True)))
    ),
    "ranked": lambda books: books.filter(
        pk__in=books.alias(rank=Window(RowNumber(), order_by="pk")).filter(rank__lte=5)
    ),
    "union": lambda books: books.filter(
        pk__in=books.order_by()
        .filter(is_done=False)
        .values("pk")
        .union(books.order_by().values("prequel"))
    ),
}


@pytest.mark.parametrize("name", READING_OTHER_BOOKS)
def test_write_is_refused_if_a_subquery_reads_other_rows_of_the_table(
    six_books: Any, name: str
) -> None:
    """Whether each of the six books is selected depends on the other five."""
    queryset = READING_OTHER_BOOKS[name](six_books).filter(is_done=False)

    with refused_with("dependent-batches") as raised:
        for_each_batch(queryset, add_copy_and_mark_done)

    assert "writes to shop_book" in str(raised.value)
    assert column("copies") == [0, 0, 0, 0, 0, 0]


@only_postgresql
@pytest.mark.parametrize(
    "pick_one",
    [lambda books: books[:1], lambda books: books.order_by("title").distinct("title")],
    ids=["slice", "distinct"],
)
def test_write_is_refused_if_a_subquery_picks_among_the_rows(
    six_books: Any, pick_one: Callable[[Any], Any]
) -> None:
    """Once that book is finished, the subquery would pick another one."""
    one_book = pick_one(six_books.filter(is_done=False))

    with refused_with("dependent-batches"):
        for_each_batch(six_books.filter(pk__in=one_book), add_copy_and_mark_done)

    assert column("copies") == [0, 0, 0, 0, 0, 0]


WITHOUT_NOTES: dict[str, Callable[[Any, Any], Any]] = {
    "exists": lambda books, notes: books.exclude(
        Exists(notes.filter(book=OuterRef("pk")))
    ),
    "in": lambda books, notes: books.exclude(pk__in=notes.values("book")),
    "in a Subquery": lambda books, notes: books.exclude(
        pk__in=Subquery(notes.values("book"))
    ),
    "exclude": lambda books, notes: books.exclude(note__id__gt=0),
    "exclude with an outer join": lambda books, notes: books.exclude(
        note__isnull=False
    ),
    "annotation": lambda books, notes: books.annotate(
        first_note=Subquery(notes.filter(book=OuterRef("pk")).values("pk")[:1])
    ).filter(first_note=None),
    "the book itself": lambda books, notes: books.filter(
        pk__in=books.filter(note=None)
    ),
    "nested": lambda books, notes: books.filter(
        pk__in=books.exclude(Exists(notes.filter(book=OuterRef("pk"))))
    ),
    "or": lambda books, notes: (
        books.filter(copies=7) | books.exclude(pk__in=notes.values("book"))
    ),
    "raw SQL": lambda books, notes: books.extra(where=["copies = 0"]),
    "joined back to the book": lambda books, notes: books.exclude(
        pk__in=notes.filter(book__title="Emma").values("book")
    ),
}


@pytest.mark.parametrize("name", WITHOUT_NOTES)
def test_subquery_may_read_each_row_and_its_own_related_rows(
    six_books: Any, name: str
) -> None:
    """Each queryset selects the six books until they have a note and a copy."""
    queryset = WITHOUT_NOTES[name](six_books, get_model("Note").objects)

    def add_note_and_copy(batch: Any) -> None:
        for book in batch:
            book.note_set.create()
            book.copies += 1
            book.save()

    for_each_batch(queryset, add_note_and_copy)

    assert column("copies") == [1, 1, 1, 1, 1, 1]
    assert query("SELECT COUNT(*), COUNT(DISTINCT book_id) FROM shop_note") == [(6, 6)]


@pytest.mark.parametrize(
    "has_replies",
    [
        lambda replies: Exists(replies.filter(note__book=OuterRef("pk"))),
        lambda replies: Q(pk__in=replies.values("note__book")),
    ],
    ids=["exists", "in"],
)
@pytest.mark.usefixtures("six_books")
def test_subquery_may_start_from_rows_that_belong_to_a_related_row(
    books: Books, has_replies: Callable[[Any], Any]
) -> None:
    """Each reply belongs to one note, and so to one book."""
    note = models.ForeignKey("shop.Note", models.CASCADE)
    key = models.AutoField(primary_key=True)
    books.add(migrations.CreateModel("Reply", [("id", key), ("note", note)]))
    migrate()
    execute("INSERT INTO shop_note (book_id) SELECT id FROM shop_book")
    execute("INSERT INTO shop_reply (note_id) SELECT id FROM shop_note")
    replies = get_model("Reply").objects

    def delete_replies(batch: Any) -> None:
        for book in batch:
            replies.filter(note__book=book.pk).delete()

    queryset = get_model("Book").objects.filter(has_replies(replies))
    for_each_batch(queryset, delete_replies)

    assert not replies.exists()


def test_subquery_may_read_the_links_of_each_row(books: Books, six_books: Any) -> None:
    """Django writes ``exclude()`` across a many-to-many field as a subquery."""
    displays: Any = models.ManyToManyField("shop.Shelf", related_name="displayed")
    books.add(migrations.AddField("Book", "displays", displays))
    migrate()

    def display(batch: Any) -> None:
        for book in batch:
            book.displays.add(1)

    for_each_batch(get_model("Book").objects.exclude(displays__is_open=True), display)

    assert query("SELECT COUNT(*) FROM shop_book_displays") == [(6,)]


def test_write_is_refused_if_a_column_that_is_not_unique_matches_related_rows(
    six_books: Any,
) -> None:
    """All six books have 0 copies, so they all depend on the same shelf's count."""
    shelves = get_model("Shelf").objects

    with refused_with("dependent-batches"):
        for_each_batch(
            six_books.filter(copies__in=shelves.values("count")),
            lambda batch: shelves.update(count=100),
        )

    assert shelves.get().count == 0


@pytest.mark.parametrize(
    "without_sequels",
    [
        lambda novels: novels.filter(book=None),
        lambda novels: novels.exclude(book__title="Emma"),
    ],
    ids=["join", "subquery"],
)
@pytest.mark.usefixtures("six_books")
def test_write_is_refused_if_the_filter_reads_other_rows_of_a_parent_model(
    books: Books, without_sequels: Callable[[Any], Any]
) -> None:
    """All six books are novels, and book 1 is the sequel of book 6. Clearing that in
    the first batch would make book 6 match too.
    """
    link = models.OneToOneField(
        "shop.Book", models.CASCADE, parent_link=True, primary_key=True
    )
    books.add(
        migrations.CreateModel("Novel", [("book_ptr", link)], bases=("shop.book",))
    )
    migrate()
    execute("INSERT INTO shop_novel SELECT id FROM shop_book")
    execute("UPDATE shop_book SET prequel_id = 6 WHERE id = 1")
    novels = without_sequels(get_model("Novel").objects).filter(is_done=False)

    def clear_prequels(batch: Any) -> None:
        for novel in batch:
            novel.prequel = None
            novel.is_done = True
            novel.save()

    with refused_with("dependent-batches"):
        for_each_batch(novels, clear_prequels)

    assert column("prequel_id") == [6, None, None, None, None, None]


@pytest.mark.usefixtures("six_books")
def test_write_is_refused_if_related_rows_inherit_from_the_same_model(
    books: Books,
) -> None:
    """Book 1 is a review of book 6, so finishing it would hide book 6."""
    link = models.OneToOneField(
        "shop.Book", models.CASCADE, parent_link=True, primary_key=True
    )
    subject = models.ForeignKey("shop.Book", models.CASCADE, related_name="reviews")
    fields: list[Any] = [("book_ptr", link), ("subject", subject)]
    books.add(migrations.CreateModel("Review", fields, bases=("shop.book",)))
    migrate()
    execute("INSERT INTO shop_review (book_ptr_id, subject_id) VALUES (1, 6), (2, 1)")
    reviewed = get_model("Book").objects.filter(is_done=False, reviews__is_done=False)

    with refused_with("dependent-batches"):
        for_each_batch(reviewed, add_copy_and_mark_done)

    assert column("copies") == [0, 0, 0, 0, 0, 0]


def test_duplicates_can_be_deleted_as_advised(books: Books) -> None:
    books.deploy("'Emma'", "'Emma'", "'Ulysses'", "'Emma'", "'Ulysses'")
    books.monkeypatch.setattr(loops, "LARGEST_BATCH", 2)
    manager = get_model("Book").objects
    duplicates = manager.exclude(pk__in=get_keys_of_first(manager, each="title"))

    with refused_with("dependent-batches") as raised:
        for_each_batch(duplicates, lambda batch: batch.delete())

    advice = " ".join(str(raised.value).split())
    assert 'keys = list(duplicates.values_list("pk", flat=True))' in advice
    assert column("id") == [1, 2, 3, 4, 5]

    keys = list(duplicates.values_list("pk", flat=True))
    for_each_batch(manager.filter(pk__in=keys), lambda batch: batch.delete())

    assert column("id") == [1, 3]


@pytest.mark.parametrize(
    ("read", "expected"),
    [
        (
            lambda batch: batch.values_list("shelf").annotate(Count("pk")),
            [[(1, 4)], [(1, 2)]],
        ),
        (
            lambda batch: batch.values_list(F("copies") + 7).annotate(Count("pk")),
            [[(7, 4)], [(7, 2)]],
        ),
        (lambda batch: batch.values_list("title").distinct(), [[("Emma",)]] * 2),
        (lambda batch: [batch.values("title").distinct().count()], [[1], [1]]),
        (
            lambda batch: [batch.values_list("title").distinct().last()],
            [[("Emma",)]] * 2,
        ),
    ],
)
def test_batch_is_grouped_without_its_order(
    six_books: Any, read: Callable[[Any], Any], expected: list[Any]
) -> None:
    groups = []

    def read_and_finish(batch: Any) -> None:
        groups.append(list(read(batch)))
        batch.update(is_done=True)

    for_each_batch(six_books.filter(is_done=False), read_and_finish)

    assert groups == expected


def test_annotated_batch_keeps_its_order(six_books: Any) -> None:
    keys = []

    def read_and_finish(batch: Any) -> None:
        annotated = batch.annotate(notes=Count("note")).distinct()
        keys.append(get_keys(annotated.reverse()))
        batch.update(is_done=True)

    for_each_batch(six_books.filter(is_done=False), read_and_finish)

    assert keys == [[4, 3, 2, 1], [6, 5]]
