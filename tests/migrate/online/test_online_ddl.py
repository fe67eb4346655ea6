"""Online DDL barely affects a busy database, and gives the same result as Django."""

import re
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from io import StringIO
from signal import SIGKILL
from threading import Timer
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import (
    DatabaseError,
    OperationalError,
    connection,
    connections,
    migrations,
)
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.recorder import MigrationRecorder
from django.db.models import (
    CASCADE,
    AutoField,
    BigAutoField,
    BigIntegerField,
    CheckConstraint,
    DateTimeField,
    DecimalField,
    Deferrable,
    F,
    ForeignKey,
    Index,
    IntegerField,
    OneToOneField,
    PositiveIntegerField,
    Q,
    UniqueConstraint,
)
from django.utils import timezone

from syzygy import signals
from syzygy.database.backends.timeouts import LockNotGranted
from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.fields import brand, char
from tests.support.interference import Killed
from tests.support.kills import before_each_change
from tests.support.marks import is_mariadb, only_mysql, only_postgresql
from tests.support.postgresql import IS_PSYCOPG2
from tests.support.processes import wait_until
from tests.support.schema import schema
from tests.support.sql import execute
from tests.support.third_party import set_third_party

pytestmark = pytest.mark.skipif(VENDOR == "sqlite", reason="SQLite has no table locks.")

ID_FIELD = ("id", BigAutoField(primary_key=True))
# Enough rows for two megabytes, since smaller tables aren't changed online. On
# PostgreSQL, most of that is free space.
ROWS = 2_000 if VENDOR == "postgresql" else 20_000


def add_unique_constraint_to_order(
    *fields: str, **options: Any
) -> migrations.AddConstraint:
    return migrations.AddConstraint(
        "Order", UniqueConstraint(fields=fields, name="only_one", **options)
    )


CHANGES: dict[str, list[Any]] = {
    "index": [
        migrations.AddIndex("Order", Index(fields=["-number"], name="by_number"))
    ],
    "partial-index": [
        migrations.AddIndex(
            "Order", Index(fields=["note"], name="some", condition=Q(note="it's 5 %"))
        )
    ],
    "unique": [add_unique_constraint_to_order("number", "note")],
    "unique-deferrable": [
        add_unique_constraint_to_order("number", deferrable=Deferrable.DEFERRED)
    ],
    "unique-partial": [
        add_unique_constraint_to_order("number", condition=Q(number__gt=5))
    ],
    "unique-nulls": [
        add_unique_constraint_to_order("number", "note", nulls_distinct=False)
    ],
    "unique-together": [migrations.AlterUniqueTogether("Order", {("number", "note")})],
    "check": [
        migrations.AddConstraint(
            "Order", CheckConstraint(condition=Q(number__gte=0), name="check")
        )
    ],
    "field-indexed": [
        migrations.AddField(
            "Order", "code", char(100, default="a, NOT NULL", db_index=True)
        )
    ],
    "field-positive": [
        migrations.AddField("Order", "size", PositiveIntegerField(default=1))
    ],
    "field-spaced-name": [
        migrations.AddField("Order", "size", IntegerField(default=1, db_column="a b"))
    ],
    "field-now": [
        migrations.AddField("Order", "made", DateTimeField(default=timezone.now)),
        migrations.AddIndex("Order", Index(fields=["made"], name="by_made")),
    ],
    "field-unique": [
        migrations.AddField("Order", "code", char(100, null=True, unique=True))
    ],
    "relation": [migrations.AddField("Order", "brand", brand(null=True))],
    "relation-required": [migrations.AddField("Order", "brand", brand(default=1))],
    "relation-to-one": [
        migrations.AddField("Order", "brand", brand(OneToOneField, null=True))
    ],
    "not-null": [
        migrations.AlterField("Order", "note", char(100, default="it's 5 %")),
        migrations.AlterField("Brand", "note", char(100, default="of a small table")),
    ],
    "not-null-relation": [
        migrations.AlterField("Order", "old_brand", brand(default=1))
    ],
    "make-unique": [
        migrations.AlterField("Order", "number", IntegerField(unique=True))
    ],
    "type-of-key": [
        migrations.AlterField(model, "id", AutoField(primary_key=True))
        for model in ("Brand", "Order")
    ],
    "type-of-columns": [
        migrations.AlterField("Order", "number", BigIntegerField(db_default=3)),
        migrations.AlterField(
            "Order", "note", char(100, db_default="x", db_index=True)
        ),
        migrations.AlterField(
            "Order", "price", DecimalField(max_digits=9, decimal_places=4)
        ),
    ],
    "type-and-not-null": [
        migrations.AlterField("Order", "weight", BigIntegerField(default=1))
    ],
    "type-of-text": [migrations.AlterField("Order", "price", char(100, db_index=True))],
    "type-before-constraint-goes": [
        migrations.AlterField("Order", "number", BigIntegerField()),
        migrations.RemoveConstraint("Order", "two"),
        migrations.AlterField(
            "Order", "price", DecimalField(max_digits=9, decimal_places=4)
        ),
    ],
    "other-index-of-that-name": [
        migrations.RemoveIndex("Order", "by_note"),
        migrations.AddIndex("Order", Index(fields=["number"], name="by_note")),
    ],
    "other-column-of-that-name": [
        migrations.RenameField("Order", "note", "text"),
        migrations.RenameField("Order", "number", "note"),
        migrations.AddIndex("Order", Index(fields=["note"], name="by_number")),
    ],
    "table-altered-at-once": [
        migrations.CreateModel(
            "Line", [ID_FIELD, ("a", IntegerField()), ("b", IntegerField())]
        ),
        migrations.AlterUniqueTogether("Line", {("a", "b")}),
        migrations.AlterUniqueTogether("Line", set()),
        migrations.AddIndex("Order", Index(fields=["number"], name="by_number")),
    ],
    "field-made-strict": [
        migrations.AddField("Order", "size", IntegerField(null=True)),
        migrations.AlterField("Order", "size", IntegerField(default=1)),
        migrations.AddIndex("Order", Index(fields=["size"], name="by_size")),
    ],
}

