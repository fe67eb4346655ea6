"""A rollback in two stages refuses a reverse that saves rows it hasn't locked."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from django.db import connection, migrations
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.commands import migrate, migrate_accepting_loss, roll_out, run
from tests.support.diagnostics import find_codes, find_warnings, refused_with
from tests.support.marks import only_servers
from tests.support.offered_commands import find_offered, run_pasted
from tests.support.rollbacks import old_release
from tests.support.sources import write
from tests.support.sql import applied, column, execute

LOOP = """
from tests.checks.migrate.test_stale_reverses import hooks

def halve(apps, editor):
    for book in apps.get_model("shop", "Book").objects.all():
        while hooks:
            hooks.pop()()
        book.price //= 2
        book.save()
"""
OPERATION = "migrations.RunPython(migrations.RunPython.noop, halve)"
POST_DEPLOY = "stage = Stage.POST_DEPLOY"
PRE_DEPLOY = "stage = Stage.PRE_DEPLOY"

# The reverse calls these after it has loaded a book, and before it saves it.
hooks: list[Callable[[], object]] = []


@pytest.fixture(autouse=True)
def book_that_costs_ten(books: Books) -> None:
    books.deploy("'Emma', 10", price=IntegerField(default=0))


def test_deployment_goes_ahead_with_a_warning_in_ci(books: Books) -> None:
    write(books, 2, OPERATION, POST_DEPLOY, head=LOOP)

    output = run("check_migrations")
    roll_out()

    assert find_codes(output, "warning") == ["stale-save"]
    assert applied() == ["0001", "0002"]


def test_first_command_offers_the_second_and_a_way_to_accept(books: Books) -> None:
    write(books, 2, OPERATION, POST_DEPLOY, head=LOOP)
    roll_out()
    old = old_release()

    error = run("migrate", "--pre-deploy", "--rollback-to", old, status=1)
    with_downtime, accepting = find_offered(error)
    run_pasted(with_downtime)

    assert accepting.endswith("--accept-loss shop.0002_step")
    assert column("price") == [5]


def test_second_command_is_refused_until_the_loss_is_accepted(books: Books) -> None:
    write(books, 2, OPERATION, PRE_DEPLOY, head=LOOP)
    roll_out()
    old = old_release()
    migrate("--pre-deploy", "--rollback-to", old)

    with refused_with("stale-save"):
        migrate("--rollback-to", old)
    migrate_accepting_loss("--rollback-to", old)

    assert column("price") == [5]


def test_ignore_comment_covers_the_reverse(books: Books) -> None:
    write(books, 2, OPERATION, POST_DEPLOY, head=LOOP)
    books.project.ignore("stale-save")
    roll_out()

    migrate("--pre-deploy", "--rollback-to", old_release())

    assert column("price") == [5]


@only_servers
def test_advice_to_lock_the_rows_keeps_a_clients_write(books: Books) -> None:
    locking = LOOP.replace(".all()", ".select_for_update()")
    write(books, 2, OPERATION, POST_DEPLOY, head=locking)
    roll_out()

    def write_as_client() -> None:
        execute("UPDATE shop_book SET title = 'Dune'")
        connection.close()

    with ThreadPoolExecutor() as client:
        # The client is expected to block, so don't wait for it to finish.
        hooks.append(lambda: wait([client.submit(write_as_client)], timeout=0.5))
        migrate("--pre-deploy", "--rollback-to", old_release())

    assert (column("title"), column("price")) == (["Dune"], [5])


def test_reverse_may_refill_a_field_that_the_new_release_lacks(books: Books) -> None:
    refill = LOOP.replace("//= 2", "= 3")
    refill = refill.replace("book.save()", "book.save(update_fields=['price'])")
    write(books, 2, OPERATION, POST_DEPLOY, head=refill)
    books.count += 1
    books.add(migrations.RemoveField("Book", "price"))
    roll_out()

    migrate("--pre-deploy", "--rollback-to", old_release())

    assert column("price") == [3]


@pytest.mark.parametrize(
    ("statement", "warnings"),
    [
        ("rows.update(cents=None)", 0),
        ("editor.execute('UPDATE shop_book SET cents = NULL')", 0),
        ("for row in rows: row.cents = None; row.save(update_fields=['cents'])", 0),
        ("rows.update(cents=None, price=0)", 1),
        ("rows.update(**{'cents': None, 'price': 0})", 1),
        ("rows.update(cents=None); rows.filter(price=0).delete()", 1),
        ("editor.execute('UPDATE shop_book SET cents = NULL, price = 0')", 1),
    ],
)
def test_reverse_is_only_warned_about_if_it_touches_the_old_releases_data(
    books: Books, statement: str, warnings: int
) -> None:
    books.add(migrations.AddField("Book", "cents", IntegerField(null=True)))
    code = f"""
def clear(apps, editor):
    rows = apps.get_model("shop", "Book").objects.all()
    {statement}
"""
    # On MySQL, Django doesn't allow editor.execute() in an atomic RunPython.
    arguments = f"clear, atomic={'editor' not in statement}"
    write(books, 3, OPERATION.replace("halve", arguments), POST_DEPLOY, head=code)
    roll_out()

    output = migrate("--pre-deploy", "--rollback-to", old_release())

    assert len(find_warnings(output)) == warnings
    assert column("cents") == [None]
