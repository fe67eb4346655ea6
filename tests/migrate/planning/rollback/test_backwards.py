"""A plain ``migrate APP NAME`` leaves the same schema and rows as Django's does."""

from typing import Any

import pytest
from django.db import connection, connections, migrations, models
from django.db.migrations.executor import MigrationExecutor

from tests.support.books import Books, migrate_with_django
from tests.support.commands import migrate, migrate_unrestored
from tests.support.fields import char
from tests.support.marks import only_servers
from tests.support.planned import migrate_as_planned, recording_ddl
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import column, execute

GENERATED_FROM_N = models.GeneratedField(
    expression=models.F("n") * 2, output_field=models.BigIntegerField(), db_persist=True
)


def set_title_from_n(apps: Any, schema_editor: Any) -> None:
    books = apps.get_model("shop", "Book").objects.using(schema_editor.connection.alias)
    for book in books:
        book.title = str(book.n + 1)
        book.save()


# Each history lists its migrations' operations. The first migration is the target, and
# the others are unapplied.
HISTORIES: dict[str, list[list[Any]]] = {
    "constraint-beside-the-new-field": [
        [],
        [
            migrations.AddField("book", "n", models.IntegerField(default=5)),
            migrations.AddConstraint(
                "book",
                models.CheckConstraint(condition=models.Q(title__gt=""), name="titled"),
            ),
        ],
        [migrations.AlterField("book", "n", models.IntegerField(null=True))],
    ],
    "function-that-reads-the-field": [
        [],
        [migrations.AddField("book", "n", models.IntegerField(default=5))],
        [migrations.RunPython(migrations.RunPython.noop, set_title_from_n)],
        [migrations.AlterField("book", "n", models.IntegerField(null=True))],
    ],
    "sql-that-reads-the-field": [
        [],
        [migrations.AddField("book", "n", models.IntegerField(default=5))],
        [migrations.RunSQL("", "UPDATE shop_book SET title = n")],
        [migrations.AlterField("book", "n", models.IntegerField(null=True))],
    ],
    "default-that-the-target-lacks": [
        [migrations.AddField("book", "n", models.IntegerField())],
        [migrations.AlterField("book", "n", models.IntegerField(default=5))],
        [migrations.AlterField("book", "n", models.IntegerField(null=True))],
    ],
    "default-with-a-percent-sign": [
        [
            migrations.AddField(
                "book", "n", models.CharField(max_length=9, default="100%")
            )
        ],
        [migrations.AlterField("book", "n", models.CharField(max_length=9, null=True))],
    ],
    "removed-field-of-another-type": [
        [],
        [migrations.AddField("book", "n", models.IntegerField(default=1))],
        [
            migrations.AlterField(
                "book", "n", models.CharField(max_length=9, default="1")
            )
        ],
        [migrations.RemoveField("book", "n")],
    ],
    "text-that-was-a-slug": [
        [migrations.AddField("book", "n", models.SlugField(null=True))],
        [migrations.AlterField("book", "n", models.TextField(null=True))],
    ],
    "text-that-had-an-index": [
        [
            migrations.AddField("book", "n", models.CharField(max_length=9, null=True)),
            migrations.AddIndex("book", models.Index(fields=["-n"], name="by_n")),
        ],
        [
            migrations.RemoveIndex("book", "by_n"),
            migrations.AlterField("book", "n", models.TextField(null=True)),
        ],
    ],
    "text-that-had-an-index-earlier": [
        [
            migrations.AddField(
                "book", "n", models.CharField(max_length=9, null=True, db_index=True)
            )
        ],
        [migrations.AlterField("book", "n", models.CharField(max_length=9, null=True))],
        [migrations.AlterField("book", "n", models.TextField(null=True))],
    ],
    "source-of-a-generated-field": [
        [
            migrations.AddField("book", "n", models.IntegerField(null=True)),
            migrations.AddField("book", "double", GENERATED_FROM_N),
        ],
        [
            migrations.RemoveField("book", "double"),
            migrations.AlterField("book", "n", models.BigIntegerField(null=True)),
        ],
    ],
    "target-of-a-foreign-key": [
        [
            migrations.AddField(
                "book", "n", models.IntegerField(null=True, unique=True)
            ),
            migrations.AddField(
                "book",
                "author",
                models.ForeignKey("shop.book", models.CASCADE, to_field="n", null=True),
            ),
        ],
        [
            migrations.RemoveField("book", "author"),
            migrations.AlterField("book", "n", models.IntegerField(null=True)),
        ],
    ],
}


