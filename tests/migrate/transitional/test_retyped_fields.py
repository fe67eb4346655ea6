"""Conversions that makemigrations writes, combined with other changes to the field.

The new field takes over the old field's name, so names can't tell the two apart.
"""

import re
import sys
from typing import Any
from unittest.mock import patch
from uuid import uuid4

import pytest
from django.core.management import CommandError
from django.db import IntegrityError, connection, migrations
from django.db.models import (
    CASCADE,
    BigAutoField,
    BigIntegerField,
    BinaryField,
    BooleanField,
    Case,
    F,
    Field,
    FloatField,
    ForeignKey,
    IntegerField,
    TextField,
    UUIDField,
    Value,
    When,
)

from syzygy.operations import Backfill, ConvertFields
from tests.settings import VENDOR
from tests.support.books import Books, migrate_with_django
from tests.support.casts import change_type
from tests.support.commands import migrate, refusal, roll_out
from tests.support.fields import char, money
from tests.support.interference import before
from tests.support.marks import both_pipelines, only_mysql, only_postgresql
from tests.support.rollbacks import old_release, without
from tests.support.schema import schema
from tests.support.sql import (
    column,
    execute,
    find_sync_triggers,
    query,
    run_advised_sql,
)


def delete_migrations(books: Books, *numbers: str) -> None:
    """Delete the migrations with these numbers, such as "0002"."""
    for number in numbers:
        [path] = books.project.path("shop", "").parent.glob(f"{number}_*.py")
        path.unlink()
        books.project.forget("shop", path.stem)


@pytest.mark.parametrize(
    "field", [FloatField(null=True), money(8, 2, default=1)], ids=["float", "decimal"]
)
def test_added_field_keeps_its_default_through_a_conversion(
    books: Books, field: Field
) -> None:
    """Book.a is added with the default 3, then converted to ``field`` in column b.

    The existing rows must keep the 3, not get the final field's NULL or 1.
    """
    books.deploy()
    books.insert(title="x")
    books.insert(title="y")
    books.add(migrations.AddField("book", "a", IntegerField(default=3)))
    # Change the type of the field "a". makemigrations writes the conversion.
    change_type(field, db_column="b")

    migrate()

    assert column("b") == [3, 3]
    books.assert_same_as_django()


@both_pipelines
def test_later_conversion_leaves_the_added_field_alone(
    books: Books, first_step: list[str]
) -> None:
    """The command's target is 0002, the AddField, so the conversion doesn't run."""
    books.deploy()
    books.insert(title="x")
    books.insert(title="y")
    books.add(migrations.AddField("book", "a", IntegerField(default=3)))
    # Change the type of the field "a". makemigrations writes the conversion.
    change_type(FloatField(null=True), db_column="b")

    migrate(*first_step, "shop", "0002")

    assert column("a") == [3, 3]


def test_rows_of_the_old_release_get_distinct_values_before_a_conversion(
    books: Books,
) -> None:
    """Row y is inserted without a value, and must get one before a is copied to b."""
    books.deploy()
    books.insert(title="x")
    books.add(migrations.AddField("book", "a", char(40, unique=True, default=uuid4)))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('y')")
    conversion = ConvertFields("book", {"a": F("old")}, {"old": F("a")})
    books.add(
        migrations.AlterField(
            "book", "a", char(40, unique=True, default=uuid4, db_column="a")
        ),
        migrations.RenameField("book", "a", "old"),
        migrations.AddField("book", "a", TextField(null=True, db_column="b")),
        conversion,
        migrations.RemoveField("book", "old"),
    )
    migrate()

    assert all(column("b"))


