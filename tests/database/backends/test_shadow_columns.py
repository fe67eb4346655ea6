"""A table gets a shadow column only if it has nothing that this could harm."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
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

from syzygy.database.backends import get_backend, timeouts
from syzygy.database.backends.postgresql import allowlist
from tests.support.books import ORDINARY_ROLE, Books
from tests.support.commands import check_migrations, migrate
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.interference import (
    before_statement,
    leave_prebuilt_objects,
    other_session,
    press_ctrl_c,
)
from tests.support.marks import only_postgresql
from tests.support.schema import schema
from tests.support.sql import (
    FREEZING_RULE,
    FREEZING_TRIGGER,
    HIDING_POLICY,
    column,
    execute,
    find_sync_triggers,
    query,
)

WIDEN = migrations.AlterField("Book", "n", BigIntegerField(null=True))
WIDEN_KEY = migrations.AlterField("Book", "id", BigAutoField(primary_key=True))
USES_SHADOW_COLUMN = "a shadow column for the new type of shop_book.n"
CHANGED_EARLIER = "its migration first changes the column in another way"

# SQL that gives the table something that Django doesn't know of, and how the output
# names it.
OBSTACLES = {
    "policy": (HIDING_POLICY, "it has row-level security"),
    "rule": (FREEZING_RULE, "rule frozen on table shop_book"),
    "trigger": (FREEZING_TRIGGER, "trigger frozen on table shop_book"),
    "not-valid": (
        "ALTER TABLE shop_book ADD CONSTRAINT titled CHECK (title <> 'a') NOT VALID",
        "constraint titled on table shop_book (NOT VALID)",
    ),
    "deferrable": ("ALTER TABLE shop_book ADD UNIQUE (n) DEFERRABLE", "is deferrable"),
    "child-table": (
        "CREATE TABLE novel () INHERITS (shop_book)",
        "it uses partitioning or inheritance",
    ),
    "function-of-the-row": (
        "CREATE FUNCTION label(shop_book) RETURNS text "
        "LANGUAGE sql AS 'SELECT $1.title'",
        "function label(shop_book)",
    ),
    "function-that-inserts": (
        "CREATE FUNCTION seed() RETURNS void LANGUAGE plpgsql AS "
        "$$BEGIN INSERT INTO shop_book VALUES (9, 'c', 3); END$$",
        "the function seed() may rely on the order of its columns",
    ),
    "no-inherit": (
        "ALTER TABLE shop_book ADD CONSTRAINT own CHECK (n > 0) NO INHERIT",
        "own",
    ),
    "column-privilege": (
        "GRANT SELECT (n) ON shop_book TO PUBLIC",
        "privileges are granted on n",
    ),
    "statistics": (
        "CREATE STATISTICS pairs ON title, n FROM shop_book",
        "statistics object pairs",
    ),
    "statistics-target": (
        "ALTER TABLE shop_book ALTER n SET STATISTICS 7",
        "statistics target",
    ),
    "exclusion": (
        "ALTER TABLE shop_book ADD CONSTRAINT apart EXCLUDE (n WITH =)",
        "apart",
    ),
    "index-comment": (
        "CREATE INDEX by_n ON shop_book (n); COMMENT ON INDEX by_n IS 'for the report'",
        "by_n has a comment",
    ),
    "cluster": (
        "CREATE INDEX by_n ON shop_book (n); CLUSTER shop_book USING by_n",
        "by_n clusters the table",
    ),
}
# The same for the column "id" of the table in the fixture ``item``.
OBSTACLES_OF_A_KEY = {
    "generated-column": (
        "ALTER TABLE item ADD twice int GENERATED ALWAYS AS (id * 2) STORED",
        "column twice of table item uses id",
    ),
    "foreign-key": (
        "CREATE TABLE review (item int REFERENCES item)",
        "review_item_fkey on table review uses id",
    ),
    "view": ("CREATE VIEW ids AS SELECT id FROM item", "view ids uses id"),
    "domain": ("CREATE DOMAIN article AS item", "type article depends on it"),
    "partitioned": (
        "DROP TABLE item; "
        "CREATE TABLE item (id int PRIMARY KEY) PARTITION BY RANGE (id)",
        "it uses partitioning or inheritance",
    ),
    "parent-table": (
        "CREATE TABLE thing (id int); ALTER TABLE item INHERIT thing",
        "it uses partitioning or inheritance",
    ),
    "typed": (
        "CREATE TYPE thing AS (id int); ALTER TABLE item OF thing",
        "it is a typed table",
    ),
    "publication": (
        "CREATE PUBLICATION everything FOR ALL TABLES",
        "it is replicated by a publication",
    ),
    "no-key": ("ALTER TABLE item DROP CONSTRAINT item_pkey", "it has no primary key"),
    "options": ("ALTER TABLE item ALTER id SET (n_distinct = -1)", "or options"),
    "cycle": ("ALTER TABLE item ALTER id SET CYCLE", "has its own limits"),
    "minimum": ("ALTER TABLE item ALTER id SET MINVALUE 0", "has its own limits"),
    "maximum": ("ALTER TABLE item ALTER id SET MAXVALUE 9", "has its own limits"),
    "shared-sequence": (
        "CREATE TABLE draft (id int DEFAULT nextval('item_id_seq'))",
        "item_id_seq is used by another object",
    ),
    # The last three edit the catalog. Otherwise they would need a label provider, a
    # failed build, and a directory on the server.
    "security-label": (
        "INSERT INTO pg_seclabel "
        "VALUES ('item'::regclass, 'pg_class'::regclass, 1, 'selinux', 'secret')",
        "id has a security label",
    ),
    "invalid-index": (
        "UPDATE pg_index SET indisvalid = false WHERE indrelid = 'item'::regclass",
        "item_pkey is invalid",
    ),
    "tablespace": (
        "UPDATE pg_class SET reltablespace = pg_tablespace.oid FROM pg_tablespace "
        "WHERE relname = 'item_pkey' AND spcname = 'pg_default'",
        "item_pkey has its own tablespace",
    ),
}


@pytest.fixture
def item(database: None) -> Iterator[None]:
    """Provide a table without a model, in a transaction that is rolled back."""
    with transaction.atomic():
        execute("CREATE TABLE item (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY)")
        yield
        transaction.set_rollback(True)


@pytest.fixture
def large(books: Books) -> Books:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    books.count_as_large()
    return books


@only_postgresql
@pytest.mark.parametrize(("sql", "reason"), OBSTACLES.values(), ids=OBSTACLES)
def test_table_with_an_obstacle_is_altered_as_django_does_it(
    large: Books, sql: str, reason: str
) -> None:
    large.add(WIDEN)
    with large.as_owner():
        large.execute_in_both(sql)
        output = migrate("--pre-deploy")
    assert "shop_book is locked while it is rewritten" in output
    assert reason in output
    assert column("n") == [1, 2]
    large.assert_same_as_django()


@only_postgresql
@pytest.mark.usefixtures("item")
@pytest.mark.parametrize("case", OBSTACLES_OF_A_KEY)
def test_allow_list_names_the_obstacle(case: str) -> None:
    sql, reason = OBSTACLES_OF_A_KEY[case]
    backend = get_backend(connection)
    assert not allowlist.find_reason_not_to_replace(backend, "item", "id", dropped=[])
    execute(sql)
    found = allowlist.find_reason_not_to_replace(backend, "item", "id", dropped=[])
    assert reason in str(found)


@only_postgresql
def test_key_with_a_leftover_sequence_reuses_no_value(books: Books) -> None:
    books.deploy(id=AutoField(primary_key=True))
    books.count_as_large()
    books.execute_in_both("""
        ALTER TABLE shop_book ALTER id DROP IDENTITY;
        CREATE SEQUENCE shop_book_id_seq AS integer OWNED BY shop_book.id;
        ALTER TABLE shop_book ALTER id ADD GENERATED BY DEFAULT AS IDENTITY (START 50);
        INSERT INTO shop_book (title) VALUES ('a')
    """)
    books.add(WIDEN_KEY)
    assert "several sequences: shop_book_id_seq, shop_book_id_seq1" in migrate(
        "--pre-deploy"
    )
    books.assert_same_as_django()
    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('b')")
    assert column("id") == column("id", "other") == [50, 51]


@only_postgresql
def test_replica_identity_outlasts_a_new_type(books: Books) -> None:
    books.deploy(id=AutoField(primary_key=True))
    books.insert(title="a")
    books.count_as_large()
    execute("ALTER TABLE shop_book REPLICA IDENTITY USING INDEX shop_book_pkey")
    books.add(WIDEN_KEY)
    output = migrate("--pre-deploy")
    identity = query("SELECT indexrelid::regclass FROM pg_index WHERE indisreplident")
    assert identity == [("shop_book_pkey",)]
    assert "an index as its replica identity" in output


@only_postgresql
def test_objects_that_are_unaffected_or_carried_over_allow_a_shadow_column(
    large: Books,
) -> None:
    large.execute_in_both("""
        CREATE VIEW titles AS SELECT title FROM shop_book;
        CREATE STATISTICS pairs ON id, title FROM shop_book;
        CREATE INDEX by_n ON shop_book (n DESC) INCLUDE (title) WHERE n > 0;
        ALTER TABLE shop_book ADD CONSTRAINT small CHECK (n < 9), ALTER n SET DEFAULT 3;
        COMMENT ON COLUMN shop_book.n IS 'pages';
        GRANT SELECT ON shop_book TO PUBLIC
    """)
    large.add(WIDEN)
    assert USES_SHADOW_COLUMN in migrate("--pre-deploy")
    large.assert_same_as_django()


@only_postgresql
def test_sequence_keeps_its_privileges(books: Books) -> None:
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
    books.add(WIDEN_KEY)
    assert "Adding a shadow column for the new type" in migrate("--pre-deploy")
    assert query(find_privileges) == before


@only_postgresql
@pytest.mark.parametrize("kind", ["identity", "serial"])
def test_sequence_continues_after_the_last_key(books: Books, kind: str) -> None:
    """Before version 4.1, Django created serial columns."""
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
    books.add(WIDEN_KEY)
    with before_statement("LOCK TABLE", insert):
        assert "Adding a shadow column for the new type" in migrate("--pre-deploy")
    insert()
    assert column("id") == [1, 2, 3]
    books.assert_same_as_django()


@only_postgresql
def test_index_keeps_the_name_that_the_migration_gives_it(large: Books) -> None:
    large.add(migrations.AddIndex("Book", Index(fields=["n"], name="by_n")))
    migrate()
    large.add(
        migrations.RenameIndex("Book", new_name="by_pages", old_name="by_n"), WIDEN
    )
    migrate()
    large.assert_same_as_django()


@only_postgresql
def test_publication_of_a_schema_that_the_role_cannot_use_is_no_obstacle(
    large: Books,
) -> None:
    large.add(WIDEN)
    execute("""
        CREATE SCHEMA audit;
        CREATE TABLE audit.shop_book ();
        CREATE PUBLICATION audit FOR TABLE audit.shop_book
    """)
    try:
        with large.as_owner():
            assert USES_SHADOW_COLUMN in migrate("--pre-deploy")
    finally:
        execute("DROP PUBLICATION audit; DROP SCHEMA audit CASCADE")


@only_postgresql
def test_role_without_temporary_tables_is_told_about_the_lock(large: Books) -> None:
    name = connection.settings_dict["NAME"]
    large.add(WIDEN)
    execute(f"REVOKE TEMPORARY ON DATABASE {name} FROM PUBLIC")
    try:
        with large.as_owner():
            output = migrate("--pre-deploy")
    finally:
        execute(f"GRANT TEMPORARY ON DATABASE {name} TO PUBLIC")
    assert "needs the TEMPORARY privilege" in output
    large.assert_same_as_django()


@only_postgresql
@pytest.mark.parametrize(
    ("start", "sql", "complaint"),
    [
        (
            'UPDATE "shop_book"',
            FREEZING_RULE,
            'In row 1 of "shop_book", "n" doesn\'t match',
        ),
        (
            "LOCK TABLE",
            "ALTER TABLE shop_book DISABLE TRIGGER USER",
            "was disabled or dropped",
        ),
    ],
    ids=["backfill", "swap"],
)
def test_shadow_column_that_may_lack_values_does_not_replace_its_column(
    large: Books, start: str, sql: str, complaint: str
) -> None:
    """The table changes after it has passed the allow-list."""
    before = schema()
    large.add(WIDEN)
    interference = before_statement(start, lambda: execute(sql))
    with interference, pytest.raises(CommandError, match=complaint):
        migrate("--pre-deploy")
    assert column("n") == [1, 2]
    assert schema() == before


# What another client does to a column that has the check "small" and the index "by_n".
CONCURRENT_CHANGES = {
    "index": "CREATE UNIQUE INDEX by_hand ON shop_book (n)",
    "predicate": "CREATE INDEX by_hand ON shop_book (title) WHERE n > 0",
    "foreign-key": "ALTER TABLE shop_book ADD FOREIGN KEY (n) REFERENCES shop_book",
    "not-null": "ALTER TABLE shop_book ALTER n SET NOT NULL",
    "same-name": "ALTER TABLE shop_book DROP CONSTRAINT small, "
    "ADD CONSTRAINT small CHECK (n < 5)",
    "index-to-constraint": "ALTER TABLE shop_book ADD UNIQUE USING INDEX by_n",
    "drop": "DROP INDEX by_n",
}


@only_postgresql
@pytest.mark.parametrize("sql", CONCURRENT_CHANGES.values(), ids=CONCURRENT_CHANGES)
def test_change_by_another_client_outlasts_the_swap(large: Books, sql: str) -> None:
    large.execute_in_both("""
        ALTER TABLE shop_book ADD CONSTRAINT small CHECK (n < 9);
        CREATE UNIQUE INDEX by_n ON shop_book (n)
    """)
    execute(sql, "other")
    large.add(WIDEN)
    with (
        other_session() as client,
        before_statement('LOCK TABLE "shop_book"', lambda: client(sql)),
        refused_with("original-altered"),
    ):
        migrate("--pre-deploy")
    assert schema() == schema("other")
    migrate("--pre-deploy")
    large.assert_same_as_django()


@only_postgresql
@pytest.mark.parametrize(
    "sql",
    [
        "ALTER TABLE shop_book RENAME CONSTRAINT small TO unplanned",
        "ALTER TABLE shop_book DROP CONSTRAINT {copy}",
    ],
    ids=["unplanned", "lost"],
)
def test_column_is_kept_if_a_constraint_has_no_copy(large: Books, sql: str) -> None:
    """The migration's own transaction makes the change, after the table is locked."""

    def interfere() -> None:
        [(copy,)] = query("SELECT conname FROM pg_constraint WHERE conname ~ '_ahead_'")
        execute(sql.format(copy=copy))

    large.execute_in_both("ALTER TABLE shop_book ADD CONSTRAINT small CHECK (n < 9)")
    before = schema()
    large.add(migrations.AddField("Book", "note", char(null=True)), WIDEN)
    with (
        before_statement('ALTER TABLE "shop_book" ADD COLUMN "note"', interfere),
        pytest.raises(CommandError, match=r"missing a copy of (small|unplanned)\."),
    ):
        migrate("--pre-deploy")
    assert schema() == before
    assert USES_SHADOW_COLUMN in migrate("--pre-deploy")
    large.assert_same_as_django()


