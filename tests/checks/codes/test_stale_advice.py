"""Each way past ``stale-save`` keeps what a client writes while the loop runs."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from django.db import connection
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.commands import migrate, refusal
from tests.support.diagnostics import find_diagnostics
from tests.support.marks import only_servers
from tests.support.sources import write
from tests.support.sql import column, execute

RUN_PYTHON = "migrations.RunPython(code, migrations.RunPython.noop)"
POST_DEPLOY = "stage = Stage.POST_DEPLOY"
HEAD = """
from syzygy.operations import for_each_batch
from tests.checks.codes.test_stale_advice import hooks

def strip(book):
    while hooks:
        hooks.pop()()
    return book.title.strip()

def save_all(rows):
    for row in rows:
        row.title = strip(row)
        row.save()
"""
LOOP = """
def code(apps, editor):
    rows = apps.get_model("shop", "Book").objects.all()
    for row in rows:
        row.title = strip(row)
        row.save()
"""
LOCKING_LOOP = LOOP.replace("for row in rows:", "for row in rows.select_for_update():")
BATCHES = """
def code(apps, editor):
    rows = apps.get_model("shop", "Book").objects.all()
    for_each_batch(rows.filter(title__startswith=" "), save_all)
"""
BACKFILL = 'Backfill("book", "title", from_row=strip, where=models.Q())'
HIDDEN_LOOP = """
def code(apps, editor):
    from django.core.management import call_command
    call_command("strip_titles")
"""

# The migration calls these after it has loaded a book, and before it saves it.
hooks: list[Callable[[], object]] = []


@pytest.fixture
def error(books: Books) -> str:
    """Write a loop that strips three titles, and return the error that rejects it."""
    books.deploy("' a', 1", "' b', 1", "' c', 1", pages=IntegerField())
    write(books, 2, RUN_PYTHON, POST_DEPLOY, head=HEAD + LOOP)
    [error] = find_diagnostics(refusal(), "error", "stale-save")
    return " ".join(error.split())


def test_advice_goes_from_the_shortest_edit_to_the_ignore_comment(error: str) -> None:
    pieces = [
        "help: For a small table in an atomic migration",
        "will wait until it commits",
        "for row in rows.select_for_update():",
        "note: For a large table, use for_each_batch()",
        "note: If all the loop does is set one field, use a Backfill",
        "# syzygy: ignore[stale-save]",
    ]

    assert sorted(pieces, key=error.index) == pieces


@only_servers
@pytest.mark.usefixtures("error")
@pytest.mark.parametrize(
    ("operation", "attributes", "code"),
    [
        (RUN_PYTHON, POST_DEPLOY, LOCKING_LOOP),
        (RUN_PYTHON, f"{POST_DEPLOY}; atomic = False", BATCHES),
        (BACKFILL, "atomic = False", ""),
    ],
    ids=["select_for_update", "for_each_batch", "Backfill"],
)
def test_advice_keeps_what_a_client_writes_after_the_rows_are_loaded(
    books: Books, operation: str, attributes: str, code: str
) -> None:
    write(books, 2, operation, attributes, head=HEAD + code)

    deploy_while_a_client_writes()

    assert column("title") == ["a", "c", "d"]
    assert column("pages") == [2, 1, 4]


@only_servers
def test_commands_code_is_moved_into_the_migration_and_locks_its_rows(
    books: Books,
) -> None:
    books.deploy("' a', 1", "' b', 1", "' c', 1", pages=IntegerField())
    write(books, 2, RUN_PYTHON, POST_DEPLOY, head=HIDDEN_LOOP)
    [error] = find_diagnostics(refusal(), "error", "stale-save")
    assert "help: Move that code into the migration" in error
    assert "load them with select_for_update()" in error

    write(books, 2, RUN_PYTHON, POST_DEPLOY, head=HEAD + LOCKING_LOOP)
    deploy_while_a_client_writes()

    assert column("title") == ["a", "c", "d"]
    assert column("pages") == [2, 1, 4]


def deploy_while_a_client_writes() -> None:
    def write_as_client() -> None:
        execute("UPDATE shop_book SET pages = 2 WHERE id = 1")
        execute("DELETE FROM shop_book WHERE id = 2")
        execute("INSERT INTO shop_book (title, pages) VALUES ('d', 4)")
        connection.close()

    migrate("--pre-deploy")
    with ThreadPoolExecutor() as client:
        # The client is expected to block, so don't wait for it to finish.
        hooks.append(lambda: wait([client.submit(write_as_client)], timeout=0.5))
        migrate()
