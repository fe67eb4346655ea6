"""A rename that doesn't change the database doesn't affect a deployment.

These tests set ``db_table`` and ``db_column``, so their renames don't run any SQL.
"""

from typing import Any, NamedTuple
from uuid import uuid4

import pytest
from django.db import IntegrityError, migrations
from django.db.migrations.operations.base import Operation
from django.db.models import (
    CheckConstraint,
    F,
    Field,
    IntegerField,
    Q,
    TextField,
    UniqueConstraint,
    UUIDField,
    Value,
)

from syzygy import Stage
from syzygy.operations import Backfill, ConvertFields
from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import find_codes
from tests.support.rollbacks import old_release
from tests.support.sql import applied, column, execute

RENAME_BOOK_TO_TOME = migrations.RenameModel("Book", "Tome")
RENAME_SIZE_TO_WIDTH = migrations.RenameField("book", "size", "width")
RENAME_BOTH_IN_STATE = migrations.SeparateDatabaseAndState(
    state_operations=[RENAME_SIZE_TO_WIDTH, RENAME_BOOK_TO_TOME]
)


class Rename(NamedTuple):
    """The operations that rename ``book.size``, and the names that it ends up with."""

    operations: list[Operation]
    model: str
    name: str


each_rename_of_book_or_size = pytest.mark.parametrize(
    "rename",
    [
        pytest.param(Rename([], "book", "size"), id="nothing"),
        pytest.param(Rename([RENAME_BOOK_TO_TOME], "tome", "size"), id="model"),
        pytest.param(Rename([RENAME_SIZE_TO_WIDTH], "book", "width"), id="field"),
        pytest.param(
            Rename([RENAME_BOTH_IN_STATE], "tome", "width"), id="both-in-state"
        ),
    ],
)


def add_rename_migration(books: Books, rename: Rename) -> tuple[str, str]:
    """Write the rename, if there is one, and return the model's and field's names."""
    if rename.operations:
        books.add(*rename.operations)
    return rename.model, rename.name


def assert_check_migrations_and_pre_deploy_fail_with(code: str) -> None:
    assert set(find_codes(run("check_migrations", status=1), "error")) == {code}
    assert set(find_codes(refusal(), "error")) == {code}


def copy_size_to_title(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "book").objects.using(editor.connection.alias).update(
        title=F("size")
    )


def copy_n_to_size(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "book").objects.using(editor.connection.alias).update(
        size=F("n")
    )


