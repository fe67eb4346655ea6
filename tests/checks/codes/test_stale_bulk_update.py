"""``stale-save`` reports a ``bulk_update()`` that can overwrite a client's write."""

import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from django.db import connection
from django.db.models import CASCADE, ForeignKey

from tests.support.books import Books
from tests.support.commands import migrate, refusal, run
from tests.support.diagnostics import find_diagnostics
from tests.support.marks import only_servers
from tests.support.sources import write
from tests.support.sql import column, execute

ADD_SLUG = 'migrations.AddField("book", "slug", models.TextField(default=""))'
RUN_PYTHON_CODE = "migrations.RunPython(code, migrations.RunPython.noop)"
CODE_TEMPLATE = """
OLD, NEW = ["title"], ["slug"]

def unreadable(text): return text or text.serialize()

def code(apps, editor):
    Book = apps.get_model("shop", "Book")
    books = Book.objects
    {body}
"""


def find_stale_saves(
    books: Books, operations: str, stage: str, *, code: str, status: int = 0
) -> list[str]:
    """Write the third migration, and return what ``check_migrations`` says of it.

    ``code`` is the body of its function, in which ``books`` is ``Book.objects``.
    """
    write(
        books, 3, operations, f"stage = Stage.{stage}", CODE_TEMPLATE.format(body=code)
    )
    report = run("check_migrations", status=status)
    assert "2 migrations" in report
    return find_diagnostics(report, code="stale-save")


@pytest.mark.parametrize(
    ("stage", "is_slug_in_use"), [("PRE_DEPLOY", False), ("POST_DEPLOY", True)]
)
def test_only_fields_that_clients_may_write_are_reported(
    books: Books, stage: str, is_slug_in_use: bool
) -> None:
    """Clients can't write to the new ``slug`` field until the rollout starts.

    Each key is the body of a ``RunPython``, where ``books`` is ``Book.objects`` and
    ``unreadable()`` can't be traced. Its value is whether ``check_migrations`` gives a
    ``stale-save`` error.
    """
    books.deploy(sequel=ForeignKey("shop.Book", CASCADE, null=True))
    write(books, 2, ADD_SLUG)
    # The migration defines OLD = ["title"] and NEW = ["slug"].
    is_reported = {
        "books.bulk_update(books.all(), ['title'])": True,
        "books.bulk_update(books.all(), fields=('slug', 'title'))": True,
        "books.bulk_update(books.all(), ['sequel_id'])": True,
        "books.bulk_update(books.all(), OLD)": True,
        "books.bulk_update(books.all(), [*OLD, 'slug'])": True,
        "books.bulk_update(books.all(), unreadable(1))": True,
        "books.bulk_update([Book(*row) for row in books.values_list()], OLD)": True,
        "books.bulk_update(books.only('title'), ['slug'])": is_slug_in_use,
        "books.bulk_update(books.order_by('id'), NEW)": is_slug_in_use,
        "books.bulk_update(unreadable(books.all()), ['slug'])": is_slug_in_use,
        "books.bulk_update(books.select_for_update().all(), ['title'])": False,
        "books.bulk_update(books.bulk_create([Book()]), ['title'])": False,
        "books.bulk_create(Book(title=row.title) for row in books.all())": False,
    }

    for code, expected in is_reported.items():
        errors = find_stale_saves(
            books, RUN_PYTHON_CODE, stage, code=code, status=int(expected)
        )
        assert bool(errors) == expected, code


def test_new_field_or_model_of_the_same_file_is_not_reported(books: Books) -> None:
    """No client can write to a field or a model before its migration is applied.

    The helper writes ``operations`` with ``code`` as the body of the ``RunPython``, and
    runs ``check_migrations``.
    """
    books.deploy()
    write(books, 2, operations="")

    code = "books.bulk_update(books.all(), ['slug'])"
    operations = f"{ADD_SLUG}, {RUN_PYTHON_CODE}"
    assert not find_stale_saves(books, operations, "PRE_DEPLOY", code=code)

    create_shelf = 'migrations.CreateModel("Shelf", [("name", models.TextField())])'
    code = "apps.get_model('shop.Shelf').objects.bulk_update(books.all(), ['name'])"
    operations = f"{create_shelf}, {RUN_PYTHON_CODE}"
    assert not find_stale_saves(books, operations, "PRE_DEPLOY", code=code)


# The migration calls these after it has read a book, and before it writes it back.
hooks: list[Callable[[], object]] = []


