"""On MySQL, a migration fails halfway, and is corrected, or its entry is forged."""

from __future__ import annotations

import json
import re
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest
from django.core.management import CommandError
from django.db import OperationalError, connection
from django.db import migrations as m
from django.db.migrations.operations.base import Operation
from django.db.models import (
    BigAutoField,
    CheckConstraint,
    Index,
    ManyToManyField,
    Q,
    UniqueConstraint,
    UUIDField,
)

from syzygy.journal.records import Entry, EntryKey, EntryStatus, Kind
from syzygy.journal.tables import Journal
from syzygy.steps.database import Database
from syzygy.steps.resume.interrupted import complete
from syzygy.steps.resume.progress import find_unfinished
from syzygy.steps.step import Step
from tests.support.books import (
    Books,
    applied,
    column,
    execute,
    migrate,
    migrate_with_django,
    only_mysql,
    query,
)
from tests.support.fields import char, refer
from tests.support.moments import before
from tests.support.planned import read_plan
from tests.support.schema import schema

pytestmark = only_mysql

PRE = "--pre-deploy"
ENTRIES = "syzygy_temporary_change"
UNFINISHED = "kind = 'unfinished statement'"
UPDATE = "UPDATE shop_book SET title = concat(title, '+')"
FAIL = "INSERT INTO missing VALUES (1)"
FAILING = m.RunSQL(FAIL, m.RunSQL.noop)
ADD_A = m.AddField("Book", "a", char(10, default="x"))
ADD_B = m.AddField("Book", "b", char(10, null=True))
ADD_X = "ALTER TABLE shop_book ADD x integer"


@pytest.fixture(autouse=True)
def _deployed(books: Books) -> None:
    books.deploy("'a', 1", sequel=refer("shop.Book", db_column="sequel"))


def allow_null(**options: Any) -> Operation:
    """Django drops the foreign key, alters the column, and adds the key again."""
    field = refer("shop.Book", null=True, db_column="sequel", **options)
    return m.AlterField("Book", "sequel", field)


def create_link(length: int, indexed: str, condition: Q | None = None) -> Operation:
    """Return an operation whose second statement fails for a long indexed field."""
    fields = [
        ("id", BigAutoField(primary_key=True)),
        ("kind", char(10)),
        ("url", char(length)),
    ]
    index = Index(fields=["id", indexed], name="by_field", condition=condition)
    return m.CreateModel("Link", fields, {"indexes": [index]})


def fail(*arguments: str) -> str:
    with pytest.raises(CommandError) as caught:
        migrate(*arguments)
    return str(caught.value)


def cancel_at(statement: str, *arguments: str) -> None:
    def cancel() -> None:
        raise OperationalError(1317, "Query execution was interrupted")

    with before(statement, cancel):
        fail(*arguments)


def refuse(*arguments: str) -> str:
    """Return the message of a command that is refused before any change."""
    state = schema(), column("title"), applied()
    message = fail(*arguments)
    assert "can't be" in message or "forged" in message
    assert (schema(), column("title"), applied()) == state
    return message


def run_printed_sql(message: str) -> None:
    [statement] = re.findall(r"(?m)^\w.*;$", message)
    execute(statement)


def read_entry() -> Any:
    [(definition,)] = query(f"SELECT definition FROM {ENTRIES} WHERE {UNFINISHED}")
    return json.loads(definition)


def write_entry(definition: object) -> None:
    with connection.cursor() as cursor:
        sql = f"UPDATE {ENTRIES} SET definition = %s WHERE {UNFINISHED}"
        cursor.execute(sql, [json.dumps(definition)])


@contextmanager
def replaying_entry() -> Iterator[None]:
    """Copy the entry, and put the copy into the journal after the block."""
    [row] = query(f"SELECT * FROM {ENTRIES} WHERE {UNFINISHED}")
    yield
    with connection.cursor() as cursor:
        cursor.execute(f"INSERT INTO {ENTRIES} VALUES %s", [row])


def add_earlier_migration(books: Books) -> None:
    """Write a migration that changes rows, and runs before the interrupted one."""
    books.project.add(
        "shop",
        "0001_other",
        [m.RunSQL(UPDATE)],
        dependencies=[("shop", "0001_step")],
        run_before=[("shop", "0002_step")],
    )


