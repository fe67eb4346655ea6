"""An error's first help, taken literally, deploys while both releases write.

Checks whose advice needs more setup are tested in ``codes/``.
"""

from typing import Any

import pytest
from django.core.management import CommandError
from django.db import IntegrityError, migrations
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ProjectState
from django.db.models import (
    BigIntegerField,
    F,
    GeneratedField,
    Index,
    IntegerField,
    UniqueConstraint,
)
from django.db.models.functions import Cast, Coalesce

from syzygy import Stage
from syzygy.operations import Backfill, ConvertFields
from tests.support.books import Books
from tests.support.changes import changed
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import find_diagnostics
from tests.support.fields import char, refer
from tests.support.makemigrations import make
from tests.support.rollbacks import without
from tests.support.sources import split_as_advised, write
from tests.support.sql import applied, column, execute

PAGES = IntegerField(null=True)
ADD_TOTAL = migrations.AddField("Book", "total", IntegerField(null=True))
REMOVE_PAGES = migrations.RemoveField("Book", "pages")
ADD_TOTAL_SQL = "ALTER TABLE shop_book ADD COLUMN total integer"
DROP_PAGES_SQL = "ALTER TABLE shop_book DROP COLUMN pages"
UNIQUE_TITLE_SQL = "CREATE UNIQUE INDEX one_title ON shop_book (title)"


def read_help(output: str, code: str) -> str:
    """Return the help of the only error in the output, without its notes."""
    [error] = find_diagnostics(output, "error")
    assert error.startswith(f"error[{code}]")
    return error.partition("help: ")[2].partition("note: ")[0]


def load_model(name: str = "Book") -> Any:
    """Return a model as the release with the current migration files has it."""
    loader = MigrationLoader(None, ignore_no_migrations=True)
    return loader.project_state().apps.get_model("shop", name)


def deploy_while_both_write(
    old: Any, old_values: dict[str, Any], new: Any, new_values: dict[str, Any]
) -> None:
    """Deploy a table that has the books "a" to "d".

    During the rollout, the old release gives its values to "a" and deletes "c", and the
    new one gives its own to "b" and deletes "d". Each also inserts a book.
    """
    assert "no errors" in run("check_migrations")
    migrate("--pre-deploy")
    for model, values, updated, deleted, inserted in [
        (old, old_values, "a", "c", "old"),
        (new, new_values, "b", "d", "new"),
    ]:
        model.objects.filter(title=updated).update(**values)
        model.objects.filter(title=deleted).delete()
        model.objects.create(title=inserted)
    migrate()
    assert sorted(column("title")) == ["a", "b", "new", "old"]


def insert_four_books() -> None:
    for pages, title in enumerate("abcd", start=1):
        execute(f"INSERT INTO shop_book (title, pages) VALUES ('{title}', {pages})")


# Changes to models.py.


def deploy_models(books: Books, extra: dict[str, Any]) -> ProjectState:
    """Deploy Book(title, pages) and any extra fields, with four books."""
    models = changed(
        ProjectState(), {"Book.title": char(), "Book.pages": PAGES, **extra}
    )
    make(books.project, models)
    migrate()
    insert_four_books()
    return models


def read_refusal(books: Books, models: ProjectState, code: str) -> str:
    with pytest.raises(CommandError) as error:
        make(books.project, models)
    return read_help(str(error.value), code)


def multiply_pages(factor: int) -> Any:
    return GeneratedField(
        expression=Coalesce("pages", 0) * factor, output_field=PAGES, db_persist=True
    )


