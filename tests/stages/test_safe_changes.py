"""Changes that are safe go out, and similar ones that aren't are still held back."""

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

from syzygy.operations import ConvertFields
from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.changes import develop
from tests.support.commands import migrate
from tests.support.fields import char, refer
from tests.support.marks import only_postgresql, only_servers
from tests.support.planned import migrate_as_planned
from tests.support.rollbacks import old_release
from tests.support.sql import applied, column, execute

ID = "id", BigAutoField(primary_key=True)
ADD_STOCK = migrations.AddField("Book", "stock", IntegerField(default=1))


def insert_book(title: str, n: object = "NULL") -> None:
    """Insert a book as the old release does."""
    execute(f"INSERT INTO shop_book (title, n) VALUES ('{title}', {n})")


def assert_refused(match: str) -> None:
    """Assert that the pre-deploy stage is refused, and applies nothing."""
    before = applied()
    with pytest.raises(CommandError, match=match):
        migrate("--pre-deploy")
    assert applied() == before


# The check of a new column


@only_postgresql
@pytest.mark.parametrize("options", [{"null": True}, {"default": 1, "db_index": True}])
def test_check_of_new_column_is_validated_online(
    books: Books, settings: Any, options: dict[str, Any]
) -> None:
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
    insert_book("b")
    execute("DELETE FROM shop_book WHERE title = 'b'")
    migrate_as_planned(verbosity=0)
    books.assert_same_as_django()


# AddConstraintNotValid and ValidateConstraint


@pytest.fixture
def validated(books: Books) -> Books:
    """The books, with pending migrations that add a check and validate it."""
    from django.contrib.postgres import operations  # It needs psycopg.

    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    check = CheckConstraint(condition=Q(n__gt=0), name="positive")
    books.add(operations.AddConstraintNotValid("Book", check))
    books.add(operations.ValidateConstraint("Book", "positive"))
    return books


@only_postgresql
def test_unrelated_migrations_overtake_a_validation(validated: Books) -> None:
    validated.add(ADD_STOCK)
    validated.add(migrations.RunSQL("UPDATE shop_book SET stock = 2", ""))
    migrate("--pre-deploy")
    assert applied() == ["0001", "0004", "0005"]
    insert_book("b", -1)
    execute("DELETE FROM shop_book WHERE title = 'b'")
    migrate()
    validated.assert_same_as_django()


@only_postgresql
def test_removal_of_the_constraint_does_not_overtake_its_validation(
    validated: Books,
) -> None:
    validated.add(migrations.RemoveConstraint("Book", "positive"))
    assert_refused("lifts a restriction")


# SQL that drops what the models no longer have

DROP_CODE = "ALTER TABLE shop_book DROP COLUMN code"
DROP_TAGS = "DROP TABLE shop_book_tags; DROP TABLE shop_tag"


@pytest.fixture
def forgotten(books: Books) -> Books:
    """The books, after a release has removed fields and a model from the state."""
    books.deploy(n=IntegerField(null=True), code=char(null=True))
    books.insert(title="a", n=1, code="abc")
    removals = [
        migrations.RemoveField("Book", "code"),
        migrations.RemoveField("Book", "tags"),
        migrations.DeleteModel("Tag"),
    ]
    books.add(
        migrations.CreateModel("Tag", [ID]),
        migrations.AddField("Book", "tags", ManyToManyField("shop.Tag")),
        migrations.SeparateDatabaseAndState(state_operations=removals),
    )
    migrate()
    return books


def test_additions_overtake_sql_that_drops(forgotten: Books) -> None:
    forgotten.add(migrations.RunSQL(f"{DROP_CODE}; {DROP_TAGS}"))
    # SQLite copies the table for the new field.
    forgotten.add(ADD_STOCK, migrations.CreateModel("Shelf", [ID, ("code", char())]))
    migrate_as_planned("--pre-deploy", verbosity=0)
    assert applied() == ["0001", "0002", "0004"]
    assert column("code") == ["abc"]
    migrate_as_planned(verbosity=0)
    forgotten.assert_same_as_django()


def test_rollback_keeps_the_column_of_an_overtaken_drop(forgotten: Books) -> None:
    forgotten.add(migrations.RunSQL(DROP_CODE))
    forgotten.add(
        migrations.AddField("Book", "stock", IntegerField(default=1, db_index=True))
    )
    migrate("--pre-deploy")
    migrate("--pre-deploy", "shop", "0002")
    migrate("shop", "0002")
    assert applied() == ["0001", "0002"]
    assert column("code") == ["abc"]


