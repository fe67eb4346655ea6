"""Running migrations out of order leaves the same rows and schema as plain Django."""

import uuid
from decimal import Decimal
from typing import Any

import pytest
from django.core.management import CommandError
from django.db import IntegrityError, connection, migrations, models
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.writer import MigrationWriter
from django.db.models import (
    CASCADE,
    BigAutoField,
    CheckConstraint,
    DecimalField,
    F,
    ForeignKey,
    IntegerField,
    Q,
    UniqueConstraint,
)

from syzygy import Stage
from syzygy.operations import Backfill
from tests.support.books import Books
from tests.support.commands import migrate, run
from tests.support.fields import char, money
from tests.support.marks import both_pipelines
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import applied, column, execute, query

N_IS_POSITIVE = CheckConstraint(condition=Q(n__gt=0), name="positive")
# Each kind of constraint: the operation that adds it, and the one that removes it.
CONSTRAINTS = {
    "check": (
        migrations.AddConstraint("Book", N_IS_POSITIVE),
        migrations.RemoveConstraint("Book", "positive"),
    ),
    "unique-constraint": (
        migrations.AddConstraint("Book", UniqueConstraint(fields=["n"], name="one")),
        migrations.RemoveConstraint("Book", "one"),
    ),
    "unique-together": (
        migrations.AlterUniqueTogether("Book", {("title", "n")}),
        migrations.AlterUniqueTogether("Book", None),
    ),
    "unique-field": (
        migrations.AlterField("Book", "n", IntegerField(unique=True)),
        migrations.AlterField("Book", "n", IntegerField()),
    ),
}
each_kind_of_constraint = pytest.mark.parametrize(
    ("add_constraint", "remove_constraint"), CONSTRAINTS.values(), ids=CONSTRAINTS
)


def get_books(apps: Any, editor: Any) -> Any:
    return apps.get_model("shop", "Book").objects.using(editor.connection.alias)


def set_null_plans_to_legacy(apps: Any, editor: Any) -> None:
    get_books(apps, editor).filter(plan=None).update(plan="legacy")


def create_book(apps: Any, editor: Any) -> None:
    get_books(apps, editor).create(title="by code")


def delete_all_shelves(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Shelf").objects.using(
        editor.connection.alias
    ).all().delete()


def copy_reference_to_title(apps: Any, editor: Any) -> None:
    get_books(apps, editor).update(title=F("reference"))


def make_random_reference() -> str:
    return uuid.uuid4().hex[:20]


@both_pipelines
def test_later_database_default_leaves_existing_rows_alone(
    books: Books, first_step: list[str]
) -> None:
    """If 0004's default took effect early, 0003 would find no NULL to make "legacy"."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "plan", char(null=True)))
    books.add(
        migrations.RunPython(set_null_plans_to_legacy, migrations.RunPython.noop),
        stage=Stage.PRE_DEPLOY,
    )
    books.add(migrations.AlterField("Book", "plan", char(db_default="trial")))

    migrate(*first_step)
    migrate()

    assert column("plan") == ["legacy"]
    books.assert_same_as_django()


def test_field_is_not_confused_with_a_later_one_of_its_name(books: Books) -> None:
    """The first ``a`` becomes ``b``, so removing the second ``a`` mustn't affect it."""
    books.deploy(a=char(5))
    books.insert(title="a", a="x")
    books.add(migrations.AlterField("Book", "a", char(200, unique=True)))
    books.add(migrations.RenameField("Book", "a", "b"))
    books.add(migrations.AddField("Book", "a", char(null=True)))
    books.add(migrations.RemoveField("Book", "a"))

    migrate()

    books.assert_same_as_django()


def test_plain_migrate_fills_nulls_although_they_are_allowed_again(
    books: Books,
) -> None:
    books.deploy(note=char(null=True))
    books.insert(title="a", note=None)
    books.add(migrations.AlterField("Book", "note", char(default="x")))
    books.add(migrations.AlterField("Book", "note", char(null=True)))

    migrate()

    assert column("note") == ["x"]
    books.assert_same_as_django()


