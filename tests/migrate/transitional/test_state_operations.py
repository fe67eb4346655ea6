"""A file that separates the state from the database leaves Django's schema."""

from __future__ import annotations

from typing import Any

import pytest
from django.db import IntegrityError, migrations
from django.db.models import IntegerField, UniqueConstraint

from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.commands import migrate, read_status, roll_out
from tests.support.fields import char, refer
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import column, execute

ONCE = UniqueConstraint(fields=["size"], name="once")
REMOVE_SIZE = migrations.RemoveField("book", "size")
DROP_SIZE = "ALTER TABLE shop_book DROP COLUMN size"
ADD_LENGTH = migrations.AddField("book", "length", IntegerField(db_column="size"))
REMOVE_KEY = migrations.RemoveField("book", "prequel")
ADD_KEY = migrations.AddField(
    "book", "follows", refer("shop.Book", db_column="prequel_id")
)
NULLABLE_SIZE = migrations.AlterField("book", "size", IntegerField(null=True))


def deploy(books: Books) -> None:
    books.deploy(
        options={"constraints": [ONCE]}, size=IntegerField(), prequel=refer("shop.Book")
    )
    books.execute_in_both(
        "INSERT INTO shop_book (id, title, size, prequel_id) VALUES (1, 'a', 3, 1)"
    )


def in_state(*operations: Any) -> Any:
    return migrations.SeparateDatabaseAndState(state_operations=list(operations))


@pytest.mark.parametrize(
    "files",
    [
        pytest.param([in_state(REMOVE_KEY, ADD_KEY)], id="key"),
        pytest.param([in_state(REMOVE_KEY), in_state(ADD_KEY)], id="two-files"),
        pytest.param([in_state(NULLABLE_SIZE)], id="nullable"),
        pytest.param(
            [in_state(migrations.RemoveConstraint("book", "once"))], id="constraint"
        ),
        pytest.param(
            [
                migrations.RunSQL(
                    "", "", [migrations.RemoveConstraint("book", "once"), NULLABLE_SIZE]
                )
            ],
            id="no-sql",
        ),
        pytest.param(
            [
                in_state(
                    migrations.RemoveConstraint("book", "once"), REMOVE_SIZE, ADD_LENGTH
                )
            ],
            id="integer",
        ),
    ],
)
def test_state_operations_never_change_the_table(books: Books, files: Any) -> None:
    deploy(books)
    before = schema()
    back = ["--rollback-to", read_status()["release"]["name"]]
    for operation in files:
        books.add(operation, stage="post_deploy")
    for arguments in (["--pre-deploy"], [], ["--pre-deploy", *back], back):
        migrate(*arguments)
        assert schema() == before


def test_database_operation_is_not_taken_back(books: Books) -> None:
    books.deploy(size=IntegerField(unique=True))
    books.insert(title="a", size=3)
    books.add(migrations.SeparateDatabaseAndState([NULLABLE_SIZE]), stage="post_deploy")
    roll_out()
    books.assert_same_as_django()


def test_forgotten_column_is_altered_as_its_author_says(books: Books) -> None:
    books.deploy(size=IntegerField())
    books.insert(title="a", size=3)
    halves = migrations.SeparateDatabaseAndState([NULLABLE_SIZE], [REMOVE_SIZE])
    books.add(halves, stage="post_deploy")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('b')")
    migrate()
    books.execute_in_both("DELETE FROM shop_book WHERE size IS NULL")
    books.assert_same_as_django()


def test_forgotten_key_may_be_omitted_and_keeps_its_constraint(books: Books) -> None:
    deploy(books)
    books.add(in_state(REMOVE_KEY))
    roll_out()
    execute("INSERT INTO shop_book (id, title, size) VALUES (2, 'b', 4)")
    with pytest.raises(IntegrityError):
        execute("UPDATE shop_book SET prequel_id = 9")


@pytest.mark.parametrize("is_dropped", [False, True], ids=["kept", "dropped"])
def test_forgotten_column_may_be_omitted_despite_its_constraint(
    books: Books, is_dropped: bool
) -> None:
    books.deploy(options={"constraints": [ONCE]}, size=IntegerField())
    books.insert(title="a", size=3)
    books.add(in_state(migrations.RemoveConstraint("book", "once"), REMOVE_SIZE))
    if is_dropped:
        books.add(migrations.RunSQL(DROP_SIZE))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('b'), ('c')")
    assert column("size") == [3, None, None]
    migrate()


@pytest.mark.parametrize("sql", ["", DROP_SIZE], ids=["kept", "dropped"])
def test_column_of_a_renamed_model_may_be_omitted(books: Books, sql: str) -> None:
    books.deploy(options={"db_table": "shop_book"}, size=IntegerField())
    books.add(migrations.RenameModel("Book", "Tome"), stage="post_deploy")
    removal = migrations.RemoveField("tome", "size")
    books.add(migrations.RunSQL(sql, state_operations=[removal]), stage="post_deploy")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('b')")


@pytest.mark.parametrize(
    "operation",
    [migrations.AddField("book", "pages", IntegerField(default=1)), REMOVE_SIZE],
    ids=["addition", "removal"],
)
def test_separate_halves_are_rolled_back(books: Books, operation: Any) -> None:
    books.deploy(size=IntegerField())
    books.insert(title="a", size=3)
    before = schema()
    books.add(migrations.SeparateDatabaseAndState([operation]), in_state(operation))
    roll_out()
    migrate("--pre-deploy", "--rollback-to", old_release())
    execute("INSERT INTO shop_book (title, size) VALUES ('b', 4)")
    migrate("--rollback-to", old_release())
    assert schema() == before


@pytest.mark.parametrize(
    "operation",
    [
        in_state(
            migrations.AlterField("book", "code", char(default="x", help_text="?"))
        ),
        in_state(
            migrations.RemoveField("book", "code"),
            migrations.AddField("book", "mark", char(db_column="code")),
        ),
        migrations.RunSQL(
            "CREATE INDEX by_code ON shop_book (code)",
            state_operations=[
                migrations.AlterField("book", "code", char(db_index=True))
            ],
        ),
    ],
    ids=["altered", "replaced", "sql"],
)
def test_redefined_new_field_loses_its_temporary_default(
    books: Books, operation: Any
) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("book", "code", char(default="x")))
    books.add_pre_deploy(operation)
    migrate("--pre-deploy")
    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('b')")
    migrate()
    assert column("code") == ["x", "x"]
    assert not [line for line in schema() if "'x'" in line]
    if VENDOR != "sqlite":  # There, copying the table gives it the state's indexes.
        books.assert_same_as_django()


@pytest.mark.skipif(VENDOR == "sqlite", reason="SQLite can't alter a default.")
def test_default_that_nested_sql_sets_stays(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("book", "code", char(default="x")))
    sql = migrations.RunSQL("ALTER TABLE shop_book ALTER COLUMN code SET DEFAULT 'y'")
    books.add_pre_deploy(migrations.SeparateDatabaseAndState([sql]))
    roll_out()
    books.assert_same_as_django()
