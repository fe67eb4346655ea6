"""The journal records each deployment, and a rollback only unapplies the newer ones."""

from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import IntegrityError, connection, migrations
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.recorder import MigrationRecorder
from django.db.models import BigAutoField, F, IntegerField
from django.db.models.functions import Cast

from syzygy import Stage
from syzygy.operations import ConvertFields
from tests.support.books import Books
from tests.support.commands import migrate, read_status, roll_out
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.marks import only_postgresql
from tests.support.rollbacks import old_release
from tests.support.schema import JOURNAL
from tests.support.sql import applied, column, execute, query


def roll_back_to(release: str) -> None:
    """Run both stages of a rollback."""
    migrate("--pre-deploy", "--rollback-to", release)
    migrate("--rollback-to", release)


def read_deployment_statuses() -> list[str]:
    """Return the status of each deployment in the journal, oldest first."""
    rows = query("SELECT status FROM syzygy_rollout ORDER BY id")
    return [status for (status,) in rows]


def has_journal() -> bool:
    return not set(JOURNAL).isdisjoint(connection.introspection.table_names())


def test_new_database_gets_no_journal(books: Books) -> None:
    books.deploy()

    roll_out()
    roll_back_to(old_release())

    assert not has_journal()
    assert applied() == ["0001"]


def test_reused_test_database_gets_no_journal(books: Books) -> None:
    """Django's test runner calls ``migrate`` with these arguments, as with --keepdb."""
    books.deploy()
    books.count_as_test_database()
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))

    call_command("migrate", run_syncdb=True, interactive=False, verbosity=0)

    assert applied() == ["0001", "0002"]
    assert not has_journal()


@pytest.mark.parametrize("option", ["--plan", "--check"])
def test_read_only_option_creates_no_journal(books: Books, option: str) -> None:
    books.deploy(code=char(null=True))
    books.add(migrations.RemoveField("Book", "code"))

    migrate("--pre-deploy", option)

    assert not has_journal()


def test_fake_initial_works_after_migration_is_unapplied_with_fake(
    books: Books,
) -> None:
    books.deploy()
    shelf = migrations.CreateModel("Shelf", [("id", BigAutoField(primary_key=True))])
    books.project.add("press", "0001_shelf", [shelf])
    migrate()

    migrate("press", "zero", "--fake")

    assert "press.0001_shelf... FAKED" in migrate("--fake-initial")


def test_repeated_rollback_never_goes_further(books: Books) -> None:
    books.deploy(code=char())
    books.insert(title="a", code="12")
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    roll_out()
    books.add(migrations.RemoveField("Book", "code"))
    roll_out()
    previous_release = old_release()

    for _ in range(2):
        roll_back_to(previous_release)

        assert applied() == ["0001", "0002"]
        assert read_deployment_statuses() == ["complete", "undone"]


def test_rollback_to_an_earlier_release_ends_all_later_deployments(
    books: Books,
) -> None:
    """``old_release(1)`` names the release that was live before deployment 1."""
    books.deploy(code=char())
    books.insert(title="a", code="12")
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    roll_out()
    books.add(migrations.RemoveField("Book", "code"))
    roll_out()
    release_before_both_deployments = old_release(1)

    roll_back_to(release_before_both_deployments)

    assert applied() == ["0001"]
    assert read_deployment_statuses() == ["undone", "undone"]


def test_deployment_id_is_not_a_release_name(books: Books) -> None:
    """The journal numbers these deployments 1 and 2, but no number names a release."""
    books.deploy(code=char())
    books.insert(title="a", code="12")
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    roll_out()
    books.add(migrations.RemoveField("Book", "code"))
    roll_out()

    for number in ("0", "2", "9" * 20):
        with refused_with("unknown-release"):
            migrate("--rollback-to", number)


