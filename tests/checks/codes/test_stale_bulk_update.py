"""``stale-save`` reports a ``bulk_update()`` that can overwrite a client's write."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from django.db import connection
from django.db.models import CASCADE, ForeignKey

from tests.support.books import Books
from tests.support.commands import check_migrations, migrate
from tests.support.diagnostics import read_warnings
from tests.support.marks import only_servers
from tests.support.sources import write
from tests.support.sql import column, execute

ADD = 'm.AddField("book", "slug", models.TextField(default=""))'
RUN = "m.RunPython(code, m.RunPython.noop)"
HEAD = """
import functools

OLD, NEW = ["title"], ["slug"]

@functools.cache
def unreadable(text): return text

def code(apps, editor):
    Book = apps.get_model("shop", "Book")
    books = Book.objects
    {body}
"""
# For each body, whether it writes a field of the old release.
BODIES = {
    "books.bulk_update(books.all(), ['title'])": True,
    "books.bulk_update(books.all(), fields=('slug', 'title'))": True,
    "books.bulk_update(books.all(), ['sequel_id'])": True,
    "books.bulk_update(books.all(), OLD)": True,
    "books.bulk_update(books.all(), [*OLD, 'slug'])": True,
    "books.bulk_update(books.all(), unreadable(1))": True,
    "books.bulk_update([Book(*row) for row in books.values_list()], OLD)": True,
    "books.bulk_update(books.only('title'), ['slug'])": False,
    "books.bulk_update(books.order_by('id'), NEW)": False,
    "books.bulk_update(unreadable(books.all()), ['slug'])": False,
}
HARMLESS = [
    "books.bulk_update(books.select_for_update().all(), ['title'])",
    "books.bulk_update(books.bulk_create([Book()]), ['title'])",
    "books.bulk_create(Book(title=row.title) for row in books.all())",
]


def is_reported(books: Books, operations: str, stage: str, body: str) -> bool:
    write(books, 3, operations, f"stage = Stage.{stage}", HEAD.format(body=body))
    report = check_migrations()
    assert "2 migrations" in report
    return bool(read_warnings(report, "stale-save"))


@pytest.mark.parametrize("stage", ["PRE_DEPLOY", "POST_DEPLOY"])
def test_only_fields_that_clients_may_write_are_reported(
    books: Books, stage: str
) -> None:
    books.deploy(sequel=ForeignKey("shop.Book", CASCADE, null=True))
    write(books, 2, ADD)
    for body, is_old in BODIES.items():
        expected = is_old or stage == "POST_DEPLOY"
        assert is_reported(books, RUN, stage, body) == expected, body
    for body in HARMLESS:
        assert not is_reported(books, RUN, stage, body), body


def test_new_field_or_model_of_the_same_file_is_not_reported(books: Books) -> None:
    books.deploy()
    write(books, 2, "")
    body = "books.bulk_update(books.all(), ['slug'])"
    assert not is_reported(books, f"{ADD}, {RUN}", "PRE_DEPLOY", body)
    create = 'm.CreateModel("Shelf", [("name", models.TextField())])'
    body = "apps.get_model('shop.Shelf').objects.bulk_update(books.all(), ['name'])"
    assert not is_reported(books, f"{create}, {RUN}", "PRE_DEPLOY", body)


# The hook lets a client rename the first book after the migration has read it.
STRIP = """
from tests.checks.codes.test_stale_bulk_update import hooks

def strip(book):
    while hooks:
        hooks.pop()()
    return book.title.strip()

def code(apps, editor):
    books = apps.get_model("shop", "Book").objects
    rows = list(books.{loading}())
    for row in rows:
        row.title = strip(row)
    books.bulk_update(rows, ["title"])
"""
BACKFILL = 'Backfill("book", "title", from_row=strip, where=models.Q())'
hooks: list[Callable[[], object]] = []


def rename() -> None:
    execute("UPDATE shop_book SET title = 'renamed' WHERE id = 1")
    connection.close()


@only_servers
@pytest.mark.parametrize("fix", ["none", "select_for_update", "Backfill"])
def test_each_suggested_fix_keeps_a_concurrent_write(books: Books, fix: str) -> None:
    books.deploy()
    books.insert(title=" a")
    books.insert(title=" b")
    stage = "stage = Stage.POST_DEPLOY"
    write(books, 2, RUN, stage, STRIP.format(loading="all"))
    warning = read_warnings(check_migrations(), "stale-save")
    assert "bulk_update()" in warning
    if fix != "none":
        assert fix in warning
        head = STRIP.format(loading="select_for_update")
        if fix == "Backfill":
            write(books, 2, BACKFILL, "atomic = False", head)
        else:
            write(books, 2, RUN, stage, head)
        assert not read_warnings(check_migrations(), "stale-save")
    migrate("--pre-deploy")
    with ThreadPoolExecutor() as client:
        timeout = None if fix == "none" else 0.5
        hooks.append(lambda: wait([client.submit(rename)], timeout))
        migrate()
    assert column("title") == ["a" if fix == "none" else "renamed", "b"]
