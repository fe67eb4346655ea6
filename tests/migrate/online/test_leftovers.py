"""``migrate`` takes over or drops the objects that an interrupted run has built."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from django.db import IntegrityError, connection, migrations, transaction
from django.db.models import (
    CASCADE,
    BigAutoField,
    BigIntegerField,
    CheckConstraint,
    ForeignKey,
    Index,
    IntegerField,
    OneToOneField,
    Q,
    UniqueConstraint,
)

from syzygy.database.backends import get_backend
from syzygy.database.backends.postgresql import online
from syzygy.database.journal.tables import Journal
from syzygy.migrate.online.prebuilt import PrebuiltObjects
from syzygy.migrate.steps.database import Database
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.fields import char
from tests.support.interference import leave_prebuilt_objects
from tests.support.marks import only_postgresql
from tests.support.planned import migrate_as_planned, recording_ddl
from tests.support.rollbacks import old_release
from tests.support.sql import applied, column, execute, query


def list_prebuilt_objects() -> list[str]:
    """Return the kind of each prebuilt object in the journal."""
    return [
        row.key.kind.value
        for row in Journal(connection).get_entries()
        if row.key.kind.is_prebuilt
    ]


def roll_out_and_list_scans() -> list[str]:
    """Run both stages, and return the statements that build an index or validate."""
    with recording_ddl() as sent:
        migrate_as_planned("--pre-deploy", verbosity=0)
        migrate_as_planned(verbosity=0)
    assert not Journal(connection).get_entries()
    return [
        sql
        for sql in sent
        if " VALIDATE " in sql or ("CREATE" in sql and " INDEX " in sql)
    ]


@contextmanager
def hotfix_checked_out(books: Books, *operations: Any) -> Iterator[None]:
    """Replace 0002_step with a hotfix that has ``operations`` during the block.

    Afterward, 0002_step is back and depends on the hotfix.
    """
    project = books.project
    path = project.path("shop", "0002_step")
    source = path.read_text()
    path.unlink()
    project.add("shop", "0002_hotfix", operations)
    yield
    project.write("shop", "0002_step", source.replace("0001_step", "0002_hotfix"))
    project.forget("shop", "0002_step")


@only_postgresql
@pytest.mark.parametrize(
    "operation",
    [
        migrations.AddIndex("Book", Index(fields=["n"], name="by_n")),
        migrations.AlterField("Book", "n", BigIntegerField(null=True)),
        migrations.AddField(
            "Book", "sequel", ForeignKey("shop.Book", CASCADE, null=True)
        ),
        migrations.AddField(
            "Book", "sequel", OneToOneField("shop.Book", CASCADE, null=True)
        ),
    ],
    ids=["index", "wider type", "foreign key", "one-to-one"],
)
def test_migrate_adopts_what_was_built(books: Books, operation: Any) -> None:
    """The second attempt reuses the first one's work, so it doesn't scan the table."""
    books.deploy(n=IntegerField(null=True), k=IntegerField(null=True))
    books.insert(title="a", n=1, k=5)
    books.insert(title="b", n=None, k=6)
    books.count_as_large()
    books.add(operation)
    leave_prebuilt_objects()  # Run migrate, and kill it before its transaction.

    assert applied() == ["0001"]

    books.insert(title="new", n=3)
    assert roll_out_and_list_scans() == []
    books.assert_same_as_django()


@only_postgresql
def test_primary_key_is_widened_ahead_with_the_keys_that_refer_to_it(
    books: Books,
) -> None:
    """The killed run has already built bigint copies of id and sequel_id.

    The next run takes them over, with the row that was inserted in between, and doesn't
    build an index or validate a constraint again.
    """
    fields: dict[str, Any] = {
        "id": IntegerField(primary_key=True),
        "sequel": ForeignKey("shop.Book", CASCADE, null=True),
    }
    books.deploy(**fields)
    books.execute_in_both("INSERT INTO shop_book VALUES (1, 'a', NULL), (2, 'b', 1)")
    books.count_as_large()
    books.add(migrations.AlterField("Book", "id", BigIntegerField(primary_key=True)))
    leave_prebuilt_objects()  # Run migrate, and kill it before its transaction.
    books.execute_in_both("INSERT INTO shop_book VALUES (3, 'c', 2)")

    assert roll_out_and_list_scans() == []
    books.assert_same_as_django()


@only_postgresql
def test_prebuilt_column_stays_if_its_edited_migration_takes_it_over(
    books: Books,
) -> None:
    """The edited migration only changes the state, since the column already exists."""
    books.deploy(n=IntegerField(null=True), k=IntegerField(null=True))
    books.insert(title="a", n=1, k=5)
    books.insert(title="b", n=None, k=6)
    books.count_as_large()
    addition = migrations.AddField(
        "Book", "sequel", ForeignKey("shop.Book", CASCADE, null=True)
    )
    books.add(addition)
    leave_prebuilt_objects()  # Run migrate, and kill it before its transaction.
    execute("UPDATE shop_book SET sequel_id = 1")
    books.correct(migrations.SeparateDatabaseAndState(state_operations=[addition]))

    migrate()

    assert column("sequel_id") == [1, 1]


@only_postgresql
def test_prebuilt_objects_survive_an_unrelated_deployment(books: Books) -> None:
    """A hotfix is deployed without 0002, whose killed run left a column and an index.

    Both stay in the journal, so 0002 later needs no index build or validation.
    """
    books.deploy(n=IntegerField(null=True), k=IntegerField(null=True))
    books.insert(title="a", n=1, k=5)
    books.insert(title="b", n=None, k=6)
    books.count_as_large()
    books.add(
        migrations.AlterField("Book", "n", BigIntegerField(null=True)),
        migrations.AddIndex("Book", Index(fields=["title"], name="by_title")),
    )
    leave_prebuilt_objects()  # Run migrate, and kill it before its transaction.

    with hotfix_checked_out(
        books, migrations.AddField("Book", "note", char(default="x"))
    ):
        migrate("--pre-deploy")
        migrate()

    assert list_prebuilt_objects() == [
        "shadow column of a type change",
        "prebuilt index",
    ]
    assert roll_out_and_list_scans() == []
    books.assert_same_as_django()


@only_postgresql
def test_prebuilt_column_and_index_survive_other_changes(books: Books) -> None:
    """A hotfix replaces 0002, whose killed run left the column isbn and its index.

    It changes another column and another table's isbn, so both stay in the journal.
    """
    books.deploy(n=IntegerField(null=True), k=IntegerField(null=True))
    books.insert(title="a", n=1, k=5)
    books.insert(title="b", n=None, k=6)
    books.count_as_large()
    books.add(
        migrations.AddField("Book", "isbn", IntegerField(null=True, db_index=True))
    )
    leave_prebuilt_objects()  # Run migrate, and kill it before its transaction.

    with hotfix_checked_out(
        books,
        migrations.CreateModel("Shelf", [("id", BigAutoField(primary_key=True))]),
        migrations.AddField("Shelf", "isbn", IntegerField(null=True)),
        migrations.AlterField("Book", "title", char(30)),
    ):
        migrate("--pre-deploy")
        assert list_prebuilt_objects() == ["prebuilt column", "prebuilt index"]


@only_postgresql
def test_prebuilt_column_is_dropped_before_its_table_is_renamed(books: Books) -> None:
    """Otherwise, the journal would lose track of it and its migration would fail."""
    books.deploy(n=IntegerField(null=True), k=IntegerField(null=True))
    books.insert(title="a", n=1, k=5)
    books.insert(title="b", n=None, k=6)
    books.count_as_large()
    books.add(
        migrations.AddField("Book", "isbn", IntegerField(null=True, db_index=True))
    )
    leave_prebuilt_objects()  # Run migrate, and kill it before its transaction.
    with hotfix_checked_out(books, migrations.AlterModelTable("Book", "shop_tome")):
        migrate()

    migrate()

    assert query("SELECT isbn FROM shop_tome") == [(None,), (None,)]


@only_postgresql
@pytest.mark.parametrize("comment", ["NULL", "'Added by hand.'"])
def test_column_that_has_replaced_a_prebuilt_column_is_not_dropped(
    books: Books, comment: str
) -> None:
    """Migrating to 0001 discards the prebuilt objects, but this column is a DBA's."""
    books.deploy(n=IntegerField(null=True), k=IntegerField(null=True))
    books.insert(title="a", n=1, k=5)
    books.insert(title="b", n=None, k=6)
    books.count_as_large()
    books.add(
        migrations.AddField("Book", "isbn", IntegerField(null=True, db_index=True))
    )
    leave_prebuilt_objects()  # Run migrate, and kill it before its transaction.
    execute("ALTER TABLE shop_book DROP isbn, ADD isbn integer DEFAULT 7")
    execute(f"COMMENT ON COLUMN shop_book.isbn IS {comment}")

    migrate("shop", "0001")

    assert list_prebuilt_objects() == []
    assert column("isbn") == [7, 7]


