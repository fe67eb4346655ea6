"""The checks suggest ``for_each_batch()``, and know which rows it locks."""

from textwrap import indent

import pytest
from django.db import models

from tests.support.books import Books
from tests.support.commands import roll_out, run
from tests.support.diagnostics import find_codes, find_diagnostics
from tests.support.sources import write
from tests.support.sql import column

SOURCE = """
from syzygy import operations
from syzygy.operations import for_each_batch

def rename(batch):
{body}

def code(apps, schema_editor):
    books = apps.get_model("shop", "Book").objects.filter(title="draft")
    {call}
"""


def check_data_migration(
    books: Books,
    *,
    rename_body: str,
    call: str = "for_each_batch(books, rename)",
    attributes: str = "atomic = False; stage = Stage.POST_DEPLOY",
    status: int = 0,
) -> str:
    """Write a data migration, and return the output of ``check_migrations``.

    It defines ``rename(batch)`` from ``rename_body``, and runs ``call``, in which
    ``books`` is a queryset of the books titled "draft".
    """
    source = SOURCE.format(body=indent(rename_body, "    "), call=call)
    write(
        books,
        2,
        "migrations.RunPython(code, migrations.RunPython.noop)",
        attributes,
        source,
    )
    return run("check_migrations", status=status)


@pytest.mark.parametrize("stage", ["PRE_DEPLOY", "POST_DEPLOY"])
def test_saving_the_rows_of_a_batch_is_not_reported(books: Books, stage: str) -> None:
    """Each body runs under ``for_each_batch()``, which locks the rows in ``batch``."""
    books.deploy()

    for body in [
        "for book in batch: book.save()",
        "for book in batch.only('title').iterator(): book.save()",
        "rows = list(batch)\nfor book in rows: book.save()",
        "batch.bulk_update([book for book in batch if book.title], ['title'])",
        "batch.model.objects.bulk_update(batch, ['title'])",
        "rows = list(batch)\nbatch.model.objects.bulk_update(rows, fields=['title'])",
    ]:
        attributes = f"atomic = False; stage = Stage.{stage}"
        report = check_data_migration(books, rename_body=body, attributes=attributes)

        assert not find_diagnostics(report, code="stale-save"), body


def test_each_way_to_call_the_function_is_recognized(books: Books) -> None:
    """``rename(batch)`` saves its rows, which is safe under ``for_each_batch()``."""
    books.deploy()

    for call in [
        "operations.for_each_batch(books, rename)",
        "for_each_batch(books, function=rename)",
        "for_each_batch(function=rename, queryset=books)",
    ]:
        report = check_data_migration(
            books, rename_body="for book in batch: book.save()", call=call
        )

        assert "no errors or warnings" in report, call


def test_saving_other_rows_is_reported(books: Books) -> None:
    """``for_each_batch()`` only locks ``batch``, and each body saves other rows."""
    books.deploy(sequel=models.ForeignKey("shop.Book", models.CASCADE, null=True))

    for body in [
        "for book in batch: book.sequel.save()",
        "for book in batch:\n    for prequel in book.book_set.all(): prequel.save()",
        "for book in batch:\n    book = book.sequel\n    book.save()",
        "for book in batch: pass\nfor book in batch.model.objects.all(): book.save()",
        "batch = batch.model.objects.all()\nfor book in batch: book.save()",
        "batch.model.objects.bulk_update([book.sequel for book in batch], ['title'])",
    ]:
        report = check_data_migration(books, rename_body=body, status=1)

        assert find_codes(report, "error") == ["stale-save"], body


def test_plain_loop_beside_a_batched_one_is_reported(books: Books) -> None:
    """``rename(batch)`` only saves locked rows, but the other ``save()`` doesn't.

    The helper writes a ``RunPython`` that runs ``call``, and returns the output of
    ``check_migrations``.
    """
    books.deploy()

    report = check_data_migration(
        books,
        rename_body="for book in batch: book.save()",
        call="for_each_batch(books, rename); books.first().save()",
        status=1,
    )

    assert find_codes(report, "error") == ["stale-save"]


def test_function_that_also_gets_unlocked_rows_is_reported(books: Books) -> None:
    """The second call passes ``rename(batch)`` rows that nothing has locked.

    The helper writes a ``RunPython`` that runs ``call``, and returns the output of
    ``check_migrations``.
    """
    books.deploy()

    report = check_data_migration(
        books,
        rename_body="for book in batch: book.save()",
        call="for_each_batch(books, rename); rename(books.model.objects.all())",
        status=1,
    )

    assert find_codes(report, "error") == ["stale-save"]


def test_own_function_named_for_each_batch_is_reported(books: Books) -> None:
    """Unlike Syzygy's function, this one doesn't lock the rows that it passes on.

    The helper writes a ``RunPython`` that runs ``call``, and returns the output of
    ``check_migrations``.
    """
    books.deploy()
    own_function = "def for_each_batch(rows, function): function(rows)"

    report = check_data_migration(
        books,
        rename_body="for book in batch: book.save()",
        call=f"for_each_batch(books, rename)\n{own_function}",
        status=1,
    )

    assert find_codes(report, "error") == ["stale-save"]


@pytest.mark.parametrize(
    "body",
    [
        "for book in batch: book.title = 'Emma'; book.save()",
        "for book in batch: book.title = 'Emma'\nbatch.bulk_update(batch, ['title'])",
    ],
    ids=["save", "bulk_update"],
)
def test_stale_save_suggests_batches(books: Books, body: str) -> None:
    """``body`` is the body of ``rename(batch)``, which gets the "draft" books."""
    books.deploy()
    books.insert(title="draft")

    report = check_data_migration(
        books, rename_body=body, call="rename(books)", status=1
    )
    [error] = find_diagnostics(report, "error", "stale-save")
    assert "for_each_batch()" in error

    report = check_data_migration(
        books, rename_body=body, call="for_each_batch(books, rename)"
    )
    assert "no errors or warnings" in report
    roll_out()

    assert column("title") == ["Emma"]


def test_batches_still_need_a_stage(books: Books) -> None:
    books.deploy()

    report = check_data_migration(
        books,
        rename_body="batch.update(title='Emma')",
        attributes="atomic = False",
        status=1,
    )

    assert find_codes(report, "error") == ["undeclared-stage"]