def test_addition_overtakes_sql_that_follows_a_postponed_drop(forgotten: Books) -> None:
    forgotten.add(migrations.RemoveField("Book", "n"))
    forgotten.add(migrations.RunSQL(DROP_CODE))
    forgotten.add(ADD_STOCK)
    migrate("--pre-deploy")
    assert applied() == ["0001", "0002", "0005"]
    migrate()
    forgotten.assert_same_as_django()


@pytest.mark.parametrize(
    ("sql", "operation"),
    [
        (
            DROP_CODE,
            migrations.AddField("Book", "isbn", char(null=True, db_column="CODE")),
        ),
        (DROP_CODE, migrations.RunSQL("DELETE FROM shop_book")),
        (f"{DROP_CODE}, ALTER COLUMN n SET DEFAULT 1", ADD_STOCK),
        (
            f"DROP INDEX IF EXISTS by_n; {DROP_CODE}",
            migrations.AddIndex("Book", Index(fields=["n"], name="by_n")),
        ),
        (DROP_TAGS, migrations.CreateModel("Tag", [ID])),
        (DROP_TAGS, migrations.AddField("Book", "tags", ManyToManyField("shop.Book"))),
    ],
)
def test_what_may_need_the_drop_does_not_overtake_it(
    forgotten: Books, sql: str, operation: Any
) -> None:
    forgotten.add(migrations.RunSQL(sql))
    forgotten.add(operation)
    assert_refused("It depends on shop.0003_step")


# Unique constraints that the old release can't violate


def new_unique(*fields: str, name: str = "new", **options: Any) -> UniqueConstraint:
    return UniqueConstraint(fields=fields, name=name, **options)


def is_postponed(books: Books) -> bool:
    """Run the pre-deploy stage, and return whether it postpones the last migration."""
    migrate("--pre-deploy")
    return f"{books.count:04}" not in applied()


ADD_WEAKER = migrations.AddConstraint("Book", new_unique("title", "n"))
ONE_TITLE = {"constraints": [new_unique("title", name="old")]}
REMOVE_OLD = migrations.RemoveConstraint("Book", "old")


@pytest.mark.parametrize(
    "operations",
    [
        [REMOVE_OLD, ADD_WEAKER],
        [REMOVE_OLD, migrations.AlterUniqueTogether("Book", {("n", "title")})],
        [REMOVE_OLD, migrations.AlterField("Book", "title", char(unique=True))],
    ],
)
def test_weaker_unique_constraint_replaces_the_old_one_at_once(
    books: Books, operations: list[Any]
) -> None:
    books.deploy(n=IntegerField(null=True), options=ONE_TITLE)
    books.insert(title="a", n=1)
    books.add(*operations)
    assert not is_postponed(books)
    with pytest.raises(IntegrityError):
        insert_book("a", 1)
    migrate()
    books.assert_same_as_django()
    # In a rollback, it stays until the new release has stopped.
    migrate("--pre-deploy", "shop", "0001")
    assert applied() == ["0001", "0002"]


@pytest.mark.parametrize(
    ("old", "earlier", "new"),
    [
        (new_unique("title", "n", name="old"), [], new_unique("title")),
        (
            new_unique("title", name="old", condition=Q(n=1)),
            [],
            new_unique("title", "n"),
        ),
        (
            new_unique("title", name="old", deferrable=Deferrable.DEFERRED),
            [],
            new_unique("title", "n"),
        ),
        (new_unique("n", name="old"), [], new_unique("n", nulls_distinct=False)),
        # The old release doesn't have the constraint that implies the new one.
        (
            new_unique("id", name="old"),
            [migrations.AlterField("Book", "title", char(unique=True))],
            new_unique("title", "n"),
        ),
        (
            new_unique("title", name="old"),
            [migrations.AlterField("Book", "title", char(5))],
            new_unique("title", "n"),
        ),
    ],
)
def test_unique_constraint_that_the_old_release_may_violate_is_postponed(
    books: Books, old: UniqueConstraint, earlier: list[Any], new: UniqueConstraint
) -> None:
    books.deploy(n=IntegerField(null=True), options={"constraints": [old]})
    books.add(*earlier)
    books.add(migrations.AddConstraint("Book", new))
    assert is_postponed(books)


def test_old_constraint_implies_nothing_under_another_collation(books: Books) -> None:
    """For the old release, "a" and "A" may be different titles."""
    collations = {"sqlite": "nocase", "postgresql": "C", "mysql": "utf8mb4_unicode_ci"}
    title = char(db_collation=collations[VENDOR])
    books.deploy(n=IntegerField(null=True), options=ONE_TITLE)
    books.insert(title="a", n=1)
    books.add_pre_deploy(REMOVE_OLD, migrations.AlterField("Book", "title", title))
    books.add(ADD_WEAKER)
    books.project.accept_gaps()
    migrate("--pre-deploy")
    insert_book("A", 1)
    assert applied() == ["0001", "0002"]


