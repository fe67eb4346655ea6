"""On MySQL and MariaDB, one statement drops the temporary defaults of a table."""

import uuid
from typing import Any

import pytest
from django.db import migrations, models

from tests.support.books import Books, migrate_with_django
from tests.support.commands import migrate, read_status
from tests.support.fields import char, money, refer
from tests.support.kills import run_killed
from tests.support.marks import only_mysql
from tests.support.planned import migrate_as_planned
from tests.support.sql import query

pytestmark = only_mysql

FIELDS_WITH_DEFAULTS: dict[str, models.Field] = {
    "stock": models.IntegerField(default=1),
    "rating": models.IntegerField(default=2, null=True),
    "code": char(default="5%"),
    "price": money(8, 2, default=3),
    "blurb": models.TextField(default="", db_comment="100% true"),
    "notes": models.TextField(default="none"),
    "cover": models.BinaryField(default=b""),
    "tags": models.JSONField(default=list),
    "token": models.UUIDField(default=uuid.UUID(int=1)),
    "day": models.DateField(default="2001-02-03"),
    "sequel": refer("shop.Book", default=1),
}


@pytest.mark.parametrize(
    "names", [list(FIELDS_WITH_DEFAULTS), ["sequel"]], ids=["all", "relation"]
)
def test_one_instant_statement_drops_the_defaults(
    books: Books, settings: Any, names: list[str]
) -> None:
    """Each field gets its own migration, and a temporary default before the rollout.

    "all" adds eleven fields of various types, and "relation" adds only a foreign key.
    The plan after the rollout has one step with SQL, and that has one statement.
    """
    books.deploy()
    books.insert(title="a")
    for name in names:
        books.add(migrations.AddField("Book", name, FIELDS_WITH_DEFAULTS[name]))
    migrate("--pre-deploy")
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1

    [step] = [step for step in migrate_as_planned("--wait", "0") if step["sql"]]
    [sql] = step["sql"]

    assert sql.endswith("ALGORITHM=INSTANT")
    assert all(f"shop_book.{name}" in step["description"] for name in names)
    books.assert_same_as_django()
    assert read_status()["temporary"] == []


def test_killed_command_completes_the_drop(books: Books) -> None:
    """``migrate`` is killed and restarted before each of its changes in turn."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "stock", models.IntegerField(default=1)))
    books.add(
        migrations.AddField("Book", "rating", models.IntegerField(default=2, null=True))
    )
    blurb = models.TextField(default="", db_comment="100% true")
    books.add(migrations.AddField("Book", "blurb", blurb))

    migrate("--pre-deploy")
    run_killed(books.project, "--wait", "0")
    migrate_with_django()
    definition = "SHOW CREATE TABLE shop_book"

    assert query(definition) == query(definition, "other")
    assert read_status()["temporary"] == []


def test_default_stays_if_a_router_excludes_the_table(
    books: Books, settings: Any
) -> None:
    """The router is installed after ``--pre-deploy`` has added a temporary default."""

    class Router:
        def allow_migrate(self, db: str, app_label: str, **hints: Any) -> bool:
            return app_label != "shop"

    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "stock", models.IntegerField(default=1)))
    migrate("--pre-deploy")
    definition = query("SHOW CREATE TABLE shop_book")
    settings.DATABASE_ROUTERS = [Router()]
    migrate("--wait", "0")
    assert query("SHOW CREATE TABLE shop_book") == definition
