"""``runs-ahead`` refuses code whose result depends on an operation that's postponed."""

from pathlib import Path
from typing import Any

import pytest
from django.db import connection, migrations, models
from django.db.models import F

from syzygy import Stage
from syzygy.operations import ConvertFields
from tests.support.books import Books, rename_by_conversion
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import find_codes, find_diagnostics
from tests.support.fields import char
from tests.support.marks import only_postgresql
from tests.support.rollbacks import without
from tests.support.sql import column, execute, query

MAKE_TITLE_UNIQUE = migrations.AlterField("Book", "title", char(unique=True))
RENAME_PAGES_TO_TOTAL = rename_by_conversion(
    "pages", "total", models.IntegerField(null=True)
)
only_sqlite = pytest.mark.skipif(
    connection.vendor != "sqlite", reason="Only SQLite copies a table to alter it."
)


def seed_emma_unless_it_conflicts(apps: Any, editor: Any) -> None:
    model = apps.get_model("shop", "Book")
    books = model.objects.using(editor.connection.alias)
    books.bulk_create([model(title="Emma")], ignore_conflicts=True)


def run_sql_from_a_file(apps: Any, editor: Any) -> None:
    editor.execute(Path("shop_book.sql").read_text())


def add_index_on_pages(apps: Any, editor: Any) -> None:
    index = models.Index(fields=["pages"], name="by_pages")
    editor.add_index(apps.get_model("shop", "Book"), index)


def add_100_to_totals(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Book").objects.update(total=F("total") + 100)


def title_every_book_emma(apps: Any, editor: Any) -> None:
    books = apps.get_model("shop", "Book").objects.using(editor.connection.alias)
    books.update(title="Emma")


def create_trigger(apps: Any, editor: Any) -> None:
    editor.execute("CREATE TRIGGER audit AFTER DELETE ON shop_book BEGIN SELECT 1; END")


# A field that's being converted.


@pytest.mark.parametrize(
    "operation",
    [
        migrations.RunPython(add_100_to_totals),
        migrations.RunPython(run_sql_from_a_file),
    ],
    ids=["update", "hidden"],
)
def test_change_of_a_converted_field_is_refused(books: Books, operation: Any) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.add(*RENAME_PAGES_TO_TOTAL)
    books.add(operation, stage=Stage.PRE_DEPLOY)

    [error] = find_diagnostics(refusal(), "error", "runs-ahead")

    assert "shop.0002_step is still converting" in error


def test_change_of_another_field_runs_ahead_of_a_conversion(books: Books) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="draft", pages=3)
    books.add(*RENAME_PAGES_TO_TOTAL)
    books.add(
        migrations.RunPython(title_every_book_emma),
        stage=Stage.PRE_DEPLOY,
    )

    roll_out()

    books.assert_same_as_django()


def test_advised_expressions_give_each_release_its_own_values(books: Books) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="early", pages=1)
    books.add(*RENAME_PAGES_TO_TOTAL)
    books.add(
        migrations.RunPython(add_100_to_totals),
        stage=Stage.PRE_DEPLOY,
    )
    assert "Put the calculation in the expressions of the ConvertFields" in refusal()

    books.delete("0002_step", "0003_step")
    books.add(
        migrations.AddField("Book", "total", models.IntegerField(null=True)),
        ConvertFields("Book", {"total": F("pages") + 100}, {"pages": F("total") - 100}),
        migrations.RemoveField("Book", "pages"),
    )
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('old', 2)")
    execute("INSERT INTO shop_book (title, total) VALUES ('new', 103)")
    assert column("pages") == [1, 2, 3]
    migrate()

    assert column("total") == [101, 102, 103]


# A seed that relies on a unique constraint.


@pytest.mark.parametrize(
    "seed",
    [
        migrations.RunPython(seed_emma_unless_it_conflicts),
        migrations.RunSQL(
            "INSERT INTO shop_book (title) VALUES ('Emma') ON CONFLICT DO NOTHING"
        ),
        migrations.RunSQL("INSERT IGNORE INTO shop_book (title) VALUES ('Emma')"),
    ],
    ids=["ignore_conflicts", "on conflict", "ignore"],
)
def test_seed_that_skips_conflicts_is_refused(books: Books, seed: Any) -> None:
    books.deploy()
    books.add(MAKE_TITLE_UNIQUE)
    books.add(seed, stage=Stage.PRE_DEPLOY)

    for output in (run("check_migrations", status=1), refusal()):
        [error] = find_diagnostics(output, "error", "runs-ahead")
        assert "it would insert the duplicates that it means to skip" in error


