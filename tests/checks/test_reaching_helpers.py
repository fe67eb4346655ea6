"""Every loss is refused, in either direction, however the code reaches its helper."""

from textwrap import indent

import pytest
from django.db import migrations, models

from tests.support.books import Books
from tests.support.commands import migrate, roll_out
from tests.support.diagnostics import refused_with
from tests.support.rollbacks import old_release
from tests.support.sources import write
from tests.support.sql import column, execute

# The helper is defined as a function and as each kind of method.
JOBS = """\
from functools import cache
from django.core.management import BaseCommand
from django.db import models
from django.db.models import F

def job(apps):
    books = apps.get_model("shop", "Book").objects
{body}

cached_job = cache(job)

class Worker:
    def work(self, apps):
        job(apps)

class Apprentice(Worker):
    pass

worker = Worker()

class Task(models.Model):
    class Meta:
        abstract = True

    @classmethod
    def work(cls, apps):
        job(apps)

class Command(BaseCommand):
    requires_system_checks = []
    stealth_options = ("apps",)

    def handle(self, apps, **options):
        job(apps)
"""
# A statement for the top of the migration's file, and the body of its function.
WAYS = {
    "eager": ("from ._jobs import job", "job(apps)"),
    "inside": ("", "from ._jobs import job; job(apps)"),
    "lazy": ("lazy from {package}._jobs import job", "job(apps)"),
    "two-lazy": (
        "lazy import {package}._jobs\nlazy import {package}._other",
        "{package}._jobs.job(apps)",
    ),
    "cleared-cache": (
        "from ._jobs import cached_job",
        "cached_job.cache_clear(); cached_job(apps)",
    ),
    "method": ("from ._jobs import Worker", "Worker().work(apps)"),
    "inherited": ("", "from ._jobs import Apprentice; Apprentice().work(apps)"),
    "instance": ("", "from ._jobs import worker; worker.work(apps)"),
    "model": ("from ._jobs import Task", "Task.work(apps)"),
    "command": (
        "",
        "from django.core.management import call_command; from . import _jobs; "
        "call_command(_jobs.Command(), apps=apps)",
    ),
    "import_module": (
        "from importlib import import_module as load",
        "load('{package}._jobs').job(apps)",
    ),
}
PRE_DEPLOY = "stage = Stage.PRE_DEPLOY"
POST_DEPLOY = "stage = Stage.POST_DEPLOY"
# This gets past the refusal of code that can't be followed, to reach the other checks.
ACCEPT_SAVES = "  # syzygy: ignore[stale-save]"
RESAVE = "for book in books.all():\n    book.price += 1\n    book.save()"
COPY = "books.update(cents=F('price') * 100)"

pytestmark = pytest.mark.parametrize("way", WAYS)


@pytest.fixture(autouse=True)
def book_that_costs_five(books: Books) -> None:
    books.deploy("'Emma', 5", price=models.IntegerField(default=0))


def add_code(
    books: Books,
    way: str,
    body: str,
    attributes: str,
    *,
    arguments: str = "code, migrations.RunPython.noop",
    before: str = "",
) -> None:
    """Add a ``RunPython`` whose function ``code`` reaches a helper with this body."""
    books.project.write("shop", "_jobs", JOBS.format(body=indent(body, "    ")))
    books.project.write("shop", "_other", "")
    top, call = WAYS[way]
    head = f"{top}\ndef code(apps, editor):\n    {call}"
    head = head.format(package=books.project.packages["shop"])
    books.count += 1
    operations = f"{before}migrations.RunPython({arguments})"
    write(books, books.count, operations, attributes, head)


def add_reverse(
    books: Books, way: str, body: str, attributes: str, before: str = ""
) -> None:
    """Add a ``RunPython`` that only has code in reverse."""
    arguments = "migrations.RunPython.noop, code"
    add_code(books, way, body, attributes, arguments=arguments, before=before)