def assert_finished(books: Books) -> None:
    books.assert_same_as_django()
    assert not query(f"SELECT kind FROM {ENTRIES}")


# Corrections.


@pytest.mark.parametrize(
    "corrected",
    [
        [ADD_A, m.RunSQL(UPDATE)],
        [ADD_A, m.RunSQL(UPDATE), m.RunSQL(ADD_X), ADD_B],
        [ADD_A, m.RunSQL(f"{UPDATE}; -- Once.\n{ADD_X}"), ADD_B],
        [
            m.AddField("Book", "a", char(10, default="x", help_text="New.")),
            m.RunSQL(UPDATE, "DO 1"),
        ],
    ],
    ids=["removed", "inserted", "appended", "without-sql"],
)
def test_correction_of_what_has_not_run(books: Books, corrected: list[Any]) -> None:
    books.add(
        ADD_A, m.RunSQL(UPDATE), FAILING, m.AddField("Book", "c", char(default=""))
    )
    fail(PRE)
    books.correct(*corrected)
    planned = [sql for step in read_plan(PRE) for sql in step["sql"]]
    assert not any("concat" in sql or "`a`" in sql for sql in planned)
    migrate(PRE)
    migrate()
    assert_finished(books)


@pytest.mark.parametrize(
    "edited",
    [
        [m.AddField("Book", "a", char(20, default="x")), ADD_B],
        [ADD_B, ADD_A],
        [ADD_B],
        [],
        [m.RunSQL(UPDATE), ADD_A, ADD_B],
    ],
    ids=["edited", "reordered", "removed", "empty", "inserted"],
)
def test_edit_of_what_has_run_is_refused(books: Books, edited: list[Any]) -> None:
    books.add(ADD_A, ADD_B, FAILING)
    fail(PRE)
    books.correct(*edited)
    add_earlier_migration(books)
    message = refuse(PRE)
    assert "ADD COLUMN `a` varchar(10)" in message
    assert "ADD COLUMN `b`" in message
    execute("ALTER TABLE shop_book DROP a, DROP b")
    run_printed_sql(message)
    migrate(PRE)
    migrate()
    assert_finished(books)


def test_restored_file_is_resumed(books: Books) -> None:
    longer = char(20, default="x")
    books.add(ADD_A, FAILING)
    fail()
    books.correct(m.AddField("Book", "a", longer))
    assert "restore that part of the file" in refuse()
    books.correct(ADD_A, m.AlterField("Book", "a", longer))
    migrate()
    assert_finished(books)


def test_correction_of_the_rest_of_an_operation(books: Books) -> None:
    books.add(ADD_B, create_link(4000, "url"))
    assert "too long" in fail()
    assert "these statements of one of its operations remain" in fail()
    books.correct(ADD_B, create_link(4000, "kind"))
    migrate()
    assert_finished(books)


def test_half_of_an_edited_operation_is_reverted_by_hand(books: Books) -> None:
    books.add(ADD_B, create_link(4000, "url"))
    fail()
    books.correct(ADD_B, create_link(200, "url"))
    message = refuse()
    assert "CREATE TABLE `shop_link`" in message
    assert "revert by hand only the last 1 statement" in message
    execute("DROP TABLE shop_link")
    migrate()
    assert_finished(books)


def test_edited_operation_does_not_lose_its_foreign_key(books: Books) -> None:
    books.add(allow_null())
    cancel_at("ALTER TABLE .shop_book. MODIFY")
    books.correct(allow_null(default=1))
    assert "DROP FOREIGN KEY" in refuse()
    books.correct(allow_null())
    migrate()
    assert_finished(books)


@pytest.mark.parametrize("is_nested", [False, True])
def test_correction_of_a_script(books: Books, is_nested: bool) -> None:
    def script(*statements: str) -> Operation:
        operation = m.RunSQL("; ".join(statements))
        if is_nested:
            return m.SeparateDatabaseAndState([ADD_B, operation], [ADD_B])
        return operation

    books.add(script(UPDATE, ADD_X, FAIL))
    fail()
    assert "UPDATE" not in json.dumps(read_entry())
    for edited in (script(UPDATE, f"{ADD_X} DEFAULT 1", "DO 1"), script(UPDATE)):
        books.correct(edited)
        assert "the first 2 statements of the file's own SQL" in refuse()
    books.correct(script(UPDATE, ADD_X, UPDATE))
    migrate()
    assert_finished(books)