@pytest.mark.parametrize(
    ("code", "change", "advice", "fix", "name", "new_values", "expected"),
    [
        pytest.param(
            "rename-field",
            {"Book.pages": None, "Book.page_count": PAGES},
            'db_column="pages"',
            {"Book.page_count": IntegerField(null=True, db_column="pages")},
            "pages",
            {"page_count": 20},
            [10, 20, None, None],
            id="rename-field",
        ),
        pytest.param(
            "rename-column",
            {"Book.pages": IntegerField(null=True, db_column="total")},
            'Set db_column="pages" on pages',
            {"Book.pages": IntegerField(null=True, db_column="pages")},
            "pages",
            {"pages": 20},
            [10, 20, None, None],
            id="rename-column",
        ),
        pytest.param(
            "rename-table",
            {"Book": {"db_table": "volume"}},
            'Keep db_table = "shop_book"',
            {"Book": {"db_table": "shop_book"}},
            "pages",
            {"pages": 20},
            [10, 20, None, None],
            id="rename-table",
        ),
        pytest.param(
            "alter-type",
            {"Book.pages": char(null=True)},
            'adding db_column="pages_char"',
            {"Book.pages": char(null=True, db_column="pages_char")},
            "pages_char",
            {"pages": "20"},
            ["10", "20", None, None],
            id="alter-type",
        ),
        pytest.param(
            "primary-key",
            {"Book.id": None, "Book.title": char(primary_key=True)},
            "Keep the current primary key and give the other field unique=True",
            {"Book.title": char(unique=True)},
            "pages",
            {"pages": 20},
            [10, 20, None, None],
            id="primary-key",
        ),
        pytest.param(
            "add-unique-field",
            {"Book.code": IntegerField(unique=True, default=0)},
            "Give code null=True and no default",
            {"Book.code": IntegerField(unique=True, null=True)},
            "code",
            {"code": 7},
            [None, 7, None, None],
            id="add-unique-field",
        ),
    ],
)
def test_field_or_option_is_edited(
    books: Books,
    *,
    code: str,
    change: dict[str, Any],
    advice: str,
    fix: dict[str, Any],
    name: str,
    new_values: dict[str, Any],
    expected: list[object],
) -> None:
    """``change`` is refused with ``code``, and ``fix`` follows its ``advice``.

    The old release sets the pages of "a" to 10, and the new one gives ``new_values`` to
    "b". The column ``name`` ends up with the ``expected`` values.
    """
    models = changed(deploy_models(books, {}), change)
    old = load_model()

    assert advice in read_refusal(books, models, code)
    make(books.project, changed(models, fix))

    deploy_while_both_write(old, {"pages": 10}, load_model(), new_values)
    assert column(name) == expected


def test_renamed_model_keeps_its_table(books: Books) -> None:
    rename = {"Book": None, "Volume.title": char(), "Volume.pages": PAGES}
    models = changed(deploy_models(books, {}), rename)
    old = load_model()

    assert 'db_table = "shop_book"' in read_refusal(books, models, "rename-model")
    make(books.project, changed(models, {"Volume": {"db_table": "shop_book"}}))

    deploy_while_both_write(old, {"pages": 10}, load_model("Volume"), {"pages": 20})
    assert column("pages") == [10, 20, None, None]


def test_generated_field_gets_another_name(books: Books) -> None:
    models = deploy_models(books, {"Book.words": multiply_pages(2)})
    old = load_model()

    edited = changed(models, {"Book.words": multiply_pages(3)})
    advice = read_refusal(books, edited, "alter-generated")
    assert "remove words and add the changed field under another name" in advice
    fix = {"Book.words": None, "Book.word_count": multiply_pages(3)}
    make(books.project, changed(models, fix))

    deploy_while_both_write(old, {"pages": 10}, load_model(), {"pages": 20})
    assert column("word_count") == [30, 60, 0, 0]


def test_books_are_ordered_by_a_field_with_a_default(books: Books) -> None:
    shelf = {"Shelf.size": PAGES, "Book.shelf": refer("shop.Shelf", null=True)}
    models = deploy_models(books, shelf)
    old = load_model()

    ordered = changed(models, {"Book": {"order_with_respect_to": "shelf"}})
    advice = read_refusal(books, ordered, "alter-order")
    assert "order by an IntegerField with a default" in advice
    fix = {"Book.place": IntegerField(default=0), "Book": {"ordering": ["place"]}}
    make(books.project, changed(models, fix))

    deploy_while_both_write(old, {"pages": 10}, load_model(), {"place": 2})
    assert column("place") == [0, 2, 0, 0]


