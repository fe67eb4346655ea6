"""``stale-save`` tells which of a function's models ``select_for_update()`` locks."""

import pytest
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.relations import create
from tests.support.sources import write
from tests.support.sql import column

CODE = """
def lock(model):
    return model.objects.select_for_update()

def code(apps, editor):
    Book = apps.get_model("shop.Book")
    for shelf in apps.get_model("shop.Shelf").objects.select_for_update().all():
        shelf.save()
    Shelf = Book  # The variable has the name of another model.
    for book in {rows}:
        book.pages = 2
        {save}
"""
SAVE = "book.save()"
BULK_UPDATE = "Book.objects.bulk_update([book], ['pages'])"


def add_loop(books: Books, rows: str, save: str) -> None:
    books.add(create("Shelf"))
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="Emma", pages=1)
    code = CODE.format(rows=rows, save=save)
    stage = "stage = Stage.POST_DEPLOY"
    write(books, 3, "migrations.RunPython(code)", stage, head=code)


@pytest.mark.parametrize(
    "rows", ["Book.objects.all()", "Shelf.objects.filter(pages=1)"]
)
def test_row_is_not_protected_by_a_lock_on_another_model(
    books: Books, rows: str
) -> None:
    add_loop(books, rows, SAVE)

    done = books.project.run("migrate", "--pre-deploy")

    assert "error[stale-save]" in done.stderr


@pytest.mark.parametrize(
    ("rows", "save", "pages"),
    [
        ("Book.objects.select_for_update()", SAVE, [2]),
        ("Shelf.objects.select_for_update()", SAVE, [2]),
        ("lock(Book)", SAVE, [2]),
        ("lock(Book)", BULK_UPDATE, [2]),
        ("sorted(lock(Book), key=str)", SAVE, [2]),
        ("Book.objects.update_or_create(title='Emma')[:1]", SAVE, [2]),
        ("Book.objects.bulk_create([Book(id=9, title='Dune')])", BULK_UPDATE, [1, 2]),
    ],
)
def test_row_that_is_locked_or_new_is_saved(
    books: Books, rows: str, save: str, pages: list[int]
) -> None:
    add_loop(books, rows, save)

    before = books.project.run("migrate", "--pre-deploy")
    after = books.project.run("migrate")

    assert (before.returncode, after.returncode) == (0, 0), before.stderr + after.stderr
    assert column("pages") == pages
