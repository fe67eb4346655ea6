"""``probable-rename`` warns when a removal and an addition look like a rename."""

import re
from typing import Any

import pytest
from django.db import migrations
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import (
    CASCADE,
    CharField,
    F,
    ForeignKey,
    IntegerField,
    ManyToManyField,
    TextField,
)

from syzygy.operations import ConvertFields
from tests.support.books import Books
from tests.support.changes import changed
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import find_codes, find_warnings
from tests.support.makemigrations import make
from tests.support.rollbacks import old_release
from tests.support.sources import write
from tests.support.sql import column, execute, query
from tests.support.third_party import set_third_party

ADD_NULLABLE_TOTAL = migrations.AddField("book", "total", IntegerField(null=True))
REMOVE_PAGES = migrations.RemoveField("book", "pages")
REMOVE_PAGES_FROM_STATE = migrations.SeparateDatabaseAndState([], [REMOVE_PAGES])


def deploy_models(books: Books, *, old: Any) -> ProjectState:
    """Deploy ``Book(old, n)`` and ``Shelf(n)`` with ``makemigrations``."""
    fields = {"Book.old": old, "Book.n": IntegerField(), "Shelf.n": IntegerField()}
    state = changed(ProjectState(), fields)
    make(books.project, state)
    migrate()
    return state


def makemigrations_replacing_old(books: Books, state: ProjectState, *, new: Any) -> str:
    """Replace ``Book.old`` with ``Book.new``, and deny that it's a rename if asked."""
    books.monkeypatch.setattr("builtins.input", lambda *args: "n")
    models = changed(state, {"Book.old": None, "Book.new": new})
    return make(books.project, models, interactive=True)


def delete_listed_migrations(books: Books, warning: str) -> None:
    for name in re.findall(r"^ +shop\.(\d+\w+)$", warning, re.MULTILINE):
        books.project.path("shop", name).unlink()


def read_advised_option(warning: str) -> dict[str, Any]:
    """Return what the warning says to add to the new field, such as ``db_column``."""
    return dict(re.findall(r'new: (\w+)="(\w+)"', warning))


@pytest.mark.parametrize(
    ("field_class", "options", "changes", "old_column"),
    [
        (TextField, {"blank": True}, {"help_text": "Plain text."}, "old"),
        (CharField, {"max_length": 5, "default": ""}, {"max_length": 9}, "old"),
        (
            ForeignKey,
            {"to": "shop.Shelf", "on_delete": CASCADE, "null": True},
            {"verbose_name": "place"},
            "old_id",
        ),
    ],
    ids=["help text", "longer", "foreign key"],
)
def test_advice_keeps_the_values(
    books: Books,
    field_class: Any,
    options: dict[str, Any],
    changes: dict[str, Any],
    old_column: str,
) -> None:
    """The field is renamed and changed at once, so Django removes and adds it.

    ``Book.old`` has ``options``, and ``Book.new`` has ``changes`` as well. The warning
    says to delete the new migrations, and to set the new field's ``db_column`` to
    ``old_column``. That keeps the rows from before and during the rollout.
    """
    state = deploy_models(books, old=field_class(**options))
    execute("INSERT INTO shop_shelf (id, n) VALUES (1, 0), (2, 0)")
    execute(f"INSERT INTO shop_book (n, {old_column}) VALUES (1, '1')")

    output = makemigrations_replacing_old(
        books, state, new=field_class(**options | changes)
    )
    [warning] = find_warnings(output, "probable-rename")
    [in_report] = find_warnings(run("check_migrations"), "probable-rename")
    assert "Nothing copies the data in old, so it will be lost." in warning
    assert in_report.partition("help:")[2] == warning.partition("help:")[2]

    delete_listed_migrations(books, warning)
    assert read_advised_option(warning) == {"db_column": old_column}
    advised = field_class(**options | changes | read_advised_option(warning))
    assert not find_warnings(makemigrations_replacing_old(books, state, new=advised))
    assert not find_warnings(run("check_migrations"), "probable-rename")

    migrate("--pre-deploy")
    execute(f"INSERT INTO shop_book (n, {old_column}) VALUES (1, '2')")
    migrate()
    assert [int(value) for value in column(old_column)] == [1, 2]


