"""The changelog's steps for upgrading from 3.0.0 work as written.

Each test starts with files that 3.0.0 deployed, runs into the break, follows the step,
and looks at the rows. ``test_upgrade_steps.py`` has the steps from 2.x to 3.0.0.
"""

import re
from typing import Any
from uuid import uuid4

import pytest
from django.db import migrations
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ProjectState
from django.db.models import CheckConstraint, F, IntegerField, Q, UUIDField

from syzygy import Stage
from syzygy.exceptions import Refused
from syzygy.operations import Backfill
from tests.support import ROOT
from tests.support.books import Books
from tests.support.changes import changed
from tests.support.commands import (
    migrate,
    migrate_accepting_loss,
    refusal,
    roll_out,
    run,
)
from tests.support.diagnostics import find_codes, refused_with
from tests.support.fields import char
from tests.support.interference import other_session
from tests.support.listed_tests import find_missing_tests
from tests.support.makemigrations import make
from tests.support.marks import is_mariadb, only_mysql, only_postgresql
from tests.support.rollbacks import old_release
from tests.support.source_tree import write_source
from tests.support.sources import write
from tests.support.sql import applied, column, execute

pytestmark = pytest.mark.slow

# The first words of each step, and the tests that follow it.
TESTS_BY_STEP = {
    "If a data migration gives way": [
        "migrate/steps/test_giving_way.py::test_batches_finish_the_deployment",
        "migrate/steps/test_giving_way.py::test_allowing_the_lock_finishes_the_deployment",
    ],
    "Lock the rows that a data migration saves": [
        "checks/codes/test_imported_helpers.py::test_method_of_a_real_model_or_its_queryset_is_read",
        "checks/codes/test_stale_advice.py::test_commands_code_is_moved_into_the_migration_and_locks_its_rows",
        "test_code_behind_import_module_is_deployed_with_a_comment",
    ],
    "Filter the rows that a method deletes": [
        "test_method_that_empties_a_table_is_deployed_with_a_filter_or_a_comment",
    ],
    "If a rollback in two stages refuses a reverse": [
        "checks/migrate/test_stale_reverses.py::test_second_command_is_refused_until_the_loss_is_accepted",
        "checks/migrate/test_stale_reverses.py::test_advice_to_lock_the_rows_keeps_a_clients_write",
        "test_reverse_without_forward_code_runs_once_its_loss_is_accepted",
    ],
    "Declare a unique constraint pre-deploy": [
        "checks/codes/test_early_upsert.py::test_constraint_is_refused_until_it_is_pre_deploy",
        "checks/codes/test_early_upsert.py::test_upsert_that_needs_no_constraint_is_deployed_with_a_comment",
    ],
    "If you now get nulls-not-filled": [
        "test_required_field_behind_an_unrelated_repair_is_backfilled",
        "test_random_default_behind_an_unrelated_repair_is_backfilled",
        "test_unique_field_behind_an_unrelated_repair_is_backfilled",
    ],
    "Finish the deployment that copied a field": [
        "checks/codes/test_unfinished_copies.py::test_drop_waits_until_the_copys_deployment_has_finished",
    ],
    "Take downtime to copy and drop a table": [
        "checks/codes/test_unfinished_copies.py::test_copied_table_is_dropped_with_downtime",
    ],
    "Take downtime for a package's upgrade": [
        "checks/codes/test_default_hides_rows.py::test_package_is_refused_and_deploys_with_downtime",
        "checks/codes/test_reused_names.py::test_reused_column_is_refused_and_deploys_with_downtime",
    ],
    "If an override accepted default-hides-rows": [
        "test_db_default_that_an_override_accepted_moves_to_a_later_release",
    ],
    "Keep a field's default": [
        "test_default_stays_until_the_db_default_is_deployed",
        "checks/codes/test_one_column.py::test_do_nothing_becomes_a_database_action_by_way_of_protect",
    ],
    "Drop a default that SQL gave a column": [
        "migrate/transitional/test_sql_defaults.py::test_conversion_deploys_once_the_default_is_dropped",
    ],
    "Have your triggers skip the backfill": [
        "migrate/transitional/test_conversion_losses.py::test_new_unique_field_needs_a_trigger_that_skips_its_backfill",
    ],
    "If a field's name only gains or loses underscores": [
        "checks/codes/test_probable_rename.py::test_field_that_only_gains_an_underscore_is_refused_until_it_keeps_its_column",
    ],
    "If you remove a model and add one": [
        "test_renamed_model_that_gains_a_field_keeps_its_table",
        "autodetector/test_similar_models.py::test_each_similar_model_is_asked_about_once",
    ],
    "If you make a field nullable and remove it": [
        "test_old_release_reads_none_from_a_field_that_a_reverse_refills",
    ],
    "If a plain migrate reports lossy-conversion": [
        "migrate/transitional/test_conversion_losses.py::test_lossy_conversion_is_refused_until_its_row_is_fixed",
        "migrate/transitional/test_conversion_losses.py::test_loss_with_downtime_can_be_accepted_with_a_comment",
    ],
    "If migrate waits before a drop": [
        "test_column_is_dropped_once_its_reader_stops_or_the_wait_is_skipped",
    ],
    "On MySQL and MariaDB, finish or reverse": [
        "migrate/steps/resume/test_interrupted_swaps.py::test_rollback_fails_until_the_swap_is_reversed_by_hand",
        "migrate/steps/resume/test_interrupted_swaps.py::test_new_release_is_refused_until_the_rollback_is_repeated",
    ],
    "If handwritten SQL now needs a long lock": [
        "test_upgraded_mysql_runs_a_rebuild_in_a_versioned_comment"
    ],
}
CODES_OF_3_0 = """
    add-unique-field adds-and-drops alter-generated alter-join-table alter-order
    alter-target alter-type ambiguous-plan ambiguous-stage atomic-backfill
    both-stages constraint-gap convert-fields copy-then-drop default-hides-rows
    duplicate-default edited-migration emptied-table empty-backfill existing-table
    fired-trigger hidden-default irreversible joined-backfill long-lock
    longer-array-items lossy-conversion lost-index lost-stage missed-rows
    missing-migration new-foreign-key no-constraint nulls-not-filled one-column
    primary-key probable-rename rehearsal removed-foreign-key rename-by-sql
    rename-column rename-content-type rename-field rename-model rename-table
    replace-field runs-ahead shared-default shared-key staged-rename stale-save
    table-copy third-party undeclared-stage unique-by-sql unrecordable-name unsafe
    unsafe-rebuild wrong-stage
"""
RUN_CODE = "migrations.RunPython(code, migrations.RunPython.noop)"
POST_DEPLOY = "stage = Stage.POST_DEPLOY"
TRIM_TITLES = migrations.RunSQL("UPDATE shop_book SET title = trim(title)", "")


