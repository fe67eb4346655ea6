"""A lock timeout never makes a command repeat the Python code of a migration."""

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
from tests.support.sources import write
from tests.support.sql import applied, column, execute

pytestmark = only_servers

PRIMARY_KEY = "id", BigAutoField(primary_key=True)
ADD_NULLABLE_STOCK = migrations.AddField("Book", "stock", IntegerField(null=True))
BEGIN_AND_LOCK_BOOKS = "BEGIN", "LOCK TABLE shop_book IN ROW EXCLUSIVE MODE"
RAISE_DEADLOCK_SQL = {
    "postgresql": "DO $$BEGIN RAISE deadlock_detected; END$$",
    "mysql": "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213",
}

outbox: list[str] = []


def send_mail(*arguments: object) -> None:
    """Stand in for a side effect that a rollback of the transaction can't undo."""
    outbox.append("mail")


def change_title_and_deadlock(*arguments: object) -> None:
    send_mail()
    assert len(outbox) == 1
    execute("UPDATE shop_book SET title = 'changed'")
    execute(RAISE_DEADLOCK_SQL[VENDOR])


class SendMail(Operation):
    def state_forwards(self, *arguments: Any) -> None:
        pass

    def database_forwards(self, *arguments: Any) -> None:
        send_mail()


APPLY_METHOD_THAT_SENDS_MAIL = """
    def apply(self, *arguments, **options):
        from tests.migrate.steps.test_project_code import send_mail
        send_mail()
        return super().apply(*arguments, **options)
"""