@only_postgresql
def test_object_keeps_its_entry_until_it_is_taken_over(books: Books) -> None:
    """The migration hasn't used the index yet, so the journal mustn't forget it."""
    books.deploy(n=IntegerField(null=True), k=IntegerField(null=True))
    books.insert(title="a", n=1, k=5)
    books.insert(title="b", n=None, k=6)
    books.count_as_large()
    books.add(migrations.AddIndex("Book", Index(fields=["n"], name="by_n")))
    leave_prebuilt_objects()  # Run migrate, and kill it before its transaction.
    journal = Journal(connection)
    [entry] = journal.get_entries()
    objects = PrebuiltObjects(Database(journal), entry.owner)
    objects.add(entry.key, can_reject_writes=False)
    objects.forget_taken_over()

    assert list_prebuilt_objects() == ["prebuilt index"]


@only_postgresql
def test_object_of_another_schema_is_not_taken_for_a_prebuilt_one(books: Books) -> None:
    """Each schema gives the objects of a migration the same temporary names."""
    books.deploy(n=IntegerField(null=True), k=IntegerField(null=True))
    books.insert(title="a", n=1, k=5)
    books.insert(title="b", n=None, k=6)
    books.count_as_large()
    books.add(migrations.AddIndex("Book", Index(fields=["n"], name="by_n")))
    leave_prebuilt_objects()  # Run migrate, and kill it before its transaction.
    [entry] = Journal(connection).get_entries()
    _, table, name = entry.key
    backend = get_backend(connection)

    with transaction.atomic():
        execute("CREATE SCHEMA acme; CREATE TABLE acme.shop_book ()")
        assert online.find_objects(backend, table, name)
        execute("SET LOCAL search_path = acme")
        assert not online.find_objects(backend, table, name)
        # django-tenants also puts the public schema on the search path.
        execute("DROP TABLE acme.shop_book; SET LOCAL search_path = acme, public")
        books.monkeypatch.setattr(connection, "schema_name", "acme", raising=False)
        assert not online.find_objects(backend, table, name)
        transaction.set_rollback(True)