def load_books() -> Any:
    """Return the manager of the release that has the current migration files."""
    return MigrationLoader(None).project_state().apps.get_model("shop.Book").objects


def make_token(book: Any) -> Any:
    return uuid4()


def test_steps_fit_on_a_screen_and_each_has_a_test() -> None:
    """If you add a step to the changelog, follow it in a test and list that above."""
    changelog = (ROOT / "CHANGELOG.rst").read_text()
    entry, _ = changelog.split("\n3.0.0\n-----\n")
    *_, section = re.findall(r"(?s)(What you have to do\n.*?)\n\nOther changes", entry)
    steps = re.findall(r"^- \*\*(.*)", section, re.MULTILINE)

    assert len(section.splitlines()) <= 30
    for step, first_words in zip(steps, TESTS_BY_STEP, strict=True):
        assert step.startswith(first_words)
    assert find_missing_tests(TESTS_BY_STEP, __file__) == []


def test_code_behind_import_module_is_deployed_with_a_comment(books: Books) -> None:
    books.deploy("'Emma', -1", pages=IntegerField())
    job = "def repair(books): books.filter(pages__lt=0).update(pages=0)"
    books.project.write("shop", "_jobs", job)
    code = """
from importlib import import_module

def code(apps, editor):
    import_module("._jobs", __package__).repair(apps.get_model("shop.Book").objects)
"""
    write(books, 2, RUN_CODE, POST_DEPLOY, code)
    assert find_codes(refusal(), "error") == ["stale-save"]

    write(books, 2, RUN_CODE, POST_DEPLOY, f"{code}# syzygy: ignore[stale-save]")

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('Old', -2), ('New', 3)")
    migrate()
    assert column("pages") == [0, 0, 3]


