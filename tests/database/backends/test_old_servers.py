"""Syzygy doesn't use the features that some versions or settings of a server get wrong.

These tests only change the version that Django reports, or imitate the fault.
"""

import uuid
from typing import Any

import pytest
from django.db import connection, migrations
from django.db.models import BigIntegerField, Index, IntegerField, TextField, UUIDField
from django.test.utils import CaptureQueriesContext

from syzygy import Stage
from syzygy.database.backends import get_backend
from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out
from tests.support.logins import connecting_with
from tests.support.marks import is_mariadb, only_mysql, only_postgresql
from tests.support.servers import HOST, PASSWORD, USER, throwaway_server
from tests.support.sql import column, execute


def deploy_on_postgresql(books: Books, version: int) -> None:
    """Create a large table with an indexed ``pages`` field and a plain ``sales``."""
    books.deploy(pages=IntegerField(db_index=True), sales=IntegerField(null=True))
    books.insert(title="Emma", pages=474, sales=9)
    books.count_as_large()
    books.monkeypatch.setattr(connection, "pg_version", version)


def make_concurrent_index() -> Any:
    from django.contrib.postgres.operations import AddIndexConcurrently

    return AddIndexConcurrently("Book", Index(fields=["title"], name="by_title"))


@only_postgresql
@pytest.mark.parametrize(
    ("make_operation", "attributes"),
    [
        (lambda: migrations.AddIndex("Book", Index(fields=["title"], name="a")), {}),
        (
            lambda: migrations.AlterField(
                "Book", "pages", BigIntegerField(db_index=True)
            ),
            {},
        ),
        (make_concurrent_index, {"atomic": False}),
        (
            lambda: migrations.RunSQL(
                "create index concurrently a on shop_book (title)"
            ),
            {"atomic": False, "stage": Stage.PRE_DEPLOY},
        ),
        (
            lambda: migrations.RunSQL("REINDEX (CONCURRENTLY) TABLE shop_book"),
            {"atomic": False, "stage": Stage.PRE_DEPLOY},
        ),
    ],
    ids=["index", "shadow column", "AddIndexConcurrently", "SQL", "REINDEX"],
)
def test_postgresql_14_3_only_builds_an_index_under_a_lock(
    books: Books, settings: Any, make_operation: Any, attributes: dict[str, Any]
) -> None:
    deploy_on_postgresql(books, 140003)
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    books.add(make_operation(), **attributes)

    assert "help: Upgrade the server to PostgreSQL 14.4 or later." in refusal()

    with CaptureQueriesContext(connection) as queries:
        migrate("--allow-long-locks")

    sent = " ".join(query["sql"] for query in queries).upper()
    assert "INDEX CONCURRENTLY" not in sent
    assert "(CONCURRENTLY)" not in sent
    books.assert_same_as_django()


@only_postgresql
@pytest.mark.parametrize(
    ("version", "operation"),
    [
        (140003, migrations.AlterField("Book", "sales", IntegerField())),
        (140003, migrations.AlterField("Book", "sales", BigIntegerField(null=True))),
        (140004, migrations.AddIndex("Book", Index(fields=["title"], name="a"))),
    ],
    ids=["NOT NULL", "shadow column without an index", "index on 14.4"],
)
def test_other_changes_are_still_made_online(
    books: Books, settings: Any, version: int, operation: Any
) -> None:
    deploy_on_postgresql(books, version)
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    books.add(operation)

    roll_out()

    books.assert_same_as_django()


@only_mysql
def test_mariadb_10_9_leaves_uuids_to_python(books: Books) -> None:
    """Its own UUID() is based on the time."""
    if not is_mariadb():
        pytest.skip("It is about MariaDB.")
    books.deploy()
    books.add(
        migrations.AddField("Book", "token", UUIDField(default=uuid.uuid4, unique=True))
    )
    books.monkeypatch.setattr(
        "syzygy.database.backends.mysql.server.get_version", lambda _: (10, 9, 8)
    )

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('Emma')")

    assert column("token") == [None]

    migrate()

    assert [uuid.UUID(str(token)).version for token in column("token")] == [4]


@only_mysql
@pytest.mark.slow
def test_statement_logging_leaves_uuids_to_python(books: Books) -> None:
    """A replica would run the INSERT again, and generate another value."""
    options = ["--log-bin", "--binlog-format=STATEMENT"]
    kind = "mariadb" if is_mariadb() else "mysql"
    settings: dict[str, Any] = {
        "HOST": HOST,
        "OPTIONS": {"isolation_level": "repeatable read"},
    }
    with throwaway_server(kind, options) as port:
        settings |= {"PORT": port, "USER": USER, "PASSWORD": PASSWORD}
        with connecting_with(books, {**settings, "NAME": "mysql"}):
            execute("CREATE DATABASE shop")
        with connecting_with(books, {**settings, "NAME": "shop"}):
            books.deploy()
            token = UUIDField(default=uuid.uuid4, unique=True)
            books.add(migrations.AddField("Book", "token", token))

            migrate("--pre-deploy")
            execute("INSERT INTO shop_book (title) VALUES ('Emma')")

            assert column("token") == [None]

            migrate()

            assert column("token") != [None]


@only_mysql
@pytest.mark.parametrize("default", ["", "it's (a) \\ COMMENT 'b'"])
def test_text_default_that_information_schema_hides_is_found(
    books: Books, default: str
) -> None:
    """MySQL 8.0.19 shows NULL as the default of a text column."""

    def hide_defaults(execute: Any, sql: str, *arguments: Any) -> Any:
        if "column_default" in sql and "DEFAULT_GENERATED" in sql:
            hidden = "if(data_type = 'longtext', NULL, column_default)"
            sql = sql.replace("column_default", hidden)
        return execute(sql, *arguments)

    if is_mariadb():
        pytest.skip("MariaDB doesn't have this fault.")
    books.deploy()
    note = TextField(default=default, db_comment="A (short) note")
    books.add(migrations.AddField("Book", "note", note))

    with connection.execute_wrapper(hide_defaults):
        migrate("--pre-deploy")
        found = get_backend(connection).catalog.read_column("shop_book", "note")
        execute("INSERT INTO shop_book (title) VALUES ('Emma')")
        migrate()

    assert found is not None
    assert column(f"note = {found.default}") == [1]
    assert column("note") == [default]


@only_mysql
@pytest.mark.parametrize(
    "operation",
    [
        migrations.AddField("Book", "size", IntegerField(default=1)),
        migrations.AlterField("Book", "pages", IntegerField(null=True)),
        migrations.AddIndex("Book", Index(fields=["pages"], name="by_pages")),
    ],
    ids=["add", "alter", "index"],
)
def test_binary_default_does_not_have_to_be_text(books: Books, operation: Any) -> None:
    """MariaDB 10.11 puts the default's raw bytes in SHOW CREATE TABLE."""
    books.deploy("'Emma', 474", pages=IntegerField())
    execute("ALTER TABLE shop_book ADD flags varbinary(2) NOT NULL DEFAULT x'fffe'")
    books.count_as_large()
    books.add(operation)

    plan = migrate("--pre-deploy", "--plan")
    roll_out()

    assert "can't be tested" not in plan
    assert column("flags") == [b"\xff\xfe"]
