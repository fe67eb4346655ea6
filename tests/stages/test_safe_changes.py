"""Safe changes run before the rollout, while similar unsafe ones are held back."""

from typing import Any

import pytest
from django.core.management import CommandError
from django.db import IntegrityError, connection, migrations
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ProjectState
from django.db.models import (
    BigAutoField,
    CheckConstraint,
    Deferrable,
    F,
    Index,
    IntegerField,
    ManyToManyField,
    PositiveIntegerField,
    Q,
    UniqueConstraint,
)

from syzygy import Stage
from syzygy.operations import ConvertFields
from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.changes import changed, develop
from tests.support.commands import migrate, run
from tests.support.fields import char, refer
from tests.support.makemigrations import make
from tests.support.marks import only_mysql, only_postgresql, only_servers
from tests.support.planned import migrate_as_planned
from tests.support.rollbacks import old_release
from tests.support.sql import applied, column, execute

ID_FIELD = "id", BigAutoField(primary_key=True)


# Check constraints on new columns


@only_postgresql
@pytest.mark.parametrize("options", [{"null": True}, {"default": 1, "db_index": True}])
def test_check_of_new_column_is_validated_online(
    books: Books, settings: Any, options: dict[str, Any]
) -> None:
    """Each PositiveIntegerField's check is validated separately and named as in Django.

    That holds even if the usual name is taken or too long.

    ``migrate_as_planned()`` runs ``migrate`` and returns the steps of its plan.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.execute_in_both(
        "ALTER TABLE shop_book ADD CONSTRAINT shop_book_taken_check CHECK (n > 0)"
    )
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    # PostgreSQL cuts off the last two names at the same place.
    names = ["stock", "taken", "x" * 60 + "a", "x" * 60 + "b"]
    books.add(
        *[
            migrations.AddField("Book", name, PositiveIntegerField(**options))
            for name in names
        ]
    )

    steps = migrate_as_planned("--pre-deploy", verbosity=0)

    validations = [sql for step in steps for sql in step["sql"] if "VALIDATE" in sql]
    assert len(validations) == len(names)
    with pytest.raises(IntegrityError, match="shop_book_stock_check"):
        execute("UPDATE shop_book SET stock = -1")

    # The old release can still insert rows.
    execute("INSERT INTO shop_book (title, n) VALUES ('b', NULL)")
    execute("DELETE FROM shop_book WHERE title = 'b'")
    migrate_as_planned(verbosity=0)
    books.assert_same_as_django()


# AddConstraintNotValid and ValidateConstraint


@only_postgresql
def test_unrelated_migrations_overtake_a_validation(books: Books) -> None:
    from django.contrib.postgres import operations  # This needs psycopg.

    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    check = CheckConstraint(condition=Q(n__gt=0), name="positive")
    books.add(operations.AddConstraintNotValid("Book", check))
    books.add(operations.ValidateConstraint("Book", "positive"))
    books.add(migrations.AddField("Book", "stock", IntegerField(default=1)))
    books.add(
        migrations.RunSQL("UPDATE shop_book SET stock = 2", ""), stage="pre_deploy"
    )

    migrate("--pre-deploy")

    assert applied() == ["0001", "0004", "0005"]
    # The check doesn't exist yet.
    execute("INSERT INTO shop_book (title, n) VALUES ('b', -1)")
    execute("DELETE FROM shop_book WHERE title = 'b'")

    migrate()
    books.assert_same_as_django()


@only_postgresql
def test_removal_of_the_constraint_does_not_overtake_its_validation(
    books: Books,
) -> None:
    from django.contrib.postgres import operations  # This needs psycopg.

    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    check = CheckConstraint(condition=Q(n__gt=0), name="positive")
    books.add(operations.AddConstraintNotValid("Book", check))
    books.add(operations.ValidateConstraint("Book", "positive"))
    books.add(migrations.RemoveConstraint("Book", "positive"))

    error = run("migrate", "--pre-deploy", status=1)

    assert "lifts a restriction" in error
    assert applied() == ["0001"]


# SQL that drops what the models no longer have


def deploy_with_code_and_tags_removed_from_state(books: Books) -> None:
    """Apply 0001 and 0002, which leave behind a column and tables with no model.

    The column is "code", which is "abc" in the only book. The tables are shop_tag and
    shop_book_tags.
    """
    books.deploy(n=IntegerField(null=True), code=char(null=True))
    books.insert(title="a", n=1, code="abc")
    removals = [
        migrations.RemoveField("Book", "code"),
        migrations.RemoveField("Book", "tags"),
        migrations.DeleteModel("Tag"),
    ]
    books.add(
        migrations.CreateModel("Tag", [ID_FIELD]),
        migrations.AddField("Book", "tags", ManyToManyField("shop.Tag")),
        migrations.SeparateDatabaseAndState(state_operations=removals),
    )
    migrate()


def test_additions_overtake_sql_that_drops(books: Books) -> None:
    """0001 and 0002 are applied. They leave the column "code" ("abc" in the only book)
    and the tables shop_tag and shop_book_tags in the database, but not in any model.
    0003 drops them after the rollout, and 0004 runs ahead of it.
    """
    deploy_with_code_and_tags_removed_from_state(books)
    books.add(
        migrations.RunSQL(
            "ALTER TABLE shop_book DROP COLUMN code; "
            "DROP TABLE shop_book_tags; DROP TABLE shop_tag"
        )
    )
    # SQLite copies the table for the new field.
    books.add(
        migrations.AddField("Book", "stock", IntegerField(default=1)),
        migrations.CreateModel("Shelf", [ID_FIELD, ("code", char())]),
    )

    migrate_as_planned("--pre-deploy", verbosity=0)
    assert applied() == ["0001", "0002", "0004"]
    assert column("code") == ["abc"]
    migrate_as_planned(verbosity=0)

    books.assert_same_as_django()


def test_rollback_keeps_the_column_of_an_overtaken_drop(books: Books) -> None:
    """0001 and 0002 are applied. They leave the column "code" ("abc" in the only book)
    and the tables shop_tag and shop_book_tags in the database, but not in any model.
    0004 runs ahead of the drop, and unapplying it mustn't lose the column.
    """
    deploy_with_code_and_tags_removed_from_state(books)
    books.add(migrations.RunSQL("ALTER TABLE shop_book DROP COLUMN code"))
    books.add(
        migrations.AddField("Book", "stock", IntegerField(default=1, db_index=True))
    )

    migrate("--pre-deploy")
    migrate("--pre-deploy", "shop", "0002")
    migrate("shop", "0002")

    assert applied() == ["0001", "0002"]
    assert column("code") == ["abc"]


def test_addition_overtakes_sql_that_follows_a_postponed_drop(books: Books) -> None:
    """0001 and 0002 are applied. They leave the column "code" ("abc" in the only book)
    and the tables shop_tag and shop_book_tags in the database, but not in any model.
    """
    deploy_with_code_and_tags_removed_from_state(books)
    books.add(migrations.RemoveField("Book", "n"))
    books.add(migrations.RunSQL("ALTER TABLE shop_book DROP COLUMN code"))
    books.add(migrations.AddField("Book", "stock", IntegerField(default=1)))

    migrate("--pre-deploy")
    assert applied() == ["0001", "0002", "0005"]
    migrate()

    books.assert_same_as_django()


@pytest.mark.parametrize(
    ("sql", "operation"),
    [
        pytest.param(
            "ALTER TABLE shop_book DROP COLUMN code",
            migrations.AddField("Book", "isbn", char(null=True, db_column="CODE")),
            id="same-column",
        ),
        pytest.param(
            "ALTER TABLE shop_book DROP COLUMN code",
            migrations.RunSQL("DELETE FROM shop_book"),
            id="delete",
        ),
        pytest.param(
            "ALTER TABLE shop_book DROP COLUMN code, ALTER COLUMN n SET DEFAULT 1",
            migrations.AddField("Book", "stock", IntegerField(default=1)),
            id="sql-does-more",
        ),
        pytest.param(
            "DROP INDEX IF EXISTS by_n; ALTER TABLE shop_book DROP COLUMN code",
            migrations.AddIndex("Book", Index(fields=["n"], name="by_n")),
            id="same-index",
        ),
        pytest.param(
            "DROP TABLE shop_book_tags; DROP TABLE shop_tag",
            migrations.CreateModel("Tag", [ID_FIELD]),
            id="same-table",
        ),
        pytest.param(
            "DROP TABLE shop_book_tags; DROP TABLE shop_tag",
            migrations.AddField("Book", "tags", ManyToManyField("shop.Book")),
            id="same-join-table",
        ),
    ],
)
def test_operation_that_may_depend_on_a_drop_does_not_overtake_it(
    books: Books, sql: str, operation: Any
) -> None:
    """0001 and 0002 are applied. They leave the column "code" ("abc" in the only book)
    and the tables shop_tag and shop_book_tags in the database, but not in any model.
    0003 drops some of them after the rollout. 0004 is needed before it but can't safely
    run first, so the deployment is refused.
    """
    deploy_with_code_and_tags_removed_from_state(books)
    books.add(migrations.RunSQL(sql))
    books.add(operation)

    error = run("migrate", "--pre-deploy", status=1)

    assert "It depends on shop.0003_step" in error
    assert applied() == ["0001", "0002"]


# Unique constraints that the old release can't violate


@pytest.mark.parametrize(
    "operations",
    [
        [
            migrations.RemoveConstraint("Book", "old"),
            migrations.AddConstraint(
                "Book", UniqueConstraint(fields=["title", "n"], name="new")
            ),
        ],
        [
            migrations.RemoveConstraint("Book", "old"),
            migrations.AlterUniqueTogether("Book", {("n", "title")}),
        ],
        [
            migrations.RemoveConstraint("Book", "old"),
            migrations.AlterField("Book", "title", char(unique=True)),
        ],
    ],
)
def test_weaker_unique_constraint_replaces_the_old_one_at_once(
    books: Books, operations: list[Any]
) -> None:
    """The old release only writes unique titles, so it can't violate the new one."""
    books.deploy(
        n=IntegerField(null=True),
        options={"constraints": [UniqueConstraint(fields=["title"], name="old")]},
    )
    books.insert(title="a", n=1)
    books.add(*operations)

    migrate("--pre-deploy")

    assert "0002" in applied()
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title, n) VALUES ('a', 1)")

    migrate()
    books.assert_same_as_django()

    # In a rollback, it stays until the new release has stopped.
    migrate("--pre-deploy", "shop", "0001")
    assert applied() == ["0001", "0002"]


