"""A plain ``migrate`` doesn't finish what a later command has called off.

A *late job* is a release's plain ``migrate`` that runs after the release has been
rolled back, reverted or overtaken.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from django.db import connection, migrations, models
from django.test import override_settings

from syzygy.utils import internals
from tests.support.books import Books
from tests.support.commands import migrate, read_status, roll_out, run
from tests.support.diagnostics import refused_with
from tests.support.fields import char, refer
from tests.support.offered_commands import find_offered, run_pasted
from tests.support.rollbacks import old_release, without
from tests.support.schema import schema
from tests.support.sql import applied, column, execute, query

UNIQUE_TITLE = models.UniqueConstraint(fields=["title"], name="unique_title")


@pytest.fixture(autouse=True)
def real_database(books: Books) -> None:
    """Test databases are exempt, so make sure that this one doesn't count as one."""
    assert not internals.is_test_database(connection)


@pytest.fixture
def postponed_removal(books: Books, settings: Any) -> None:
    """v1 has stored 474 pages, and v2 has run --pre-deploy for 0002_remove_pages."""
    settings.MIGRATION_RELEASE = "v1"
    books.deploy(pages=models.IntegerField(default=0))
    books.insert(title="Emma", pages=474)
    settings.MIGRATION_RELEASE = "v2"
    books.add(migrations.RemoveField("Book", "pages"), name="remove_pages")
    migrate("--pre-deploy")


@contextmanager
def code_without_removal(books: Books, label: str) -> Iterator[None]:
    with (
        without(books, "shop.0002_remove_pages"),
        override_settings(MIGRATION_RELEASE=label),
    ):
        yield


def read_journal() -> list[dict[str, Any]]:
    """Return the stored migrations of the last deployment."""
    [*_, (stored,)] = query("SELECT migrations FROM syzygy_rollout ORDER BY id")
    return list(json.loads(stored) if isinstance(stored, str) else stored)


def write_journal(stored: list[dict[str, Any]]) -> None:
    """Replace the stored migrations of the last deployment."""
    [(last_id,)] = query("SELECT MAX(id) FROM syzygy_rollout")
    with connection.cursor() as cursor:
        sql = "UPDATE syzygy_rollout SET migrations = %s WHERE id = %s"
        cursor.execute(sql, [json.dumps(stored), last_id])


