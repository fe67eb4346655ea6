"""Accepting that a release breaks takes one step."""

from __future__ import annotations

import re
from typing import Any

import pytest
from django.core.management.base import SystemCheckError
from django.db import IntegrityError
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.commands import check, check_migrations, migrate, refusal
from tests.support.diagnostics import (
    find_codes,
    find_diagnostics,
    find_places,
    find_warnings,
    read_offer,
)
from tests.support.sources import write
from tests.support.sql import column, execute

ADD = 'm.AddField("book", "total", models.IntegerField(null=True))'
DROP = 'm.RemoveField("book", "pages")'
RENAME = 'm.RenameField("book", "title", "name")'
RETYPE = 'm.AlterField("book", "pages", models.CharField(max_length=20, null=True))'
COPY = 'm.RunSQL("UPDATE shop_book SET total = pages", "")'
ADD_AND_DROP = (
    'm.RunSQL("ALTER TABLE shop_book ADD total integer NULL; '
    f'ALTER TABLE shop_book DROP pages", "", [{ADD}, {DROP}])'
)
REQUIRE = 'm.AlterField("book", "pages", models.IntegerField(default=0))'
RENAME_REQUIRED = 'm.RenameField("book", "pages", "size")'
ALLOW_NULL = 'm.AlterField("book", "pages", models.IntegerField(null=True))'


