"""A deployment is refused if Django would skip the rest of a squashed migration."""

from django.db import migrations
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.commands import migrate, roll_out, run
from tests.support.diagnostics import refused_with
from tests.support.rollbacks import old_release, without
from tests.support.sql import applied, column, execute, run_advised_sql

ADD_NULLABLE_PAGES = migrations.AddField("Book", "pages", IntegerField(null=True))
ORIGINALS = "shop.0001_step", "shop.0002_pages"


def squash_deployed_with_pending(books: Books) -> None:
    """Deploy 0001 with one row, and squash it with a 0002 that adds "pages"."""
    books.deploy("'Emma'")
    books.add(ADD_NULLABLE_PAGES, name="pages")
    run("squashmigrations", "shop", "0002", "--noinput", "--squashed-name=all")


def test_deployment_is_refused_until_the_files_are_restored(books: Books) -> None:
    squash_deployed_with_pending(books)

    with without(books, *ORIGINALS):
        with refused_with("half-applied-squash") as error:
            migrate("--pre-deploy")
        # The refusal doesn't count as a deployment that a rerun could repeat.
        with refused_with("half-applied-squash"):
            migrate("--pre-deploy")
        with refused_with("half-applied-squash"):
            migrate("--pre-deploy", "--plan")
        assert "shop.0002_pages would never run" in run("check_migrations", status=1)
    assert "Restore the deleted files" in str(error.value)
    assert applied() == ["0001"]

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('Old')")
    execute("INSERT INTO shop_book (title, pages) VALUES ('New', 3)")
    migrate()

    assert column("pages") == [None, None, 3]


def test_advised_sql_records_a_change_made_by_hand(books: Books) -> None:
    squash_deployed_with_pending(books)
    execute("ALTER TABLE shop_book ADD COLUMN pages integer")

    with without(books, *ORIGINALS):
        with refused_with("half-applied-squash") as error:
            migrate("--pre-deploy")
        run_advised_sql(str(error.value))

        roll_out()
        run("check_migrations")


def test_deployed_squash_needs_no_files(books: Books) -> None:
    squash_deployed_with_pending(books)
    roll_out()

    with without(books, *ORIGINALS):
        roll_out()
        run("check_migrations")


def test_new_database_needs_no_files(books: Books) -> None:
    squash_deployed_with_pending(books)
    migrate("shop", "zero")

    with without(books, *ORIGINALS):
        run("check_migrations")
        roll_out()

    assert "pages" in books.column_names()


def test_other_commands_are_not_refused(books: Books) -> None:
    squash_deployed_with_pending(books)
    page = migrations.CreateModel("Page", [("id", IntegerField(primary_key=True))])
    books.project.add("press", "0001_page", [page])

    with without(books, *ORIGINALS):
        migrate("--pre-deploy", "press")
        migrate()


def test_rollback_is_not_refused(books: Books) -> None:
    squash_deployed_with_pending(books)
    release = old_release()

    with without(books, "shop.0002_pages"):
        migrate("--pre-deploy", "--rollback-to", release)
        migrate("--pre-deploy", "shop", "zero")


def test_restart_of_a_deployed_release_is_not_refused(books: Books) -> None:
    """The release went out with a plain ``migrate``, and its pods run --pre-deploy."""
    squash_deployed_with_pending(books)
    page = migrations.CreateModel("Page", [("id", IntegerField(primary_key=True))])
    books.project.add("press", "0001_page", [page])

    with without(books, *ORIGINALS):
        migrate()
        migrate("--pre-deploy")

        # The next release is refused, which doesn't affect this one.
        addition = migrations.AddField("Page", "size", IntegerField(null=True))
        books.project.add("press", "0002_size", [addition])
        with refused_with("half-applied-squash"):
            migrate("--pre-deploy")
        with without(books, "press.0002_size"):
            migrate("--pre-deploy")


def test_release_older_than_the_database_is_not_refused(books: Books) -> None:
    """The journal has no record of the old release, but a newer one is deployed."""
    squash_deployed_with_pending(books)
    page = migrations.CreateModel("Page", [("id", IntegerField(primary_key=True))])
    books.project.add("press", "0001_page", [page])

    with without(books, *ORIGINALS):
        migrate()
        with without(books, "press.0001_page"):
            migrate("--pre-deploy")
