"""A busy database hardly notices a migration, and ends as Django leaves it."""

from __future__ import annotations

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
from django.db import OperationalError, connection, connections, migrations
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
from tests.support.commands import migrate_quietly
from tests.support.fields import brand, char
from tests.support.interference import Killed
from tests.support.kills import before_each_change
from tests.support.marks import is_mariadb, only_mysql, only_postgresql
from tests.support.postgresql import IS_PSYCOPG2
from tests.support.processes import wait_until
from tests.support.project import Project
from tests.support.schema import schema

pytestmark = pytest.mark.skipif(VENDOR == "sqlite", reason="it has no locks of tables")

ID = ("id", BigAutoField(primary_key=True))
# Two megabytes: less is migrated as Django does it. On PostgreSQL, most of that is free
# space.
ROWS = 2_000 if VENDOR == "postgresql" else 20_000


def add_only_one(*fields: str, **options: Any) -> migrations.AddConstraint:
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
    "unique": [add_only_one("number", "note")],
    "unique-deferrable": [add_only_one("number", deferrable=Deferrable.DEFERRED)],
    "unique-partial": [add_only_one("number", condition=Q(number__gt=5))],
    "unique-nulls": [add_only_one("number", "note", nulls_distinct=False)],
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
    "field-odd-name": [
        migrations.AddField(
            "Order", name, IntegerField(null=True, unique=True, db_column=column)
        )
        for name, column in [
            ("odd", 'a ""b""), c, d'),
            ("long", "x" * 61),
            ("longer", "x" * 62),
        ]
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
            "Line", [ID, ("a", IntegerField()), ("b", IntegerField())]
        ),
        migrations.AlterUniqueTogether("Line", {("a", "b")}),
        migrations.AlterUniqueTogether("Line", set()),
        migrations.AddIndex("Order", Index(fields=["number"], name="by_number")),
    ],
    "field-anew": [
        migrations.RemoveField("Order", "number"),
        migrations.AddField("Order", "number", char(100, default="x", db_index=True)),
    ],
    "field-made-strict": [
        migrations.AddField("Order", "size", IntegerField(null=True)),
        migrations.AlterField("Order", "size", IntegerField(default=1)),
        migrations.AddIndex("Order", Index(fields=["size"], name="by_size")),
    ],
}

# On MariaDB, only a new column is backfilled online. It refuses some names.
NAMES = [
    name for name in CHANGES if VENDOR == "postgresql" or name.startswith("field-")
]


@pytest.fixture
def shop(project: Project, database: None, settings: Any) -> Project:
    """A big table that is in use."""
    settings.INSTALLED_APPS = ["syzygy", "tests.shop", "tests.press"]
    fields: list[Any] = [
        ID,
        ("number", IntegerField()),
        ("note", char(100, null=True)),
        ("old_brand", brand(null=True)),
        ("weight", IntegerField(null=True)),
        (
            "price",
            DecimalField(max_digits=9, decimal_places=2, default=1, db_index=True),
        ),
    ]
    index: dict[str, list[Any]] = {
        "indexes": [
            Index(fields=["note"], name="by_note"),
            Index(F("number") + 1, name="next", condition=Q(number__gt=9)),
        ],
        "constraints": [
            UniqueConstraint(fields=["number", "id"], name="two"),
            CheckConstraint(condition=Q(number__lt=F("id") + 10**6), name="less"),
        ],
    }
    # It allows no key in a check, and drops no column of an expression.
    if VENDOR == "mysql":
        index["constraints"].pop()
        index["indexes"].pop()
    brands = migrations.CreateModel("Brand", [ID, ("note", char(100, null=True))])
    project.add(
        "shop", "0001_initial", [brands, migrations.CreateModel("Order", fields, index)]
    )
    migrate_quietly()
    numbers = f"generate_series(1, {ROWS}) AS n"
    if VENDOR == "mysql":
        many = "information_schema.collations a, information_schema.collations b"
        numbers = (
            f"(SELECT row_number() OVER () AS n FROM {many} LIMIT {ROWS}) AS numbers"
        )
    if VENDOR == "postgresql":
        fetch_one("ALTER TABLE shop_order SET (fillfactor = 10)")
    fetch_one("INSERT INTO shop_brand (id) VALUES (1)")
    note = "nullif(repeat('x', mod(n, 99)), '')"
    fetch_one(
        "INSERT INTO shop_order (number, note, price) "
        f"SELECT n, {note}, 1.5 FROM {numbers}"
    )
    if VENDOR == "postgresql":
        fetch_one("ALTER TABLE shop_order RESET (fillfactor)")
    return project