def test_pending_conversion_is_ignored_when_unapplying_an_earlier_one(
    books: Books,
) -> None:
    """0002 converts cents to euros. 0003 converts the field again, but never runs."""
    books.deploy(a=IntegerField())
    books.insert(title="x", a=500)
    before = schema()
    books.add(
        migrations.AlterField("book", "a", IntegerField(db_column="a")),
        migrations.RenameField("book", "a", "a_before"),
        migrations.AddField("book", "a", BigIntegerField(db_column="euros")),
        ConvertFields("book", {"a": F("a_before") / 100}, {"a_before": F("a") * 100}),
        migrations.RemoveField("book", "a_before"),
    )
    migrate()
    # Change the type of the field "a". makemigrations writes the conversion.
    change_type(char(), db_column="b")

    migrate("shop", "0001")

    assert column("a") == [500]
    assert schema() == before


def test_pending_conversion_is_ignored_in_a_two_stage_rollback(books: Books) -> None:
    """0002 converts cents to euros. 0003 converts the field again, but never runs."""
    books.deploy(a=IntegerField())
    books.insert(title="x", a=500)
    before = schema()
    books.add(
        migrations.AlterField("book", "a", IntegerField(db_column="a")),
        migrations.RenameField("book", "a", "a_before"),
        migrations.AddField("book", "a", BigIntegerField(db_column="euros")),
        ConvertFields("book", {"a": F("a_before") / 100}, {"a_before": F("a") * 100}),
        migrations.RemoveField("book", "a_before"),
    )
    migrate()
    # Change the type of the field "a". makemigrations writes the conversion.
    change_type(char(), db_column="b")

    migrate("--pre-deploy", "shop", "0001")
    execute("INSERT INTO shop_book (title, euros) VALUES ('y', 7)")
    migrate("shop", "0001")

    assert column("a") == [500, 700]
    assert schema() == before


def test_adding_and_converting_a_field_is_fixed_by_regenerating_the_migrations(
    books: Books,
) -> None:
    books.deploy()
    books.insert(title="x")
    books.insert(title="y")
    books.add(migrations.AddField("book", "a", IntegerField(default=3)))
    # Change the type of the field "a". makemigrations writes the conversion.
    change_type(FloatField(default=3), db_column="b")

    assert "The column a is added in the same deployment," in refusal()

    # On their own database, the developer replaces both migrations with one AddField.
    migrate()
    migrate("shop", "0001")
    delete_migrations(books, "0002", "0003")
    change_type(FloatField(default=3), db_column="b")

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('z')")
    migrate()
    assert column("b") == [3, 3, 3]


def test_adding_and_converting_a_field_is_fixed_by_deploying_twice(
    books: Books,
) -> None:
    books.deploy()
    books.insert(title="x")
    books.insert(title="y")
    books.add(migrations.AddField("book", "a", IntegerField(default=3)))
    # Change the type of the field "a". makemigrations writes the conversion.
    change_type(FloatField(default=3), db_column="b")

    assert "The column a is added in the same deployment," in refusal()

    # Deploy the AddField on its own first.
    migrate("--pre-deploy", "shop", "0002")
    migrate("shop", "0002")

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, a) VALUES ('z', 3)")
    migrate()
    assert column("b") == [3, 3, 3]


def test_new_field_needs_a_default_of_its_final_type(books: Books) -> None:
    """The old release omits the column, but its only default was a one-off integer."""
    books.deploy()
    books.insert(title="x")
    books.add(
        migrations.AddField(
            "book", "a", IntegerField(default=3), preserve_default=False
        )
    )
    books.add(migrations.AlterField("book", "a", money(8, 2)))

    assert "Give a a default, both in this AlterField and in" in refusal()

    books.correct(migrations.AlterField("book", "a", money(8, 2, default=3)))
    migrate("--pre-deploy")
    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('y')")
    migrate()
    books.assert_same_as_django()


def test_new_field_gets_its_final_column_before_it_loses_its_default(
    books: Books,
) -> None:
    """One AlterField renames the column to b and drops its db_default.

    The new release needs the rename before the rollout, but the old one needs the
    default until after it. That's refused until they're separate migrations.
    """
    books.deploy()
    books.insert(title="x")
    books.add(migrations.AddField("book", "a", IntegerField(db_default=3)))
    final = migrations.AlterField("book", "a", IntegerField(db_column="b"))
    books.add(final)
    assert "Add a copy of this AlterField" in refusal()

    books.correct(
        migrations.AlterField("book", "a", IntegerField(db_column="b", db_default=3))
    )
    books.add(final)
    migrate("--pre-deploy")
    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('old')")
    execute("UPDATE shop_book SET b = b")  # The new release finds its column.
    migrate()
    books.assert_same_as_django()