@pytest.mark.parametrize(
    ("old", "earlier", "new"),
    [
        pytest.param(
            UniqueConstraint(fields=["title", "n"], name="old"),
            [],
            UniqueConstraint(fields=["title"], name="new"),
            id="fewer-fields",
        ),
        pytest.param(
            UniqueConstraint(fields=["title"], name="old", condition=Q(n=1)),
            [],
            UniqueConstraint(fields=["title", "n"], name="new"),
            id="old-is-partial",
        ),
        pytest.param(
            UniqueConstraint(
                fields=["title"], name="old", deferrable=Deferrable.DEFERRED
            ),
            [],
            UniqueConstraint(fields=["title", "n"], name="new"),
            id="old-is-deferred",
        ),
        pytest.param(
            UniqueConstraint(fields=["n"], name="old"),
            [],
            UniqueConstraint(fields=["n"], name="new", nulls_distinct=False),
            id="nulls-not-distinct",
        ),
        pytest.param(
            UniqueConstraint(fields=["id"], name="old"),
            [migrations.AlterField("Book", "title", char(unique=True))],
            UniqueConstraint(fields=["title", "n"], name="new"),
            id="implied-by-a-new-one",
        ),
        pytest.param(
            UniqueConstraint(fields=["title"], name="old"),
            [migrations.AlterField("Book", "title", char(5))],
            UniqueConstraint(fields=["title", "n"], name="new"),
            id="shorter-field",
        ),
    ],
)
def test_unique_constraint_that_the_old_release_may_violate_is_postponed(
    books: Books, old: UniqueConstraint, earlier: list[Any], new: UniqueConstraint
) -> None:
    """The ``old`` constraint doesn't guarantee that the ``new`` one holds.

    ``earlier`` holds the operations of 0002, and 0003 adds the new constraint.
    """
    books.deploy(n=IntegerField(null=True), options={"constraints": [old]})
    books.add(*earlier)
    books.add(migrations.AddConstraint("Book", new))

    migrate("--pre-deploy")

    assert "0003" not in applied()