@pytest.mark.parametrize(
    "edited", [[], [ADD_A], [m.RunSQL(ADD_X)]], ids=["removed", "replaced", "edited"]
)
def test_script_that_has_run_in_part_has_to_stay(
    books: Books, edited: list[Any]
) -> None:
    books.add(ADD_B, m.RunSQL([UPDATE, FAIL]))
    fail()
    books.correct(ADD_B, *edited)
    add_earlier_migration(books)
    assert "the first 1 statement of the file's own SQL" in refuse()


def test_operation_whose_first_part_has_run_is_not_edited(books: Books) -> None:
    # The column is added empty, and becomes unique in a later part.
    books.add(m.AddField("Book", "token", UUIDField(default=uuid.uuid4, unique=True)))
    cancel_at("ALTER TABLE .shop_book. (?!ADD COLUMN)")
    books.correct(
        m.AddField("Book", "token", char(99, default=uuid.uuid4, unique=True))
    )
    assert "restore that part of the file" in refuse()


def test_statements_after_a_rename_are_not_written_again(books: Books) -> None:
    books.add(ADD_B)
    books.add(m.AlterField("Book", "b", char(20, null=True, db_column="c")))
    cancel_at("ALTER TABLE .shop_book. MODIFY")
    books.correct(m.AlterField("Book", "b", char(30, null=True, db_column="c")))
    assert "restore that operation in the file" in refuse()


def test_edited_operation_whose_sql_cannot_be_written_is_refused(books: Books) -> None:
    books.add(create_link(200, "url"))
    cancel_at("CREATE INDEX")
    books.correct(create_link(200, "url", condition=Q(id="no number")))
    assert "restore that operation in the file" in refuse()


@pytest.mark.parametrize("statement", [UPDATE, ADD_X], ids=["rows", "table"])
def test_statement_runs_once_if_the_command_is_killed_after_it(
    books: Books, statement: str
) -> None:
    books.add(m.RunSQL([statement]))

    def kill_afterwards(run: Any, sql: str, *args: Any) -> Any:
        result = run(sql, *args)
        if sql == statement:
            raise SystemExit
        return result

    with connection.execute_wrapper(kill_afterwards), pytest.raises(SystemExit):
        migrate()
    connection.close()
    migrate()
    assert_finished(books)


def test_stored_statement_takes_no_long_lock(books: Books, settings: Any) -> None:
    books.add(allow_null())
    cancel_at("ALTER TABLE .shop_book. ADD CONSTRAINT")
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    database = Database(Journal(connection))
    [point] = find_unfinished(database.journal)
    step = next(complete(database, point))
    assert isinstance(step, Step)
    with pytest.raises(OperationalError, match="would block writes"):
        step.run()
    migrate("--allow-long-locks")
    assert_finished(books)


def test_prepared_statement_is_prepared_again(books: Books) -> None:
    books.add(
        m.RunSQL(f"{UPDATE}; SET @sql = '{ADD_X}'; PREPARE s FROM @sql; EXECUTE s")
    )
    cancel_at("EXECUTE")
    connection.close()
    migrate()
    assert_finished(books)


@pytest.mark.parametrize("is_one_operation", [True, False])
def test_variables_are_set_again(books: Books, is_one_operation: bool) -> None:
    head = f"SET @x = 7; SET @old = @@time_zone, time_zone = '+05:00'; {UPDATE};"
    tail = (
        "UPDATE shop_book SET title = concat(title, @x, hour(from_unixtime(0)));"
        "SET time_zone = @old"
    )

    def divide(rest: str) -> list[Operation]:
        if is_one_operation:
            return [m.RunSQL(head + rest)]
        return [m.RunSQL(head), m.RunSQL(rest)]

    books.add(*divide(f"{FAIL}; {tail}"))
    fail()
    connection.close()
    books.correct(*divide(tail))
    migrate()
    assert column("title") == ["a+75"]


