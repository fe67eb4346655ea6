"""A lock timeout never makes a command repeat the Python code of a migration."""

from __future__ import annotations

from collections.abc import Iterator
from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, migrations, transaction
from django.db.migrations.operations.base import Operation
from django.db.models import BigAutoField, IntegerField

from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.fields import refer
from tests.support.interference import before, client
from tests.support.logins import as_role
from tests.support.marks import only_postgresql, only_servers
from tests.support.sql import applied, column, execute

pytestmark = only_servers

ID = "id", BigAutoField(primary_key=True)
ADD_STOCK = migrations.AddField("Book", "stock", IntegerField(null=True))
REPORT = "BEGIN", "LOCK TABLE shop_book IN ROW EXCLUSIVE MODE"
DEADLOCK = {
    "postgresql": "DO $$BEGIN RAISE deadlock_detected; END$$",
    "mysql": "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213",
}

runs: list[str] = []


def send_mail(*arguments: object) -> None:
    runs.append("mail")


def meet_deadlock(*arguments: object) -> None:
    send_mail()
    assert len(runs) == 1
    execute("UPDATE shop_book SET title = 'changed'")
    execute(DEADLOCK[VENDOR])


class SendMail(Operation):
    def state_forwards(self, *arguments: Any) -> None:
        pass

    def database_forwards(self, *arguments: Any) -> None:
        send_mail()


CODE = migrations.RunPython(send_mail, send_mail)
OWN_APPLY = """
    def apply(self, *arguments, **options):
        from tests.migrate.steps.test_project_code import send_mail
        send_mail()
        return super().apply(*arguments, **options)
"""


