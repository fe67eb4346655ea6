"""A forward ``migrate`` that cancels a rollback says how to start it again."""

import shlex
from typing import Any

import pytest
from django.db import migrations, models
from django.db.migrations.operations.base import Operation
from django.db.models import F
from django.db.models.functions import Coalesce
from django.test import override_settings

from syzygy import Stage
from syzygy.operations import ConvertFields
from tests.support.books import Books, rename_by_conversion
from tests.support.commands import (
    migrate,
    migrate_accepting_loss,
    read_status,
    roll_out,
    run,
)
from tests.support.diagnostics import find_statements, read_warnings, refused_with
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import applied, column, execute

CANCELED_ROLLBACK_WARNING = "warning: This command has canceled an unfinished rollback."
both_kinds_of_rollback = pytest.mark.parametrize(
    "target", [["--rollback-to", "v1"], ["shop", "0001_step"]], ids=["release", "app"]
)


def deploy_v1_then_replace_pages_with_total(books: Books) -> None:
    """Deploy release "v1", then a release with 0002_total and 0003_remove_pages."""
    with override_settings(MIGRATION_RELEASE="v1"):
        books.deploy(pages=models.IntegerField(default=0, db_index=True))
    books.insert(title="Emma", pages=474)
    total = models.IntegerField(default=1, db_index=True)
    books.add(migrations.AddField("Book", "total", total), name="total")
    books.add(migrations.RemoveField("Book", "pages"), name="remove_pages")
    roll_out()


def read_suggested_commands(output: str) -> list[list[str]]:
    """Return the commands that the warnings show on lines of their own."""
    lines = [line.strip() for line in read_warnings(output).splitlines()]
    return [shlex.split(line) for line in lines if line.startswith("migrate ")]


@both_kinds_of_rollback
@pytest.mark.parametrize(
    "forward",
    [["--pre-deploy"], [], ["--pre-deploy", "-v", "0"], ["shop"], ["shop", "0003"]],
    ids=str,
)
def test_printed_commands_roll_back_again(
    books: Books, target: list[str], forward: list[str]
) -> None:
    """A forward ``migrate`` cancels the rollback after its first command.

    The table starts with one book. Restoring ``pages`` gives that book the default of
    0, as it does the book that the new release inserts.
    """
    deploy_v1_then_replace_pages_with_total(books)
    migrate("--pre-deploy", *target)

    output = (migrate if "--pre-deploy" in forward else migrate_accepting_loss)(
        *forward
    )
    first, second = read_suggested_commands(output)
    run(*first)
    execute("INSERT INTO shop_book (title, pages) VALUES ('From the old release', 7)")
    execute("INSERT INTO shop_book (title, total) VALUES ('From the new release', 2)")
    run(*second)

    assert output.count(CANCELED_ROLLBACK_WARNING) == 1
    assert first == ["migrate", "--pre-deploy", *target]
    assert second == ["migrate", *target]
    assert applied() == ["0001"]
    assert schema() == schema("other")
    assert column("pages") == [0, 7, 0]


@both_kinds_of_rollback
def test_printed_commands_also_roll_back_the_release_that_canceled(
    books: Books, target: list[str]
) -> None:
    """``target`` rolls back to 0001, and a release that adds ``blurb`` cancels that.

    The warning prints two commands, which unapply ``blurb`` along with 0002 and 0003.
    """
    deploy_v1_then_replace_pages_with_total(books)
    migrate("--pre-deploy", *target)
    books.add(migrations.AddField("Book", "blurb", models.TextField(null=True)))

    first, second = read_suggested_commands(migrate("--pre-deploy"))
    run(*first)
    run(*second)

    assert applied() == ["0001"]
    assert schema() == schema("other")


@both_kinds_of_rollback
def test_only_the_command_that_cancels_says_so(books: Books, target: list[str]) -> None:
    """Deploying again cancels a rollback whose second command hasn't run."""
    deploy_v1_then_replace_pages_with_total(books)
    migrate("--pre-deploy", *target)

    assert CANCELED_ROLLBACK_WARNING in migrate("--pre-deploy")
    assert CANCELED_ROLLBACK_WARNING not in migrate("--pre-deploy") + migrate()


def test_command_that_fails_after_canceling_still_says_so(books: Books) -> None:
    """The new migration fails because there's no "shelf" table."""
    deploy_v1_then_replace_pages_with_total(books)
    migrate("--pre-deploy", "--rollback-to", "v1")
    books.project.add(
        "press",
        "0001_empty_shelf",
        [migrations.RunSQL("DELETE FROM shelf", migrations.RunSQL.noop)],
        stage=Stage.PRE_DEPLOY,
    )

    output = run("migrate", "--pre-deploy", status=1)

    assert CANCELED_ROLLBACK_WARNING in output
    with refused_with("stale-rollback"):
        migrate("--rollback-to", "v1")