@pytest.mark.parametrize("history", HISTORIES)
def test_unapplying_leaves_the_same_schema_and_rows_as_django(
    books: Books, history: str
) -> None:
    """Each history is a list of migrations that add a field "n" and change it.

    The first of them is 0002_target. Both databases apply them all and get a row, and
    then go back to that target: "other" with Django, and "default" with Syzygy.
    """
    target_operations, *later_migrations = HISTORIES[history]
    books.deploy()
    books.add(*target_operations, name="target")
    for operations in later_migrations:
        books.add(*operations)
    migrate()
    migrate_with_django()
    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('a')")

    MigrationExecutor(connections["other"]).migrate([("shop", "0002_target")])
    migrate_as_planned("shop", "0002_target", verbosity=0)

    assert schema() == schema("other")
    assert column("title") == column("title", "other")
    if target_operations:  # Otherwise, "n" has been dropped.
        assert column("n") == column("n", "other")


@pytest.mark.parametrize(
    ("original", "first_change", "second_change"),
    [
        pytest.param(
            models.SlugField(null=True, unique=True),
            [
                migrations.AlterField(
                    "book", "n", models.SlugField(null=True, unique=True, max_length=80)
                )
            ],
            migrations.AlterField(
                "book", "n", models.SlugField(null=True, max_length=80)
            ),
            id="longer-slug",
        ),
        pytest.param(
            models.SlugField(null=True),
            [
                migrations.AlterField(
                    "book", "n", models.SlugField(null=True, unique=True)
                )
            ],
            migrations.AlterField("book", "n", models.SlugField(null=True)),
            id="briefly-unique",
        ),
        pytest.param(
            models.SlugField(null=True, unique=True),
            [
                migrations.AlterField(
                    "book", "n", models.SlugField(null=True, unique=True, db_column="n")
                ),
                migrations.RenameField("book", "n", "slug"),
            ],
            migrations.AlterField(
                "book", "slug", models.SlugField(null=True, db_column="n")
            ),
            id="renamed-slug",
        ),
        pytest.param(
            models.OneToOneField("shop.book", models.CASCADE, null=True),
            [
                migrations.AlterField(
                    "book",
                    "n",
                    models.OneToOneField(
                        "shop.book", models.CASCADE, null=True, help_text="The sequel"
                    ),
                )
            ],
            migrations.AlterField(
                "book", "n", models.ForeignKey("shop.book", models.CASCADE, null=True)
            ),
            id="one-to-one",
        ),
    ],
)
def test_earlier_change_to_a_field_that_loses_unique_is_rolled_back(
    books: Books,
    original: models.Field,
    first_change: list[Any],
    second_change: Any,
) -> None:
    """The column has a plain index instead of UNIQUE until the rollback ends."""
    books.deploy(n=original)
    books.insert(title="a")
    books.add(*first_change)
    books.add(second_change)
    migrate()
    migrate_with_django()

    migrate("--pre-deploy", "--rollback-to", old_release())
    migrate("--rollback-to", old_release())

    MigrationExecutor(connections["other"]).migrate([("shop", "0001_step")])
    assert schema() == schema("other")


def test_table_with_null_is_dropped(books: Books) -> None:
    """The row's NULL doesn't block the rollback, since its table is dropped anyway."""
    books.add(name="empty")
    fields = [("id", models.AutoField(primary_key=True)), ("title", char())]
    creation = migrations.CreateModel(
        "Book", [*fields, ("n", models.IntegerField(default=5))]
    )
    books.add(
        creation,
        migrations.AddConstraint(
            "book",
            models.CheckConstraint(condition=models.Q(title__gt=""), name="titled"),
        ),
    )
    books.add(migrations.AlterField("book", "n", models.IntegerField(null=True)))
    migrate()
    migrate_with_django()
    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('a')")

    MigrationExecutor(connections["other"]).migrate([("shop", "0001_empty")])
    migrate_as_planned("shop", "0001_empty", verbosity=0)

    assert schema() == schema("other")