def test_old_constraint_implies_nothing_under_another_collation(books: Books) -> None:
    """The old release may write both "a" and "A", which may now count as equal."""
    collations = {"sqlite": "nocase", "postgresql": "C", "mysql": "utf8mb4_unicode_ci"}
    title = char(db_collation=collations[VENDOR])
    books.deploy(
        n=IntegerField(null=True),
        options={"constraints": [UniqueConstraint(fields=["title"], name="old")]},
    )
    books.insert(title="a", n=1)
    books.add(
        migrations.RemoveConstraint("Book", "old"),
        migrations.AlterField("Book", "title", title),
        stage=Stage.PRE_DEPLOY,
    )
    books.add(
        migrations.AddConstraint(
            "Book", UniqueConstraint(fields=["title", "n"], name="new")
        )
    )
    books.project.accept_gaps()

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, n) VALUES ('A', 1)")

    assert applied() == ["0001", "0002"]


@pytest.mark.parametrize("names", [("title", "note"), ("title",)])
def test_constraint_that_a_postponed_migration_has_lifted_implies_nothing(
    books: Books, names: tuple[str, ...]
) -> None:
    """The unique title in 0001 is being replaced by 0002, which is still postponed.

    It doesn't make 0003's constraint safe, so duplicates can still be inserted.
    """
    options = {"unique_together": {("title",)}}
    fields = {name: char(null=True) for name in ("n", "code", "note")}
    books.deploy(options=options, **fields)
    books.add(
        migrations.AlterUniqueTogether("Book", {("n",)}),
        migrations.RemoveField("Book", "code"),
    )
    migrate("--pre-deploy")
    books.add(
        migrations.AddConstraint("Book", UniqueConstraint(fields=names, name="new"))
    )
    books.project.accept_gaps()

    migrate("--pre-deploy")

    assert "0003" not in applied()
    execute("INSERT INTO shop_book (title, note) VALUES ('a', 'b'), ('a', 'b')")