def alter_n(field_class: Any = IntegerField, **options: Any) -> migrations.AlterField:
    return migrations.AlterField("Book", "n", field_class(**options))


WIDEN_N = alter_n(BigIntegerField)
WIDEN_ROW = migrations.AlterField("Book", "row", BigIntegerField())
UNIQUE_PAIR = UniqueConstraint(fields=["title", "n"], name="pair")
NOT_TOGETHER = migrations.AlterUniqueTogether("Book", set())
# The operations of one file, and whether they run online.
LONG_FILES = {
    "null-first": ([alter_n(null=True), alter_n(BigIntegerField, null=True)], False),
    "comment-first": ([alter_n(db_comment="pages"), WIDEN_N], False),
    "type-first": ([alter_n(SmallIntegerField), WIDEN_N], False),
    "check-first": ([alter_n(PositiveIntegerField), WIDEN_N], False),
    "unique-first": ([migrations.AddConstraint("Book", UNIQUE_PAIR), WIDEN_N], False),
    "included-first": (
        [
            migrations.AddIndex("Book", Index(fields=["id"], include=["n"], name="i")),
            WIDEN_N,
        ],
        False,
    ),
    "no-sql-first": ([alter_n(default=1, help_text="Pages."), WIDEN_N], True),
    "other-column-first": (
        [migrations.AddIndex("Book", Index(fields=["-title"], name="i")), WIDEN_N],
        True,
    ),
    "drop-first": ([NOT_TOGETHER, WIDEN_N], True),
    "column-drop-first": (
        [NOT_TOGETHER, migrations.RemoveField("Book", "row"), WIDEN_N],
        True,
    ),
    "unique-last": ([WIDEN_N, migrations.AddConstraint("Book", UNIQUE_PAIR)], True),
    "drop-last": ([WIDEN_N, NOT_TOGETHER, migrations.RemoveField("Book", "row")], True),
    "drop-between": ([WIDEN_N, NOT_TOGETHER, WIDEN_ROW], True),
    "two-columns": ([WIDEN_N, WIDEN_ROW], True),
}


