"""Deployments and rollbacks warn about rows that may be lost, missed or rejected."""

import re
from typing import Any
from unittest.mock import patch

import pytest
from django.core.management import CommandError
from django.db import migrations, models
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy import Stage
from syzygy.operations import Backfill
from tests.support.books import Books
from tests.support.commands import migrate, run
from tests.support.diagnostics import find_queries, read_warnings
from tests.support.fields import money
from tests.support.marks import only_postgresql
from tests.support.rollbacks import old_release
from tests.support.sql import column, execute, query

CREATE_SHELF_MODEL = migrations.CreateModel(
    "Shelf", [("id", models.IntegerField(primary_key=True))]
)


def test_each_data_migration_without_a_stage_is_refused(books: Books) -> None:
    """0002 would run before the rollout, and 0004 after it, with its constraint."""
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)
    fill = migrations.RunSQL("UPDATE shop_book SET pages = id", "")
    unique = migrations.AlterUniqueTogether("book", {("pages",)})
    books.add(fill, name="fill")
    books.add(CREATE_SHELF_MODEL)
    books.add(fill, unique, name="unique", atomic=False)

    report = run("check_migrations", status=1)
    plan = run("migrate", "--pre-deploy", "--plan", status=1)
    pre_deploy = run("migrate", "--pre-deploy", status=1)

    for output in (report, plan, pre_deploy):
        # Each migration is followed by a line with its own stage.
        assert re.search(r"0002_fill.py:.*\n.* would run pre-deploy", output)
        assert re.search(r"0004_unique.py:.*\n.* would run post-deploy", output)
    assert "[undeclared-stage]" not in migrate()


@pytest.mark.parametrize(
    ("operation", "attributes"),
    [
        (
            migrations.RunSQL("UPDATE shop_book SET pages = id", ""),
            {"stage": Stage.PRE_DEPLOY},
        ),
        (
            migrations.RunSQL("UPDATE shop_book SET pages = id", ""),
            {"ignore": "undeclared-stage"},
        ),
        (migrations.RunSQL("CREATE INDEX by_pages ON shop_book (pages)"), {}),
        (migrations.RunSQL("INSERT INTO shop_shelf VALUES (1)"), {}),
        (Backfill("book", "pages", 1), {"atomic": False}),
    ],
    ids=["declared", "ignored", "schema", "new-table", "backfill"],
)
def test_migration_that_needs_no_declared_stage_gets_no_warning(
    books: Books, operation: Operation, attributes: dict[str, Any]
) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)
    books.add(CREATE_SHELF_MODEL)
    books.add(operation, **attributes)

    assert "[undeclared-stage]" not in migrate("--pre-deploy")


def test_renamed_model_gets_one_warning_about_its_content_type(
    books: Books, settings: Any
) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)
    settings.INSTALLED_APPS += ["django.contrib.contenttypes"]
    migrate()
    # In the models, rename Book to Work but keep its table.
    new_models = MigrationLoader(None).project_state()
    migrations.RenameModel("Book", "Work").state_forwards("shop", new_models)
    new_models.models["shop", "work"].options["db_table"] = "shop_book"

    with patch.object(ProjectState, "from_apps", return_value=new_models):
        written = run("makemigrations", "shop", "--noinput")
    plan = migrate("--pre-deploy", "--plan")
    pre_deploy = migrate("--pre-deploy")

    for output in (written, plan, pre_deploy):
        assert output.count("so users lose them") == 1
    assert re.search(r"Stages:\n  either +shop\.0002", written)


def move_pages_to_total(books: Books, reverse_sql: str) -> None:
    """Write migrations that add "total", copy "pages" into it and drop "pages"."""
    books.add(migrations.AddField("book", "total", models.IntegerField(null=True)))
    books.add(
        migrations.RunSQL("UPDATE shop_book SET total = pages", reverse_sql),
        stage=Stage.PRE_DEPLOY,
        ignore="copy-then-drop",
    )
    books.add(migrations.RemoveField("book", "pages"))