@pytest.fixture(autouse=True)
def _deployed(books: Books, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    books.deploy()
    books.insert(title="a")
    monkeypatch.setattr("syzygy.database.backends.timeouts.GIVE_UP_AFTER_CODE", 60)
    yield
    runs.clear()
    connection.close()


def migrate_behind_a_report(
    *arguments: str, statements: tuple[str, ...] = REPORT
) -> None:
    """Run "migrate" while a client uses the books, until the command waits for it."""
    with client(*statements) as report:

        class Output(StringIO):
            def write(self, text: str) -> int:
                if "Waiting for a lock" in text:
                    report.execute("COMMIT")
                return super().write(text)

        output = Output()
        call_command("migrate", *arguments, stdout=output, short_errors=True)
    assert "Waiting for a lock" in output.getvalue()


@only_postgresql
@pytest.mark.parametrize(
    "operations",
    [
        [CODE, ADD_STOCK],
        [ADD_STOCK, CODE],
        [SendMail(), ADD_STOCK],
        [migrations.SeparateDatabaseAndState([CODE]), ADD_STOCK],
        # No client waits for a table that doesn't exist yet.
        [migrations.CreateModel("Review", [ID, ("book", refer("shop.Book"))]), CODE],
    ],
)
def test_code_runs_once_although_a_statement_waits(
    books: Books, operations: list[Any]
) -> None:
    books.add(*operations)
    migrate_behind_a_report()
    assert runs == ["mail"]
    books.assert_same_as_django()


@only_postgresql
def test_reverse_code_runs_once(books: Books) -> None:
    books.add(ADD_STOCK, migrations.RunPython(migrations.RunPython.noop, send_mail))
    migrate()
    migrate_behind_a_report("shop", "0001")
    assert runs == ["mail"]


@only_postgresql
def test_own_apply_method_runs_once(books: Books) -> None:
    books.add(ADD_STOCK)
    path = books.project.path("shop", "0002_step")
    path.write_text(path.read_text() + OWN_APPLY)
    migrate_behind_a_report()
    assert runs == ["mail"]


@only_postgresql
@pytest.mark.parametrize(
    "locking",
    [
        migrations.AddField("Shelf", "size", IntegerField(null=True)),
        migrations.DeleteModel("Shelf"),
    ],
)
def test_command_stops_rather_than_wait_with_a_locked_table(
    books: Books, locking: Any
) -> None:
    books.add(migrations.CreateModel("Shelf", [ID]))
    migrate()
    books.add(locking, CODE, ADD_STOCK)
    with pytest.raises(CommandError, match=r"(?s)code has run.*rolled back.*move"):
        migrate_behind_a_report()
    assert runs == ["mail"]
    assert applied() == ["0001", "0002"]
    migrate()
    books.assert_same_as_django()


@only_postgresql
def test_command_stops_if_it_cannot_see_its_own_locks(books: Books) -> None:
    books.add(CODE, ADD_STOCK)
    with (
        as_role(books, "SELECT ON pg_locks"),
        pytest.raises(CommandError, match="code has run"),
    ):
        migrate_behind_a_report()
    assert applied() == ["0001"]


@only_postgresql
def test_statement_after_code_is_not_retried_for_long(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syzygy.database.backends.timeouts.GIVE_UP_AFTER_CODE", 0.3)
    books.add(CODE, ADD_STOCK)
    with client(*REPORT), pytest.raises(CommandError, match="has been using shop_book"):
        migrate()
    assert runs == ["mail"]


def test_deadlock_in_code_is_named_and_not_retried(books: Books) -> None:
    books.add(migrations.RunPython(meet_deadlock))
    with pytest.raises(CommandError, match=r"(?s)a deadlock.*code has run"):
        migrate()
    assert column("title") == ["a"]


@only_postgresql
def test_deadlock_after_code_is_not_retried(books: Books) -> None:
    """The other session waits for a row that the code has locked."""
    books.add(CODE, ADD_STOCK)
    deadlock = before("ALTER TABLE .shop_book", lambda: execute(DEADLOCK[VENDOR]))
    with deadlock, pytest.raises(CommandError, match=r"(?s)a deadlock.*code has run"):
        migrate()
    assert applied() == ["0001"]


@only_postgresql
def test_deadlock_without_code_is_named_and_retried(books: Books) -> None:
    execute("CREATE SEQUENCE attempts")
    fail_once = (
        "DO $$BEGIN IF nextval('attempts') = 1 "
        "THEN RAISE deadlock_detected; END IF; END$$"
    )
    books.add(migrations.RunSQL(fail_once))
    assert "a deadlock" in migrate()
    assert applied() == ["0001", "0002"]


def alter_in_own_transaction(*arguments: object) -> None:
    send_mail()
    # On MySQL, Django has begun a transaction, whose savepoints DDL would discard.
    with transaction.atomic(savepoint=False):
        execute("INSERT INTO shop_book (title) VALUES ('b')")
        execute("ALTER TABLE shop_book ADD extra integer")


@pytest.mark.parametrize("atomic", [False, True])
def test_ddl_in_a_transaction_of_the_code_is_retried(
    books: Books, atomic: bool
) -> None:
    books.add(migrations.RunPython(alter_in_own_transaction), atomic=atomic)
    # Without a timeout of Syzygy's, the statement fails instead of waiting forever.
    execute(
        "SET lock_wait_timeout = 9" if VENDOR == "mysql" else "SET lock_timeout = 9000"
    )
    migrate_behind_a_report(statements=("BEGIN", "SELECT * FROM shop_book"))
    assert runs == ["mail"]
    assert column("extra") == [None, None]


def alter_two_tables(*arguments: object) -> None:
    execute("ALTER TABLE legacy ADD extra integer")
    execute("ALTER TABLE shop_book ADD extra integer")


@only_postgresql
def test_transaction_of_the_code_does_not_wait_while_it_blocks(books: Books) -> None:
    execute("CREATE TABLE legacy (id integer); SET statement_timeout = 9000")
    books.add(migrations.RunPython(alter_two_tables, atomic=True), atomic=False)
    with client(*REPORT), pytest.raises(CommandError, match="Python code has run"):
        migrate()
    migrate()
    assert column("extra") == [None]
