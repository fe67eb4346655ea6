"""Messages and logs don't quote stored values or the values in other clients' queries.

They still give enough to find the row or the query.
"""

import logging
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any
from uuid import UUID

import pytest
from django.core.management import call_command
from django.db import IntegrityError, connection, migrations, models
from django.db.migrations.loader import MigrationLoader
from django.db.models import F, Value
from django.db.models.functions import Cast, Upper

from syzygy.database.backends import timeouts
from syzygy.operations import Backfill, ConvertFields
from tests.settings import VENDOR
from tests.support.books import Books, rename_by_conversion
from tests.support.commands import migrate, run
from tests.support.fields import char, refer
from tests.support.interference import client, other_session
from tests.support.marks import only_mysql, only_postgresql, only_servers
from tests.support.processes import wait_until
from tests.support.sql import execute, query

SESSION_KEY = "k3x9q1hunter2hunter2hunter7zp4m8"


def get_book_model() -> Any:
    return MigrationLoader(connection).project_state().apps.get_model("shop", "Book")


# Other clients' queries.


@only_postgresql
@pytest.mark.parametrize(
    ("sql", "shown"),
    [
        ("'hunter2', 'it''s hunter2', 4711, 1.5e3", "?, ?, ?, ?"),
        (r"E'hunter2\\', U&'hunter2', x'4711', id", "E?, U&?, x?, id"),
        (r"E'it\'s hunter2', id", "E?"),
        (r"'\', 'hunter2', id", "?"),
        ("$$it's hunter2$$, $a$ $$ hunter2 $a$, id", "?, ?, id"),
        ("/* it's hunter2 */ id -- hunter2\n, 'hunter2'", "id , ?"),
        ("id /* a /* b */ hunter2 */, id", "id"),
        ("id AS \"it's\", 'hunter2', id AS a1", 'id AS "it\'s", ?, id AS a1'),
        (f"id, '{'hunter2 ' * 200}'", "id, ?"),
        (f"id, $a${'hunter2 ' * 200}$a$", "id, ?"),
    ],
    ids=[
        "plain",
        "prefixed",
        "escaped-quote",
        "final-backslash",
        "dollars",
        "comments",
        "nested-comment",
        "names",
        "cut-off",
        "cut-off-dollars",
    ],
)
def test_lock_holder_is_shown_without_literals_on_postgresql(
    books: Books, sql: str, shown: str
) -> None:
    """The server only keeps a query's first 1,024 bytes."""
    books.deploy()
    books.add(migrations.AddField("Book", "n", models.IntegerField(null=True)))
    books.monkeypatch.setattr(timeouts, "GIVE_UP_AFTER", 0)

    with other_session() as holder:
        [(process,)] = holder("SELECT pg_backend_pid()")
        holder("BEGIN")
        holder(f"DELETE FROM shop_book RETURNING {sql}")
        output = run("migrate", status=1)

    assert f"Process {process} has been using shop_book" in output
    assert f": DELETE FROM shop_book RETURNING {shown}\n" in output
    assert "hunter2" not in output


@contextmanager
def sleeping_on_mysql(sql: str) -> Iterator[int]:
    """Run a query that sleeps until the block ends, and yield its process ID."""
    with other_session() as holder, ThreadPoolExecutor() as pool:
        [(process,)] = holder("SELECT connection_id()")
        pool.submit(holder, sql)
        state = f"SELECT state FROM information_schema.processlist WHERE id = {process}"
        wait_until(lambda: query(state) == [("User sleep",)])
        try:
            yield process
        finally:
            execute(f"KILL QUERY {process}")