def test_weaker_unique_together_can_follow_a_postponed_migration(books: Books) -> None:
    """It's postponed along with the migration before it, rather than refused."""
    options = {"unique_together": {("title",)}}
    books.deploy(n=IntegerField(null=True), options=options)
    books.insert(title="a", n=1)
    books.add(
        migrations.RunSQL("UPDATE shop_book SET n = n", ""), stage=Stage.POST_DEPLOY
    )
    books.add(migrations.AlterUniqueTogether("Book", {("title", "n")}))
    books.project.accept_gaps()

    migrate("--pre-deploy")

    assert "0003" not in applied()
    execute("INSERT INTO shop_book (title, n) VALUES ('a', 2)")


def test_weaker_unique_together_can_share_a_post_deploy_migration(books: Books) -> None:
    """It's postponed along with the rest of its migration, rather than refused."""
    options = {"unique_together": {("title",)}}
    books.deploy(n=IntegerField(null=True), code=char(null=True), options=options)
    books.add(
        migrations.RunSQL("UPDATE shop_book SET n = n", ""),
        migrations.AlterUniqueTogether("Book", {("title", "n")}),
        migrations.RemoveField("Book", "code"),
        ignore="undeclared-stage",
    )
    books.project.accept_gaps()

    migrate("--pre-deploy")

    assert "0002" not in applied()
    execute("INSERT INTO shop_book (title, n) VALUES ('a', 1)")
    execute("INSERT INTO shop_book (title, n) VALUES ('a', 2)")


# Checks that the old release can't violate


def add_book_check(condition: Q) -> migrations.AddConstraint:
    return migrations.AddConstraint(
        "Book", CheckConstraint(condition=condition, name="valid")
    )


@pytest.mark.parametrize(
    "condition",
    [
        ~Q(size=0),
        Q(size__isnull=True) | Q(size__in=[1, 2]),
        ~(Q(size__isnull=False) & ~Q(size__range=(1, F("size")))),
    ],
)
def test_check_that_null_satisfies_is_added_with_its_field(
    books: Books, condition: Q
) -> None:
    """The old release leaves the new column NULL, so the check can run pre-deploy."""
    books.deploy(n=IntegerField(null=True))
    books.add(
        migrations.AddField("Book", "size", IntegerField(null=True)),
        add_book_check(condition),
    )

    migrate("--pre-deploy")

    assert "0002" in applied()
    execute("INSERT INTO shop_book (title, n) VALUES ('a', NULL)")
    with pytest.raises(IntegrityError):
        execute("UPDATE shop_book SET size = 0")


@pytest.mark.parametrize(
    ("field", "condition", "later"),
    [
        pytest.param(IntegerField(null=True), Q(size__isnull=False), [], id="not-null"),
        pytest.param(
            IntegerField(null=True),
            ~(Q(size__isnull=True) | Q(size=1)),
            [],
            id="negated",
        ),
        pytest.param(IntegerField(null=True), ~Q(size=None), [], id="not-none"),
        pytest.param(
            IntegerField(null=True), Q(size__gt=0) & Q(n__gt=0), [], id="old-column"
        ),
        pytest.param(
            IntegerField(null=True, default=0), Q(size__gt=0), [], id="default"
        ),
        pytest.param(
            IntegerField(null=True, db_default=0), Q(size__gt=0), [], id="db-default"
        ),
        pytest.param(
            IntegerField(null=True),
            Q(size__gt=0),
            [migrations.AlterField("Book", "size", IntegerField(default=0))],
            id="later-default",
        ),
        pytest.param(
            IntegerField(null=True),
            Q(size__gt=0),
            [
                ConvertFields("Book", {"size": F("n")}, {"n": F("size")}),
                migrations.RemoveField("Book", "n"),
            ],
            id="later-conversion",
        ),
    ],
)
def test_check_that_the_old_release_may_violate_is_postponed(
    books: Books, field: Any, condition: Q, later: list[Any]
) -> None:
    """The check rejects NULL, involves an old column, or sees a filled-in value.

    0002 adds "size", 0003 adds a check with ``condition``, and 0004 has the ``later``
    operations. The old release's INSERT has to keep working.
    """
    books.deploy(n=IntegerField(null=True))
    books.add(migrations.AddField("Book", "size", field))
    books.add(add_book_check(condition))
    books.add(*later)

    migrate("--pre-deploy")
    assert "0003" not in applied()
    execute("INSERT INTO shop_book (title, n) VALUES ('a', 0)")