@pytest.mark.parametrize("names", [("title", "note"), ("title",)])
def test_constraint_that_a_postponed_migration_has_lifted_implies_nothing(
    books: Books, names: tuple[str, ...]
) -> None:
    options = {"unique_together": {("title",)}}
    fields = {name: char(null=True) for name in ("n", "code", "note")}
    books.deploy(options=options, **fields)
    books.add(
        migrations.AlterUniqueTogether("Book", {("n",)}),
        migrations.RemoveField("Book", "code"),
    )
    migrate("--pre-deploy")
    books.add(migrations.AddConstraint("Book", new_unique(*names)))
    books.project.accept_gaps()
    assert is_postponed(books)
    execute("INSERT INTO shop_book (title, note) VALUES ('a', 'b'), ('a', 'b')")


def test_weaker_unique_together_can_follow_a_postponed_migration(books: Books) -> None:
    options = {"unique_together": {("title",)}}
    books.deploy(n=IntegerField(null=True), options=options)
    books.insert(title="a", n=1)
    books.add(migrations.RunSQL("UPDATE shop_book SET n = n", ""), stage="post_deploy")
    books.add(migrations.AlterUniqueTogether("Book", {("title", "n")}))
    books.project.accept_gaps()
    assert is_postponed(books)
    insert_book("a", 2)


def test_weaker_unique_together_can_share_a_post_deploy_migration(books: Books) -> None:
    options = {"unique_together": {("title",)}}
    books.deploy(n=IntegerField(null=True), code=char(null=True), options=options)
    books.add(
        migrations.RunSQL("UPDATE shop_book SET n = n", ""),
        migrations.AlterUniqueTogether("Book", {("title", "n")}),
        migrations.RemoveField("Book", "code"),
    )
    books.project.accept_gaps()
    assert is_postponed(books)
    insert_book("a", 1)
    insert_book("a", 2)


# Checks that the old release can't violate

ADD_SIZE = migrations.AddField("Book", "size", IntegerField(null=True))


def add_check(condition: Q) -> migrations.AddConstraint:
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
    books.deploy(n=IntegerField(null=True))
    books.add(ADD_SIZE, add_check(condition))
    assert not is_postponed(books)
    insert_book("a")
    with pytest.raises(IntegrityError):
        execute("UPDATE shop_book SET size = 0")


POSITIVE = Q(size__gt=0)


@pytest.mark.parametrize(
    ("field", "condition", "later"),
    [
        (IntegerField(null=True), Q(size__isnull=False), []),
        (IntegerField(null=True), ~(Q(size__isnull=True) | Q(size=1)), []),
        (IntegerField(null=True), ~Q(size=None), []),
        (IntegerField(null=True), POSITIVE & Q(n__gt=0), []),
        (IntegerField(null=True, default=0), POSITIVE, []),
        (IntegerField(null=True, db_default=0), POSITIVE, []),
        (
            IntegerField(null=True),
            POSITIVE,
            [migrations.AlterField("Book", "size", IntegerField(default=0))],
        ),
        (
            IntegerField(null=True),
            POSITIVE,
            [
                ConvertFields("Book", {"size": F("n")}, {"n": F("size")}),
                migrations.RemoveField("Book", "n"),
            ],
        ),
    ],
)
def test_check_that_the_old_release_may_violate_is_postponed(
    books: Books, field: Any, condition: Q, later: list[Any]
) -> None:
    books.deploy(n=IntegerField(null=True))
    books.add(migrations.AddField("Book", "size", field))
    books.add(add_check(condition))
    books.add(*later)
    migrate("--pre-deploy")
    assert "0003" not in applied()
    insert_book("a", 0)


def test_check_from_makemigrations_can_wait_for_a_later_default(books: Books) -> None:
    check = CheckConstraint(condition=POSITIVE, name="valid")
    checked = {"Book.size": IntegerField(null=True), "Book": {"constraints": [check]}}
    steps: list[Any] = [
        {"Book.title": char()},
        checked,
        {"Book.size": IntegerField(default=0)},
    ]
    state = ProjectState()
    for step in steps:
        state = develop(books.project, state, step, disable_syzygy=False)
        if not applied():
            migrate()
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('a')")


# Unique indexes in RunSQL

UNIQUE_TITLE = "CREATE UNIQUE INDEX one ON shop_book (title)"


