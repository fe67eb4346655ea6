"""An operation only runs ahead of a postponed one if the result stays the same."""

from typing import Any

import pytest
from django.contrib.postgres.operations import (
    CreateCollation,
    CreateExtension,
    RemoveCollation,
    TrigramExtension,
    ValidateConstraint,
)
from django.db import connection, migrations
from django.db.backends.utils import truncate_name
from django.db.migrations.operations.base import Operation
from django.db.models import (
    BigAutoField,
    DateTimeField,
    Field,
    Index,
    IntegerField,
    ManyToManyField,
    UniqueConstraint,
)

from syzygy.analysis.operation_info import analyze
from syzygy.stages.ordering.overtaking import can_swap
from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out
from tests.support.fields import char, money, refer
from tests.support.marks import only_postgresql
from tests.support.rollbacks import without
from tests.support.sql import applied, column, query


def can_run_ahead(later: Operation, *, of: Operation) -> bool:
    """Return whether ``later`` can be applied before an earlier, postponed one."""
    return can_swap(analyze([later], "shop"), analyze([of], "shop"))


@pytest.mark.parametrize(
    ("field", "expected"),
    [
        pytest.param(IntegerField(), True, id="keeps-values"),
        pytest.param(money(6, 1), False, id="rounds"),
        pytest.param(char(db_collation="C"), False, id="compares-differently"),
        pytest.param(char(blank=True), False, id="empty-string-for-null"),
        pytest.param(DateTimeField(auto_now=True), False, id="time-for-null"),
    ],
)
def test_data_migration_overtakes_only_an_alteration_that_keeps_the_values(
    field: Field, expected: bool
) -> None:
    """``expected`` is whether the UPDATE may run before an earlier, postponed
    ``AlterField`` to ``field``. It can't if the alteration might change values or how
    they compare.
    """
    assert (
        can_run_ahead(
            migrations.RunSQL("UPDATE shop_book SET n = n"),
            of=migrations.AlterField("Book", "n", field),
        )
        is expected
    )


def test_data_migration_does_not_overtake_an_addition() -> None:
    assert not can_run_ahead(
        migrations.RunSQL("UPDATE shop_book SET n = n"),
        of=migrations.AddField("Book", "n", IntegerField(null=True)),
    )


def test_unrelated_model_overtakes_sql_that_drops() -> None:
    assert can_run_ahead(
        migrations.CreateModel("Shelf", []), of=migrations.RunSQL("DROP TABLE links")
    )


@pytest.mark.parametrize(
    ("drop", "addition"),
    [
        pytest.param(
            migrations.RemoveField("Book", "shelf_id"),
            migrations.AddField("Book", "shelf", refer("shop.Shelf")),
            id="column-of-a-foreign-key",
        ),
        pytest.param(
            migrations.RunSQL("DROP TABLE links"),
            migrations.CreateModel("Shelf", [], {"db_table": "links"}),
            id="table",
        ),
        pytest.param(
            migrations.RunSQL("DROP INDEX by_n; DROP TABLE links"),
            migrations.CreateModel(
                "Shelf", [], {"indexes": [Index(fields=["n"], name="by_n")]}
            ),
            id="index-of-a-new-model",
        ),
        pytest.param(
            migrations.RunSQL("DROP TABLE shop_shelf_books"),
            migrations.CreateModel("Shelf", [("books", ManyToManyField("shop.Book"))]),
            id="join-table-of-a-new-model",
        ),
        pytest.param(
            migrations.RunSQL("DROP TABLE links"),
            migrations.AddField(
                "Book", "tags", ManyToManyField("shop.Tag", db_table="links")
            ),
            id="named-join-table",
        ),
    ],
)
def test_addition_does_not_overtake_a_drop_of_its_name(
    drop: Operation, addition: Operation
) -> None:
    assert not can_run_ahead(addition, of=drop)


def test_join_table_does_not_overtake_a_drop_of_its_truncated_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Django shortens the join table's name to the one that the SQL drops."""
    monkeypatch.setattr(connection.ops, "max_name_length", lambda: 20)
    table = truncate_name("shop_book_similar_books", 20)
    addition = migrations.AddField(
        "Book", "similar_books", ManyToManyField("shop.Book")
    )

    assert not can_run_ahead(addition, of=migrations.RunSQL(f"DROP TABLE {table}"))