def add_cents(books: Books) -> None:
    books.add(migrations.AddField("Book", "cents", models.IntegerField(null=True)))


class TestForward:
    def test_saving_loaded_rows(self, books: Books, way: str) -> None:
        add_code(books, way, RESAVE, POST_DEPLOY)

        with refused_with("stale-save"):
            migrate("--pre-deploy")

    def test_emptying_a_table(self, books: Books, way: str) -> None:
        add_code(books, way, "books.all().delete()", POST_DEPLOY)

        with refused_with("stale-save" if way == "import_module" else "emptied-table"):
            migrate("--pre-deploy")

    def test_changing_rows_without_a_stage(self, books: Books, way: str) -> None:
        add_code(books, way, "books.update(price=1)", ACCEPT_SAVES)

        with refused_with("undeclared-stage"):
            migrate("--pre-deploy")

    def test_copying_a_field_that_is_dropped(self, books: Books, way: str) -> None:
        add_cents(books)
        add_code(books, way, COPY, PRE_DEPLOY + ACCEPT_SAVES)
        books.add(migrations.RemoveField("Book", "price"))

        with refused_with("copy-then-drop"):
            migrate("--pre-deploy")

    def test_safe_code_only_needs_a_comment_if_it_cannot_be_followed(
        self, books: Books, way: str
    ) -> None:
        comment = ACCEPT_SAVES if way in {"command", "import_module"} else ""
        locked = RESAVE.replace("all()", "select_for_update()")
        add_code(books, way, locked, POST_DEPLOY + comment)

        roll_out()

        assert column("price") == [6]


class TestBackward:
    def test_saving_loaded_rows(self, books: Books, way: str) -> None:
        add_reverse(books, way, RESAVE, POST_DEPLOY)
        roll_out()

        with refused_with("stale-save"):
            migrate("--pre-deploy", "--rollback-to", old_release())

        assert column("price") == [5]

    def test_copying_back_after_the_old_release_has_started(
        self, books: Books, way: str
    ) -> None:
        # The AddField keeps the file from being unapplied by the first command.
        add = 'migrations.AddField("Book", "cents", models.IntegerField(null=True)), '
        body = "books.update(price=F('cents') / 100)"
        add_reverse(books, way, body, PRE_DEPLOY, before=add)
        roll_out()
        old = old_release()
        migrate("--pre-deploy", "--rollback-to", old)
        execute("UPDATE shop_book SET price = 9")

        with refused_with("late-reverse"):
            migrate("--rollback-to", old)

        assert column("price") == [9]

    def test_deletion_that_cascades(self, books: Books, way: str) -> None:
        key = models.BigAutoField(primary_key=True)
        shelf = models.ForeignKey("shop.Shelf", models.CASCADE, null=True)
        body = "apps.get_model('shop', 'Shelf').objects.all().delete()"
        books.add(migrations.CreateModel("Shelf", [("id", key)]))
        add_reverse(books, way, body, POST_DEPLOY + ACCEPT_SAVES)
        books.add(migrations.AddField("Book", "shelf", shelf))
        roll_out()

        with refused_with("reverse-cascades"):
            migrate("--pre-deploy", "--rollback-to", old_release())

    def test_dropping_the_only_copy(self, books: Books, way: str) -> None:
        add_cents(books)
        add_code(books, way, COPY, PRE_DEPLOY)
        books.add(migrations.RemoveField("Book", "price"))
        migrate()

        with refused_with("only-copy"):
            migrate("--rollback-to", old_release())

        assert column("cents") == [500]

    def test_repeating_a_copy_whose_source_came_back_empty(
        self, books: Books, way: str
    ) -> None:
        add_cents(books)
        migrate()
        add_code(books, way, COPY, POST_DEPLOY)
        books.add(migrations.RemoveField("Book", "price"))
        migrate()
        migrate("--pre-deploy", "shop", "0002")
        migrate("shop", "0002")

        with refused_with("repeated-copy"):
            migrate()

        assert column("cents") == [500]
