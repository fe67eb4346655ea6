"""Which commands refuse a known loss, and the ways to accept one."""

import ast
import re
from typing import Any

import pytest
from django.core.management import CommandError
from django.db import DatabaseError, migrations, models

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import (
    find_codes,
    find_diagnostics,
    read_offer,
    refused_with,
)
from tests.support.pasting import paste, paste_into_migration, paste_offer
from tests.support.plugin import require_program
from tests.support.repository import commit, git
from tests.support.sql import applied, column, execute, query
from tests.support.third_party import set_third_party

DOUBLE_PAGES = migrations.RunSQL("UPDATE shop_book SET pages = pages * 2", "")
DELETE_ALL_BOOKS = migrations.RunSQL("DELETE FROM shop_book", "")
CREATE_SHELF = migrations.CreateModel(
    "Shelf", [("id", models.IntegerField(primary_key=True))]
)


def deploy_emma_with_100_pages(books: Books) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="Emma", pages=100)


def mark_as_third_party(books: Books, app_label: str) -> None:
    set_third_party(books.monkeypatch, lambda app: app == app_label)


def save_titles_in_capitals(apps: Any, editor: Any) -> None:
    for book in apps.get_model("shop", "Book").objects.all():
        book.title = book.title.upper()
        book.save()


# The commands that refuse a loss.


@pytest.mark.parametrize("package", ["press", "shop"], ids=["own", "third-party"])
@pytest.mark.parametrize(
    "command",
    ["migrate --pre-deploy", "migrate --pre-deploy --plan", "check_migrations"],
)
def test_loss_is_refused_before_anything_is_applied(
    books: Books, command: str, package: str
) -> None:
    deploy_emma_with_100_pages(books)
    mark_as_third_party(books, package)
    books.add(CREATE_SHELF)
    books.add(DOUBLE_PAGES)

    output = run(*command.split(), status=1)

    assert find_codes(output, "error") == ["undeclared-stage"]
    assert applied() == ["0001"]
    assert column("pages") == [100]


def test_loss_is_refused_without_a_database(books: Books) -> None:
    """``--since`` only reads the files, so it doesn't know that 0002 is applied."""
    deploy_emma_with_100_pages(books)
    books.monkeypatch.chdir(books.project.folder)
    require_program("git")
    git("init")
    commit()
    books.add(DELETE_ALL_BOOKS, stage=Stage.POST_DEPLOY)
    migrate()

    report = run("check_migrations", "--since", "HEAD", status=1)

    assert find_codes(report, "error") == ["emptied-table"]


def test_loss_behind_the_baseline_is_refused(books: Books, settings: Any) -> None:
    deploy_emma_with_100_pages(books)
    books.add(DOUBLE_PAGES, name="double")
    settings.MIGRATION_STAGES_BASELINE = {"shop": "0002_double"}

    for output in (run("check_migrations", status=1), refusal()):
        assert find_codes(output, "error") == ["undeclared-stage"]


def test_declared_stage_does_not_accept_other_losses(books: Books) -> None:
    deploy_emma_with_100_pages(books)
    books.add(migrations.RunPython(save_titles_in_capitals), stage=Stage.PRE_DEPLOY)

    assert find_codes(refusal(), "error") == ["stale-save"]


# The commands that don't.


def test_system_check_accepts_a_loss(books: Books) -> None:
    deploy_emma_with_100_pages(books)
    books.add(DOUBLE_PAGES)

    assert "no issues" in run("check", "--tag=syzygy")


def test_plain_migrate_applies_a_loss_silently(books: Books) -> None:
    deploy_emma_with_100_pages(books)
    books.add(DOUBLE_PAGES)

    assert not find_diagnostics(migrate())
    books.assert_same_as_django()


def test_checking_the_whole_history_only_warns(books: Books) -> None:
    deploy_emma_with_100_pages(books)
    books.add(DELETE_ALL_BOOKS, stage=Stage.POST_DEPLOY)

    assert find_codes(run("check_migrations", "--all"), "warning") == ["emptied-table"]


def test_new_database_is_not_refused(books: Books) -> None:
    fields: list[Any] = [
        ("id", models.IntegerField(primary_key=True)),
        ("pages", models.IntegerField()),
    ]
    books.add(migrations.CreateModel("Book", fields))
    books.add(DOUBLE_PAGES)
    books.add(DELETE_ALL_BOOKS, stage=Stage.POST_DEPLOY)

    assert "error[" not in run("check_migrations")
    roll_out()

    assert applied() == ["0001", "0002", "0003"]