# On MySQL and MariaDB, only the cases that add a field are relevant.
CASES_FOR_THIS_DATABASE = [
    name for name in CHANGES if VENDOR == "postgresql" or name.startswith("field-")
]


def deploy_large_order_table(books: Books) -> None:
    """Deploy ``Brand`` with one row, and ``Order`` with ``ROWS`` numbered rows."""
    fields: list[Any] = [
        ID_FIELD,
        ("number", IntegerField()),
        ("note", char(100, null=True)),
        ("old_brand", brand(null=True)),
        ("weight", IntegerField(null=True)),
        (
            "price",
            DecimalField(max_digits=9, decimal_places=2, default=1, db_index=True),
        ),
    ]
    options: dict[str, list[Any]] = {
        "indexes": [
            Index(fields=["note"], name="by_note"),
            Index(F("number") + 1, name="next", condition=Q(number__gt=9)),
        ],
        "constraints": [
            UniqueConstraint(fields=["number", "id"], name="two"),
            CheckConstraint(condition=Q(number__lt=F("id") + 10**6), name="less"),
        ],
    }
    # MySQL can't check an auto-incremented key, or drop a column in an expression.
    if VENDOR == "mysql":
        options["constraints"].pop()
        options["indexes"].pop()
    brands = migrations.CreateModel("Brand", [ID_FIELD, ("note", char(100, null=True))])
    books.add(brands, migrations.CreateModel("Order", fields, options), name="initial")
    migrate()
    numbers = f"generate_series(1, {ROWS}) AS n"
    if VENDOR == "mysql":
        many = "information_schema.collations a, information_schema.collations b"
        numbers = (
            f"(SELECT row_number() OVER () AS n FROM {many} LIMIT {ROWS}) AS numbers"
        )
    if VENDOR == "postgresql":
        execute("ALTER TABLE shop_order SET (fillfactor = 10)")
    execute("INSERT INTO shop_brand (id) VALUES (1)")
    note = "nullif(repeat('x', mod(n, 99)), '')"
    execute(
        "INSERT INTO shop_order (number, note, price) "
        f"SELECT n, {note}, 1.5 FROM {numbers}"
    )
    if VENDOR == "postgresql":
        execute("ALTER TABLE shop_order RESET (fillfactor)")


