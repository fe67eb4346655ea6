"""``migrate`` takes over or drops the objects that an interrupted run has built."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from django.db import connection, migrations, transaction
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
from tests.support.sql import applied, column, execute, query

INDEX = migrations.AddIndex("Book", Index(fields=["n"], name="by_n"))
UNIQUE = migrations.AddConstraint("Book", UniqueConstraint(fields=["n"], name="one_n"))
POSITIVE = migrations.AddConstraint(
    "Book", CheckConstraint(condition=Q(n__gt=0), name="positive")
)
WIDER = migrations.AlterField("Book", "n", BigIntegerField(null=True))
ADD_ISBN = migrations.AddField("Book", "isbn", IntegerField(null=True, db_index=True))

INSERT = "INSERT INTO shop_book (title, n) VALUES ('new', {})"


def prebuilt() -> list[str]:
    return [
        row.key.kind.value
        for row in Journal(connection).get_entries()
        if row.key.kind.is_prebuilt
    ]


def deploy_as_planned() -> list[str]:
    """Run both stages, and return the statements that had to read a table."""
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
def in_other_release(books: Books, *operations: Any) -> Iterator[None]:
    """Let the second migration follow one that another release deploys in the block."""
    project = books.project
    path = project.path("shop", "0002_step")
    source = path.read_text()
    path.unlink()
    project.add("shop", "0002_hotfix", operations)
    yield
    project.write("shop", "0002_step", source.replace("0001_step", "0002_hotfix"))
    del sys.modules[f"{project.packages['shop']}.0002_step"]


@pytest.fixture
def large(books: Books) -> Books:
    books.deploy(n=IntegerField(null=True), k=IntegerField(null=True))
    books.insert(title="a", n=1, k=5)
    books.insert(title="b", n=None, k=6)
    books.count_as_large()
    return books


@only_postgresql
@pytest.mark.parametrize(
    "operation",
    [
        INDEX,
        WIDER,
        migrations.AddField(
            "Book", "sequel", ForeignKey("shop.Book", CASCADE, null=True)
        ),
        migrations.AddField(
            "Book", "sequel", OneToOneField("shop.Book", CASCADE, null=True)
        ),
    ],
    ids=["index", "wider type", "foreign key", "one-to-one"],
)
def test_migrate_adopts_what_was_built(large: Books, operation: Any) -> None:
    large.add(operation)
    leave_prebuilt_objects()
    assert applied() == ["0001"]
    large.execute_in_both(INSERT.format(3))
    assert deploy_as_planned() == []
    large.assert_same_as_django()


@only_postgresql
def test_primary_key_is_widened_ahead_with_the_keys_that_refer_to_it(
    books: Books,
) -> None:
    fields: dict[str, Any] = {
        "id": IntegerField(primary_key=True),
        "sequel": ForeignKey("shop.Book", CASCADE, null=True),
    }
    books.deploy(**fields)
    books.execute_in_both("INSERT INTO shop_book VALUES (1, 'a', NULL), (2, 'b', 1)")
    books.count_as_large()
    books.add(migrations.AlterField("Book", "id", BigIntegerField(primary_key=True)))
    leave_prebuilt_objects()
    books.execute_in_both("INSERT INTO shop_book VALUES (3, 'c', 2)")
    assert deploy_as_planned() == []
    books.assert_same_as_django()


@only_postgresql
def test_prebuilt_column_stays_if_its_edited_migration_takes_it_over(
    large: Books,
) -> None:
    addition = migrations.AddField(
        "Book", "sequel", ForeignKey("shop.Book", CASCADE, null=True)
    )
    large.add(addition)
    leave_prebuilt_objects()
    execute("UPDATE shop_book SET sequel_id = 1")
    large.correct(migrations.SeparateDatabaseAndState(state_operations=[addition]))
    migrate()
    assert column("sequel_id") == [1, 1]


@only_postgresql
def test_prebuilt_objects_survive_an_unrelated_deployment(large: Books) -> None:
    large.add(
        WIDER, migrations.AddIndex("Book", Index(fields=["title"], name="by_title"))
    )
    leave_prebuilt_objects()
    with in_other_release(
        large, migrations.AddField("Book", "note", char(default="x"))
    ):
        migrate("--pre-deploy")
        migrate()
    assert prebuilt() == ["shadow column of a type change", "prebuilt index"]
    assert deploy_as_planned() == []
    large.assert_same_as_django()


@only_postgresql
def test_prebuilt_column_and_index_survive_other_changes(large: Books) -> None:
    large.add(ADD_ISBN)
    leave_prebuilt_objects()
    with in_other_release(
        large,
        migrations.CreateModel("Shelf", [("id", BigAutoField(primary_key=True))]),
        migrations.AddField("Shelf", "isbn", IntegerField(null=True)),
        migrations.AlterField("Book", "title", char(30)),
    ):
        migrate("--pre-deploy")
        assert prebuilt() == ["prebuilt column", "prebuilt index"]


@only_postgresql
def test_prebuilt_column_is_dropped_before_its_table_is_renamed(large: Books) -> None:
    """Its entry wouldn't find it any more, and its migration would fail."""
    large.add(ADD_ISBN)
    leave_prebuilt_objects()
    with in_other_release(large, migrations.AlterModelTable("Book", "shop_tome")):
        migrate()
    migrate()
    assert query("SELECT isbn FROM shop_tome") == [(None,), (None,)]