@only_postgresql
def test_index_is_not_adopted_on_a_renamed_column(books: Books) -> None:
    """After the hotfix, ``n`` is a different column from the one that was indexed."""
    books.deploy(n=IntegerField(null=True), k=IntegerField(null=True))
    books.insert(title="a", n=1, k=5)
    books.insert(title="b", n=None, k=6)
    books.count_as_large()
    books.add(migrations.AddIndex("Book", Index(fields=["n"], name="by_n")))
    leave_prebuilt_objects()  # Run migrate, and kill it before its transaction.
    with hotfix_checked_out(
        books,
        migrations.RenameField("Book", "n", "j"),
        migrations.RenameField("Book", "k", "n"),
    ):
        migrate()

    migrate()

    books.assert_same_as_django()


@only_postgresql
def test_copy_of_a_constraint_is_dropped_with_the_original(books: Books) -> None:
    """The inserts would fail if the shadow column still had its constraints."""
    unique = UniqueConstraint(fields=["n"], name="one_n")
    positive = CheckConstraint(condition=Q(n__gt=0), name="positive")
    books.deploy(options={"constraints": [unique, positive]}, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "n", BigIntegerField(null=True)))
    leave_prebuilt_objects()  # Run migrate, and kill it before its transaction.
    removals = [
        migrations.RemoveConstraint("Book", name) for name in ("one_n", "positive")
    ]

    with hotfix_checked_out(books, *removals):
        migrate("--pre-deploy")
        execute("INSERT INTO shop_book (title, n) VALUES ('new', 1)")
        execute("INSERT INTO shop_book (title, n) VALUES ('new', -1)")


