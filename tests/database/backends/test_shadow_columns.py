"""A table only gets a shadow column if that can't harm anything else about it."""

import time
from collections.abc import Callable, Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
from django.contrib.postgres.constraints import ExclusionConstraint
from django.core.management import CommandError
from django.db import OperationalError, connection, migrations, transaction
from django.db.models import (
    CASCADE,
    AutoField,
    BigAutoField,
    BigIntegerField,
    CharField,
    CheckConstraint,
    F,
    FloatField,
    ForeignKey,
    GeneratedField,
    Index,
    IntegerField,
    PositiveIntegerField,
    Q,
    SmallIntegerField,
    UniqueConstraint,
)

from syzygy import Stage
from syzygy.database.backends import base, get_backend, timeouts
from syzygy.database.backends.postgresql import allowlist
from tests.support.books import ORDINARY_ROLE, Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.interference import (
    after_each_statement,
    before_statement,
    leave_prebuilt_objects,
    other_session,
    press_ctrl_c,
)
from tests.support.marks import only_postgresql
from tests.support.planned import migrate_as_planned
from tests.support.relations import create, key_to, link_to
from tests.support.rollbacks import old_release
from tests.support.scans import recording_locked_scans
from tests.support.schema import schema
from tests.support.splits import read_files
from tests.support.sql import (
    FREEZING_RULE,
    FREEZING_TRIGGER,
    HIDING_POLICY,
    column,
    execute,
    find_sync_triggers,
    query,
)

SHADOW_COLUMN_MESSAGE = "a shadow column for the new type of shop_book.n"
COLUMN_CHANGED_FIRST_MESSAGE = "its migration first changes the column in another way"


@pytest.fixture
def rolled_back_transaction(database: None) -> Iterator[None]:
    """Run the test in a transaction, and roll it back afterward."""
    with transaction.atomic():
        yield
        transaction.set_rollback(True)


