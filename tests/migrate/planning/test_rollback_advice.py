"""Following the advice of a refused rollback works, and keeps the older data."""

from __future__ import annotations

from django.db import migrations, models
from django.test import override_settings

from tests.support.books import Books, migrate, query, roll_out
from tests.support.commands import run
from tests.support.rollbacks import without


def test_right_name_in_the_old_code_is_sent_to_the_newer_code(books: Books) -> None:
    with override_settings(MIGRATION_RELEASE="v1"):
        books.deploy()
    books.insert(title="Emma")
    books.add(migrations.AddField("Book", "pages", models.IntegerField(default=1)))
    with override_settings(MIGRATION_RELEASE="v2"):
        roll_out()

    with override_settings(MIGRATION_RELEASE="v1"), without(books, "shop.0002_step"):
        error = run("migrate", "--pre-deploy", "--rollback-to", "v1", status=2)
    with override_settings(MIGRATION_RELEASE="v2"):
        migrate("--pre-deploy", "--rollback-to", "v1")
        migrate("--rollback-to", "v1")

    assert "Run the command from the newer release's code" in error
    assert query("SELECT * FROM shop_book") == [(1, "Emma")]
