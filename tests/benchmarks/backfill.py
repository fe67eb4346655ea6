"""Measure how much faster a ``Backfill`` is than a loop that calls ``save()``.

    tox run -e benchmark-backfill

The loop runs in one transaction, as it would in a ``RunPython``. The two take turns so
that any other load on the machine affects both. The benchmark fails if they write
different values, or if backfilling with a query-free function isn't twice as fast.
"""

import os
import sys
import time
from collections.abc import Callable
from statistics import median
from typing import Any, NamedTuple

import django
from django.db import connection, migrations, models, transaction
from django.db.migrations.state import ProjectState

ROWS, SHELVES, RUNS = 2000, 100, 5
REQUIRED_RATIO = 2


class Function(NamedTuple):
    compute: Callable[[Any], object]
    field: str = "n"
    where: models.Q | None = None


FUNCTIONS = {
    "sends no query": Function(lambda book: book.pk * 2),
    "reads its own field": Function(lambda book: book.name.strip(), "name", models.Q()),
    "follows a foreign key": Function(lambda book: book.shelf.pk),
    "sends a query": Function(
        lambda book: type(book).objects.filter(pk=book.pk).count()
    ),
}


def create_books() -> ProjectState:
    migration = migrations.Migration("0001_initial", "shop")
    migration.operations = [
        migrations.CreateModel("Shelf", [("id", models.AutoField(primary_key=True))]),
        migrations.CreateModel(
            "Book",
            [
                ("id", models.AutoField(primary_key=True)),
                ("shelf", models.ForeignKey("shop.Shelf", models.CASCADE)),
                ("n", models.IntegerField(null=True)),
                ("name", models.CharField(max_length=50)),
            ],
        ),
    ]
    with connection.schema_editor() as editor:
        state = migration.apply(ProjectState(), editor)
    shelf, book = state.apps.get_model("shop.Shelf"), state.apps.get_model("shop.Book")
    shelves = [shelf.objects.create() for _ in range(SHELVES)]
    book.objects.bulk_create(book(shelf=shelves[n % SHELVES]) for n in range(ROWS))
    return state


def loop(state: ProjectState, function: Function) -> None:
    with transaction.atomic():
        for book in state.apps.get_model("shop.Book").objects.order_by("pk"):
            setattr(book, function.field, function.compute(book))
            book.save()


def run_backfill(state: ProjectState, function: Function) -> None:
    from syzygy.operations import Backfill

    operation = Backfill(
        "Book", function.field, from_row=function.compute, where=function.where
    )
    operation.update_rows(connection, "shop", state)


def measure_ratio(state: ProjectState, function: Function) -> float:
    """Return the time of the loop as a multiple of the time of the backfill."""
    books = state.apps.get_model("shop.Book").objects
    seconds, values = {}, {}
    for fill in (loop, run_backfill):
        books.update(n=None, name=" Emma ")
        started = time.perf_counter()
        fill(state, function)
        seconds[fill] = time.perf_counter() - started
        values[fill] = dict(books.values_list("pk", function.field))
    assert values[loop] == values[run_backfill]
    return seconds[loop] / seconds[run_backfill]


def measure_functions() -> None:
    state = create_books()
    medians = {}
    for name, function in FUNCTIONS.items():
        ratios = [measure_ratio(state, function) for _ in range(RUNS)]
        medians[name] = median(ratios)
        sys.stdout.write(
            f"The function {name}: {medians[name]:.1f} times as fast "
            f"({min(ratios):.1f} to {max(ratios):.1f}).\n"
        )
    if min(medians["sends no query"], medians["reads its own field"]) < REQUIRED_RATIO:
        sys.exit(f"Without queries, it has to be {REQUIRED_RATIO} times as fast.")


def main() -> None:
    os.environ["DJANGO_SETTINGS_MODULE"] = "tests.settings"
    django.setup()
    from tests.support.databases import create_database, drop_database
    from tests.support.servers import database_server

    if connection.vendor != "postgresql":
        sys.exit("Set SYZYGY_TEST_DB to postgresql.")
    with database_server():
        create_database("default")
        try:
            measure_functions()
        finally:
            drop_database("default")


if __name__ == "__main__":
    main()
