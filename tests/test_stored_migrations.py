"""The files in ``stored_migrations/``, in django-syzygy's form, still deploy."""

from pathlib import Path

from django.db import models

from tests.support.books import Books
from tests.support.commands import migrate, roll_out
from tests.support.sql import applied, execute, query


def copy_stored_migrations(books: Books, *numbers: str) -> None:
    for number in numbers:
        [path] = Path(__file__).with_name("stored_migrations").glob(f"{number}_*.py")
        books.project.write("shop", path.stem, path.read_text())


def test_both_releases_can_insert_while_a_field_is_added(books: Books) -> None:
    """0002 is an ``AddField`` of "size", and 0003 its ``PostAddField``."""
    books.deploy(pages=models.IntegerField(default=7))
    copy_stored_migrations(books, "0002", "0003")

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('old', 1)")
    execute("INSERT INTO shop_book (title, pages, size) VALUES ('new', 1, 2)")

    assert applied() == ["0001", "0002"]

    migrate()

    assert query("SELECT size FROM shop_book ORDER BY id") == [(42,), (2,)]


def test_both_releases_can_insert_while_a_field_is_removed(books: Books) -> None:
    """0004 is a ``PreRemoveField`` of "pages", and 0005 removes it."""
    books.deploy(pages=models.IntegerField(default=7))
    copy_stored_migrations(books, "0002", "0003")
    roll_out()
    copy_stored_migrations(books, "0004", "0005")

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages, size) VALUES ('old', 1, 2)")
    execute("INSERT INTO shop_book (title, size) VALUES ('new', 2)")

    assert query("SELECT pages FROM shop_book ORDER BY id") == [(1,), (7,)]

    migrate()

    assert books.column_names() == {"id", "title", "size"}


def test_operations_run_in_the_stages_that_they_name(books: Books) -> None:
    """0006 alters "size" before the rollout. 0007 and 0008 rename it and its model."""
    books.deploy(pages=models.IntegerField(default=7))
    books.insert(title="Emma", pages=1)
    copy_stored_migrations(books, "0002", "0003", "0004", "0005")
    migrate()
    copy_stored_migrations(books, "0006", "0007", "0008")

    migrate("--pre-deploy")

    assert applied()[-1] == "0006"

    migrate()

    assert query("SELECT title, weight FROM shop_volume") == [("Emma", 42)]