@only_mysql
@pytest.mark.parametrize(
    ("sql", "shown"),
    [
        ("""'hunter2', "it's hunter2", 0xab12, -47.11""", "?, ?, ?, -?"),
        ("id AS `it's`, 'hunter2' # hunter2\n", "id AS `it's`, ?"),
        (r"""id, "a\" hunter2", id""", "id, ?"),
    ],
    ids=["literals", "names-and-comments", "escaped-quote"],
)
def test_lock_holder_is_shown_without_literals_on_mysql(
    books: Books, sql: str, shown: str
) -> None:
    is_recorded = query("""
        SELECT 1 FROM performance_schema.setup_instruments
        WHERE name = 'wait/lock/metadata/sql/mdl' AND enabled = 'YES'
    """)
    if not is_recorded:
        pytest.skip("The server doesn't record who holds a lock.")
    books.deploy("'Emma'")
    books.add(migrations.AddField("Book", "n", models.IntegerField(null=True)))
    books.monkeypatch.setattr(timeouts, "GIVE_UP_AFTER", 0)

    with sleeping_on_mysql(f"SELECT sleep(60), {sql} FROM shop_book") as process:
        output = run("migrate", status=1)

    holder = f"Process {process} holds a lock on shop_book"
    assert f"{holder}: SELECT sleep(?), {shown}" in output
    assert "hunter2" not in output


@only_postgresql
def test_older_snapshot_is_shown_without_literals(books: Books) -> None:
    books.deploy("'Emma', 1", n=models.IntegerField(null=True))
    books.count_as_large()
    books.add(migrations.AlterField("Book", "n", models.BigIntegerField(null=True)))
    books.monkeypatch.setattr(timeouts, "GIVE_UP_AFTER", 0.2)

    with client("BEGIN ISOLATION LEVEL REPEATABLE READ", "SELECT md5('hunter2')"):
        output = run("migrate", "--pre-deploy", status=1)

    assert re.search(r"has had a transaction open .*: SELECT md5\(\?\)\n", output)
    assert "hunter2" not in output


# The server's errors.


@pytest.mark.parametrize("is_large", [False, True], ids=["small", "large"])
@only_servers
def test_duplicate_is_reported_without_its_value(
    books: Books, caplog: pytest.LogCaptureFixture, is_large: bool
) -> None:
    """On PostgreSQL, a large table's index is built under a temporary name."""
    books.deploy("'it''s (hunter2)'", "'it''s (hunter2)'")
    if is_large:
        books.count_as_large()
    unique = models.UniqueConstraint(fields=["title"], name="one_title")
    books.add(migrations.AddConstraint("Book", unique))

    with caplog.at_level(logging.INFO, "syzygy"):
        output = run("migrate", status=1)

    reason = {
        "postgresql": r'index "one_title"\s+DETAIL: +Key \(title\)=\(\?\) is dupl',
        "mysql": r"Duplicate entry \? for key '(shop_book\.)?one_title'",
    }
    assert re.search(reason[VENDOR], output)
    assert "hunter2" not in output
    # A JSON formatter prints all of a record's attributes.
    records = [vars(record) for record in caplog.records]
    assert any(isinstance(record.get("error"), IntegrityError) for record in records)
    assert "hunter2" not in str(records)
    # Python callers still get Django's own error.
    with pytest.raises(IntegrityError, match="hunter2"):
        call_command("migrate", verbosity=0)


@only_servers
@pytest.mark.parametrize(
    ("sql", "on_postgresql", "on_mysql"),
    [
        (
            "CAST(title AS decimal)",
            r"invalid input syntax for type numeric: \?\n",
            r"(Incorrect|Truncated incorrect) DECIMAL value: \?",
        ),
        (
            "title::integer" if VENDOR == "postgresql" else "title",
            r"invalid input syntax for type integer: \?\n",
            r"Incorrect integer value: \? for column \S*n. at row 1",
        ),
        (
            "length(title::jsonb::text)" if VENDOR == "postgresql" else "title + 1",
            r"invalid input syntax for type json\n",
            r"Truncated incorrect D\w+ value: \?\n",
        ),
    ],
    ids=["cast", "column", "function"],
)
def test_invalid_value_is_not_quoted(
    books: Books, sql: str, on_postgresql: str, on_mysql: str
) -> None:
    """The value contains both kinds of quotes and a line break."""
    books.deploy(n=models.IntegerField(null=True))
    books.insert(title="hunter2'\"\nhunter2")
    books.add(migrations.RunSQL(f"UPDATE shop_book SET n = {sql}"))

    output = run("migrate", status=1)

    assert re.search(on_postgresql if VENDOR == "postgresql" else on_mysql, output)
    assert "hunter2" not in output


