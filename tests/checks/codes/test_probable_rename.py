"""A field gets another name and another option, so that Django sees no rename."""

from __future__ import annotations

import re
from typing import Any

import pytest
from django.db.migrations.state import ProjectState
from django.db.models import (
    CASCADE,
    CharField,
    ForeignKey,
    IntegerField,
    ManyToManyField,
    TextField,
)

from tests.support.books import Books
from tests.support.changes import changed
from tests.support.commands import check_migrations, migrate, roll_out
from tests.support.diagnostics import find_warnings
from tests.support.makemigrations import make
from tests.support.rollbacks import old_release
from tests.support.sources import write
from tests.support.sql import column, execute, query

CODE = "probable-rename"
# The class of a field, its options, and those that change together with its name.
FIELDS: dict[str, tuple[Any, dict[str, Any], dict[str, Any]]] = {
    "help text": (TextField, {"blank": True}, {"help_text": "Plain text."}),
    "longer": (CharField, {"max_length": 5, "default": ""}, {"max_length": 9}),
    "foreign key": (
        ForeignKey,
        {"to": "shop.Shelf", "on_delete": CASCADE, "null": True},
        {"verbose_name": "place"},
    ),
    "many-to-many": (ManyToManyField, {"to": "shop.Shelf"}, {"blank": True}),
}
ADD = 'm.AddField("book", "total", models.IntegerField(null=True))'
DROP = 'm.RemoveField("book", "pages")'
FORGET = f"m.SeparateDatabaseAndState([], [{DROP}])"
COPY = 'm.RunSQL("UPDATE shop_book SET total = pages", "")'
CONVERT = (
    'ConvertFields("book", {"total": models.F("pages")}, {"pages": models.F("total")})'
)


def deploy(books: Books, field: Any) -> ProjectState:
    fields = {"Book.old": field, "Book.n": IntegerField(), "Shelf.n": IntegerField()}
    models = changed(ProjectState(), fields)
    make(books.project, models)
    migrate()
    return models


def rename(models: ProjectState, field: Any) -> ProjectState:
    return changed(models, {"Book.old": None, "Book.new": field})


def replace_files(books: Books, warning: str) -> dict[str, str]:
    """Delete the files that a warning lists, and return the option for the field."""
    for name in re.findall(r"^ +shop\.(\d+\w+)$", warning, re.MULTILINE):
        books.project.path("shop", name).unlink()
    return dict(re.findall(r'new: (\w+)="(\w+)"', warning))


@pytest.mark.parametrize("kind", FIELDS)
def test_advice_keeps_the_values(books: Books, kind: str) -> None:
    field_class, options, changes = FIELDS[kind]
    models = deploy(books, field_class(**options))
    table, name, others = "shop_book", "old", "n"
    if field_class is ForeignKey:
        name = "old_id"
    elif field_class is ManyToManyField:
        table, name, others = "shop_book_old", "shelf_id", "book_id"
        execute("INSERT INTO shop_book (id, n) VALUES (1, 0)")
    execute("INSERT INTO shop_shelf (id, n) VALUES (1, 0), (2, 0)")
    insert = f"INSERT INTO {table} ({others}, {name}) VALUES (1, '%s')"
    execute(insert % 1)

    options = options | changes
    output = make(books.project, rename(models, field_class(**options)))
    [warning] = find_warnings(output, CODE)
    assert "Nothing copies the data in old, so it will be lost." in warning
    [reviewed] = find_warnings(check_migrations(), CODE)
    assert reviewed.partition("help:")[2] == warning.partition("help:")[2]

    options |= replace_files(books, warning)
    assert not find_warnings(
        make(books.project, rename(models, field_class(**options)))
    )
    assert not find_warnings(check_migrations(), CODE)
    migrate("--pre-deploy")
    execute(insert % 2)
    migrate()
    values = query(f"SELECT {name} FROM {table} ORDER BY id")
    assert [int(value) for (value,) in values] == [1, 2]


def test_advice_of_a_deployment_keeps_the_values(books: Books) -> None:
    models = deploy(books, TextField(blank=True))
    execute("INSERT INTO shop_book (n, old) VALUES (1, 'a')")
    output = make(books.project, rename(models, TextField("Text", blank=True)))
    [warning] = find_warnings(migrate("--pre-deploy"), CODE)
    assert "migrate --pre-deploy --rollback-to OLD_RELEASE" in warning
    assert "This drops all the fields and tables that the deployment added" in warning
    execute("INSERT INTO shop_book (n, old) VALUES (2, 'b')")
    assert not find_warnings(
        migrate("--pre-deploy", "--rollback-to", old_release()), CODE
    )
    migrate("--rollback-to", old_release())

    option: dict[str, Any] = replace_files(books, output)
    make(books.project, rename(models, TextField("Text", blank=True, **option)))
    roll_out()
    assert column("old") == ["a", "b"]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (CharField(max_length=20), CharField(max_length=5, default="en")),
        (CharField(max_length=20), TextField(default="")),
        (
            ForeignKey("shop.Shelf", CASCADE, null=True),
            ForeignKey("shop.Book", CASCADE, null=True),
        ),
    ],
    ids=["shorter", "another class", "another target"],
)
def test_unlike_fields_get_no_warning(books: Books, old: Any, new: Any) -> None:
    output = make(books.project, rename(deploy(books, old), new))
    assert not find_warnings(output + check_migrations(), CODE)


ROLLOUTS = {
    "removal first": ([DROP, ADD], True),
    "other data migration": (
        [ADD, "m.RunSQL(\"UPDATE shop_book SET title = 'b'\", '')", DROP],
        True,
    ),
    "renamed model": (
        [
            ADD,
            'm.AlterModelTable("book", "shop_book"), m.RenameModel("Book", "Tome")',
            DROP.replace("book", "tome"),
        ],
        True,
    ),
    "dropped by SQL": (
        [ADD, FORGET, 'm.RunSQL("ALTER TABLE shop_book DROP COLUMN pages", "")'],
        True,
    ),
    "only the state": ([ADD, FORGET], False),
    "copy": ([ADD, COPY, DROP], False),
    "copy to another field": ([ADD, COPY.replace("total", "title"), DROP], False),
    "another source": ([ADD, COPY.replace("pages", "id"), DROP], False),
    "conversion": ([f"{ADD}, {CONVERT}, {DROP}"], False),
    "removed again": ([ADD, DROP, DROP.replace("pages", "total")], False),
    "same name": ([DROP, ADD.replace("total", "pages")], False),
    "ignored": ([ADD, f"\n# syzygy: ignore[{CODE}]\n{DROP}"], False),
}


@pytest.mark.parametrize("name", ROLLOUTS)
def test_only_dropped_values_without_a_copy_get_a_warning(
    books: Books, name: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    files, is_reported = ROLLOUTS[name]
    for number, operations in enumerate(files, start=2):
        write(books, number, operations)
    assert len(find_warnings(check_migrations(), CODE)) == is_reported


def test_several_fields_get_one_warning(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True), size=IntegerField(null=True))
    write(books, 2, f"{ADD}, {ADD.replace('total', 'width')}")
    write(books, 3, f"{DROP}, {DROP.replace('pages', 'size')}")
    [warning] = find_warnings(check_migrations(), CODE)
    assert 'total or width: db_column="pages"' in warning
    assert 'total or width: db_column="size"' in warning


def test_third_party_app_gets_no_warning(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    books.monkeypatch.setattr("syzygy.conf.is_third_party", lambda app: app == "shop")
    write(books, 2, ADD)
    write(books, 3, DROP)
    assert not find_warnings(check_migrations() + migrate("--pre-deploy"), CODE)
