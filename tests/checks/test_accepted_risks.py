"""A declared stage accepts the risk of breaking a release, but not of losing data."""

from typing import Any

import pytest
from django.db import migrations, models
from django.db.migrations.operations.base import Operation

from syzygy import Stage
from syzygy.operations import AlterField, ConvertFields
from tests.support.books import Books
from tests.support.commands import migrate, refusal, run
from tests.support.diagnostics import find_diagnostics, find_warnings, read_warnings
from tests.support.fields import char, money
from tests.support.rollbacks import old_release
from tests.support.sql import applied, column, execute
from tests.support.third_party import set_third_party


@pytest.mark.parametrize(
    ("operations", "code"),
    [
        pytest.param(
            [
                migrations.AddField("book", "total", models.IntegerField(null=True)),
                migrations.RemoveField("book", "pages"),
            ],
            "wrong-stage",
            id="addition and removal",
        ),
        pytest.param(
            [migrations.AlterField("book", "pages", char(null=True))],
            "alter-type",
            id="integer to text",
        ),
    ],
)
def test_breaking_migration_that_declares_pre_deploy_is_reported_but_applied(
    books: Books, operations: list[Operation], code: str
) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=7)

    # With an ignore comment, nothing is reported.
    books.add(*operations, stage=Stage.PRE_DEPLOY, ignore=code)
    assert "no issues" in run("check", "--tag=syzygy")
    assert "no errors" in run("check_migrations")
    assert code not in migrate("--pre-deploy", "--plan")

    # Without it, every command reports the risk, but the migration is still applied.
    books.correct(*operations, stage=Stage.PRE_DEPLOY)
    system_check = run("check", "--tag=syzygy")
    assert "syzygy.W014" in system_check
    assert f"# syzygy: ignore[{code}]" in system_check
    assert find_diagnostics(run("check_migrations", status=1), "error", code)
    output = migrate("--pre-deploy")
    assert output.index("The old release may fail") < output.index("Applying")
    assert applied() == ["0001", "0002"]


@pytest.mark.parametrize(
    "unsafe_operation",
    [
        migrations.AlterField("book", "pages", char(null=True)),
        migrations.RenameField("book", "pages", "n"),
    ],
    ids=["integer to text", "rename"],
)
def test_unsafe_migration_in_a_third_party_app_gets_a_warning(
    books: Books, monkeypatch: pytest.MonkeyPatch, unsafe_operation: Operation
) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=7)
    set_third_party(monkeypatch, lambda app_label: True)
    books.add(migrations.AddField("book", "total", models.IntegerField(null=True)))
    books.add(unsafe_operation, name="unsafe")

    report = run("check_migrations")
    output = migrate("--pre-deploy")

    assert "0003_unsafe" in read_warnings(report, "third-party")
    assert "no errors, 1 warning." in report
    assert "shop.0003_unsafe" in read_warnings(output[: output.index("Applying")])


@pytest.mark.parametrize("ignored_code", [None, "wrong-stage"])
def test_declared_stage_does_not_end_a_conversion_early(
    books: Books, ignored_code: str | None
) -> None:
    """The columns would stop being synced while the old release still writes."""
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=7)
    books.add(
        migrations.AddField("book", "total", models.IntegerField(null=True)),
        ConvertFields(
            "book", {"total": models.F("pages")}, {"pages": models.F("total")}
        ),
        stage=Stage.PRE_DEPLOY,
        ignore=ignored_code,
    )
    books.add(migrations.RemoveField("book", "pages"))

    message = refusal()

    assert find_diagnostics(message, "error", "copy-then-drop")


@pytest.mark.parametrize(
    ("operation", "wrong_stage", "warning"),
    [
        pytest.param(
            migrations.RemoveField("book", "pages"),
            Stage.PRE_DEPLOY,
            "The old release may fail until the rollback finishes.",
            id="early removal",
        ),
        pytest.param(
            migrations.AddField("book", "total", models.IntegerField(null=True)),
            Stage.POST_DEPLOY,
            "The new release may fail until it's shut down.",
            id="late addition",
        ),
    ],
)
def test_rollback_warns_about_a_wrong_stage(
    books: Books, operation: Operation, wrong_stage: Stage, warning: str
) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=7)
    books.add(operation, stage=wrong_stage)
    migrate()

    output = migrate("--pre-deploy", "--rollback-to", old_release())

    assert warning in output
    assert find_warnings(output)