@pytest.mark.parametrize(
    ("rows", "comment", "titles"),
    [
        ("filter(title='Old')", "", ["Emma", "New"]),
        ("all()", "# syzygy: ignore[emptied-table]", []),
    ],
    ids=["filter", "comment"],
)
def test_method_that_empties_a_table_is_deployed_with_a_filter_or_a_comment(
    books: Books, rows: str, comment: str, titles: list[str]
) -> None:
    books.deploy("'Emma'")
    code = """
from ._jobs import Cleaner

def code(apps, editor):
    Cleaner().clean(apps)
"""
    jobs = """
class Cleaner:
    def clean(self, apps):
        apps.get_model("shop", "Book").objects.{}.delete()
"""
    books.project.write("shop", "_jobs", jobs.format("all()"))
    write(books, 2, RUN_CODE, POST_DEPLOY, code)
    assert find_codes(refusal(), "error") == ["emptied-table"]

    books.project.write("shop", "_jobs", jobs.format(rows))
    books.project.forget("shop", "_jobs")
    write(books, 2, RUN_CODE, POST_DEPLOY, code + comment)

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('Old'), ('New')")
    migrate()
    assert column("title") == titles


def test_reverse_without_forward_code_runs_once_its_loss_is_accepted(
    books: Books,
) -> None:
    """The reverse can't be read, so it may overwrite the old release's values."""
    books.deploy("'Emma', 0", pages=IntegerField())
    job = "def restore(books): books.filter(pages=0).update(pages=1)"
    books.project.write("shop", "_jobs", job)
    code = """
from importlib import import_module

def code(apps, editor):
    import_module("._jobs", __package__).restore(apps.get_model("shop.Book").objects)
"""
    only_reverse = "migrations.RunPython(migrations.RunPython.noop, code)"
    write(books, 2, only_reverse, "stage = Stage.PRE_DEPLOY", code)
    roll_out()
    execute("INSERT INTO shop_book (title, pages) VALUES ('New', 0)")
    old = old_release()
    migrate("--pre-deploy", "--rollback-to", old)
    execute("INSERT INTO shop_book (title, pages) VALUES ('Old', 9)")
    with refused_with("late-reverse"):
        migrate("--rollback-to", old)

    migrate_accepting_loss("--rollback-to", old)

    assert applied() == ["0001"]
    assert column("pages") == [1, 1, 9]


def test_required_field_behind_an_unrelated_repair_is_backfilled(books: Books) -> None:
    books.deploy("' Emma', 474", pages=IntegerField())
    require = migrations.AlterField("Book", "sheets", IntegerField())
    books.add(migrations.AddField("Book", "sheets", IntegerField(null=True)))
    books.add(TRIM_TITLES, stage=Stage.POST_DEPLOY)
    books.add(require)
    assert find_codes(refusal(), "error") == ["nulls-not-filled"]

    books.correct(Backfill("Book", "sheets", F("pages") / 2), atomic=False)
    books.add(require)

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('Old', 10)")
    execute("INSERT INTO shop_book (title, pages, sheets) VALUES ('New', 10, 6)")
    migrate()
    assert column("sheets") == [237, 5, 6]


def test_random_default_behind_an_unrelated_repair_is_backfilled(books: Books) -> None:
    books.deploy("' Emma'", "'Kim'")
    old = load_books()
    require = migrations.AlterField("Book", "token", UUIDField(default=uuid4))
    books.add(migrations.AddField("Book", "token", UUIDField(null=True)))
    books.add(TRIM_TITLES, stage=Stage.POST_DEPLOY)
    books.add(require)
    assert find_codes(refusal(), "error") == ["shared-default"]

    books.correct(Backfill("Book", "token", from_row=make_token), atomic=False)
    books.add(require)

    migrate("--pre-deploy")
    old.create(title="Old")
    load_books().create(title="New")
    migrate()
    assert len(set(column("token"))) == 4


