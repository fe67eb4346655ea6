"""Like ``RenameIndex``, SQL that only renames an index doesn't need a stage."""

import pytest
from django.core.management import CommandError
from django.db import migrations
from django.db.models import Index

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import migrate, roll_out, run
from tests.support.marks import only_postgresql
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import applied, column

pytestmark = only_postgresql


@pytest.mark.parametrize(
    "operation",
    [
        pytest.param(
            migrations.RunSQL(
                "ALTER INDEX by_title RENAME TO titles",
                "ALTER INDEX titles RENAME TO by_title",
                [migrations.RenameIndex("book", "titles", "by_title")],
            ),
            id="state-operations",
        ),
        pytest.param(
            migrations.SeparateDatabaseAndState(
                [
                    migrations.RunSQL(
                        "ALTER INDEX by_title RENAME TO titles",
                        "ALTER INDEX titles RENAME TO by_title",
                    )
                ],
                [migrations.RenameIndex("book", "titles", "by_title")],
            ),
            id="separate-database-and-state",
        ),
        pytest.param(
            migrations.RunSQL(
                'alter index if exists public."by_title"\nrename to titles',
                "ALTER INDEX titles RENAME TO by_title",
            ),
            id="no-state",
        ),
    ],
)
def test_rename_is_deployed_and_rolled_back(books: Books, operation: object) -> None:
    books.deploy(options={"indexes": [Index(fields=["title"], name="by_title")]})
    books.insert(title="a")
    before = schema()
    books.add(operation)

    roll_out()
    books.assert_same_as_django()
    migrate("--pre-deploy", "--rollback-to", old_release())
    migrate("--rollback-to", old_release())

    assert schema() == before


@pytest.mark.parametrize(
    "other",
    [
        "DO $$ BEGIN EXECUTE 'TRUNCATE shop_book'; END $$",
        "DROP INDEX titles",
        "ALTER SEQUENCE shop_book_id_seq RENAME TO numbers",
    ],
)
def test_other_statement_still_needs_a_stage(books: Books, other: str) -> None:
    books.deploy(options={"indexes": [Index(fields=["title"], name="by_title")]})
    books.insert(title="a")
    sql = f"ALTER INDEX by_title RENAME TO titles; {other}"
    books.add(
        migrations.RunSQL(
            sql, "", [migrations.RenameIndex("book", "titles", "by_title")]
        )
    )

    error = run("migrate", "--pre-deploy", status=1)

    assert applied() == ["0001"]
    assert "Its SQL contains" in error
    assert column("title") == ["a"]


def test_rename_waits_for_the_removal_that_frees_its_name(books: Books) -> None:
    """The old index "titles" is removed after the rollout, so the rename waits too."""
    books.deploy(options={"indexes": [Index(fields=["title"], name="by_title")]})
    books.insert(title="a")
    books.add(migrations.AddIndex("book", Index(fields=["title", "id"], name="titles")))

    migrate()
    before = schema()
    books.add(migrations.RemoveIndex("book", "titles"))
    books.add(
        migrations.RunSQL(
            "ALTER INDEX by_title RENAME TO titles",
            "ALTER INDEX titles RENAME TO by_title",
            [migrations.RenameIndex("book", "titles", "by_title")],
        )
    )
    migrate("--pre-deploy")
    assert schema() == before
    migrate()

    books.assert_same_as_django()


@pytest.mark.parametrize(
    "state_operations", [[], [migrations.RenameIndex("book", "titles", "by_title")]]
)
@pytest.mark.parametrize("files", ["one", "two"])
def test_rename_does_not_make_an_index_removal_run_before_the_rollout(
    books: Books, files: str, state_operations: list[migrations.RenameIndex]
) -> None:
    """The old release keeps the index "pairs", whether or not the rename shares its
    file. If ``migrate`` asks for a stage, the test declares the one that it suggests.
    """
    books.deploy(options={"indexes": [Index(fields=["title"], name="by_title")]})
    books.insert(title="a")
    books.add(migrations.AddIndex("book", Index(fields=["title", "id"], name="pairs")))
    migrate()
    before = schema()
    operations = [
        migrations.RemoveIndex("book", "pairs"),
        migrations.RunSQL(
            "ALTER INDEX by_title RENAME TO titles",
            "ALTER INDEX titles RENAME TO by_title",
            state_operations,
        ),
    ]
    if files == "two":
        books.add(operations.pop(0))
    books.add(*operations)

    try:
        migrate("--plan", "--pre-deploy")
    except CommandError as error:
        assert "add stage = Stage.POST_DEPLOY" in str(error)  # noqa: PT017
        books.correct(*operations, stage=Stage.POST_DEPLOY)

    migrate("--pre-deploy")
    assert schema() == before
    migrate()
    books.assert_same_as_django()