def test_loaded_migrations_are_not_modified(books: Books) -> None:
    """Written back out as source, the migrations are the same after both stages."""

    def serialize_migrations() -> list[str]:
        on_disk = MigrationLoader(None).disk_migrations.values()
        return [
            MigrationWriter(each, include_header=False).as_string() for each in on_disk
        ]

    books.deploy(n=IntegerField(), code=char())
    books.insert(title="a", n=1, code="x")
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    books.add(migrations.AlterField("Book", "size", IntegerField()))
    books.add(migrations.AlterField("Book", "code", char(unique=True)))
    books.add(migrations.AlterField("Book", "code", char(30, unique=True)))
    books.add(migrations.AddConstraint("Book", N_IS_POSITIVE))
    books.add(migrations.RemoveConstraint("Book", "positive"))
    before = serialize_migrations()
    migrate("--pre-deploy")
    migrate()
    assert serialize_migrations() == before
    books.assert_same_as_django()


def test_add_backfill_and_require_go_out_in_one_deployment(books: Books) -> None:
    books.deploy()
    books.insert(title="ada")
    books.add(migrations.AddField("Book", "slug", char(null=True)))
    books.add(Backfill("Book", "slug", F("title")), atomic=False)
    books.add(migrations.AlterField("Book", "slug", char(default="")))

    migrate("--pre-deploy")
    assert applied() == ["0001", "0002"]

    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('bob')")
    migrate()
    assert column("slug") == ["ada", "bob"]
    books.assert_same_as_django()


def test_postponed_migration_keeps_a_column_as_wide_as_a_later_one_makes_it(
    books: Books,
) -> None:
    """Applying the postponed UNIQUE doesn't round prices back to two places."""
    books.deploy(price=money(6, 2))
    books.add(migrations.AlterField("Book", "price", money(6, 2, unique=True)))
    books.add(migrations.AlterField("Book", "price", money(8, 4, unique=True)))
    migrate("--pre-deploy")
    execute(
        "INSERT INTO shop_book (title, price) "
        "VALUES ('old', 1), ('old', 1), ('new', 1.2345)"
    )
    execute("DELETE FROM shop_book WHERE title = 'old'")

    migrate()

    assert [Decimal(str(value)) for value in column("price")] == [Decimal("1.2345")]


def test_new_field_becomes_required_while_the_old_release_inserts(books: Books) -> None:
    """On a large table, NOT NULL is enforced before the migration's transaction."""
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    books.add(migrations.AlterField("Book", "size", IntegerField(default=3)))

    def insert_before_validation(send: Any, sql: str, *args: Any) -> Any:
        if "VALIDATE CONSTRAINT" in sql:
            execute("INSERT INTO shop_book (title) VALUES ('old')")
        return send(sql, *args)

    with connection.execute_wrapper(insert_before_validation):
        migrate("--pre-deploy")
    assert set(column("size")) == {3}


def deploy_book_on_a_shelf(books: Books, title: str, on_delete: Any) -> None:
    """Deploy 0001 and 0002, with a book that has a foreign key to a shelf."""
    books.deploy()
    books.insert(title=title)
    shelf = ForeignKey("shop.Shelf", on_delete, null=True)
    key = ("id", BigAutoField(primary_key=True))
    books.add(
        migrations.CreateModel("Shelf", [key]),
        migrations.AddField("Book", "shelf", shelf),
    )
    migrate()
    execute("INSERT INTO shop_shelf (id) VALUES (1)")
    execute("UPDATE shop_book SET shelf_id = 1")


