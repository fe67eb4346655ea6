"""Migrations that change the state separately from the database."""

from typing import Any

import pytest
from django.db import IntegrityError, migrations
from django.db.models import BigAutoField, IntegerField, UniqueConstraint

from syzygy import Stage
from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.commands import migrate, read_status, refusal, roll_out, run
from tests.support.diagnostics import find_codes
from tests.support.fields import char, refer
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import applied, column, execute


def state_only(*operations: Any) -> Any:
    return migrations.SeparateDatabaseAndState(state_operations=list(operations))


def noop_sql(*operations: Any) -> Any:
    return migrations.RunSQL("", "", state_operations=list(operations))


@pytest.mark.parametrize(
    "operations",
    [
        pytest.param(
            [
                state_only(
                    migrations.RemoveField("book", "prequel"),
                    migrations.AddField(
                        "book", "follows", refer("shop.Book", db_column="prequel_id")
                    ),
                )
            ],
            id="key",
        ),
        pytest.param(
            [
                state_only(migrations.RemoveField("book", "prequel")),
                state_only(
                    migrations.AddField(
                        "book", "follows", refer("shop.Book", db_column="prequel_id")
                    )
                ),
            ],
            id="two-files",
        ),
        pytest.param(
            [
                state_only(
                    migrations.AlterField("book", "size", IntegerField(null=True))
                )
            ],
            id="nullable",
        ),
        pytest.param(
            [state_only(migrations.RemoveConstraint("book", "once"))], id="constraint"
        ),
        pytest.param(
            [
                migrations.RunSQL(
                    "",
                    "",
                    state_operations=[
                        migrations.RemoveConstraint("book", "once"),
                        migrations.AlterField("book", "size", IntegerField(null=True)),
                    ],
                )
            ],
            id="no-sql",
        ),
        pytest.param(
            [
                state_only(
                    migrations.RemoveConstraint("book", "once"),
                    migrations.RemoveField("book", "size"),
                    migrations.AddField(
                        "book", "length", IntegerField(db_column="size")
                    ),
                )
            ],
            id="integer",
        ),
    ],
)
def test_state_operations_never_change_the_table(books: Books, operations: Any) -> None:
    """Each operation gets its own migration, which is deployed and rolled back."""
    books.deploy(
        options={"constraints": [UniqueConstraint(fields=["size"], name="once")]},
        size=IntegerField(),
        prequel=refer("shop.Book"),
    )
    books.execute_in_both(
        "INSERT INTO shop_book (id, title, size, prequel_id) VALUES (1, 'a', 3, 1)"
    )
    before = schema()
    rollback = ["--rollback-to", read_status()["release"]["name"]]
    for operation in operations:
        books.add(operation, stage="post_deploy")

    for arguments in (["--pre-deploy"], [], ["--pre-deploy", *rollback], rollback):
        migrate(*arguments)
        assert schema() == before


def test_database_only_operation_stays_in_effect(books: Books) -> None:
    books.deploy(size=IntegerField(unique=True))
    books.insert(title="a", size=3)
    books.add(
        migrations.SeparateDatabaseAndState(
            database_operations=[
                migrations.AlterField("book", "size", IntegerField(null=True))
            ]
        ),
        stage="post_deploy",
    )

    roll_out()

    books.assert_same_as_django()


def test_column_removed_from_the_state_is_made_nullable_as_written(
    books: Books,
) -> None:
    books.deploy(size=IntegerField())
    books.insert(title="a", size=3)
    halves = migrations.SeparateDatabaseAndState(
        database_operations=[
            migrations.AlterField("book", "size", IntegerField(null=True))
        ],
        state_operations=[migrations.RemoveField("book", "size")],
    )
    books.add(halves, stage="post_deploy")

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('b')")
    migrate()
    books.execute_in_both("DELETE FROM shop_book WHERE size IS NULL")

    books.assert_same_as_django()


def test_key_removed_from_the_state_may_be_omitted_and_keeps_its_constraint(
    books: Books,
) -> None:
    books.deploy(
        options={"constraints": [UniqueConstraint(fields=["size"], name="once")]},
        size=IntegerField(),
        prequel=refer("shop.Book"),
    )
    books.execute_in_both(
        "INSERT INTO shop_book (id, title, size, prequel_id) VALUES (1, 'a', 3, 1)"
    )
    books.add(state_only(migrations.RemoveField("book", "prequel")))

    roll_out()
    execute("INSERT INTO shop_book (id, title, size) VALUES (2, 'b', 4)")

    with pytest.raises(IntegrityError):
        execute("UPDATE shop_book SET prequel_id = 9")


@pytest.mark.parametrize("is_dropped", [False, True], ids=["kept", "dropped"])
def test_unique_column_removed_from_the_state_may_be_omitted(
    books: Books, is_dropped: bool
) -> None:
    """The new release omits size, so it needs NULL: a constant wouldn't be unique."""
    books.deploy(
        options={"constraints": [UniqueConstraint(fields=["size"], name="once")]},
        size=IntegerField(),
    )
    books.insert(title="a", size=3)
    books.add(
        state_only(
            migrations.RemoveConstraint("book", "once"),
            migrations.RemoveField("book", "size"),
        )
    )
    if is_dropped:
        books.add(migrations.RunSQL("ALTER TABLE shop_book DROP COLUMN size"))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('b'), ('c')")
    assert column("size") == [3, None, None]

    migrate()