def test_foreign_key_is_not_altered_before_a_validation() -> None:
    """Django would recreate the constraint under a name the validation doesn't use."""
    validation = ValidateConstraint("Book", "book_has_shelf")

    assert can_run_ahead(migrations.AlterField("Book", "title", char()), of=validation)
    assert not can_run_ahead(
        migrations.AlterField("Book", "shelf", refer("Shelf")), of=validation
    )


class CustomRunSQL(migrations.RunSQL):
    """A subclass, which might run more than its SQL."""


class CustomAddConstraint(migrations.AddConstraint):
    """A subclass, which might do more than add its constraint."""


def read_books(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Book").objects.count()


def delete_books(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Book").objects.all().delete()


def run_sql(apps: Any, editor: Any) -> None:
    editor.execute("SELECT 1")


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        (migrations.RunSQL("UPDATE shop_book SET n = n"), True),
        (CustomRunSQL("UPDATE shop_book SET n = n"), False),
        (migrations.RunSQL("INSERT INTO shop_shelf VALUES (1)"), False),
        (migrations.RunSQL("DELETE FROM shop_book"), False),
        (migrations.RunSQL("CALL clean_up()"), False),
        (migrations.RunSQL("CREATE INDEX IF NOT EXISTS by_n ON shop_book (n)"), False),
        (migrations.RunPython(read_books), True),
        (migrations.RunPython(delete_books), False),
        (migrations.RunPython(run_sql), False),
        (migrations.AlterField("Book", "n", IntegerField()), True),
        (migrations.AlterField("Book", "n", IntegerField(unique=True)), False),
        (migrations.AlterField("Shelf", "n", IntegerField(db_column="size")), False),
        (migrations.AlterModelTable("Shelf", "shelves"), False),
        (migrations.RenameField("Shelf", "n", "size"), False),
        (migrations.RemoveIndex("Book", "by_n"), True),
        (migrations.AddField("Shelf", "n", IntegerField()), True),
        (migrations.AddField("Shelf", "size", IntegerField()), False),
        (
            migrations.CreateModel("Tag", [("books", ManyToManyField("shop.Book"))]),
            True,
        ),
    ],
)
def test_only_operations_that_cannot_depend_on_a_drop_by_sql_overtake_it(
    later: Operation, expected: bool
) -> None:
    """Nothing overtakes the same SQL in a subclass, which might do more than drop.

    ``expected`` is whether ``later`` may run before the postponed drop of "size".
    ``run_sql`` executes raw SQL, which might use that column.
    """
    drop = "ALTER TABLE shop_shelf DROP COLUMN size"

    assert can_run_ahead(later, of=migrations.RunSQL(drop)) is expected
    assert not can_run_ahead(later, of=CustomRunSQL(drop))


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        (migrations.AlterModelOptions("Book", {"managed": False}), False),
        (migrations.AlterModelOptions("Shelf", {"managed": False}), True),
        (migrations.AlterModelOptions("Book", {"ordering": ["n"]}), True),
        (migrations.DeleteModel("Shelf"), False),
        (migrations.AddField("Shelf", "size", IntegerField()), True),
        (migrations.AddField("Book", "size", IntegerField()), False),
    ],
)
def test_removal_is_overtaken_only_if_it_still_works_afterwards(
    later: Operation, expected: bool
) -> None:
    """The removal would do nothing on an unmanaged Book, and might refer to Shelf."""
    assert can_run_ahead(later, of=migrations.RemoveField("Book", "size")) is expected


def test_validation_is_overtaken_by_the_removal_of_another_constraint_only() -> None:
    validation = ValidateConstraint("Book", "positive")

    assert can_run_ahead(migrations.RemoveConstraint("Book", "other"), of=validation)
    assert not can_run_ahead(
        migrations.RemoveConstraint("Book", "positive"), of=validation
    )


def test_data_migration_does_not_overtake_an_extension() -> None:
    assert not can_run_ahead(
        migrations.RunSQL("UPDATE shop_book SET n = n"), of=CreateExtension("hstore")
    )


