"""The operation that Django adds after a ``RenameModel`` isn't the project's code."""

from typing import Any

import pytest
from django.core.management import CommandError
from django.db import migrations, models

from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.interference import before
from tests.support.marks import only_postgresql
from tests.support.sql import applied, execute, query

pytestmark = only_postgresql

# A sequence isn't rolled back, so this only fails in the first attempt.
TIME_OUT_ONCE = (
    "DO $$BEGIN IF nextval('attempts') = 1 THEN RAISE lock_not_available; END IF; END$$"
)


@pytest.fixture(autouse=True)
def shelf_with_a_content_type(books: Books, settings: Any) -> None:
    books.deploy()
    books.insert(title="Emma")
    key = "id", models.BigAutoField(primary_key=True)
    books.add(migrations.CreateModel("Shelf", [key], {"db_table": "shop_shelf"}))
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "django.contrib.contenttypes"]
    migrate()
    execute(
        "INSERT INTO django_content_type (app_label, model) VALUES ('shop', 'shelf') "
        "ON CONFLICT DO NOTHING"
    )


def read_content_types() -> list[str]:
    rows = query("SELECT model FROM django_content_type WHERE app_label = 'shop'")
    return [model for (model,) in rows if model != "book"]


def do_nothing(apps: Any, schema_editor: Any) -> None:
    pass


def test_rename_is_retried_after_a_lock_timeout(books: Books) -> None:
    execute("CREATE SEQUENCE attempts")
    books.add(migrations.RenameModel("Shelf", "Rack"), migrations.RunSQL(TIME_OUT_ONCE))

    migrate()

    assert applied().count("0003") == 1
    assert read_content_types() == ["rack"]


def test_own_code_beside_a_rename_is_not_retried(books: Books) -> None:
    books.add(
        migrations.RenameModel("Shelf", "Rack"),
        migrations.RunPython(do_nothing),
        migrations.AddField("Book", "pages", models.IntegerField(null=True)),
    )
    deadlock = before(
        "ALTER TABLE .shop_book",
        lambda: execute("DO $$BEGIN RAISE deadlock_detected; END$$"),
    )

    with deadlock, pytest.raises(CommandError, match="code has run"):
        migrate()

    assert read_content_types() == ["shelf"]


def test_index_beside_a_rename_is_built_online_as_planned(books: Books) -> None:
    books.count_as_large()
    books.add(
        migrations.RenameModel("Shelf", "Rack"),
        migrations.AddIndex("Book", models.Index(fields=["title"], name="by_title")),
    )

    plan = migrate("--pre-deploy", "--plan")
    output = migrate("--pre-deploy")

    assert "Long locks on large tables: none" in plan
    assert "Python" not in output
    assert read_content_types() == ["rack"]


def test_index_beside_a_rename_is_restored_online(books: Books) -> None:
    books.add(migrations.AddIndex("Book", models.Index("title", name="by_title")))
    books.add(
        migrations.RenameModel("Shelf", "Rack"),
        migrations.RemoveIndex("Book", "by_title"),
    )
    migrate()
    books.count_as_large()

    plan = migrate("shop", "0003", "--plan")
    output = migrate("shop", "0003")

    assert "Long locks on large tables: none" in plan
    assert "Python" not in output
    assert read_content_types() == ["shelf"]