@only_postgresql
@pytest.mark.parametrize(
    ("sql", "reason"),
    [
        pytest.param(HIDING_POLICY, "it has row-level security", id="policy"),
        pytest.param(FREEZING_RULE, "rule frozen on table shop_book", id="rule"),
        pytest.param(
            FREEZING_TRIGGER, "trigger frozen on table shop_book", id="trigger"
        ),
        pytest.param(
            "ALTER TABLE shop_book "
            "ADD CONSTRAINT titled CHECK (title <> 'a') NOT VALID",
            "constraint titled on table shop_book (NOT VALID)",
            id="not-valid",
        ),
        pytest.param(
            "ALTER TABLE shop_book ADD UNIQUE (n) DEFERRABLE",
            "is deferrable",
            id="deferrable",
        ),
        pytest.param(
            "CREATE TABLE novel () INHERITS (shop_book)",
            "it uses partitioning or inheritance",
            id="child-table",
        ),
        pytest.param(
            "CREATE FUNCTION label(shop_book) RETURNS text "
            "LANGUAGE sql AS 'SELECT $1.title'",
            "function label(shop_book)",
            id="function-of-the-row",
        ),
        pytest.param(
            "CREATE FUNCTION seed() RETURNS void LANGUAGE plpgsql AS "
            "$$BEGIN INSERT INTO shop_book VALUES (9, 'c', 3); END$$",
            "the function seed() may rely on the order of its columns",
            id="function-that-inserts",
        ),
        pytest.param(
            "ALTER TABLE shop_book ADD CONSTRAINT own CHECK (n > 0) NO INHERIT",
            "own",
            id="no-inherit",
        ),
        pytest.param(
            "GRANT SELECT (n) ON shop_book TO PUBLIC",
            "privileges are granted on n",
            id="column-privilege",
        ),
        pytest.param(
            "CREATE STATISTICS pairs ON title, n FROM shop_book",
            "statistics object pairs",
            id="statistics",
        ),
        pytest.param(
            "ALTER TABLE shop_book ALTER n SET STATISTICS 7",
            "statistics target",
            id="statistics-target",
        ),
        pytest.param(
            "ALTER TABLE shop_book ADD CONSTRAINT apart EXCLUDE (n WITH =)",
            "apart",
            id="exclusion",
        ),
        pytest.param(
            "ALTER TABLE shop_book ADD CONSTRAINT apart "
            "EXCLUDE USING gist (int8range(n, n + 1) WITH &&)",
            "apart",
            id="exclusion-expression",
        ),
        pytest.param(
            "ALTER TABLE shop_book ADD CONSTRAINT apart "
            "EXCLUDE (title WITH =) WHERE (n > 0)",
            "apart",
            id="exclusion-condition",
        ),
        pytest.param(
            "CREATE INDEX by_n ON shop_book (n); "
            "COMMENT ON INDEX by_n IS 'for the report'",
            "by_n has a comment",
            id="index-comment",
        ),
        pytest.param(
            "CREATE INDEX by_n ON shop_book (n); CLUSTER shop_book USING by_n",
            "by_n clusters the table",
            id="cluster",
        ),
    ],
)
def test_table_that_cannot_have_a_shadow_column_is_rewritten_as_by_django(
    books: Books, sql: str, reason: str
) -> None:
    """The SQL adds something that rules out a shadow column. The output names it."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "n", BigIntegerField(null=True)))

    with books.as_owner():
        books.execute_in_both(sql)
        output = migrate("--pre-deploy")

    assert "shop_book is locked while it is rewritten" in output
    assert reason in output
    assert column("n") == [1, 2]
    books.assert_same_as_django()


@only_postgresql
def test_exclusion_constraint_on_other_columns_allows_a_shadow_column(
    books: Books,
) -> None:
    apart = ExclusionConstraint(
        name="apart",
        expressions=[("title", "=")],
        condition=Q(id__gt=0),
        index_type="spgist",
    )
    books.deploy(n=IntegerField(null=True), options={"constraints": [apart]})
    books.insert(title="a", n=1)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "n", BigIntegerField(null=True)))

    assert SHADOW_COLUMN_MESSAGE in migrate("--pre-deploy")

    books.assert_same_as_django()


@only_postgresql
def test_exclusion_constraint_that_is_removed_first_allows_a_shadow_column(
    books: Books,
) -> None:
    apart = ExclusionConstraint(
        name="apart",
        expressions=[("title", "=")],
        condition=Q(n__gt=0),
        index_type="spgist",
    )
    books.deploy(n=IntegerField(null=True), options={"constraints": [apart]})
    books.insert(title="a", n=1)
    books.count_as_large()
    books.add(
        migrations.RemoveConstraint("Book", "apart"),
        migrations.AlterField("Book", "n", BigIntegerField(null=True)),
    )

    assert SHADOW_COLUMN_MESSAGE in migrate("--pre-deploy")

    books.assert_same_as_django()


@only_postgresql
@pytest.mark.usefixtures("rolled_back_transaction")
@pytest.mark.parametrize(
    ("sql", "reason"),
    [
        pytest.param(
            "ALTER TABLE item ADD twice int GENERATED ALWAYS AS (id * 2) STORED",
            "column twice of table item uses id",
            id="generated-column",
        ),
        pytest.param(
            "CREATE TABLE review (item int REFERENCES item)",
            "review_item_fkey on table review uses id",
            id="foreign-key",
        ),
        pytest.param(
            "CREATE VIEW ids AS SELECT id FROM item", "view ids uses id", id="view"
        ),
        pytest.param(
            "CREATE DOMAIN article AS item", "type article depends on it", id="domain"
        ),
        pytest.param(
            "DROP TABLE item; "
            "CREATE TABLE item (id int PRIMARY KEY) PARTITION BY RANGE (id)",
            "it uses partitioning or inheritance",
            id="partitioned",
        ),
        pytest.param(
            "CREATE TABLE thing (id int); ALTER TABLE item INHERIT thing",
            "it uses partitioning or inheritance",
            id="parent-table",
        ),
        pytest.param(
            "CREATE TYPE thing AS (id int); ALTER TABLE item OF thing",
            "it is a typed table",
            id="typed",
        ),
        pytest.param(
            "CREATE PUBLICATION everything FOR ALL TABLES",
            "it is replicated by a publication",
            id="publication",
        ),
        pytest.param(
            "ALTER TABLE item DROP CONSTRAINT item_pkey",
            "it has no primary key",
            id="no-key",
        ),
        pytest.param(
            "ALTER TABLE item ALTER id SET (n_distinct = -1)",
            "or options",
            id="options",
        ),
        pytest.param(
            "ALTER TABLE item ALTER id SET CYCLE", "has its own limits", id="cycle"
        ),
        pytest.param(
            "ALTER TABLE item ALTER id SET MINVALUE 0",
            "has its own limits",
            id="minimum",
        ),
        pytest.param(
            "ALTER TABLE item ALTER id SET MAXVALUE 9",
            "has its own limits",
            id="maximum",
        ),
        pytest.param(
            "CREATE TABLE draft (id int DEFAULT nextval('item_id_seq'))",
            "item_id_seq is used by another object",
            id="shared-sequence",
        ),
        # The last three edit the catalog. Otherwise, they would need a label provider,
        # a failed build, and a directory on the server.
        pytest.param(
            "INSERT INTO pg_seclabel "
            "VALUES ('item'::regclass, 'pg_class'::regclass, 1, 'selinux', 'secret')",
            "id has a security label",
            id="security-label",
        ),
        pytest.param(
            "UPDATE pg_index SET indisvalid = false WHERE indrelid = 'item'::regclass",
            "item_pkey is invalid",
            id="invalid-index",
        ),
        pytest.param(
            "UPDATE pg_class SET reltablespace = pg_tablespace.oid FROM pg_tablespace "
            "WHERE relname = 'item_pkey' AND spcname = 'pg_default'",
            "item_pkey has its own tablespace",
            id="tablespace",
        ),
    ],
)
def test_allowlist_says_why_a_key_cannot_be_replaced(sql: str, reason: str) -> None:
    """A shadow column can replace item.id until the SQL has run."""
    execute("CREATE TABLE item (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY)")
    backend = get_backend(connection)

    assert not allowlist.find_reason_not_to_replace(backend, "item", "id", dropped=[])

    execute(sql)
    found = allowlist.find_reason_not_to_replace(backend, "item", "id", dropped=[])
    assert reason in str(found)


@only_postgresql
def test_key_with_a_leftover_sequence_reuses_no_value(books: Books) -> None:
    """The key has an unused sequence at 1, besides the real one at 50."""
    books.deploy(id=AutoField(primary_key=True))
    books.count_as_large()
    books.execute_in_both("""
        ALTER TABLE shop_book ALTER id DROP IDENTITY;
        CREATE SEQUENCE shop_book_id_seq AS integer OWNED BY shop_book.id;
        ALTER TABLE shop_book ALTER id ADD GENERATED BY DEFAULT AS IDENTITY (START 50);
        INSERT INTO shop_book (title) VALUES ('a')
    """)
    books.add(migrations.AlterField("Book", "id", BigAutoField(primary_key=True)))

    assert "several sequences: shop_book_id_seq, shop_book_id_seq1" in migrate(
        "--pre-deploy"
    )
    books.assert_same_as_django()

    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('b')")
    assert column("id") == column("id", "other") == [50, 51]


@only_postgresql
def test_replica_identity_outlasts_a_new_type(books: Books) -> None:
    """A shadow column would lose the replica identity, so the output rules it out."""
    books.deploy(id=AutoField(primary_key=True))
    books.insert(title="a")
    books.count_as_large()
    execute("ALTER TABLE shop_book REPLICA IDENTITY USING INDEX shop_book_pkey")
    books.add(migrations.AlterField("Book", "id", BigAutoField(primary_key=True)))

    output = migrate("--pre-deploy")
    identity = query("SELECT indexrelid::regclass FROM pg_index WHERE indisreplident")
    assert identity == [("shop_book_pkey",)]
    assert "an index as its replica identity" in output


@only_postgresql
def test_objects_that_are_unaffected_or_carried_over_allow_a_shadow_column(
    books: Books,
) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    books.execute_in_both("""
        CREATE VIEW titles AS SELECT title FROM shop_book;
        CREATE STATISTICS pairs ON id, title FROM shop_book;
        CREATE INDEX by_n ON shop_book (n DESC) INCLUDE (title) WHERE n > 0;
        ALTER TABLE shop_book ADD CONSTRAINT small CHECK (n < 9), ALTER n SET DEFAULT 3;
        COMMENT ON COLUMN shop_book.n IS 'pages';
        GRANT SELECT ON shop_book TO PUBLIC
    """)
    books.add(migrations.AlterField("Book", "n", BigIntegerField(null=True)))

    assert SHADOW_COLUMN_MESSAGE in migrate("--pre-deploy")
    books.assert_same_as_django()


@only_postgresql
def test_sequence_keeps_its_privileges(books: Books) -> None:
    """Widening the key online replaces its sequence.

    The new one must have the old one's grant, and not the schema's new default grant.
    """
    books.deploy(id=AutoField(primary_key=True))
    books.insert(title="a")
    books.count_as_large()
    execute(f"GRANT SELECT ON shop_book_id_seq TO {ORDINARY_ROLE} WITH GRANT OPTION")
    execute(
        "ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT UPDATE ON SEQUENCES TO PUBLIC"
    )
    find_privileges = (
        "SELECT relacl::text FROM pg_class WHERE relname = 'shop_book_id_seq'"
    )
    before = query(find_privileges)
    books.add(migrations.AlterField("Book", "id", BigAutoField(primary_key=True)))

    assert "Adding a shadow column for the new type" in migrate("--pre-deploy")
    assert query(find_privileges) == before


@only_postgresql
@pytest.mark.parametrize("kind", ["identity", "serial"])
def test_sequence_continues_after_the_last_key(books: Books, kind: str) -> None:
    """Books are inserted before, during and after the change.

    Django created serial columns before version 4.1, and identity columns since then.
    """
    books.deploy(id=AutoField(primary_key=True))
    if kind == "serial":
        books.execute_in_both(
            "DROP TABLE shop_book; "
            "CREATE TABLE shop_book (id serial PRIMARY KEY, title varchar(20) NOT NULL)"
        )

    def insert() -> None:
        books.execute_in_both("INSERT INTO shop_book (title) VALUES ('a')")

    insert()
    books.count_as_large()
    books.add(migrations.AlterField("Book", "id", BigAutoField(primary_key=True)))

    with before_statement("LOCK TABLE", insert):
        assert "Adding a shadow column for the new type" in migrate("--pre-deploy")

    insert()
    assert column("id") == [1, 2, 3]
    books.assert_same_as_django()


@only_postgresql
def test_index_keeps_the_name_that_the_migration_gives_it(books: Books) -> None:
    """The shadow column's copy of the index must end up as by_pages, not by_n."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    books.add(migrations.AddIndex("Book", Index(fields=["n"], name="by_n")))

    migrate()
    books.add(
        migrations.RenameIndex("Book", new_name="by_pages", old_name="by_n"),
        migrations.AlterField("Book", "n", BigIntegerField(null=True)),
    )
    migrate()

    books.assert_same_as_django()