@pytest.mark.parametrize(
    ("constraint", "earlier", "expected"),
    [
        pytest.param(
            migrations.AddConstraint(
                "Tag", UniqueConstraint(fields=["n"], name="one_n")
            ),
            migrations.RunSQL("UPDATE shop_book SET n = n"),
            True,
            id="new-table",
        ),
        pytest.param(
            migrations.AlterUniqueTogether("Tag", {("n", "id")}),
            migrations.RunSQL("UPDATE shop_book SET n = n"),
            True,
            id="unique-together",
        ),
        pytest.param(
            migrations.AddConstraint(
                "Book", UniqueConstraint(fields=["n"], name="one_n")
            ),
            migrations.RunSQL("UPDATE shop_book SET n = n"),
            False,
            id="existing-table",
        ),
        pytest.param(
            CustomAddConstraint("Tag", UniqueConstraint(fields=["n"], name="one_n")),
            migrations.RunSQL("UPDATE shop_book SET n = n"),
            False,
            id="subclass",
        ),
        pytest.param(
            migrations.AddConstraint(
                "Tag", UniqueConstraint(fields=["n"], name="one_n")
            ),
            migrations.RunSQL("DROP INDEX one_n"),
            False,
            id="sql-frees-the-name",
        ),
    ],
)
def test_constraint_overtakes_sql_together_with_its_new_table(
    constraint: Operation, earlier: Operation, expected: bool
) -> None:
    """A migration creates Tag and adds a constraint, after one with postponed SQL.

    It can only run first if the constraint is on the new table and the SQL can't affect
    it.
    """
    later = analyze([migrations.CreateModel("Tag", []), constraint], "shop")
    assert can_swap(later, analyze([earlier], "shop")) is expected


# Renames that keep the table or column


def deploy_book_on_shelf(books: Books) -> None:
    """Apply 0001 and 0002, with a nullable key from a book to its shelf's code."""
    books.add(
        migrations.CreateModel(
            "Shelf",
            [
                ("id", BigAutoField(primary_key=True)),
                ("code", IntegerField(unique=True, db_column="code")),
                ("size", IntegerField(db_column="size")),
            ],
            {"db_table": "shop_shelf"},
        )
    )
    books.deploy(shelf=refer("shop.Shelf", to_field="code", null=True))
    books.execute_in_both("INSERT INTO shop_shelf (code, size) VALUES (7, 1)")
    books.insert(title="Emma", shelf_id=7)


@pytest.mark.parametrize(
    "rename",
    [
        pytest.param(migrations.RenameModel("Shelf", "Rack"), id="model"),
        pytest.param(migrations.RenameField("Shelf", "code", "number"), id="to_field"),
    ],
)
def test_rename_waits_for_a_postponed_foreign_key_that_uses_the_old_name(
    books: Books, rename: Operation
) -> None:
    deploy_book_on_shelf(books)
    required = refer("shop.Shelf", to_field="code")
    books.add(migrations.AlterField("Book", "shelf", required))
    books.add(rename)

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002"]

    migrate()

    books.assert_same_as_django()


def test_rename_of_another_field_overtakes_a_foreign_key_to_its_model(
    books: Books,
) -> None:
    deploy_book_on_shelf(books)
    required = refer("shop.Shelf", to_field="code")
    books.add(migrations.AlterField("Book", "shelf", required))
    books.add(migrations.RenameField("Shelf", "size", "width"))

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002", "0004"]

    migrate()

    books.assert_same_as_django()


@pytest.mark.parametrize(
    ("earlier", "expected"),
    [
        (migrations.AlterField("Book", "shelf", refer("Shelf")), False),
        (migrations.AddField("Book", "shelf", refer("shop.shelf")), False),
        (migrations.CreateModel("Tag", [("shelf", refer("shop.Shelf"))]), False),
        (
            migrations.AlterField(
                "Book", "tags", ManyToManyField("shop.Tag", through="shop.Shelf")
            ),
            False,
        ),
        (migrations.AlterField("Book", "shelf", refer("press.Shelf")), True),
        (migrations.AlterField("Book", "shelf", IntegerField()), True),
        (migrations.RemoveField("Book", "shelf"), True),
    ],
)
def test_model_is_only_renamed_ahead_of_operations_that_do_not_name_it(
    earlier: Operation, expected: bool
) -> None:
    rename = migrations.RenameModel("Shelf", "Rack")

    assert can_run_ahead(rename, of=earlier) is expected


