"""If you accept that a release will break, one message has all the edits to make."""

import re
from typing import Any

import pytest
from django.db import IntegrityError, migrations, models
from django.db.migrations.operations.base import Operation

from syzygy import Stage
from syzygy.operations import Backfill, RequiredStop
from tests.support.books import Books
from tests.support.commands import migrate, refusal, run
from tests.support.diagnostics import (
    find_codes,
    find_diagnostics,
    find_places,
    find_warnings,
    read_offer,
)
from tests.support.fields import char
from tests.support.pasting import paste_into_migration, paste_offer
from tests.support.sources import write
from tests.support.sql import column, execute
from tests.support.third_party import set_third_party

ADD_NULLABLE_TOTAL = migrations.AddField(
    "book", "total", models.IntegerField(null=True)
)
REMOVE_PAGES = migrations.RemoveField("book", "pages")
RENAME_TITLE = migrations.RenameField("book", "title", "name")
MAKE_PAGES_NOT_NULL = migrations.AlterField(
    "book", "pages", models.IntegerField(default=0)
)
MAKE_PAGES_NULLABLE = migrations.AlterField(
    "book", "pages", models.IntegerField(null=True)
)
SQL_INSERT_BOOK = migrations.RunSQL("INSERT INTO shop_book (title) VALUES ('gift')", "")
SQL_FILL_NULL_PAGES = migrations.RunSQL(
    "UPDATE shop_book SET pages = 0 WHERE pages IS NULL", ""
)


@pytest.mark.parametrize(
    "files",  # Each file is a list of operations.
    [
        pytest.param([[RENAME_TITLE]], id="rename"),
        pytest.param([[ADD_NULLABLE_TOTAL, REMOVE_PAGES, RENAME_TITLE]], id="mixed"),
        pytest.param(
            [
                [
                    ADD_NULLABLE_TOTAL,
                    migrations.RunSQL("UPDATE shop_book SET total = pages", ""),
                    REMOVE_PAGES,
                ]
            ],
            id="copy",
        ),
        pytest.param(
            [[MAKE_PAGES_NOT_NULL], [migrations.RenameField("book", "pages", "size")]],
            id="rename after a post-deploy migration",
        ),
        pytest.param(
            [[MAKE_PAGES_NOT_NULL], [MAKE_PAGES_NULLABLE]], id="NULL allowed again"
        ),
        pytest.param(
            [
                [
                    migrations.RunSQL(
                        "ALTER TABLE shop_book ADD total integer NULL; "
                        "ALTER TABLE shop_book DROP pages",
                        "",
                        [ADD_NULLABLE_TOTAL, REMOVE_PAGES],
                    )
                ]
            ],
            id="SQL that adds and drops",
        ),
    ],
)
def test_rejected_migrations_deploy_after_pasting_the_offered_lines(
    books: Books, files: list[list[Operation]]
) -> None:
    """Both commands offer the same lines for accepting the risks."""
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    for operations in files:
        books.add(*operations)

    consequences, edits = read_offer(refusal())
    assert read_offer(run("check_migrations", status=1)) == (consequences, edits)

    paste_offer(books, edits)
    run("check", "--tag=syzygy")
    assert "no errors" in run("check_migrations")
    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


@pytest.mark.parametrize(
    ("operations", "stage", "warning"),
    [
        pytest.param(
            [migrations.AlterField("book", "pages", char(null=True))],
            "pre_deploy",
            "The old release may fail until it's shut down.",
            id="integer to text",
        ),
        pytest.param(
            [ADD_NULLABLE_TOTAL, REMOVE_PAGES],
            "pre_deploy",
            "The old release uses this column.",
            id="early removal",
        ),
        pytest.param(
            [ADD_NULLABLE_TOTAL, REMOVE_PAGES],
            "post_deploy",
            'new release may fail until "migrate"',
            id="late addition",
        ),
    ],
)
def test_override_accepts_the_break_only_if_it_names_the_migration(
    books: Books, settings: Any, operations: list[Operation], stage: str, warning: str
) -> None:
    """``stage`` breaks a release. Overriding the whole app still leaves an error."""
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(*operations, name="breaking")

    settings.MIGRATION_STAGES_OVERRIDE = {"shop": stage}
    assert "no errors" not in run("check_migrations", status=1)
    assert warning in migrate("--pre-deploy", "--plan")

    settings.MIGRATION_STAGES_OVERRIDE = {"shop.0002_breaking": stage}
    assert "no errors" in run("check_migrations")
    assert warning in migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