@pytest.mark.usefixtures("postponed_removal")
class TestCalledOffRemoval:
    @pytest.mark.parametrize(
        "commands",
        [
            ["migrate --pre-deploy --rollback-to v1"],
            ["migrate --pre-deploy --rollback-to v1", "migrate --rollback-to v1"],
            ["migrate --rollback-to v1"],
            ["migrate --pre-deploy shop 0001"],
            ["migrate --pre-deploy shop 0001", "migrate shop 0001"],
        ],
        ids=["first", "both", "lone", "first-by-app", "both-by-app"],
    )
    def test_late_job_after_a_rollback_is_refused(self, commands: list[str]) -> None:
        run_pasted(*commands)
        before = schema()

        with refused_with("called-off"):
            migrate()

        assert schema() == before
        assert column("pages") == [474]

    def test_late_job_after_a_revert_is_refused(self, books: Books) -> None:
        with code_without_removal(books, label="v3"):
            migrate("--pre-deploy")

        with refused_with("called-off"):
            migrate()

        assert column("pages") == [474]

    def test_late_job_after_the_old_hooks_is_refused(self, books: Books) -> None:
        with code_without_removal(books, label="v1"):
            roll_out()

        with refused_with("called-off"):
            migrate()

        assert column("pages") == [474]

    @pytest.mark.parametrize("arguments", [[], ["shop"], ["shop", "0002"], ["--plan"]])
    def test_retrying_the_late_job_doesnt_help(self, arguments: list[str]) -> None:
        migrate("--pre-deploy", "--rollback-to", "v1")
        run("migrate", status=1)

        with refused_with("called-off"):
            migrate(*arguments)

        assert column("pages") == [474]

    def test_rollback_finishes_after_a_refused_job(self) -> None:
        migrate("--pre-deploy", "--rollback-to", "v1")
        run("migrate", status=1)

        migrate("--rollback-to", "v1")

        assert applied() == ["0001"]
        assert column("pages") == [474]

    def test_offered_commands_deploy_the_release_again(self, books: Books) -> None:
        migrate("--pre-deploy", "--rollback-to", "v1")

        output = run("migrate", status=1)

        assert "This release was rolled back or replaced" in output
        first, second, last = find_offered(output)
        assert (first, second) == ("migrate --pre-deploy", "migrate")
        assert last == "migrate --accept-loss shop.0002_remove_pages"
        run_pasted(first, second)
        books.assert_same_as_django()

    def test_last_offered_command_accepts_the_loss(self, books: Books) -> None:
        migrate("--pre-deploy", "--rollback-to", "v1")
        *_, last = find_offered(run("migrate", status=1))

        run_pasted(last, last, "migrate")

        books.assert_same_as_django()

    def test_test_database_is_exempt(self, books: Books) -> None:
        migrate("--pre-deploy", "--rollback-to", "v1")
        migrate("--rollback-to", "v1")
        books.count_as_test_database()

        migrate()

        books.assert_same_as_django()

    def test_old_pod_that_restarts_calls_nothing_off(self, books: Books) -> None:
        with code_without_removal(books, label="v1"):
            migrate("--pre-deploy")

        migrate()

        books.assert_same_as_django()

    def test_old_job_that_is_retried_calls_nothing_off(self, books: Books) -> None:
        with code_without_removal(books, label="v1"):
            migrate()

        migrate()

        books.assert_same_as_django()

    def test_every_job_can_be_retried(self, books: Books) -> None:
        migrate("--pre-deploy")
        for _ in range(2):
            migrate()
        for _ in range(2):
            migrate("--pre-deploy", "--rollback-to", "v1")
        for _ in range(2):
            migrate("--rollback-to", "v1")

        roll_out()

        books.assert_same_as_django()

    def test_rollback_starts_over_after_a_new_pod_restarts(self) -> None:
        migrate("--pre-deploy", "--rollback-to", "v1")
        migrate("--pre-deploy")

        migrate("--pre-deploy", "--rollback-to", "v1")
        migrate("--rollback-to", "v1")

        assert column("pages") == [474]

    def test_old_release_keeps_running_both_commands(self, books: Books) -> None:
        migrate("--pre-deploy", "--rollback-to", "v1")

        with code_without_removal(books, label="v1"):
            roll_out()
        migrate("--rollback-to", "v1")

        assert column("pages") == [474]

    def test_copy_of_production_catches_up_with_later_code(self, books: Books) -> None:
        migrate("--pre-deploy", "--rollback-to", "v1")
        migrate("--rollback-to", "v1")
        books.add(migrations.AddField("Book", "isbn", char(null=True)))

        migrate()

        books.assert_same_as_django()

    def test_finished_release_goes_back_and_forth_with_downtime(
        self, books: Books
    ) -> None:
        migrate()
        migrate("--rollback-to", "v1")

        migrate()

        books.assert_same_as_django()

    def test_laptop_switches_branches(self, books: Books) -> None:
        migrate("shop", "0001")
        for _ in range(2):
            with code_without_removal(books, label="v1"):
                migrate()
            migrate()
            migrate("shop", "0001")

        migrate()

        books.assert_same_as_django()

    def test_service_without_the_app_calls_nothing_off(self, books: Books) -> None:
        with override_settings(
            INSTALLED_APPS=["syzygy", "tests.press"], MIGRATION_RELEASE="worker"
        ):
            roll_out()

        migrate()

        books.assert_same_as_django()

    def test_deployment_without_the_new_keys_finishes(self, books: Books) -> None:
        """Version 2.2.1 doesn't write these keys, and drops them when it saves."""
        [stored] = read_journal()
        del stored["called_off"], stored["reverted"], stored["supersedes"]
        write_journal([stored])

        migrate()

        books.assert_same_as_django()

    def test_rollback_without_the_new_keys_finishes(self) -> None:
        migrate("--pre-deploy", "--rollback-to", "v1")
        [stored] = read_journal()
        del stored["called_off"], stored["reverted"], stored["supersedes"]
        write_journal([stored])

        migrate("--rollback-to", "v1")

        assert column("pages") == [474]
        with refused_with("called-off"):
            migrate()

    @pytest.mark.parametrize(
        "invalid",
        [
            {"called_off": "yes"},
            {"reverted": None},
            {"supersedes": "shop.0001_step"},
            {"supersedes": [1]},
        ],
        ids=str,
    )
    def test_invalid_value_in_a_new_key_is_refused(
        self, invalid: dict[str, Any]
    ) -> None:
        [stored] = read_journal()
        write_journal([stored | invalid])

        output = run("migrate", status=1)

        assert "syzygy_rollout" in output
        assert column("pages") == [474]