def test_installation_of_a_package_only_gets_a_note(books: Books) -> None:
    deploy_emma_with_100_pages(books)
    mark_as_third_party(books, "press")
    copy = migrations.RunSQL("INSERT INTO press_shelf SELECT id FROM shop_book", "")
    books.project.add(
        "press", "0001_initial", [CREATE_SHELF], dependencies=[("shop", "0001_step")]
    )
    books.project.add("press", "0002_copy", [copy])

    for output in (run("check_migrations"), migrate("--pre-deploy")):
        [note] = find_diagnostics(output, "note", "undeclared-stage")
        assert "press.0002_copy" in note
    assert query("SELECT id FROM press_shelf") == [(1,)]


def test_rerun_of_a_successful_pre_deploy_is_not_refused(
    books: Books, settings: Any
) -> None:
    """The second run doesn't have the setting that accepted the loss."""
    deploy_emma_with_100_pages(books)
    books.add(DELETE_ALL_BOOKS, stage=Stage.POST_DEPLOY, name="empty")
    settings.MIGRATION_IGNORED_CHECKS = {"shop.0002_empty": ["emptied-table"]}
    migrate("--pre-deploy")
    settings.MIGRATION_IGNORED_CHECKS = {}

    assert not find_codes(migrate("--pre-deploy"), "error", "warning")
    assert "no errors" in run("check_migrations")


def test_loss_that_is_added_after_a_successful_pre_deploy_is_refused(
    books: Books,
) -> None:
    deploy_emma_with_100_pages(books)
    books.add(CREATE_SHELF)
    migrate("--pre-deploy")
    books.add(DOUBLE_PAGES)

    assert find_codes(refusal(), "error") == ["undeclared-stage"]


def test_table_from_a_failed_pre_deploy_still_counts_as_new(books: Books) -> None:
    deploy_emma_with_100_pages(books)
    books.add(CREATE_SHELF)
    books.add(migrations.RunSQL("INSERT INTO shop_shelf (typo) VALUES (1)", ""))
    with pytest.raises((CommandError, DatabaseError)):
        migrate("--pre-deploy")
    assert applied() == ["0001", "0002"]

    books.correct(migrations.RunSQL("INSERT INTO shop_shelf (id) VALUES (1)", ""))
    books.add(migrations.RunSQL("UPDATE shop_shelf SET id = 2", ""))
    migrate("--pre-deploy")

    assert query("SELECT id FROM shop_shelf") == [(2,)]


def test_loss_that_is_added_after_a_failed_pre_deploy_is_refused(books: Books) -> None:
    deploy_emma_with_100_pages(books)
    books.add(CREATE_SHELF)
    books.add(migrations.RunSQL("INSERT INTO shop_shelf (typo) VALUES (1)", ""))
    with pytest.raises((CommandError, DatabaseError)):
        migrate("--pre-deploy")

    books.correct(DOUBLE_PAGES)

    with refused_with("undeclared-stage"):
        migrate("--pre-deploy")


# Accepting a loss.


def test_advised_comment_accepts_the_loss(books: Books) -> None:
    deploy_emma_with_100_pages(books)
    books.add(DELETE_ALL_BOOKS, stage=Stage.POST_DEPLOY)

    [comment] = re.findall(r"above the operation:\n +(#.*)", refusal())
    source = books.project.path("shop", "0002_step").read_text()
    edited = source.replace("operations = [", f"operations = [\n        {comment}")
    books.project.write("shop", "0002_step", edited)
    books.project.forget("shop", "0002_step")

    assert "no errors or warnings" in run("check_migrations")
    roll_out()
    assert column("title") == []


def test_comment_for_another_code_accepts_nothing(books: Books) -> None:
    deploy_emma_with_100_pages(books)
    books.add(DELETE_ALL_BOOKS, stage=Stage.POST_DEPLOY)
    paste_into_migration(books, "0002_step", "# syzygy: ignore[undeclared-stage]")

    assert find_codes(refusal(), "error") == ["emptied-table"]


def test_package_is_offered_downtime_on_the_database_that_was_refused(
    books: Books,
) -> None:
    deploy_emma_with_100_pages(books)
    mark_as_third_party(books, "shop")
    books.add(DELETE_ALL_BOOKS, stage=Stage.POST_DEPLOY)

    error = run("migrate", "--pre-deploy", "--database=other", status=1)
    [command] = re.findall(r'stop the old release and run "(.+?)"', error)
    run(*command.split())

    assert "syzygy: ignore" not in error
    assert (column("title"), column("title", "other")) == (["Emma"], [])