@pytest.mark.parametrize(
    "sql", ["", "ALTER TABLE shop_book DROP COLUMN size"], ids=["kept", "dropped"]
)
def test_column_of_a_renamed_model_may_be_omitted(books: Books, sql: str) -> None:
    """The new release has no size field, so its INSERT must work after --pre-deploy.

    The postponed removal refers to the model by its new name, Tome.
    """
    books.deploy(options={"db_table": "shop_book"}, size=IntegerField())
    books.add(migrations.RenameModel("Book", "Tome"), stage="post_deploy")
    removal = migrations.RemoveField("tome", "size")
    books.add(migrations.RunSQL(sql, state_operations=[removal]), stage="post_deploy")

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('b')")


@pytest.mark.parametrize(
    "operation",
    [
        migrations.AddField("book", "pages", IntegerField(default=1)),
        migrations.RemoveField("book", "size"),
    ],
    ids=["addition", "removal"],
)
def test_separate_halves_are_rolled_back(books: Books, operation: Any) -> None:
    """A migration changes the database and the state in separate operations."""
    books.deploy(size=IntegerField())
    books.insert(title="a", size=3)
    before = schema()
    books.add(
        migrations.SeparateDatabaseAndState(database_operations=[operation]),
        state_only(operation),
    )

    roll_out()
    migrate("--pre-deploy", "--rollback-to", old_release())
    execute("INSERT INTO shop_book (title, size) VALUES ('b', 4)")
    migrate("--rollback-to", old_release())

    assert schema() == before


@pytest.mark.parametrize(
    "operation",
    [
        state_only(
            migrations.AlterField("book", "code", char(default="x", help_text="?"))
        ),
        state_only(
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
    """code gets the temporary default "x", then is redefined only in the state.

    The old release can use that default during the rollout, but it's gone afterward.
    """
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("book", "code", char(default="x")))
    books.add(operation, stage=Stage.PRE_DEPLOY)

    migrate("--pre-deploy")
    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('b')")
    migrate()

    assert column("code") == ["x", "x"]
    assert not [line for line in schema() if "'x'" in line]
    if VENDOR != "sqlite":  # Rebuilding a SQLite table adds the state's indexes.
        books.assert_same_as_django()


@pytest.mark.skipif(VENDOR == "sqlite", reason="SQLite can't alter a default.")
def test_default_that_nested_sql_sets_stays(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("book", "code", char(default="x")))
    sql = migrations.RunSQL("ALTER TABLE shop_book ALTER COLUMN code SET DEFAULT 'y'")
    books.add(
        migrations.SeparateDatabaseAndState(database_operations=[sql]),
        stage=Stage.PRE_DEPLOY,
    )

    roll_out()

    books.assert_same_as_django()


def test_required_field_that_noop_sql_removes_may_be_omitted(books: Books) -> None:
    books.deploy(size=IntegerField())
    books.insert(title="a", size=3)
    books.add(noop_sql(migrations.RemoveField("book", "size")))
    books.add(migrations.RunSQL("ALTER TABLE shop_book DROP COLUMN size"))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('new release')")
    execute("INSERT INTO shop_book (title, size) VALUES ('old release', 4)")
    migrate()

    assert column("title") == ["a", "new release", "old release"]
    books.execute_in_both("DELETE FROM shop_book WHERE title <> 'a'")
    books.assert_same_as_django()


def test_table_of_a_model_that_noop_sql_moves_is_not_new(books: Books) -> None:
    books.deploy(size=IntegerField(null=True))
    books.insert(title="a", size=3)
    fields: Any = [
        ("id", BigAutoField(primary_key=True)),
        ("title", char()),
        ("size", IntegerField(null=True)),
    ]
    books.add(
        noop_sql(
            migrations.DeleteModel("Book"),
            migrations.CreateModel("Novel", fields, {"db_table": "shop_book"}),
        )
    )
    books.add(migrations.RemoveField("Novel", "size"))

    migrate("--pre-deploy")

    assert column("size") == [3]

    migrate()

    books.assert_same_as_django()


@pytest.mark.parametrize("wrap", [state_only, noop_sql])
def test_required_field_cannot_leave_the_state_beside_an_addition(
    books: Books, wrap: Any
) -> None:
    books.deploy(size=IntegerField())
    books.add(
        migrations.AddField("book", "total", IntegerField(null=True)),
        wrap(migrations.RemoveField("book", "size")),
    )

    assert find_codes(refusal(), "error") == ["ambiguous-stage"]


@pytest.mark.parametrize(
    "operations",
    [
        [migrations.RemoveField("book", "pages")],
        [
            migrations.RemoveField("book", "size"),
            migrations.AddField("book", "length", IntegerField(db_column="size")),
        ],
    ],
    ids=["nullable", "taken-over"],
)
def test_column_that_needs_no_change_can_leave_the_state_beside_an_addition(
    books: Books, operations: Any
) -> None:
    books.deploy(size=IntegerField(), pages=IntegerField(null=True))
    books.insert(title="a", size=3, pages=4)
    books.add(
        migrations.AddField("book", "total", IntegerField(null=True)),
        noop_sql(*operations),
    )

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002"]
    books.assert_same_as_django()


def test_noop_sql_is_not_mistaken_for_a_backfill(books: Books) -> None:
    books.deploy(size=IntegerField())
    books.add(migrations.AddField("book", "total", IntegerField(null=True)))
    books.add(noop_sql(migrations.RemoveField("book", "size")))
    books.add(migrations.AlterField("book", "total", IntegerField()))

    report = run("check_migrations", status=1)

    assert find_codes(report, "error") == ["nulls-not-filled"]
