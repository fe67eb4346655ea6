"""Renaming or moving a model breaks the generic relations that point to it."""

from collections.abc import Iterator
from typing import Any

import pytest
from django.apps import apps
from django.contrib.contenttypes.fields import GenericForeignKey
from django.db import migrations, models

from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import find_codes, find_diagnostics
from tests.support.fields import char
from tests.support.relations import create
from tests.support.sql import execute, query
from tests.support.third_party import set_third_party


@pytest.fixture(autouse=True)
def deployed_with_content_types(books: Books, settings: Any) -> None:
    """Deploy ``Book`` with a ``db_table``, so that it can be renamed."""
    books.deploy(options={"db_table": "shop_book"})
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "django.contrib.contenttypes"]
    migrate()
    execute(
        "INSERT INTO django_content_type (app_label, model) VALUES ('shop', 'book')"
    )


@pytest.fixture
def generic_key(deployed_with_content_types: None) -> Iterator[None]:
    """Give the project a model with a generic foreign key, press.Comment.target."""

    class Comment(models.Model):
        content_type = models.ForeignKey("contenttypes.ContentType", models.DO_NOTHING)
        object_id = models.IntegerField()
        target = GenericForeignKey()

        class Meta:
            app_label = "press"
            managed = False

    yield
    del apps.all_models["press"]["comment"]
    apps.clear_cache()


def read_content_types() -> list[tuple[Any, ...]]:
    return query("SELECT id, model FROM django_content_type WHERE app_label = 'shop'")


def move_book_to_press(books: Books) -> None:
    fields: list[Any] = [
        ("id", models.BigAutoField(primary_key=True)),
        ("title", char()),
    ]
    adopt = migrations.CreateModel("Book", fields, {"db_table": "shop_book"})
    books.project.add(
        "press",
        "0001_initial",
        [migrations.SeparateDatabaseAndState(state_operations=[adopt])],
        dependencies=[("shop", "0001_step")],
    )
    forget = migrations.DeleteModel("Book")
    books.add(
        migrations.SeparateDatabaseAndState(state_operations=[forget]),
        dependencies=[("shop", "0001_step"), ("press", "0001_initial")],
    )


@pytest.mark.usefixtures("generic_key")
def test_rename_is_replaced_by_a_verbose_name_as_advised(books: Books) -> None:
    before = read_content_types()
    books.add(migrations.RenameModel("Book", "Volume"))

    [error] = find_diagnostics(refusal(), code="rename-content-type")
    assert error.startswith("error")
    assert "If press.Comment.target can point to it" in error
    assert "permissions" in error
    assert "set verbose_name instead" in error

    books.correct(migrations.AlterModelOptions("Book", {"verbose_name": "volume"}))
    roll_out()
    assert [model for _, model in before] == ["book"]
    assert read_content_types() == before


@pytest.mark.usefixtures("generic_key")
def test_accepted_rename_changes_the_content_type(books: Books) -> None:
    [(key, _)] = read_content_types()
    books.add(migrations.RenameModel("Book", "Volume"), ignore="rename-content-type")

    assert not find_diagnostics(migrate("--pre-deploy"), code="rename-content-type")
    assert read_content_types() == [(key, "volume")]


@pytest.mark.usefixtures("generic_key")
def test_move_to_another_app_is_refused(books: Books) -> None:
    move_book_to_press(books)

    [error] = find_diagnostics(refusal(), "error", "rename-content-type")

    assert "If press.Comment.target can point to it" in error
    # tests/docs/test_changes.py follows this advice.
    assert "move only its class: set app_label in its Meta to the old app" in error


@pytest.mark.usefixtures("generic_key")
def test_packages_content_type_is_moved_during_downtime_as_advised(
    books: Books,
) -> None:
    [(key, _)] = read_content_types()
    set_third_party(books.monkeypatch, lambda app: app in {"shop", "press"})
    move_book_to_press(books)

    [error] = find_diagnostics(refusal(), "error", "rename-content-type")
    assert "set the app_label of the model's ContentType to the new app" in error
    execute("UPDATE django_content_type SET app_label = 'press' WHERE model = 'book'")
    migrate()

    sql = "SELECT id, app_label FROM django_content_type WHERE model = 'book'"
    assert query(sql) == [(key, "press")]


@pytest.mark.usefixtures("generic_key")
def test_downtime_alone_leaves_a_moved_models_content_type_behind(books: Books) -> None:
    before = read_content_types()
    move_book_to_press(books)

    migrate()

    assert read_content_types() == before


def test_move_is_accepted_without_generic_relations(books: Books) -> None:
    move_book_to_press(books)

    assert not find_diagnostics(migrate("--pre-deploy"), code="rename-content-type")


def test_rename_only_gets_a_warning_without_generic_relations(books: Books) -> None:
    books.add(migrations.RenameModel("Book", "Volume"))

    for output in run("check_migrations"), migrate("--pre-deploy"):
        assert find_codes(output, "warning") == ["rename-content-type"]


@pytest.mark.usefixtures("generic_key")
def test_new_model_can_be_renamed(books: Books) -> None:
    books.add(create("Shelf"))
    books.add(migrations.RenameModel("Shelf", "Rack"))

    assert not find_diagnostics(migrate("--pre-deploy"), code="rename-content-type")