def test_data_migration_does_not_cascade_along_a_field_whose_removal_it_overtakes(
    books: Books,
) -> None:
    """The function deletes every shelf while the book's key to one still exists.

    In Django's order, the key would be gone by then, so the book must survive.
    """
    deploy_book_on_a_shelf(books, title="a", on_delete=CASCADE)
    books.add(migrations.RemoveField("Book", "shelf"))
    books.add(
        migrations.RunPython(delete_all_shelves, migrations.RunPython.noop),
        stage=Stage.PRE_DEPLOY,
    )

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002", "0004"]  # The removal is postponed.
    assert query("SELECT id FROM shop_shelf") == []
    assert column("title") == ["a"]


@pytest.mark.skipif(not hasattr(models, "DB_CASCADE"), reason="It needs Django 6.1.")
def test_database_does_not_cascade_along_a_removed_field(
    books: Books,
) -> None:
    """The key's removal is postponed, but deleting the shelf must spare its book."""
    deploy_book_on_a_shelf(books, title="a", on_delete=vars(models)["DB_CASCADE"])
    books.add(migrations.RemoveField("Book", "shelf"), ignore="removed-foreign-key")

    migrate("--pre-deploy")
    execute("DELETE FROM shop_shelf")

    assert column("title") == ["a"]


def test_data_migration_gets_the_default_of_the_migration_that_it_overtakes(
    books: Books,
) -> None:
    """0003 creates a book while 0002 is postponed, but must use 0002's default."""
    books.deploy(code=char(null=True, default="old"))
    books.add(
        migrations.AlterField(
            "Book", "code", char(null=True, default="new", unique=True)
        )
    )
    books.add(migrations.RunPython(create_book, migrations.RunPython.noop))

    migrate("--pre-deploy")
    migrate()

    assert column("code") == ["new"]
    books.assert_same_as_django()


def test_data_migration_does_not_overtake_a_database_default_for_nulls(
    books: Books,
) -> None:
    """0002 turns NULL into "trial". If 0003 ran first, it would become "legacy"."""
    books.deploy(plan=char(null=True))
    books.insert(title="a", plan=None)
    books.add(
        migrations.AlterField("Book", "plan", char(db_default="trial")), name="default"
    )
    books.add(migrations.RunPython(set_null_plans_to_legacy, migrations.RunPython.noop))

    with pytest.raises(CommandError, match=r"It depends on shop\.0002_default"):
        migrate("--pre-deploy")

    assert column("plan") == [None]


@both_pipelines
@pytest.mark.parametrize("is_one_migration", [False, True])
def test_data_migration_finds_the_values_of_a_new_unique_field(
    books: Books, first_step: list[str], is_one_migration: bool
) -> None:
    books.deploy()
    books.insert(title="a")
    books.insert(title="b")
    add = migrations.AddField(
        "Book", "reference", char(unique=True, default=make_random_reference)
    )
    copy = migrations.RunPython(copy_reference_to_title, migrations.RunPython.noop)
    if is_one_migration:
        books.add(add, copy, stage=Stage.PRE_DEPLOY)
    else:
        books.add(add)
        books.add(copy, stage=Stage.PRE_DEPLOY)

    migrate(*first_step)

    assert column("title") == column("reference")
    assert len(set(column("title"))) == 2


@each_kind_of_constraint
def test_constraint_that_the_same_deployment_removes_is_skipped(
    books: Books, add_constraint: Any, remove_constraint: Any
) -> None:
    """The rows violate every kind of constraint, so adding one would fail."""
    books.deploy(n=IntegerField())
    books.insert(title="a", n=-1)
    books.insert(title="a", n=-1)
    before = schema()
    books.add(add_constraint)
    books.add(
        remove_constraint,
        migrations.AddField("Book", "note", char(null=True)),
        name="remove",
    )
    skipped = "(skipped, because shop.0003_remove removes the constraint)"
    assert skipped in migrate("--pre-deploy")
    assert skipped in migrate()
    assert applied() == ["0001", "0002", "0003"]

    migrate("--pre-deploy", "--rollback-to", old_release())
    migrate("--rollback-to", old_release())
    assert schema() == before