@only_postgresql
def test_copy_of_an_index_is_dropped_if_sql_drops_the_original(books: Books) -> None:
    """The duplicate would be rejected if the shadow column still had its index."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    execute("CREATE UNIQUE INDEX one_n ON shop_book (n)")
    books.count_as_large()
    books.add(migrations.AlterField("Book", "n", BigIntegerField(null=True)))
    leave_prebuilt_objects()  # Run migrate, and kill it before its transaction.

    with hotfix_checked_out(books, migrations.RunSQL("DROP INDEX one_n")):
        migrate()
        execute("INSERT INTO shop_book (title, n) VALUES ('new', 1)")


@only_postgresql
@pytest.mark.parametrize(
    "removal",
    [
        migrations.RemoveField("Book", "n"),
        migrations.RunSQL("ALTER TABLE shop_book DROP n"),
    ],
    ids=["field", "sql"],
)
def test_shadow_column_is_dropped_before_its_column(books: Books, removal: Any) -> None:
    """The insert would fail if the sync trigger still referred to ``n``."""
    books.deploy(n=IntegerField(null=True), k=IntegerField(null=True))
    books.insert(title="a", n=1, k=5)
    books.insert(title="b", n=None, k=6)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "n", BigIntegerField(null=True)))
    leave_prebuilt_objects()  # Run migrate, and kill it before its transaction.

    with hotfix_checked_out(books, removal):
        migrate()
        execute("INSERT INTO shop_book (title) VALUES ('new')")


@only_postgresql
def test_edited_migration_gives_djangos_result(books: Books) -> None:
    """The edit reuses the names ``by_n`` and ``x_id`` for different objects."""
    books.deploy(n=IntegerField(null=True), k=IntegerField(null=True))
    books.insert(title="a", n=1, k=5)
    books.insert(title="b", n=None, k=6)
    books.count_as_large()
    sequel = ForeignKey("shop.Book", CASCADE, null=True)
    books.add(
        migrations.AddIndex("Book", Index(fields=["n"], name="by_n")),
        migrations.AlterField("Book", "n", BigIntegerField(null=True)),
        migrations.AddField("Book", "sequel", sequel),
        migrations.AddField("Book", "x", sequel),
    )
    leave_prebuilt_objects()  # Run migrate, and kill it before its transaction.
    index = migrations.AddIndex("Book", Index(fields=["k"], name="by_n"))
    column_of_same_name = migrations.AddField("Book", "x_id", char(null=True))
    books.correct(index, column_of_same_name)

    migrate("--pre-deploy")

    assert list_prebuilt_objects() == []

    migrate()
    books.assert_same_as_django()


@only_postgresql
def test_naming_the_last_applied_migration_gives_up_what_was_built(
    books: Books,
) -> None:
    books.deploy(n=IntegerField(null=True), k=IntegerField(null=True))
    books.insert(title="a", n=1, k=5)
    books.insert(title="b", n=None, k=6)
    books.count_as_large()
    books.add(
        migrations.AlterField("Book", "n", BigIntegerField(null=True)),
        migrations.AddIndex("Book", Index(fields=["n"], name="by_n")),
    )
    leave_prebuilt_objects()  # Run migrate, and kill it before its transaction.
    books.delete("0002_step")

    migrate("shop", "0001")

    books.assert_same_as_django()


@only_postgresql
def test_regenerated_migration_gets_none_of_the_earlier_constraints(
    books: Books,
) -> None:
    """The killed run left a unique index, but sequel is no longer one-to-one."""
    books.deploy(n=IntegerField(null=True), k=IntegerField(null=True))
    books.insert(title="a", n=1, k=5)
    books.insert(title="b", n=None, k=6)
    books.count_as_large()
    books.add(
        migrations.AddField(
            "Book", "sequel", OneToOneField("shop.Book", CASCADE, null=True)
        )
    )
    leave_prebuilt_objects()  # Run migrate, and kill it before its transaction.
    addition = migrations.AddField(
        "Book", "sequel", ForeignKey("shop.Book", CASCADE, null=True)
    )
    books.delete("0002_step")
    books.add(addition, name="regenerated")

    migrate("--pre-deploy")
    migrate()

    books.assert_same_as_django()


@only_postgresql
def test_prebuilt_constraint_rejects_writes_until_a_rollback_is_finished(
    books: Books,
) -> None:
    books.deploy("'Emma'")
    books.count_as_large()
    unique = UniqueConstraint(fields=["title"], name="unique_title")
    books.add(migrations.AddConstraint("Book", unique))
    migrate("--pre-deploy")
    leave_prebuilt_objects()

    migrate("--pre-deploy", "--rollback-to", old_release())
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title) VALUES ('Emma')")

    migrate("--rollback-to", old_release())
    execute("INSERT INTO shop_book (title) VALUES ('Emma')")
    assert column("title") == ["Emma", "Emma"]