def fetch_one(sql: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone() if cursor.description else None


def schema_of_django(*targets: tuple[str, str]) -> list[str]:
    """Migrate the "other" database with Django's executor, and return its schema."""
    executor = MigrationExecutor(connections["other"])
    executor.migrate(targets or executor.loader.graph.leaf_nodes())
    return schema("other")


@contextmanager
def before_each_write(see: Callable[[str], None]) -> Iterator[None]:
    """Call ``see`` with each statement that changes something, before it runs."""

    def wrap(execute: Callable[..., Any], sql: str, *args: Any) -> Any:
        if sql.startswith(
            ("ALTER", "COMMENT", "CREATE", "DROP", "INSERT", "LOCK", "UPDATE")
        ):
            see(sql)
        return execute(sql, *args)

    with connection.execute_wrapper(wrap):
        yield


def migrate_with_kills(*arguments: str) -> None:
    """Run ``migrate``. On PostgreSQL, kill and rerun it before each lasting change."""
    seen: set[str] = set()

    def kill(change: str) -> None:
        # test_killed.py also kills before each update of the journal.
        is_only_journal = "\n" not in change and "syzygy_temporary_change" in change
        if change not in seen and not is_only_journal:
            assert len(seen) < 150
            seen.add(change)
            connection.close()
            raise Killed(change)

    while VENDOR == "postgresql":  # The others can't roll back their DDL.
        try:
            with before_each_change(kill):
                migrate(*arguments, "--verbosity=0")
            break
        except Killed:
            pass
    migrate(*arguments, "--verbosity=0")


def without_generated_names(lines: list[str]) -> list[str]:
    """Replace the generated names of unique constraints with a placeholder."""
    return sorted(
        re.sub(r"shop_order_.*?_(uniq|key1?)\b", "unique", line) for line in lines
    )


@pytest.mark.parametrize("name", CASES_FOR_THIS_DATABASE)
def test_schema_matches_djangos_in_both_directions(books: Books, name: str) -> None:
    """Each case is a migration that changes an index, a constraint or a field.

    ``CHANGES`` has its operations on Order, a table with ``ROWS`` rows. On PostgreSQL,
    migrate is killed and rerun before each lasting change.
    """
    deploy_large_order_table(books)
    # One case gives a field the name of another, whose index stays on the old column.
    books.add(*CHANGES[name], ignore="lost-index")

    migrate_with_kills()

    assert schema() == schema_of_django()
    assert fetch_one("SELECT count(*) FROM shop_order") == (ROWS,)

    migrate("shop", "0001")

    assert schema() == schema_of_django(("shop", "0001_initial"))


def test_unique_columns_can_have_odd_or_long_names(books: Books) -> None:
    """Only the constraints' names may differ.

    PostgreSQL normally shortens them, but on a large table, Django does.
    """
    deploy_large_order_table(books)
    columns = {"odd": 'a ""b""), c, d', "long": "x" * 61, "longer": "x" * 62}
    books.add(
        *[
            migrations.AddField(
                "Order", name, IntegerField(null=True, unique=True, db_column=column)
            )
            for name, column in columns.items()
        ]
    )

    migrate_with_kills()

    assert without_generated_names(schema()) == without_generated_names(
        schema_of_django()
    )
    assert fetch_one("SELECT count(*) FROM shop_order") == (ROWS,)

    migrate("shop", "0001")

    assert schema() == schema_of_django(("shop", "0001_initial"))


def test_field_can_be_removed_and_added_again(books: Books) -> None:
    """As with Django, the old column's indexes and constraints are dropped with it."""
    deploy_large_order_table(books)
    if is_mariadb():
        pytest.skip("MariaDB can't drop one column of a unique constraint")
    books.add(
        migrations.RemoveField("Order", "number"),
        migrations.AddField("Order", "number", char(100, default="x", db_index=True)),
        ignore="lost-index",
    )

    migrate_with_kills()

    assert schema() == schema_of_django()
    assert fetch_one("SELECT count(*) FROM shop_order") == (ROWS,)


@only_postgresql
def test_type_and_not_null_change_together_as_with_django(books: Books) -> None:
    """Order.weight starts as a nullable integer, and is NULL in thousands of rows."""
    deploy_large_order_table(books)
    books.add(
        migrations.AlterField("Order", "weight", BigIntegerField(default=1)),
    )

    migrate()

    assert schema() == schema_of_django()


@only_postgresql
@pytest.mark.skipif(IS_PSYCOPG2, reason="It prepares no statements.")
def test_online_ddl_works_with_prepared_statements(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    """psycopg prepares every statement here, and migrate must not raise an error."""
    deploy_large_order_table(books)
    options = {"server_side_binding": True, "prepare_threshold": 0}
    monkeypatch.setitem(connection.settings_dict, "OPTIONS", options)
    connection.close()
    books.add(
        migrations.AddField("Order", "code", char(100, null=True, unique=True)),
        migrations.AddField("Order", "brand", brand(null=True)),
    )

    migrate()
    connection.close()


@only_postgresql
def test_tables_are_locked_in_the_same_order_as_clients_lock_them(books: Books) -> None:
    """Clients lock a brand and then an order, so the opposite order could deadlock."""
    deploy_large_order_table(books)
    books.add(
        migrations.AlterField("Order", "id", AutoField(primary_key=True)),
        migrations.AlterField("Brand", "id", AutoField(primary_key=True)),
    )
    statements: list[str] = []

    with before_each_write(statements.append):
        migrate()

    assert 'LOCK TABLE "shop_brand", "shop_order"' in statements


class OutputThatStartsTimer(StringIO):
    """A stream that starts a timer when ``migrate`` reports a wait for a lock."""

    def __init__(self, timer: Timer) -> None:
        super().__init__()
        self.timer = timer

    def write(self, text: str) -> int:
        if "Waiting for a lock" in text:
            self.timer.start()
        return super().write(text)


def migrate_and_commit_once_it_waits(client: Any, *arguments: str) -> str:
    """Run ``migrate``, and commit ``client`` half a second after it reports a wait."""
    output = OutputThatStartsTimer(Timer(0.5, client.execute, ["COMMIT"]))
    call_command("migrate", *arguments, stdout=output)
    output.timer.join()
    return output.getvalue()


def test_migration_retries_after_a_lock_timeout_and_names_the_blocker(
    books: Books,
) -> None:
    """A client's write blocks the foreign key, which Django adds last of all."""
    deploy_large_order_table(books)
    order = ForeignKey("shop.Order", CASCADE)
    books.add(migrations.CreateModel("Line", [ID_FIELD, ("order", order)]), name="line")
    other = connection.copy()

    with closing(other), other.cursor() as client:
        client.execute("BEGIN")
        client.execute("UPDATE shop_order SET number = 0 WHERE number = 1")
        output = migrate_and_commit_once_it_waits(client, "--fake-initial")

    assert output.count("Waiting for a lock.") == 1
    assert ("transactions: process " if is_mariadb() else "lock. Process ") in output
    assert "Applying shop.0002_line..." in output
    connection.close()
    assert schema() == schema_of_django()
    records = "SELECT count(*) FROM django_migrations WHERE name = '0002_line'"
    assert fetch_one(records) == (1,)


@only_postgresql
def test_ordinary_role_retries_after_a_lock_timeout_and_names_the_blocker(
    books: Books,
) -> None:
    """PostgreSQL doesn't show this role what other sessions are doing."""
    deploy_large_order_table(books)
    order = ForeignKey("shop.Order", CASCADE)
    books.add(migrations.CreateModel("Line", [ID_FIELD, ("order", order)]), name="line")
    other = connection.copy()
    role = "pg_signal_backend"
    execute(f"GRANT ALL ON SCHEMA public TO {role}")
    for table in connection.introspection.table_names():
        execute(f"ALTER TABLE {table} OWNER TO {role}")
    books.monkeypatch.setitem(
        connection.settings_dict, "OPTIONS", {"assume_role": role}
    )
    connection.close()

    with closing(other), other.cursor() as client:
        client.execute("BEGIN")
        client.execute("UPDATE shop_order SET number = 0 WHERE number = 1")
        output = migrate_and_commit_once_it_waits(client)

    assert output.count("Waiting for a lock.") == 1
    assert "lock. Process " in output
    assert "Applying shop.0002_line..." in output
    connection.close()
    assert schema() == schema_of_django()
    records = "SELECT count(*) FROM django_migrations WHERE name = '0002_line'"
    assert fetch_one(records) == (1,)


@only_postgresql
def test_table_that_grows_during_a_lock_wait_gets_its_index_online(
    books: Books,
) -> None:
    """The table is empty when it's planned, but an import fills it while 0002 waits."""
    deploy_large_order_table(books)
    execute("TRUNCATE shop_order, shop_brand CASCADE")
    books.add(
        migrations.AddField("Order", "size", IntegerField(null=True)), name="size"
    )
    books.add(
        migrations.AddIndex("Order", Index(fields=["-number"], name="by_number")),
        name="index",
    )
    statements: list[str] = []
    other = connection.copy()

    with closing(other), other.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute("LOCK TABLE shop_order IN ROW EXCLUSIVE MODE")

        def finish_import() -> None:
            cursor.execute(
                "INSERT INTO shop_order (number, price) "
                "SELECT n, 1 FROM generate_series(1, 30000) AS n; COMMIT"
            )

        output = OutputThatStartsTimer(Timer(0, finish_import))
        with before_each_write(statements.append):
            call_command("migrate", stdout=output)
        output.timer.join()

    assert any("INDEX CONCURRENTLY" in statement for statement in statements)


def test_lock_timeout_is_reset(books: Books) -> None:
    """The timeout applies to neither the next operation nor the connection's next user.

    ``RunSQL`` records the timeout that it sees as the ID of a new brand.
    """
    deploy_large_order_table(books)
    timeout = "@@lock_wait_timeout"
    if VENDOR == "postgresql":
        timeout = (
            "(SELECT setting::int + 2 FROM pg_settings WHERE name = 'lock_timeout')"
        )
    record_timeout = migrations.RunSQL(f"INSERT INTO shop_brand (id) SELECT {timeout}")
    books.add(
        migrations.AddField("Order", "size", IntegerField(null=True)),
        record_timeout,
        name="size",
    )
    expected = fetch_one(f"SELECT {timeout}")

    migrate()

    assert (
        fetch_one("SELECT max(id) FROM shop_brand")
        == expected
        == fetch_one(f"SELECT {timeout}")
    )


def test_migration_gives_up_waiting_for_a_lock_and_can_run_again(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client's open transaction blocks the first attempt."""
    deploy_large_order_table(books)
    monkeypatch.setattr("syzygy.database.backends.timeouts.GIVE_UP_AFTER", 0)
    books.add(
        migrations.AddField("Order", "size", IntegerField(null=True)), name="size"
    )
    other = connection.copy()

    with closing(other), other.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute("UPDATE shop_order SET number = 0 WHERE number = 1")
        with pytest.raises(LockNotGranted):
            migrate()
    migrate()

    assert schema() == schema_of_django()


def test_does_not_wait_for_a_connection_that_is_gone(books: Books) -> None:
    """The migration's first operation kills its own connection."""
    deploy_large_order_table(books)
    own = "pg_terminate_backend(pg_backend_pid())"
    sql = f"SELECT {own}" if VENDOR == "postgresql" else "KILL CONNECTION_ID()"
    books.add(migrations.RunSQL(sql), migrations.CreateModel("Later", []), name="gone")

    with pytest.raises(CommandError, match=r"shop\.0002_gone: Raw SQL operation"):
        migrate()
    connection.close()

    assert "shop_later" not in connection.introspection.table_names()
    records = MigrationRecorder(connection).applied_migrations()
    assert ("shop", "0002_gone") not in records


def lose_connection_and_create_table(apps: Any, schema_editor: Any) -> None:
    try:
        connection.cursor().execute("KILL CONNECTION_ID()")
    except DatabaseError:
        connection.close()
        connection.cursor().execute("CREATE TABLE shop_later (id integer)")


@only_mysql
def test_new_session_does_not_go_on_without_the_lock(books: Books) -> None:
    """Django reconnects automatically, but the migration lock is gone by then."""
    deploy_large_order_table(books)
    books.add(migrations.RunPython(lose_connection_and_create_table), atomic=False)

    with refused_with("lost-lock") as error:
        migrate()

    error.match("(?s)lost the migration lock.*a statement failed")
    assert "shop_later" not in connection.introspection.table_names()


@only_postgresql
@pytest.mark.parametrize("table", ["shop_order", '"other"."orders"'])
def test_long_locks_are_avoided(books: Books, table: str) -> None:
    """Indexes are built concurrently, and constraints are validated separately.

    A client inserts a NULL just before NULL is disallowed, which is backfilled too.
    """
    deploy_large_order_table(books)
    if table != "shop_order":
        execute("CREATE SCHEMA other; ALTER TABLE shop_order SET SCHEMA other")
        execute("ALTER TABLE other.shop_order RENAME TO orders")
        move = migrations.AlterModelTable("Order", table)
        books.add(migrations.SeparateDatabaseAndState(state_operations=[move]))
    books.add(
        migrations.AddIndex("Order", Index(fields=["-number"], name="by_number")),
        add_unique_constraint_to_order("number", "note"),
        migrations.AddConstraint(
            "Order", CheckConstraint(condition=Q(number__gte=0), name="check")
        ),
        migrations.AddField("Order", "brand", brand(null=True)),
        migrations.AlterField("Order", "note", char(100, default="it's 5 %")),
        migrations.AlterField("Brand", "note", char(100, default="of a small table")),
        migrations.AddField("Order", "code", char(100, null=True, unique=True)),
    )
    keywords: Counter[str] = Counter()

    def count_keywords_and_insert_null(sql: str) -> None:
        keywords.update(re.findall("CONCURRENTLY|NOT VALID|VALIDATE", sql))
        if '"note" IS NOT NULL' in sql and "NOT VALID" in sql:
            with closing(connection.copy()) as other, other.cursor() as cursor:
                cursor.execute(f"INSERT INTO {table} (number, price) VALUES (0, 0)")

    with before_each_write(count_keywords_and_insert_null):
        migrate()

    # The indexes are by_number, only_one, one for brand and two for code. The
    # constraints are the check, the foreign key and NOT NULL.
    assert keywords == {"CONCURRENTLY": 5, "NOT VALID": 3, "VALIDATE": 3}

    execute("DROP SCHEMA IF EXISTS other CASCADE")


@only_postgresql
def test_slow_statement_that_holds_a_lock_is_named(books: Books) -> None:
    deploy_large_order_table(books)
    sql = "ALTER TABLE shop_order ADD size int; SELECT pg_sleep(1)"
    books.add(migrations.RunSQL(sql), name="sql")

    output = migrate()

    assert "may block other queries: ALTER TABLE shop_order ADD size" in output


@only_postgresql
def test_violated_constraint_is_named_and_leaves_nothing_behind(books: Books) -> None:
    """Two orders have the number 1, which violates the new "only_one" constraint."""
    deploy_large_order_table(books)
    execute("UPDATE shop_order SET number = 1 WHERE number = 2")
    books.add(
        add_unique_constraint_to_order("number", deferrable=Deferrable.DEFERRED),
        name="unique",
    )
    before = schema()

    with pytest.raises(CommandError, match='"only_one"'):
        migrate()

    assert schema() == before


@only_postgresql
@pytest.mark.parametrize(
    ("operations", "drop_sql", "missing"),
    [
        (
            [migrations.AddIndex("Order", Index(fields=["-number"], name="by_number"))],
            "DROP INDEX {}",
            'index "by_number"',
        ),
        (
            [migrations.AddField("Order", "code", char(100, null=True, unique=True))],
            "ALTER TABLE shop_order DROP code",
            'index "shop_order_code',
        ),
        (
            [
                migrations.AddConstraint(
                    "Order", CheckConstraint(condition=Q(number__gte=0), name="check")
                )
            ],
            "ALTER TABLE shop_order DROP CONSTRAINT {}",
            'constraint "check"',
        ),
        (
            [
                migrations.AlterField("Order", "note", char(100, default="it's 5 %")),
                migrations.AlterField(
                    "Brand", "note", char(100, default="of a small table")
                ),
            ],
            "ALTER TABLE shop_order DROP CONSTRAINT {}",
            'constraint "note"',
        ),
    ],
    ids=["index", "unique field", "check", "not null"],
)
def test_dropped_prebuilt_object_stops_the_migration_and_is_rebuilt_online(
    books: Books, operations: list[Any], drop_sql: str, missing: str
) -> None:
    """Someone drops a prebuilt object just before the migration would take it over."""
    deploy_large_order_table(books)
    books.add(*operations)
    before = schema()
    built_names: list[str] = []

    def record_build(sql: str) -> None:
        built_names.extend(
            re.findall(r"(?:CONCURRENTLY|VALIDATE CONSTRAINT) (syz\w+)", sql)
        )

    def drop_first_build(description: str, **kwargs: Any) -> None:
        if description.startswith(operations[0].describe()):
            execute(drop_sql.format(built_names[0]))

    signals.pre_step.connect(drop_first_build)
    try:
        with before_each_write(record_build), refused_with("prebuilt-lost") as error:
            migrate()
    finally:
        signals.pre_step.disconnect(drop_first_build)

    error.match(f"(?s)The {missing}.* missing .* wasn't applied.*Run migrate again")
    assert schema() == before

    dropped_name = built_names[0]
    built_names.clear()
    with before_each_write(record_build):
        migrate()

    assert dropped_name in built_names
    assert schema() == schema_of_django()


@only_postgresql
def test_migration_may_drop_its_own_prebuilt_object(books: Books) -> None:
    """Only the first ``AddIndex`` can take over the index, so the second one locks."""
    deploy_large_order_table(books)
    addition = migrations.AddIndex("Order", Index(fields=["-number"], name="by_number"))
    books.add(addition, migrations.RemoveIndex("Order", "by_number"), addition)

    plan = migrate("--plan")
    migrate()

    assert plan.count("is locked while it is scanned") == 1
    assert schema() == schema_of_django()


@contextmanager
def failing_at_first_index_build() -> Iterator[None]:
    """Assert that the block fails when the disk fills up at the first index build."""

    def fail(sql: str) -> None:
        if re.match("CREATE .*INDEX CONCURRENTLY", sql):
            raise OperationalError("No space left on device")

    with before_each_write(fail), pytest.raises(CommandError, match="No space left"):
        yield


@only_postgresql
def test_shadow_column_of_a_deleted_migration_stays_until_a_target_is_named(
    books: Books,
) -> None:
    """A type change fails after adding its shadow column, and its file is deleted."""
    deploy_large_order_table(books)
    before = schema()
    books.add(
        migrations.AlterField("Order", "number", BigIntegerField()), name="change"
    )
    with failing_at_first_index_build():
        migrate()
    books.delete("0002_change")

    output = migrate()

    assert "left temporary objects on shop_order. To finish" in output

    output = migrate("shop", "0001")
    assert "Removing the shadow column of a type change" in output
    assert schema() == before


@only_postgresql
def test_shadow_column_stays_unless_a_target_in_its_app_is_named(books: Books) -> None:
    """A full disk stops a type change after it has added a shadow column to Order.

    Neither migrating another app nor faking the migration drops that column.
    """
    deploy_large_order_table(books)
    books.add(
        migrations.AlterField("Order", "number", BigIntegerField()), name="change"
    )
    with failing_at_first_index_build():
        migrate()
    interrupted = schema()

    migrate("press", "zero")

    assert schema() == interrupted

    migrate("--fake")
    migrate()
    assert schema() == interrupted


@only_postgresql
def test_abandoned_shadow_column_does_not_break_a_later_rename(books: Books) -> None:
    """A sync trigger that used the column's old name would make every INSERT fail."""
    deploy_large_order_table(books)
    books.add(
        migrations.AlterField("Order", "number", BigIntegerField(db_default=3)),
        migrations.AlterField(
            "Order", "note", char(100, db_default="x", db_index=True)
        ),
        migrations.AlterField(
            "Order", "price", DecimalField(max_digits=9, decimal_places=4)
        ),
        name="change",
    )
    with failing_at_first_index_build():
        migrate()
    books.delete("0002_change")
    operations = [
        migrations.RenameField("Order", "number", "amount"),
        migrations.RemoveField("Order", "price"),
    ]
    books.add(*operations)

    migrate()
    execute("INSERT INTO shop_order (amount) VALUES (1)")

    assert schema() == schema_of_django()


@only_postgresql
def test_type_of_a_column_in_another_schema_is_changed(books: Books) -> None:
    """Syzygy can't find this table by name, so it alters it without inspecting it."""
    deploy_large_order_table(books)
    execute("CREATE SCHEMA far")
    options = {"db_table": 'far"."away'}
    books.add(
        migrations.CreateModel("Far", [ID_FIELD, ("n", IntegerField())], options),
        name="far",
    )
    migrate()
    books.add(migrations.AlterField("Far", "n", BigIntegerField()), name="n")

    migrate("--pre-deploy")
    try:
        assert fetch_one(f"INSERT INTO far.away (n) VALUES ({10**10}) RETURNING n") == (
            10**10,
        )
    finally:
        execute("DROP SCHEMA far CASCADE")


@only_postgresql
def test_column_of_an_abandoned_migration_does_not_block_a_field_of_its_name(
    books: Books,
) -> None:
    """The failed attempt leaves a prebuilt ``code`` column behind."""
    deploy_large_order_table(books)
    books.add(
        migrations.AddField("Order", "code", char(100, null=True, unique=True)),
        name="change",
    )
    with failing_at_first_index_build():
        migrate()
    books.delete("0002_change")
    books.add(
        migrations.AddField("Order", "code", char(100, default="it's 5 %")), name="code"
    )

    migrate()

    assert schema() == schema_of_django()


@only_postgresql
def test_new_field_can_take_the_old_name_of_a_renamed_one(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a third-party app, the column number exists until its rename has run.

    It must not be mistaken for the new field's column, or prevent adding that.
    """
    deploy_large_order_table(books)
    set_third_party(monkeypatch, lambda app_label: True)
    again = migrations.AddField("Order", "number", IntegerField(null=True))
    rename = migrations.RenameField("Order", "number", "amount")
    books.add(rename, again, name="again", ignore="replace-field")

    migrate("--pre-deploy")
    migrate()

    assert schema() == schema_of_django()


@only_postgresql
def test_cause_of_a_long_lock_is_named(books: Books) -> None:
    """A privilege on a column keeps its type from being changed online."""
    deploy_large_order_table(books)
    execute("GRANT SELECT (price) ON shop_order TO PUBLIC")
    books.add(
        migrations.AlterField("Order", "number", BigIntegerField(db_default=3)),
        migrations.AlterField(
            "Order", "note", char(100, db_default="x", db_index=True)
        ),
        migrations.AlterField(
            "Order", "price", DecimalField(max_digits=9, decimal_places=4)
        ),
    )

    output = migrate()

    assert "while it is rewritten: privileges are granted on price." in output
    assert schema() == schema_of_django()


@only_postgresql
def test_killed_restoration_of_a_foreign_key_is_resumed(books: Books) -> None:
    """The first rollback's unvalidated constraint isn't mistaken for the final one."""
    deploy_large_order_table(books)

    def kill(sql: str) -> None:
        if "VALIDATE" in sql:
            raise Killed(sql)

    before = schema()
    books.add(migrations.RemoveField("Order", "old_brand"), name="brand")
    migrate("--pre-deploy")

    with before_each_write(kill), pytest.raises(Killed):
        migrate("shop", "0001")
    connection.close()
    migrate("shop", "0001")

    assert schema() == before


def kill_migrate_during_unique_index_build(books: Books) -> None:
    """Start ``migrate``, and kill it while an open transaction stalls its build."""
    project = books.project
    other = connection.copy()
    with closing(other), other.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute("UPDATE shop_order SET number = 0 WHERE number = 1")
        output = project.folder / "output"
        process = project.processes.start(
            "migrate",
            "shop",
            environment=project.environment(),
            outputs=(output, output),
        )
        wait_until(lambda: fetch_one("SELECT 1 FROM pg_index WHERE NOT indisvalid"))
        process.signal(SIGKILL)
        process.end()
        execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
            "WHERE query ~ '^CREATE UNIQUE'"
        )


@only_postgresql
def test_killed_index_build_leaves_no_invalid_index_after_the_next_run(
    books: Books,
) -> None:
    """Killing CREATE INDEX CONCURRENTLY leaves an invalid index on Order."""
    deploy_large_order_table(books)
    books.add(add_unique_constraint_to_order("number", "note"), name="unique")
    kill_migrate_during_unique_index_build(books)

    migrate()
    migrate("shop", "0002_unique")

    assert schema() == schema_of_django()


@only_postgresql
def test_killed_index_build_leaves_no_invalid_index_if_its_migration_is_replaced(
    books: Books,
) -> None:
    deploy_large_order_table(books)
    books.add(add_unique_constraint_to_order("number", "note"), name="unique")
    kill_migrate_during_unique_index_build(books)
    books.delete("0002_unique")
    books.add(
        migrations.AddField(
            "Order", "code", char(100, default="a, NOT NULL", db_index=True)
        ),
        name="code",
    )

    migrate()
    migrate("shop", "0002_code")

    assert schema() == schema_of_django()


@only_postgresql
@pytest.mark.parametrize(
    "sql",
    [
        "CREATE INDEX\n  CONCURRENTLY for_search ON shop_order (note)",
        "DROP DATABASE IF EXISTS syzygy_nobody",
    ],
)
def test_sql_that_cannot_run_in_a_transaction_is_not_wrapped_in_one(
    sql: str, books: Books
) -> None:
    """PostgreSQL would reject either statement inside a transaction."""
    deploy_large_order_table(books)
    books.add(migrations.RunSQL(sql), name="sql", atomic=False)

    migrate()
    schema_of_django()

    assert schema() == schema("other")