def fetch_one(sql: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone() if cursor.description else None


def schema_of_django(*targets: tuple[str, str]) -> list[str]:
    executor = MigrationExecutor(connections["other"])
    executor.migrate(targets or executor.loader.graph.leaf_nodes())
    return schema("other")


@contextmanager
def observed(see: Callable[[str], None]) -> Iterator[None]:
    """Show the statements that change something, before they run."""

    def wrap(execute: Callable[..., Any], sql: str, *args: Any) -> Any:
        if sql.startswith(
            ("ALTER", "COMMENT", "CREATE", "DROP", "INSERT", "LOCK", "UPDATE")
        ):
            see(sql)
        return execute(sql, *args)

    with connection.execute_wrapper(wrap):
        yield


def migrate_in_pieces(*arguments: str) -> None:
    """Kill the process before each lasting change, and begin again."""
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
                migrate_quietly(*arguments)
            break
        except Killed:
            pass
    migrate_quietly(*arguments)


# PostgreSQL cuts off the names of these unique constraints. On a big table, Django
# does.
NAMED_BY_DJANGO = {"field-odd-name"}


def forget_names(lines: list[str]) -> list[str]:
    """Leave out the names of unique constraints that nobody chose."""
    return sorted(
        re.sub(r"shop_order_.*?_(uniq|key1?)\b", "unique", line) for line in lines
    )


@pytest.mark.parametrize("name", NAMES)
def test_schema_is_that_of_django(name: str, shop: Project) -> None:
    if name == "field-anew" and getattr(connection, "mysql_is_mariadb", False):
        pytest.skip("MariaDB can't drop one column of a unique constraint")
    operations = CHANGES[name]
    shop.add("shop", "0002_change", operations)
    migrate_in_pieces()
    look = forget_names if name in NAMED_BY_DJANGO else list
    assert look(schema()) == look(schema_of_django())
    assert fetch_one("SELECT count(*) FROM shop_order") == (ROWS,)
    if "RemoveField" not in repr(operations):  # Its column would lack values.
        migrate_quietly("shop", "0001")
        assert schema() == schema_of_django(("shop", "0001_initial"))


@only_postgresql
def test_type_and_not_null_change_together_as_with_django(shop: Project) -> None:
    shop.add("shop", "0002_change", CHANGES["type-and-not-null"])
    migrate_quietly()
    assert schema() == schema_of_django()


@only_postgresql
@pytest.mark.skipif(IS_PSYCOPG2, reason="It prepares no statements.")
def test_online_ddl_works_with_prepared_statements(
    shop: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = {"server_side_binding": True, "prepare_threshold": 0}
    monkeypatch.setitem(connection.settings_dict, "OPTIONS", options)
    connection.close()
    shop.add("shop", "0002_change", CHANGES["field-unique"] + CHANGES["relation"])
    migrate_quietly()
    connection.close()


@only_postgresql
def test_keys_are_exchanged_in_the_order_of_writers(shop: Project) -> None:
    """Otherwise each attempt might meet a client that locks a brand, then an order."""
    shop.add("shop", "0002_change", CHANGES["type-of-key"][::-1])
    statements: list[str] = []
    with observed(statements.append):
        migrate_quietly()
    assert 'LOCK TABLE "shop_brand", "shop_order"' in statements


class Output(StringIO):
    """The output of a migration. A message about a lock wait starts a timer."""

    def __init__(self, timer: Timer) -> None:
        super().__init__()
        self.timer = timer

    def write(self, text: str) -> int:
        if "Waiting for a lock" in text:
            self.timer.start()
        return super().write(text)


@pytest.mark.parametrize(
    "role", ["", pytest.param("pg_signal_backend", marks=only_postgresql)]
)
def test_migration_retries_after_a_lock_timeout_and_names_the_blocker(
    role: str, shop: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client writes to the table.

    The constraint comes last, when Django ends its transaction.
    """
    shop.add(
        "shop",
        "0002_line",
        [
            migrations.CreateModel(
                "Line", [ID, ("order", ForeignKey("shop.Order", CASCADE))]
            )
        ],
    )
    other = connection.copy()
    if role:  # The server doesn't tell it what others do.
        fetch_one(f"GRANT ALL ON SCHEMA public TO {role}")
        for table in connection.introspection.table_names():
            fetch_one(f"ALTER TABLE {table} OWNER TO {role}")
        monkeypatch.setitem(connection.settings_dict, "OPTIONS", {"assume_role": role})
        connection.close()
    with closing(other), other.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute("UPDATE shop_order SET number = 0 WHERE number = 1")
        output = Output(Timer(0.5, cursor.execute, ["COMMIT"]))
        call_command("migrate", stdout=output, fake_initial=not role)
        output.timer.join()
    text = output.getvalue()
    assert text.count("Waiting for a lock.") == 1
    assert ("transactions: process " if is_mariadb() else "lock. Process ") in text
    assert "Applying shop.0002_line..." in text
    connection.close()
    assert schema() == schema_of_django()
    assert fetch_one(
        "SELECT count(*) FROM django_migrations WHERE name = '0002_line'"
    ) == (1,)


@only_postgresql
def test_table_that_grows_during_a_lock_wait_gets_its_index_online(
    shop: Project,
) -> None:
    fetch_one("TRUNCATE shop_order, shop_brand CASCADE")
    shop.add(
        "shop",
        "0002_size",
        [migrations.AddField("Order", "size", IntegerField(null=True))],
    )
    shop.add("shop", "0003_index", CHANGES["index"])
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

        output = Output(Timer(0, finish_import))
        with observed(statements.append):
            call_command("migrate", stdout=output)
        output.timer.join()
    assert any("INDEX CONCURRENTLY" in statement for statement in statements)


def test_lock_timeout_is_reset(shop: Project) -> None:
    """Neither the rest of the migration nor whoever uses the connection next has it."""
    limit = "@@lock_wait_timeout"
    if VENDOR == "postgresql":
        limit = "(SELECT setting::int + 2 FROM pg_settings WHERE name = 'lock_timeout')"
    note = migrations.RunSQL(f"INSERT INTO shop_brand (id) SELECT {limit}")
    shop.add(
        "shop",
        "0002_size",
        [migrations.AddField("Order", "size", IntegerField(null=True)), note],
    )
    expected = fetch_one(f"SELECT {limit}")
    migrate_quietly()
    assert (
        fetch_one("SELECT max(id) FROM shop_brand")
        == expected
        == fetch_one(f"SELECT {limit}")
    )


def test_migration_gives_up_waiting_for_a_lock_and_can_run_again(
    shop: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syzygy.database.backends.timeouts.GIVE_UP_AFTER", 0)
    shop.add(
        "shop",
        "0002_size",
        [migrations.AddField("Order", "size", IntegerField(null=True))],
    )
    other = connection.copy()
    with closing(other), other.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute("UPDATE shop_order SET number = 0 WHERE number = 1")
        with pytest.raises(LockNotGranted):
            migrate_quietly()
    migrate_quietly()
    assert schema() == schema_of_django()


def test_does_not_wait_for_a_connection_that_is_gone(shop: Project) -> None:
    own = "pg_terminate_backend(pg_backend_pid())"
    sql = f"SELECT {own}" if VENDOR == "postgresql" else "KILL CONNECTION_ID()"
    shop.add(
        "shop",
        "0002_gone",
        [migrations.RunSQL(sql), migrations.CreateModel("Later", [])],
    )
    with pytest.raises(CommandError, match=r"shop\.0002_gone: Raw SQL operation"):
        migrate_quietly()
    connection.close()
    assert "shop_later" not in connection.introspection.table_names()
    assert ("shop", "0002_gone") not in MigrationRecorder(
        connection
    ).applied_migrations()


@only_mysql
def test_new_session_does_not_go_on_without_the_lock(shop: Project) -> None:
    """Django connects again when a closed connection is used."""
    shop.write(
        "shop",
        "0002_gone",
        """
from django.db import DatabaseError, connection, migrations

def retry(apps, schema_editor):
    try:
        connection.cursor().execute("KILL CONNECTION_ID()")
    except DatabaseError:
        connection.close()
        connection.cursor().execute("CREATE TABLE shop_later (id integer)")

class Migration(migrations.Migration):
    atomic = False
    dependencies = [("shop", "0001_initial")]
    operations = [migrations.RunPython(retry)]
""",
    )
    expected = "(?s)lost the migration lock.*a statement failed"
    with pytest.raises(CommandError, match=expected):
        migrate_quietly()
    assert "shop_later" not in connection.introspection.table_names()


@only_postgresql
@pytest.mark.parametrize("table", ["shop_order", '"other"."orders"'])
def test_long_locks_are_avoided(table: str, shop: Project) -> None:
    """All rows are read before the transaction, and late NULLs are backfilled too."""
    if table != "shop_order":
        move = "CREATE SCHEMA other; ALTER TABLE shop_order SET SCHEMA other"
        fetch_one(f"{move}; ALTER TABLE other.shop_order RENAME TO orders")
        there = migrations.SeparateDatabaseAndState(
            state_operations=[migrations.AlterModelTable("Order", table)]
        )
        shop.add("shop", "0001_table", [there])
    gently = ["index", "unique", "check", "relation", "not-null", "field-unique"]
    shop.add("shop", "0002_change", [each for name in gently for each in CHANGES[name]])
    words: Counter[str] = Counter()

    def see(sql: str) -> None:
        words.update(re.findall("CONCURRENTLY|NOT VALID|VALIDATE", sql))
        if '"note" IS NOT NULL' in sql and "NOT VALID" in sql:
            with closing(connection.copy()) as other, other.cursor() as cursor:
                cursor.execute(f"INSERT INTO {table} (number, price) VALUES (0, 0)")

    with observed(see):
        migrate_quietly()
    assert words == {"CONCURRENTLY": 5, "NOT VALID": 3, "VALIDATE": 3}
    fetch_one("DROP SCHEMA IF EXISTS other CASCADE")


@only_postgresql
def test_long_locks_are_named(
    shop: Project, capsys: pytest.CaptureFixture[str]
) -> None:
    sql = "ALTER TABLE shop_order ADD size int; SELECT pg_sleep(1)"
    shop.add("shop", "0002_sql", [migrations.RunSQL(sql)])
    call_command("migrate")
    assert (
        "may block other queries: ALTER TABLE shop_order ADD size"
        in capsys.readouterr().out
    )


@only_postgresql
def test_violated_constraint_is_named_and_leaves_nothing_behind(shop: Project) -> None:
    """The message tells the name of the constraint, and nothing is left over."""
    fetch_one("UPDATE shop_order SET number = 1 WHERE number = 2")
    shop.add("shop", "0002_unique", CHANGES["unique-deferrable"])
    before = schema()
    with pytest.raises(CommandError, match='"only_one"'):
        migrate_quietly()
    assert schema() == before


@only_postgresql
@pytest.mark.parametrize(
    ("change", "drop_sql", "missing"),
    [
        ("index", "DROP INDEX {}", 'index "by_number"'),
        ("field-unique", "ALTER TABLE shop_order DROP code", 'index "shop_order_code'),
        ("check", "ALTER TABLE shop_order DROP CONSTRAINT {}", 'constraint "check"'),
        ("not-null", "ALTER TABLE shop_order DROP CONSTRAINT {}", 'constraint "note"'),
    ],
)
def test_dropped_prebuilt_object_stops_the_migration_and_is_rebuilt_online(
    shop: Project, change: str, drop_sql: str, missing: str
) -> None:
    shop.add("shop", "0002_change", CHANGES[change])
    before = schema()
    builds: list[str] = []

    def note_build(sql: str) -> None:
        builds.extend(re.findall(r"(?:CONCURRENTLY|VALIDATE CONSTRAINT) (syz\w+)", sql))

    def drop(description: str, **kwargs: Any) -> None:
        if description.startswith(CHANGES[change][0].describe()):
            fetch_one(drop_sql.format(builds[0]))

    message = f"(?s)The {missing}.* missing .* wasn't applied.*Run migrate again"
    signals.pre_step.connect(drop)
    try:
        with observed(note_build), pytest.raises(CommandError, match=message):
            migrate_quietly()
    finally:
        signals.pre_step.disconnect(drop)
    assert schema() == before
    lost = builds[0]
    builds.clear()
    with observed(note_build):
        migrate_quietly()
    assert lost in builds
    assert schema() == schema_of_django()


@only_postgresql
def test_migration_may_drop_its_own_prebuilt_object(shop: Project) -> None:
    removal = migrations.RemoveIndex("Order", "by_number")
    shop.add("shop", "0002_change", [*CHANGES["index"], removal, *CHANGES["index"]])
    # Only the first of the two statements can take over the index.
    plan = StringIO()
    call_command("migrate", "--plan", stdout=plan)
    assert plan.getvalue().count("is locked while it is scanned") == 1
    migrate_quietly()
    assert schema() == schema_of_django()


@contextmanager
def full_disk() -> Iterator[None]:
    """The disk is full when the first index is built."""

    def fail(sql: str) -> None:
        if re.match("CREATE .*INDEX CONCURRENTLY", sql):
            raise OperationalError("No space left on device")

    with observed(fail), pytest.raises(CommandError, match="No space left"):
        yield


@only_postgresql
def test_shadow_column_of_a_deleted_migration_stays_until_a_target_is_named(
    shop: Project, capsys: pytest.CaptureFixture[str]
) -> None:
    """Work that a full disk interrupted stays until the next run or a rollback."""
    before = schema()
    shop.add(
        "shop",
        "0002_change",
        [migrations.AlterField("Order", "number", BigIntegerField())],
    )
    with full_disk():
        migrate_quietly()
    shop.path("shop", "0002_change").unlink()
    call_command("migrate")
    assert "left temporary objects on shop_order. To finish" in capsys.readouterr().out
    call_command("migrate", "shop", "0001")
    assert "Removing the shadow column of a type change" in capsys.readouterr().out
    assert schema() == before


@only_postgresql
def test_shadow_column_stays_unless_a_target_in_its_app_is_named(shop: Project) -> None:
    shop.add(
        "shop",
        "0002_change",
        [migrations.AlterField("Order", "number", BigIntegerField())],
    )
    with full_disk():
        migrate_quietly()
    interrupted = schema()
    migrate_quietly("press", "zero")
    assert schema() == interrupted
    migrate_quietly("--fake")
    migrate_quietly()
    assert schema() == interrupted


@only_postgresql
def test_abandoned_shadow_column_does_not_break_a_later_rename(shop: Project) -> None:
    """A trigger that knows the old name of a column would make each INSERT fail."""
    shop.add("shop", "0002_change", CHANGES["type-of-columns"])
    with full_disk():
        migrate_quietly()
    shop.path("shop", "0002_change").unlink()
    names = [
        migrations.RenameField("Order", "number", "amount"),
        migrations.RemoveField("Order", "price"),
    ]
    shop.add("shop", "0002_names", names)
    migrate_quietly()
    fetch_one("INSERT INTO shop_order (amount) VALUES (1)")
    assert schema() == schema_of_django()


@only_postgresql
def test_type_of_a_column_in_another_schema_is_changed(shop: Project) -> None:
    """The table isn't found by its name, so its columns are altered uninspected."""
    fetch_one("CREATE SCHEMA far")
    options = {"db_table": 'far"."away'}
    shop.add(
        "shop",
        "0002_far",
        [migrations.CreateModel("Far", [ID, ("n", IntegerField())], options)],
    )
    migrate_quietly()
    shop.add("shop", "0003_n", [migrations.AlterField("Far", "n", BigIntegerField())])
    migrate_quietly("--pre-deploy")
    try:
        assert fetch_one(f"INSERT INTO far.away (n) VALUES ({10**10}) RETURNING n") == (
            10**10,
        )
    finally:
        fetch_one("DROP SCHEMA far CASCADE")


@only_postgresql
def test_column_of_an_abandoned_migration_does_not_block_a_field_of_its_name(
    shop: Project,
) -> None:
    """The column that the first attempt has added is in the way."""
    shop.add("shop", "0002_change", CHANGES["field-unique"])
    with full_disk():
        migrate_quietly()
    shop.path("shop", "0002_change").unlink()
    shop.add(
        "shop",
        "0002_code",
        [migrations.AddField("Order", "code", char(100, default="it's 5 %"))],
    )
    migrate_quietly()
    assert schema() == schema_of_django()


@only_postgresql
def test_new_field_can_take_the_old_name_of_a_renamed_one(
    shop: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syzygy.conf.is_third_party", lambda app_label: True)
    again = migrations.AddField("Order", "number", IntegerField(null=True))
    shop.add(
        "shop",
        "0002_again",
        [migrations.RenameField("Order", "number", "amount"), again],
    )
    migrate_quietly("--pre-deploy")
    migrate_quietly()
    assert schema() == schema_of_django()


@only_postgresql
def test_obstacles_are_named(shop: Project, capsys: pytest.CaptureFixture[str]) -> None:
    fetch_one("GRANT SELECT (price) ON shop_order TO PUBLIC")
    shop.add("shop", "0002_change", CHANGES["type-of-columns"])
    call_command("migrate")
    assert (
        "while it is rewritten: privileges are granted on price."
        in capsys.readouterr().out
    )
    assert schema() == schema_of_django()


@only_postgresql
def test_killed_restoration_of_a_foreign_key_is_resumed(shop: Project) -> None:
    """What the first run has built isn't mistaken for the final constraint."""

    def kill(sql: str) -> None:
        if "VALIDATE" in sql:
            raise Killed(sql)

    before = schema()
    shop.add("shop", "0002_brand", [migrations.RemoveField("Order", "old_brand")])
    migrate_quietly("--pre-deploy")
    with observed(kill), pytest.raises(Killed):
        migrate_quietly("shop", "0001")
    connection.close()
    migrate_quietly("shop", "0001")
    assert schema() == before


@only_postgresql
@pytest.mark.parametrize("change", ["same", "another"])
def test_killed_index_build_leaves_no_invalid_index_after_the_next_run(
    shop: Project, change: str
) -> None:
    shop.add("shop", "0002_change", CHANGES["unique"])
    other = connection.copy()
    with closing(other), other.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute("UPDATE shop_order SET number = 0 WHERE number = 1")
        output = shop.folder / "output"
        process = shop.processes.start(
            "migrate", "shop", environment=shop.environment(), outputs=(output, output)
        )
        wait_until(lambda: fetch_one("SELECT 1 FROM pg_index WHERE NOT indisvalid"))
        process.signal(SIGKILL)
        process.end()
        fetch_one(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
            "WHERE query ~ '^CREATE UNIQUE'"
        )
    if change == "another":
        shop.path("shop", "0002_change").unlink()
        shop.add("shop", "0002_other", CHANGES["field-indexed"])
    migrate_quietly()
    migrate_quietly("shop", f"0002_{'change' if change == 'same' else 'other'}")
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
    sql: str, shop: Project
) -> None:
    """It can't run in one, so nothing may be wrapped around it."""
    shop.add("shop", "0002_sql", [migrations.RunSQL(sql)], atomic=False)
    migrate_quietly()
    schema_of_django()
    assert schema() == schema("other")
