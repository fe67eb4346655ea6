"""The journal records each rollout, and a rollback unapplies only the newer ones."""

from __future__ import annotations

from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import IntegrityError, connection, migrations
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.recorder import MigrationRecorder
from django.db.models import BigAutoField, IntegerField
from django.db.models.functions import Cast

from syzygy.operations import ConvertFields
from tests.support.books import Books, rename_by_conversion
from tests.support.commands import migrate, read_status, roll_out
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.marks import only_postgresql
from tests.support.rollbacks import old_release
from tests.support.schema import JOURNAL
from tests.support.sql import applied, column, execute, query

CONVERSION = (
    migrations.AddField("Book", "n", IntegerField(null=True)),
    ConvertFields(
        "Book", {"n": Cast("code", IntegerField())}, {"code": Cast("n", char())}
    ),
    migrations.RemoveField("Book", "code"),
)


def add_nullable(books: Books, name: str) -> None:
    books.add(migrations.AddField("Book", name, IntegerField(null=True)))


def roll_back(name: str = "") -> None:
    """Run both commands, by default for the release before the last rollout."""
    name = name or old_release()
    migrate("--pre-deploy", "--rollback-to", name)
    migrate("--rollback-to", name)


def read_statuses() -> list[str]:
    rows = query("SELECT status FROM syzygy_rollout ORDER BY id")
    return [status for (status,) in rows]


def has_journal() -> bool:
    return not set(JOURNAL).isdisjoint(connection.introspection.table_names())


@pytest.fixture
def two_rollouts(books: Books) -> Books:
    """The first rollout has added a field; the second has only removed another."""
    books.deploy(code=char())
    books.insert(title="a", code="12")
    add_nullable(books, "size")
    roll_out()
    books.add(migrations.RemoveField("Book", "code"))
    roll_out()
    return books


def test_new_database_gets_no_journal(books: Books) -> None:
    books.deploy()
    roll_out()
    roll_back()
    assert not has_journal()
    assert applied() == ["0001"]


def test_database_that_a_test_runner_has_kept_gets_no_journal(books: Books) -> None:
    books.deploy()
    books.count_as_test_database()
    add_nullable(books, "size")
    call_command("migrate", run_syncdb=True, interactive=False, verbosity=0)
    assert applied() == ["0001", "0002"]
    assert not has_journal()


@pytest.mark.parametrize("option", ["--plan", "--check"])
def test_asking_records_nothing(books: Books, option: str) -> None:
    books.deploy(code=char(null=True))
    books.add(migrations.RemoveField("Book", "code"))
    migrate("--pre-deploy", option)
    assert not has_journal()


def test_fake_initial_works_after_a_faked_revert(books: Books) -> None:
    books.deploy()
    shelf = migrations.CreateModel("Shelf", [("id", BigAutoField(primary_key=True))])
    books.project.add("press", "0001_shelf", [shelf])
    migrate()
    migrate("press", "zero", "--fake")
    assert "press.0001_shelf... FAKED" in migrate("--fake-initial")


def test_repeated_rollback_never_goes_further(two_rollouts: Books) -> None:
    old = old_release()
    for _ in range(2):
        roll_back(old)
        assert applied() == ["0001", "0002"]
        assert read_statuses() == ["complete", "undone"]


def test_rollback_to_an_earlier_release_ends_all_later_rollouts(
    two_rollouts: Books,
) -> None:
    roll_back(old_release(1))
    assert applied() == ["0001"]
    assert read_statuses() == ["undone", "undone"]


def test_id_of_a_rollout_is_no_name_of_a_release(two_rollouts: Books) -> None:
    for argument in ("0", "2", "9" * 20):
        with refused_with("unknown-release"):
            migrate("--rollback-to", argument)


def test_rollback_of_a_release_without_migrations_reverts_nothing(
    two_rollouts: Books,
) -> None:
    old = read_status()["release"]["name"]
    roll_out()
    roll_back(old)
    assert applied() == ["0001", "0002", "0003"]
    assert read_statuses() == ["complete", "complete"]


def test_migrations_that_go_out_again_are_a_new_rollout(two_rollouts: Books) -> None:
    roll_back()
    migrate("--pre-deploy")
    assert read_statuses() == ["complete", "undone", "expanded"]
    migrate()
    migrate("shop", "0002")
    migrate("--pre-deploy")
    assert read_statuses()[3:] == ["expanded"]