def test_key_with_another_target_becomes_a_new_field(books: Books) -> None:
    """This is the recipe's first release. ``tests/docs`` deploys all three."""
    places = {"Shelf.size": PAGES, "Room.area": char()}
    models = deploy_models(
        books, {**places, "Book.place": refer("shop.Shelf", null=True)}
    )
    execute("INSERT INTO shop_shelf (id) VALUES (1)")
    execute("INSERT INTO shop_room (id, area) VALUES (2, 'East')")
    old = load_model()

    edited = changed(models, {"Book.place": refer("shop.Room", null=True)})
    assert "Add a new field instead" in read_refusal(books, edited, "alter-target")
    make(books.project, changed(models, {"Book.room": refer("shop.Room", null=True)}))

    deploy_while_both_write(old, {"place": 1}, load_model(), {"place": 1, "room": 2})
    assert column("place_id") == [1, 1, None, None]
    assert column("room_id") == [None, 2, None, None]


# Changes to migration files.


@pytest.fixture
def old(books: Books) -> Any:
    """Deploy Book(title, pages) with four books, and return the old release's model."""
    books.deploy(pages=PAGES, options={"db_table": "shop_book"})
    insert_four_books()
    return load_model()


def test_model_that_takes_over_a_table_is_renamed_first(books: Books, old: Any) -> None:
    state = MigrationLoader(None, ignore_no_migrations=True).project_state()
    fields = list(state.models["shop", "book"].fields.items())
    options = {"db_table": "shop_book"}
    books.add(migrations.CreateModel("Volume", [*fields, ("total", PAGES)], options))
    books.add(migrations.DeleteModel("Book"))

    advice = read_help(refusal(), "existing-table")
    assert "delete any undeployed migrations that add and remove it" in advice
    assert "Run makemigrations for the rename alone, then again" in advice
    books.delete("0002_step", "0003_step")
    rename = {"Book": None, **{f"Volume.{name}": field for name, field in fields}}
    models = changed(state, {**rename, "Volume": options})
    make(books.project, models)
    make(books.project, changed(models, {"Volume.total": PAGES}))

    deploy_while_both_write(old, {"pages": 10}, load_model("Volume"), {"total": 20})
    assert column("pages") == [10, 2, None, None]
    assert column("total") == [None, 20, None, None]


def test_column_that_sql_renames_keeps_its_name(books: Books, old: Any) -> None:
    state = MigrationLoader(None, ignore_no_migrations=True).project_state()
    sql = "ALTER TABLE shop_book RENAME COLUMN pages TO total"
    rename = migrations.RenameField("Book", "pages", "total")
    books.add(migrations.RunSQL(sql, "", [rename]))

    assert "set db_column or db_table to the old" in read_help(
        refusal(), "rename-by-sql"
    )
    books.delete("0002_step")
    total = IntegerField(null=True, db_column="pages")
    make(books.project, changed(state, {"Book.pages": None, "Book.total": total}))

    deploy_while_both_write(old, {"pages": 10}, load_model(), {"total": 20})
    assert column("pages") == [10, 20, None, None]


def test_sql_that_adds_and_drops_is_split(books: Books, old: Any) -> None:
    sql = [ADD_TOTAL_SQL, DROP_PAGES_SQL]
    books.add(migrations.RunSQL(sql, "", [ADD_TOTAL, REMOVE_PAGES]))

    advice = read_help(refusal(), "adds-and-drops")
    assert "File 1, with stage = Stage.PRE_DEPLOY: add shop.book.total" in advice
    assert "File 2, with stage = Stage.POST_DEPLOY: drop shop_book.pages" in advice
    add = migrations.RunSQL(ADD_TOTAL_SQL, "", [ADD_TOTAL])
    drop = migrations.RunSQL(DROP_PAGES_SQL, "", [REMOVE_PAGES])
    books.correct(add, stage=Stage.PRE_DEPLOY)
    books.add(drop, stage=Stage.POST_DEPLOY)

    deploy_while_both_write(old, {"pages": 10}, load_model(), {"total": 20})
    assert column("total") == [None, 20, None, None]
    assert "pages" not in books.column_names()


