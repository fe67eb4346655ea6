"""The log of a deployment and of a rollback names what can cost rows."""

import re
from io import StringIO
from typing import Any
from unittest.mock import patch

import pytest
from django.core.management import CommandError, call_command
from django.db.migrations import RenameModel
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ProjectState
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.commands import check_migrations, migrate
from tests.support.diagnostics import find_queries, read_warnings
from tests.support.fields import money
from tests.support.marks import only_postgresql
from tests.support.rollbacks import old_release
from tests.support.sources import write
from tests.support.sql import column, execute, query

CODE = "[undeclared-stage]"
ADD = 'm.AddField("book", "total", models.IntegerField(null=True))'
FILL = 'm.RunSQL("UPDATE shop_book SET pages = id", "")'
WILL_FAIL = "will fail because of existing rows."
REQUIRE = 'm.AlterField("book", "pages", models.IntegerField())'
UNIQUE = 'm.AlterUniqueTogether("book", {("title",)})'
CREATE = 'm.CreateModel("Shelf", [("id", models.IntegerField(primary_key=True))])'
CHECK = 'models.CheckConstraint(condition=models.Q(pages__gt=1), name="valid")'
POST = "stage = Stage.POST_DEPLOY"


def plan_and_run(*arguments: str) -> list[str]:
    return [
        migrate("--pre-deploy", "--plan", *arguments),
        migrate("--pre-deploy", *arguments),
    ]


def test_data_migrations_without_a_stage_share_one_warning(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)

    write(books, 2, FILL)
    write(books, 3, CREATE)
    write(books, 4, f"{FILL}, {UNIQUE.replace('title', 'pages')}", "atomic = False")
    assert "will see uncorrected rows" in check_migrations()
    for output in plan_and_run():
        assert output.count(CODE) == 1
        assert re.search(r"shop.0002_step: .*\n.* writes after", read_warnings(output))
        assert re.search(r"shop.0004_step: .*\n.* uncorrected", read_warnings(output))
    assert CODE not in migrate()


@pytest.mark.parametrize(
    ("operations", "attributes"),
    [
        (FILL, "stage = Stage.PRE_DEPLOY"),
        (FILL, "# syzygy: ignore[undeclared-stage]"),
        ('m.RunSQL("CREATE INDEX by_pages ON shop_book (pages)")', ""),
        ('m.RunSQL("INSERT INTO shop_shelf VALUES (1)")', ""),
        ('Backfill("book", "pages", 1)', "atomic = False"),
    ],
    ids=["declared", "ignored", "schema", "new-table", "backfill"],
)
def test_other_migration_gets_no_warning(
    books: Books, operations: str, attributes: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)

    write(books, 2, CREATE)
    write(books, 3, operations, attributes)
    assert CODE not in migrate("--pre-deploy")


def test_renamed_model_is_warned_of(books: Books, settings: Any) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)

    settings.INSTALLED_APPS += ["django.contrib.contenttypes"]
    migrate()
    state = MigrationLoader(None).project_state()
    RenameModel("Book", "Work").state_forwards("shop", state)
    state.models["shop", "work"].options["db_table"] = "shop_book"
    written = StringIO()
    with patch.object(ProjectState, "from_apps", return_value=state):
        call_command("makemigrations", "shop", interactive=False, stdout=written)
    for output in [written.getvalue(), *plan_and_run()]:
        assert output.count("permanently broken") == 1
    assert re.search(r"Stages:\n  either +shop\.0002", written.getvalue())


@pytest.mark.parametrize("is_dropped", [True, False])
@pytest.mark.parametrize("reverse", ["", "UPDATE shop_book SET pages = total"])
def test_rollback_warns_if_it_would_drop_the_only_copy(
    books: Books, reverse: str, is_dropped: bool
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)

    write(books, 2, ADD)
    accepted = "stage = Stage.PRE_DEPLOY  # syzygy: ignore[copy-then-drop]"
    write(
        books,
        3,
        f'm.RunSQL("UPDATE shop_book SET total = pages", "{reverse}")',
        accepted,
    )
    write(books, 4, 'm.RemoveField("book", "pages")')
    migrate("--pre-deploy")
    if is_dropped:
        migrate()
    outputs = plan_and_run("--rollback-to", old_release())
    is_lost = column("pages") != [1, None]
    assert is_lost == (is_dropped and not reverse)
    assert ["only copy" in output for output in outputs] == [is_lost, is_lost]
    assert column("total") == [1, None]  # They can still be saved.