def test_unique_field_behind_an_unrelated_repair_is_backfilled(books: Books) -> None:
    books.deploy("' Emma'", "'Kim'")
    unique = migrations.AlterUniqueTogether("Book", {("code",)})
    books.add(migrations.AddField("Book", "code", IntegerField(default=0)))
    books.add(TRIM_TITLES, stage=Stage.POST_DEPLOY)
    books.add(unique)
    assert find_codes(refusal(), "error") == ["shared-key"]

    books.delete("0002_step", "0003_step", "0004_step")
    books.add(migrations.AddField("Book", "code", IntegerField(null=True)))
    books.add(TRIM_TITLES, stage=Stage.POST_DEPLOY)
    books.add(Backfill("Book", "code", F("id")), atomic=False)
    books.add(migrations.AlterField("Book", "code", IntegerField()), unique)

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('Old')")
    execute("INSERT INTO shop_book (title, code) VALUES ('New', 9)")
    migrate()
    assert column("code") == [1, 2, 3, 9]


def test_db_default_that_an_override_accepted_moves_to_a_later_release(
    books: Books, settings: Any
) -> None:
    books.deploy("'Emma', 474", pages=IntegerField())
    add_default = migrations.AlterField("Book", "sheets", IntegerField(db_default=0))
    books.add(migrations.AddField("Book", "sheets", IntegerField(null=True)))
    books.add(Backfill("Book", "sheets", F("pages") / 2), atomic=False)
    books.add(add_default)
    settings.MIGRATION_STAGES_OVERRIDE = {
        "shop.0003_step": Stage.POST_DEPLOY,
        "shop.0004_step": Stage.POST_DEPLOY,
    }
    assert find_codes(refusal(), "error") == ["default-hides-rows"]

    books.correct(migrations.AlterField("Book", "sheets", IntegerField()))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('Old', 10)")
    execute("INSERT INTO shop_book (title, pages, sheets) VALUES ('New', 10, 6)")
    migrate()
    books.add(add_default)
    roll_out()
    execute("INSERT INTO shop_book (title, pages) VALUES ('Later', 10)")
    assert column("sheets") == [237, 5, 6, 0]


def test_default_stays_until_the_db_default_is_deployed(books: Books) -> None:
    books.deploy("'Emma', 5", stock=IntegerField(db_default=0))
    old = load_books()
    remove_default = migrations.AlterField("Book", "stock", IntegerField(db_default=1))
    books.add(
        migrations.AlterField("Book", "stock", IntegerField(db_default=1, default=1))
    )
    books.add(remove_default)
    assert find_codes(refusal(), "error") == ["one-column"]

    books.delete("0003_step")

    migrate("--pre-deploy")
    old.create(title="Old")
    load_books().create(title="New")
    migrate()
    books.add(remove_default)
    roll_out()
    load_books().create(title="Later")
    assert column("stock") == [5, 0, 1, 1]


def test_renamed_model_that_gains_a_field_keeps_its_table(books: Books) -> None:
    old = changed(ProjectState(), {"Book.title": char()})
    make(books.project, old)
    migrate()
    execute("INSERT INTO shop_book (title) VALUES ('Emma')")
    volume = {"Volume.title": char(), "Volume.pages": IntegerField(default=0)}
    with pytest.raises(Refused, match="rename-model"):
        make(books.project, changed(old, {"Book": None, **volume}))

    new = changed(old, {"Book": None, **volume, "Volume": {"db_table": "shop_book"}})
    make(books.project, new)

    migrate("--pre-deploy")
    old.apps.get_model("shop.Book").objects.create(title="Old")
    new.apps.get_model("shop.Volume").objects.create(title="New", pages=3)
    migrate()
    assert column("title") == ["Emma", "Old", "New"]
    assert column("pages") == [0, 0, 3]


def test_old_release_reads_none_from_a_field_that_a_reverse_refills(
    books: Books,
) -> None:
    books.deploy("'Emma', 474", pages=IntegerField())
    old = load_books()
    books.add(
        migrations.AlterField("Book", "pages", IntegerField(null=True)),
        migrations.RunSQL("", "UPDATE shop_book SET pages = 1 WHERE pages IS NULL"),
        stage=Stage.PRE_DEPLOY,
    )
    books.add(migrations.RemoveField("Book", "pages"))

    migrate("--pre-deploy")
    load_books().create(title="New")
    old.create(title="Old", pages=3)

    assert [book.pages for book in old.order_by("pk")] == [474, None, 3]
    migrate()
    assert column("title") == ["Emma", "New", "Old"]


