"""Inside a batch, a query without ``using()`` reads where Django would write.

Both databases have the same two books on one shelf, and the shelf's name says which
database it's in. There's no alias called "replica", so a read that's sent there fails.
"""

from functools import partial
from typing import Any

import pytest
from django.db import connections, migrations, models
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.loader import MigrationLoader

from syzygy.operations import Backfill, for_each_batch
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.sql import column, execute


@pytest.fixture(autouse=True)
def shelved_books(books: Books) -> None:
    key = models.IntegerField(primary_key=True)
    books.deploy(note=char(null=True))
    books.add(
        migrations.CreateModel("Shelf", [("id", key), ("name", char())]),
        migrations.AddField(
            "Book", "shelf", models.ForeignKey("shop.Shelf", models.CASCADE, null=True)
        ),
    )
    for alias in ["default", "other"]:
        migrate("--database", alias)
        execute(f"INSERT INTO shop_shelf (id, name) VALUES (1, '{alias}')", alias)
    books.insert(title="Emma", shelf_id=1)
    books.insert(title="Persuasion", shelf_id=1)


class Router:
    """Route the shop's models to an alias, or raise an error if given one instead.

    ``reads`` and ``writes`` are keyed by lowercase model name.
    """

    def __init__(self, reads: dict[str, Any], writes: dict[str, Any]) -> None:
        self.db_for_read = partial(self.choose, reads)
        self.db_for_write = partial(self.choose, writes)

    def choose(self, answers: dict[str, Any], model: Any, **hints: Any) -> Any:
        answer = answers.get(model._meta.model_name)
        if isinstance(answer, Exception):
            raise answer
        return answer


def everything(answer: object) -> dict[str, Any]:
    return {"book": answer, "shelf": answer}


def get_shelves(book: Any) -> Any:
    return book._meta.apps.get_model("shop", "Shelf").objects


def follow_key(book: Any) -> Any:
    return book.shelf.name


def query_shelf(book: Any) -> Any:
    return get_shelves(book).get().name


def query_default_shelf(book: Any) -> Any:
    return get_shelves(book).using("default").get().name


def follow_key_of_unsaved_book(book: Any) -> Any:
    return type(book)(shelf_id=1).shelf.name


def follow_key_of_book_in_other(book: Any) -> Any:
    return type(book).objects.using("other").get(pk=book.pk).shelf.name


def follow_key_of_written_book(book: Any) -> Any:
    written, _ = type(book).objects.get_or_create(pk=book.pk)
    return written.shelf.name


def name_database_of_shelf(book: Any) -> Any:
    return book.shelf._state.db


def note_both_reads(batch: Any) -> None:
    """Note the shelf that a book's key leads to, and the one that a query finds."""
    for book in batch:
        batch.filter(pk=book.pk).update(note=f"{follow_key(book)} {query_shelf(book)}")


def loop_over_migrated_database(apps: Any, schema_editor: Any) -> None:
    books = apps.get_model("shop", "Book").objects.using(schema_editor.connection.alias)
    for_each_batch(books.filter(note=None), note_both_reads)


def loop_over_other(apps: Any, schema_editor: Any = None) -> None:
    books = apps.get_model("shop", "Book").objects.using("other")
    for_each_batch(books.filter(note=None), note_both_reads)


# Reads that belong to another database.


def test_row_from_another_database_keeps_its_relations(books: Books) -> None:
    books.add(
        Backfill("Book", "note", from_row=follow_key_of_book_in_other), atomic=False
    )

    migrate()

    assert column("note") == ["other", "other"]


@pytest.mark.parametrize("read", [follow_key, query_shelf, name_database_of_shelf])
def test_model_is_read_where_a_router_keeps_it(
    books: Books, settings: Any, read: Any
) -> None:
    """The second book's shelf is prefetched, and has to remember its database too."""
    settings.DATABASE_ROUTERS = [Router({"shelf": "other"}, {"shelf": "other"})]
    books.add(Backfill("Book", "note", from_row=read), atomic=False)

    migrate()

    assert column("note") == ["other", "other"]


def test_shared_model_is_read_from_the_default_database(
    books: Books, settings: Any
) -> None:
    places = {"book": "other", "shelf": "default"}
    settings.DATABASE_ROUTERS = [Router(places, places)]
    books.add(migrations.RunPython(loop_over_migrated_database), atomic=False)

    migrate("--database", "other")

    assert column("note", "other") == ["default default", "default default"]