@only_postgresql
@pytest.mark.parametrize(
    ("operations", "is_online"), LONG_FILES.values(), ids=LONG_FILES
)
def test_long_file_loses_nothing_and_its_lock_is_predicted(
    books: Books, operations: list[Any], is_online: bool
) -> None:
    options = {"unique_together": {("n", "row")}}
    books.deploy(options=options, n=IntegerField(), row=IntegerField())
    books.insert(title="a", n=1, row=1)
    # Only "syzygy_ahead_" is the prefix of prebuilt objects.
    books.execute_in_both('CREATE INDEX syzygy_fan ON shop_book (n) WHERE "row" > 0')
    books.count_as_large()
    books.add(*operations, stage="post_deploy")
    assert (CHANGED_EARLIER not in check_migrations("--all")) == is_online
    output = migrate()
    assert (CHANGED_EARLIER not in output) == is_online
    assert (USES_SHADOW_COLUMN in output) == is_online
    books.assert_same_as_django()


@only_postgresql
@pytest.mark.parametrize("alters_foreign_key", [False, True])
def test_keys_of_related_models_are_widened_online_unless_changed_first(
    books: Books, alters_foreign_key: bool
) -> None:
    books.deploy(id=AutoField(primary_key=True))
    books.insert(title="a")
    books.add(
        migrations.CreateModel("Author", [("id", AutoField(primary_key=True))]),
        migrations.AddField("Book", "author", ForeignKey("Author", CASCADE, null=True)),
    )
    migrate()
    execute("INSERT INTO shop_author VALUES (1)")
    books.count_as_large()
    operations = [
        migrations.AlterField("Author", "id", BigAutoField(primary_key=True)),
        WIDEN_KEY,
    ]
    if alters_foreign_key:
        foreign_key = ForeignKey("Author", CASCADE, null=True, default=None)
        operations.insert(0, migrations.AlterField("Book", "author", foreign_key))
    books.add(*operations)
    assert (CHANGED_EARLIER in check_migrations("--all")) == alters_foreign_key
    output = migrate("--pre-deploy")
    assert (CHANGED_EARLIER in output) == alters_foreign_key
    assert ("is locked" in output) == alters_foreign_key
    books.assert_same_as_django()


