"""A plain ``migrate APP NAME`` leaves the schema and the rows that Django leaves."""

from typing import Any

import pytest
from django.db import connection, connections, migrations, models
from django.db.migrations.executor import MigrationExecutor

from tests.support.books import Books, migrate_with_django
from tests.support.commands import migrate
from tests.support.fields import char
from tests.support.marks import only_servers
from tests.support.planned import migrate_as_planned, recording_ddl
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import column, execute

CHECK = models.CheckConstraint(condition=models.Q(title__gt=""), name="titled")
INDEX = models.Index(fields=["-n"], name="by_n")
DOUBLE = models.GeneratedField(
    expression=models.F("n") * 2, output_field=models.BigIntegerField(), db_persist=True
)


def count_up(apps: Any, schema_editor: Any) -> None:
    books = apps.get_model("shop", "Book").objects.using(schema_editor.connection.alias)
    for book in books:
        book.title = str(book.n + 1)
        book.save()


def add_n(field: models.Field) -> migrations.AddField:
    return migrations.AddField("book", "n", field)


def alter_n(field: models.Field) -> migrations.AlterField:
    return migrations.AlterField("book", "n", field)


REQUIRED = models.IntegerField(default=5)
ALLOW_NULL = alter_n(models.IntegerField(null=True))

# The operations of the target, and of each of the migrations that are reverted.
HISTORIES: dict[str, list[list[Any]]] = {
    "constraint-beside-the-new-field": [
        [],
        [add_n(REQUIRED), migrations.AddConstraint("book", CHECK)],
        [ALLOW_NULL],
    ],
    "function-that-reads-the-field": [
        [],
        [add_n(REQUIRED)],
        [migrations.RunPython(migrations.RunPython.noop, count_up)],
        [ALLOW_NULL],
    ],
    "sql-that-reads-the-field": [
        [],
        [add_n(REQUIRED)],
        [migrations.RunSQL("", "UPDATE shop_book SET title = n")],
        [ALLOW_NULL],
    ],
    "default-that-the-target-lacks": [
        [add_n(models.IntegerField())],
        [alter_n(REQUIRED)],
        [ALLOW_NULL],
    ],
    "default-with-a-percent-sign": [
        [add_n(models.CharField(max_length=9, default="100%"))],
        [alter_n(models.CharField(max_length=9, null=True))],
    ],
    "removed-field-of-another-type": [
        [],
        [add_n(models.IntegerField(default=1))],
        [alter_n(models.CharField(max_length=9, default="1"))],
        [migrations.RemoveField("book", "n")],
    ],
    "text-that-was-a-slug": [
        [add_n(models.SlugField(null=True))],
        [alter_n(models.TextField(null=True))],
    ],
    "text-that-had-an-index": [
        [
            add_n(models.CharField(max_length=9, null=True)),
            migrations.AddIndex("book", INDEX),
        ],
        [migrations.RemoveIndex("book", "by_n"), alter_n(models.TextField(null=True))],
    ],
    "text-that-had-an-index-earlier": [
        [add_n(models.CharField(max_length=9, null=True, db_index=True))],
        [alter_n(models.CharField(max_length=9, null=True))],
        [alter_n(models.TextField(null=True))],
    ],
    "source-of-a-generated-field": [
        [
            add_n(models.IntegerField(null=True)),
            migrations.AddField("book", "double", DOUBLE),
        ],
        [
            migrations.RemoveField("book", "double"),
            alter_n(models.BigIntegerField(null=True)),
        ],
    ],
    "target-of-a-foreign-key": [
        [
            add_n(models.IntegerField(null=True, unique=True)),
            migrations.AddField(
                "book",
                "author",
                models.ForeignKey("shop.book", models.CASCADE, to_field="n", null=True),
            ),
        ],
        [migrations.RemoveField("book", "author"), ALLOW_NULL],
    ],
}


def go_back(books: Books, target: str) -> None:
    """Apply all migrations, insert a book with only a title, and revert to a target."""
    migrate()
    migrate_with_django()
    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('a')")
    MigrationExecutor(connections["other"]).migrate([("shop", target)])
    migrate_as_planned("shop", target, verbosity=0)
    assert schema() == schema("other")