@pytest.mark.parametrize("restriction", [REQUIRE, UNIQUE])
def test_rows_that_will_stop_migrate_are_announced(
    books: Books, restriction: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)

    write(books, 2, ADD)
    write(books, 3, 'Backfill("book", "total", 1)', "atomic = False")
    write(books, 4, restriction)
    for output in plan_and_run():
        assert f"{WILL_FAIL}\n  --> shop.0004_step" in read_warnings(output)
        [sql] = find_queries(output)
        assert len(query(sql)) == 1
    with pytest.raises(CommandError):
        migrate()


@pytest.mark.parametrize(
    ("correction", "attributes", "notes"),
    [
        ('Backfill("book", "pages", 1)', "atomic = False", []),
        (FILL, POST, ["note"]),
        (REQUIRE.replace("()", "(default=1)"), "", ["note"]),
    ],
    ids=["backfill", "data-migration", "default"],
)
def test_rows_that_are_corrected_first_get_no_warning(
    books: Books, correction: str, attributes: str, notes: list[str]
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)

    write(books, 2, correction, attributes)
    write(books, 3, REQUIRE, POST)
    for output in plan_and_run():
        assert re.findall(r"(\w+): .* will fail", output) == notes
        assert ("NULL in pages" in output) == bool(notes)
    migrate()


def test_duplicates_are_named_although_a_backfill_replaces_the_nulls(
    books: Books,
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)

    execute("INSERT INTO shop_book (title, pages) VALUES ('b', 1)")
    write(books, 2, 'Backfill("book", "pages", models.F("id"))', "atomic = False")
    write(books, 3, REQUIRE.replace("()", "(unique=True)"), POST)
    for output in plan_and_run():
        assert re.search(r"will fail.*\n  --> shop.0003_step", output)
        assert (
            "1 duplicate value in shop_book violates the uniqueness of pages" in output
        )
        assert "NULL in pages" not in output
    with pytest.raises(CommandError):
        migrate()


def test_backfill_of_a_foreign_key_counts_for_its_column(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)

    key = 'models.ForeignKey("shop.Book", models.CASCADE, null=True)'
    write(books, 2, f'm.AddField("book", "first", {key})')
    write(books, 3, 'Backfill("book", "first", models.F("id"))', "atomic = False")
    check = CHECK.replace("pages__gt=1", "first_id__isnull=False")
    write(books, 4, f'm.AddConstraint("book", {check})')
    assert "To find" not in migrate("--pre-deploy")
    migrate()


@pytest.mark.parametrize(
    "template",
    [
        'm.RunSQL("SELECT 1", "", state_operations=[m.AddConstraint("book", {})])',
        pytest.param('AddConstraintNotValid("book", {})', marks=only_postgresql),
    ],
    ids=["state", "not-valid"],
)
def test_constraint_that_is_not_validated_is_not_said_to_stop_migrate(
    books: Books, template: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)

    head = "from django.contrib.postgres.operations import AddConstraintNotValid"
    write(books, 2, template.format(CHECK), POST, head if "Valid" in template else "")
    for output in plan_and_run():
        assert "note: Existing rows may violate" in output
        assert "stop" not in output
    migrate()


def test_rounded_values_are_not_said_to_stop_migrate(books: Books) -> None:
    books.deploy("'a', 1.25", price=money(5, 2))
    field = "models.DecimalField(max_digits=4, decimal_places=1)"
    write(books, 2, f'm.AlterField("book", "price", {field})')
    output = migrate("--pre-deploy")
    assert "will round some existing values" in output
    assert WILL_FAIL not in output
    migrate()