@pytest.mark.parametrize(
    ("head", "value"),
    [
        ("SELECT max(id) INTO @x FROM shop_book", "@x"),
        (f"SET @y = (SELECT max(id) FROM shop_book); SET @x = @y; {UPDATE}", "@x"),
        ("INSERT INTO shop_book (title, sequel) VALUES ('b', 1)", "LAST_INSERT_ID()"),
    ],
)
def test_value_of_the_lost_session_is_not_read(
    books: Books, head: str, value: str
) -> None:
    tail = "UPDATE shop_book SET title = {} WHERE id = 1"
    books.add(m.RunSQL(f"{head}; {FAIL}; {tail.format(value)}"))
    fail()
    connection.close()
    books.correct(m.RunSQL(f"{head}; {tail.format(value)}"))
    assert f"reads {value}, which was lost" in refuse()
    books.correct(m.RunSQL(f"{head}; SET @x = 3; {tail.format('@x')}"))
    migrate()
    assert column("title")[0] == "3"


@pytest.mark.parametrize(
    ("operation", "reversal"),
    [
        (m.AddIndex("Book", Index(fields=["title"], name="i")), "DROP INDEX i"),
        (m.AlterField("Book", "title", char(90)), "MODIFY title varchar(20) NOT NULL"),
        (m.RunSQL(ADD_X), "DROP x"),
    ],
)
def test_operation_that_was_reverted_by_hand_is_not_skipped(
    books: Books, operation: Operation, reversal: str
) -> None:
    books.add(operation, FAILING)
    fail()
    fail()
    execute(f"ALTER TABLE shop_book {reversal}")
    books.correct(operation)
    run_printed_sql(refuse())
    migrate()
    assert_finished(books)


UNIQUE = m.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u"))
DROP_UNIQUE = "ALTER TABLE shop_book DROP INDEX u"
ADD_UNIQUE = "ALTER TABLE shop_book ADD CONSTRAINT u UNIQUE (title)"


def update_rows(apps: Any, editor: Any) -> None:
    execute("UPDATE shop_book SET title = 'b'", editor.connection.alias)


def drop_unique(apps: Any, editor: Any) -> None:
    execute(DROP_UNIQUE, editor.connection.alias)


def interrupt_at(statement: str, *, has_run: bool = False) -> None:
    """Press Ctrl+C during a statement. As after a kill, nothing more is recorded."""

    def interrupt(run: Any, sql: str, *arguments: Any) -> Any:
        if not re.match(statement, sql):
            return run(sql, *arguments)
        if has_run:
            run(sql, *arguments)
        raise KeyboardInterrupt

    with connection.execute_wrapper(interrupt), pytest.raises(KeyboardInterrupt):
        migrate()


@pytest.mark.parametrize(
    ("last", "statement", "has_run"),
    [
        (m.RunPython(update_rows), "UPDATE shop_book", False),
        (m.RunSQL(ADD_X), ADD_X, False),
        (m.AlterField("Book", "b", char(30, null=True)), ".* MODIFY .b.", False),
        (m.AlterField("Book", "b", char(30, null=True)), ".* MODIFY .b.", True),
    ],
)
def test_one_change_that_was_reverted_after_an_interruption_is_not_skipped(
    books: Books, last: Operation, statement: str, has_run: bool
) -> None:
    books.add(UNIQUE, ADD_B, last, stage="pre_deploy")
    interrupt_at(statement, has_run=has_run)
    execute(DROP_UNIQUE)
    # This command doesn't run the migration, and must keep the evidence.
    migrate("shop", "0001")
    assert "shop_book.UNIQUE KEY u\n" in refuse()
    execute(ADD_UNIQUE)
    migrate()
    assert_finished(books)


def test_statement_that_finished_after_an_interruption_is_not_skipped(
    books: Books,
) -> None:
    books.add(UNIQUE, m.RunSQL(UPDATE), stage="pre_deploy")
    interrupt_at(".* ADD CONSTRAINT .u.", has_run=True)
    cancel_at("UPDATE shop_book")
    execute(DROP_UNIQUE)
    run_printed_sql(refuse())
    migrate()
    assert_finished(books)