def test_comment_for_a_copy_is_offered_once(books: Books) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    add = 'migrations.AddField("book", "total", models.IntegerField(null=True))'
    copy = 'migrations.RunSQL("UPDATE shop_book SET total = pages", "")'
    remove = 'migrations.RemoveField("book", "pages")'
    write(books, 2, f"{add}, {copy}", "stage = Stage.PRE_DEPLOY")
    write(books, 3, remove)

    pattern = r"# syzygy: ignore\[copy-then-drop.*"
    [comment] = re.findall(pattern, refusal())
    assert re.findall(pattern, run("check_migrations", status=1)) == [comment]

    # With the comment above the removal, the migrations are accepted.
    write(books, 3, f"\n{comment}\n{remove}\n")
    run("check", "--tag=syzygy")
    assert "no errors" in run("check_migrations")
    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


def test_third_party_app_is_accepted_in_the_settings(
    books: Books, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error suggests overrides, which turn it into a warning for each migration."""
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    set_third_party(monkeypatch, lambda app_label: True)
    settings.MIGRATION_THIRD_PARTY_STAGES_FALLBACK = None
    books.add(migrations.AlterField("book", "pages", models.IntegerField(default=0)))
    books.add(migrations.RenameField("book", "pages", "size"))

    suggested_names = re.findall(r'"(shop\.\w+)": Stage.PRE_DEPLOY,', refusal())
    settings.MIGRATION_STAGES_OVERRIDE = dict.fromkeys(suggested_names, "pre_deploy")
    output = migrate("--pre-deploy")
    migrate()

    assert len(find_warnings(output)) == 2
    books.assert_same_as_django()


def test_check_passes_after_a_maintenance_window(books: Books) -> None:
    """An unsafe rename was applied with downtime, and the offered lines accept it."""
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(migrations.RenameField("book", "title", "name"))
    migrate()
    assert '"check_migrations --all"' in run("check", "--tag=syzygy", status=1)

    _, edits = read_offer(run("check_migrations", "--all", status=1))
    paste_into_migration(books, "0002_step", edits[2])

    run("check", "--tag=syzygy")
    assert "no errors" in run("check_migrations", "--all")


@pytest.mark.parametrize(
    "later_operation", [SQL_INSERT_BOOK, RENAME_TITLE], ids=["insert", "rename"]
)
@pytest.mark.parametrize(
    ("operations", "attributes"),
    [
        ([Backfill("book", "pages", 7)], {"atomic": False}),
        ([MAKE_PAGES_NULLABLE, Backfill("book", "pages", 7)], {"atomic": False}),
        ([SQL_FILL_NULL_PAGES], {"stage": Stage.POST_DEPLOY}),
        ([SQL_INSERT_BOOK, Backfill("book", "pages", 7)], {"atomic": False}),
    ],
    ids=["backfill", "backfill and a no-op", "sql", "backfill and an insert"],
)
def test_post_deploy_data_migration_is_not_offered_before_the_rollout(
    books: Books,
    operations: list[Operation],
    attributes: dict[str, Any],
    later_operation: Operation,
) -> None:
    """Running it early would unblock the later migration, but would miss rows."""
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(*operations, **attributes)
    books.add(later_operation)

    assert "To accept" not in refusal()
    assert "To accept" not in run("check_migrations", status=1)


def test_offer_for_a_file_with_data_and_schema_names_the_rows(books: Books) -> None:
    """The insert is rejected, and the offer is to run the migration before it early."""
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(
        migrations.RunSQL("UPDATE shop_book SET pages = 0 WHERE pages IS NULL", ""),
        migrations.AlterField("book", "pages", models.IntegerField(default=0)),
        stage=Stage.POST_DEPLOY,
    )
    books.add(migrations.RunSQL("INSERT INTO shop_book (title) VALUES ('gift')", ""))

    assert "Those rows stay NULL or stale" in refusal()


def test_warning_about_an_early_backfill_names_the_rows(books: Books) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(Backfill("book", "pages", 7), atomic=False, stage=Stage.PRE_DEPLOY)

    assert "Those rows stay NULL or stale." in migrate("--pre-deploy")


def test_stage_that_resolves_several_errors_is_offered_once(books: Books) -> None:
    """Three pre-deploy updates depend on a post-deploy NOT NULL constraint."""
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(
        migrations.AlterField("book", "pages", models.IntegerField(default=0)),
        name="not_null",
    )
    update = migrations.RunSQL("UPDATE shop_book SET title = 'b' WHERE title = 'a'", "")
    for _ in range(3):
        books.add(update, stage=Stage.PRE_DEPLOY)

    [offer] = find_diagnostics(refusal(), "note")
    assert offer in run("check_migrations", status=1)
    assert "between 3 migrations and shop.0002_not_null" in offer
    consequences, _, offered_line = offer.partition("0002_not_null.py:\n")
    assert "The old release may still write NULL." in consequences
    assert "make those writes fail" in consequences

    # With the offered line, everything is applied early, and only NULLs are rejected.
    paste_into_migration(books, "0002_not_null", offered_line)
    run("check", "--tag=syzygy")
    assert "no errors" in run("check_migrations")
    migrate("--pre-deploy")
    assert column("title") == ["b"]
    books.execute_in_both("INSERT INTO shop_book (title, pages) VALUES ('old', 2)")
    with pytest.raises(IntegrityError):
        execute("UPDATE shop_book SET pages = NULL")
    migrate()
    books.assert_same_as_django()


def test_stage_is_offered_beside_an_error_that_has_no_offer(books: Books) -> None:
    """Making NOT NULL pre-deploy unblocks the updates, but not the type change."""
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(
        migrations.AlterField("book", "pages", models.IntegerField(default=0)),
        name="not_null",
    )
    update = migrations.RunSQL("UPDATE shop_book SET title = 'b' WHERE title = 'a'", "")
    books.add(update, stage=Stage.PRE_DEPLOY)
    books.add(update, stage=Stage.PRE_DEPLOY)
    books.add(migrations.AlterField("book", "title", models.IntegerField()))

    for text in (refusal(), run("check_migrations", status=1)):
        assert text.count("Declaring one stage") == 1
        assert text.count("Stage.PRE_DEPLOY  #") == 1

    paste_into_migration(books, "0002_not_null", "stage = Stage.PRE_DEPLOY")
    assert find_codes(refusal(), "error") == ["alter-type"]


@pytest.mark.parametrize(
    "files",  # Each file is its operations and its attributes.
    [
        [([MAKE_PAGES_NOT_NULL], {}), ([RequiredStop()], {})],
        [
            ([Backfill("book", "pages", 7)], {"atomic": False}),
            ([MAKE_PAGES_NOT_NULL], {}),
        ],
        [([SQL_FILL_NULL_PAGES, MAKE_PAGES_NOT_NULL], {})],
        [([MAKE_PAGES_NOT_NULL], {"stage": Stage.POST_DEPLOY})],
        [([MAKE_PAGES_NOT_NULL, migrations.RemoveField("book", "title")], {})],
    ],
    ids=["stop", "after a backfill", "with rows", "declared", "with a drop"],
)
def test_stage_is_not_offered_if_it_costs_more_than_rejected_writes(
    books: Books, files: list[tuple[list[Operation], dict[str, Any]]]
) -> None:
    """Two pre-deploy views depend on migrations that do more than add NOT NULL."""
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="a", pages=1)
    for operations, attributes in files:
        books.add(*operations, **attributes)
    books.add(migrations.RunSQL("CREATE VIEW v1 AS SELECT 1 AS n", ""))
    books.add(migrations.RunSQL("CREATE VIEW v2 AS SELECT 1 AS n", ""))

    for text in (refusal(), run("check_migrations", status=1)):
        assert len(find_places(text, "error", "ambiguous-plan")) >= 2
        assert "Declaring one stage" not in text