def test_check_from_makemigrations_can_wait_for_a_later_default(books: Books) -> None:
    """Three runs of ``makemigrations`` add a book, a checked field and its default.

    The default violates the check, which mustn't break the old release's inserts.
    """
    check = CheckConstraint(condition=Q(size__gt=0), name="valid")
    model_changes: list[Any] = [
        {"Book.size": IntegerField(null=True), "Book": {"constraints": [check]}},
        {"Book.size": IntegerField(default=0)},
    ]
    state = develop(
        books.project, ProjectState(), {"Book.title": char()}, disable_syzygy=False
    )
    migrate()
    for change in model_changes:
        state = develop(books.project, state, change, disable_syzygy=False)

    migrate("--pre-deploy")

    execute("INSERT INTO shop_book (title) VALUES ('a')")


# Unique indexes in RunSQL


@pytest.mark.parametrize(
    "sql",
    [
        "CREATE UNIQUE INDEX one ON shop_book (title)",
        (
            "DELETE FROM shop_book WHERE title = ''; "
            "CREATE UNIQUE INDEX one ON shop_book (title)"
        ),
        pytest.param(
            "ALTER TABLE shop_book ADD CONSTRAINT one UNIQUE (title)",
            marks=only_servers,
        ),
        pytest.param(
            [
                "DROP INDEX CONCURRENTLY IF EXISTS one",
                'CREATE UNIQUE INDEX CONCURRENTLY one ON "shop_book" (lower("title"))',
            ],
            marks=only_postgresql,
        ),
        pytest.param(
            [
                "CREATE UNIQUE INDEX one ON shop_book (title)",
                "ALTER TABLE shop_book ADD UNIQUE USING INDEX one",
            ],
            marks=only_postgresql,
        ),
    ],
)
def test_unique_index_in_sql_is_postponed(books: Books, sql: Any) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.add(migrations.RunSQL(sql), atomic=False)
    books.add(migrations.AddField("Book", "note", char(null=True)))

    migrate("--pre-deploy")
    assert applied() == ["0001", "0003"]
    # The old release can still write a duplicate.
    execute("INSERT INTO shop_book (title, n) VALUES ('a', 2)")
    execute("DELETE FROM shop_book WHERE n = 2")
    migrate()

    books.assert_same_as_django()


@pytest.mark.parametrize(
    "operations",
    [
        [migrations.RunSQL("CREATE UNIQUE INDEX one ON shop_book (title, n)")],
        [
            migrations.AddField("Book", "size", IntegerField(null=True)),
            migrations.RunSQL("CREATE UNIQUE INDEX one ON shop_book (title, size)"),
        ],
        [
            migrations.CreateModel("Shelf", [ID_FIELD, ("title", char())]),
            migrations.RunSQL("CREATE UNIQUE INDEX one ON shop_shelf (title)"),
        ],
    ],
)
def test_unique_index_that_the_old_release_obeys_is_not_postponed(
    books: Books, operations: list[Any]
) -> None:
    """The index includes a new or already unique column, or is on a new table."""
    books.deploy(n=IntegerField(null=True, unique=True))
    books.add(*operations)

    migrate("--pre-deploy")

    assert "0002" in applied()
    execute("INSERT INTO shop_book (title, n) VALUES ('a', 1)")
    execute("INSERT INTO shop_book (title, n) VALUES ('a', 2)")


@pytest.mark.parametrize(
    ("operations", "reason"),
    [
        (
            [
                migrations.RunSQL(
                    "ALTER TABLE shop_book ADD x integer; "
                    "CREATE UNIQUE INDEX one ON shop_book (title)"
                )
            ],
            "its own RunSQL",
        ),
        (
            [
                migrations.AddField("Book", "stock", IntegerField(default=1)),
                migrations.RunSQL(
                    "UPDATE shop_book SET stock = n; "
                    "CREATE UNIQUE INDEX one ON shop_book (title)"
                ),
            ],
            "its own RunSQL",
        ),
        (
            [
                migrations.AddField("Book", "stock", IntegerField(default=1)),
                migrations.RunSQL("CREATE UNIQUE INDEX one ON shop_book (stock)"),
            ],
            "has to run after",
        ),
    ],
)
def test_unique_index_next_to_a_new_column_is_refused(
    books: Books, operations: list[Any], reason: str
) -> None:
    """The column is needed before the rollout, but the index has to come after."""
    books.deploy(n=IntegerField(null=True))
    books.add(*operations)

    error = run("migrate", "--pre-deploy", status=1)

    assert reason in error
    assert applied() == ["0001"]