def test_mixed_migration_is_split(books: Books, old: Any) -> None:
    operations = [
        'migrations.RemoveField("Book", "pages")',
        'migrations.AddField("Book", "total", models.IntegerField(default=1))',
    ]
    write(books, 2, ", ".join(operations))

    split_as_advised(books, read_help(refusal(), "ambiguous-stage"), operations)

    deploy_while_both_write(old, {"pages": 10}, load_model(), {"total": 20})
    assert column("total") == [1, 20, 1, 1]
    assert "pages" not in books.column_names()


def test_removal_that_blocks_a_migration_is_deployed_first(
    books: Books, old: Any
) -> None:
    books.add(REMOVE_PAGES)
    view = migrations.RunSQL("CREATE VIEW numbers AS SELECT 1 AS number", "")
    books.add(view, stage=Stage.PRE_DEPLOY)

    advice = read_help(refusal(), "ambiguous-plan")
    assert "Deploy shop.0002_step in an earlier release" in advice
    with without(books, "shop.0003_step"):
        deploy_while_both_write(old, {"pages": 10}, load_model(), {"title": "b"})
    roll_out()

    assert applied() == ["0001", "0002", "0003"]
    assert "pages" not in books.column_names()
    execute("DROP VIEW numbers")


def test_unique_index_gets_its_own_sql(books: Books, old: Any) -> None:
    books.add(migrations.RunSQL([ADD_TOTAL_SQL, UNIQUE_TITLE_SQL], "", [ADD_TOTAL]))

    assert "its own RunSQL in a later migration" in read_help(
        refusal(), "unique-by-sql"
    )
    books.correct(migrations.RunSQL(ADD_TOTAL_SQL, "", [ADD_TOTAL]))
    books.add(migrations.RunSQL(UNIQUE_TITLE_SQL, ""))

    deploy_while_both_write(old, {"pages": 10}, load_model(), {"total": 20})
    assert column("total") == [None, 20, None, None]
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title) VALUES ('a')")


def test_removal_moves_to_a_post_deploy_migration(books: Books, old: Any) -> None:
    books.add(ADD_TOTAL, REMOVE_PAGES, stage=Stage.PRE_DEPLOY)

    advice = read_help(run("check_migrations", status=1), "wrong-stage")
    assert "Move the operation to a migration with stage = Stage.POST_DEPLOY" in advice
    books.correct(ADD_TOTAL, stage=Stage.PRE_DEPLOY)
    books.add(REMOVE_PAGES, stage=Stage.POST_DEPLOY)

    deploy_while_both_write(old, {"pages": 10}, load_model(), {"total": 20})
    assert column("total") == [None, 20, None, None]
    assert "pages" not in books.column_names()


def test_conversion_gets_its_removal(books: Books, old: Any) -> None:
    convert = ConvertFields("Book", {"total": F("pages")}, {"pages": F("total")})
    books.add(ADD_TOTAL, convert)

    advice = read_help(refusal(), "convert-fields")
    assert "add a RemoveField after the conversion" in advice
    books.correct(ADD_TOTAL, convert, REMOVE_PAGES)

    deploy_while_both_write(old, {"pages": 10}, load_model(), {"total": 20})
    assert column("total") == [10, 20, None, None]


def test_backfill_gets_a_migration_that_is_not_atomic(books: Books, old: Any) -> None:
    backfill = Backfill("Book", "total", 5)
    books.add(ADD_TOTAL)
    books.add(backfill)

    advice = read_help(refusal(), "atomic-backfill")
    assert 'in its own migration, and add "atomic = False"' in advice
    books.correct(backfill, atomic=False)

    deploy_while_both_write(old, {"pages": 10}, load_model(), {"total": 20})
    assert column("total") == [5, 20, 5, 5]