@only_postgresql
def test_publication_in_an_inaccessible_schema_allows_a_shadow_column(
    books: Books,
) -> None:
    """Only audit.shop_book is published, in a schema that the table's owner can't use.

    That doesn't keep the real shop_book from changing its type online.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "n", BigIntegerField(null=True)))
    execute("""
        CREATE SCHEMA audit;
        CREATE TABLE audit.shop_book ();
        CREATE PUBLICATION audit FOR TABLE audit.shop_book
    """)

    try:
        with books.as_owner():
            assert SHADOW_COLUMN_MESSAGE in migrate("--pre-deploy")
    finally:
        execute("DROP PUBLICATION audit; DROP SCHEMA audit CASCADE")


@only_postgresql
def test_role_without_temporary_tables_is_told_about_the_lock(books: Books) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    name = connection.settings_dict["NAME"]
    books.add(migrations.AlterField("Book", "n", BigIntegerField(null=True)))
    execute(f"REVOKE TEMPORARY ON DATABASE {name} FROM PUBLIC")

    try:
        with books.as_owner():
            output = migrate("--pre-deploy")
    finally:
        execute(f"GRANT TEMPORARY ON DATABASE {name} TO PUBLIC")

    assert "needs the TEMPORARY privilege" in output
    books.assert_same_as_django()


@only_postgresql
@pytest.mark.parametrize(
    ("next_statement", "sql", "code", "message"),
    [
        (
            'UPDATE "shop_book"',
            FREEZING_RULE,
            "shadow-column-differs",
            'In row 1 of "shop_book", "n" doesn\'t match',
        ),
        (
            "LOCK TABLE",
            "ALTER TABLE shop_book DISABLE TRIGGER USER",
            "sync-trigger-lost",
            "was disabled or dropped",
        ),
    ],
    ids=["backfill", "swap"],
)
def test_shadow_column_that_may_be_out_of_date_does_not_replace_its_column(
    books: Books, next_statement: str, sql: str, code: str, message: str
) -> None:
    """Just before ``next_statement``, the SQL stops the shadow column being updated."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    before = schema()
    books.add(migrations.AlterField("Book", "n", BigIntegerField(null=True)))
    interference = before_statement(next_statement, lambda: execute(sql))

    with interference, refused_with(code) as error:
        migrate("--pre-deploy")

    assert message in str(error.value)
    assert column("n") == [1, 2]
    assert schema() == before