@only_postgresql
def test_new_column_that_is_extended_leaves_others_online(large: Books) -> None:
    large.add(
        migrations.AddField("Book", "note", CharField(max_length=5, null=True)),
        migrations.AlterField("Book", "note", CharField(max_length=9, null=True)),
        WIDEN,
    )
    assert USES_SHADOW_COLUMN in migrate("--pre-deploy")
    large.assert_same_as_django()


@only_postgresql
def test_write_after_the_sync_trigger_was_dropped_is_kept(large: Books) -> None:
    def write_without_trigger() -> None:
        [name] = find_sync_triggers()
        with other_session() as client:
            client(f'DROP TRIGGER "~{name}" ON shop_book; UPDATE shop_book SET n = 7')

    large.add(WIDEN)
    interference = before_statement("LOCK TABLE", write_without_trigger)
    with interference, refused_with("sync-trigger-lost"):
        migrate("--pre-deploy")
    migrate("--pre-deploy")
    assert column("n") == [7, 7]


@only_postgresql
def test_shadow_column_is_rebuilt_if_its_trigger_was_ever_disabled(
    large: Books,
) -> None:
    large.add(WIDEN)
    leave_prebuilt_objects()
    execute("""
        ALTER TABLE shop_book DISABLE TRIGGER USER;
        UPDATE shop_book SET n = 7;
        ALTER TABLE shop_book ENABLE TRIGGER USER
    """)
    assert USES_SHADOW_COLUMN in migrate("--pre-deploy")
    assert column("n") == [7, 7]