def test_new_field_gets_its_final_type_before_it_is_backfilled(books: Books) -> None:
    """The last migration makes Book.a both a float and required.

    It has to wait for the backfill, but the new release writes floats before that.
    """
    books.deploy()
    books.insert(title="x")
    books.add(migrations.AddField("book", "a", IntegerField(null=True)))
    books.add(Backfill("book", "a", value=3), atomic=False)
    books.add(migrations.AlterField("book", "a", FloatField()))
    assert "Add a copy of this AlterField" in refusal()

    # As advised, change the type before the last two migrations.
    delete_migrations(books, "0004", "0003")
    books.add(migrations.AlterField("book", "a", FloatField(null=True)))
    books.add(Backfill("book", "a", value=3), atomic=False)
    books.add(migrations.AlterField("book", "a", FloatField()))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old')")
    execute("INSERT INTO shop_book (title, a) VALUES ('new', 0.5)")
    migrate()
    assert column("a") == [3, 3, 0.5]


def test_new_field_with_a_default_gets_its_final_type_at_once(books: Books) -> None:
    books.deploy()
    books.insert(title="x")
    books.add(migrations.AddField("book", "a", IntegerField(db_default=3)))
    books.add(migrations.AlterField("book", "a", FloatField(default=3)))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old')")
    execute("INSERT INTO shop_book (title, a) VALUES ('new', 0.5)")
    migrate()

    assert column("a") == [3, 3, 0.5]


@pytest.mark.skipif(connection.vendor != "sqlite", reason="Only SQLite copies tables.")
def test_index_of_a_renamed_column_is_dropped_for_a_rollback(books: Books) -> None:
    """The rollback fails on an index, and succeeds once that's dropped by hand."""
    books.deploy()
    books.insert(title="x")
    before = schema()
    added = IntegerField(default=3, db_column="b")
    books.add(migrations.AddField("book", "a", added, preserve_default=False))
    books.add(migrations.AlterField("book", "a", IntegerField(db_index=True)))

    roll_out()
    with pytest.raises(CommandError, match="error in index") as error:
        migrate("--rollback-to", old_release())

    [index] = re.findall(r"error in index (\w+)", str(error.value))
    execute(f"DROP INDEX {index}")
    migrate("--rollback-to", old_release())
    assert schema() == before


@pytest.mark.parametrize("by_release", [False, True])
@pytest.mark.parametrize(
    "options",
    [{}, {"unique": True}, {"unique": True, "default": 1}, {"db_index": True}],
    ids=str,
)
def test_plain_migrate_unapplies_the_conversion_of_a_required_field(
    books: Books, options: dict[str, Any], by_release: bool
) -> None:
    """Convert a required integer to a nullable decimal, and go back in one command.

    The old column must return with its values, and with the constraints in ``options``.
    """
    books.deploy(a=IntegerField(**options))
    books.insert(title="x", a=7)
    books.insert(title="y", a=8)
    before = schema()
    # Change the type of the field "a". makemigrations writes the conversion.
    change_type(money(8, 2, null=True, unique="unique" in options), db_column="b")

    migrate()
    target = ["--rollback-to", old_release()] if by_release else ["shop", "0001"]
    migrate(*target)

    assert column("a") == [7, 8]
    assert schema() == before