@only_postgresql
def test_shadow_column_that_missed_a_null_is_out_of_date(books: Books) -> None:
    """After the backfill, someone empties the sync trigger's function and erases a 2.

    The shadow column still has that value, so a swap would bring it back.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "n", BigIntegerField(null=True)))

    def erase_without_trigger() -> None:
        [name] = find_sync_triggers()
        with other_session() as client:
            client(
                f"CREATE OR REPLACE FUNCTION {name}() RETURNS trigger "
                "LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END'"
            )
            client("UPDATE shop_book SET n = NULL WHERE id = 2")

    interference = before_statement(".*IS NOT DISTINCT FROM", erase_without_trigger)

    with interference, refused_with("shadow-column-differs") as error:
        migrate("--pre-deploy")

    assert 'In row 2 of "shop_book", "n" doesn\'t match' in str(error.value)
    assert column("n") == [1, None]


@only_postgresql
@pytest.mark.parametrize(
    "sql",
    [
        pytest.param("CREATE UNIQUE INDEX by_hand ON shop_book (n)", id="index"),
        pytest.param(
            "CREATE INDEX by_hand ON shop_book (title) WHERE n > 0", id="predicate"
        ),
        pytest.param(
            "ALTER TABLE shop_book ADD FOREIGN KEY (n) REFERENCES shop_book",
            id="foreign-key",
        ),
        pytest.param("ALTER TABLE shop_book ALTER n SET NOT NULL", id="not-null"),
        pytest.param(
            "ALTER TABLE shop_book DROP CONSTRAINT small, "
            "ADD CONSTRAINT small CHECK (n < 5)",
            id="same-name",
        ),
        pytest.param(
            "ALTER TABLE shop_book ADD UNIQUE USING INDEX by_n",
            id="index-to-constraint",
        ),
        pytest.param("DROP INDEX by_n", id="drop"),
    ],
)
def test_change_by_another_client_outlasts_the_swap(books: Books, sql: str) -> None:
    """Another client runs the SQL just before the shadow column is swapped in.

    The command fails without losing that change, and succeeds when it's rerun.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    books.execute_in_both("""
        ALTER TABLE shop_book ADD CONSTRAINT small CHECK (n < 9);
        CREATE UNIQUE INDEX by_n ON shop_book (n)
    """)
    execute(sql, "other")
    books.add(migrations.AlterField("Book", "n", BigIntegerField(null=True)))

    with (
        other_session() as client,
        before_statement('LOCK TABLE "shop_book"', lambda: client(sql)),
        refused_with("original-altered"),
    ):
        migrate("--pre-deploy")
    assert schema() == schema("other")

    migrate("--pre-deploy")

    books.assert_same_as_django()


@only_postgresql
@pytest.mark.parametrize(
    "sql",
    [
        "ALTER TABLE shop_book RENAME CONSTRAINT small TO unplanned",
        "ALTER TABLE shop_book DROP CONSTRAINT {copy}",
    ],
    ids=["unplanned", "lost"],
)
def test_column_is_kept_if_a_constraint_has_no_copy(books: Books, sql: str) -> None:
    """A constraint or its prebuilt copy changes after the table has been locked.

    The SQL runs in the migration's own transaction, which fails and can then be rerun.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()

    def interfere() -> None:
        [(copy,)] = query("SELECT conname FROM pg_constraint WHERE conname ~ '_ahead_'")
        execute(sql.format(copy=copy))

    books.execute_in_both("ALTER TABLE shop_book ADD CONSTRAINT small CHECK (n < 9)")
    before = schema()
    books.add(
        migrations.AddField("Book", "note", char(null=True)),
        migrations.AlterField("Book", "n", BigIntegerField(null=True)),
    )

    with (
        before_statement('ALTER TABLE "shop_book" ADD COLUMN "note"', interfere),
        refused_with("shadow-column-incomplete") as error,
    ):
        migrate("--pre-deploy")

    error.match(r"missing a copy of (small|unplanned)\.")
    assert schema() == before

    assert SHADOW_COLUMN_MESSAGE in migrate("--pre-deploy")
    books.assert_same_as_django()


@only_postgresql
@pytest.mark.parametrize(
    "operations",
    [
        pytest.param(
            [
                migrations.AlterField("Book", "n", IntegerField(null=True)),
                migrations.AlterField("Book", "n", BigIntegerField(null=True)),
            ],
            id="null-first",
        ),
        pytest.param(
            [
                migrations.AlterField("Book", "n", IntegerField(db_comment="pages")),
                migrations.AlterField("Book", "n", BigIntegerField()),
            ],
            id="comment-first",
        ),
        pytest.param(
            [
                migrations.AlterField("Book", "n", SmallIntegerField()),
                migrations.AlterField("Book", "n", BigIntegerField()),
            ],
            id="type-first",
        ),
        pytest.param(
            [
                migrations.AlterField("Book", "n", PositiveIntegerField()),
                migrations.AlterField("Book", "n", BigIntegerField()),
            ],
            id="check-first",
        ),
        pytest.param(
            [
                migrations.AddConstraint(
                    "Book", UniqueConstraint(fields=["title", "n"], name="pair")
                ),
                migrations.AlterField("Book", "n", BigIntegerField()),
            ],
            id="unique-first",
        ),
        pytest.param(
            [
                migrations.AddIndex(
                    "Book", Index(fields=["id"], include=["n"], name="i")
                ),
                migrations.AlterField("Book", "n", BigIntegerField()),
            ],
            id="included-first",
        ),
    ],
)
def test_no_shadow_column_if_the_migration_changes_the_column_first(
    books: Books, operations: list[Any]
) -> None:
    """The first operation alters or indexes n, and the second makes it a bigint.

    A shadow column is built before the migration runs, so it would miss the first
    change. Both commands say so, and the type is changed as in Django.
    """
    options = {"unique_together": {("n", "row")}}
    books.deploy(options=options, n=IntegerField(), row=IntegerField())
    books.insert(title="a", n=1, row=1)
    # This index must survive. Only "syzygy_ahead_" marks a prebuilt object.
    books.execute_in_both("CREATE INDEX syzygy_fan ON shop_book (n, title)")
    books.count_as_large()
    books.add(*operations, stage=Stage.POST_DEPLOY)

    report = run("check_migrations", "--all")
    output = migrate()

    assert COLUMN_CHANGED_FIRST_MESSAGE in report
    assert COLUMN_CHANGED_FIRST_MESSAGE in output
    assert SHADOW_COLUMN_MESSAGE not in output
    books.assert_same_as_django()