def test_rollback_of_a_release_without_migrations_unapplies_nothing(
    books: Books,
) -> None:
    books.deploy(code=char())
    books.insert(title="a", code="12")
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    roll_out()
    books.add(migrations.RemoveField("Book", "code"))
    roll_out()
    previous_release = read_status()["release"]["name"]
    roll_out()  # The third deployment has no new migrations.

    roll_back_to(previous_release)

    assert applied() == ["0001", "0002", "0003"]
    assert read_deployment_statuses() == ["complete", "complete"]


def test_redeploying_a_migration_starts_a_new_deployment(books: Books) -> None:
    """A deployment is "expanded" between its stages and "undone" after a rollback."""
    books.deploy(code=char())
    books.insert(title="a", code="12")
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    roll_out()
    books.add(migrations.RemoveField("Book", "code"))
    roll_out()

    # Roll back the removal and deploy it again.
    roll_back_to(old_release())
    migrate("--pre-deploy")
    assert read_deployment_statuses() == ["complete", "undone", "expanded"]

    # Finish that deployment, unapply the removal by name and deploy it a third time.
    migrate()
    migrate("shop", "0002")
    migrate("--pre-deploy")
    assert read_deployment_statuses()[3:] == ["expanded"]


def test_failed_attempt_and_its_correction_are_one_deployment(books: Books) -> None:
    """A single rollback therefore unapplies the migrations from both attempts."""
    books.deploy()
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    books.add(migrations.RunSQL("SELECT nothing", ""), name="fails")
    with pytest.raises(CommandError, match="nothing"):
        migrate("--pre-deploy")
    books.delete("0003_fails")
    books.add(migrations.AddField("Book", "pages", IntegerField(null=True)))
    roll_out()

    roll_back_to(old_release())

    assert applied() == ["0001"]


def test_postponed_migration_belongs_to_the_deployment_that_postponed_it(
    books: Books,
) -> None:
    """The next deployment applies the removal, but its rollback doesn't unapply it."""
    books.deploy(code=char())
    books.add(migrations.RemoveField("Book", "code"))
    migrate("--pre-deploy")  # Nobody runs the post-deploy stage.
    previous_release = read_status()["release"]["name"]
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    roll_out()

    roll_back_to(previous_release)

    assert applied() == ["0001", "0002"]


def test_rollback_keeps_the_temporary_changes_of_an_earlier_deployment(
    books: Books,
) -> None:
    books.deploy(code=char(), pages=IntegerField(null=True))
    # The first deployment adds "size", renames "pages" and removes "code".
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    books.add(migrations.AddField("Book", "length", IntegerField(null=True)))
    books.add(
        ConvertFields("Book", {"length": F("pages")}, {"pages": F("length")}),
        migrations.RemoveField("Book", "pages"),
        migrations.RemoveField("Book", "code"),
    )
    migrate("--pre-deploy")
    # The second one starts before the first has finished.
    books.add(migrations.AddField("Book", "weight", IntegerField(null=True)))
    migrate("--pre-deploy")

    migrate("--rollback-to", old_release())

    assert applied() == ["0001", "0002", "0003"]
    # Both earlier releases can still write, and "pages" is still copied to "length".
    execute("INSERT INTO shop_book (title, code, pages) VALUES ('oldest', 'x', 1)")
    execute("INSERT INTO shop_book (title, size, length) VALUES ('old', 4, 2)")
    assert column("length") == [1, 2]


def test_rollback_restores_not_null_even_if_no_migration_was_applied(
    books: Books,
) -> None:
    """The pre-deploy stage postpones the removal and only makes "code" nullable."""
    books.deploy(code=char())
    books.add(migrations.RemoveField("Book", "code"))
    migrate("--pre-deploy")

    migrate("--rollback-to", old_release())

    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title) VALUES ('new')")


