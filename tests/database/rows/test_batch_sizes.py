"""The number of rows in a batch adapts to what happened to earlier batches."""

from typing import Any

from django.db import connection, transaction
from django.db.models import IntegerField

from syzygy.database.rows import batches
from syzygy.operations import Backfill
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.sql import column

duplicates: list[int] = []
batch_starts: list[int] = []


def return_duplicates_then_key(book: Any) -> int:
    """Return the book's key, or for book 1, the next of ``duplicates`` if any remain.
    Also add the first key of each committed batch to ``batch_starts``.
    """
    if not connection.run_on_commit:
        transaction.on_commit(lambda: batch_starts.append(book.pk))
    if book.pk == 1 and duplicates:
        return duplicates.pop()
    return int(book.pk)


def test_batches_grow_again_after_a_brief_unique_conflict(books: Books) -> None:
    """Book 1 is given the duplicate 0 twice, which halves the batch from four rows to
    one. The batches that follow have two, three and four rows.

    The function returns each book's key, except that it first uses up ``duplicates`` on
    book 1. It adds the first key of each committed batch to ``batch_starts``.
    """
    books.deploy(number=IntegerField(null=True, unique=True))
    for _ in range(10):
        books.insert(title="Emma")
    books.insert(title="Persuasion", number=0)
    books.add(
        Backfill("Book", "number", from_row=return_duplicates_then_key), atomic=False
    )
    books.monkeypatch.setattr(batches, "SMALLEST_BATCH", 4)
    books.monkeypatch.setattr(batches, "BATCH_SECONDS", 600)
    books.monkeypatch.setattr("syzygy.database.rows.backfills.COMPUTING_SECONDS", 600)
    duplicates[:] = [0, 0]
    batch_starts.clear()

    migrate()

    assert batch_starts == [1, 2, 4, 7]
    assert column("number") == [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 0]