@only_postgresql
@pytest.mark.parametrize(
    "operations",
    [
        pytest.param(
            [
                migrations.AlterField(
                    "Book", "n", IntegerField(default=1, help_text="Pages.")
                ),
                migrations.AlterField("Book", "n", BigIntegerField()),
            ],
            id="no-sql-first",
        ),
        pytest.param(
            [
                migrations.AddIndex("Book", Index(fields=["-title"], name="i")),
                migrations.AlterField("Book", "n", BigIntegerField()),
            ],
            id="other-column-first",
        ),
        pytest.param(
            [
                migrations.AlterUniqueTogether("Book", set()),
                migrations.AlterField("Book", "n", BigIntegerField()),
            ],
            id="drop-first",
        ),
        pytest.param(
            [
                migrations.AlterUniqueTogether("Book", set()),
                migrations.RemoveField("Book", "row"),
                migrations.AlterField("Book", "n", BigIntegerField()),
            ],
            id="column-drop-first",
        ),
        pytest.param(
            [
                migrations.AlterField("Book", "n", BigIntegerField()),
                migrations.AddConstraint(
                    "Book", UniqueConstraint(fields=["title", "n"], name="pair")
                ),
            ],
            id="unique-last",
        ),
        pytest.param(
            [
                migrations.AlterField("Book", "n", BigIntegerField()),
                migrations.AlterUniqueTogether("Book", set()),
                migrations.RemoveField("Book", "row"),
            ],
            id="drop-last",
        ),
        pytest.param(
            [
                migrations.AlterField("Book", "n", BigIntegerField()),
                migrations.AlterUniqueTogether("Book", set()),
                migrations.AlterField("Book", "row", BigIntegerField()),
            ],
            id="drop-between",
        ),
        pytest.param(
            [
                migrations.AlterField("Book", "n", BigIntegerField()),
                migrations.AlterField("Book", "row", BigIntegerField()),
            ],
            id="two-columns",
        ),
    ],
)
def test_other_operations_in_the_migration_allow_a_shadow_column(
    books: Books, operations: list[Any]
) -> None:
    """Each migration makes n a bigint, and it's still done online in a shadow column.

    The other operations come later, send no SQL for n, or only drop its constraint.
    """
    options = {"unique_together": {("n", "row")}}
    books.deploy(options=options, n=IntegerField(), row=IntegerField())
    books.insert(title="a", n=1, row=1)
    # This index must survive. Only "syzygy_ahead_" marks a prebuilt object.
    books.execute_in_both("CREATE INDEX syzygy_fan ON shop_book (n, title)")
    books.count_as_large()
    books.add(*operations, stage=Stage.POST_DEPLOY)

    report = run("check_migrations", "--all")
    output = migrate()

    assert COLUMN_CHANGED_FIRST_MESSAGE not in report
    assert COLUMN_CHANGED_FIRST_MESSAGE not in output
    assert SHADOW_COLUMN_MESSAGE in output
    books.assert_same_as_django()


@only_postgresql
def test_keys_of_related_models_are_widened_online(books: Books) -> None:
    """Changing Author.id also changes shop_book.author_id, before Book.id is changed.

    That doesn't count as an earlier change to Book.id, so no table gets a long lock.
    """
    books.deploy(id=AutoField(primary_key=True))
    books.insert(title="a")
    books.add(
        migrations.CreateModel("Author", [("id", AutoField(primary_key=True))]),
        migrations.AddField("Book", "author", ForeignKey("Author", CASCADE, null=True)),
    )
    migrate()
    execute("INSERT INTO shop_author VALUES (1)")
    books.count_as_large()
    books.add(
        migrations.AlterField("Author", "id", BigAutoField(primary_key=True)),
        migrations.AlterField("Book", "id", BigAutoField(primary_key=True)),
    )

    report = run("check_migrations", "--all")
    output = migrate("--pre-deploy")

    assert COLUMN_CHANGED_FIRST_MESSAGE not in report
    assert COLUMN_CHANGED_FIRST_MESSAGE not in output
    assert "is locked" not in output
    books.assert_same_as_django()


@only_postgresql
def test_key_is_widened_under_a_lock_if_its_foreign_key_is_altered_first(
    books: Books,
) -> None:
    """Altering Book.author before Author.id widens it rules out a shadow column.

    Both commands give that reason, and migrate warns about the lock.
    """
    books.deploy(id=AutoField(primary_key=True))
    books.insert(title="a")
    books.add(
        migrations.CreateModel("Author", [("id", AutoField(primary_key=True))]),
        migrations.AddField("Book", "author", ForeignKey("Author", CASCADE, null=True)),
    )
    migrate()
    execute("INSERT INTO shop_author VALUES (1)")
    books.count_as_large()
    books.add(
        migrations.AlterField(
            "Book", "author", ForeignKey("Author", CASCADE, null=True, default=None)
        ),
        migrations.AlterField("Author", "id", BigAutoField(primary_key=True)),
        migrations.AlterField("Book", "id", BigAutoField(primary_key=True)),
    )

    report = run("check_migrations", "--all")
    output = migrate("--pre-deploy")

    assert COLUMN_CHANGED_FIRST_MESSAGE in report
    assert COLUMN_CHANGED_FIRST_MESSAGE in output
    assert "is locked" in output
    books.assert_same_as_django()


@only_postgresql
def test_new_column_that_is_extended_leaves_others_online(books: Books) -> None:
    """Adding and then altering "note" doesn't keep n from getting a shadow column."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    books.add(
        migrations.AddField("Book", "note", CharField(max_length=5, null=True)),
        migrations.AlterField("Book", "note", CharField(max_length=9, null=True)),
        migrations.AlterField("Book", "n", BigIntegerField(null=True)),
    )

    assert SHADOW_COLUMN_MESSAGE in migrate("--pre-deploy")
    books.assert_same_as_django()


@only_postgresql
def test_write_after_the_sync_trigger_was_dropped_is_kept(books: Books) -> None:
    """Just before the swap, a client drops the trigger that updates the shadow column.

    It then sets n to 7, which the swap would lose. The command stops, and a rerun keeps
    the 7s.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()

    def write_without_trigger() -> None:
        [name] = find_sync_triggers()
        with other_session() as client:
            client(f'DROP TRIGGER "~{name}" ON shop_book; UPDATE shop_book SET n = 7')

    books.add(migrations.AlterField("Book", "n", BigIntegerField(null=True)))
    interference = before_statement("LOCK TABLE", write_without_trigger)

    with interference, refused_with("sync-trigger-lost"):
        migrate("--pre-deploy")

    migrate("--pre-deploy")

    assert column("n") == [7, 7]