def test_refused_command_cancels_nothing(books: Books) -> None:
    """``--pre-deploy`` refuses to rename a column, so the rollback can finish."""
    deploy_v1_then_replace_pages_with_total(books)
    migrate("--pre-deploy", "--rollback-to", "v1")
    books.add(migrations.RenameField("Book", "title", "name"))

    output = run("migrate", "--pre-deploy", status=1)
    migrate("--rollback-to", "v1")

    assert CANCELED_ROLLBACK_WARNING not in output
    assert applied() == ["0001"]


@both_kinds_of_rollback
def test_old_release_cancels_nothing(books: Books, target: list[str]) -> None:
    """The old code runs both stages between the two commands of a rollback to 0001.

    ``--status`` still advises the rollback's second command.
    """
    deploy_v1_then_replace_pages_with_total(books)
    migrate("--pre-deploy", *target)
    books.delete("0002_total", "0003_remove_pages")

    assert CANCELED_ROLLBACK_WARNING not in migrate("--pre-deploy") + migrate()
    assert shlex.join(["migrate", *target]) in read_status()["next"]


def test_old_release_says_so_if_it_cancels_by_naming_a_target(books: Books) -> None:
    """The old code runs "migrate shop 0001" in the middle of a rollback to v1."""
    deploy_v1_then_replace_pages_with_total(books)
    migrate("--pre-deploy", "--rollback-to", "v1")
    books.delete("0002_total", "0003_remove_pages")

    assert CANCELED_ROLLBACK_WARNING in migrate("shop", "0001")
    assert "--rollback-to v1" not in read_status()["next"]


@both_kinds_of_rollback
def test_previews_cancel_nothing(books: Books, target: list[str]) -> None:
    deploy_v1_then_replace_pages_with_total(books)
    migrate("--pre-deploy", *target)

    output = migrate_accepting_loss("--plan") + migrate("--pre-deploy", "--plan")
    output += migrate("--pre-deploy", "--plan", "--format", "json")
    output += run("migrate", "--check", status=1)

    assert "canceled" not in output
    assert shlex.join(["migrate", *target]) in read_status()["next"]


@both_kinds_of_rollback
def test_finished_rollback_is_not_canceled(books: Books, target: list[str]) -> None:
    deploy_v1_then_replace_pages_with_total(books)
    output = migrate("--pre-deploy", *target) + migrate("--pre-deploy", *target)
    output += migrate(*target) + migrate(*target)
    output += migrate("--pre-deploy") + migrate()

    assert CANCELED_ROLLBACK_WARNING not in output


def test_second_command_with_nothing_to_unapply_cancels_nothing(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0))
    books.add(migrations.RemoveField("Book", "pages"))
    roll_out()
    migrate("--pre-deploy", "shop", "0001")

    assert CANCELED_ROLLBACK_WARNING not in migrate("shop", "0001")


def test_other_app_does_not_cancel_the_rollback_of_one_app(books: Books) -> None:
    deploy_v1_then_replace_pages_with_total(books)
    migrate("--pre-deploy", "shop", "0001")
    books.project.add("press", "0001_nothing", [])

    assert CANCELED_ROLLBACK_WARNING not in migrate("--pre-deploy", "press")


def test_printed_commands_keep_the_database_the_label_and_fake(books: Books) -> None:
    """Deploying again cancels a faked rollback of the "other" database."""
    books.deploy()
    with override_settings(MIGRATION_RELEASE="spring sale"):
        migrate("--database", "other")
    books.add(migrations.AddField("Book", "total", models.IntegerField(null=True)))
    books.add(migrations.RunSQL("UPDATE shop_book SET title = 'Irreversible'"))
    migrate("--database", "other")
    arguments = ["--rollback-to", "spring sale", "--fake", "--database", "other"]
    migrate("--pre-deploy", *arguments)

    first, second = read_suggested_commands(
        migrate("--pre-deploy", "--database", "other")
    )
    run(*first)
    run(*second)

    assert first == ["migrate", "--pre-deploy", *arguments]
    assert second == ["migrate", *arguments]
    assert schema("other") == schema()


def convert_then_fail_to_roll_back(
    books: Books, *conversion: Operation, **attributes: Any
) -> None:
    """Deploy a conversion, and start a rollback that fails just after unapplying it.

    That brings the old column back, but doesn't fill it. The rollback keeps failing
    until there's a table named "missing".
    """
    books.add(migrations.RunSQL("", "DELETE FROM missing"), stage=Stage.POST_DEPLOY)
    books.add(*conversion, **attributes)
    roll_out()
    run("migrate", "--pre-deploy", "--rollback-to", old_release(), status=1)