def test_loop_over_another_database_only_affects_its_own_rows(books: Books) -> None:
    books.add(migrations.RunPython(loop_over_other), atomic=False)

    migrate()

    assert column("note", "other") == ["other default", "other default"]


def test_loop_outside_a_migration_only_affects_its_own_rows() -> None:
    loop_over_other(MigrationLoader(None).project_state().apps)

    assert column("note", "other") == ["other default", "other default"]


# Replicas.


@pytest.mark.parametrize(
    "writes", [everything("default"), {}], ids=["primary", "no-answer"]
)
def test_reads_avoid_a_replica(books: Books, settings: Any, writes: Any) -> None:
    settings.DATABASE_ROUTERS = [Router(everything("replica"), writes)]
    books.add(migrations.RunPython(loop_over_migrated_database), atomic=False)

    migrate()

    assert column("note") == ["default default", "default default"]


def test_reads_avoid_the_replica_of_another_database(
    books: Books, settings: Any
) -> None:
    settings.DATABASE_ROUTERS = [Router({"shelf": "replica"}, {"shelf": "other"})]
    books.add(migrations.RunPython(loop_over_migrated_database), atomic=False)

    migrate()

    assert column("note") == ["other other", "other other"]


def test_relations_of_a_written_row_avoid_a_replica(
    books: Books, settings: Any
) -> None:
    """``get_or_create()`` uses the primary, which isn't the alias being migrated."""
    settings.DATABASE_ROUTERS = [Router(everything("replica"), everything("default"))]
    books.add(
        Backfill("Book", "note", from_row=follow_key_of_written_book), atomic=False
    )

    migrate("--database", "other")

    assert column("note", "other") == ["default", "default"]


class ShelvesOnlyInOther:
    def db_for_read(self, model: Any, **hints: Any) -> str | None:
        return "other" if model._meta.model_name == "shelf" else None

    def allow_migrate(
        self, db: str, app_label: str, model_name: str = "", **hints: Any
    ) -> bool:
        return model_name != "shelf" or db == "other"


def test_model_that_is_not_migrated_here_is_left_to_the_routers(
    books: Books, settings: Any
) -> None:
    settings.DATABASE_ROUTERS = [ShelvesOnlyInOther()]
    books.add(migrations.RunPython(loop_over_migrated_database), atomic=False)

    migrate()

    assert column("note") == ["other other", "other other"]


# The database that's named by --database.


@pytest.mark.parametrize("read", [follow_key, query_shelf, follow_key_of_unsaved_book])
@pytest.mark.parametrize(
    "answer",
    [None, "default", "primary", LookupError("No tenant is active.")],
    ids=["no-answer", "default", "another-alias", "error"],
)
def test_backfill_reads_the_migrated_database(
    books: Books, settings: Any, answer: object, read: Any
) -> None:
    settings.DATABASE_ROUTERS = [Router(everything(answer), everything(answer))]
    books.add(Backfill("Book", "note", from_row=read), atomic=False)

    migrate("--database", "other")

    assert column("note", "other") == ["other", "other"]


def test_loop_reads_the_migrated_database(books: Books, settings: Any) -> None:
    settings.DATABASE_ROUTERS = [Router(everything("replica"), everything("default"))]
    books.add(migrations.RunPython(loop_over_migrated_database), atomic=False)

    migrate("--database", "other")

    assert column("note", "other") == ["other other", "other other"]


# Routers that run queries or raise errors.


class LooksUpTheDatabaseOfBooks:
    def db_for_write(self, model: Any, **hints: Any) -> Any:
        if model._meta.model_name == "book":
            return get_shelves(model).get().name
        return None


def test_router_may_run_a_query(books: Books, settings: Any) -> None:
    settings.DATABASE_ROUTERS = [LooksUpTheDatabaseOfBooks()]
    books.add(
        Backfill("Book", "note", from_row=follow_key_of_written_book), atomic=False
    )

    migrate()

    assert column("note") == ["default", "default"]


def test_read_only_model_is_read_where_its_router_says(
    books: Books, settings: Any
) -> None:
    read_only = Exception("Shelves are read-only.")
    settings.DATABASE_ROUTERS = [Router({"shelf": "other"}, {"shelf": read_only})]
    books.add(migrations.RunPython(loop_over_migrated_database), atomic=False)

    migrate()

    assert column("note") == ["other other", "other other"]


def test_routers_error_is_raised_if_the_database_would_be_a_guess(
    books: Books, settings: Any
) -> None:
    """The loop's database isn't being migrated, so a plain query may mean either."""
    error = LookupError("No tenant is active.")
    settings.DATABASE_ROUTERS = [Router(everything(error), everything(error))]
    books.add(migrations.RunPython(loop_over_other), atomic=False)

    with pytest.raises(LookupError, match="No tenant is active"):
        migrate()

    assert column("note", "other") == [None, None]