def depend_on(books: Books, name: str, dependency: str) -> None:
    """Add a dependency to a migration file. Both are named like "shop.0001_step"."""
    path = books.project.path(*name.split("."))
    key = tuple(dependency.split("."))
    path.write_text(f"{path.read_text()}    dependencies += [{key}]\n")


def deploy_book_and_review(books: Books) -> None:
    """Apply shop.0001 and press.0001, where a review points to a book."""
    books.deploy(
        options={"db_table": "shop_book"}, pages=IntegerField(db_column="pages")
    )
    books.insert(title="Emma", pages=474)
    fields: list[tuple[str, Field]] = [
        ("id", BigAutoField(primary_key=True)),
        ("stars", IntegerField(null=True)),
        ("book", refer("shop.Book", null=True)),
    ]
    review = migrations.CreateModel("Review", fields)
    books.project.add("press", "0001_review", [review])
    depend_on(books, "press.0001_review", "shop.0001_step")
    migrate()


@pytest.mark.parametrize(
    "rename",
    [
        pytest.param(migrations.RenameField("Book", "pages", "length"), id="field"),
        pytest.param(migrations.RenameModel("Book", "Work"), id="model"),
    ],
)
@pytest.mark.parametrize(
    "removal",
    [
        pytest.param(migrations.RemoveField("Review", "stars"), id="column"),
        pytest.param(migrations.RemoveField("Review", "book"), id="foreign-key"),
        pytest.param(migrations.DeleteModel("Review"), id="table"),
    ],
)
def test_rename_overtakes_a_removal_in_another_app(
    books: Books, removal: Operation, rename: Operation
) -> None:
    deploy_book_and_review(books)
    books.project.add("press", "0002_removal", [removal])
    books.add(migrations.AddField("Book", "year", IntegerField(default=1815)), rename)
    depend_on(books, "shop.0002_step", "press.0002_removal")

    migrate("--pre-deploy")

    assert column("year") == [1815]
    assert query("SELECT stars, book_id FROM press_review") == []

    migrate()

    books.assert_same_as_django()


def test_rename_waits_for_a_foreign_key_in_another_app(books: Books) -> None:
    deploy_book_and_review(books)
    required = migrations.AlterField("Review", "book", refer("shop.Book"))
    books.project.add("press", "0002_required", [required])
    books.add(migrations.RenameModel("Book", "Work"))
    depend_on(books, "shop.0002_step", "press.0002_required")

    migrate("--pre-deploy")

    assert applied() == ["0001", "0001"]

    migrate()

    books.assert_same_as_django()


def test_rename_waits_for_the_deletion_of_a_subclass_in_another_app(
    books: Books,
) -> None:
    deploy_book_and_review(books)
    proxy = migrations.CreateModel("Novel", [], {"proxy": True}, ("shop.book",))
    books.project.add("press", "0002_novel", [proxy])
    migrate()
    deletions = [migrations.DeleteModel("Novel"), migrations.DeleteModel("Review")]
    books.project.add("press", "0003_deletions", deletions)
    books.add(migrations.RenameModel("Book", "Work"))
    depend_on(books, "shop.0002_step", "press.0003_deletions")

    migrate("--pre-deploy")

    assert applied() == ["0001", "0001", "0002"]

    migrate()

    books.assert_same_as_django()


# Extensions and collations


@only_postgresql
@pytest.mark.parametrize(
    ("creation", "sql"),
    [
        (TrigramExtension(), "SELECT title FROM shop_book ORDER BY title <-> 'Em'"),
        (
            CreateCollation("plain", "C"),
            "SELECT title FROM shop_book ORDER BY title COLLATE plain",
        ),
    ],
    ids=["extension", "collation"],
)
def test_new_release_has_an_extension_that_follows_a_removal(
    books: Books, creation: Operation, sql: str
) -> None:
    books.deploy(code=char())
    books.insert(title="Emma", code="e")
    books.add(migrations.RemoveField("Book", "code"))
    books.add(creation)

    migrate("--pre-deploy")

    assert query(sql) == [("Emma",)]
    assert column("code") == ["e"]

    migrate()

    books.assert_same_as_django()