@both_pipelines
def test_converted_field_that_was_removed_returns_with_its_default(
    books: Books, first_step: list[str]
) -> None:
    """The rollback restores the removed field as "5", then converts that back."""
    books.deploy(a=IntegerField())
    books.insert(title="x", a=7)
    before = schema()
    # Change the type of the field "a". makemigrations writes the conversion.
    change_type(char(default="5"), db_column="b")
    removal = migrations.RemoveField("book", "a")
    books.project.add("shop", "0003_step", [removal])

    roll_out()
    if first_step:
        migrate(*first_step, "--rollback-to", old_release())
    migrate("--rollback-to", old_release())

    assert column("a") == [5]
    assert schema() == before


def test_placeholder_that_the_old_field_rejects_is_corrected_as_advised(
    books: Books,
) -> None:
    """The rollback restores the removed column b as NULL, which a can't store."""
    books.deploy(a=IntegerField())
    books.insert(title="x", a=7)
    before = schema()
    # Change the type of the field "a". makemigrations writes the conversion.
    change_type(FloatField(null=True), db_column="b")
    books.project.add("shop", "0003_step", [migrations.RemoveField("book", "a")])

    roll_out()
    with pytest.raises(CommandError, match="set b to a value that the old field"):
        migrate("--pre-deploy", "--rollback-to", old_release())

    execute("UPDATE shop_book SET b = 1")
    migrate("--pre-deploy", "--rollback-to", old_release())
    migrate("--rollback-to", old_release())
    assert column("a") == [1]
    assert schema() == before


def test_plain_rollback_does_not_convert_the_empty_text_of_a_removed_field(
    books: Books,
) -> None:
    """The removed text would be restored as "", so a gets its own default instead."""
    books.deploy(a=IntegerField(default=2))
    books.insert(title="x", a=7)
    before = schema()
    # Change the type of the field "a". makemigrations writes the conversion.
    change_type(TextField(blank=True), db_column="b")
    books.project.add("shop", "0003_step", [migrations.RemoveField("book", "a")])

    migrate()
    migrate("shop", "0001")

    assert column("a") == [2]
    assert schema() == before


def test_stale_values_of_a_rolled_back_release_are_replaced_as_advised(
    books: Books,
) -> None:
    """A rollback without the migration file leaves column b behind, unsynced.

    The old release then changes a, so b is out of date when the release is redeployed.
    """
    books.deploy(a=IntegerField(null=True))
    books.insert(title="x", a=5)
    books.insert(title="y", a=7)
    books.insert(title="z", a=9)
    # Change the type of the field "a". makemigrations writes the conversion.
    change_type(char(null=True), db_column="b")

    migrate("--pre-deploy")
    [path] = books.project.path("shop", "").parent.glob("0002_*.py")
    source = path.read_text()
    path.unlink()
    migrate("--rollback-to", old_release())
    execute("UPDATE shop_book SET a = 42 WHERE a = 5")
    execute("UPDATE shop_book SET a = NULL WHERE a = 9")
    books.project.write("shop", path.stem, source)
    with pytest.raises(CommandError, match="rolled back earlier") as error:
        migrate("--pre-deploy")

    run_advised_sql(str(error.value))
    assert column("a") == [42, 7, None]

    # The UPDATE skips the NULL, which a failed rollback could also have left.
    assert "If the old release wrote those NULLs, update b" in refusal()
    execute("UPDATE shop_book SET b = NULL WHERE a IS NULL")
    roll_out()
    assert column("b") == ["42", "7", None]


def test_stale_value_that_the_old_release_erased_is_replaced_as_advised(
    books: Books,
) -> None:
    """Only a NULL differs, just as it would if a rollback had failed to refill a."""
    books.deploy("'x', 5", "'y', 7", a=IntegerField(null=True))
    books.add(migrations.AddField("Book", "b", IntegerField(null=True)))
    books.add(
        ConvertFields("Book", {"b": F("a")}, {"a": F("b")}),
        migrations.RemoveField("Book", "a"),
    )
    migrate("--pre-deploy")
    with without(books, "shop.0002_step", "shop.0003_step"):
        migrate("--rollback-to", old_release())
    execute("UPDATE shop_book SET a = NULL WHERE a = 7")

    with pytest.raises(CommandError, match="wrote those NULLs, update b to match"):
        migrate("--pre-deploy")

    execute("UPDATE shop_book SET b = NULL WHERE a IS NULL")
    roll_out()
    assert column("b") == [5, None]