def test_rollback_warns_if_it_would_drop_the_only_copy(books: Books) -> None:
    """Nothing refills "pages", so dropping "total" would lose the values."""
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)
    move_pages_to_total(books, reverse_sql=migrations.RunSQL.noop)
    migrate("--pre-deploy")
    migrate()

    plan = migrate("--pre-deploy", "--rollback-to", old_release(), "--plan")
    output = migrate("--pre-deploy", "--rollback-to", old_release())

    assert "only copy" in plan
    assert "only copy" in output
    assert column("pages") == [None, None]
    assert column("total") == [1, None]  # The values can still be saved.


@pytest.mark.parametrize(
    ("reverse_sql", "is_dropped"),
    [
        ("", False),
        ("UPDATE shop_book SET pages = total", False),
        ("UPDATE shop_book SET pages = total", True),
    ],
    ids=["not dropped yet", "not dropped yet, copied back", "dropped, copied back"],
)
def test_rollback_does_not_warn_if_the_old_column_gets_its_values(
    books: Books, reverse_sql: str, is_dropped: bool
) -> None:
    """The release copies "pages" to "total", and drops "pages" after the rollout.

    ``reverse_sql`` is the copy's reverse. Either "pages" was never dropped or it's
    refilled, so "total" isn't the only copy.
    """
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)
    move_pages_to_total(books, reverse_sql)
    migrate("--pre-deploy")
    if is_dropped:
        migrate()

    plan = migrate("--pre-deploy", "--rollback-to", old_release(), "--plan")
    output = migrate("--pre-deploy", "--rollback-to", old_release())

    assert "only copy" not in plan
    assert "only copy" not in output
    assert column("pages") == [1, None]
    assert column("total") == [1, None]


def test_rollback_does_not_warn_if_the_old_column_only_left_the_state(
    books: Books,
) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(
        migrations.AddField("Book", "total", models.IntegerField(null=True)),
        migrations.RunSQL("UPDATE shop_book SET total = pages", ""),
        stage=Stage.PRE_DEPLOY,
        ignore="copy-then-drop",
    )
    removal = migrations.RemoveField("Book", "pages")
    books.add(migrations.RunSQL("", "", state_operations=[removal]))
    migrate()

    output = migrate("--pre-deploy", "--rollback-to", old_release())

    assert "only copy" not in output
    assert column("pages") == [1]


@pytest.mark.parametrize(
    "restriction",
    [
        migrations.AlterField("book", "pages", models.IntegerField()),
        migrations.AlterUniqueTogether("book", {("title",)}),
    ],
    ids=["NULL pages", "duplicate title"],
)
def test_pre_deploy_warns_about_rows_that_will_make_post_deploy_fail(
    books: Books, restriction: Operation
) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)
    # This backfill doesn't help, because it's for another column.
    books.add(migrations.AddField("book", "total", models.IntegerField(null=True)))
    books.add(Backfill("book", "total", 1), atomic=False)
    books.add(restriction, name="restrict")

    plan = migrate("--pre-deploy", "--plan")
    pre_deploy = migrate("--pre-deploy")

    warning = "will fail because of existing rows.\n  --> shop.0004_restrict"
    for output in (plan, pre_deploy):
        assert warning in read_warnings(output)
        [suggested_query] = find_queries(output)
        assert len(query(suggested_query)) == 1
    with pytest.raises(CommandError):
        migrate()


def test_nulls_that_a_backfill_replaces_are_not_reported(books: Books) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)
    books.add(Backfill("book", "pages", 1), atomic=False)
    books.add(
        migrations.AlterField("book", "pages", models.IntegerField()),
        stage=Stage.POST_DEPLOY,
    )

    plan = migrate("--pre-deploy", "--plan")
    pre_deploy = migrate("--pre-deploy")
    migrate()

    for output in (plan, pre_deploy):
        assert "will fail" not in output
        assert "NULL in pages" not in output