def test_repair_by_hand_is_not_taken_for_the_interrupted_statement(
    books: Books,
) -> None:
    books.add(m.RunSQL(ADD_X), ADD_B, UNIQUE, stage="pre_deploy")
    interrupt_at(".* ADD CONSTRAINT .u.")
    execute("ALTER TABLE shop_book DROP x")
    refuse()
    # The columns now have another order.
    execute(ADD_X)
    migrate()
    assert_finished(books)


def test_other_changes_by_hand_are_accepted(books: Books) -> None:
    execute("CREATE INDEX old ON shop_book (title)")
    prequel = refer("shop.Book", null=True, db_column="prequel")
    books.add(ADD_B, m.AddField("Book", "prequel", prequel), m.RunPython(update_rows))
    interrupt_at("UPDATE shop_book")
    # The new index replaces the implicit index of the foreign key.
    execute("ALTER TABLE shop_book DROP INDEX old, MODIFY b text, ADD INDEX (prequel)")
    execute("INSERT INTO shop_book (title, sequel) VALUES ('b', 1)")
    migrate()
    assert applied() == ["0001", "0002"]


@pytest.mark.parametrize(
    ("operations", "statement"),
    [
        ([m.RemoveConstraint("Book", "u")], ".* DROP INDEX"),
        ([m.RunSQL("ALTER TABLE shop_book DROP title")], ".* DROP title"),
        ([m.RunPython(drop_unique), ADD_B], ".* ADD COLUMN"),
        ([m.RunSQL(f"PREPARE s FROM '{DROP_UNIQUE}'; EXECUTE s; {ADD_X}")], ADD_X),
        ([m.RunSQL(f"CREATE TEMPORARY TABLE t (n integer); {ADD_X}")], ADD_X),
        (
            [m.AlterModelTable("Book", "other"), m.AlterModelTable("Book", None)],
            "RENAME TABLE .other.",
        ),
    ],
    ids=["operation", "column", "python", "prepared", "temporary", "renamed"],
)
def test_migration_may_revert_its_own_changes(
    books: Books, operations: list[Operation], statement: str
) -> None:
    books.add(UNIQUE, *operations, stage="post_deploy")
    interrupt_at(statement, has_run=True)
    connection.close()
    migrate()
    assert applied() == ["0001", "0002"]


@pytest.mark.parametrize(
    "operations",
    [
        [m.RemoveField("Book", "sequel")],
        [m.AlterField("Book", "b", char(30, default="x"))],
        [m.RemoveConstraint("Book", "u"), UNIQUE],
    ],
    ids=["dropped column", "not null", "replaced constraint"],
)
def test_pre_deploy_reverts_no_finished_operation(
    books: Books, operations: list[Operation]
) -> None:
    old_unique = UniqueConstraint(fields=["title", "id"], name="u")
    books.add(ADD_B, m.AddConstraint("Book", old_unique))
    migrate()
    books.add(*operations, m.RunSQL(UPDATE), stage="post_deploy")
    cancel_at("UPDATE shop_book")
    migrate(PRE)
    migrate()
    books.assert_same_as_django()


def test_correction_while_reverting(books: Books) -> None:
    books.add(m.RunSQL("DO 1", FAIL), m.RunSQL("DO 2", UPDATE), ADD_B)
    migrate()
    migrate_with_django()
    fail("shop", "0001")
    books.correct(m.RunSQL("DO 1", "DO 1"), m.RunSQL("DO 2", "DO 2"), ADD_B)
    assert "Reverting shop.0002_step was interrupted" in refuse("shop", "0001")
    books.correct(m.RunSQL("DO 1", "DO 1"), m.RunSQL("DO 2", UPDATE), ADD_B)
    migrate("shop", "0001")
    assert (applied(), column("title")) == (["0001"], ["a+"])


def first_function(apps: Any, editor: Any) -> None:
    execute(UPDATE, editor.connection.alias)


def second_function(apps: Any, editor: Any) -> None:
    pass


def test_python_functions_are_told_apart(books: Books) -> None:
    books.add(m.RunPython(first_function), FAILING)
    fail()
    books.correct(m.RunPython(second_function), m.RunPython(first_function))
    refuse()
    books.correct(m.RunPython(first_function), m.RunPython(second_function))
    migrate()
    assert_finished(books)