@pytest.mark.parametrize(
    "migrations",
    [
        [RENAME],
        [f"{ADD}, {DROP}, {RENAME}"],
        [f"{ADD}, {COPY}, {DROP}"],
        [REQUIRE, RENAME_REQUIRED],
        [REQUIRE, ALLOW_NULL],
        [ADD_AND_DROP],
    ],
    ids=["rename", "mixed", "copy", "dependencies", "lifted", "sql"],
)
def test_one_message_has_all_that_accepts_the_break(
    books: Books, migrations: list[str]
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    files = dict(enumerate(migrations, start=2))
    for number, operations in files.items():
        write(books, number, operations)
    price, edits = read_offer(refusal())
    assert (price, edits) == read_offer(check_migrations())

    for number, lines in edits.items():
        write(books, number, files[number], lines)
    check()
    assert "no errors" in check_migrations()
    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


@pytest.mark.parametrize(
    ("operations", "stage", "warning"),
    [
        (RETYPE, "pre_deploy", "The old release may fail until it's shut down."),
        (f"{ADD}, {DROP}", "pre_deploy", "The old release uses this column."),
        (f"{ADD}, {DROP}", "post_deploy", 'new release may fail until "migrate"'),
    ],
)
def test_override_accepts_the_break_only_if_it_names_the_migration(
    books: Books, settings: Any, operations: str, stage: str, warning: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write(books, 2, operations)
    settings.MIGRATION_STAGES_OVERRIDE = {"shop": stage}
    assert "no errors" not in check_migrations()
    assert warning in migrate("--pre-deploy", "--plan")
    settings.MIGRATION_STAGES_OVERRIDE = {"shop.0002_step": stage}
    assert "no errors" in check_migrations()
    assert warning in migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


def test_comment_for_a_copy_is_offered_once(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write(books, 2, f"{ADD}, {COPY}")
    write(books, 3, DROP)
    pattern = r"# syzygy: ignore\[copy-then-drop.*"
    [comment] = re.findall(pattern, refusal())
    assert re.findall(pattern, check_migrations()) == [comment]
    write(books, 3, f"\n{comment}\n{DROP}\n")
    check()
    assert "no errors" in check_migrations()
    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


def test_third_party_app_is_accepted_in_the_settings(
    books: Books, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    monkeypatch.setattr("syzygy.conf.is_third_party", lambda app_label: True)
    settings.MIGRATION_THIRD_PARTY_STAGES_FALLBACK = None
    write(books, 2, REQUIRE)
    write(books, 3, RENAME_REQUIRED)
    names = re.findall(r'"(shop\.\w+)": Stage.PRE_DEPLOY,', refusal())
    settings.MIGRATION_STAGES_OVERRIDE = dict.fromkeys(names, "pre_deploy")
    assert len(find_warnings(migrate("--pre-deploy"))) == 2
    migrate()
    books.assert_same_as_django()


def test_check_passes_after_a_maintenance_window(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write(books, 2, RENAME)
    migrate()
    with pytest.raises(SystemCheckError) as error:
        check()
    assert '"check_migrations --all"' in str(error.value)
    _, edits = read_offer(check_migrations("--all"))
    write(books, 2, RENAME, edits[2])
    check()
    assert "no errors" in check_migrations("--all")


SEED = "m.RunSQL(\"INSERT INTO shop_book (title) VALUES ('gift')\", '')"
BACKFILL = 'Backfill("book", "pages", 7)'
CLEAN_UP = 'm.RunSQL("UPDATE shop_book SET pages = 0 WHERE pages IS NULL", "")'
POST_DEPLOY = "stage = Stage.POST_DEPLOY"


@pytest.mark.parametrize("later", [SEED, RENAME], ids=["seed", "unsafe"])
@pytest.mark.parametrize(
    "file",
    [
        (BACKFILL, "atomic = False"),
        (f"{ALLOW_NULL}, {BACKFILL}", "atomic = False"),
        (CLEAN_UP, POST_DEPLOY),
        (f"{SEED}, {BACKFILL}", "atomic = False"),
    ],
    ids=["backfill", "no other effect", "sql", "mixed"],
)
def test_post_deploy_data_migration_is_not_offered_before_the_rollout(
    books: Books, file: tuple[str, str], later: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write(books, 2, *file)
    write(books, 3, later)
    assert "To accept" not in refusal() + check_migrations()


def test_offer_for_a_file_with_data_and_schema_names_the_rows(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write(books, 2, f"{CLEAN_UP}, {REQUIRE}", POST_DEPLOY)
    write(books, 3, SEED)
    assert "Those rows stay NULL or stale" in refusal()


def test_warning_about_an_early_backfill_names_the_rows(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write(books, 2, BACKFILL, "atomic = False; stage = Stage.PRE_DEPLOY")
    assert "Those rows stay NULL or stale." in migrate("--pre-deploy")


UPDATE = "m.RunSQL(\"UPDATE shop_book SET title = 'b' WHERE title = 'a'\", '')"
ONE_STAGE = "Declaring one stage"


def write_all(books: Books, *files: str | tuple[str, str]) -> None:
    """Write migrations, each from its operations, and any attributes."""
    for number, file in enumerate(files, start=2):
        operations, attributes = (file, "") if isinstance(file, str) else file
        write(books, number, operations, attributes)


def test_stage_that_resolves_several_errors_is_offered_once(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write_all(books, REQUIRE, UPDATE, UPDATE, UPDATE)
    [offer] = find_diagnostics(refusal(), "note")
    assert offer in check_migrations()
    assert "between 3 migrations and shop.0002_step" in offer
    price, _, code = offer.partition("0002_step.py:\n")
    assert "The old release may still write NULL." in price
    assert "make those writes fail" in price

    write(books, 2, REQUIRE, code.strip())
    check()
    assert "no errors" in check_migrations()
    migrate("--pre-deploy")
    assert column("title") == ["b"]
    books.execute_in_both("INSERT INTO shop_book (title, pages) VALUES ('old', 2)")
    with pytest.raises(IntegrityError):
        execute("UPDATE shop_book SET pages = NULL")
    migrate()
    books.assert_same_as_django()


def test_stage_is_offered_beside_an_error_that_has_no_offer(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    retype = 'm.AlterField("book", "title", models.IntegerField())'
    write_all(books, REQUIRE, UPDATE, UPDATE, retype)
    for text in (refusal(), check_migrations()):
        assert text.count(ONE_STAGE) == text.count("Stage.PRE_DEPLOY  #") == 1
    write(books, 2, REQUIRE, "stage = Stage.PRE_DEPLOY")
    assert find_codes(refusal(), "error") == ["alter-type"]


@pytest.mark.parametrize(
    "files",
    [
        [REQUIRE, "RequiredStop()"],
        [(BACKFILL, "atomic = False"), REQUIRE],
        [f"{CLEAN_UP}, {REQUIRE}"],
        [(REQUIRE, POST_DEPLOY)],
        [f'{REQUIRE}, m.RemoveField("book", "title")'],
    ],
    ids=["stop", "after a backfill", "with rows", "declared", "with a drop"],
)
def test_stage_is_not_offered_if_it_costs_more_than_rejected_writes(
    books: Books, files: list[Any]
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    views = [f'm.RunSQL("CREATE VIEW v{n} AS SELECT 1 AS n", "")' for n in (1, 2)]
    write_all(books, *files, *views)
    for text in (refusal(), check_migrations()):
        assert len(find_places(text, "error", "ambiguous-plan")) >= 2
        assert ONE_STAGE not in text