def test_advice_keeps_the_rows_of_a_many_to_many_field(books: Books) -> None:
    """The field is renamed and changed at once, so Django removes and adds it.

    ``Book.old`` becomes ``Book.new``. The warning says to delete the new migrations,
    and to set ``db_table="shop_book_old"``. That keeps the links from before and during
    the rollout.
    """
    state = deploy_models(books, old=ManyToManyField("shop.Shelf"))
    execute("INSERT INTO shop_book (id, n) VALUES (1, 0)")
    execute("INSERT INTO shop_shelf (id, n) VALUES (1, 0), (2, 0)")
    execute("INSERT INTO shop_book_old (book_id, shelf_id) VALUES (1, 1)")

    output = makemigrations_replacing_old(
        books, state, new=ManyToManyField("shop.Shelf", blank=True)
    )
    [warning] = find_warnings(output, "probable-rename")
    [in_report] = find_warnings(run("check_migrations"), "probable-rename")
    assert "Nothing copies the data in old, so it will be lost." in warning
    assert in_report.partition("help:")[2] == warning.partition("help:")[2]

    delete_listed_migrations(books, warning)
    assert read_advised_option(warning) == {"db_table": "shop_book_old"}
    advised: Any = ManyToManyField(
        "shop.Shelf", blank=True, **read_advised_option(warning)
    )
    assert not find_warnings(makemigrations_replacing_old(books, state, new=advised))
    assert not find_warnings(run("check_migrations"), "probable-rename")

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book_old (book_id, shelf_id) VALUES (1, 2)")
    migrate()
    assert query("SELECT shelf_id FROM shop_book_old ORDER BY id") == [(1,), (2,)]


def test_advice_after_the_pre_deploy_stage_keeps_the_values(books: Books) -> None:
    """``Book.old`` becomes ``Book.new``, and the warning is only heeded mid-rollout.

    The advice is to roll back, and regenerate the migrations with ``db_column="old"``.
    """
    state = deploy_models(books, old=TextField(blank=True))
    execute("INSERT INTO shop_book (n, old) VALUES (1, 'a')")
    output = makemigrations_replacing_old(
        books, state, new=TextField("Text", blank=True)
    )

    [warning] = find_warnings(migrate("--pre-deploy"), "probable-rename")
    assert "migrate --pre-deploy --rollback-to OLD_RELEASE" in warning
    assert "This drops all the fields and tables that the deployment added" in warning
    execute("INSERT INTO shop_book (n, old) VALUES (2, 'b')")

    # Follow the advice: roll back, and regenerate the migrations.
    rollback = migrate("--pre-deploy", "--rollback-to", old_release())
    assert not find_warnings(rollback, "probable-rename")
    migrate("--rollback-to", old_release())
    delete_listed_migrations(books, output)
    assert read_advised_option(output) == {"db_column": "old"}
    advised = TextField("Text", blank=True, **read_advised_option(output))
    makemigrations_replacing_old(books, state, new=advised)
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
    """``makemigrations`` removes ``Book.old`` and adds a dissimilar ``Book.new``."""
    state = deploy_models(books, old=old)

    output = makemigrations_replacing_old(books, state, new=new)

    assert not find_warnings(output + run("check_migrations"), "probable-rename")