@only_postgresql
def test_shadow_column_is_rebuilt_if_its_trigger_was_ever_disabled(
    books: Books,
) -> None:
    """A killed run leaves a shadow column, which then misses an update."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "n", BigIntegerField(null=True)))
    leave_prebuilt_objects()
    execute("""
        ALTER TABLE shop_book DISABLE TRIGGER USER;
        UPDATE shop_book SET n = 7;
        ALTER TABLE shop_book ENABLE TRIGGER USER
    """)

    assert SHADOW_COLUMN_MESSAGE in migrate("--pre-deploy")
    assert column("n") == [7, 7]


@only_postgresql
def test_older_snapshot_keeps_a_shadow_column_from_replacing_its_column(
    books: Books,
) -> None:
    """A report's snapshot predates the backfill, so the command waits and gives up."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "n", BigIntegerField(null=True)))
    books.monkeypatch.setattr(timeouts, "GIVE_UP_AFTER", 0.2)

    with other_session() as report:
        report("BEGIN ISOLATION LEVEL REPEATABLE READ")
        [(process,)] = report("SELECT pg_backend_pid()")  # It locks no table.
        with pytest.raises(CommandError, match=f"started before .* Process {process} "):
            migrate("--pre-deploy")
        assert report("SELECT n FROM shop_book ORDER BY id") == [(1,), (2,)]

    migrate("--pre-deploy")

    books.assert_same_as_django()


@only_postgresql
def test_only_older_snapshots_are_waited_for_and_without_a_lock(books: Books) -> None:
    """While the command waits, one snapshot ends and a newer one begins.

    LOCK TABLE NOWAIT would fail if the command held a lock. The newer transaction is
    still open at the end, so it wasn't waited for.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "n", BigIntegerField(null=True)))

    with other_session() as older, other_session() as newer:
        older("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")

        def take_turns(seconds: float) -> None:
            older("LOCK TABLE shop_book NOWAIT")
            newer("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            older("COMMIT")

        clock = SimpleNamespace(monotonic=time.monotonic, sleep=take_turns)
        books.monkeypatch.setattr(
            "syzygy.database.backends.postgresql.snapshots.time", clock
        )
        migrate("--pre-deploy")
        assert newer("SHOW transaction_isolation") == [("repeatable read",)]
        assert newer("SELECT n FROM shop_book ORDER BY id") == [(1,), (2,)]


def fill_the_disk() -> None:
    raise OperationalError("No space left on device")


def end_the_session() -> None:
    execute("SELECT pg_terminate_backend(pg_backend_pid())")


@only_postgresql
@pytest.mark.parametrize("failure", [fill_the_disk, press_ctrl_c, end_the_session])
def test_old_release_can_write_after_a_failure(
    books: Books, failure: Callable[[], None]
) -> None:
    """Nothing that was built in advance still rejects duplicates or large numbers."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    unique = UniqueConstraint(fields=["title"], name="one")
    books.add(
        migrations.AlterField("Book", "n", SmallIntegerField()),
        migrations.AddConstraint("Book", unique),
    )

    with (
        before_statement("LOCK TABLE", failure),
        pytest.raises((CommandError, KeyboardInterrupt)),
    ):
        migrate()

    execute("INSERT INTO shop_book (title, n) VALUES ('a', NULL), ('a', 1000000)")


@only_postgresql
def test_old_release_can_write_after_a_row_was_rejected(books: Books) -> None:
    """1000000 doesn't fit a smallint, so the migration fails.

    Its shadow column must be gone, or the old release's final INSERT would fail too.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    execute("UPDATE shop_book SET n = 1000000 WHERE id = 2")
    before = schema()
    books.add(migrations.AlterField("Book", "n", SmallIntegerField(null=True)))

    with pytest.raises(CommandError, match="Row 2 of shop_book"):
        migrate()
    assert schema() == before

    execute("INSERT INTO shop_book (title, n) VALUES ('old', 1000000)")


@only_postgresql
def test_column_is_kept_whose_migration_was_completed_by_hand(books: Books) -> None:
    """The migration fails after adding its column, and is then faked.

    Later runs must not drop that column as a leftover.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    books.add(migrations.AddField("Book", "code", char(null=True, db_index=True)))

    with before_statement("CREATE INDEX", fill_the_disk), pytest.raises(CommandError):
        migrate()

    migrate("--fake")
    execute("UPDATE shop_book SET code = title")
    books.add(migrations.AddField("Book", "note", char(null=True)))
    migrate("shop", "0003")

    assert column("code") == ["a", "b"]


@only_postgresql
def test_generated_column_gets_no_shadow_column(books: Books) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()

    def twice(output_field: Any) -> Any:
        return GeneratedField(
            expression=F("n") * 2, output_field=output_field, db_persist=True
        )

    books.add(migrations.AddField("Book", "twice", twice(IntegerField())))
    books.add(migrations.AlterField("Book", "twice", twice(BigIntegerField())))

    assert "twice is a generated column" in migrate()
    books.assert_same_as_django()