@pytest.mark.parametrize("command", ["migrate --pre-deploy", "check_migrations"])
def test_settings_for_a_packages_losses_work_when_pasted_together(
    books: Books, settings: Any, command: str
) -> None:
    """The upgrade saves stale rows, and copies a field before it drops it."""
    deploy_emma_with_100_pages(books)
    mark_as_third_party(books, "shop")
    books.add(migrations.RunPython(save_titles_in_capitals))
    books.add(migrations.AddField("Book", "total", models.IntegerField(null=True)))
    books.add(migrations.RunSQL("UPDATE shop_book SET total = pages", ""))
    books.add(migrations.RemoveField("Book", "pages"))

    output = run(*command.split(), status=1)
    codes = set(find_codes(output, "error"))
    assert codes == {"copy-then-drop", "stale-save", "undeclared-stage"}

    # paste() also asserts that the setting is only printed once.
    paste("MIGRATION_IGNORED_CHECKS", output, settings)

    assert "no issues" in run("check", "--tag=syzygy")
    assert "no errors" in run("check_migrations")
    roll_out()
    assert query("SELECT title, total FROM shop_book") == [("EMMA", 100)]


def test_refused_upgrade_fits_a_screen_and_has_one_snippet(
    books: Books, settings: Any
) -> None:
    deploy_emma_with_100_pages(books)
    mark_as_third_party(books, "shop")
    books.add(DOUBLE_PAGES)
    books.add(migrations.RunPython(save_titles_in_capitals))

    error = refusal()

    assert set(find_codes(error, "error")) == {"stale-save", "undeclared-stage"}
    assert len(error.splitlines()) <= 24
    assert re.findall(r"MIGRATION_\w+", error) == ["MIGRATION_IGNORED_CHECKS"]
    paste("MIGRATION_IGNORED_CHECKS", error, settings)
    roll_out()
    assert query("SELECT title, pages FROM shop_book") == [("EMMA", 200)]


def test_fallback_for_an_app_settles_its_later_upgrades(
    books: Books, settings: Any
) -> None:
    deploy_emma_with_100_pages(books)
    mark_as_third_party(books, "shop")
    books.add(DOUBLE_PAGES)
    assert find_codes(refusal(), "error") == ["undeclared-stage"]

    settings.MIGRATION_STAGES_FALLBACK = {"shop": Stage.PRE_DEPLOY}
    roll_out()
    books.add(DOUBLE_PAGES)
    migrate("--pre-deploy")

    assert column("pages") == [400]


@pytest.mark.parametrize(
    ("stage", "pages"), [(Stage.PRE_DEPLOY, [200, 7]), (Stage.POST_DEPLOY, [200, 14])]
)
def test_override_chooses_a_packages_stage(
    books: Books, settings: Any, stage: Stage, pages: list[int]
) -> None:
    deploy_emma_with_100_pages(books)
    mark_as_third_party(books, "shop")
    books.add(DOUBLE_PAGES, name="double")
    assert find_codes(refusal(), "error") == ["undeclared-stage"]

    settings.MIGRATION_STAGES_OVERRIDE = {"shop.0002_double": stage}
    migrate("--pre-deploy")
    books.insert(title="During the rollout", pages=7)
    migrate()

    assert column("pages") == pages


def test_default_fallback_for_all_packages_settles_nothing(
    books: Books, settings: Any
) -> None:
    deploy_emma_with_100_pages(books)
    mark_as_third_party(books, "shop")
    books.add(DOUBLE_PAGES)
    settings.MIGRATION_THIRD_PARTY_STAGES_FALLBACK = Stage.PRE_DEPLOY

    assert find_codes(refusal(), "error") == ["undeclared-stage"]


def test_offer_to_deploy_without_a_fix_includes_the_losses(books: Books) -> None:
    deploy_emma_with_100_pages(books)
    books.add(migrations.RenameField("Book", "pages", "total"))
    books.add(DELETE_ALL_BOOKS, stage=Stage.POST_DEPLOY)

    risks, edits = read_offer(refusal())
    paste_offer(books, edits)
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, total) VALUES ('new', 1)")
    migrate()

    assert "also delete the rows that the new release writes" in risks
    assert column("title") == []


def test_offer_accepts_a_packages_loss_in_the_settings(
    books: Books, settings: Any
) -> None:
    books.project.add("press", "0001_initial", [CREATE_SHELF])
    deploy_emma_with_100_pages(books)
    mark_as_third_party(books, "press")
    books.add(migrations.RenameField("Book", "pages", "total"))
    empty = migrations.RunSQL("DELETE FROM press_shelf", "")
    books.project.add("press", "0002_empty", [empty], stage=Stage.POST_DEPLOY)

    message = refusal()
    _, edits = read_offer(message)
    [entry] = re.findall(r"MIGRATION_IGNORED_CHECKS in your settings:\n(.*)", message)
    paste_offer(books, edits)
    settings.MIGRATION_IGNORED_CHECKS = ast.literal_eval(f"{{{entry}}}")
    roll_out()

    assert column("total") == [100]
