"""Accepting that a release breaks takes one step."""

from __future__ import annotations

import re
from typing import Any

import pytest
from django.core.management.base import SystemCheckError
from django.db.models import IntegerField

from tests.support.books import Books, migrate
from tests.support.diagnostics import find_warnings, read_offer
from tests.support.sources import check, check_migrations, refusal, write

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


@pytest.fixture
def shop(books: Books) -> Books:
    books.deploy("'a', 1", pages=IntegerField(null=True))
    return books


@pytest.mark.parametrize(
    "migrations",
    [
        [RENAME],
        [f"{ADD}, {DROP}, {RENAME}"],
        [f"{ADD}, {COPY}, {DROP}"],
        [REQUIRE, RENAME_REQUIRED],
        [REQUIRE, ALLOW_NULL],
        [f"{ADD}, {COPY}", DROP],
        [ADD_AND_DROP],
    ],
    ids=["rename", "mixed", "copy", "dependencies", "lifted", "undeclared", "sql"],
)
def test_one_message_has_all_that_accepts_the_break(
    shop: Books, migrations: list[str]
) -> None:
    files = dict(enumerate(migrations, start=2))
    for number, operations in files.items():
        write(shop, number, operations)
    price, edits = read_offer(refusal())
    assert (price, edits) == read_offer(check_migrations())

    for number, lines in edits.items():
        write(shop, number, files[number], lines)
    check()
    assert "0 errors" in check_migrations()
    migrate("--pre-deploy")
    migrate()
    shop.assert_same_as_django()


@pytest.mark.parametrize(
    ("operations", "stage", "warning"),
    [
        (RETYPE, "pre_deploy", "The old release may fail until that release stops."),
        (f"{ADD}, {DROP}", "pre_deploy", "The old release uses the column."),
        (f"{ADD}, {DROP}", "post_deploy", 'new release may fail until "migrate"'),
    ],
)
def test_override_accepts_the_break_only_if_it_names_the_migration(
    shop: Books, settings: Any, operations: str, stage: str, warning: str
) -> None:
    write(shop, 2, operations)
    settings.MIGRATION_STAGES_OVERRIDE = {"shop": stage}
    assert "0 errors" not in check_migrations()
    assert warning in migrate("--pre-deploy", "--plan")
    settings.MIGRATION_STAGES_OVERRIDE = {"shop.0002_step": stage}
    assert "0 errors" in check_migrations()
    assert warning in migrate("--pre-deploy")
    migrate()
    shop.assert_same_as_django()


def test_third_party_app_is_accepted_in_the_settings(
    shop: Books, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syzygy.conf.is_third_party", lambda app_label: True)
    settings.MIGRATION_THIRD_PARTY_STAGES_FALLBACK = None
    write(shop, 2, REQUIRE)
    write(shop, 3, RENAME_REQUIRED)
    names = re.findall(r'"(shop\.\w+)": Stage.PRE_DEPLOY,', refusal())
    settings.MIGRATION_STAGES_OVERRIDE = dict.fromkeys(names, "pre_deploy")
    assert len(find_warnings(migrate("--pre-deploy"))) == 2
    migrate()
    shop.assert_same_as_django()


def test_check_passes_after_a_maintenance_window(shop: Books) -> None:
    write(shop, 2, RENAME)
    migrate()
    with pytest.raises(SystemCheckError) as error:
        check()
    assert '"check_migrations --all"' in str(error.value)
    _, edits = read_offer(check_migrations("--all"))
    write(shop, 2, RENAME, edits[2])
    check()
    assert "0 errors" in check_migrations("--all")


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
    shop: Books, file: tuple[str, str], later: str
) -> None:
    write(shop, 2, *file)
    write(shop, 3, later)
    assert "To accept" not in refusal() + check_migrations()


def test_offer_for_a_file_with_data_and_schema_names_the_rows(shop: Books) -> None:
    write(shop, 2, f"{CLEAN_UP}, {REQUIRE}", POST_DEPLOY)
    write(shop, 3, SEED)
    assert "Those rows stay NULL or stale" in refusal()


def test_warning_about_an_early_backfill_names_the_rows(shop: Books) -> None:
    write(shop, 2, BACKFILL, "atomic = False; stage = Stage.PRE_DEPLOY")
    assert "Those rows stay NULL or stale." in migrate("--pre-deploy")