def test_late_job_after_a_withdrawal_leaves_the_default(books: Books) -> None:
    """The old code gives up on a release that has added a required field."""
    books.deploy()
    books.add(migrations.AddField("Book", "pages", models.IntegerField(default=0)))
    migrate("--pre-deploy")
    with without(books, "shop.0002_step"):
        old = read_status()["release"]["fingerprint"]
        migrate("--pre-deploy", "--rollback-to", old)
        migrate("--rollback-to", old)

    with refused_with("called-off"):
        migrate()

    execute("INSERT INTO shop_book (title) VALUES ('Emma')")
    assert column("pages") == [0]


def test_late_job_is_refused_if_another_app_stays_in_the_deployment(
    books: Books,
) -> None:
    books.deploy("'Emma', 474", pages=models.IntegerField(default=0))
    books.add(migrations.RemoveField("Book", "pages"))
    printer = migrations.CreateModel(
        "Printer", [("id", models.BigAutoField(primary_key=True))]
    )
    books.project.add("press", "0001_printer", [printer])
    migrate("--pre-deploy")
    migrate("--pre-deploy", "shop", "0001")
    migrate("shop", "0001")

    with refused_with("called-off"):
        migrate()
    migrate("press")

    assert column("pages") == [474]


def test_team_that_only_runs_a_plain_migrate_is_never_refused(books: Books) -> None:
    books.deploy("'Emma', 474", pages=models.IntegerField(default=0))
    books.add(migrations.RemoveField("Book", "pages"))
    migrate()
    old = old_release()

    migrate("--rollback-to", old)
    migrate()
    migrate("shop", "0001")
    migrate()
    migrate("--pre-deploy", "--rollback-to", old)
    migrate("--rollback-to", old)
    migrate()

    books.assert_same_as_django()


def test_plain_check_fails_between_the_commands_of_a_rollback(books: Books) -> None:
    """Otherwise, a pipeline would skip the commands that cancel the rollback."""
    books.deploy()
    books.add(migrations.AddField("Book", "isbn", char(null=True)))
    roll_out()

    migrate("--pre-deploy", "--rollback-to", old_release())

    run("migrate", "--check", status=1)
    # Both releases' pods may still start.
    migrate("--pre-deploy", "--check")
    with without(books, "shop.0002_step"):
        migrate("--pre-deploy", "--check")
        migrate("--check")
    roll_out()
    migrate("--check")