@only_servers
def test_rollback_drops_the_journal_that_it_has_created(books: Books) -> None:
    """Django applied the migration, so there's no journal until the rollback."""
    books.deploy()
    books.add(
        migrations.AddField("book", "n", models.IntegerField(null=True)), name="add_n"
    )

    MigrationExecutor(connection).migrate([("shop", "0002_add_n")])
    execute("INSERT INTO shop_book (title) VALUES ('a')")

    assert "Removing Syzygy's empty journal... OK" in migrate("shop", "0001")
    assert "syzygy_" not in str(connection.introspection.table_names())


def test_constraint_that_rows_violate_is_tried_once(books: Books) -> None:
    """The rollback can't restore UNIQUE, because both books have ``n=1``."""
    books.deploy(n=models.IntegerField(unique=True))
    books.insert(title="a", n=1)
    books.add(migrations.AlterField("book", "n", models.IntegerField()))

    migrate()
    execute("INSERT INTO shop_book (title, n) VALUES ('b', 1)")

    output = migrate_unrestored("shop", "0001")

    assert output.count("Restoring UNIQUE on shop_book.n") == 1


def insert_as_old_release(apps: Any, schema_editor: Any) -> None:
    execute("INSERT INTO shop_book (title) VALUES ('old')")


@only_servers
@pytest.mark.parametrize(
    "later",
    [
        [migrations.AlterField("book", "n", models.IntegerField(null=True))],
        [migrations.RemoveField("book", "n")],
        [
            migrations.AlterField("book", "n", models.IntegerField(default=6)),
            migrations.RemoveField("book", "n"),
        ],
        [
            migrations.AlterField("book", "n", models.IntegerField()),
            migrations.RemoveField("book", "n"),
        ],
    ],
    ids=["nullable", "removed", "altered", "without-default"],
)
def test_old_release_inserts_during_the_second_command(
    books: Books, later: list[Any]
) -> None:
    """The old release inserts a book titled "old", without "n", in mid-rollback."""
    books.deploy()
    books.add(migrations.AddField("book", "n", models.IntegerField(default=5)))
    books.add(migrations.RunPython(migrations.RunPython.noop, insert_as_old_release))
    for operation in later:
        books.add(operation)

    migrate()
    migrate("shop", "0001_step", "--pre-deploy")
    migrate("shop", "0001_step")

    assert column("title") == ["old"]
    assert schema() == schema("other")


def set_many_to_null(apps: Any, schema_editor: Any) -> None:
    books = apps.get_model("shop", "Book").objects.using(schema_editor.connection.alias)
    books.filter(n="many").update(n=None)


@only_servers
def test_reverse_code_prepares_the_rows_of_a_large_table(books: Books) -> None:
    """The reverse code clears the text that couldn't be converted to an integer."""
    books.deploy(n=models.IntegerField(null=True))
    books.insert(title="a", n=1)
    books.add(
        migrations.AlterField("book", "n", char(null=True)),
        migrations.RunPython(migrations.RunPython.noop, set_many_to_null),
    )
    migrate()
    execute("INSERT INTO shop_book (title, n) VALUES ('b', 'many')")
    books.count_as_large()

    migrate_as_planned("shop", "0001")

    assert column("n") == [1, None]
    assert schema() == schema("other")


@pytest.mark.parametrize("by_release", [False, True], ids=["APP NAME", "--rollback-to"])
def test_new_release_can_insert_between_two_unapplied_migrations(
    books: Books, by_release: bool
) -> None:
    """The reverse SQL stands in for the new release, which omits the restored "n"."""
    books.deploy(n=models.IntegerField(default=5))
    insert = "INSERT INTO shop_book (title) VALUES ('new')"
    books.add(migrations.RunSQL("SELECT 1", reverse_sql=insert), stage="post_deploy")
    books.add(migrations.RemoveField("book", "n"))
    migrate()

    if by_release:
        migrate("--rollback-to", old_release())
    else:
        migrate("shop", "0001", "--pre-deploy")

    assert column("title") == ["new"]


@only_servers
def test_column_is_not_made_required_just_before_it_is_dropped(books: Books) -> None:
    """Reversing 0003 would set NOT NULL, but reversing 0002 drops the column anyway."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("book", "n", models.IntegerField(default=5)))
    books.add(migrations.AlterField("book", "n", models.IntegerField(null=True)))

    migrate()
    with recording_ddl() as sent:
        migrate("shop", "0001")

    assert not [sql for sql in sent if "NOT NULL" in sql]