@only_postgresql
@pytest.mark.parametrize("comment", ["NULL", "'Added by hand.'"])
def test_column_that_has_replaced_a_prebuilt_column_is_not_dropped(
    large: Books, comment: str
) -> None:
    large.add(ADD_ISBN)
    leave_prebuilt_objects()
    execute("ALTER TABLE shop_book DROP isbn, ADD isbn integer DEFAULT 7")
    execute(f"COMMENT ON COLUMN shop_book.isbn IS {comment}")
    migrate("shop", "0001")
    assert prebuilt() == []
    assert column("isbn") == [7, 7]


@only_postgresql
def test_object_keeps_its_entry_until_it_is_taken_over(large: Books) -> None:
    large.add(INDEX)
    leave_prebuilt_objects()
    journal = Journal(connection)
    [entry] = journal.get_entries()
    objects = PrebuiltObjects(Database(journal), entry.owner)
    objects.add(entry.key, can_reject_writes=False)
    objects.forget_taken_over()
    assert prebuilt() == ["prebuilt index"]


@only_postgresql
def test_object_of_another_schema_is_not_taken_for_a_prebuilt_one(large: Books) -> None:
    """Each schema gives the objects of a migration the same temporary names."""
    large.add(INDEX)
    leave_prebuilt_objects()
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
        large.monkeypatch.setattr(connection, "schema_name", "acme", raising=False)
        assert not online.find_objects(backend, table, name)
        transaction.set_rollback(True)


@only_postgresql
def test_index_is_not_adopted_on_a_renamed_column(large: Books) -> None:
    large.add(INDEX)
    leave_prebuilt_objects()
    with in_other_release(
        large,
        migrations.RenameField("Book", "n", "j"),
        migrations.RenameField("Book", "k", "n"),
    ):
        migrate()
    migrate()
    large.assert_same_as_django()


@only_postgresql
def test_copy_of_a_constraint_is_dropped_with_the_original(books: Books) -> None:
    options = {"constraints": [UNIQUE.constraint, POSITIVE.constraint]}
    books.deploy(options=options, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    books.add(WIDER)
    leave_prebuilt_objects()
    removals = [
        migrations.RemoveConstraint("Book", name) for name in ("one_n", "positive")
    ]
    with in_other_release(books, *removals):
        migrate("--pre-deploy")
        execute(INSERT.format(1))
        execute(INSERT.format(-1))


@only_postgresql
def test_copy_of_an_index_is_dropped_if_sql_drops_the_original(books: Books) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    execute("CREATE UNIQUE INDEX one_n ON shop_book (n)")
    books.count_as_large()
    books.add(WIDER)
    leave_prebuilt_objects()
    with in_other_release(books, migrations.RunSQL("DROP INDEX one_n")):
        migrate()
        execute(INSERT.format(1))


@only_postgresql
@pytest.mark.parametrize(
    "removal",
    [
        migrations.RemoveField("Book", "n"),
        migrations.RunSQL("ALTER TABLE shop_book DROP n"),
    ],
    ids=["field", "sql"],
)
def test_shadow_column_is_dropped_before_its_column(large: Books, removal: Any) -> None:
    large.add(WIDER)
    leave_prebuilt_objects()
    with in_other_release(large, removal):
        migrate()
        execute("INSERT INTO shop_book (title) VALUES ('new')")


@only_postgresql
def test_edited_migration_gives_djangos_result(large: Books) -> None:
    sequel = ForeignKey("shop.Book", CASCADE, null=True)
    large.add(
        INDEX,
        WIDER,
        migrations.AddField("Book", "sequel", sequel),
        migrations.AddField("Book", "x", sequel),
    )
    leave_prebuilt_objects()
    large.project.path("shop", "0002_step").unlink()
    index = migrations.AddIndex("Book", Index(fields=["k"], name="by_n"))
    column_of_same_name = migrations.AddField("Book", "x_id", char(null=True))
    large.project.add("shop", "0002_edited", [index, column_of_same_name])
    large.project.path("shop", "0002_edited").rename(
        large.project.path("shop", "0002_step")
    )
    del sys.modules[f"{large.project.packages['shop']}.0002_step"]
    migrate("--pre-deploy")
    assert prebuilt() == []
    migrate()
    large.assert_same_as_django()


@only_postgresql
def test_naming_the_last_applied_migration_gives_up_what_was_built(
    large: Books,
) -> None:
    large.add(WIDER, INDEX)
    leave_prebuilt_objects()
    large.project.path("shop", "0002_step").unlink()
    migrate("shop", "0001")
    large.assert_same_as_django()


def replace_pending_migration(books: Books, operation: Any) -> None:
    books.project.path("shop", "0002_step").unlink()
    books.project.add("shop", "0002_regenerated", [operation])


@only_postgresql
def test_regenerated_migration_gets_none_of_the_earlier_constraints(
    large: Books,
) -> None:
    large.add(
        migrations.AddField(
            "Book", "sequel", OneToOneField("shop.Book", CASCADE, null=True)
        )
    )
    leave_prebuilt_objects()
    addition = migrations.AddField(
        "Book", "sequel", ForeignKey("shop.Book", CASCADE, null=True)
    )
    replace_pending_migration(large, addition)
    migrate("--pre-deploy")
    migrate()
    large.assert_same_as_django()