def test_failed_rollback_of_a_conversion_is_canceled_as_advised(books: Books) -> None:
    books.deploy("'Emma', 474", pages=models.IntegerField(null=True))
    total = models.IntegerField(null=True)
    convert_then_fail_to_roll_back(
        books, *rename_by_conversion("pages", "total", total)
    )
    execute("UPDATE shop_book SET total = 475")

    error = run("migrate", "--pre-deploy", status=1)

    assert 'cancel it by running "migrate" without --pre-deploy' in error
    assert find_statements(error) == []

    execute("INSERT INTO shop_book (title, total) VALUES ('Kim', 368)")
    migrate()
    assert column("total") == [475, 368]
    assert read_status()["temporary"] == []


def test_failed_rollback_of_a_conversion_is_repeated_as_advised(books: Books) -> None:
    books.deploy("'Emma', 474", pages=models.IntegerField(null=True))
    old_name = read_status()["release"]["name"]
    total = models.IntegerField(null=True)
    convert_then_fail_to_roll_back(
        books, *rename_by_conversion("pages", "total", total)
    )

    assert "repeat the rollback" in run("migrate", "--pre-deploy", status=1)

    execute("CREATE TABLE missing (id integer)")
    migrate("--pre-deploy", "--rollback-to", old_name)
    execute("INSERT INTO shop_book (title, total) VALUES ('New release', 1)")
    execute("INSERT INTO shop_book (title, pages) VALUES ('Old release', 2)")
    migrate("--rollback-to", old_name)
    assert column("pages") == [474, 1, 2]


def test_no_update_is_advised_although_the_triggers_have_filled_some_old_values(
    books: Books,
) -> None:
    """The first attempt to cancel creates the sync triggers before it fails."""
    books.deploy("'Emma', 474", pages=models.IntegerField(null=True))
    total = models.IntegerField(null=True)
    convert_then_fail_to_roll_back(
        books, *rename_by_conversion("pages", "total", total)
    )
    run("migrate", "--pre-deploy", status=1)
    execute("INSERT INTO shop_book (title, total) VALUES ('Kim', 368)")
    assert column("pages") == [None, 368]

    error = run("migrate", "--pre-deploy", status=1)

    assert "Every affected row has NULL in pages." in error
    assert find_statements(error) == []


def test_row_that_was_written_after_a_failed_rollback_is_fixed_as_documented(
    books: Books,
) -> None:
    """An old pod restarts and writes to one row, so the error suggests an UPDATE."""
    books.deploy("'Emma', 474", "'Kim', 368", pages=models.IntegerField(null=True))
    total = models.IntegerField(null=True)
    convert_then_fail_to_roll_back(
        books, *rename_by_conversion("pages", "total", total)
    )
    execute("UPDATE shop_book SET pages = 369 WHERE title = 'Kim'")

    error = run("migrate", "--pre-deploy", status=1)

    assert "If this release was rolled back earlier and is no longer live" in error

    execute("UPDATE shop_book SET total = 369 WHERE title = 'Kim'")
    migrate()
    assert column("total") == [474, 369]


def test_no_update_is_advised_that_would_compute_a_value_from_null(
    books: Books,
) -> None:
    """The UPDATE would set the required "total" to 0 in every row."""
    books.deploy("'Emma', 474", pages=models.IntegerField(default=0))
    convert_then_fail_to_roll_back(
        books,
        migrations.AddField("Book", "total", models.IntegerField(default=0)),
        ConvertFields("Book", {"total": Coalesce("pages", 0)}, {"pages": F("total")}),
        migrations.RemoveField("Book", "pages"),
        ignore="lossy-conversion",
    )

    error = run("migrate", "--pre-deploy", status=1)

    assert "Every affected row has NULL in pages." in error
    assert find_statements(error) == []

    migrate()
    assert column("total") == [474]


def test_failed_rollback_of_a_required_field_is_canceled_without_pre_deploy(
    books: Books,
) -> None:
    """The restored column holds NULL rather than the default, so the trial fails."""
    books.deploy("'Emma', 474", pages=models.IntegerField(default=0))
    total = models.IntegerField(default=0)
    convert_then_fail_to_roll_back(
        books, *rename_by_conversion("pages", "total", total)
    )
    assert column("pages") == [None]

    with refused_with("rejected-row") as raised:
        migrate("--pre-deploy")

    assert find_statements(str(raised.value)) == []

    migrate()
    assert column("total") == [474]