@pytest.mark.parametrize("option", ["--fake", "--fake-initial"])
def test_rollback_drops_nothing_that_was_faked(books: Books, option: str) -> None:
    """The table and its row predate the migration, so unapplying it must keep them."""
    books.deploy()
    execute("CREATE TABLE press_post (id integer PRIMARY KEY)")
    execute("INSERT INTO press_post VALUES (1)")
    create = migrations.CreateModel("Post", [("id", BigAutoField(primary_key=True))])
    books.project.add("press", "0009_initial", [create], initial=True)
    migrate(option)

    roll_back_to(old_release())

    assert query("SELECT id FROM press_post") == [(1,)]
    assert applied() == ["0001"]


def test_rollback_leaves_a_migration_that_was_recorded_by_hand(
    books: Books, settings: Any
) -> None:
    settings.MIGRATION_RELEASE = "v1"
    books.deploy()
    # An administrator applies 0002 by hand, and then v2 deploys 0003.
    settings.MIGRATION_RELEASE = "v2"
    execute("ALTER TABLE shop_book ADD COLUMN size integer")
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)), name="size")
    MigrationRecorder(connection).record_applied("shop", "0002_size")
    books.add(migrations.AddField("Book", "pages", IntegerField(null=True)))
    roll_out()

    with refused_with("rollback-of-unrecorded"):
        roll_back_to("v1")
    roll_back_to(old_release())  # This only goes back to just before 0003.

    assert applied() == ["0001", "0002"]


def test_rollback_drops_nothing_that_was_faked_and_then_squashed(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    execute("ALTER TABLE shop_book ADD COLUMN size integer DEFAULT 7")
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)), name="size")
    migrate("--fake")
    books.project.add(
        "shop",
        "0002_squashed",
        [migrations.AddField("Book", "size", IntegerField(null=True))],
        dependencies=[("shop", "0001_step")],
        replaces=[("shop", "0002_size")],
    )

    migrate("--rollback-to", old_release())

    assert applied() == ["0001"]
    assert column("size") == [7]


def test_rollback_keeps_the_dependencies_of_an_unrecorded_migration(
    books: Books,
) -> None:
    """Django's own executor applies 0003, so the journal has no record of it."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    roll_out()
    books.add(migrations.RunSQL("UPDATE shop_book SET size = 7", ""), name="fill")
    MigrationExecutor(connection).migrate([("shop", "0003_fill")])
    release_without_size = old_release(1)

    with refused_with("rollback-of-unrecorded"):
        migrate("--pre-deploy", "--rollback-to", release_without_size)
    with refused_with("rollback-of-unrecorded"):
        migrate("--rollback-to", release_without_size)

    assert applied() == ["0001", "0002", "0003"]
    assert column("size") == [7]


def test_finished_rollback_does_not_unapply_again(books: Books) -> None:
    """After the rollback, the migration is applied again without Syzygy."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    roll_out()
    roll_back_to(old_release())
    MigrationExecutor(connection).migrate([("shop", "0002_step")])

    with refused_with("stale-rollback"):
        migrate("--rollback-to", old_release())

    assert applied() == ["0001", "0002"]


def test_older_release_does_not_complete_a_newer_deployment(books: Books) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)), name="size")
    migrate("--pre-deploy")

    books.delete("0002_size")  # The old release doesn't have this file.
    migrate()

    # It's still between its two stages.
    assert read_deployment_statuses() == ["expanded"]


def test_pruning_keeps_the_first_part_of_a_conversion(books: Books) -> None:
    """The pre-deploy stage only runs part of 0002, so it isn't recorded as applied."""
    books.deploy(code=char(null=True))
    books.insert(title="a", code="12")
    books.add(
        migrations.AddField("Book", "n", IntegerField(null=True)),
        ConvertFields(
            "Book", {"n": Cast("code", IntegerField())}, {"code": Cast("n", char())}
        ),
        migrations.RemoveField("Book", "code"),
    )
    migrate("--pre-deploy")
    assert applied() == ["0001"]

    output = migrate("shop", "--prune")
    migrate("shop", "0002")

    assert "No migrations to prune" in output
    assert column("n") == [12]
    books.assert_same_as_django()