@only_postgresql
@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ("title::tsquery", "syntax error in tsquery: ?\n"),
        ("(title || ':x')::tsvector", "syntax error in tsvector: ?\n"),
        ("date_part(title, now())", "unit ? not recognized"),
        ("parse_ident(title)", "string is not a valid identifier: ?\n"),
        ("set_config('work_mem', title, true)", 'for parameter "work_mem": ?\n'),
    ],
)
def test_value_is_hidden_in_other_errors_of_postgresql(
    books: Books, value: str, shown: str
) -> None:
    books.deploy("'hunter2 hunter2'")
    books.add(migrations.RunSQL(f"SELECT {value} FROM shop_book"))

    output = run("migrate", status=1)

    assert shown in output
    assert "hunter2" not in output


@only_mysql
@pytest.mark.parametrize(
    ("sql", "shown"),
    [
        (
            "ALTER TABLE shop_book PARTITION BY LIST (id) (PARTITION a VALUES IN (1))",
            r"no partition for value \?\n",
        ),
        (
            "SELECT extractvalue('', concat('/[', (SELECT title FROM shop_book)))",
            r": \?\n",
        ),
        # Only MySQL 9 has vectors.
        ("SELECT string_to_vector(title) FROM shop_book", r"vector: \?\n|not exist"),
        ("SELECT missing FROM shop_book", "column 'missing' in '(field list|SELECT)'"),
        ("SELECT 1 FROM missing", r"Table '\w+\.missing' doesn't exist"),
        ("ALTER TABLE shop_book ADD title int", "Duplicate column name 'title'"),
        ("ALTER TABLE shop_book DROP missing", "Can't DROP (COLUMN )?.missing."),
        ("ALTER TABLE shop_book MODIFY title char(1)", "column 'title' at row"),
        ("ALTER TABLE shop_book ADD n int DEFAULT 'a'", "default value for 'n'"),
        (
            "ALTER TABLE shop_book ADD CONSTRAINT c CHECK (title = '')",
            "(?i)constraint .c.",
        ),
        (
            "SELECT 1 FROM shop_book WHERE id IN (SELECT id FROM shop_book LIMIT 1)",
            "doesn't yet support 'LIMIT & IN",
        ),
        ("ALTER TABLE shop_book ADD n decimal(70, 2)", "specified for 'n'"),
        ("SELECT 'a' FROM FROM 'b'", "near 'FROM 'b'' at line 1"),
    ],
)
def test_error_of_mysql_has_names_but_no_values(
    books: Books, sql: str, shown: str
) -> None:
    books.deploy()
    books.insert(id=471147, title="key 'hunter2")
    books.add(migrations.RunSQL(sql))

    output = run("migrate", status=1)

    assert re.search(shown, output)
    assert "hunter2" not in output
    assert "471147" not in output


@only_servers
def test_traceback_option_shows_the_value(books: Books) -> None:
    books.deploy("'hunter2'", "'hunter2'")
    books.add(migrations.AlterField("Book", "title", char(unique=True)))

    assert "hunter2" not in books.project.run("migrate").stderr
    assert "hunter2" in books.project.run("migrate", "--traceback").stderr


@only_postgresql
def test_rejected_row_is_named_without_its_other_columns(books: Books) -> None:
    books.deploy("'a)=(hunter2', NULL", pages=models.PositiveIntegerField(null=True))
    books.add(Backfill("Book", "pages", Value(-1)), atomic=False)

    output = run("migrate", status=1)

    assert "Row 1 of shop_book can't be changed" in output
    assert 'violates check constraint "shop_book_pages_check"' in output
    assert "hunter2" not in output