@pytest.mark.parametrize("history", HISTORIES)
def test_result_is_that_of_django(books: Books, history: str) -> None:
    books.deploy()
    for operations in HISTORIES[history]:
        books.add(*operations)
    go_back(books, "0002_step")
    assert column("title") == column("title", "other")
    if HISTORIES[history][0]:
        assert column("n") == column("n", "other")


def test_table_with_null_is_dropped(books: Books) -> None:
    books.add()
    fields = [("id", models.AutoField(primary_key=True)), ("title", char())]
    creation = migrations.CreateModel("Book", [*fields, ("n", REQUIRED)])
    books.add(creation, migrations.AddConstraint("book", CHECK))
    books.add(ALLOW_NULL)
    go_back(books, "0001_step")


@only_servers
def test_rollback_drops_the_journal_that_it_has_created(books: Books) -> None:
    books.deploy()
    books.add(migrations.AddField("book", "n", models.IntegerField(null=True)))
    MigrationExecutor(connection).migrate([("shop", "0002_step")])
    execute("INSERT INTO shop_book (title) VALUES ('a')")
    assert "Removing Syzygy's empty journal... OK" in migrate("shop", "0001")
    assert "syzygy_" not in str(connection.introspection.table_names())


def test_constraint_that_rows_violate_is_tried_once(books: Books) -> None:
    books.deploy(n=models.IntegerField(unique=True))
    books.insert(title="a", n=1)
    books.add(alter_n(models.IntegerField()))
    migrate()
    execute("INSERT INTO shop_book (title, n) VALUES ('b', 1)")
    assert migrate("shop", "0001").count("Restoring UNIQUE on shop_book.n") == 1


def insert_as_old_release(apps: Any, schema_editor: Any) -> None:
    execute("INSERT INTO shop_book (title) VALUES ('old')")


@only_servers
@pytest.mark.parametrize(
    "later",
    [
        [ALLOW_NULL],
        [migrations.RemoveField("book", "n")],
        [alter_n(models.IntegerField(default=6)), migrations.RemoveField("book", "n")],
        [alter_n(models.IntegerField()), migrations.RemoveField("book", "n")],
    ],
    ids=["nullable", "removed", "altered", "without-default"],
)
def test_old_release_inserts_during_the_second_command(
    books: Books, later: list[Any]
) -> None:
    books.deploy()
    books.add(add_n(REQUIRED))
    books.add(migrations.RunPython(migrations.RunPython.noop, insert_as_old_release))
    for operation in later:
        books.add(operation)
    migrate()
    migrate("shop", "0001_step", "--pre-deploy")
    migrate("shop", "0001_step")
    assert column("title") == ["old"]
    assert schema() == schema("other")


def clear_words(apps: Any, schema_editor: Any) -> None:
    books = apps.get_model("shop", "Book").objects.using(schema_editor.connection.alias)
    books.filter(n="many").update(n=None)


@only_servers
def test_reverse_code_prepares_the_rows_of_a_large_table(books: Books) -> None:
    books.deploy(n=models.IntegerField(null=True))
    books.insert(title="a", n=1)
    books.add(
        alter_n(char(null=True)),
        migrations.RunPython(migrations.RunPython.noop, clear_words),
    )
    migrate()
    execute("INSERT INTO shop_book (title, n) VALUES ('b', 'many')")
    books.count_as_large()
    migrate_as_planned("shop", "0001")
    assert column("n") == [1, None]
    assert schema() == schema("other")


@pytest.mark.parametrize("by_release", [False, True])
def test_new_release_inserts_between_two_reverted_migrations(
    books: Books, by_release: bool
) -> None:
    books.deploy(n=REQUIRED)
    books.add(
        migrations.RunSQL("SELECT 1", "INSERT INTO shop_book (title) VALUES ('new')"),
        stage="post_deploy",
    )
    books.add(migrations.RemoveField("book", "n"))
    migrate()
    if by_release:
        migrate("--rollback-to", old_release())
    else:
        migrate("shop", "0001", "--pre-deploy")
    assert column("title") == ["new"]


@only_servers
def test_column_is_not_made_required_just_before_it_is_dropped(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(add_n(REQUIRED))
    books.add(ALLOW_NULL)
    migrate()
    with recording_ddl() as sent:
        migrate("shop", "0001")
    assert not [sql for sql in sent if "NOT NULL" in sql]