def test_plain_seed_runs_ahead_of_a_constraint(books: Books) -> None:
    books.deploy()
    books.add(MAKE_TITLE_UNIQUE)
    books.add(
        migrations.RunSQL("INSERT INTO shop_book (title) VALUES ('Emma')"),
        stage=Stage.PRE_DEPLOY,
    )

    migrate("--pre-deploy")

    assert column("title") == ["Emma"]


def test_advised_stage_skips_the_duplicate(books: Books) -> None:
    books.deploy()
    books.add(MAKE_TITLE_UNIQUE)
    seed = migrations.RunPython(seed_emma_unless_it_conflicts)
    books.add(seed, stage=Stage.PRE_DEPLOY)
    assert "set stage = Stage.POST_DEPLOY" in refusal()

    books.correct(seed, stage=Stage.POST_DEPLOY)
    migrate("--pre-deploy")
    books.insert(title="Emma")  # The old release.
    books.insert(title="Persuasion")  # The new release.
    migrate()

    assert column("title") == ["Emma", "Persuasion"]


def test_advised_earlier_release_skips_the_duplicate(books: Books) -> None:
    books.deploy()
    books.add(MAKE_TITLE_UNIQUE, name="unique")
    seed = migrations.RunPython(seed_emma_unless_it_conflicts)
    books.add(seed, stage=Stage.PRE_DEPLOY, name="seed")
    assert "Deploy shop.0002_unique in an earlier release" in refusal()

    with without(books, "shop.0003_seed"):
        migrate("--pre-deploy")
        books.insert(title="Emma")  # The old release.
        books.insert(title="Persuasion")  # The new release.
        migrate()
    roll_out()

    assert column("title") == ["Emma", "Persuasion"]


# An index or a trigger that the postponed operation would drop.


@pytest.mark.parametrize(
    "operation",
    [
        migrations.RunPython(add_index_on_pages),
        migrations.RunPython(run_sql_from_a_file),
    ],
    ids=["editor", "hidden"],
)
def test_index_on_a_column_that_is_being_altered_is_refused(
    books: Books, operation: Any
) -> None:
    books.deploy(pages=models.IntegerField(db_index=True))
    books.add(migrations.AlterField("Book", "pages", models.IntegerField()))
    books.add(operation, stage=Stage.PRE_DEPLOY, atomic=False)

    [error] = find_diagnostics(refusal(), "error", "runs-ahead")

    assert "which may then drop what it creates" in error


@only_postgresql
def test_index_on_another_column_runs_ahead(books: Books) -> None:
    books.deploy(pages=models.IntegerField(db_index=True))
    books.add(migrations.AlterField("Book", "pages", models.IntegerField()))
    books.add(
        migrations.RunSQL("CREATE INDEX by_title ON shop_book (title)"),
        stage=Stage.PRE_DEPLOY,
    )

    roll_out()

    books.assert_same_as_django()


@only_sqlite
def test_trigger_on_a_table_that_will_be_copied_is_refused(books: Books) -> None:
    books.deploy()
    books.add(MAKE_TITLE_UNIQUE)
    trigger = migrations.RunPython(create_trigger)
    books.add(trigger, stage=Stage.PRE_DEPLOY)
    assert find_codes(refusal(), "error") == ["runs-ahead"]

    books.correct(trigger, stage=Stage.POST_DEPLOY)
    roll_out()

    assert query("SELECT name FROM sqlite_master WHERE type = 'trigger'") == [
        ("audit",)
    ]


@only_postgresql
@pytest.mark.parametrize("columns", ["pages", "title, pages", "(pages + 1)"])
def test_index_under_the_name_of_one_that_will_be_dropped_is_refused(
    books: Books, columns: str
) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.execute_in_both(f"CREATE INDEX lookup ON shop_book ({columns})")
    books.add(migrations.RemoveField("Book", "pages"))
    index = migrations.RunSQL(
        "CREATE INDEX CONCURRENTLY IF NOT EXISTS lookup ON shop_book (title)"
    )
    books.add(index, stage=Stage.PRE_DEPLOY, atomic=False)
    assert "skip an index whose name is still taken" in refusal()

    books.correct(index, stage=Stage.POST_DEPLOY, atomic=False)
    roll_out()

    books.assert_same_as_django()


@only_postgresql
def test_existing_index_that_stays_may_be_skipped(books: Books) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.execute_in_both("CREATE INDEX lookup ON shop_book (title)")
    books.add(migrations.RemoveField("Book", "pages"))
    books.add(
        migrations.RunSQL(
            "CREATE INDEX CONCURRENTLY IF NOT EXISTS lookup ON shop_book (title)"
        ),
        stage=Stage.PRE_DEPLOY,
        atomic=False,
    )

    roll_out()

    books.assert_same_as_django()
