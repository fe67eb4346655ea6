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

ADD_SIZE = migrations.AddField("Book", "size", IntegerField(default=3))
CREATE_INK = migrations.CreateModel("Ink", [("id", BigAutoField(primary_key=True))])


@pytest.fixture(autouse=True)
def _deploy(books: Books) -> None:
    books.deploy(code=char())
    books.insert(title="a", code="abc")


def test_targets_in_both_directions_are_refused(books: Books) -> None:
    books.project.add("press", "0001_step", [CREATE_INK])
    planner = PostDeployPlanner(connection, Request())
    with pytest.raises(InvalidMigrationPlan, match="both apply and unapply"):
        planner.select([("shop", None), ("press", "0001_step")])


def test_migration_that_two_apps_have_overtaken_is_applied(books: Books) -> None:
    books.add(migrations.RemoveField("Book", "code"))
    books.add(ADD_SIZE)
    dependencies = [("shop", "0003_step")]
    books.project.add("press", "0009_step", [CREATE_INK], dependencies=dependencies)
    migrate("--pre-deploy")
    migrate()
    assert applied() == ["0001", "0002", "0003", "0009"]


def test_rollback_without_a_safe_stage_is_refused(books: Books) -> None:
    """The checks of ``check_migrations`` don't run for a rollback."""
    books.add(migrations.RenameField("Book", "code", "isbn"))
    books.add(migrations.RemoveField("Book", "title"))
    migrate()
    with pytest.raises(CommandError, match=r"shop\.0002_step"):
        migrate("--pre-deploy", "--rollback-to", old_release())
    assert (applied(), column("isbn")) == (["0001", "0002", "0003"], ["abc"])


def test_target_leaves_the_temporary_changes_of_another_app(books: Books) -> None:
    books.project.add("press", "0007_step", [CREATE_INK])
    for name in ("green", "red"):
        addition = migrations.AddField("Ink", name, IntegerField(null=True))
        books.project.add("press", f"0008_{name}", [addition])
    books.add(migrations.RemoveField("Book", "code"))
    migrate("--pre-deploy")
    migrate("press", "0007")
    execute("INSERT INTO shop_book (title) VALUES ('new')")
    assert column("code") == ["abc", ""]


def test_older_release_that_names_its_app_ends_no_rollout(books: Books) -> None:
    books.add(migrations.RemoveField("Book", "code"))
    migrate("--pre-deploy")
    books.project.path("shop", "0002_step").unlink()
    migrate("shop")
    execute("INSERT INTO shop_book (title) VALUES ('new')")
    assert column("code") == ["abc", ""]


def test_older_release_keeps_the_entry_of_a_constraint_that_it_lacks(
    books: Books,
) -> None:
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    migrate()
    books.add(
        migrations.AlterField("Book", "size", IntegerField(null=True, unique=True))
    )
    migrate()
    books.add(migrations.AlterField("Book", "size", IntegerField()))
    migrate("--pre-deploy")
    for name in ("0003_step", "0004_step"):
        books.project.path("shop", name).unlink()
    migrate()
    assert query("SELECT kind FROM syzygy_temporary_change") == [("dropped UNIQUE",)]


def test_rollback_relaxes_the_column_of_a_pending_removal(books: Books) -> None:
    books.add(ADD_SIZE)
    migrate()
    books.add(migrations.RemoveField("Book", "code"))
    migrate("--pre-deploy", "shop", "0001")
    execute("INSERT INTO shop_book (title, size) VALUES ('new', 1)")
    assert column("code") == ["abc", ""]


def test_migration_that_another_process_has_applied_is_not_faked(books: Books) -> None:
    books.add(ADD_SIZE)
    books.add(migrations.RemoveField("Book", "code"))
    apply_elsewhere = partial(
        MigrationRecorder(connection).record_applied, "shop", "0003_step"
    )
    with (
        before("INSERT INTO .django_migrations.", apply_elsewhere),
        refused_with("concurrent-migration"),
    ):
        migrate("--fake")


def test_inconsistent_history_is_found_without_migrating(books: Books) -> None:
    books.add(ADD_SIZE)
    migrate()
    MigrationRecorder(connection).record_unapplied("shop", "0001_step")
    assert "applied before its dependency" in str(find_refusal(connection))