def test_release_is_deployed_again_after_an_interrupted_rollback(books: Books) -> None:
    """The rollback is killed before it copies state back to the restored code column.

    Deploying again must keep state's values, not convert them from the unfilled column.
    """
    books.deploy(code=char(default="draft"))
    books.insert(title="x", code="draft")
    books.insert(title="y", code="live")
    number = Case(When(code="live", then=1), default=0)
    text = Case(When(state=1, then=Value("live")), default=Value("draft"))
    books.add(
        migrations.AddField("book", "state", IntegerField(default=0)),
        ConvertFields("book", {"state": number}, {"code": text}),
        migrations.RemoveField("book", "code"),
    )

    migrate()
    backfill = "syzygy.database.rows.conversions.Conversion.backfill"
    with patch(backfill, side_effect=SystemExit), pytest.raises(SystemExit):
        migrate("--pre-deploy", "--rollback-to", old_release())

    roll_out()
    assert column("state") == [0, 1]
    assert not find_sync_triggers()


@only_mysql
def test_pre_deploy_passes_a_conversion_that_was_killed_before_its_drop(
    books: Books,
) -> None:
    books.deploy(a=IntegerField())
    books.insert(title="x", a=5)
    # Change the type of the field "a". makemigrations writes the conversion.
    change_type(char(default="1"), db_column="b")

    migrate("--pre-deploy")
    with before(".*DROP COLUMN", sys.exit), pytest.raises(SystemExit):
        migrate()

    execute("INSERT INTO shop_book (title, b) VALUES ('y', '6')")
    execute("UPDATE shop_book SET b = '7' WHERE title = 'x'")
    roll_out()
    assert column("b") == ["7", "6"]
    assert not find_sync_triggers()


def test_new_primary_key_is_refused(books: Books) -> None:
    books.deploy()
    books.insert(title="x")
    books.insert(title="y")
    books.add(
        migrations.RemoveField("book", "id"),
        migrations.AddField("book", "key", UUIDField(primary_key=True, default=uuid4)),
    )

    assert "error[primary-key]" in refusal()


def test_plain_migrate_adds_a_primary_key_as_django_does(books: Books) -> None:
    books.deploy()
    books.add(
        migrations.RemoveField("book", "id"),
        migrations.AddField("book", "key", UUIDField(primary_key=True, default=uuid4)),
    )

    migrate()
    migrate_with_django()

    assert schema() == schema("other")


@pytest.mark.parametrize(
    ("renames", "model_name", "field_name"),
    [
        ([migrations.RenameField("book", "a", "b")], "book", "b"),
        (
            [
                migrations.AlterModelTable("book", "shop_book"),
                migrations.RenameModel("Book", "Novel"),
            ],
            "novel",
            "a",
        ),
    ],
    ids=["field", "model"],
)
def test_old_key_is_kept_if_a_new_unique_field_cannot_become_the_key(
    books: Books, renames: list[Any], model_name: str, field_name: str
) -> None:
    """These migrations also fail with Django. The id column must survive that."""
    books.deploy()
    books.insert(title="x")
    books.insert(title="y")
    books.add(migrations.AddField("book", "a", UUIDField(default=uuid4, unique=True)))
    books.add(*renames)
    books.add(
        migrations.RemoveField(model_name, "id"),
        migrations.AlterField(model_name, field_name, BigAutoField(primary_key=True)),
    )

    with pytest.raises(IntegrityError):
        migrate_with_django()
    with pytest.raises(CommandError):
        migrate()

    assert column("id") == [1, 2]