@pytest.mark.parametrize(
    "sql",
    [
        UNIQUE_TITLE,
        f"DELETE FROM shop_book WHERE title = ''; {UNIQUE_TITLE}",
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
            [UNIQUE_TITLE, "ALTER TABLE shop_book ADD UNIQUE USING INDEX one"],
            marks=only_postgresql,
        ),
    ],
)
def test_unique_index_of_sql_is_postponed(books: Books, sql: Any) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.add(migrations.RunSQL(sql), atomic=False)
    books.add(migrations.AddField("Book", "note", char(null=True)))
    migrate("--pre-deploy")
    assert applied() == ["0001", "0003"]
    insert_book("a", 2)
    execute("DELETE FROM shop_book WHERE n = 2")
    migrate()
    books.assert_same_as_django()


@pytest.mark.parametrize(
    "operations",
    [
        [migrations.RunSQL("CREATE UNIQUE INDEX one ON shop_book (title, n)")],
        [
            ADD_SIZE,
            migrations.RunSQL("CREATE UNIQUE INDEX one ON shop_book (title, size)"),
        ],
        [
            migrations.CreateModel("Shelf", [ID, ("title", char())]),
            migrations.RunSQL("CREATE UNIQUE INDEX one ON shop_shelf (title)"),
        ],
    ],
)
def test_unique_index_that_the_old_release_obeys_is_not_postponed(
    books: Books, operations: list[Any]
) -> None:
    books.deploy(n=IntegerField(null=True, unique=True))
    books.add(*operations)
    assert not is_postponed(books)
    insert_book("a", 1)
    insert_book("a", 2)


@pytest.mark.parametrize(
    ("operations", "reason"),
    [
        (
            [migrations.RunSQL(f"ALTER TABLE shop_book ADD x integer; {UNIQUE_TITLE}")],
            "its own RunSQL",
        ),
        (
            [
                ADD_STOCK,
                migrations.RunSQL(f"UPDATE shop_book SET stock = n; {UNIQUE_TITLE}"),
            ],
            "its own RunSQL",
        ),
        (
            [
                ADD_STOCK,
                migrations.RunSQL("CREATE UNIQUE INDEX one ON shop_book (stock)"),
            ],
            "has to run after",
        ),
    ],
)
def test_unique_index_next_to_a_new_column_is_refused(
    books: Books, operations: list[Any], reason: str
) -> None:
    books.deploy(n=IntegerField(null=True))
    books.add(*operations)
    assert_refused(reason)


# A constraint for which the server gets no statement

# MySQL and MariaDB omit both, and SQLite omits the second one.
CONDITIONAL = UniqueConstraint(fields=["title"], condition=Q(n=1), name="one")
DEFERRED = UniqueConstraint(
    fields=["title"], deferrable=Deferrable.DEFERRED, name="one"
)
ADD_NOTE = migrations.AddField("Book", "note", char(null=True))
with_omitted_constraint = pytest.mark.skipif(
    VENDOR == "postgresql", reason="PostgreSQL creates all constraints."
)


@pytest.mark.parametrize("constraint", [CONDITIONAL, DEFERRED], ids=["where", "defer"])
def test_split_is_demanded_only_if_the_server_creates_the_constraint(
    books: Books, constraint: UniqueConstraint
) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.add(ADD_NOTE, migrations.AddConstraint("Book", constraint))
    is_created = VENDOR == "postgresql" or (VENDOR, constraint) == (
        "sqlite",
        CONDITIONAL,
    )
    if is_created:
        assert_refused("has to run after")
        return
    migrate_as_planned("--pre-deploy")
    assert applied() == ["0001", "0002"]
    insert_book("a", 1)
    execute("INSERT INTO shop_book (title, n) VALUES ('a', 1)", "other")
    migrate()
    books.assert_same_as_django()


class AddOwnConstraint(migrations.AddConstraint):
    """It may have SQL of its own."""


class OwnConstraint(UniqueConstraint):
    """It may have SQL of its own."""


ADD_DEFERRED_AND_CHECK = [
    migrations.AddConstraint("Book", DEFERRED),
    add_check(Q(n__gt=0)),
]


@with_omitted_constraint
@pytest.mark.parametrize(
    "operation",
    [
        AddOwnConstraint("Book", DEFERRED),
        migrations.AddConstraint("Book", OwnConstraint(**DEFERRED.deconstruct()[2])),
        migrations.SeparateDatabaseAndState(
            ADD_DEFERRED_AND_CHECK, ADD_DEFERRED_AND_CHECK
        ),
    ],
    ids=["operation", "constraint", "nested"],
)
def test_split_is_demanded_if_the_server_may_get_other_sql(
    books: Books, operation: Any
) -> None:
    books.deploy(n=IntegerField(null=True))
    books.add(ADD_NOTE, operation)
    assert_refused("has to run after")