def test_backfilled_field_loses_its_default(books: Books, old: Any) -> None:
    backfill = Backfill("Book", "total", F("pages"))
    books.add(migrations.AddField("Book", "total", IntegerField(default=0)))
    books.add(backfill, atomic=False)

    assert "add it with null=True and no default" in read_help(
        refusal(), "empty-backfill"
    )
    books.delete("0002_step", "0003_step")
    books.add(ADD_TOTAL)
    books.add(backfill, atomic=False)

    deploy_while_both_write(old, {"pages": 10}, load_model(), {"total": 20})
    assert column("total") == [10, 20, None, None]


def test_required_field_gets_a_backfill(books: Books, old: Any) -> None:
    require = migrations.AlterField("Book", "total", IntegerField())
    books.add(ADD_TOTAL)
    books.add(require)

    advice = read_help(run("check_migrations", status=1), "nulls-not-filled")
    assert 'Backfill("Book", "total", value=...)' in advice
    books.correct(Backfill("Book", "total", value=5), atomic=False)
    books.add(require)

    deploy_while_both_write(old, {"pages": 10}, load_model(), {"total": 20})
    assert column("total") == [5, 20, 5, 5]


def test_misspelled_constraint_is_corrected(books: Books, old: Any) -> None:
    books.add(
        migrations.AddConstraint(
            "Book", UniqueConstraint(fields=["pages"], name="once")
        )
    )
    migrate()
    books.add(migrations.RemoveConstraint("Book", "ocne"))

    assert "Correct the name" in read_help(refusal(), "no-constraint")
    books.correct(migrations.RemoveConstraint("Book", "once"))

    deploy_while_both_write(old, {"pages": 10}, load_model(), {"pages": 10})
    assert column("pages") == [10, 10, None, None]


def test_field_that_reuses_a_name_is_kept_instead(books: Books, old: Any) -> None:
    state = MigrationLoader(None, ignore_no_migrations=True).project_state()
    books.add(REMOVE_PAGES)
    books.add(migrations.AddField("Book", "pages", BigIntegerField(null=True)))

    advice = read_help(refusal(), "replace-field")
    assert "delete the operations that remove the field or model and any" in advice
    books.delete("0002_step", "0003_step")
    make(books.project, changed(state, {"Book.pages": BigIntegerField(null=True)}))

    deploy_while_both_write(old, {"pages": 10}, load_model(), {"pages": 20})
    assert column("pages") == [10, 20, None, None]


def test_index_is_removed_before_its_field_loses_the_name(
    books: Books, old: Any
) -> None:
    index = Index(fields=["pages"], name="by_pages")
    books.add(migrations.AddIndex("Book", index))
    migrate()
    text = char(null=True, db_column="pages_char")
    conversion = [
        migrations.AlterField(
            "Book", "pages", IntegerField(null=True, db_column="pages")
        ),
        migrations.RenameField("Book", "pages", "before"),
        migrations.AddField("Book", "pages", text),
        ConvertFields(
            "Book",
            {"pages": Cast("before", char())},
            {"before": Cast("pages", IntegerField())},
        ),
        migrations.RemoveField("Book", "before"),
    ]
    books.add(*conversion)

    advice = read_help(refusal(), "lost-index")
    assert (
        "before the old field is renamed or removed, and add it again after" in advice
    )
    conversion.insert(1, migrations.RemoveIndex("Book", "by_pages"))
    conversion.insert(4, migrations.AddIndex("Book", index))
    books.correct(*conversion)

    deploy_while_both_write(old, {"pages": 10}, load_model(), {"pages": "20"})
    assert column("pages_char") == ["10", "20", None, None]


def test_field_gets_a_name_that_can_be_recorded(books: Books, old: Any) -> None:
    books.add(
        migrations.AddField("Book", "total", IntegerField(default=1, db_column="a\nb"))
    )

    assert "Choose another name" in read_help(refusal(), "unrecordable-name")
    books.correct(migrations.AddField("Book", "total", IntegerField(default=1)))

    deploy_while_both_write(old, {"pages": 10}, load_model(), {"total": 20})
    assert column("total") == [1, 20, 1, 1]