@each_kind_of_constraint
def test_plain_migrate_does_not_skip_a_constraint(
    books: Books, add_constraint: Any, remove_constraint: Any
) -> None:
    """The rows violate every kind of constraint, so adding one fails, as in Django."""
    books.deploy(n=IntegerField())
    books.insert(title="a", n=-1)
    books.insert(title="a", n=-1)
    books.add(add_constraint, name="add")
    books.add(remove_constraint)

    with pytest.raises(CommandError, match=r"shop\.0002_add"):
        migrate()


@each_kind_of_constraint
def test_constraint_is_not_skipped_across_a_data_migration(
    books: Books, add_constraint: Any, remove_constraint: Any
) -> None:
    """The function creates a book while the constraint is meant to be in force.

    ``--pre-deploy`` can't add it yet or skip it, so it refuses and applies nothing.
    """
    books.deploy(n=IntegerField())
    books.add(add_constraint, name="add")
    books.add(migrations.RunPython(create_book, migrations.RunPython.noop))
    books.add(remove_constraint, name="remove")

    with pytest.raises(
        CommandError,
        match=r"Deploy shop\.0002_add in an earlier release than shop\.0004",
    ):
        migrate("--pre-deploy")

    assert applied() == ["0001"]


def test_constraint_that_is_added_again_waits_for_the_rollout(books: Books) -> None:
    books.deploy(n=IntegerField())
    positive = CheckConstraint(condition=Q(n__gt=0), name="positive")
    books.add(migrations.AddConstraint("Book", positive))
    books.add(migrations.RemoveConstraint("Book", "positive"))
    books.add(migrations.AddConstraint("Book", positive))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, n) VALUES ('old', -1)")
    execute("DELETE FROM shop_book")
    migrate()

    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title, n) VALUES ('new', -1)")

    books.assert_same_as_django()


def test_field_is_renamed_in_python_and_then_removed(
    books: Books,
) -> None:
    books.deploy(pages=IntegerField())
    books.insert(title="a", pages=1)
    keep_column = migrations.AlterField(
        "Book", "pages", IntegerField(db_column="pages")
    )
    books.add(keep_column, migrations.RenameField("Book", "pages", "length"))
    books.add(migrations.RemoveField("Book", "length"))

    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()

    execute("INSERT INTO shop_book (title) VALUES ('b')")