@pytest.mark.parametrize(
    ("later", "earlier", "expected"),
    [
        (TrigramExtension(), migrations.RemoveField("Book", "extension"), True),
        (TrigramExtension(), migrations.RunSQL("UPDATE shop_book SET n = n"), True),
        (TrigramExtension(), migrations.RunPython(delete_books), True),
        (TrigramExtension(), migrations.RunSQL("DROP EXTENSION pg_trgm"), False),
        (CreateExtension("earthdistance"), CreateExtension("cube"), False),
        (CreateCollation("plain", "C"), RemoveCollation("plain", "POSIX"), False),
        (
            CreateCollation("plain", "C"),
            migrations.RunSQL("DROP COLLATION plain"),
            False,
        ),
        (RemoveCollation("plain", "C"), migrations.RemoveField("Book", "n"), False),
    ],
)
def test_extension_or_collation_only_waits_for_others_of_its_kind(
    later: Operation, earlier: Operation, expected: bool
) -> None:
    assert can_run_ahead(later, of=earlier) is expected


# SQL that builds an index concurrently

BUILD_PARTIAL_INDEX = (
    "CREATE INDEX CONCURRENTLY IF NOT EXISTS by_title ON shop_book (title) "
    "WHERE title <> ''"
)


@only_postgresql
def test_index_is_removed_before_sql_builds_it_again(books: Books) -> None:
    books.deploy(options={"indexes": [Index(fields=["title"], name="by_title")]})
    books.insert(title="Emma")
    books.add(migrations.RemoveIndex("Book", "by_title"))
    books.add(migrations.RunSQL(BUILD_PARTIAL_INDEX, ""), atomic=False)

    roll_out()

    [(sql,)] = query("SELECT indexdef FROM pg_indexes WHERE indexname = 'by_title'")
    assert "WHERE" in sql
    books.assert_same_as_django()


@only_postgresql
def test_sql_cannot_build_an_index_again_if_its_removal_has_to_wait(
    books: Books,
) -> None:
    index = Index(fields=["title"], name="by_title")
    books.deploy(options={"indexes": [index]}, code=char())
    books.add(
        migrations.RemoveIndex("Book", "by_title"),
        migrations.RemoveField("Book", "code"),
    )
    books.add(migrations.RunSQL(BUILD_PARTIAL_INDEX, ""), name="build", atomic=False)

    assert "Deploy shop.0002_step in an earlier release" in refusal()

    with without(books, "shop.0003_build"):
        roll_out()
    roll_out()

    books.assert_same_as_django()


@pytest.mark.parametrize(
    ("earlier", "expected"),
    [
        (migrations.RemoveIndex("Book", "by_title"), False),
        (migrations.RemoveConstraint("Book", "by_title"), False),
        (migrations.RenameIndex("Book", new_name="old", old_name="by_title"), False),
        (migrations.RemoveIndex("Book", "by_code"), True),
        (migrations.RenameIndex("Book", new_name="old", old_name="by_code"), True),
        (migrations.AlterField("Book", "title", char()), True),
    ],
)
def test_sql_only_builds_an_index_ahead_of_operations_that_do_not_name_it(
    earlier: Operation, expected: bool
) -> None:
    assert can_run_ahead(migrations.RunSQL(BUILD_PARTIAL_INDEX), of=earlier) is expected


@pytest.mark.parametrize(
    "removal",
    [
        migrations.RunSQL(
            "", "", state_operations=[migrations.RemoveField("Book", "pages")]
        ),
        migrations.SeparateDatabaseAndState(
            state_operations=[migrations.RemoveField("Book", "pages")]
        ),
    ],
    ids=["empty-sql", "separate"],
)
def test_data_migration_overtakes_a_removal_from_the_state(
    books: Books, removal: Operation
) -> None:
    books.deploy(pages=IntegerField())
    books.insert(title="Emma", pages=474)
    books.add(removal)
    books.add(
        migrations.RunSQL("UPDATE shop_book SET title = 'Persuasion'", ""),
        ignore="undeclared-stage",
    )

    migrate("--pre-deploy")

    assert applied() == ["0001", "0003"]
    assert column("title") == ["Persuasion"]

    migrate()

    assert applied() == ["0001", "0002", "0003"]
    assert column("pages") == [474]