@only_postgresql
def test_older_snapshot_keeps_a_shadow_column_from_replacing_its_column(
    large: Books,
) -> None:
    large.add(WIDEN)
    large.monkeypatch.setattr(timeouts, "GIVE_UP_AFTER", 0.2)
    with other_session() as report:
        report("BEGIN ISOLATION LEVEL REPEATABLE READ")
        [(process,)] = report("SELECT pg_backend_pid()")  # It locks no table.
        with pytest.raises(CommandError, match=f"started before .* Process {process} "):
            migrate("--pre-deploy")
        assert report("SELECT n FROM shop_book ORDER BY id") == [(1,), (2,)]
    migrate("--pre-deploy")
    large.assert_same_as_django()


@only_postgresql
def test_only_older_snapshots_are_waited_for_and_without_a_lock(large: Books) -> None:
    large.add(WIDEN)
    with other_session() as older, other_session() as newer:
        older("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")

        def take_turns(seconds: float) -> None:
            older("LOCK TABLE shop_book NOWAIT")
            newer("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            older("COMMIT")

        clock = SimpleNamespace(monotonic=time.monotonic, sleep=take_turns)
        large.monkeypatch.setattr(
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
    large: Books, failure: Callable[[], None]
) -> None:
    unique = UniqueConstraint(fields=["title"], name="one")
    large.add(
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
def test_old_release_can_write_after_a_row_was_rejected(large: Books) -> None:
    execute("UPDATE shop_book SET n = 1000000 WHERE id = 2")
    before = schema()
    large.add(migrations.AlterField("Book", "n", SmallIntegerField(null=True)))
    with pytest.raises(CommandError, match="Row 2 of shop_book"):
        migrate()
    assert schema() == before
    execute("INSERT INTO shop_book (title, n) VALUES ('old', 1000000)")


@only_postgresql
def test_column_is_kept_whose_migration_was_completed_by_hand(large: Books) -> None:
    large.add(migrations.AddField("Book", "code", char(null=True, db_index=True)))
    with before_statement("CREATE INDEX", fill_the_disk), pytest.raises(CommandError):
        migrate()
    migrate("--fake")
    execute("UPDATE shop_book SET code = title")
    large.add(migrations.AddField("Book", "note", char(null=True)))
    migrate("shop", "0003")
    assert column("code") == ["a", "b"]


@only_postgresql
def test_generated_column_gets_no_shadow_column(large: Books) -> None:
    def twice(output_field: Any) -> Any:
        return GeneratedField(
            expression=F("n") * 2, output_field=output_field, db_persist=True
        )

    large.add(migrations.AddField("Book", "twice", twice(IntegerField())))
    large.add(migrations.AlterField("Book", "twice", twice(BigIntegerField())))
    assert "twice is a generated column" in migrate()
    large.assert_same_as_django()


@only_postgresql
@pytest.mark.parametrize(
    "operations",
    [
        [
            migrations.RemoveField("Book", "n"),
            migrations.AddField("Book", "n", IntegerField(null=True)),
            WIDEN,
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
    large: Books, operations: list[Any]
) -> None:
    large.add(*operations)
    migrate()
    large.assert_same_as_django()


@only_postgresql
def test_constraint_is_checked_after_a_rewrite_has_rounded_the_values(
    books: Books,
) -> None:
    books.deploy("'a', -0.2", n=FloatField())
    books.execute_in_both(OBSTACLES["statistics"][0])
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
    """The literal is the quoted name of the column."""
    condition = Q(n__gt=0) & ~Q(title='"n"')
    old_check = CheckConstraint(condition=condition, name="old_check")
    options = {"constraints": [old_check]}
    books.deploy(options=options, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    new_check = CheckConstraint(condition=condition, name="new_check")
    new_index = UniqueConstraint(fields=["n"], condition=condition, name="new_index")
    books.add(
        WIDEN,
        migrations.AddConstraint("Book", new_check),
        migrations.AddConstraint("Book", new_index),
    )
    assert USES_SHADOW_COLUMN in migrate()
    definitions = query(
        "SELECT pg_get_constraintdef(oid) FROM pg_constraint "
        "WHERE conname IN ('old_check', 'new_check') "
        "UNION ALL SELECT pg_get_indexdef('new_index'::regclass)"
    )
    assert ["""'"n"'""" in sql for (sql,) in definitions] == [True, True, True]
    books.assert_same_as_django()