@only_servers
def test_row_that_cannot_be_converted_is_named_without_its_value(books: Books) -> None:
    books.deploy("'', '7'", "'', 'hunter2'", a=char(null=True))
    books.add(
        migrations.AddField("Book", "b", models.IntegerField(null=True)),
        ConvertFields(
            "Book", {"b": Cast("a", models.IntegerField())}, {"a": Cast("b", char())}
        ),
        migrations.RemoveField("Book", "a"),
    )

    output = run("migrate", "--pre-deploy", status=1)

    assert "Row 2 of shop_book can't be changed" in output
    assert "hunter2" not in output


def test_orphan_is_reported_without_its_value(books: Books) -> None:
    """On SQLite, the error is Django's rather than the database's."""
    books.deploy("'Emma', 471147", sequel_id=models.BigIntegerField(null=True))
    books.add(
        migrations.SeparateDatabaseAndState(
            state_operations=[
                migrations.RemoveField("Book", "sequel_id"),
                migrations.AddField(
                    "Book", "sequel", refer("shop.Book", null=True, db_constraint=False)
                ),
            ]
        ),
        migrations.AlterField("Book", "sequel", refer("shop.Book", null=True)),
    )

    output = run("migrate", status=1)

    reason = {
        "postgresql": 'Key (sequel_id)=(?) is not present in table "shop_book".',
        "mysql": "FOREIGN KEY (`sequel_id`)",
        "sqlite": "key '1' has an invalid foreign key: shop_book.sequel_id contains a",
    }
    assert reason[VENDOR] in output
    assert "471147" not in output


@only_postgresql
@pytest.mark.parametrize(
    ("sql", "line"),
    [
        ("SELECT missing FROM shop_book", 'column "missing" does not exist'),
        ("SELECT 'a' FROM FROM", "LINE 1: SELECT 'a' FROM FROM"),
        ("SET ROLE nobody", 'role "nobody" does not exist'),
        (
            "CREATE VIEW titles AS SELECT title FROM shop_book; DROP TABLE shop_book",
            "view titles depends on table shop_book",
        ),
    ],
    ids=["column", "syntax", "role", "dependency"],
)
def test_error_that_is_not_about_rows_is_shown_whole(
    books: Books, sql: str, line: str
) -> None:
    books.deploy()
    books.add(migrations.RunSQL(sql))

    assert line in run("migrate", status=1)


# Callable defaults.


def make_text() -> str:
    return "hunter2 100% 'a' \\ é"


def make_number() -> int:
    return -471147


def make_uuid() -> UUID:
    return UUID(int=0x471147)


def make_bytes() -> bytes:
    return b"\x47\x11\x47"


def make_json() -> object:
    return {"key": make_text()}


def make_secret_fields(**options: Any) -> dict[str, models.Field]:
    return {
        "a": char(40, default=make_text, **options),
        "b": models.TextField(default=make_text, **options),
        "c": models.IntegerField(default=make_number, **options),
        "d": models.UUIDField(default=make_uuid, **options),
        "e": models.BinaryField(default=make_bytes, **options),
        "f": models.JSONField(default=make_json, **options),
    }