@only_mysql
def test_text_becomes_a_flag_as_advised(books: Books) -> None:
    books.deploy(a=char())
    books.insert(title="x", a="yes")
    books.insert(title="y", a="no")
    books.add(migrations.AlterField("book", "a", BooleanField()))
    assert "Give the new field a different name and use ConvertFields" in refusal()

    as_flag = Case(When(a="yes", then=True), default=False)
    as_text = Case(When(b=True, then=Value("yes")), default=Value("no"))
    books.correct(
        migrations.AddField("book", "b", BooleanField(default=False)),
        ConvertFields("book", {"b": as_flag}, {"a": as_text}),
        migrations.RemoveField("book", "a"),
    )
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, a) VALUES ('old', 'yes')")
    execute("INSERT INTO shop_book (title, b) VALUES ('new', FALSE)")
    assert column("a") == ["yes", "no", "yes", "no"]
    migrate()
    assert column("b") == [True, False, True, False]


def assert_distinct_values_and_djangos_schema(name: str) -> None:
    """Assert that the two rows differ in a column, and the schema matches Django's."""
    values = {value for (value,) in query(f"SELECT {name} FROM shop_book")}
    assert len(values - {None}) == 2
    # With rows, Django would fail at the AddField.
    execute("DELETE FROM shop_book", "other")
    migrate_with_django()
    assert schema() == schema("other")


@pytest.mark.parametrize("files", [1, 2])
def test_new_unique_field_gets_its_values_before_it_replaces_the_key(
    books: Books, files: int
) -> None:
    """Django would give both rows the same UUID, so it couldn't become the key.

    Each row must get its own, whether the operations are in one migration or two.
    """
    books.deploy()
    books.insert(title="x")
    books.insert(title="y")
    addition = migrations.AddField("book", "a", UUIDField(default=uuid4, unique=True))
    removal = migrations.RemoveField("book", "id")
    key = migrations.AlterField("book", "a", UUIDField(default=uuid4, primary_key=True))
    if files == 1:
        books.add(addition, removal, key)
    else:
        books.add(addition, removal)
        books.add(key)

    migrate()

    assert_distinct_values_and_djangos_schema("a")


@both_pipelines
@pytest.mark.parametrize(
    ("rename", "model_name", "field_name"),
    [
        (migrations.RenameField("book", "a", "b"), "book", "b"),
        (migrations.RenameModel("Book", "Novel"), "novel", "a"),
    ],
    ids=["field", "model"],
)
def test_new_unique_field_gets_its_values_if_its_migration_renames_it(
    books: Books, rename: Any, model_name: str, field_name: str, first_step: list[str]
) -> None:
    """Each existing row needs its own UUID, although the field or model is renamed.

    ``model_name`` and ``field_name`` are the names after ``rename``.
    """
    books.deploy(options={"db_table": "shop_book"})
    books.insert(title="x")
    books.insert(title="y")
    books.add(
        migrations.AddField("book", "a", UUIDField(default=uuid4, unique=True)), rename
    )
    books.add(
        migrations.AlterField(model_name, field_name, UUIDField(unique=True, null=True))
    )

    migrate(*first_step)
    migrate()

    assert_distinct_values_and_djangos_schema(field_name)


@only_postgresql
def test_unchanged_database_default_is_converted_with_its_column(books: Books) -> None:
    books.deploy(a=BinaryField(db_default=b"a"))
    books.insert(title="x", a="b")
    books.add(migrations.AlterField("book", "a", TextField(db_default=b"a")))

    migrate()
    migrate_with_django()
    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('y')")

    books.assert_same_as_django()


@pytest.mark.skipif(VENDOR == "sqlite", reason="Django can't apply this on SQLite.")
def test_new_unique_field_gets_its_values_while_another_field_becomes_the_key(
    books: Books,
) -> None:
    books.deploy(code=char(unique=True))
    books.insert(title="x", code="x")
    books.insert(title="y", code="y")
    # This is the order in which makemigrations writes them.
    books.add(
        migrations.RemoveField("book", "id"),
        migrations.AddField("book", "a", UUIDField(default=uuid4, unique=True)),
        migrations.AlterField("book", "code", char(primary_key=True)),
    )

    migrate()

    assert_distinct_values_and_djangos_schema("a")