@pytest.mark.parametrize(
    "files",
    [
        pytest.param([[REMOVE_PAGES], [ADD_NULLABLE_TOTAL]], id="removal first"),
        pytest.param(
            [
                [ADD_NULLABLE_TOTAL],
                [migrations.RunSQL("UPDATE shop_book SET title = 'b'", "")],
                [REMOVE_PAGES],
            ],
            id="other data migration",
        ),
        pytest.param(
            [
                [ADD_NULLABLE_TOTAL],
                [
                    migrations.AlterModelTable("book", "shop_book"),
                    migrations.RenameModel("Book", "Tome"),
                ],
                [migrations.RemoveField("tome", "pages")],
            ],
            id="renamed model",
        ),
        pytest.param(
            [
                [ADD_NULLABLE_TOTAL],
                [REMOVE_PAGES_FROM_STATE],
                [migrations.RunSQL("ALTER TABLE shop_book DROP COLUMN pages", "")],
            ],
            id="dropped by SQL",
        ),
    ],
)
def test_dropping_a_field_and_adding_a_similar_one_gets_a_warning(
    books: Books, files: list[list[Operation]]
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    for operations in files:
        books.add(*operations, ignore="undeclared-stage")

    assert len(find_warnings(run("check_migrations"), "probable-rename")) == 1


@pytest.mark.parametrize(
    ("files", "status"),
    [
        pytest.param(
            [[ADD_NULLABLE_TOTAL], [REMOVE_PAGES_FROM_STATE]], 0, id="only the state"
        ),
        pytest.param(
            [
                [ADD_NULLABLE_TOTAL],
                [migrations.RunSQL("UPDATE shop_book SET total = pages", "")],
                [REMOVE_PAGES],
            ],
            1,
            id="copy",
        ),
        pytest.param(
            [
                [ADD_NULLABLE_TOTAL],
                [migrations.RunSQL("UPDATE shop_book SET title = pages", "")],
                [REMOVE_PAGES],
            ],
            1,
            id="copy to another field",
        ),
        pytest.param(
            [
                [ADD_NULLABLE_TOTAL],
                [migrations.RunSQL("UPDATE shop_book SET total = id", "")],
                [REMOVE_PAGES],
            ],
            1,
            id="another source",
        ),
        pytest.param(
            [
                [
                    ADD_NULLABLE_TOTAL,
                    ConvertFields("book", {"total": F("pages")}, {"pages": F("total")}),
                    REMOVE_PAGES,
                ]
            ],
            0,
            id="conversion",
        ),
        pytest.param(
            [
                [ADD_NULLABLE_TOTAL],
                [REMOVE_PAGES],
                [migrations.RemoveField("book", "total")],
            ],
            0,
            id="removed again",
        ),
        pytest.param(
            [
                [REMOVE_PAGES],
                [migrations.AddField("book", "pages", IntegerField(null=True))],
            ],
            1,
            id="same name",
        ),
    ],
)
def test_no_warning_if_the_change_does_not_look_like_a_lossy_rename(
    books: Books, files: list[list[Operation]], status: int
) -> None:
    """Other checks reject some of these, which is why the exit status varies."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    for operations in files:
        books.add(*operations)

    assert not find_warnings(run("check_migrations", status=status), "probable-rename")


def test_comment_above_the_removal_silences_the_warning(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    write(
        books, 2, 'migrations.AddField("book", "total", models.IntegerField(null=True))'
    )
    write(
        books,
        3,
        '\n# syzygy: ignore[probable-rename]\nmigrations.RemoveField("book", "pages")',
    )

    assert not find_warnings(run("check_migrations"), "probable-rename")


def test_several_fields_get_one_warning(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True), size=IntegerField(null=True))
    books.add(
        ADD_NULLABLE_TOTAL,
        migrations.AddField("book", "width", IntegerField(null=True)),
    )
    books.add(REMOVE_PAGES, migrations.RemoveField("book", "size"))

    [warning] = find_warnings(run("check_migrations"), "probable-rename")

    assert 'total or width: db_column="pages"' in warning
    assert 'total or width: db_column="size"' in warning


def test_third_party_app_gets_no_warning(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    set_third_party(books.monkeypatch, lambda app: app == "shop")
    books.add(ADD_NULLABLE_TOTAL)
    books.add(REMOVE_PAGES)

    assert not find_warnings(
        run("check_migrations") + migrate("--pre-deploy"), "probable-rename"
    )


@pytest.mark.parametrize(
    ("name", "field"),
    [
        ("_old", CharField(max_length=9, null=True)),
        ("o_ld", CharField(max_length=9, null=True)),
        ("_old", TextField(null=True)),
    ],
    ids=["leading", "inner", "other type"],
)
def test_field_that_only_gains_an_underscore_is_refused_until_it_keeps_its_column(
    books: Books, name: str, field: Any
) -> None:
    old = deploy_models(books, old=CharField(max_length=9, null=True))
    execute("INSERT INTO shop_book (old, n) VALUES ('a', 0)")
    books.project.add("shop", "0002_add", [migrations.AddField("book", name, field)])
    books.project.add("shop", "0003_drop", [migrations.RemoveField("book", "old")])
    report = run("check_migrations", status=1)
    assert find_codes(report, "error", "warning") == ["probable-rename"]
    error = refusal()
    assert f'{name}: db_column="old"' in error

    delete_listed_migrations(books, error)
    kept = type(field)(**field.deconstruct()[3], db_column="old")
    new = changed(old, {"Book.old": None, f"Book.{name}": kept})
    make(books.project, new)
    migrate("--pre-deploy")
    old.apps.get_model("shop", "Book").objects.create(old="b", n=0)
    new.apps.get_model("shop", "Book").objects.create(**{name: "c"}, n=0)
    migrate()

    assert column("old") == ["a", "b", "c"]


@pytest.mark.parametrize("is_package", [False, True], ids=["ignored", "package"])
def test_loss_of_a_field_that_gains_an_underscore_can_be_accepted(
    books: Books, is_package: bool
) -> None:
    books.deploy("'Emma', 474", pages=IntegerField(null=True))
    set_third_party(books.monkeypatch, lambda label: is_package)
    books.add(migrations.AddField("book", "_pages", IntegerField(null=True)))
    books.add(REMOVE_PAGES, ignore=None if is_package else "probable-rename")

    roll_out()

    assert column("_pages") == [None]