def test_postponed_field_may_have_a_name_that_a_postponed_migration_gives_it(
    books: Books,
) -> None:
    """0003 renames ``n`` to ``size`` in Python only, behind a postponed backfill.

    0004 uses the new name. The backfill must still run first, so the row gets 7, not 3.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    books.add(Backfill("Book", "n", 7), atomic=False)
    keep_column = migrations.AlterField(
        "Book", "n", IntegerField(null=True, db_column="n")
    )
    books.add(keep_column, migrations.RenameField("Book", "n", "size"))
    books.add(
        migrations.AlterField("Book", "size", IntegerField(default=3, db_column="n"))
    )

    migrate("--pre-deploy")
    migrate()

    assert column("n") == [7]
    books.assert_same_as_django()


def test_data_migration_does_not_overtake_a_rounding(books: Books) -> None:
    """Django rounds 1.26 to 1.3 and doubles it. In the other order, it would be 2.5."""
    books.deploy(price=money(6, 2))
    books.execute_in_both("INSERT INTO shop_book (title, price) VALUES ('a', 1.26)")
    books.add(migrations.AlterField("Book", "price", money(6, 1)), name="round")
    books.add(migrations.RunSQL("UPDATE shop_book SET price = price * 2", ""))

    with pytest.raises(CommandError, match=r"It depends on shop\.0002_round"):
        migrate("--pre-deploy")
    assert [float(price) for price in column("price")] == [1.26]

    migrate()
    books.assert_same_as_django()


def test_data_migration_does_not_overtake_a_changed_database_default(
    books: Books,
) -> None:
    """0003 creates a book, which would get 1 instead of 2 if it ran before 0002."""
    books.deploy(n=IntegerField(null=True, db_default=1))
    books.add(
        migrations.AlterField("Book", "n", IntegerField(null=True, db_default=2)),
        name="default",
    )
    books.add(migrations.RunPython(create_book, migrations.RunPython.noop))

    with pytest.raises(CommandError, match=r"It depends on shop\.0002_default"):
        migrate("--pre-deploy")


@pytest.mark.parametrize("kind", [models.TextField, models.JSONField])
def test_nullable_text_loses_its_temporary_default(books: Books, kind: Any) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "note", kind(null=True, default="x")))

    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()

    execute("INSERT INTO shop_book (title) VALUES ('b')")
    assert column("note")[-1] is None


@pytest.mark.parametrize(
    "sql",
    [
        "CREATE UNIQUE INDEX by_title ON shop_book (title)",
        "CREATE VIEW titles AS SELECT title FROM shop_book",
    ],
)
def test_temporary_change_keeps_what_sql_has_added(books: Books, sql: str) -> None:
    """Relaxing ``code`` copies the table on SQLite. The index or view must survive."""
    books.deploy(code=char())
    books.insert(title="a", code="x")
    books.execute_in_both(sql)
    books.add(migrations.RemoveField("Book", "code"))

    migrate("--pre-deploy")
    migrate()

    books.assert_same_as_django()


def test_temporary_change_keeps_a_column_that_is_not_in_the_model(books: Books) -> None:
    books.deploy(code=char())
    books.insert(title="a", code="x")
    books.execute_in_both(
        "ALTER TABLE shop_book ADD COLUMN extra decimal(4, 1) DEFAULT 5 NOT NULL"
    )
    books.execute_in_both("UPDATE shop_book SET extra = 7")
    # Django gives such names to its own indexes.
    books.execute_in_both("CREATE UNIQUE INDEX extra_0123abcd ON shop_book (extra)")
    books.add(migrations.RemoveField("Book", "code"))

    migrate("--pre-deploy")
    migrate()

    assert column("extra") == [7]
    books.assert_same_as_django()


@both_pipelines
@pytest.mark.parametrize(
    ("field_class", "old", "new"),
    [
        (models.CharField, {"max_length": "30"}, {"max_length": 30}),
        (models.CharField, {"max_length": "9"}, {"max_length": "10"}),
        (models.CharField, {"max_length": 10}, {"max_length": "9"}),
        (
            DecimalField,
            {"max_digits": "12", "decimal_places": "10"},
            {"max_digits": "12", "decimal_places": 9},
        ),
    ],
)
def test_field_sizes_may_be_strings(
    books: Books, first_step: list[str], field_class: Any, old: Any, new: Any
) -> None:
    """Django accepts a size such as "30" as a string, so no command may fail on one."""
    books.deploy(n=field_class(null=True, **old))
    books.insert(title="a", n=1)
    # NOT NULL is postponed, so a larger size is a temporary change.
    books.add(migrations.AlterField("Book", "n", field_class(**new)))
    books.count_as_large()

    run("check_migrations", "--all")
    migrate(*first_step, "--plan")
    migrate(*first_step)
    migrate()
    books.assert_same_as_django()

    migrate(*first_step, "--rollback-to", old_release())


@pytest.mark.parametrize("is_deployed", [False, True])
def test_null_of_a_many_to_many_field_has_no_effect(
    books: Books, *, is_deployed: bool
) -> None:
    """Changing ``null`` back and forth gives no warning, and nothing is postponed."""
    books.deploy()
    nullable: Any = models.ManyToManyField("shop.Book", null=True)
    books.add(migrations.AddField("Book", "links", nullable))
    if is_deployed:
        migrate()
    books.add(
        migrations.AlterField("Book", "links", models.ManyToManyField("shop.Book"))
    )
    books.add(migrations.AlterField("Book", "links", nullable))
    assert "NULL" not in run("check_migrations", "--all")

    migrate("--pre-deploy")
    assert applied() == ["0001", "0002", "0003", "0004"]