@with_omitted_constraint
def test_omitted_constraint_is_removed_along_with_a_field(books: Books) -> None:
    books.deploy(options={"constraints": [DEFERRED]}, code=char(), n=IntegerField())
    books.insert(title="a", code="x", n=1)
    books.add(
        migrations.RemoveConstraint("Book", "one"),
        migrations.RemoveField("Book", "code"),
    )
    migrate_as_planned("--pre-deploy")
    assert applied() == ["0001"]
    migrate("--wait", "0")
    books.assert_same_as_django()


@with_omitted_constraint
def test_omitted_constraint_does_not_hold_back_a_later_migration(books: Books) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.add(migrations.AddConstraint("Book", DEFERRED))
    books.add(migrations.RunSQL("CREATE INDEX by_n ON shop_book (n)"))
    migrate("--pre-deploy")
    assert applied() == ["0001", "0002", "0003"]


@with_omitted_constraint
def test_omitted_constraint_that_the_rollout_removes_is_skipped(books: Books) -> None:
    books.deploy(code=char(), n=IntegerField())
    books.insert(title="a", code="x", n=1)
    books.add(
        migrations.AddConstraint("Book", DEFERRED),
        migrations.RemoveField("Book", "code"),
    )
    books.add(migrations.RemoveConstraint("Book", "one"), ADD_NOTE)
    migrate("--pre-deploy")
    assert applied() == ["0001", "0003"]


# A deletion that is declared to run before the rollout

ACCEPTED = "# syzygy: ignore[wrong-stage]\n"
RECREATE_JOB = [
    migrations.DeleteModel("Job"),
    migrations.CreateModel("Job", [ID, ("size", char())]),
]


def deploy_jobs(books: Books, field: Any, *between: Any) -> None:
    """Deploy books with a field, and write the migration that removes the field."""
    books.deploy()
    books.insert(title="a")
    relations = [("book", refer("shop.Book")), ("shelf", refer("shop.Shelf"))]
    books.add(
        migrations.CreateModel("Shelf", [ID]),
        migrations.CreateModel("Job", [ID, *relations]),
        migrations.AddField("Book", "extra", field),
    )
    migrate()
    books.add(migrations.RemoveField("Book", "extra"), *between)


def add_accepted(books: Books, *operations: Any) -> None:
    books.add_pre_deploy(*operations)
    path = books.project.path("shop", f"{books.count:04}_step")
    path.write_text(ACCEPTED + path.read_text())


@pytest.mark.parametrize(
    "field",
    [char(default=""), refer("shop.Shelf", null=True), ManyToManyField("shop.Shelf")],
    ids=["text", "key", "many"],
)
def test_declared_deletion_overtakes_the_removal_of_an_unrelated_field(
    books: Books, field: Any
) -> None:
    deploy_jobs(books, field)
    add_accepted(books, *RECREATE_JOB)
    migrate_as_planned("--pre-deploy")
    assert applied() == ["0001", "0002", "0004"]
    # Later commands accept the order.
    migrate("--pre-deploy", "--check")
    migrate_as_planned("--wait", "0")
    books.assert_same_as_django()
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
    deploy_jobs(books, field, migrations.RemoveField("Book", "title"))
    add_accepted(books, *RECREATE_JOB)
    assert_refused("Deploy shop.0003_step in an earlier release")


def test_declared_deletion_waits_for_a_relation_to_its_earlier_name(
    books: Books,
) -> None:
    deploy_jobs(books, refer("shop.Job", null=True, related_name="+"))
    add_accepted(
        books, migrations.RenameModel("Job", "Task"), migrations.DeleteModel("Task")
    )
    assert_refused("Deploy shop.0003_step in an earlier release")


def test_declared_deletion_waits_for_another_deletion(books: Books) -> None:
    deploy_jobs(books, char(default=""), migrations.DeleteModel("Job"))
    add_accepted(books, migrations.DeleteModel("Shelf"))
    assert_refused("Deploy shop.0003_step in an earlier release")


def test_undeclared_deletion_keeps_its_place(books: Books) -> None:
    deploy_jobs(books, char(default=""))
    books.add(migrations.DeleteModel("Job"))
    MigrationRecorder(connection).record_applied("shop", "0004_step")
    with pytest.raises(CommandError, match="is applied before its dependency"):
        migrate()