# Constraints that Django omits because the database doesn't support them

# MySQL and MariaDB omit conditional and deferrable ones. SQLite omits deferrable ones.
without_deferrable_constraints = pytest.mark.skipif(
    VENDOR == "postgresql", reason="PostgreSQL creates all constraints."
)


@pytest.mark.parametrize(
    "constraint",
    [
        pytest.param(
            UniqueConstraint(fields=["title"], condition=Q(n=1), name="one"),
            id="conditional",
            marks=pytest.mark.skipif(VENDOR == "mysql", reason="MySQL omits it."),
        ),
        pytest.param(
            UniqueConstraint(
                fields=["title"], deferrable=Deferrable.DEFERRED, name="one"
            ),
            id="deferred",
            marks=only_postgresql,
        ),
    ],
)
def test_constraint_that_the_server_creates_cannot_share_a_migration_with_a_new_field(
    books: Books, constraint: UniqueConstraint
) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.add(
        migrations.AddField("Book", "note", char(null=True)),
        migrations.AddConstraint("Book", constraint),
    )

    error = run("migrate", "--pre-deploy", status=1)

    assert "has to run after" in error
    assert applied() == ["0001"]


@without_deferrable_constraints
@pytest.mark.parametrize(
    "constraint",
    [
        pytest.param(
            UniqueConstraint(fields=["title"], condition=Q(n=1), name="one"),
            id="conditional",
            marks=only_mysql,
        ),
        pytest.param(
            UniqueConstraint(
                fields=["title"], deferrable=Deferrable.DEFERRED, name="one"
            ),
            id="deferred",
        ),
    ],
)
def test_omitted_constraint_can_share_a_migration_with_a_new_field(
    books: Books, constraint: UniqueConstraint
) -> None:
    """Django doesn't create this constraint here, so it can't reject any rows."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.add(
        migrations.AddField("Book", "note", char(null=True)),
        migrations.AddConstraint("Book", constraint),
    )

    migrate_as_planned("--pre-deploy")

    assert applied() == ["0001", "0002"]
    books.insert(title="a", n=1)

    migrate()
    books.assert_same_as_django()


class CustomAddConstraint(migrations.AddConstraint):
    """A subclass, which might generate different SQL."""


class CustomUniqueConstraint(UniqueConstraint):
    """A subclass, which might generate different SQL."""


ADD_DEFERRED_AND_CHECK = [
    migrations.AddConstraint(
        "Book",
        UniqueConstraint(fields=["title"], deferrable=Deferrable.DEFERRED, name="one"),
    ),
    add_book_check(Q(n__gt=0)),
]


@without_deferrable_constraints
@pytest.mark.parametrize(
    "operation",
    [
        CustomAddConstraint(
            "Book",
            UniqueConstraint(
                fields=["title"], deferrable=Deferrable.DEFERRED, name="one"
            ),
        ),
        migrations.AddConstraint(
            "Book",
            CustomUniqueConstraint(
                fields=["title"], deferrable=Deferrable.DEFERRED, name="one"
            ),
        ),
        migrations.SeparateDatabaseAndState(
            ADD_DEFERRED_AND_CHECK, ADD_DEFERRED_AND_CHECK
        ),
    ],
    ids=["operation", "constraint", "nested"],
)
def test_omitted_constraint_is_refused_next_to_a_new_field_if_other_sql_may_run(
    books: Books, operation: Any
) -> None:
    """Django omits deferrable constraints here, but these operations may do more."""
    books.deploy(n=IntegerField(null=True))
    books.add(migrations.AddField("Book", "note", char(null=True)), operation)

    error = run("migrate", "--pre-deploy", status=1)

    assert "has to run after" in error
    assert applied() == ["0001"]


@without_deferrable_constraints
def test_omitted_constraint_is_removed_along_with_a_field(books: Books) -> None:
    """Django never created the deferrable constraint, so its removal can wait."""
    books.deploy(
        options={
            "constraints": [
                UniqueConstraint(
                    fields=["title"], deferrable=Deferrable.DEFERRED, name="one"
                )
            ]
        },
        code=char(),
        n=IntegerField(),
    )
    books.insert(title="a", code="x", n=1)
    books.add(
        migrations.RemoveConstraint("Book", "one"),
        migrations.RemoveField("Book", "code"),
    )

    migrate_as_planned("--pre-deploy")
    assert applied() == ["0001"]
    migrate("--wait", "0")

    books.assert_same_as_django()


@without_deferrable_constraints
def test_omitted_constraint_does_not_hold_back_a_later_migration(books: Books) -> None:
    """Django doesn't create deferrable constraints here, so nothing is postponed."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.add(
        migrations.AddConstraint(
            "Book",
            UniqueConstraint(
                fields=["title"], deferrable=Deferrable.DEFERRED, name="one"
            ),
        )
    )
    books.add(migrations.RunSQL("CREATE INDEX by_n ON shop_book (n)"))

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002", "0003"]


