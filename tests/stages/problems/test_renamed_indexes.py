"""SQL that only renames an index needs no declared stage, like ``RenameIndex``."""

import pytest
from django.db import migrations
from django.db.models import Index

from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run_plan
from tests.support.marks import only_postgresql
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import column

pytestmark = only_postgresql

RENAME = "ALTER INDEX by_title RENAME TO titles"
REVERSE = "ALTER INDEX titles RENAME TO by_title"
IN_STATE = migrations.RenameIndex("book", "titles", "by_title")


@pytest.mark.parametrize(
    "operation",
    [
        migrations.RunSQL(RENAME, REVERSE, [IN_STATE]),
        migrations.SeparateDatabaseAndState(
            [migrations.RunSQL(RENAME, REVERSE)], [IN_STATE]
        ),
        migrations.RunSQL(
            'alter index if exists public."by_title"\nrename to titles', REVERSE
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

    books.add(migrations.RunSQL(f"{RENAME}; {other}", "", [IN_STATE]))
    assert "Its SQL contains" in refusal()
    assert column("title") == ["a"]


def test_rename_waits_for_the_removal_that_frees_its_name(books: Books) -> None:
    books.deploy(options={"indexes": [Index(fields=["title"], name="by_title")]})
    books.insert(title="a")

    books.add(migrations.AddIndex("book", Index(fields=["title", "id"], name="titles")))
    migrate()
    before = schema()
    books.add(migrations.RemoveIndex("book", "titles"))
    books.add(migrations.RunSQL(RENAME, REVERSE, [IN_STATE]))
    migrate("--pre-deploy")
    assert schema() == before
    migrate()
    books.assert_same_as_django()


@pytest.mark.parametrize("state_operations", [[], [IN_STATE]])
@pytest.mark.parametrize("files", ["one", "two"])
def test_rename_takes_no_other_index_from_the_old_release(
    books: Books, files: str, state_operations: list[migrations.RenameIndex]
) -> None:
    books.deploy(options={"indexes": [Index(fields=["title"], name="by_title")]})
    books.insert(title="a")

    books.add(migrations.AddIndex("book", Index(fields=["title", "id"], name="pairs")))
    migrate()
    before = schema()
    operations = [
        migrations.RemoveIndex("book", "pairs"),
        migrations.RunSQL(RENAME, REVERSE, state_operations),
    ]
    if files == "two":
        books.add(operations.pop(0))
    books.add(*operations)
    _, error, _ = run_plan("--pre-deploy")
    if error:
        assert "add stage = Stage.POST_DEPLOY" in error
        books.correct(*operations, stage="post_deploy")
    migrate("--pre-deploy")
    assert schema() == before
    migrate()
    books.assert_same_as_django()
