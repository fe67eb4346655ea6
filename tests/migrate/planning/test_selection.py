"""``migrate`` runs only what it is asked to, and refuses what it can't finish."""

from functools import partial

import pytest
from django.core.management import CommandError
from django.db import connection, migrations
from django.db.migrations.exceptions import InvalidMigrationPlan
from django.db.migrations.recorder import MigrationRecorder
from django.db.models import BigAutoField, IntegerField

from syzygy.checks.migrate.pre_deploy import find_refusal
from syzygy.migrate.planning.post_deploy import PostDeployPlanner
from syzygy.migrate.planning.request import Request
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.interference import before
from tests.support.rollbacks import old_release
from tests.support.sql import applied, column, execute, query

CREATE_INK_MODEL = migrations.CreateModel(
    "Ink", [("id", BigAutoField(primary_key=True))]
)


def test_targets_in_both_directions_are_refused(books: Books) -> None:
    """The first target unapplies all of "shop", and the second applies "press"."""
    books.deploy(code=char())
    books.insert(title="a", code="abc")
    books.project.add("press", "0001_step", [CREATE_INK_MODEL])
    planner = PostDeployPlanner(connection, Request())

    with pytest.raises(InvalidMigrationPlan, match="both apply and unapply"):
        planner.select([("shop", None), ("press", "0001_step")])


def test_migration_that_two_apps_have_overtaken_is_applied(books: Books) -> None:
    """Both shop.0003 and press.0009 run ahead of the postponed removal."""
    books.deploy(code=char())
    books.insert(title="a", code="abc")
    books.add(migrations.RemoveField("Book", "code"))
    books.add(
        migrations.AddField("Book", "size", IntegerField(default=3)), name="add_size"
    )
    dependencies = [("shop", "0003_add_size")]
    books.project.add(
        "press", "0009_step", [CREATE_INK_MODEL], dependencies=dependencies
    )

    migrate("--pre-deploy")
    migrate()

    assert applied() == ["0001", "0002", "0003", "0009"]


def test_rollback_without_a_safe_stage_is_refused(books: Books) -> None:
    """The checks of ``check_migrations`` don't run for a rollback."""
    books.deploy(code=char())
    books.insert(title="a", code="abc")
    books.add(migrations.RenameField("Book", "code", "isbn"), name="rename")
    books.add(migrations.RemoveField("Book", "title"))
    migrate()

    with pytest.raises(CommandError, match=r"shop\.0002_rename"):
        migrate("--pre-deploy", "--rollback-to", old_release())

    assert (applied(), column("isbn")) == (["0001", "0002", "0003"], ["abc"])


def test_target_leaves_the_temporary_changes_of_another_app(books: Books) -> None:
    """The temporary default on "code" is still there after "press" is rolled back."""
    books.deploy(code=char())
    books.insert(title="a", code="abc")
    books.project.add("press", "0007_step", [CREATE_INK_MODEL])
    for name in ("green", "red"):
        addition = migrations.AddField("Ink", name, IntegerField(null=True))
        books.project.add("press", f"0008_{name}", [addition])
    books.add(migrations.RemoveField("Book", "code"))

    migrate("--pre-deploy")
    migrate("press", "0007")
    execute("INSERT INTO shop_book (title) VALUES ('new')")

    assert column("code") == ["abc", ""]


def test_older_release_that_names_its_app_does_not_finish_the_deployment(
    books: Books,
) -> None:
    """The temporary default on "code" stays, so the new release can still insert."""
    books.deploy(code=char())
    books.insert(title="a", code="abc")
    books.add(migrations.RemoveField("Book", "code"), name="remove_code")
    migrate("--pre-deploy")
    books.delete("0002_remove_code")

    migrate("shop")
    execute("INSERT INTO shop_book (title) VALUES ('new')")

    assert column("code") == ["abc", ""]


def test_older_release_keeps_the_entry_for_a_constraint_it_does_not_have(
    books: Books,
) -> None:
    """The journal still records the dropped UNIQUE after older code runs migrate."""
    books.deploy(code=char())
    books.insert(title="a", code="abc")
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    migrate()
    books.add(
        migrations.AlterField("Book", "size", IntegerField(null=True, unique=True)),
        name="unique",
    )
    migrate()
    books.add(migrations.AlterField("Book", "size", IntegerField()), name="required")
    migrate("--pre-deploy")
    books.delete("0003_unique", "0004_required")

    migrate()

    assert query("SELECT kind FROM syzygy_temporary_change") == [("dropped UNIQUE",)]


def test_rollback_relaxes_the_column_of_a_pending_removal(books: Books) -> None:
    """ "code" gets a temporary default, because the new release no longer writes it."""
    books.deploy(code=char())
    books.insert(title="a", code="abc")
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    migrate()
    books.add(migrations.RemoveField("Book", "code"))

    migrate("--pre-deploy", "shop", "0001")
    execute("INSERT INTO shop_book (title, size) VALUES ('new', 1)")

    assert column("code") == ["abc", ""]


def test_migration_that_another_process_has_applied_is_not_faked(books: Books) -> None:
    """Another process records 0003 just as ``--fake`` is about to record 0002."""
    books.deploy(code=char())
    books.insert(title="a", code="abc")
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    books.add(migrations.RemoveField("Book", "code"), name="remove_code")
    apply_elsewhere = partial(
        MigrationRecorder(connection).record_applied, "shop", "0003_remove_code"
    )

    with (
        before("INSERT INTO .django_migrations.", apply_elsewhere),
        refused_with("concurrent-migration"),
    ):
        migrate("--fake")


def test_inconsistent_history_is_found_without_migrating(books: Books) -> None:
    books.deploy(code=char())
    books.insert(title="a", code="abc")
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))

    migrate()
    MigrationRecorder(connection).record_unapplied("shop", "0001_step")

    assert "applied before its dependency" in str(find_refusal(connection))