@without_deferrable_constraints
def test_omitted_constraint_that_the_same_deployment_removes_is_skipped(
    books: Books,
) -> None:
    """0003 removes the constraint, and can still run ahead of 0002, which adds it."""
    books.deploy(code=char(), n=IntegerField())
    books.insert(title="a", code="x", n=1)
    books.add(
        migrations.AddConstraint(
            "Book",
            UniqueConstraint(
                fields=["title"], deferrable=Deferrable.DEFERRED, name="one"
            ),
        ),
        migrations.RemoveField("Book", "code"),
    )
    books.add(
        migrations.RemoveConstraint("Book", "one"),
        migrations.AddField("Book", "note", char(null=True)),
    )

    migrate("--pre-deploy")

    assert applied() == ["0001", "0003"]


# A deletion that is declared to run before the rollout


def deploy_with_job_and_shelf(books: Books, *, extra: Any) -> None:
    """Apply 0001 and 0002, which create Book, Shelf and Job and add ``Book.extra``.

    Job has foreign keys to both of the other models.
    """
    books.deploy()
    books.insert(title="a")
    relations = [("book", refer("shop.Book")), ("shelf", refer("shop.Shelf"))]
    books.add(
        migrations.CreateModel("Shelf", [ID_FIELD]),
        migrations.CreateModel("Job", [ID_FIELD, *relations]),
        migrations.AddField("Book", "extra", extra),
    )
    migrate()


@pytest.mark.parametrize(
    "field",
    [char(default=""), refer("shop.Shelf", null=True), ManyToManyField("shop.Shelf")],
    ids=["text", "key", "many"],
)
def test_declared_deletion_overtakes_the_removal_of_an_unrelated_field(
    books: Books, field: Any
) -> None:
    """0004 recreates Job before the rollout, while 0003's removal is postponed.

    0001 and 0002 are applied. They create Book, Shelf, and Job, and add the field
    ``Book.extra``.
    """
    deploy_with_job_and_shelf(books, extra=field)
    books.add(migrations.RemoveField("Book", "extra"))
    books.add(
        migrations.DeleteModel("Job"),
        migrations.CreateModel("Job", [ID_FIELD, ("size", char())]),
        stage=Stage.PRE_DEPLOY,
        ignore="wrong-stage",
    )

    migrate_as_planned("--pre-deploy")
    assert applied() == ["0001", "0002", "0004"]

    # Later commands accept the order.
    migrate("--pre-deploy", "--check")
    migrate_as_planned("--wait", "0")
    books.assert_same_as_django()

    # A rollback unapplies both in its second stage.
    migrate("--pre-deploy", "--rollback-to", old_release())
    assert applied() == ["0001", "0002", "0004"]
    migrate("--rollback-to", old_release(), "--wait", "0")
    assert applied() == ["0001", "0002"]


@pytest.mark.parametrize(
    "field",
    [
        refer("shop.Job", null=True, related_name="+"),
        ManyToManyField("shop.Job", related_name="+"),
        ManyToManyField("shop.Shelf", through="shop.Job"),
    ],
    ids=["key", "many", "through"],
)
def test_declared_deletion_waits_for_a_field_that_refers_to_the_model(
    books: Books, field: Any
) -> None:
    """0001 and 0002 are applied. They create Book, Shelf, and Job, and add the field
    ``Book.extra``. That field refers to Job until the post-deploy 0003 removes it, so
    0004 can't delete the model before the rollout.
    """
    deploy_with_job_and_shelf(books, extra=field)
    books.add(
        migrations.RemoveField("Book", "extra"), migrations.RemoveField("Book", "title")
    )
    books.add(
        migrations.DeleteModel("Job"),
        migrations.CreateModel("Job", [ID_FIELD, ("size", char())]),
        stage=Stage.PRE_DEPLOY,
        ignore="wrong-stage",
    )

    error = run("migrate", "--pre-deploy", status=1)

    assert "Deploy shop.0003_step in an earlier release" in error
    assert applied() == ["0001", "0002"]