@pytest.mark.parametrize("change", ["add", "require", "remove"])
@pytest.mark.parametrize("is_large", [False, True], ids=["small", "large"])
def test_plan_and_log_hide_the_values_of_callable_defaults(
    books: Books, caplog: pytest.LogCaptureFixture, change: str, is_large: bool
) -> None:
    """A constant default is in the migration file, so it's shown."""
    fields = make_secret_fields()
    before, operations = {
        "add": ({}, [migrations.AddField("Book", *item) for item in fields.items()]),
        "require": (
            make_secret_fields(null=True),
            [migrations.AlterField("Book", *item) for item in fields.items()],
        ),
        "remove": (fields, [migrations.RemoveField("Book", name) for name in fields]),
    }[change]
    books.deploy(**before)
    get_book_model().objects.create(title="Emma")
    if is_large:
        books.count_as_large()
    books.add(migrations.AddField("Book", "language", char(default="en-gb")))
    books.add(*operations)

    caplog.set_level(logging.INFO, "syzygy")
    output = migrate("--plan", "-v2") + migrate("--plan", "--format=json")
    output += migrate("--pre-deploy", "--plan", "-v2")
    migrate("--pre-deploy")
    output += migrate("--plan", "-v2")
    if change == "add":
        # MySQL and SQLite restate the stored default when they alter the column.
        books.add(migrations.AlterField("Book", "a", char(50, default=make_text)))
        output += migrate("--pre-deploy", "--plan", "-v2")
    migrate()
    output += migrate("shop", "0001", "--plan", "-v2")
    output += caplog.text

    assert not re.findall(r".{,40}(?:hunter2|471147)", output)
    assert "DEFAULT 'en-gb'" in output
    assert re.search(r"(DEFAULT|=|,) \?", output)


# Primary keys.


@pytest.mark.parametrize(
    ("field", "key", "shown"),
    [
        (models.BigIntegerField(primary_key=True), 10**15, "1000000000000000"),
        (models.CharField(max_length=40, primary_key=True), "en-gb", "en-gb"),
        (models.EmailField(primary_key=True), "al@shop.io", "al...io"),
        (
            models.CharField(max_length=40, primary_key=True),
            SESSION_KEY,
            "k3x9q1...7zp4m8",
        ),
        (
            models.UUIDField(primary_key=True),
            UUID("0194a3f2-7c1e-7b55-9d20-5be1c86f04ad"),
            "0194a3...6f04ad",
        ),
    ],
    ids=["integer", "code", "email", "session", "uuid"],
)
def test_lossy_row_can_be_found_from_what_is_shown_of_its_key(
    books: Books, field: models.Field, key: object, shown: str
) -> None:
    """The lookup is the one in "Finding a row or a query" in the manual."""
    books.deploy(id=field, a=char(null=True))
    get_book_model().objects.create(pk=key, a="hunter2")
    rows = get_book_model().objects.values_list("pk", flat=True)
    books.add(
        migrations.AddField("Book", "b", char(null=True)),
        ConvertFields("Book", {"b": Upper("a")}, {"a": F("b")}),
        migrations.RemoveField("Book", "a"),
    )

    output = run("migrate", "--pre-deploy", status=1)

    assert f"shop_book.a in 1 row, such as row {shown}.\n" in output
    assert "hunter2" not in output.lower()
    start, _, end = shown.partition("...")
    assert list(rows.filter(pk__startswith=start, pk__endswith=end)) == [key]


def test_rejected_row_is_named_by_part_of_its_key(books: Books) -> None:
    key = models.CharField(max_length=40, primary_key=True)
    books.deploy(id=key, pages=models.PositiveIntegerField(null=True))
    books.insert(id=SESSION_KEY, title="Emma")
    books.add(Backfill("Book", "pages", Value(-1)), atomic=False)

    output = run("migrate", status=1)

    assert "Row k3x9q1...7zp4m8 of shop_book can't be changed" in output
    assert "hunter2" not in output


def test_log_of_a_conversion_has_no_keys(
    books: Books, caplog: pytest.LogCaptureFixture
) -> None:
    """Each batch of rows is first tried in a temporary table, by its range of keys."""
    key = models.CharField(max_length=40, primary_key=True)
    books.deploy(id=key, a=char(null=True))
    books.insert(id=SESSION_KEY, title="Emma", a="x")
    books.add(*rename_by_conversion("a", "b", char(null=True)))

    with caplog.at_level(logging.INFO, "syzygy"):
        migrate("--pre-deploy")

    assert "UPDATE" in caplog.text
    assert "hunter2" not in caplog.text