# Models that a router keeps read-only.


@pytest.mark.parametrize("read", [follow_key, query_shelf])
def test_read_only_model_is_not_read_from_a_replica(
    books: Books, settings: Any, read: Any
) -> None:
    writes = {"book": "default", "shelf": Exception("Shelves are read-only.")}
    settings.DATABASE_ROUTERS = [Router(everything("replica"), writes)]
    books.add(Backfill("Book", "note", from_row=read), atomic=False)

    migrate()

    assert column("note") == ["default", "default"]


@pytest.mark.parametrize("reads", [{}, everything("replica")], ids=["none", "replica"])
@pytest.mark.parametrize("model_name", ["book", "shelf"])
def test_read_only_model_follows_the_migrated_database(
    books: Books, settings: Any, model_name: str, reads: Any
) -> None:
    settings.DATABASE_ROUTERS = [Router(reads, {model_name: Exception("Read-only.")})]
    books.add(migrations.RunPython(loop_over_migrated_database), atomic=False)

    migrate("--database", "other")

    assert column("note", "other") == ["other other", "other other"]


def test_read_only_model_is_read_from_the_primary_of_a_mirror(
    books: Books, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_only = Exception("Shelves are read-only.")
    settings.DATABASE_ROUTERS = [Router({"shelf": "other"}, {"shelf": read_only})]
    monkeypatch.setitem(connections.settings["other"]["TEST"], "MIRROR", "default")
    books.add(migrations.RunPython(loop_over_migrated_database), atomic=False)

    migrate()

    assert column("note") == ["default default", "default default"]


def test_model_is_read_where_it_is_written_even_if_tests_mirror_that_database(
    books: Books, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another system owns the shelves, so no database migrates them."""
    router: Any = Router({"shelf": "other"}, {"shelf": "other"})
    router.allow_migrate = lambda *args, model_name="", **hints: model_name != "shelf"
    settings.DATABASE_ROUTERS = [router]
    monkeypatch.setitem(connections.settings["other"]["TEST"], "MIRROR", "default")
    books.add(migrations.RunPython(loop_over_migrated_database), atomic=False)

    migrate()

    assert column("note") == ["other other", "other other"]


def test_read_only_model_that_may_be_on_a_second_replica_is_refused(
    books: Books, settings: Any
) -> None:
    """A router that picks a replica at random can answer like this."""
    reads = {"book": "replica", "shelf": "other"}
    settings.DATABASE_ROUTERS = [Router(reads, {"shelf": Exception("Read-only.")})]
    books.add(Backfill("Book", "note", from_row=query_shelf), atomic=False)

    with refused_with("unknown-primary"):
        migrate()
    assert column("note") == [None, None]

    books.correct(Backfill("Book", "note", from_row=query_default_shelf), atomic=False)
    migrate()
    assert column("note") == ["default", "default"]


def test_batch_of_a_read_only_model_leaves_other_models_in_their_database(
    books: Books, settings: Any
) -> None:
    writes = {"book": Exception("Books are read-only."), "shelf": "other"}
    settings.DATABASE_ROUTERS = [Router({"shelf": "replica"}, writes)]
    books.add(migrations.RunPython(loop_over_migrated_database), atomic=False)

    migrate()

    assert column("note") == ["other other", "other other"]


def test_model_that_is_not_migrated_here_is_not_read_from_a_replica(
    books: Books, settings: Any
) -> None:
    shelves = Router({"shelf": "replica"}, {"shelf": "other"})
    settings.DATABASE_ROUTERS = [shelves, ShelvesOnlyInOther()]
    books.add(migrations.RunPython(loop_over_migrated_database), atomic=False)

    migrate()

    assert column("note") == ["other other", "other other"]


# Django's own executor.


def test_loop_reads_the_database_of_djangos_executor(books: Books) -> None:
    books.add(migrations.RunPython(loop_over_migrated_database), atomic=False)

    MigrationExecutor(connections["other"]).migrate([("shop", "0003_step")])

    assert column("note", "other") == ["other other", "other other"]


def test_loop_over_another_database_than_the_executors_only_affects_its_own_rows(
    books: Books,
) -> None:
    books.add(migrations.RunPython(loop_over_other), atomic=False)

    MigrationExecutor(connections["default"]).migrate([("shop", "0003_step")])

    assert column("note", "other") == ["other default", "other default"]
