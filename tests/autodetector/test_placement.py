"""Which file ``makemigrations`` picks for an operation that doesn't need a stage."""

from collections.abc import Sequence
from typing import Any

import pytest
from django.apps import apps
from django.contrib.auth.models import Permission
from django.db import migrations, models
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.operations.base import Operation
from django.db.models import BigAutoField, Index, IntegerField

from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.fields import char, refer
from tests.support.makemigrations import make, read_operations_by_migration
from tests.support.project import Project
from tests.support.sql import applied, column

pytestmark = pytest.mark.slow

ID = "id", BigAutoField(primary_key=True)


@pytest.fixture
def with_permissions(database: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give shop a models module, or Django wouldn't create its permissions."""
    monkeypatch.setattr(apps.get_app_config("shop"), "models_module", models)


def edit_models(
    project: Project, *, shop: Sequence[Operation] = (), press: Sequence[Operation] = ()
) -> list[list[str]]:
    """Edit the models as these operations describe, and run ``makemigrations``.

    Return the descriptions of the operations in each new file.
    """
    existing = read_operations_by_migration(project)
    state = MigrationLoader(None).project_state()
    for app_label, operations in (("shop", shop), ("press", press)):
        for operation in operations:
            operation.state_forwards(app_label, state)
    make(project, state)
    written = read_operations_by_migration(project)
    return [written[name] for name in written if name not in existing]


def create_proxy(name: str, *, of: str) -> Operation:
    return migrations.CreateModel(name, [], {"proxy": True}, bases=(of,))


# New proxy and unmanaged models


@pytest.mark.usefixtures("with_permissions")
@pytest.mark.parametrize(
    "creation",
    [
        pytest.param(create_proxy("Novel", of="shop.book"), id="proxy"),
        pytest.param(
            migrations.CreateModel("Novel", [ID], {"managed": False}), id="unmanaged"
        ),
    ],
)
def test_new_model_without_a_table_has_its_permissions_during_the_rollout(
    project: Project, creation: Operation
) -> None:
    edit_models(project, shop=[migrations.CreateModel("Book", [ID, ("code", char())])])
    migrate()

    edit_models(project, shop=[creation, migrations.RemoveField("Book", "code")])
    migrate("--pre-deploy")

    assert Permission.objects.filter(codename="view_novel").exists()
    assert column("code") == []


def test_new_proxy_does_not_hold_back_a_foreign_key_from_another_app(
    books: Books,
) -> None:
    books.deploy(code=char())
    books.insert(title="Emma", code="e")

    edit_models(
        books.project,
        shop=[
            create_proxy("Novel", of="shop.book"),
            migrations.RemoveField("Book", "code"),
        ],
        press=[migrations.CreateModel("Review", [ID, ("book", refer("shop.Book"))])],
    )
    migrate("--pre-deploy")

    assert applied() == ["0001", "0001", "0002"]
    assert column("code") == ["e"]

    migrate()

    books.assert_same_as_django()


def test_new_proxy_shares_a_file_with_a_new_field(books: Books) -> None:
    books.deploy()

    files = edit_models(
        books.project,
        shop=[
            create_proxy("Novel", of="shop.book"),
            migrations.AddField("Book", "pages", IntegerField(null=True)),
        ],
    )

    assert files == [["Create proxy model Novel", "Add field pages to book"]]


def test_model_that_becomes_a_proxy_is_deleted_first(books: Books) -> None:
    books.add(migrations.CreateModel("Novel", [ID]))
    books.deploy()

    files = edit_models(
        books.project,
        shop=[migrations.DeleteModel("Novel"), create_proxy("Novel", of="shop.book")],
    )

    assert files == [["Delete model Novel", "Create proxy model Novel"]]


# Deleted proxy and unmanaged models


@pytest.mark.parametrize(
    "creation",
    [
        pytest.param(create_proxy("Novel", of="shop.book"), id="proxy"),
        pytest.param(
            migrations.CreateModel("Novel", [ID], {"managed": False}), id="unmanaged"
        ),
    ],
)
def test_deleted_model_without_a_table_does_not_hold_back_a_new_field(
    books: Books, creation: Operation
) -> None:
    """One pull request removes a field. The next deletes Novel and adds a field."""
    books.deploy(code=char())
    books.insert(title="Emma", code="e")
    books.add(creation)
    migrate()
    books.add(migrations.RemoveField("Book", "code"))

    files = edit_models(
        books.project,
        shop=[
            migrations.DeleteModel("Novel"),
            migrations.AddField("Book", "pages", IntegerField(null=True)),
        ],
    )
    migrate("--pre-deploy")

    assert files == [["Add field pages to book"], ["Delete model Novel"]]
    assert books.column_names() == {"id", "title", "code", "pages"}

    migrate()

    books.assert_same_as_django()


def test_proxy_is_deleted_in_the_same_file_as_the_foreign_key_to_it(
    books: Books,
) -> None:
    books.deploy()
    books.add(
        create_proxy("Novel", of="shop.book"),
        migrations.CreateModel("Shelf", [ID, ("novel", refer("shop.Novel"))]),
    )
    migrate()

    added, removed = edit_models(
        books.project,
        shop=[
            migrations.RemoveField("Shelf", "novel"),
            migrations.DeleteModel("Novel"),
            migrations.AddField("Book", "pages", IntegerField(null=True)),
        ],
    )
    migrate("--pre-deploy")
    migrate()

    assert added == ["Add field pages to book"]
    assert sorted(removed) == ["Delete model Novel", "Remove field novel from shelf"]
    books.assert_same_as_django()


def test_proxy_that_gets_a_table_is_deleted_first(books: Books) -> None:
    """The removal of an unrelated index still waits until after the rollout."""
    books.deploy(options={"indexes": [Index(fields=["title"], name="by_title")]})
    books.add(create_proxy("Novel", of="shop.book"))

    files = edit_models(
        books.project,
        shop=[
            migrations.DeleteModel("Novel"),
            migrations.CreateModel("Novel", [ID]),
            migrations.RemoveIndex("Book", "by_title"),
        ],
    )

    assert files == [
        ["Delete model Novel", "Create model Novel"],
        ["Remove index by_title from book"],
    ]


# Renames


def test_renamed_indexed_field_does_not_hold_back_a_foreign_key_from_another_app(
    books: Books,
) -> None:
    """Because of the index, the rename is written in a SeparateDatabaseAndState."""
    indexes = [Index(fields=["code"], name="by_code")]
    books.deploy(options={"indexes": indexes}, code=char(), pages=IntegerField())
    books.insert(title="Emma", code="e", pages=474)

    files = edit_models(
        books.project,
        shop=[
            migrations.RemoveField("Book", "code"),
            migrations.AddField("Book", "isbn", char(db_column="code")),
            migrations.RemoveIndex("Book", "by_code"),
            migrations.AddIndex("Book", Index(fields=["isbn"], name="by_code")),
            migrations.RemoveField("Book", "pages"),
        ],
        press=[migrations.CreateModel("Review", [ID, ("book", refer("shop.Book"))])],
    )
    migrate("--pre-deploy")

    assert files[-1] == ["Remove field pages from book"]
    assert column("pages") == [474]

    migrate()

    books.assert_same_as_django()


# Changed options


def test_model_becomes_managed_before_the_rollout(books: Books) -> None:
    """Django only detects the new field on the second run, once Book is managed."""
    books.deploy()
    books.insert(title="Emma")
    books.add(
        migrations.AlterModelOptions("Book", {"managed": False}),
        migrations.CreateModel("Shelf", [ID, ("code", char())]),
    )
    migrate()

    files = edit_models(
        books.project,
        shop=[
            migrations.AlterModelOptions("Book", {}),
            migrations.RemoveField("Shelf", "code"),
        ],
    )
    edit_models(
        books.project,
        shop=[migrations.AddField("Book", "pages", IntegerField(default=1))],
    )
    migrate("--pre-deploy")

    assert files == [["Change Meta options on book"], ["Remove field code from shelf"]]
    assert column("pages") == [1]

    migrate()

    books.assert_same_as_django()


@pytest.mark.usefixtures("with_permissions")
@pytest.mark.parametrize(
    ("old", "new", "codename"),
    [
        pytest.param({}, {"permissions": [("lend", "Can lend")]}, "lend", id="custom"),
        pytest.param({"default_permissions": ["add"]}, {}, "view_book", id="default"),
    ],
)
def test_new_permission_exists_during_the_rollout(
    project: Project, old: dict[str, Any], new: dict[str, Any], codename: str
) -> None:
    book = migrations.CreateModel("Book", [ID, ("code", char())], dict(old))
    edit_models(project, shop=[book])
    migrate()

    edit_models(
        project,
        shop=[
            migrations.AlterModelOptions("Book", new),
            migrations.RemoveField("Book", "code"),
        ],
    )
    migrate("--pre-deploy")

    assert Permission.objects.filter(codename=codename).exists()
    assert column("code") == []


@pytest.mark.parametrize(
    "options",
    [
        {"permissions": [("lend", "Can lend")], "ordering": ["title"]},
        {"permissions": [("lend", "May lend")]},
        {},
    ],
    ids=["ordering", "reworded-permission", "removed-permission"],
)
def test_other_options_share_a_file_with_a_removal(
    books: Books, options: dict[str, Any]
) -> None:
    books.deploy(options={"permissions": [("lend", "Can lend")]}, code=char())

    files = edit_models(
        books.project,
        shop=[
            migrations.AlterModelOptions("Book", options),
            migrations.RemoveField("Book", "code"),
        ],
    )

    assert files == [["Change Meta options on book", "Remove field code from book"]]