def test_failed_and_corrected_attempt_is_one_rollout(books: Books) -> None:
    books.deploy()
    add_nullable(books, "size")
    books.project.add("shop", "0003_fails", [migrations.RunSQL("SELECT nothing", "")])
    with pytest.raises(CommandError, match="nothing"):
        migrate("--pre-deploy")
    books.project.path("shop", "0003_fails").unlink()
    add_nullable(books, "pages")
    roll_out()
    roll_back()
    assert applied() == ["0001"]


def test_postponed_migration_belongs_to_the_rollout_that_postponed_it(
    books: Books,
) -> None:
    books.deploy(code=char())
    books.add(migrations.RemoveField("Book", "code"))
    migrate("--pre-deploy")  # Its "migrate" is forgotten.
    old = read_status()["release"]["name"]
    add_nullable(books, "size")
    roll_out()
    roll_back(old)
    assert applied() == ["0001", "0002"]


def test_rollback_keeps_the_temporary_changes_of_an_earlier_rollout(
    books: Books,
) -> None:
    books.deploy(code=char(), pages=IntegerField(null=True))
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    addition, *rest = rename_by_conversion("pages", "length", IntegerField(null=True))
    books.add(addition)
    books.add(*rest, migrations.RemoveField("Book", "code"))
    migrate("--pre-deploy")
    add_nullable(books, "weight")
    migrate("--pre-deploy")
    migrate("--rollback-to", old_release())
    assert applied() == ["0001", "0002", "0003"]
    execute("INSERT INTO shop_book (title, code, pages) VALUES ('oldest', 'x', 1)")
    execute("INSERT INTO shop_book (title, size, length) VALUES ('old', 4, 2)")
    assert column("length") == [1, 2]


def test_rollback_restores_a_column_of_a_rollout_that_has_applied_nothing(
    books: Books,
) -> None:
    books.deploy(code=char())
    books.add(migrations.RemoveField("Book", "code"))
    migrate("--pre-deploy")
    migrate("--rollback-to", old_release())
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title) VALUES ('new')")


@pytest.mark.parametrize("option", ["--fake", "--fake-initial"])
def test_rollback_drops_nothing_that_was_faked(books: Books, option: str) -> None:
    books.deploy()
    execute("CREATE TABLE press_post (id integer PRIMARY KEY)")
    execute("INSERT INTO press_post VALUES (1)")
    create = migrations.CreateModel("Post", [("id", BigAutoField(primary_key=True))])
    books.project.add("press", "0009_initial", [create], initial=True)
    migrate(option)
    roll_back()
    assert query("SELECT id FROM press_post") == [(1,)]
    assert applied() == ["0001"]


def test_rollback_leaves_a_migration_that_was_recorded_by_hand(
    books: Books, settings: Any
) -> None:
    settings.MIGRATION_RELEASE = "v1"
    books.deploy()
    settings.MIGRATION_RELEASE = "v2"
    execute("ALTER TABLE shop_book ADD COLUMN size integer")
    add_nullable(books, "size")
    MigrationRecorder(connection).record_applied("shop", "0002_step")
    add_nullable(books, "pages")
    roll_out()
    with refused_with("rollback-of-unrecorded"):
        roll_back("v1")
    roll_back()
    assert applied() == ["0001", "0002"]