@each_rename_of_book_or_size
def test_making_a_new_field_with_a_default_unique_is_rejected(
    books: Books, rename: Rename
) -> None:
    """Every row would get the same default, 0, which can't be unique. The result is the
    same whether ``rename`` renames Book, "size", both, or neither. The table and the
    column keep their names.
    """
    books.deploy(options={"db_table": "shop_book"}, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.add(
        migrations.AddField("book", "size", IntegerField(db_column="size", default=0))
    )
    model, name = add_rename_migration(books, rename)
    unique = IntegerField(db_column="size", default=0, unique=True)
    books.add(migrations.AlterField(model, name, unique))

    assert_check_migrations_and_pre_deploy_fail_with("add-unique-field")


@each_rename_of_book_or_size
def test_unique_constraint_on_a_new_field_with_a_default_is_rejected(
    books: Books, rename: Rename
) -> None:
    """Every row would get the same default, 0, which can't be unique. The result is the
    same whether ``rename`` renames Book, "size", both, or neither. The table and the
    column keep their names.
    """
    books.deploy(options={"db_table": "shop_book"}, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.add(
        migrations.AddField("book", "size", IntegerField(db_column="size", default=0))
    )
    model, name = add_rename_migration(books, rename)
    books.add(
        migrations.AddConstraint(model, UniqueConstraint(fields=[name], name="one"))
    )

    assert_check_migrations_and_pre_deploy_fail_with("shared-key")


@each_rename_of_book_or_size
def test_backfill_of_a_new_field_with_a_default_is_rejected(
    books: Books, rename: Rename
) -> None:
    """The default fills every row, so the backfill wouldn't find any NULLs.

    The result is the same whether ``rename`` renames Book, "size", both, or neither.
    The table and the column keep their names.
    """
    books.deploy(options={"db_table": "shop_book"}, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.add(
        migrations.AddField(
            "book", "size", IntegerField(db_column="size", null=True, default=0)
        )
    )
    model, name = add_rename_migration(books, rename)
    books.add(Backfill(model, name, F("n")), atomic=False)

    assert_check_migrations_and_pre_deploy_fail_with("empty-backfill")


@each_rename_of_book_or_size
def test_disallowing_null_in_a_new_field_without_a_backfill_is_rejected(
    books: Books, rename: Rename
) -> None:
    """Nothing fills in "size" for the existing rows, so NOT NULL would fail. The result
    is the same whether ``rename`` renames Book, "size", both, or neither. The table and
    the column keep their names.
    """
    books.deploy(options={"db_table": "shop_book"}, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.add(
        migrations.AddField("book", "size", IntegerField(db_column="size", null=True))
    )
    model, name = add_rename_migration(books, rename)
    books.add(migrations.AlterField(model, name, IntegerField(db_column="size")))

    assert_check_migrations_and_pre_deploy_fail_with("nulls-not-filled")


@each_rename_of_book_or_size
def test_db_default_that_hides_rows_from_a_backfill_is_rejected(
    books: Books, rename: Rename
) -> None:
    """The db_default would give the old release's new rows a 0, so the backfill, which
    looks for NULLs, would skip them. The result is the same whether ``rename`` renames
    Book, "size", both, or neither. The table and the column keep their names.
    """
    books.deploy(options={"db_table": "shop_book"}, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.add(
        migrations.AddField("book", "size", IntegerField(db_column="size", null=True))
    )
    books.add(Backfill("book", "size", F("n")), atomic=False)
    model, name = add_rename_migration(books, rename)
    books.add(
        migrations.AlterField(model, name, IntegerField(db_column="size", db_default=0))
    )

    assert_check_migrations_and_pre_deploy_fail_with("default-hides-rows")


@each_rename_of_book_or_size
def test_disallowing_null_and_allowing_it_again_is_rejected(
    books: Books, rename: Rename
) -> None:
    """NOT NULL has to wait until after the rollout, but the new release needs to write
    NULL during it. The result is the same whether ``rename`` renames Book, "size",
    both, or neither. The table and the column keep their names.
    """
    size = IntegerField(null=True, db_column="size")
    books.deploy(options={"db_table": "shop_book"}, size=size)
    books.insert(title="a", size=1)
    books.insert(title="b", size=2)
    books.add(
        migrations.AlterField("book", "size", IntegerField(db_column="size", default=0))
    )
    model, name = add_rename_migration(books, rename)
    books.add(
        migrations.AlterField(model, name, IntegerField(db_column="size", null=True))
    )

    assert_check_migrations_and_pre_deploy_fail_with("ambiguous-plan")


@each_rename_of_book_or_size
def test_disallowing_null_and_then_removing_the_field_is_rejected(
    books: Books, rename: Rename
) -> None:
    """NOT NULL has to wait until after the rollout, but the new release needs to write
    NULL during it. The result is the same whether ``rename`` renames Book, "size",
    both, or neither. The table and the column keep their names.
    """
    size = IntegerField(null=True, db_column="size")
    books.deploy(options={"db_table": "shop_book"}, size=size)
    books.insert(title="a", size=1)
    books.insert(title="b", size=2)
    books.add(
        migrations.AlterField("book", "size", IntegerField(db_column="size", default=0))
    )
    model, name = add_rename_migration(books, rename)
    books.add(migrations.RemoveField(model, name))

    assert_check_migrations_and_pre_deploy_fail_with("ambiguous-plan")


@each_rename_of_book_or_size
def test_copying_a_field_and_then_removing_it_is_rejected(
    books: Books, rename: Rename
) -> None:
    """The copy runs before the rollout, so the drop would lose whatever the old release
    writes to "size" afterward. The result is the same whether ``rename`` renames Book,
    "size", both, or neither. The table and the column keep their names.
    """
    size = IntegerField(null=True, db_column="size")
    books.deploy(options={"db_table": "shop_book"}, size=size)
    books.insert(title="a", size=1)
    books.insert(title="b", size=2)
    books.add(migrations.RunPython(copy_size_to_title), stage=Stage.PRE_DEPLOY)
    model, name = add_rename_migration(books, rename)
    books.add(migrations.RemoveField(model, name))

    assert_check_migrations_and_pre_deploy_fail_with("copy-then-drop")


def test_adding_a_removed_field_back_to_a_renamed_model_is_rejected(
    books: Books,
) -> None:
    size = IntegerField(null=True, db_column="size")
    books.deploy(options={"db_table": "shop_book"}, size=size)
    books.insert(title="a", size=1)
    books.insert(title="b", size=2)
    books.add(migrations.RemoveField("book", "size"))
    books.add(migrations.RenameModel("Book", "Tome"))
    books.add(
        migrations.AddField("tome", "size", IntegerField(db_column="size", null=True))
    )

    assert_check_migrations_and_pre_deploy_fail_with("replace-field")


@each_rename_of_book_or_size
@pytest.mark.parametrize(
    "altered",
    [TextField(db_column="size", null=True), IntegerField(null=True)],
    ids=["type", "column"],
)
def test_new_field_can_change_its_type_or_column(
    books: Books, rename: Rename, altered: Field
) -> None:
    """The result is the same whether ``rename`` renames Book, "size", both, or neither.
    The table and the column keep their names.
    """
    books.deploy(options={"db_table": "shop_book"}, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.add(
        migrations.AddField("book", "size", IntegerField(db_column="size", null=True))
    )
    model, name = add_rename_migration(books, rename)
    books.add(migrations.AlterField(model, name, altered))

    assert not find_codes(run("check_migrations"), "error", "warning")
    migrate("--pre-deploy")
    books.execute_in_both("INSERT INTO shop_book (title, n) VALUES ('c', 3)")
    migrate()

    books.assert_same_as_django()


@each_rename_of_book_or_size
@pytest.mark.parametrize(
    "required",
    [IntegerField(db_column="size"), IntegerField(db_column="size", default=5)],
    ids=["no-default", "default"],
)
def test_new_field_can_disallow_null_after_a_backfill(
    books: Books, rename: Rename, required: Field
) -> None:
    """The result is the same whether ``rename`` renames Book, "size", both, or neither.
    The table and the column keep their names.
    """
    books.deploy(options={"db_table": "shop_book"}, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.add(
        migrations.AddField("book", "size", IntegerField(db_column="size", null=True))
    )
    books.add(Backfill("book", "size", F("n")), atomic=False)
    model, name = add_rename_migration(books, rename)
    books.add(migrations.AlterField(model, name, required))

    assert not find_codes(run("check_migrations"), "error", "warning")
    migrate("--pre-deploy")
    books.execute_in_both("INSERT INTO shop_book (title, n) VALUES ('c', 3)")
    migrate()

    books.assert_same_as_django()


@each_rename_of_book_or_size
def test_check_constraint_on_a_new_field_is_added_before_the_rollout(
    books: Books, rename: Rename
) -> None:
    """The result is the same whether ``rename`` renames Book, "size", both, or neither.
    The table and the column keep their names.
    """
    books.deploy(options={"db_table": "shop_book"}, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.add(
        migrations.AddField("book", "size", IntegerField(db_column="size", null=True))
    )
    model, name = add_rename_migration(books, rename)
    positive = CheckConstraint(condition=Q((f"{name}__gt", 0)), name="positive")
    books.add(migrations.AddConstraint(model, positive))

    migrate("--pre-deploy")

    execute("INSERT INTO shop_book (title) VALUES ('old')")
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title, size) VALUES ('new', 0)")


@each_rename_of_book_or_size
def test_extending_unique_together_with_a_nullable_field_is_rejected(
    books: Books, rename: Rename
) -> None:
    """The old release leaves the new column NULL, so it could insert duplicates.

    The result is the same whether ``rename`` renames Book, "size", both, or neither.
    The table and the column keep their names.
    """
    options = {"db_table": "shop_book", "unique_together": {("title", "n")}}
    books.deploy(options=options, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.add(
        migrations.AddField("book", "size", IntegerField(db_column="size", null=True))
    )
    model, name = add_rename_migration(books, rename)
    books.add(migrations.AlterUniqueTogether(model, {("title", "n", name)}))

    assert_check_migrations_and_pre_deploy_fail_with("constraint-gap")


@each_rename_of_book_or_size
def test_rows_that_a_data_migration_missed_are_reported(
    books: Books, rename: Rename
) -> None:
    """The ``RunPython`` copies "n" to "size" before the rollout, so it misses the book
    that the old release inserts later. The result is the same whether ``rename``
    renames Book, "size", both, or neither. The table and the column keep their names.
    """
    books.deploy(options={"db_table": "shop_book"}, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.add(
        migrations.AddField("book", "size", IntegerField(db_column="size", default=0))
    )
    books.add(migrations.RunPython(copy_n_to_size), stage=Stage.PRE_DEPLOY)
    add_rename_migration(books, rename)

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, n) VALUES ('c', 3)")
    output = migrate()

    assert find_codes(output, "warning") == ["missed-rows"]


@each_rename_of_book_or_size
def test_unique_together_is_enforced_while_a_rename_is_postponed(
    books: Books, rename: Rename
) -> None:
    """The result is the same whether ``rename`` renames Book, "size", both, or neither.
    The table and the column keep their names.
    """
    options = {"db_table": "shop_book", "unique_together": {("title", "size")}}
    size = IntegerField(null=True, db_column="size")
    books.deploy(options=options, size=size)
    books.insert(title="a", size=1)
    books.insert(title="b", size=2)
    books.add(
        migrations.AlterField("book", "size", IntegerField(db_column="size", default=0))
    )
    model, name = add_rename_migration(books, rename)
    books.add(migrations.AlterUniqueTogether(model, {("title", name), ("id", "title")}))

    migrate("--pre-deploy")
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title, size) VALUES ('a', 1)")

    migrate()
    books.assert_same_as_django()


@each_rename_of_book_or_size
def test_field_can_be_omitted_while_its_rename_and_removal_are_postponed(
    books: Books, rename: Rename
) -> None:
    """The backfill matches no rows. It's only there to postpone the rename.

    The result is the same whether ``rename`` renames Book, "size", both, or neither.
    The table and the column keep their names.
    """
    books.deploy(options={"db_table": "shop_book"}, size=IntegerField(db_column="size"))
    books.insert(title="a", size=1)
    books.add(Backfill("book", "title", Value("x"), where=Q(id=0)), atomic=False)
    model, name = add_rename_migration(books, rename)
    books.add(migrations.RemoveField(model, name))

    migrate("--pre-deploy")
    assert applied() == ["0001"]

    execute("INSERT INTO shop_book (title) VALUES ('b')")
    migrate()
    assert column("title") == ["a", "b"]


@each_rename_of_book_or_size
def test_temporary_default_is_dropped_by_a_rollback(
    books: Books, rename: Rename
) -> None:
    """The column has a temporary database default of 7 during the rollout. After a
    rollback and a second deployment, the schema has to match Django's. The result is
    the same whether ``rename`` renames Book, "size", both, or neither. The table and
    the column keep their names.
    """
    books.deploy(options={"db_table": "shop_book"}, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.add(
        migrations.AddField("book", "size", IntegerField(db_column="size", default=7))
    )
    add_rename_migration(books, rename)

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('c')")
    assert column("size") == [7, 7, 7]

    migrate("--rollback-to", old_release())
    assert applied() == ["0001"]

    roll_out()
    books.execute_in_both("DELETE FROM shop_book WHERE title = 'c'")
    books.assert_same_as_django()


@each_rename_of_book_or_size
def test_unique_field_is_backfilled_before_the_next_migration(
    books: Books, rename: Rename
) -> None:
    """The UPDATE would zero ``n`` in any row that didn't have its UUID yet.

    The result is the same whether ``rename`` renames Book, "size", both, or neither.
    The table and the column keep their names.
    """
    books.deploy(options={"db_table": "shop_book"}, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    field = UUIDField(db_column="size", default=uuid4, unique=True)
    books.add(migrations.AddField("book", "size", field), *rename.operations)
    books.add(migrations.RunSQL("UPDATE shop_book SET n = 0 WHERE size IS NULL"))

    migrate()

    assert column("n") == [1, 2]


def test_old_field_that_takes_the_name_of_a_new_field_is_still_old(
    books: Books,
) -> None:
    """The ``width`` that's removed is the old ``size``, so the drop is postponed."""
    size = IntegerField(null=True, db_column="size")
    books.deploy(options={"db_table": "shop_book"}, size=size)
    books.insert(title="a", size=1)
    books.insert(title="b", size=2)
    books.add(migrations.AddField("book", "width", IntegerField(null=True)))
    books.add(
        migrations.RenameField("book", "width", "depth"),
        migrations.RenameField("book", "size", "width"),
    )
    books.add(migrations.RemoveField("book", "width"))

    migrate("--pre-deploy")
    assert column("size") == [1, 2]

    migrate()
    books.assert_same_as_django()


@pytest.mark.parametrize(
    ("rename", "model", "name", "model_renames"),
    [
        pytest.param(
            RENAME_BOOK_TO_TOME, "tome", "size", [RENAME_BOOK_TO_TOME], id="model"
        ),
        pytest.param(RENAME_SIZE_TO_WIDTH, "book", "width", [], id="field"),
        pytest.param(
            RENAME_BOTH_IN_STATE,
            "tome",
            "width",
            [RENAME_BOOK_TO_TOME],
            id="both-in-state",
        ),
    ],
)
def test_rename_between_a_new_field_and_its_conversion_is_refused(
    books: Books,
    rename: Operation,
    model: str,
    name: str,
    model_renames: list[Operation],
) -> None:
    """``model`` and ``name`` are what ``book.size`` is called after the rename."""
    books.deploy(options={"db_table": "shop_book"}, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    size = IntegerField(db_column="size", null=True)
    conversion = ConvertFields(model, {name: F("n")}, {"n": F(name)})
    books.add(migrations.AddField("book", "size", size), name="add")
    books.add(rename, name="rename")
    books.add(conversion, migrations.RemoveField(model, "n"), name="convert")

    error = refusal()  # From migrate --pre-deploy.
    assert "convert-fields" in find_codes(error, "error")
    assert "under its final name, and only after any model rename" in error

    # Follow that advice.
    books.delete("0002_add", "0003_rename", "0004_convert")
    books.add(*model_renames)
    books.add(migrations.AddField(model, name, size))
    books.add(conversion, migrations.RemoveField(model, "n"))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, size) VALUES ('c', 3)")
    migrate("--rollback-to", old_release())
    execute("INSERT INTO shop_book (title, n) VALUES ('d', 4)")

    assert column("n") == [1, 2, 3, 4]


def test_unique_field_that_is_renamed_in_the_state_is_backfilled(books: Books) -> None:
    """The UPDATE would zero ``n`` in any row that didn't have its UUID yet."""
    books.deploy(options={"db_table": "shop_book"}, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    field = UUIDField(db_column="size", default=uuid4, unique=True)
    books.add(
        migrations.AddField("book", "size", field),
        migrations.SeparateDatabaseAndState(state_operations=[RENAME_SIZE_TO_WIDTH]),
    )
    books.add(migrations.RunSQL("UPDATE shop_book SET n = 0 WHERE size IS NULL"))

    migrate()

    assert column("n") == [1, 2]