@pytest.fixture(autouse=True)
def _patient_retries(books: Books, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Retry for longer than a busy machine needs, and clean up after the test."""
    monkeypatch.setattr("syzygy.database.backends.timeouts.GIVE_UP_AFTER_CODE", 60)
    yield
    outbox.clear()
    connection.close()


def migrate_while_a_client_locks_books(
    *arguments: str, statements: tuple[str, ...] = BEGIN_AND_LOCK_BOOKS
) -> None:
    """Run ``migrate`` while a client holds a lock, and release it after a timeout."""
    with client(*statements) as cursor:

        class Output(StringIO):
            def write(self, text: str) -> int:
                if "Waiting for a lock" in text:
                    cursor.execute("COMMIT")
                return super().write(text)

        output = Output()
        call_command("migrate", *arguments, stdout=output, short_errors=True)
    assert "Waiting for a lock" in output.getvalue()


@only_postgresql
@pytest.mark.parametrize(
    "operations",
    [
        [migrations.RunPython(send_mail, send_mail), ADD_NULLABLE_STOCK],
        [ADD_NULLABLE_STOCK, migrations.RunPython(send_mail, send_mail)],
        [SendMail(), ADD_NULLABLE_STOCK],
        [
            migrations.SeparateDatabaseAndState(
                [migrations.RunPython(send_mail, send_mail)]
            ),
            ADD_NULLABLE_STOCK,
        ],
        # No client waits for a table that doesn't exist yet.
        [
            migrations.CreateModel(
                "Review", [PRIMARY_KEY, ("book", refer("shop.Book"))]
            ),
            migrations.RunPython(send_mail, send_mail),
        ],
    ],
)
def test_code_runs_once_although_a_statement_waits(
    books: Books, operations: list[Any]
) -> None:
    """A client locks shop_book until migrate reports that it's waiting.

    send_mail() and SendMail append to ``outbox``, so retrying the whole migration would
    leave two mails there.
    """
    books.deploy()
    books.insert(title="a")
    books.add(*operations)

    migrate_while_a_client_locks_books()

    assert outbox == ["mail"]
    books.assert_same_as_django()


@only_postgresql
def test_reverse_code_runs_once(books: Books) -> None:
    """Unapplying sends mail, and then has to wait for a client to drop the column."""
    books.deploy()
    books.insert(title="a")
    books.add(
        ADD_NULLABLE_STOCK, migrations.RunPython(migrations.RunPython.noop, send_mail)
    )

    migrate()
    migrate_while_a_client_locks_books("shop", "0001")

    assert outbox == ["mail"]


@only_postgresql
def test_own_apply_method_runs_once(books: Books) -> None:
    """The migration overrides apply() to send mail, and its AddField has to wait."""
    books.deploy()
    books.insert(title="a")
    books.add(ADD_NULLABLE_STOCK, name="stock")
    path = books.project.path("shop", "0002_stock")
    path.write_text(path.read_text() + APPLY_METHOD_THAT_SENDS_MAIL)

    migrate_while_a_client_locks_books()

    assert outbox == ["mail"]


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
    """The migration has locked shop_shelf and sent mail when it waits for books."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.CreateModel("Shelf", [PRIMARY_KEY]))
    migrate()
    books.add(locking, migrations.RunPython(send_mail, send_mail), ADD_NULLABLE_STOCK)

    with pytest.raises(CommandError, match=r"(?s)code has run.*rolled back.*move"):
        migrate_while_a_client_locks_books()
    assert outbox == ["mail"]
    assert applied() == ["0001", "0002"]

    migrate()
    books.assert_same_as_django()


@only_postgresql
def test_command_stops_if_it_cannot_see_its_own_locks(books: Books) -> None:
    """The role is denied access to ``pg_locks``."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.RunPython(send_mail, send_mail), ADD_NULLABLE_STOCK)

    with (
        as_role(books, "SELECT ON pg_locks"),
        pytest.raises(CommandError, match="code has run"),
    ):
        migrate_while_a_client_locks_books()

    assert applied() == ["0001"]


@only_postgresql
def test_statement_after_code_is_not_retried_for_long(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client never releases its lock, so migrate gives up after 0.3 seconds."""
    books.deploy()
    books.insert(title="a")
    monkeypatch.setattr("syzygy.database.backends.timeouts.GIVE_UP_AFTER_CODE", 0.3)
    books.add(migrations.RunPython(send_mail, send_mail), ADD_NULLABLE_STOCK)

    with (
        client(*BEGIN_AND_LOCK_BOOKS),
        pytest.raises(CommandError, match="has been using shop_book"),
    ):
        migrate()

    assert outbox == ["mail"]


def test_deadlock_in_code_is_named_and_not_retried(books: Books) -> None:
    """The function changes the title and deadlocks. It asserts that it runs once."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.RunPython(change_title_and_deadlock))

    with pytest.raises(CommandError, match=r"(?s)a deadlock.*code has run"):
        migrate()

    assert column("title") == ["a"]  # The change was rolled back.


@only_postgresql
def test_deadlock_after_code_is_not_retried(books: Books) -> None:
    """The other session waits for a row that the code has locked."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.RunPython(send_mail, send_mail), ADD_NULLABLE_STOCK)
    deadlock = before(
        "ALTER TABLE .shop_book", lambda: execute(RAISE_DEADLOCK_SQL[VENDOR])
    )

    with deadlock, pytest.raises(CommandError, match=r"(?s)a deadlock.*code has run"):
        migrate()

    assert applied() == ["0001"]


@only_postgresql
def test_deadlock_without_code_is_named_and_retried(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    execute("CREATE SEQUENCE attempts")
    fail_once = (
        "DO $$BEGIN IF nextval('attempts') = 1 "
        "THEN RAISE deadlock_detected; END IF; END$$"
    )
    books.add(migrations.RunSQL(fail_once))

    assert "a deadlock" in migrate()
    assert applied() == ["0001", "0002"]


def send_mail_insert_and_add_extra_column(*arguments: object) -> None:
    send_mail()
    # On MySQL, Django has begun a transaction, whose savepoints DDL would discard.
    with transaction.atomic(savepoint=False):
        execute("INSERT INTO shop_book (title) VALUES ('b')")
        execute("ALTER TABLE shop_book ADD extra integer")


@pytest.mark.parametrize("atomic", [False, True])
def test_ddl_in_a_transaction_of_the_code_is_retried(
    books: Books, atomic: bool
) -> None:
    """The function inserts a second book and alters the table in an atomic block."""
    books.deploy()
    books.insert(title="a")
    books.add(
        migrations.RunPython(send_mail_insert_and_add_extra_column), atomic=atomic
    )
    # Without a timeout of Syzygy's, the statement fails instead of waiting forever.
    execute(
        "SET lock_wait_timeout = 9" if VENDOR == "mysql" else "SET lock_timeout = 9000"
    )

    migrate_while_a_client_locks_books(statements=("BEGIN", "SELECT * FROM shop_book"))

    assert outbox == ["mail"]
    assert column("extra") == [None, None]


def add_extra_column_to_legacy_and_books(*arguments: object) -> None:
    execute("ALTER TABLE legacy ADD extra integer")
    execute("ALTER TABLE shop_book ADD extra integer")


@only_postgresql
def test_transaction_of_the_code_does_not_wait_while_it_blocks(books: Books) -> None:
    """The function already holds a lock on "legacy" when it has to wait for books."""
    books.deploy()
    books.insert(title="a")
    execute("CREATE TABLE legacy (id integer); SET statement_timeout = 9000")
    books.add(
        migrations.RunPython(add_extra_column_to_legacy_and_books, atomic=True),
        atomic=False,
    )
    with (
        client(*BEGIN_AND_LOCK_BOOKS),
        pytest.raises(CommandError, match="Python code has run"),
    ):
        migrate()

    migrate()

    assert column("extra") == [None]


INSERT_TITLES = """
class InsertTitles(migrations.operations.base.Operation):
    def __init__(self, titles):
        self.titles = titles

    def state_forwards(self, app_label, state):
        pass

    def database_forwards(self, app_label, editor, from_state, to_state):
        for title in self.titles:
            editor.execute("INSERT INTO shop_book (title) VALUES (%s)", [title])
"""


@pytest.mark.parametrize("argument", ["iter(['a', 'b'])", "titles=iter(['a', 'b'])"])
def test_custom_operation_gets_its_iterator_unread(books: Books, argument: str) -> None:
    books.deploy()
    write(books, 2, f"InsertTitles({argument})", head=INSERT_TITLES)

    migrate()

    assert column("title") == ["a", "b"]