class Fill(Operation):
    """Alters a table through the editor, and then uses it through a cursor."""

    def state_forwards(self, *arguments: Any) -> None:
        pass

    def database_forwards(self, app_label: str, editor: Any, *states: Any) -> None:
        editor.execute(ADD_X)
        execute("UPDATE shop_book SET x = 1", editor.connection.alias)
        editor.execute("ALTER TABLE shop_book ADD y integer")


def test_custom_operation_runs_as_written_and_is_resumed(books: Books) -> None:
    books.add(Fill(), stage="pre_deploy")
    cancel_at("ALTER TABLE shop_book ADD y")
    migrate()
    assert_finished(books)


class Send(Operation):
    """Sends statements through the editor."""

    def __init__(self, statements: list[str]) -> None:
        self.statements = statements

    def state_forwards(self, *arguments: Any) -> None:
        pass

    def database_forwards(self, app_label: str, editor: Any, *states: Any) -> None:
        for statement in self.statements:
            editor.execute(statement)


def test_statements_that_a_custom_operation_has_sent_have_to_stay(books: Books) -> None:
    books.add(Send([UPDATE, ADD_X, FAIL]))
    fail()
    for edited in (["DO 1", UPDATE], [UPDATE, "DO 1", UPDATE], [UPDATE], []):
        books.correct(Send(edited))
        assert "the first 2 statements of the file's own SQL" in refuse()
    books.correct(Send([UPDATE, ADD_X]))
    migrate()
    assert_finished(books)


def test_another_process_recognizes_the_operations(books: Books) -> None:
    books.add(
        m.AddField("Book", "token", UUIDField(default=uuid.uuid4, null=True)),
        m.AddConstraint(
            "Book", CheckConstraint(condition=Q(sequel__in={1, 2}), name="known")
        ),
        m.AlterUniqueTogether("Book", {("title", "id"), ("token", "id")}),
        m.RunPython(second_function),
        m.RunSQL([("DO %s", [1]), FAIL]),
        stage="pre_deploy",
    )
    assert books.project.run("migrate", PYTHONHASHSEED="1").returncode == 1
    execute("CREATE TABLE missing (n integer)")
    done = books.project.run("migrate", PYTHONHASHSEED="2")
    assert done.returncode == 0, done.stderr


# SECRET_KEY.


@pytest.mark.parametrize("key", ["", "another key"])
def test_most_migrations_are_resumed_without_the_key(
    books: Books, settings: Any, key: str
) -> None:
    books.add(ADD_A, m.RunSQL(UPDATE), create_link(200, "url"))
    cancel_at("CREATE INDEX")
    settings.SECRET_KEY = key
    books.add(allow_null())
    migrate()
    assert_finished(books)


@pytest.mark.parametrize("is_temporary", [False, True])
def test_stored_sql_needs_the_old_key(
    books: Books, settings: Any, is_temporary: bool
) -> None:
    books.add(m.RemoveField("Book", "sequel") if is_temporary else allow_null())
    cancel_at("ALTER TABLE .shop_book. MODIFY", PRE)
    old_key = settings.SECRET_KEY
    settings.SECRET_KEY = "another key"
    message = refuse(PRE)
    assert "untrusted" in message
    assert "SECRET_KEY_FALLBACKS" in message
    settings.SECRET_KEY_FALLBACKS = [old_key]
    migrate(PRE)
    migrate()
    assert_finished(books)


# Forged entries.

ATTACK = "DROP TABLE victim"


@pytest.fixture
def victim() -> Iterator[None]:
    execute("CREATE TABLE victim (n integer)")
    yield
    execute(ATTACK)  # It fails if the attack has succeeded.


def test_forged_statement_of_a_migration_does_not_run(
    books: Books, victim: None
) -> None:
    books.add(create_link(200, "url"))
    cancel_at("CREATE INDEX")
    entry = read_entry()
    entry["current"]["remaining"] = [ATTACK]
    entry["attempt"]["table"] = f"shop_book; {ATTACK}"
    entry["attempt"]["table_digest"] = "x"
    write_entry(entry)
    # The first command doesn't run the migration, and mustn't sign the entry.
    migrate("shop", "0001")
    entry["attempt"]["table"] = ""
    write_entry(entry)
    migrate("shop", "0001")
    migrate()
    assert any("by_field" in line for line in schema())


