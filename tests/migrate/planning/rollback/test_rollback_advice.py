"""Following the advice of a refused rollback works, and keeps the older data."""

import re

from django.db import connection, migrations, models
from django.db.migrations.executor import MigrationExecutor
from django.test import override_settings

from tests.support.books import Books
from tests.support.commands import migrate, read_status, roll_out, run
from tests.support.diagnostics import refused_with
from tests.support.rollbacks import without
from tests.support.sql import execute, query


def test_right_name_in_the_old_code_is_sent_to_the_newer_code(books: Books) -> None:
    with override_settings(MIGRATION_RELEASE="v1"):
        books.deploy()
    books.insert(title="Emma")
    books.add(
        migrations.AddField("Book", "pages", models.IntegerField(default=1)),
        name="pages",
    )
    with override_settings(MIGRATION_RELEASE="v2"):
        roll_out()

    with override_settings(MIGRATION_RELEASE="v1"), without(books, "shop.0002_pages"):
        error = run("migrate", "--pre-deploy", "--rollback-to", "v1", status=2)
    with override_settings(MIGRATION_RELEASE="v2"):
        migrate("--pre-deploy", "--rollback-to", "v1")
        migrate("--rollback-to", "v1")

    assert "Run the command from the newer release's code" in error
    assert query("SELECT * FROM shop_book") == [(1, "Emma")]


def test_refusal_names_every_migration_of_a_reverted_feature(books: Books) -> None:
    """The feature went live, was reverted in Git alone, and was merged again."""
    key = "id", models.BigAutoField(primary_key=True)
    books.project.add("press", "0001_post", [migrations.CreateModel("Post", [key])])
    books.deploy()
    books.add(
        migrations.AddField("Book", "pages", models.IntegerField(null=True)),
        name="pages",
    )
    books.add(
        migrations.AddField("Book", "price", models.IntegerField(null=True)),
        name="price",
    )
    likes = migrations.AddField("Post", "likes", models.IntegerField(null=True))
    books.project.add("press", "0002_likes", [likes])
    roll_out()
    execute("INSERT INTO shop_book (title, pages, price) VALUES ('Emma', 474, 9)")
    execute("INSERT INTO press_post (likes) VALUES (3)")
    with (
        without(books, "shop.0002_pages", "shop.0003_price", "press.0002_likes"),
        override_settings(MIGRATION_RELEASE="revert"),
    ):
        roll_out()
    books.add(migrations.AddField("Book", "stock", models.IntegerField(null=True)))
    roll_out()

    with refused_with("rollback-of-older") as refusal:
        migrate("--pre-deploy", "--rollback-to", "revert")
    # Follow the advice, which is to unapply only the newest migration.
    for command in re.findall(r"migrate (.*APP NAME)", str(refusal.value)):
        migrate(*command.replace("APP NAME", "shop 0003_price").split())

    names = "press.0002_likes, shop.0002_pages, shop.0003_price"
    assert f"would unapply {names}, which could" in str(refusal.value)
    assert query("SELECT * FROM shop_book") == [(1, "Emma", 474, 9)]
    assert query("SELECT likes FROM press_post") == [(3,)]


def test_refusal_names_both_older_and_unrecorded_migrations(books: Books) -> None:
    """v2 went out without the applied 0002, and plain Django then applied 0003.

    Rolling back to v2 would unapply both, although neither was deployed after it.
    """
    books.deploy()
    books.add(
        migrations.AddField("Book", "pages", models.IntegerField(null=True)),
        name="pages",
    )
    roll_out()
    with without(books, "shop.0002_pages"), override_settings(MIGRATION_RELEASE="v2"):
        roll_out()
    books.add(
        migrations.AddField("Book", "price", models.IntegerField(null=True)),
        name="price",
    )
    executor = MigrationExecutor(connection)
    executor.migrate([("shop", "0003_price")])

    with refused_with("rollback-of-unrecorded") as refusal:
        migrate("--pre-deploy", "--rollback-to", "v2")

    assert "would unapply shop.0002_pages, shop.0003_price," in str(refusal.value)
    assert "no record of deploying shop.0003_price" in str(refusal.value)


def test_revert_that_was_never_deployed_is_named_by_fingerprint(books: Books) -> None:
    """v3 reverts 0002 but has never migrated, so the database doesn't know its label.

    Its fingerprint is the first release's, which is on record.
    """
    books.deploy()
    books.add(
        migrations.AddField("Book", "pages", models.IntegerField(null=True)),
        name="pages",
    )
    roll_out()
    with without(books, "shop.0002_pages"), override_settings(MIGRATION_RELEASE="v3"):
        fingerprint = read_status()["release"]["fingerprint"]

    with refused_with("unknown-release"):
        migrate("--pre-deploy", "--rollback-to", "v3")
    migrate("--pre-deploy", "--rollback-to", fingerprint)
    migrate("--rollback-to", fingerprint)

    assert books.column_names() == {"id", "title"}
