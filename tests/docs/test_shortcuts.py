"""Check what ``docs/pipelines.rst`` says about entry points and skipped commands."""

from typing import Any

import pytest
from django.db import DatabaseError, IntegrityError, migrations, models

from syzygy.operations import Backfill, RequiredStop
from tests.support.books import Books
from tests.support.commands import migrate, read_status, run
from tests.support.diagnostics import refused_with
from tests.support.sql import applied, column, execute


def add_blurb_and_remove_pages(books: Books) -> str:
    """Write the new release's migrations and return the old release's fingerprint."""
    fingerprint = read_status()["release"]["fingerprint"]
    blurb = models.CharField(max_length=20, default="")
    books.add(migrations.AddField("Book", "blurb", blurb), name="blurb")
    books.add(migrations.RemoveField("Book", "pages"), name="remove_pages")
    return str(fingerprint)


def pre_deploy_only(books: Books, operation: Any, **attributes: Any) -> None:
    """Ship a release with one migration, but never run the second command."""
    books.add(operation, **attributes)
    migrate("--pre-deploy")


def read_totals(apps: Any, schema_editor: Any) -> None:
    list(apps.get_model("shop", "Book").objects.values("total"))


# A plain "migrate" in the entry point.


def test_plain_migrate_only_suits_the_new_release(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0, db_index=True))
    books.insert(title="Emma", pages=474)
    add_blurb_and_remove_pages(books)

    migrate()

    books.assert_same_as_django()
    execute("INSERT INTO shop_book (title, blurb) VALUES ('New', 'Good')")
    with pytest.raises(DatabaseError, match="pages"):
        execute("INSERT INTO shop_book (title, pages) VALUES ('Old', 7)")


def test_old_image_starts_without_a_rollback_but_its_queries_fail(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0, db_index=True))
    books.insert(title="Emma", pages=474)
    add_blurb_and_remove_pages(books)
    migrate()
    books.delete("0002_blurb", "0003_remove_pages")

    migrate()

    with pytest.raises(DatabaseError, match="pages"):
        execute("INSERT INTO shop_book (title, pages) VALUES ('Old', 7)")


def test_one_rollback_command_is_enough_while_both_releases_are_stopped(
    books: Books,
) -> None:
    books.deploy(pages=models.IntegerField(default=0, db_index=True))
    books.insert(title="Emma", pages=474)
    old_release = add_blurb_and_remove_pages(books)
    migrate()

    migrate("--rollback-to", old_release)
    books.delete("0002_blurb", "0003_remove_pages")
    migrate()
    execute("INSERT INTO shop_book (title, pages) VALUES ('Old', 7)")

    assert column("pages") == [0, 7]  # The dropped column came back with its default.


# "migrate --pre-deploy" in the entry point.


def test_both_releases_work_while_new_containers_start(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0, db_index=True))
    books.insert(title="Emma", pages=474)
    add_blurb_and_remove_pages(books)

    for _ in range(2):
        migrate("--pre-deploy")
        execute("INSERT INTO shop_book (title, pages) VALUES ('Old', 7)")
        execute("INSERT INTO shop_book (title, blurb) VALUES ('New', 'Good')")

    assert column("title") == ["Emma", "Old", "New", "Old", "New"]


def test_second_command_can_wait_until_the_next_deployment(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0, db_index=True))
    books.insert(title="Emma", pages=474)
    add_blurb_and_remove_pages(books)

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, blurb) VALUES ('New', 'Good')")

    migrate()
    books.add(migrations.AddField("Book", "year", models.IntegerField(default=1815)))
    output = migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, blurb) VALUES ('New', 'Good')")

    assert "earlier deployment" not in output
    assert books.column_names() == {"id", "title", "blurb", "year"}
    assert column("title") == ["Emma", "New", "New"]


def test_timer_breaks_an_old_release_that_is_still_live(books: Books) -> None:
    """A timer runs the second command without checking that the rollout is over."""
    books.deploy(pages=models.IntegerField(default=0, db_index=True))
    books.insert(title="Emma", pages=474)
    add_blurb_and_remove_pages(books)

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('Old', 7)")

    migrate()

    with pytest.raises(DatabaseError, match="pages"):
        execute("INSERT INTO shop_book (title, pages) VALUES ('Old', 7)")