def test_entry_that_is_signed_again_shows_a_drop(books: Books) -> None:
    """Django drops the join table, and then the table of the model."""
    fields: list[Any] = [
        ("id", BigAutoField(primary_key=True)),
        ("books", ManyToManyField("shop.Book")),
    ]
    books.add(m.CreateModel("Shelf", fields))
    migrate()
    books.add(m.DeleteModel("Shelf"))
    cancel_at("DROP TABLE `shop_shelf`")
    entry = read_entry()
    entry["current"]["drops"] = False
    write_entry(entry)
    cancel_at("DROP TABLE `shop_shelf`")
    assert "was interrupted while it dropped a column or a table" in fail("--undo")
    assert "shop_shelf" in connection.introspection.table_names()


def test_forged_temporary_change_is_untrusted(books: Books, victim: None) -> None:
    books.add(m.RemoveField("Book", "sequel"))
    cancel_at("ALTER TABLE .shop_book. MODIFY", PRE)
    entry = read_entry()
    entry["current"]["remaining"] = [f"DO 1;\n{ATTACK};"]
    write_entry(entry)
    message = refuse(PRE)
    assert "untrusted" in message
    run_printed_sql(message)
    migrate(PRE)


@pytest.mark.parametrize(
    "change",
    [{"position": 2}, {"position": -1}, {"log": "x"}, {"allow_long_locks": True}],
    ids=str,
)
def test_forged_progress_is_refused(books: Books, change: dict[str, Any]) -> None:
    books.add(ADD_B, m.RunSQL(ADD_X))
    cancel_at(ADD_X)
    write_entry(read_entry() | change)
    message = refuse()
    assert "untrusted" in message
    execute("ALTER TABLE shop_book DROP b")
    run_printed_sql(message)
    migrate()
    assert_finished(books)


def test_progress_that_is_damaged_during_the_command_is_refused(books: Books) -> None:
    key = EntryKey(Kind.UNFINISHED_STATEMENT, "", "apply shop.0003_step")
    entry = Entry(key, ("shop", "0003_step"), {"log": "x"}, EntryStatus.DONE)
    books.add(ADD_B)
    books.add(m.RunSQL(UPDATE))
    with before("ALTER TABLE", lambda: Journal(connection).add_entry(entry)):
        assert "damaged or forged" in fail()
    assert column("title") == ["a"]


@pytest.mark.parametrize(
    "name",
    ["apply shop.0009_other", "unapply shop.0001_step", "alter a temporary change"],
)
def test_signature_is_valid_only_for_its_migration(books: Books, name: str) -> None:
    books.add(create_link(200, "url"))
    cancel_at("CREATE INDEX")
    execute(f"UPDATE {ENTRIES} SET column_name = '{name}' WHERE {UNFINISHED}")
    with suppress(CommandError):
        migrate("shop", "0001")
    assert not any("by_field" in line for line in schema())


def test_entry_with_another_owner_is_not_signed_again_with_its_sql(
    books: Books,
) -> None:
    """The file of the owner decides whether the statements may take a long lock."""
    books.add(create_link(200, "url"))
    cancel_at("CREATE INDEX")
    execute(f"UPDATE {ENTRIES} SET migration = '0001_step' WHERE {UNFINISHED}")
    [point] = find_unfinished(Journal(connection))
    assert point.progress.current.remaining
    point.take_over()
    assert point.progress.current.remaining == []


@pytest.mark.parametrize("is_reverted", [False, True])
def test_copy_of_an_old_entry_runs_nothing(books: Books, is_reverted: bool) -> None:
    books.add(allow_null())
    cancel_at("ALTER TABLE .shop_book. MODIFY")
    with replaying_entry():
        migrate()
        if is_reverted:
            migrate("shop", "0001")
        execute(ADD_X)
    expected = schema()
    migrate("shop", "0001" if is_reverted else "0002")
    assert schema() == expected


def test_copy_of_an_old_temporary_change_runs_nothing(books: Books) -> None:
    books.add(m.RemoveField("Book", "sequel"))
    cancel_at("ALTER TABLE .shop_book. MODIFY", PRE)
    with replaying_entry():
        migrate(PRE)
        migrate("--undo")
        execute(ADD_X)
    assert "untrusted" in refuse(PRE)