class TestNewerRelease:
    """Two releases have run --pre-deploy, and then the first one's job runs."""

    @pytest.mark.parametrize(
        ("earlier", "later"),
        [
            pytest.param(
                migrations.AddConstraint("Book", UNIQUE_TITLE),
                migrations.RemoveConstraint("Book", "unique_title"),
                id="constraint",
            ),
            pytest.param(
                migrations.AlterField("Book", "title", char(unique=True)),
                migrations.AlterField("Book", "title", char()),
                id="unique",
            ),
            pytest.param(
                migrations.AlterUniqueTogether("Book", {("title", "pages")}),
                migrations.AlterUniqueTogether("Book", set()),
                id="unique-together",
            ),
        ],
    )
    def test_late_job_leaves_the_same_change_to_the_newer_release(
        self, books: Books, earlier: Any, later: Any
    ) -> None:
        books.deploy("'Emma', 474", pages=models.IntegerField(null=True))
        books.add(earlier, name="earlier")
        migrate("--pre-deploy")
        books.add(later, name="later")
        migrate("--pre-deploy")
        before = schema()

        with without(books, "shop.0003_later"), refused_with("superseded"):
            migrate()

        assert schema() == before
        migrate()
        books.assert_same_as_django()

    def test_late_job_doesnt_add_a_foreign_keys_constraint(self, books: Books) -> None:
        books.deploy(sequel=refer("shop.Book", null=True, db_constraint=False))
        constrained = refer("shop.Book", null=True)
        books.add(migrations.AlterField("Book", "sequel", constrained))
        migrate("--pre-deploy")
        unconstrained = refer("shop.Book", null=True, db_constraint=False)
        books.add(migrations.AlterField("Book", "sequel", unconstrained), name="undo")
        migrate("--pre-deploy")

        with without(books, "shop.0003_undo"), refused_with("superseded"):
            migrate()

        execute("INSERT INTO shop_book (title, sequel_id) VALUES ('Emma', 999)")
        assert column("sequel_id") == [999]

    def test_late_job_doesnt_constrain_a_deleted_model(self, books: Books) -> None:
        books.deploy()
        books.add(migrations.AddConstraint("Book", UNIQUE_TITLE))
        migrate("--pre-deploy")
        books.add(migrations.DeleteModel("Book"), name="delete_book")
        migrate("--pre-deploy")

        with without(books, "shop.0003_delete_book"), refused_with("superseded"):
            migrate()

        migrate()
        assert applied() == ["0001", "0002", "0003"]

    def test_offered_rollback_lets_the_job_finish(self, books: Books) -> None:
        books.deploy()
        books.add(migrations.AddConstraint("Book", UNIQUE_TITLE), name="add")
        migrate("--pre-deploy")
        live = read_status()["release"]["fingerprint"]
        books.add(migrations.RemoveConstraint("Book", "unique_title"), name="remove")
        migrate("--pre-deploy")

        with without(books, "shop.0003_remove"):
            output = run("migrate", status=1)

        assert "changes the same field or constraint in shop.0003_remove" in output
        first, second, last = find_offered(output)
        assert first == f"migrate --pre-deploy --rollback-to {live}"
        assert second == f"migrate --rollback-to {live}"
        assert last == "migrate --accept-loss shop.0002_add"
        run_pasted(first, second)
        books.delete("0003_remove")
        migrate()
        books.assert_same_as_django()

    def test_last_offered_command_accepts_the_loss(self, books: Books) -> None:
        books.deploy()
        books.add(migrations.AddConstraint("Book", UNIQUE_TITLE))
        migrate("--pre-deploy")
        books.add(migrations.RemoveConstraint("Book", "unique_title"), name="remove")
        migrate("--pre-deploy")

        with without(books, "shop.0003_remove"):
            *_, last = find_offered(run("migrate", status=1))
            run_pasted(last)

        assert "0002" in applied()

    def test_new_help_text_lets_the_job_finish(self, books: Books) -> None:
        books.deploy()
        books.add(migrations.AlterField("Book", "title", char(unique=True)))
        migrate("--pre-deploy")
        explained = char(unique=True, help_text="As printed on the cover")
        books.add(migrations.AlterField("Book", "title", explained), name="help_text")
        migrate("--pre-deploy")

        with without(books, "shop.0003_help_text"):
            migrate()

        assert "0002" in applied()
        migrate()
        books.assert_same_as_django()

    def test_late_job_keeps_the_newer_releases_column(self, books: Books) -> None:
        """On SQLite, the job's migration copies the table."""
        books.deploy("'Emma'")
        books.add(migrations.AlterField("Book", "title", char(unique=True)))
        migrate("--pre-deploy")
        books.add(migrations.AddField("Book", "isbn", char(null=True)), name="isbn")
        migrate("--pre-deploy")
        execute("UPDATE shop_book SET isbn = '978'")

        with without(books, "shop.0003_isbn"):
            migrate()

        assert applied() == ["0001", "0002", "0003"]
        assert column("isbn") == ["978"]

    def test_renamed_field_counts_as_changed(self, books: Books) -> None:
        books.deploy(isbn=char(db_column="code"))
        unique = char(db_column="code", unique=True)
        books.add(migrations.AlterField("Book", "isbn", unique))
        migrate("--pre-deploy")
        books.add(migrations.RenameField("Book", "isbn", "number"), name="rename")
        migrate("--pre-deploy")

        with without(books, "shop.0003_rename"), refused_with("superseded"):
            migrate()

        migrate()
        books.assert_same_as_django()


