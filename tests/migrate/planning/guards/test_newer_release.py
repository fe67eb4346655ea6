"""An older release warns if a newer rollout's post-deploy migration is applied."""

from __future__ import annotations

import re
from typing import Any

import pytest
from django.db import migrations as m
from django.db.models import IntegerField

from tests.support.books import Books, applied, column, execute, migrate, query
from tests.support.diagnostics import find_warnings
from tests.support.sources import remove, write

ADD = 'm.AddField("book", "total", models.IntegerField(null=True))'
DERIVE = 'Backfill("book", "total", models.F("pages"), where=models.Q())'


def write_newer_release(books: Books) -> None:
    write(books, 2, ADD)
    write(books, 3, DERIVE, "atomic = False")


@pytest.fixture
def shop(books: Books) -> Books:
    books.deploy("'a', 1", pages=IntegerField())
    write_newer_release(books)
    migrate("--pre-deploy")
    return books


@pytest.mark.parametrize(("missing", "kept"), [([2, 3], "0001"), ([3], "0002")])
def test_older_release_names_the_undo(
    shop: Books, missing: list[int], kept: str
) -> None:
    migrate()
    migrate("--pre-deploy")  # A release without migrations.
    remove(shop, *missing)
    output = migrate("--pre-deploy")
    assert "doesn't have: shop.0003_step" in output
    assert not find_warnings(migrate())

    write_newer_release(shop)
    advice = output.replace("APP NAME", f"shop {kept}")
    for arguments in re.findall(r'"migrate (.+?)"', advice):
        migrate(*arguments.split())
        execute("UPDATE shop_book SET pages = pages + 1")
    assert applied()[-1] == kept
    remove(shop, *missing)
    assert not find_warnings(migrate("--pre-deploy"))

    write_newer_release(shop)
    migrate("--pre-deploy")
    migrate()
    assert column("total") == [3]


def test_older_release_with_a_hotfix_is_warned(shop: Books) -> None:
    migrate()
    remove(shop, 3)
    write(shop, 2, ADD.replace("total", "other"))
    rename(shop, "0002_step", "0002_hotfix")
    assert "--undo 1" in migrate("--pre-deploy")


def test_each_newer_rollout_is_named(shop: Books) -> None:
    migrate()
    write(shop, 4, "RequiredStop()")
    migrate("--pre-deploy")
    remove(shop, 2, 3, 4)
    advice, _, _ = migrate("--pre-deploy").rpartition('".')
    write_newer_release(shop)
    write(shop, 4, "RequiredStop()")
    for arguments in re.findall(r'"migrate ([^"]+)', advice):
        migrate(*arguments.split())
    assert applied() == ["0001"]


def test_advice_keeps_a_later_rollout_of_this_release(shop: Books) -> None:
    """A "migrate" was missed, and then only the earlier pull request is reverted."""
    note = m.CreateModel("Note", [("id", IntegerField(primary_key=True))])
    shop.project.add("press", "0001_initial", [note])
    migrate("--pre-deploy")
    migrate()
    execute("INSERT INTO press_note VALUES (7)")
    remove(shop, 2, 3)
    advice = migrate("--pre-deploy").replace("APP NAME", "shop 0001")

    write_newer_release(shop)
    for arguments in re.findall(r'"migrate (.+?)"', advice):
        migrate(*arguments.split())
    assert query("SELECT id FROM press_note") == [(7,)]
    assert applied() == ["0001", "0001"]


def test_withdrawn_release_is_no_reason(shop: Books) -> None:
    remove(shop, 2, 3)
    assert not find_warnings(migrate("--pre-deploy"))


def test_squash_is_no_reason(shop: Books) -> None:
    migrate()
    remove(shop, 3)
    for replaces in ([("shop", "0002_step"), ("shop", "0003_step")], []):
        write(shop, 2, ADD, f"replaces = {replaces}")
        rename(shop, "0002_step", "0002_squashed")
        assert not find_warnings(migrate("--pre-deploy"))


def test_renamed_file_is_no_reason(shop: Books) -> None:
    migrate()
    rename(shop, "0003_step", "0003_renamed")
    for _ in range(2):
        assert not find_warnings(migrate("--pre-deploy"))
        migrate("--fake")


def test_removed_app_is_no_reason(shop: Books, settings: Any) -> None:
    shop.project.add("press", "0001_initial", [])
    migrate("--pre-deploy")
    migrate()
    settings.INSTALLED_APPS = ["syzygy", "tests.press"]
    assert not find_warnings(migrate("--pre-deploy"))


def rename(books: Books, old: str, new: str) -> None:
    path = books.project.path("shop", old)
    books.project.write("shop", new, path.read_text())
    books.project.forget("shop", new)
    path.unlink()


def test_table_of_an_app_without_newer_migrations_is_not_examined(shop: Books) -> None:
    fields: Any = [("id", IntegerField(primary_key=True)), ("n", IntegerField())]
    shop.project.add("press", "0001_post", [m.CreateModel("Post", fields)])
    migrate("--pre-deploy")
    execute("ALTER TABLE press_post DROP COLUMN n")
    remove(shop, 2, 3)
    migrate("--pre-deploy")