@only_postgresql
@pytest.mark.parametrize(
    "operations",
    [
        [
            migrations.RemoveField("Book", "n"),
            migrations.AddField("Book", "n", IntegerField(null=True)),
            migrations.AlterField("Book", "n", BigIntegerField(null=True)),
        ],
        [
            migrations.DeleteModel("Book"),
            migrations.CreateModel(
                "Book", [("id", BigAutoField(primary_key=True)), ("n", IntegerField())]
            ),
            migrations.AddConstraint(
                "Book", CheckConstraint(condition=Q(n=7), name="seven")
            ),
        ],
    ],
    ids=["column", "table"],
)
def test_nothing_is_built_from_rows_that_the_migration_drops(
    books: Books, operations: list[Any]
) -> None:
    """The migration drops and recreates n, so the old values 1 and 2 don't matter."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    books.add(*operations)

    migrate()

    books.assert_same_as_django()


@only_postgresql
def test_constraint_is_checked_after_a_rewrite_has_rounded_the_values(
    books: Books,
) -> None:
    """The value -0.2 only satisfies the check after it has been rounded to 0.

    The statistics object rules out a shadow column, so the table is rewritten.
    """
    books.deploy(n=FloatField())
    books.insert(title="a", n=-0.2)
    books.execute_in_both("CREATE STATISTICS pairs ON title, n FROM shop_book")
    books.count_as_large()
    positive = CheckConstraint(condition=Q(n__gte=0), name="positive")
    books.add(
        migrations.AlterField("Book", "n", IntegerField()),
        migrations.AddConstraint("Book", positive),
    )

    migrate()

    books.assert_same_as_django()


@only_postgresql
def test_type_change_leaves_string_literals_alone(books: Books) -> None:
    """The conditions contain the string '"n"', which looks like the column's name."""
    condition = Q(n__gt=0) & ~Q(title='"n"')
    old_check = CheckConstraint(condition=condition, name="old_check")
    options = {"constraints": [old_check]}
    books.deploy(options=options, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    new_check = CheckConstraint(condition=condition, name="new_check")
    new_index = UniqueConstraint(fields=["n"], condition=condition, name="new_index")
    books.add(
        migrations.AlterField("Book", "n", BigIntegerField(null=True)),
        migrations.AddConstraint("Book", new_check),
        migrations.AddConstraint("Book", new_index),
    )

    assert SHADOW_COLUMN_MESSAGE in migrate()

    definitions = query(
        "SELECT pg_get_constraintdef(oid) FROM pg_constraint "
        "WHERE conname IN ('old_check', 'new_check') "
        "UNION ALL SELECT pg_get_indexdef('new_index'::regclass)"
    )
    assert ["""'"n"'""" in sql for (sql,) in definitions] == [True, True, True]
    books.assert_same_as_django()


# A small table whose key a large table references.

WIDEN_SHELF_ID = migrations.AlterField("Shelf", "id", BigAutoField(primary_key=True))
TRIGGER_ON_SHELF = """
    CREATE TRIGGER quiet BEFORE UPDATE ON shop_shelf
    FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()
"""


@pytest.fixture
def _low_size_limits(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat a table with a few rows as small, and one with 1,000 as too big to lock."""
    monkeypatch.setattr(base, "LARGE_TABLE_BYTES", 20_000)
    settings.MIGRATION_LONG_LOCK_LIMIT = 20_000


with_mixed_sizes = pytest.mark.usefixtures("_low_size_limits")


def deploy_one_shelf_with_many_books(books: Books, *creations: Any) -> None:
    """Deploy shelf 1 with 1,000 books. By default, ``Shelf`` has only an AutoField."""
    creations = creations or (create("Shelf"),)
    books.add(*creations)
    books.deploy(shelf=link_to("Shelf"))
    for creation in creations:
        books.execute_in_both(f"INSERT INTO shop_{creation.name_lower} VALUES (1)")
    books.execute_in_both(
        "INSERT INTO shop_book (title, shelf_id) "
        "SELECT 'Emma', '1' FROM generate_series(1, 1000)"
    )


def roll_out_without_locked_scans(*arguments: str) -> None:
    """Run both stages as planned, and assert that the server saw no long lock."""
    with recording_locked_scans() as scans:
        migrate_as_planned("--pre-deploy", *arguments, verbosity=0)
        migrate_as_planned(*arguments, verbosity=0)
    assert scans == []


@only_postgresql
@with_mixed_sizes
@pytest.mark.parametrize(
    "operations",
    [
        pytest.param([WIDEN_SHELF_ID], id="alone"),
        pytest.param(
            [
                migrations.AddField("Shelf", "depth", IntegerField(null=True)),
                migrations.AddField("Book", "pages", IntegerField(null=True)),
                WIDEN_SHELF_ID,
            ],
            id="after-other-operations",
        ),
        pytest.param(
            [
                WIDEN_SHELF_ID,
                migrations.AddField(
                    "Book", "home", link_to("Shelf", null=True, related_name="+")
                ),
            ],
            id="before-a-second-foreign-key",
        ),
    ],
)
def test_key_of_a_small_table_is_widened_without_scanning_a_large_one(
    books: Books, operations: list[Any]
) -> None:
    deploy_one_shelf_with_many_books(books)
    books.add(*operations)

    roll_out_without_locked_scans()

    books.assert_same_as_django()


@only_postgresql
@with_mixed_sizes
def test_key_is_widened_through_a_chain_of_small_tables(books: Books) -> None:
    """Only the shelves need a shadow column, so a trigger on the rooms is harmless."""
    deploy_one_shelf_with_many_books(
        books, create("Room"), create("Shelf", room=key_to("Room"))
    )
    books.execute_in_both(TRIGGER_ON_SHELF.replace("shop_shelf", "shop_room"))
    books.add(migrations.AlterField("Room", "id", BigAutoField(primary_key=True)))

    roll_out_without_locked_scans()

    books.assert_same_as_django()


@only_postgresql
@with_mixed_sizes
def test_key_is_widened_if_a_partitioned_table_references_it(books: Books) -> None:
    """A partitioned table can't have a shadow column, but this one needs none."""
    deploy_one_shelf_with_many_books(books)
    for sql in (
        "DROP TABLE shop_book",
        """
        CREATE TABLE shop_book (
            id bigint PRIMARY KEY,
            title text,
            shelf_id bigint REFERENCES shop_shelf DEFERRABLE INITIALLY DEFERRED
        ) PARTITION BY RANGE (id)
        """,
        "CREATE TABLE shop_book_all PARTITION OF shop_book DEFAULT",
        "INSERT INTO shop_book SELECT n, 'Emma', 1 FROM generate_series(1, 1000) n",
    ):
        books.execute_in_both(sql)
    books.add(WIDEN_SHELF_ID)

    roll_out_without_locked_scans()

    books.assert_same_as_django()


@only_postgresql
@with_mixed_sizes
def test_small_table_is_created_referenced_and_widened_in_one_deployment(
    books: Books,
) -> None:
    books.deploy(*["'Emma'"] * 1000)
    books.add(create("Shelf"))
    books.add(migrations.AddField("Book", "shelf", link_to("Shelf", null=True)))
    books.add(WIDEN_SHELF_ID)

    plan = migrate("--pre-deploy", "--plan")
    with recording_locked_scans() as scans:
        roll_out()

    assert "the shadow columns of shop_shelf are planned later" in plan
    assert scans == []
    books.assert_same_as_django()


@only_postgresql
@with_mixed_sizes
def test_widened_key_of_a_small_table_is_rolled_back_online(books: Books) -> None:
    deploy_one_shelf_with_many_books(books)
    books.add(WIDEN_SHELF_ID)
    roll_out()

    roll_out_without_locked_scans("--rollback-to", old_release(), "--noinput")

    assert query("SELECT pg_typeof(id)::text FROM shop_shelf") == [("integer",)]
    assert column("shelf_id") == [1] * 1000


@only_postgresql
@with_mixed_sizes
def test_client_adds_rows_to_both_tables_while_a_small_key_is_widened(
    books: Books,
) -> None:
    """After each statement, a client adds a shelf and a book named after its ID."""
    deploy_one_shelf_with_many_books(books)
    execute("ALTER TABLE shop_shelf ALTER id RESTART 2")
    books.add(WIDEN_SHELF_ID)
    insert = """
        WITH shelf AS (INSERT INTO shop_shelf DEFAULT VALUES RETURNING id)
        INSERT INTO shop_book (title, shelf_id) SELECT id, id FROM shelf
    """

    with other_session() as client, after_each_statement("", partial(client, insert)):
        roll_out()

    shelves = query("SELECT id::text, id FROM shop_shelf WHERE id > 1 ORDER BY 2")
    added = query("SELECT title, shelf_id FROM shop_book WHERE id > 1000 ORDER BY 2")
    assert len(shelves) > 10
    assert added == shelves


@only_postgresql
@with_mixed_sizes
def test_small_table_with_a_trigger_is_widened_once_the_trigger_is_removed(
    books: Books,
) -> None:
    deploy_one_shelf_with_many_books(books)
    execute(TRIGGER_ON_SHELF)
    books.add(WIDEN_SHELF_ID)

    message = refusal()

    assert (
        "shop_book is locked while it is scanned: the referenced table shop_shelf is "
        "rewritten because trigger quiet on table shop_shelf depends on it."
    ) in message
    assert "Remove the cause by hand" in message
    assert "Nothing was applied." in message

    execute("DROP TRIGGER quiet ON shop_shelf")
    roll_out_without_locked_scans()
    books.assert_same_as_django()


@only_postgresql
@with_mixed_sizes
def test_small_table_with_a_trigger_is_widened_if_the_lock_is_accepted(
    books: Books,
) -> None:
    deploy_one_shelf_with_many_books(books)
    books.execute_in_both(TRIGGER_ON_SHELF)
    books.add(WIDEN_SHELF_ID)

    with recording_locked_scans() as scans:
        output = migrate("--pre-deploy", "--allow-long-locks")

    assert "shop_book is locked while it is scanned" in output
    assert [scan.table for scan in scans] == ["shop_book"]
    books.assert_same_as_django()


@only_postgresql
@with_mixed_sizes
def test_small_table_is_widened_once_the_role_may_create_its_sync_trigger(
    books: Books,
) -> None:
    deploy_one_shelf_with_many_books(books)
    books.add(WIDEN_SHELF_ID)

    with books.as_owner():
        execute(f"REVOKE TRIGGER ON shop_shelf FROM {ORDINARY_ROLE}")
        message = refusal()

        assert "shop_book is locked while it is scanned" in message
        assert 'the role needs the TRIGGER privilege on "shop_shelf"' in message

        execute(f"GRANT TRIGGER ON shop_shelf TO {ORDINARY_ROLE}")
        roll_out_without_locked_scans()


@only_postgresql
@with_mixed_sizes
def test_small_key_is_widened_once_an_earlier_change_has_its_own_migration(
    books: Books,
) -> None:
    deploy_one_shelf_with_many_books(books)
    add_check = migrations.AddConstraint(
        "Shelf", CheckConstraint(condition=Q(id__gt=0), name="positive")
    )
    books.add(add_check, WIDEN_SHELF_ID, stage=Stage.PRE_DEPLOY)

    message = refusal()

    assert "shop_book is locked while it is scanned" in message
    assert COLUMN_CHANGED_FIRST_MESSAGE in message
    assert [positions for _, positions in read_files(message)] == [[0], [1]]

    books.correct(add_check, stage=Stage.PRE_DEPLOY)
    books.add(WIDEN_SHELF_ID, stage=Stage.PRE_DEPLOY)
    roll_out_without_locked_scans()
    books.assert_same_as_django()


@only_postgresql
@with_mixed_sizes
def test_referenced_table_is_named_even_if_it_is_large_too(books: Books) -> None:
    deploy_one_shelf_with_many_books(books)
    execute("INSERT INTO shop_shelf SELECT generate_series(2, 1000)")
    execute("ALTER TABLE shop_shelf ENABLE ROW LEVEL SECURITY")
    books.add(WIDEN_SHELF_ID)

    assert (
        "shop_book is locked while it is scanned: the referenced table shop_shelf is "
        "rewritten because it has row-level security."
    ) in refusal()


@only_postgresql
@with_mixed_sizes
def test_large_table_gets_its_own_cause_if_neither_can_have_a_shadow_column(
    books: Books,
) -> None:
    deploy_one_shelf_with_many_books(books)
    execute(TRIGGER_ON_SHELF)
    execute("ALTER TABLE shop_book ENABLE ROW LEVEL SECURITY")
    books.add(WIDEN_SHELF_ID)

    message = refusal()

    assert "shop_book is locked while it is rewritten: it has row-level" in message


@only_postgresql
@with_mixed_sizes
def test_longer_text_key_of_a_small_table_needs_no_shadow_column(books: Books) -> None:
    """Only the depth is rewritten, so the trigger doesn't matter to the large table."""
    shelf = create(
        "Shelf", code=char(2, primary_key=True), depth=SmallIntegerField(null=True)
    )
    deploy_one_shelf_with_many_books(books, shelf)
    books.execute_in_both(TRIGGER_ON_SHELF)
    books.add(
        migrations.AlterField("Shelf", "code", char(3, primary_key=True)),
        migrations.AlterField("Shelf", "depth", IntegerField(null=True)),
    )

    roll_out_without_locked_scans()

    books.assert_same_as_django()


@only_postgresql
@with_mixed_sizes
def test_key_that_only_small_tables_reference_needs_no_shadow_column(
    books: Books,
) -> None:
    deploy_one_shelf_with_many_books(books)
    books.execute_in_both("TRUNCATE shop_book")
    books.add(WIDEN_SHELF_ID)

    plan = migrate("--pre-deploy", "--plan", "--verbosity=2")

    assert 'ALTER TABLE "shop_shelf" ALTER COLUMN "id" TYPE bigint' in plan