class TestRepeatedRollbackOfOneApp:
    """``migrate shop 0001`` is retried after the release has gone out again."""

    @pytest.fixture(autouse=True)
    def redeployed_with_an_isbn(self, books: Books) -> None:
        books.deploy("'Emma'")
        books.add(migrations.AddField("Book", "isbn", char(null=True)), name="isbn")
        roll_out()
        migrate("--pre-deploy", "shop", "0001")
        migrate("shop", "0001")
        roll_out()
        execute("UPDATE shop_book SET isbn = '978'")

    def test_live_column_stays(self) -> None:
        with refused_with("stale-rollback"):
            migrate("shop", "0001")

        assert column("isbn") == ["978"]

    def test_offered_commands_roll_back_again(self) -> None:
        first, second, _ = find_offered(run("migrate", "shop", "0001", status=1))

        assert first == "migrate --pre-deploy shop 0001"
        assert second == "migrate shop 0001"
        run_pasted(first, second)
        assert applied() == ["0001"]

    def test_last_offered_command_accepts_the_loss(self) -> None:
        *_, last = find_offered(run("migrate", "shop", "0001", status=1))

        assert last == "migrate shop 0001 --accept-loss shop.0002_isbn"
        run_pasted(last, last)
        assert applied() == ["0001"]

    def test_test_database_is_exempt(self, books: Books) -> None:
        books.count_as_test_database()

        migrate("shop", "0001")

        assert applied() == ["0001"]


def test_late_second_command_of_a_canceled_rollback_is_refused(books: Books) -> None:
    books.deploy("'Emma', 474", pages=models.IntegerField(default=0))
    books.add(migrations.AddField("Book", "isbn", char(null=True)))
    books.add(migrations.RemoveField("Book", "pages"))
    roll_out()
    migrate("--pre-deploy", "shop", "0001")
    roll_out()
    execute("UPDATE shop_book SET isbn = '978'")

    run("migrate", "shop", "0001", status=1)

    assert column("isbn") == ["978"]


def test_late_job_that_names_the_last_migration_leaves_the_default(
    books: Books,
) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "pages", models.IntegerField(default=7)))
    migrate("--pre-deploy", "shop", "0002")
    migrate("--pre-deploy", "--rollback-to", old_release())

    first, second, _ = find_offered(run("migrate", "shop", "0002", status=1))
    execute("INSERT INTO shop_book (title) VALUES ('From the old release')")

    assert column("pages") == [7]
    run_pasted(first, second)
    assert read_status()["temporary"] == []


def test_late_job_is_refused_if_its_migration_was_squashed(books: Books) -> None:
    """The squash was half applied, so the journal has the names that it replaces."""
    books.deploy("'Emma', 474", pages=models.IntegerField(default=0))
    old = read_status()["release"]["name"]
    books.add(migrations.AddField("Book", "cents", models.IntegerField(null=True)))
    roll_out()
    books.add(migrations.RemoveField("Book", "pages"))
    run("squashmigrations", "shop", "0002", "0003", "--noinput")
    migrate("--pre-deploy")
    migrate("--pre-deploy", "--rollback-to", old)
    migrate("--rollback-to", old)

    with refused_with("called-off"):
        migrate()

    assert column("pages") == [474]


@pytest.mark.usefixtures("postponed_removal")
def test_prune_is_not_a_late_job() -> None:
    migrate("--pre-deploy", "--rollback-to", "v1")

    migrate("shop", "--prune")

    assert column("pages") == [474]


def test_newer_release_supersedes_nothing_if_its_first_command_failed(
    books: Books,
) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "code", char(5, default="")))
    migrate("--pre-deploy")
    books.add(migrations.RunSQL("DELETE FROM missing", ""), stage="pre_deploy")
    books.add(migrations.AlterField("Book", "code", char(9, default="")))
    run("migrate", "--pre-deploy", status=1)

    with without(books, "shop.0003_step", "shop.0004_step"):
        migrate()

    assert read_status()["temporary"] == []


def test_rollback_may_go_back_one_migration_at_a_time(books: Books) -> None:
    books.deploy()
    for name in "pages", "cents":
        books.add(migrations.AddField("Book", name, models.IntegerField(null=True)))
    roll_out()
    migrate("--pre-deploy", "shop", "0001")

    migrate("shop", "0002")
    migrate("shop", "0001")

    assert books.column_names() == {"id", "title"}