def test_entry_point_cancels_the_rollback_before_its_second_command(
    books: Books,
) -> None:
    """A container of the new release restarts and runs ``migrate --pre-deploy``."""
    books.deploy(pages=models.IntegerField(default=0, db_index=True))
    books.insert(title="Emma", pages=474)
    old_release = add_blurb_and_remove_pages(books)
    migrate()
    migrate("--pre-deploy", "--rollback-to", old_release)

    assert "canceled an unfinished rollback" in migrate("--pre-deploy")
    with refused_with("stale-rollback"):
        migrate("--rollback-to", old_release)


# No second command.


def test_post_deploy_work_piles_up(books: Books) -> None:
    """Three releases each write a migration and only run ``migrate --pre-deploy``.

    All three stay pending: "pages" remains, titles can repeat, and "total" is empty.
    """
    books.deploy(
        pages=models.IntegerField(default=0), total=models.IntegerField(null=True)
    )
    books.insert(title="Emma", pages=474)
    unique_title = models.UniqueConstraint(fields=["title"], name="unique_title")
    pre_deploy_only(books, migrations.RemoveField("Book", "pages"))
    pre_deploy_only(books, migrations.AddConstraint("Book", unique_title))
    pre_deploy_only(
        books, Backfill("Book", "total", models.Value(1)), name="fill", atomic=False
    )

    execute("INSERT INTO shop_book (title) VALUES ('Emma')")

    assert column("title") == ["Emma", "Emma"]
    assert column("pages")[0] == 474
    assert column("total") == [None, None]
    run("migrate", "--check", status=1)


@pytest.mark.parametrize(
    ("operation", "code"),
    [
        (RequiredStop(), "ambiguous-plan"),
        (migrations.RunPython(read_totals), "ambiguous-plan"),
        (
            migrations.AddField("Book", "pages", models.TextField(null=True)),
            "replace-field",
        ),
    ],
    ids=["required stop", "RunPython", "reused name"],
)
def test_later_release_is_refused_until_the_live_one_catches_up(
    books: Books, operation: Any, code: str
) -> None:
    """Three releases only ran ``migrate --pre-deploy``, and the fourth needs the rest.

    It's accepted once ``migrate`` has been run from the third release's code.
    """
    books.deploy(
        pages=models.IntegerField(default=0), total=models.IntegerField(null=True)
    )
    books.insert(title="Emma", pages=474)
    unique_title = models.UniqueConstraint(fields=["title"], name="unique_title")
    pre_deploy_only(books, migrations.RemoveField("Book", "pages"))
    pre_deploy_only(books, migrations.AddConstraint("Book", unique_title))
    pre_deploy_only(
        books, Backfill("Book", "total", models.Value(1)), name="fill", atomic=False
    )

    books.add(operation, name="later")
    with refused_with(code):
        migrate("--pre-deploy")

    books.delete("0005_later")
    migrate()
    books.add(operation, name="later")
    migrate("--pre-deploy")

    assert applied() == ["0001", "0002", "0003", "0004", "0005"]


def test_one_migrate_catches_up_once_the_duplicate_is_gone(books: Books) -> None:
    """Three releases each write a migration and only run ``migrate --pre-deploy``.

    A second "Emma" then makes the postponed unique constraint fail until it's deleted.
    """
    books.deploy(
        pages=models.IntegerField(default=0), total=models.IntegerField(null=True)
    )
    books.insert(title="Emma", pages=474)
    unique_title = models.UniqueConstraint(fields=["title"], name="unique_title")
    pre_deploy_only(books, migrations.RemoveField("Book", "pages"))
    pre_deploy_only(books, migrations.AddConstraint("Book", unique_title))
    pre_deploy_only(
        books, Backfill("Book", "total", models.Value(1)), name="fill", atomic=False
    )

    execute("INSERT INTO shop_book (title, total) VALUES ('Emma', 2)")
    run("migrate", status=1)

    execute("DELETE FROM shop_book WHERE total = 2")
    migrate()

    books.assert_same_as_django()
    assert column("total") == [1]
    run("migrate", "--check")
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title) VALUES ('Emma')")