def test_rollback_does_not_warn_about_a_correct_stage(books: Books) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=7)
    books.add(migrations.RemoveField("book", "pages"), stage=Stage.POST_DEPLOY)
    migrate()

    output = migrate("--pre-deploy", "--rollback-to", old_release())

    assert not find_warnings(output)


@pytest.mark.parametrize(
    ("old", "new", "stage"),
    [
        (models.IntegerField(), money(8, 2), Stage.POST_DEPLOY),
        (money(8, 2), models.FloatField(), Stage.POST_DEPLOY),
        (models.DateField(), models.DateTimeField(), Stage.POST_DEPLOY),
        (money(8, 2), models.IntegerField(), Stage.PRE_DEPLOY),
        (money(10, 4), money(8, 2), Stage.PRE_DEPLOY),
    ],
    ids=[
        "integer to decimal",
        "decimal to float",
        "date to datetime",
        "decimal to integer",
        "fewer decimal places",
    ],
)
def test_type_change_that_may_round_values_needs_more_than_a_stage(
    books: Books, old: models.Field, new: models.Field, stage: Stage
) -> None:
    books.deploy(n=old)

    # It's rejected if the stage is declared on Syzygy's AlterField...
    books.add(AlterField("book", "n", new, stage=stage))
    assert "shop_book.n may silently round" in refusal()

    # ...or on the migration.
    books.correct(migrations.AlterField("book", "n", new), stage=stage)
    message = refusal()
    assert "shop_book.n may silently round" in message
    assert "To accept" not in message

    # It's only accepted with an ignore comment as well.
    books.correct(
        migrations.AlterField("book", "n", new), stage=stage, ignore="alter-type"
    )
    migrate("--pre-deploy")


def test_postponed_change_to_text_needs_its_stage_on_the_operation(
    books: Books,
) -> None:
    """During the rollout, the new release would write text to an integer column."""
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=7)

    books.add(
        migrations.AlterField("book", "pages", char(null=True)), stage=Stage.POST_DEPLOY
    )
    assert "may silently round" in refusal()

    # Syzygy's own AlterField, which takes a stage, is accepted.
    books.correct(
        AlterField("book", "pages", models.TextField(null=True), Stage.POST_DEPLOY)
    )
    migrate("--pre-deploy")


def test_override_that_may_round_values_gets_a_warning(
    books: Books, settings: Any
) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=7)
    books.add(migrations.AlterField("book", "pages", money(8, 2)), name="decimal")
    settings.MIGRATION_STAGES_OVERRIDE = {"shop.0002_decimal": Stage.POST_DEPLOY}

    deployment = migrate("--pre-deploy")
    migrate()
    rollback = migrate("--pre-deploy", "--rollback-to", old_release())

    assert "may silently round" in deployment
    assert "may silently round" in rollback


@pytest.mark.parametrize(
    "add_decimal_places",
    [
        migrations.AlterField("book", "n", money(8, 2)),
        migrations.SeparateDatabaseAndState(
            [migrations.AlterField("book", "n", money(8, 2))],
            [migrations.AlterField("book", "n", money(8, 2))],
        ),
    ],
    ids=["plain", "nested"],
)
def test_postponed_decimal_places_are_not_rounded(
    books: Books, add_decimal_places: Operation
) -> None:
    """The new release writes cents before the post-deploy stage has run."""
    books.deploy(n=models.DecimalField(max_digits=6, decimal_places=0))
    books.add(add_decimal_places, stage=Stage.POST_DEPLOY)

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, n) VALUES ('a', 9.49)")
    migrate()

    assert [str(value) for value in column("n")] == ["9.49"]