def test_declared_deletion_waits_for_a_relation_to_its_earlier_name(
    books: Books,
) -> None:
    """0001 and 0002 are applied. They create Book, Shelf, and Job, and add the field
    ``Book.extra``. That field refers to Job until the post-deploy 0003 removes it, so
    0004 can't delete the model before the rollout.
    """
    deploy_with_job_and_shelf(
        books, extra=refer("shop.Job", null=True, related_name="+")
    )
    books.add(migrations.RemoveField("Book", "extra"))
    books.add(
        migrations.RenameModel("Job", "Task"),
        migrations.DeleteModel("Task"),
        stage=Stage.PRE_DEPLOY,
        ignore="wrong-stage",
    )

    error = run("migrate", "--pre-deploy", status=1)

    assert "Deploy shop.0003_step in an earlier release" in error
    assert applied() == ["0001", "0002"]


def test_declared_deletion_waits_for_another_deletion(books: Books) -> None:
    """0001 and 0002 are applied. They create Book, Shelf, and Job, and add the field
    ``Book.extra``. Job refers to Shelf until the post-deploy 0003 deletes it, so 0004
    can't delete Shelf before the rollout.
    """
    deploy_with_job_and_shelf(books, extra=char(default=""))
    books.add(migrations.RemoveField("Book", "extra"), migrations.DeleteModel("Job"))
    books.add(
        migrations.DeleteModel("Shelf"), stage=Stage.PRE_DEPLOY, ignore="wrong-stage"
    )

    error = run("migrate", "--pre-deploy", status=1)

    assert "Deploy shop.0003_step in an earlier release" in error
    assert applied() == ["0001", "0002"]


def test_undeclared_deletion_that_is_applied_out_of_order_is_an_inconsistent_history(
    books: Books,
) -> None:
    """Syzygy would never have run 0004 ahead of 0003, so Django's error is raised.

    0001 and 0002 are applied. They create Book, Shelf, and Job, and add the field
    ``Book.extra``.
    """
    deploy_with_job_and_shelf(books, extra=char(default=""))
    books.add(migrations.RemoveField("Book", "extra"))
    books.add(migrations.DeleteModel("Job"))
    MigrationRecorder(connection).record_applied("shop", "0004_step")

    with pytest.raises(CommandError, match="is applied before its dependency"):
        migrate()


# Names of tables and targets


def test_empty_db_table_stands_for_the_default_name(books: Books) -> None:
    books.deploy("'Emma'")
    books.add(
        migrations.CreateModel("Tag", [ID_FIELD], {"db_table": ""}),
        migrations.AddField("Book", "tags", ManyToManyField("shop.Tag", db_table="")),
    )

    run("check", "--tag", "syzygy")
    migrate("--pre-deploy")

    execute("INSERT INTO shop_tag (id) VALUES (1)")
    execute("INSERT INTO shop_book_tags (book_id, tag_id) VALUES (1, 1)")
    migrate()
    books.assert_same_as_django()


def deploy_author_and_proxy(books: Books, fields: dict[str, Any]) -> ProjectState:
    """Deploy Author, its proxy Staff, Editor, and then ``fields``."""
    models = develop(
        books.project,
        ProjectState(),
        [
            migrations.CreateModel("Author", [ID_FIELD]),
            migrations.CreateModel("Editor", [ID_FIELD]),
            migrations.CreateModel("Staff", [], {"proxy": True}, ("shop.author",)),
        ],
    )
    models = develop(books.project, models, fields)
    migrate()
    return models


def test_foreign_key_can_move_from_a_deleted_proxy_to_its_model(books: Books) -> None:
    old = deploy_author_and_proxy(books, {"Book.by": refer("shop.Staff")})
    new = changed(old, {"Staff": None, "Book.by": refer("shop.Author")})

    make(books.project, new)
    run("check", "--tag", "syzygy")
    migrate("--pre-deploy")

    staff = old.apps.get_model("shop", "Staff").objects.create()
    old.apps.get_model("shop", "Book").objects.create(by=staff)
    author = new.apps.get_model("shop", "Author").objects.create()
    new.apps.get_model("shop", "Book").objects.create(by=author)
    migrate()
    assert column("by_id") == [staff.pk, author.pk]


def test_foreign_key_cannot_move_from_a_deleted_proxy_to_another_table(
    books: Books,
) -> None:
    old = deploy_author_and_proxy(books, {"Book.by": refer("shop.Staff")})
    new = changed(old, {"Staff": None, "Book.by": refer("shop.Editor")})

    with pytest.raises(CommandError, match="alter-target"):
        make(books.project, new)