def test_rollback_drops_nothing_that_was_faked_and_then_squashed(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    execute("ALTER TABLE shop_book ADD COLUMN size integer DEFAULT 7")
    add_nullable(books, "size")
    migrate("--fake")
    books.project.add(
        "shop",
        "0002_squashed",
        [migrations.AddField("Book", "size", IntegerField(null=True))],
        dependencies=[("shop", "0001_step")],
        replaces=[("shop", "0002_step")],
    )
    migrate("--rollback-to", old_release())
    assert (applied(), column("size")) == (["0001"], [7])


def test_rollback_keeps_what_a_migration_of_no_rollout_depends_on(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    add_nullable(books, "size")
    roll_out()
    books.add(migrations.RunSQL("UPDATE shop_book SET size = 7", ""))
    MigrationExecutor(connection).migrate([("shop", "0003_step")])
    for stage in (["--pre-deploy"], []):
        with refused_with("rollback-of-unrecorded"):
            migrate(*stage, "--rollback-to", old_release(1))
    assert (applied(), column("size")) == (["0001", "0002", "0003"], [7])


def test_finished_rollback_does_not_unapply_again(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    add_nullable(books, "size")
    roll_out()
    roll_back()
    MigrationExecutor(connection).migrate([("shop", "0002_step")])
    with refused_with("stale-rollback"):
        migrate("--rollback-to", old_release())
    assert applied() == ["0001", "0002"]


def test_older_release_does_not_complete_the_rollout_of_a_newer_one(
    books: Books,
) -> None:
    books.deploy()
    add_nullable(books, "size")
    migrate("--pre-deploy")
    books.project.path("shop", "0002_step").unlink()
    migrate()
    assert read_statuses() == ["expanded"]


def test_pruning_keeps_the_first_part_of_a_conversion(books: Books) -> None:
    books.deploy(code=char(null=True))
    books.insert(title="a", code="12")
    books.add(*CONVERSION)
    migrate("--pre-deploy")
    assert applied() == ["0001"]
    assert "No migrations to prune" in migrate("shop", "--prune")
    migrate("shop", "0002")
    assert column("n") == [12]
    books.assert_same_as_django()


def test_refusal_names_a_forgotten_migrate(books: Books) -> None:
    books.deploy(code=char())
    books.add(migrations.RemoveField("Book", "code"))
    migrate("--pre-deploy")
    books.add(migrations.AddField("Book", "code", IntegerField(null=True)))
    with pytest.raises(
        CommandError, match=r'deployment hasn\'t finished.*\n.* run "migrate" from'
    ):
        migrate("--pre-deploy")


def fail_before_the_rollout(books: Books) -> None:
    """Pre-deploy a migration that fails, and delete it."""
    books.add_pre_deploy(migrations.RunSQL("SELECT nonsense", ""))
    with pytest.raises(CommandError, match="nonsense"):
        migrate("--pre-deploy")
    books.project.path("shop", f"{books.count:04}_step").unlink()


@pytest.mark.parametrize("commands", [[["--pre-deploy"], []], [[]]])
def test_failed_migration_is_deleted(books: Books, commands: list[list[str]]) -> None:
    """Its rollout is complete without it, and so doesn't take in the next release."""
    books.deploy()
    books.insert(title="a")
    add_nullable(books, "size")
    fail_before_the_rollout(books)
    for arguments in commands:
        migrate(*arguments)
    execute("UPDATE shop_book SET size = 7")
    add_nullable(books, "pages")
    migrate("--pre-deploy")
    roll_back()
    assert column("size") == [7]


def test_failed_migration_is_replaced(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    fail_before_the_rollout(books)
    add_nullable(books, "size")
    roll_out()
    assert "database is up to date" in migrate("--status")


def test_rollback_is_called_off(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    roll_out()
    migrate("--pre-deploy", "--rollback-to", old_release())
    migrate("--pre-deploy")
    assert "--rollback-to" not in migrate("--status")
    assert read_statuses() == ["expanded"]
    migrate()
    books.assert_same_as_django()


def test_each_app_by_itself_completes_the_rollout(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    create = migrations.CreateModel("Press", [("id", BigAutoField(primary_key=True))])
    books.project.add("press", "0001_step", [create])
    migrate("--pre-deploy")
    migrate("press")
    assert "Only its pre-deploy stage has finished" in migrate("--status")
    migrate("shop")
    assert "database is up to date" in migrate("--status")


@only_postgresql
def test_journal_gets_the_grants_of_django_migrations(books: Books) -> None:
    """Otherwise pg_dump would fail for the role that makes the backups."""
    books.deploy()
    books.insert(title="a")
    execute("GRANT SELECT ON django_migrations, django_migrations_id_seq TO pg_monitor")
    add_nullable(books, "size")
    migrate("--pre-deploy")
    for table in JOURNAL:
        assert query(
            f"SELECT has_table_privilege('pg_monitor', '{table}', 'SELECT'), "
            f"has_sequence_privilege('pg_monitor', '{table}_id_seq', 'SELECT'), "
            f"has_table_privilege('pg_monitor', '{table}', 'UPDATE')"
        ) == [(True, True, False)]