def define_code_that_strips_titles(*, loading: str) -> str:
    """Return ``strip(book)``, and ``code()``, which saves it by ``bulk_update()``."""
    return f"""
from tests.checks.codes.test_stale_bulk_update import hooks

def strip(book):
    while hooks:
        hooks.pop()()
    return book.title.strip()

def code(apps, editor):
    books = apps.get_model("shop", "Book").objects
    rows = list(books.{loading})
    for row in rows:
        row.title = strip(row)
    books.bulk_update(rows, ["title"])
"""


def migrate_while_a_client_runs(sql: str, *, wait_seconds: float | None) -> None:
    """Run ``migrate``, with a client writing between its read and its write.

    The migration waits this long for the client, which may be blocked by its locks.
    """

    def run_client() -> None:
        execute(sql)
        connection.close()

    with ThreadPoolExecutor() as client:
        hooks.append(lambda: wait([client.submit(run_client)], wait_seconds))
        migrate()


@only_servers
def test_accepted_bulk_update_overwrites_a_concurrent_write(books: Books) -> None:
    """The migration loads the books, strips their titles, and saves them in bulk.

    A client renames the first book after it's loaded, and "renamed" is lost.
    """
    books.deploy()
    books.insert(title=" a")
    books.insert(title=" b")
    head = define_code_that_strips_titles(loading="all()")
    write(books, 2, RUN_PYTHON_CODE, "stage = Stage.POST_DEPLOY", head=head)
    [error] = find_diagnostics(refusal(), "error", "stale-save")
    [comment] = re.findall(r"# syzygy: .*", error)
    write(
        books, 2, f"\n{comment}\n{RUN_PYTHON_CODE}", "stage = Stage.POST_DEPLOY", head
    )

    migrate("--pre-deploy")
    migrate_while_a_client_runs(
        "UPDATE shop_book SET title = 'renamed' WHERE id = 1", wait_seconds=None
    )

    assert "writes some of their fields back" in error
    assert column("title") == ["a", "b"]


@only_servers
@pytest.mark.parametrize(
    ("fix", "operation", "attributes"),
    [
        ("select_for_update", RUN_PYTHON_CODE, "stage = Stage.POST_DEPLOY"),
        (
            "Backfill",
            'Backfill("book", "title", from_row=strip, where=models.Q())',
            "atomic = False",
        ),
    ],
    ids=["select_for_update", "Backfill"],
)
def test_each_suggested_fix_keeps_a_concurrent_write(
    books: Books, fix: str, operation: str, attributes: str
) -> None:
    """The migration strips the titles, while a client renames a book it has loaded.

    The error about ``bulk_update()`` suggests ``fix``, and ``operation`` applies it.
    With that, "renamed" survives.
    """
    books.deploy()
    books.insert(title=" a")
    books.insert(title=" b")
    head = define_code_that_strips_titles(loading="all()")
    write(books, 2, RUN_PYTHON_CODE, "stage = Stage.POST_DEPLOY", head=head)
    [error] = find_diagnostics(refusal(), "error", "stale-save")
    assert "writes some of their fields back" in error
    assert fix in error

    head = define_code_that_strips_titles(loading="select_for_update()")
    write(books, 2, operation, attributes, head=head)
    assert not find_diagnostics(run("check_migrations"), code="stale-save")

    migrate("--pre-deploy")
    migrate_while_a_client_runs(
        "UPDATE shop_book SET title = 'renamed' WHERE id = 1", wait_seconds=0.5
    )
    assert column("title") == ["renamed", "b"]


@pytest.mark.parametrize(
    ("stage", "field"), [("PRE_DEPLOY", "title"), ("POST_DEPLOY", "slug")]
)
def test_saving_only_a_field_that_clients_write_is_refused(
    books: Books, stage: str, field: str
) -> None:
    books.deploy()
    write(books, 2, ADD_SLUG)
    code = f"for book in books.all(): book.save(update_fields=['{field}'])"

    [error] = find_stale_saves(books, RUN_PYTHON_CODE, stage, code=code, status=1)

    assert "writes some of their fields back" in error


def test_saving_only_a_new_field_before_the_rollout_is_accepted(books: Books) -> None:
    books.deploy()
    write(books, 2, ADD_SLUG)
    code = "for book in books.all(): book.save(update_fields=['slug'])"

    assert not find_stale_saves(books, RUN_PYTHON_CODE, "PRE_DEPLOY", code=code)