def test_error_mentions_a_forgotten_post_deploy_stage(books: Books) -> None:
    """A release adds "code" again while its removal is still postponed."""
    books.deploy(code=char())
    books.add(migrations.RemoveField("Book", "code"))
    migrate("--pre-deploy")
    books.add(migrations.AddField("Book", "code", IntegerField(null=True)))

    with pytest.raises(CommandError) as error:
        migrate("--pre-deploy")

    _, _, note = str(error.value).partition("An earlier deployment hasn't finished")
    assert note
    assert 'run "migrate" from' in note.splitlines()[1]


@pytest.mark.parametrize(
    "commands", [[["--pre-deploy"], []], [[]]], ids=["two-stages", "plain"]
)
def test_deployment_completes_after_its_failed_migration_is_deleted(
    books: Books, commands: list[list[str]]
) -> None:
    """The next release is a separate deployment, so its rollback leaves "size"."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    books.add(
        migrations.RunSQL("SELECT nonsense", ""), name="fails", stage=Stage.PRE_DEPLOY
    )
    with pytest.raises(CommandError, match="nonsense"):
        migrate("--pre-deploy")

    books.delete("0003_fails")
    for arguments in commands:
        migrate(*arguments)
    execute("UPDATE shop_book SET size = 7")

    # Start to deploy the next release, and roll it back.
    books.add(migrations.AddField("Book", "pages", IntegerField(null=True)))
    migrate("--pre-deploy")
    roll_back_to(old_release())

    assert column("size") == [7]


def test_deployment_completes_after_its_failed_migration_is_replaced(
    books: Books,
) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(
        migrations.RunSQL("SELECT nonsense", ""), name="fails", stage=Stage.PRE_DEPLOY
    )
    with pytest.raises(CommandError, match="nonsense"):
        migrate("--pre-deploy")

    books.delete("0002_fails")
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    roll_out()

    assert "database is up to date" in migrate("--status")


def test_unapplying_another_app_does_not_end_an_emptied_deployment(
    books: Books,
) -> None:
    """The second deployment loses its only migration, but it's still in progress."""
    books.deploy(code=char())
    books.project.add("press", "0001_initial", [])
    migrate()
    books.add(migrations.RemoveField("Book", "code"))
    migrate("--pre-deploy")
    books.add(
        migrations.RunSQL("SELECT nonsense", ""), name="fails", stage=Stage.PRE_DEPLOY
    )
    with pytest.raises(CommandError, match="nonsense"):
        migrate("--pre-deploy")
    books.delete("0003_fails")
    migrate("--pre-deploy")

    migrate("press", "zero")

    assert read_deployment_statuses() == ["complete", "expanded", "expanded"]


def test_deploying_again_cancels_an_unfinished_rollback(books: Books) -> None:
    """The deployment returns to "expanded", which is its status between the stages."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    roll_out()
    migrate("--pre-deploy", "--rollback-to", old_release())

    migrate("--pre-deploy")

    assert "--rollback-to" not in migrate("--status")
    assert read_deployment_statuses() == ["expanded"]

    migrate()
    books.assert_same_as_django()


def test_migrating_each_app_separately_completes_the_deployment(books: Books) -> None:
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
    """Otherwise, pg_dump would fail for the role that makes the backups."""
    books.deploy()
    books.insert(title="a")
    execute("GRANT SELECT ON django_migrations, django_migrations_id_seq TO pg_monitor")
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))

    migrate("--pre-deploy")

    for table in JOURNAL:
        assert query(
            f"SELECT has_table_privilege('pg_monitor', '{table}', 'SELECT'), "
            f"has_sequence_privilege('pg_monitor', '{table}_id_seq', 'SELECT'), "
            f"has_table_privilege('pg_monitor', '{table}', 'UPDATE')"
        ) == [(True, True, False)]