def test_new_unique_field_gets_its_values_if_the_key_is_renamed_and_widened(
    books: Books,
) -> None:
    books.deploy()
    books.insert(title="x")
    books.insert(title="y")
    books.add(
        migrations.AddField("book", "a", UUIDField(default=uuid4, unique=True)),
        migrations.RenameField("book", "id", "number"),
        migrations.AlterField("book", "number", BigAutoField(primary_key=True)),
    )

    migrate()
    values = {value for (value,) in query("SELECT a FROM shop_book")}

    assert len(values - {None}) == 2


@both_pipelines
def test_successor_of_a_new_unique_field_keeps_its_nulls(
    books: Books, first_step: list[str]
) -> None:
    """The UUIDs for the first field must not end up in a later one with its name."""
    books.deploy()
    books.insert(title="x")
    books.insert(title="y")
    books.add(
        migrations.AddField("book", "a", UUIDField(default=uuid4, unique=True)),
        migrations.RenameField("book", "a", "b"),
        migrations.RemoveField("book", "b"),
        migrations.AddField("book", "b", UUIDField(null=True)),
    )

    migrate(*first_step)
    migrate()

    assert column("b") == [None, None]


def test_two_new_unique_fields_become_texts_beside_a_foreign_key(books: Books) -> None:
    """Two backfills inside the migration would leave pending triggers on PostgreSQL."""
    books.deploy()
    books.insert(title="x")
    books.insert(title="y")
    books.add(
        migrations.AddField("book", "c", ForeignKey("shop.Book", CASCADE, default=1))
    )
    migrate()
    books.add(
        migrations.AddField("book", "a", UUIDField(default=uuid4, unique=True)),
        migrations.AddField("book", "b", UUIDField(default=uuid4, unique=True)),
        migrations.AlterField("book", "a", char(40, unique=True)),
        migrations.AlterField("book", "b", char(40, unique=True)),
    )

    migrate()

    assert len({*column("a"), *column("b")} - {None}) == 4


@both_pipelines
def test_two_optional_unique_fields_get_values_beside_a_foreign_key(
    books: Books, first_step: list[str]
) -> None:
    """Two rows and two unique fields need four different UUIDs.

    On PostgreSQL, updating a row twice leaves checks of its foreign key pending, which
    would make an ALTER TABLE in the same transaction fail.
    """
    books.deploy()
    books.insert(title="a")
    books.insert(title="b")
    books.add(
        migrations.AddField("book", "c", ForeignKey("shop.Book", CASCADE, default=1))
    )
    migrate()
    token = char(40, null=True, unique=True, default=uuid4)
    books.add(
        migrations.AddField("book", "a", token), migrations.AddField("book", "b", token)
    )

    migrate(*first_step)
    migrate()

    assert len({*column("a"), *column("b")} - {None}) == 4


def create_one_shelf(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Shelf").objects.create()


def test_two_unique_fields_precede_another_field_and_code_beside_a_foreign_key(
    books: Books,
) -> None:
    """PostgreSQL checks a row's foreign keys if one transaction updates it twice.

    Those pending checks would make the next ALTER TABLE fail.
    """
    books.deploy()
    books.insert(title="a")
    books.insert(title="b")
    books.add(
        migrations.CreateModel("Shelf", [("id", BigAutoField(primary_key=True))]),
        migrations.AddField("book", "c", ForeignKey("shop.Book", CASCADE, default=1)),
    )
    migrate()
    books.add(
        migrations.AddField("book", "a", UUIDField(default=uuid4, unique=True)),
        migrations.AddField("book", "b", UUIDField(default=uuid4, unique=True)),
        migrations.AddField("book", "ref", char(null=True)),
        migrations.RunPython(create_one_shelf, migrations.RunPython.noop),
    )

    migrate("--pre-deploy")
    migrate()

    assert len({*column("a"), *column("b")} - {None}) == 4
    assert column("ref") == [None, None]
    assert query("SELECT count(*) FROM shop_shelf") == [(1,)]