@only_postgresql
@pytest.mark.parametrize("skips_wait", [False, True], ids=["stopped", "skipped"])
def test_column_is_dropped_once_its_reader_stops_or_the_wait_is_skipped(
    books: Books, skips_wait: bool
) -> None:
    books.deploy("'Emma', 'Good'", note=char(null=True))
    books.add(migrations.RemoveField("Book", "note"))
    migrate("--pre-deploy")
    query = "SELECT note FROM shop_book"

    with other_session() as client, books.monkeypatch.context() as patch:
        # On a loaded machine, the first query has to count as recent for long enough.
        patch.setattr("syzygy.migrate.planning.waiting.QUIET_SECONDS", 600)
        patch.setattr("time.sleep", lambda seconds: client(query))
        client(query)
        with refused_with("still-in-use"):
            migrate("--wait", "0.5")
        if skips_wait:
            migrate("--wait", "0")
    if not skips_wait:
        migrate()

    assert column("title") == ["Emma"]
    assert "note" not in books.column_names()


@only_mysql
def test_upgraded_mysql_runs_a_rebuild_in_a_versioned_comment(
    books: Books, settings: Any
) -> None:
    if is_mariadb():
        pytest.skip("MariaDB doesn't have the bug.")
    get_version = "syzygy.database.backends.mysql.server.get_version"
    books.deploy("'Emma'")
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    books.add(migrations.RunSQL(["/*!50100 ALTER TABLE shop_book FORCE */"]))
    books.monkeypatch.setattr(get_version, lambda _: (8, 4, 3))
    assert "Upgrade the server" in refusal()

    books.monkeypatch.setattr(get_version, lambda _: (8, 4, 4))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('Old'), ('New')")
    migrate()
    assert applied() == ["0001", "0002"]
    assert column("title") == ["Emma", "Old", "New"]


class TestCommentThatIsNoLongerNeeded:
    """3.0.0 asked for each of these comments, and nothing reports its code now."""

    def assert_deploys_quietly(self, books: Books) -> None:
        assert "no issues" in run("check", "--tag=syzygy")
        assert "no errors or warnings" in run("check_migrations")
        assert find_codes(migrate("--pre-deploy"), "error", "warning") == []
        migrate()
        books.assert_same_as_django()

    def test_db_default_whose_default_comes_in_a_later_file(self, books: Books) -> None:
        books.deploy("'Emma', 5", stock=IntegerField(db_default=0))
        without_default = IntegerField(db_default=1)
        with_default = IntegerField(db_default=1, default=1)
        books.add(
            migrations.AlterField("Book", "stock", without_default), ignore="one-column"
        )
        books.add(migrations.AlterField("Book", "stock", with_default))

        self.assert_deploys_quietly(books)

    def test_check_that_a_new_fields_default_satisfies(self, books: Books) -> None:
        books.deploy("'Emma'")
        positive = CheckConstraint(condition=Q(stock__gt=0), name="positive")
        books.add(
            migrations.AddField("Book", "stock", IntegerField(default=1)),
            migrations.AddConstraint("Book", positive),
            stage=Stage.PRE_DEPLOY,
            ignore="wrong-stage",
        )

        self.assert_deploys_quietly(books)

    def test_pre_deploy_constraint_for_an_upsert(self, books: Books) -> None:
        books.deploy("'Emma'")
        upsert = b"Book.objects.bulk_create(books, ignore_conflicts=True)"
        write_source(books.project, books.monkeypatch, "shop/stock.py", upsert)
        books.add(
            migrations.AlterUniqueTogether("Book", {("title",)}),
            stage=Stage.PRE_DEPLOY,
            ignore="wrong-stage",
        )

        self.assert_deploys_quietly(books)


def test_setting_may_ignore_every_code_of_3_0(books: Books, settings: Any) -> None:
    """``check`` reports a code in this setting that it doesn't know."""
    books.deploy("'Emma'")
    settings.MIGRATION_IGNORED_CHECKS = {"shop.0001_step": CODES_OF_3_0.split()}

    assert "no issues" in run("check", "--tag=syzygy")