@pytest.mark.parametrize(
    ("correction", "attributes"),
    [
        (
            migrations.RunSQL("UPDATE shop_book SET pages = id", ""),
            {"stage": Stage.POST_DEPLOY},
        ),
        (migrations.AlterField("book", "pages", models.IntegerField(default=1)), {}),
    ],
    ids=["data-migration", "default"],
)
def test_nulls_that_may_be_corrected_first_get_a_note_instead_of_a_warning(
    books: Books, correction: Operation, attributes: dict[str, Any]
) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)
    books.add(correction, **attributes)
    books.add(
        migrations.AlterField("book", "pages", models.IntegerField()),
        stage=Stage.POST_DEPLOY,
    )

    plan = migrate("--pre-deploy", "--plan")
    pre_deploy = migrate("--pre-deploy")
    migrate()

    for output in (plan, pre_deploy):
        assert "note: An earlier operation may fix the rows" in output
        assert "will fail" not in output
        assert "NULL in pages" in output


def test_duplicates_are_named_although_a_backfill_replaces_the_nulls(
    books: Books,
) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)
    execute("INSERT INTO shop_book (title, pages) VALUES ('b', 1)")
    books.add(Backfill("book", "pages", models.F("id")), atomic=False)
    books.add(
        migrations.AlterField("book", "pages", models.IntegerField(unique=True)),
        name="unique",
        stage=Stage.POST_DEPLOY,
    )

    plan = migrate("--pre-deploy", "--plan")
    pre_deploy = migrate("--pre-deploy")

    for output in (plan, pre_deploy):
        assert "will fail because of existing rows.\n  --> shop.0003_unique" in output
        assert (
            "1 duplicate value in shop_book violates the uniqueness of pages" in output
        )
        assert "NULL in pages" not in output
    with pytest.raises(CommandError):
        migrate()


def test_backfill_of_a_foreign_key_counts_for_its_column(books: Books) -> None:
    """Filling "first" satisfies a constraint on "first_id", so no rows are listed."""
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)
    key = models.ForeignKey("shop.Book", models.CASCADE, null=True)
    not_null = models.CheckConstraint(
        condition=models.Q(first_id__isnull=False), name="valid"
    )
    books.add(migrations.AddField("book", "first", key))
    books.add(Backfill("book", "first", models.F("id")), atomic=False)
    books.add(migrations.AddConstraint("book", not_null))

    output = migrate("--pre-deploy")
    migrate()

    assert "To find" not in output


def test_constraint_that_is_only_in_the_state_is_not_said_to_fail(
    books: Books,
) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)
    violated = models.CheckConstraint(condition=models.Q(pages__gt=1), name="valid")
    add_constraint = migrations.AddConstraint("book", violated)
    books.add(
        migrations.RunSQL("SELECT 1", "", state_operations=[add_constraint]),
        stage=Stage.POST_DEPLOY,
    )

    plan = migrate("--pre-deploy", "--plan")
    pre_deploy = migrate("--pre-deploy")
    migrate()

    for output in (plan, pre_deploy):
        assert "note: Existing rows may violate" in output
        assert "will fail" not in output


@only_postgresql
def test_constraint_that_is_not_validated_is_not_said_to_fail(
    books: Books,
) -> None:
    # This module requires psycopg.
    from django.contrib.postgres.operations import AddConstraintNotValid

    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.insert(title="a", pages=None)
    violated = models.CheckConstraint(condition=models.Q(pages__gt=1), name="valid")
    books.add(AddConstraintNotValid("book", violated), stage=Stage.POST_DEPLOY)

    plan = migrate("--pre-deploy", "--plan")
    pre_deploy = migrate("--pre-deploy")
    migrate()

    for output in (plan, pre_deploy):
        assert "note: Existing rows may violate" in output
        assert "will fail" not in output


def test_rounded_values_are_not_said_to_stop_migrate(books: Books) -> None:
    books.deploy("'a', 1.25", price=money(digits=5, places=2))
    books.add(migrations.AlterField("book", "price", money(digits=4, places=1)))

    output = migrate("--pre-deploy")
    migrate()

    assert "will round some existing values" in output
    assert "will fail because of existing rows." not in output
