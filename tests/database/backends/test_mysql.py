"""Online DDL on MySQL and MariaDB: the probe, enforcing clauses, instant defaults."""

from __future__ import annotations

import datetime as dt
import re
import time
import uuid
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from threading import Event
from typing import Any

import pytest
from django.core.management import CommandError
from django.db import DatabaseError, OperationalError, connection, migrations
from django.db.backends.signals import connection_created
from django.db.models import (
    CASCADE,
    BigIntegerField,
    BinaryField,
    CheckConstraint,
    DateTimeField,
    Field,
    ForeignKey,
    Index,
    IntegerField,
    JSONField,
    PositiveIntegerField,
    Q,
    TextField,
    UUIDField,
)

from syzygy.analysis.sql.locks import Work
from syzygy.database.backends import get_backend
from syzygy.database.backends.base import FilePosition
from syzygy.database.backends.errors import CannotProbe
from syzygy.database.backends.forecast import Forecast
from syzygy.database.backends.mysql.probe import Prober
from syzygy.database.backends.mysql.probe_fallback import runs_online
from syzygy.database.backends.statements import Statement
from tests.support.books import Books, rename_by_conversion
from tests.support.commands import migrate, roll_out
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.interference import before, cancel, client
from tests.support.logins import as_user
from tests.support.marks import (
    both_pipelines,
    copies_online,
    is_mariadb,
    is_mysql_9,
    only_mysql,
)
from tests.support.planned import (
    Step,
    migrate_as_planned,
    read_long_locks,
    read_plan,
    recording_ddl,
)
from tests.support.processes import wait_until
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import applied, column, execute, query

pytestmark = only_mysql

ADD_STOCK = migrations.AddField("Book", "stock", IntegerField(null=True))
WIDEN = migrations.AlterField("Book", "n", BigIntegerField(null=True))
COPY = "syzygy_probe_copy"


@pytest.fixture
def large(books: Books) -> Books:
    """Books whose table counts as large, and is below the limit for long locks."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    return books


@pytest.fixture
def guarded(large: Books, settings: Any) -> Books:
    """Books whose table is above the limit for long locks."""
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    return large


def plan_migrations(*arguments: str) -> list[Step]:
    return [step for step in read_plan(*arguments) if step["kind"] == "migration"]


def summarize_work(step: Step) -> str:
    work = "rewrite" if step["rewrites"] else "scan" if step["scans"] else "instant"
    return f"locked {work}" if step["long_lock"] else work


def read_table_id() -> int:
    """Return InnoDB's ID of the table of books. A copy gets another ID."""
    view = "innodb_sys_tables" if is_mariadb() else "innodb_tables"
    name = "concat(database(), '/shop_book')"
    [(table_id,)] = query(
        f"SELECT table_id FROM information_schema.{view} WHERE name = {name}"
    )
    return int(table_id)


def test_slow_statement_is_said_to_block_only_if_the_plan_says_so(large: Books) -> None:
    # The module needs the driver.
    from django.db.backends.mysql.base import CursorWrapper as MySQLCursor

    django_execute = MySQLCursor.execute

    def execute_slowly(cursor: MySQLCursor, sql: str, params: Any = None) -> Any:
        if sql.startswith(("ALTER TABLE `shop_book`", "CREATE INDEX `by_n` ON `shop")):
            time.sleep(1.5)
        return django_execute(cursor, sql, params)

    large.monkeypatch.setattr(MySQLCursor, "execute", execute_slowly)
    large.add(migrations.AddIndex("Book", Index(fields=["n"], name="by_n")))
    assert "may block" not in migrate()
    large.add(WIDEN)
    is_reported = "may block other queries: ALTER TABLE" in migrate()
    assert is_reported != copies_online()


def test_server_tells_what_each_statement_does_after_the_earlier_ones(
    large: Books,
) -> None:
    large.add(migrations.AddField("Book", "code", char(null=True)))
    large.add(migrations.AlterField("Book", "code", char(30, null=True)))
    large.add(migrations.AddIndex("Book", Index(fields=["code"], name="by_code")))
    large.add(
        migrations.AddField(
            "Book", "sequel", ForeignKey("shop.Book", CASCADE, null=True)
        )
    )
    large.add(migrations.AlterField("Book", "title", char(null=True)))
    large.add(WIDEN)
    tables = connection.introspection.table_names()
    steps = plan_migrations()
    assert [summarize_work(step) for step in steps] == [
        "instant",
        "instant",
        "scan",
        "rewrite",
        "rewrite",
        "rewrite" if copies_online() else "locked rewrite",
    ]
    assert not any(step["assumption"] for step in steps)
    if copies_online():
        assert not read_long_locks()
    else:
        [warning] = read_long_locks()
        assert "copies the table to change the type of n" in warning["reason"]
    assert connection.introspection.table_names() == tables


def test_probe_waits_for_no_client_and_runs_no_sql_on_other_tables(
    large: Books,
) -> None:
    large.add(
        migrations.AddField(
            "Book", "sequel", ForeignKey("shop.Book", CASCADE, null=True)
        )
    )
    large.add(migrations.RunSQL("ALTER TABLE shop_book ADD x int, RENAME TO renamed"))
    large.add(
        migrations.RunSQL(
            ["ALTER TABLE shop_book ADD y char(2) DEFAULT '\\''; DROP TABLE shop_book"]
        )
    )
    tables = connection.introspection.table_names()
    with closing(connection.copy()) as other, other.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute("UPDATE shop_book SET n = 2")
        relation, rename, _ = plan_migrations()
    assert not relation["assumption"]
    assert "may affect more than the copy" in rename["assumption"]
    assert connection.introspection.table_names() == tables


def test_probe_copies_only_what_concerns_no_other_table(large: Books) -> None:
    execute("CREATE TABLE logs (n int) ENGINE = MyISAM")
    execute("CREATE VIEW report AS SELECT n FROM shop_book")
    prober = Prober(get_backend(connection))
    for sql, reason in [
        ("ALTER TABLE shop_book ADD x bigint REFERENCES shop_book (id)", "may affect"),
        ("ALTER TABLE logs ADD x int", "isn't InnoDB"),
        ("ALTER TABLE report ADD x int", "isn't an ordinary table"),
    ]:
        with pytest.raises(CannotProbe, match=reason):
            prober.probe(Statement(sql), Forecast())


def test_probe_knows_what_the_plan_does_after_it_renames_a_table(large: Books) -> None:
    forecast = Forecast(renamed_tables={"books": "shop_book"})
    forecast.add(Statement("ALTER TABLE books MODIFY n bigint"))
    statement = Statement("ALTER TABLE books MODIFY n integer")
    [access] = get_backend(connection).analyzer.analyze(statement, forecast)
    assert access.work is Work.REWRITE


def test_probe_leaves_the_copy_of_another_process_alone(large: Books) -> None:
    large.add(ADD_STOCK)
    large.monkeypatch.setattr(
        "syzygy.database.backends.mysql.probe._LOCK_TIMEOUT_SECONDS", 0
    )
    execute(f"CREATE TABLE {COPY} (n int)")
    execute("DO GET_LOCK(CONCAT('syzygy?', SHA2(DATABASE(), 224)), 0)")
    [step] = plan_migrations()
    assert "another process has been using" in step["assumption"]
    assert COPY in connection.introspection.table_names()


def test_cancelled_statement_is_not_tried_with_another_algorithm(
    guarded: Books,
) -> None:
    guarded.add(ADD_STOCK)
    expected = schema()
    with (
        before("ALTER TABLE .shop_book.*ALGORITHM=INSTANT", cancel),
        pytest.raises(CommandError, match="interrupted"),
    ):
        migrate()
    assert schema() == expected


def test_cancelled_probe_stops_the_command(large: Books) -> None:
    prober = Prober(get_backend(connection))
    with before("SHOW CREATE TABLE", cancel), pytest.raises(OperationalError):
        prober.probe(Statement("ALTER TABLE shop_book ADD x int"), Forecast())


def test_sql_that_may_copy_its_table_is_not_accepted_by_its_text(large: Books) -> None:
    execute("CREATE TABLE logs (n int) ENGINE = MyISAM")
    execute("ALTER TABLE shop_book ADD code varchar(20) COLLATE latin1_bin")
    backend = get_backend(connection)
    accepted = Statement("ALTER TABLE shop_book MODIFY n integer NOT NULL")
    assert runs_online(backend, accepted, Forecast())
    for sql in [
        "CREATE INDEX i ON logs (n)",
        "CREATE INDEX i ON shop_book (n) ALGORITHM=COPY",
        "ALTER TABLE shop_book ADD COLUMN x int AS (n + 1) STORED",
        "ALTER TABLE shop_book ADD COLUMN x int CHECK (x > 0)",
        "ALTER TABLE shop_book ADD COLUMN x text DEFAULT ('x')",
        "ALTER TABLE shop_book ADD COLUMN x int, ADD FOREIGN KEY (x) REFERENCES a (b)",
        "ALTER TABLE shop_book CONVERT TO CHARACTER SET latin1",
        "ALTER TABLE shop_book MODIFY n bigint",
        "ALTER TABLE shop_book MODIFY title varchar(300) NOT NULL",
        "ALTER TABLE shop_book MODIFY title varchar(5) NOT NULL",
        "ALTER TABLE shop_book MODIFY code varchar(20)",
    ]:
        assert not runs_online(backend, Statement(sql), Forecast()), sql


def test_size_of_a_table_that_has_grown_is_not_from_a_cache(books: Books) -> None:
    books.deploy(note=TextField())
    books.insert(title="a", note="")
    backend = get_backend(connection)
    assert not backend.catalog.is_large("shop_book")
    execute("UPDATE shop_book SET note = repeat('x', 2000000)")
    # InnoDB measures a rebuilt table at once. ANALYZE would also refresh the cache.
    execute("ALTER TABLE shop_book FORCE")
    assert backend.catalog.is_large("shop_book")


def test_locks_of_another_session_are_not_granted(database: None) -> None:
    with client() as other:
        backends = get_backend(other.db), get_backend(connection)
        first, second = [backend.migration_lock.attempt() for backend in backends]
        with closing(first), closing(second):
            assert (next(first), next(second)) == (True, False)


def test_replica_that_is_running_but_behind_has_not_replayed(
    database: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = get_backend(connection)
    # SOURCE_POS_WAIT() returns this after its timeout.
    monkeypatch.setattr(replica, "query_value", lambda *arguments: -1)
    assert not replica.replication.has_replayed(FilePosition("binlog.000001", 4))


def test_values_that_differ_only_in_case_are_different(database: None) -> None:
    backend = get_backend(connection)
    is_stored = backend.rows.get_is_stored_sql("'a'", "'A'", char())
    is_same = backend.rows.sql_is_same.format("'a'", "'A'")
    assert query(f"SELECT 'a' = 'A', {is_stored}, {is_same}") == [(1, 0, 0)]


def test_relaxed_column_keeps_its_automatic_timestamp(books: Books) -> None:
    books.deploy(changed=DateTimeField(unique=True))
    books.execute_in_both(
        "ALTER TABLE shop_book MODIFY changed datetime(6) NOT NULL "
        "ON UPDATE CURRENT_TIMESTAMP(6)"
    )
    books.add(migrations.RemoveField("Book", "changed"))
    migrate("--pre-deploy")
    migrate("--rollback-to", old_release())
    assert "ON UPDATE" in str(schema())


CHECKED_FIELDS = {
    "positive": PositiveIntegerField(),
    "positive-with-default": PositiveIntegerField(default=1),
    "positive-and-unique": PositiveIntegerField(unique=True),
    "positive-with-comment": PositiveIntegerField(db_comment="It's no CHECK (1)"),
    "json": JSONField(),
    "json-with-default": JSONField(default=dict),
}


def count_checks() -> int:
    """Return the number of checks that mention the column n."""
    return len(
        query(
            "SELECT 1 FROM information_schema.check_constraints "
            "WHERE constraint_schema = database() AND check_clause LIKE '%`n`%'"
        )
    )


@pytest.mark.parametrize("name", CHECKED_FIELDS)
def test_converted_column_keeps_its_check(books: Books, name: str) -> None:
    books.deploy(n=CHECKED_FIELDS[name].clone())
    books.insert(title="a", n="1")
    first_schema, checks = schema(), count_checks()
    books.add(*rename_by_conversion("n", "m", CHECKED_FIELDS[name].clone()))
    migrate("--pre-deploy")
    assert count_checks() == checks
    migrate("--rollback-to", old_release())
    assert schema() == first_schema

    roll_out()
    migrate("--pre-deploy", "--rollback-to", old_release())
    assert count_checks() == checks
    migrate("--rollback-to", old_release())
    # MySQL numbers the check of a restored column anew.
    assert [re.sub(r"_chk_\d+", "_chk_1", line) for line in schema()] == first_schema
    assert column("n") == column("n", "other")


@both_pipelines
@pytest.mark.parametrize("name", ["positive", "positive-with-default", "json"])
def test_new_column_of_a_conversion_ends_with_its_check(
    books: Books, name: str, first_step: list[str]
) -> None:
    books.deploy(m=CHECKED_FIELDS[name].clone())
    books.add(*rename_by_conversion("m", "n", CHECKED_FIELDS[name].clone()))
    migrate(*first_step)
    checks = count_checks()
    migrate()
    assert count_checks() == checks
    books.assert_same_as_django()


@pytest.mark.parametrize(
    ("field", "definition"),
    [
        (IntegerField(unique=True), "int NOT NULL"),
        (TextField(default="1"), "longtext NOT NULL"),
    ],
    ids=["null", "default"],
)
def test_relaxed_column_keeps_a_check_from_sql(
    books: Books, field: Field, definition: str
) -> None:
    books.deploy(n=field)
    books.insert(title="a", n=1)
    execute(f"ALTER TABLE shop_book MODIFY n {definition} CHECK (n NOT LIKE '%7')")
    first_schema = schema()
    books.add(migrations.RemoveField("Book", "n"))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('new')")
    with pytest.raises(DatabaseError, match=r"(?i)constraint"):
        execute("INSERT INTO shop_book (title, n) VALUES ('old', 7)")
    execute("DELETE FROM shop_book WHERE title = 'new'")
    migrate("--rollback-to", old_release())
    assert schema() == first_schema


@pytest.mark.parametrize("can_probe", [True, False])
def test_column_keeps_its_check_without_a_long_lock(
    books: Books, settings: Any, can_probe: bool
) -> None:
    books.deploy(n=PositiveIntegerField(unique=True))
    books.insert(title="a", n=1)
    checks = count_checks()
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    books.add(migrations.RemoveField("Book", "n"))
    if not can_probe:
        with as_user(books, "SELECT"):
            assert not any(step["long_lock"] for step in read_plan("--pre-deploy"))
    migrate_as_planned("--pre-deploy")
    assert count_checks() == checks


def test_nulls_of_a_column_that_is_renamed_are_replaced(books: Books) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=None)
    books.count_as_large()
    books.add(
        migrations.AlterField("Book", "n", IntegerField(default=7, db_column="m"))
    )
    migrate()
    books.assert_same_as_django()


def test_nulls_are_replaced_after_the_check_that_forbids_the_default_is_dropped(
    books: Books,
) -> None:
    check = CheckConstraint(condition=Q(n__lt=7), name="small")
    options = {"constraints": [check]}
    books.deploy(options=options, n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.insert(title="b", n=None)
    books.count_as_large()
    books.add(
        migrations.RemoveConstraint("Book", "small"),
        migrations.AlterField("Book", "n", IntegerField(default=7)),
    )
    migrate()
    books.assert_same_as_django()


def test_two_processes_plan_at_once_and_drop_a_leftover_copy(large: Books) -> None:
    large.add(ADD_STOCK, WIDEN)
    execute(f"CREATE TABLE {COPY} (left_by_a_killed_process int)")
    # Another process doesn't see count_as_large().
    execute("ALTER TABLE shop_book ADD padding longtext")
    execute("UPDATE shop_book SET padding = repeat('x', 2000000)")
    execute("ANALYZE TABLE shop_book")
    project = large.project
    paths = [project.folder / "first.log", project.folder / "second.log"]
    processes = [
        project.processes.start(
            "migrate",
            "shop",
            "--plan",
            environment=project.environment(),
            outputs=(path, path),
        )
        for path in paths
    ]
    assert [process.end() for process in processes] == [0, 0]
    for path in paths:
        output = path.read_text()
        assert ("to change the type of n" in output) != copies_online()
        assert "Assuming the worst" not in output
    assert COPY not in connection.introspection.table_names()


def test_copy_stays_out_of_the_binary_log(large: Books) -> None:
    large.add(ADD_STOCK)
    is_logged = []

    def watch(
        run: Callable[..., Any], sql: str, params: Any, many: bool, context: Any
    ) -> Any:
        if f"TABLE {COPY}" in sql:
            context["cursor"].execute("SELECT @@sql_log_bin")
            is_logged.append(context["cursor"].fetchone()[0])
        return run(sql, params, many, context)

    def install(connection: Any, **arguments: Any) -> None:
        connection.execute_wrappers.append(watch)

    connection_created.connect(install)
    try:
        read_plan()
    finally:
        connection_created.disconnect(install)
    assert set(is_logged) == {0}


def test_read_only_user_gets_a_plan_that_assumes_the_worst(large: Books) -> None:
    large.add(WIDEN)
    with as_user(large, "SELECT"):
        [step] = plan_migrations()
    assert summarize_work(step) == "locked rewrite"
    assert "be tested on an empty copy: this user needs" in step["assumption"]


def test_read_only_session_creates_no_copy(large: Books) -> None:
    large.add(ADD_STOCK)
    execute("SET SESSION TRANSACTION READ ONLY")
    [step] = plan_migrations()
    assert "read-only" in step["assumption"]


def test_user_without_global_privileges_can_probe(large: Books) -> None:
    large.add(ADD_STOCK)
    large.add(migrations.AddIndex("Book", Index(fields=["stock"], name="by_stock")))
    with as_user(large, "ALL"):
        assert [summarize_work(step) for step in plan_migrations()] == [
            "instant",
            "scan",
        ]


def test_statements_above_the_limit_are_sent_with_the_planned_algorithm(
    guarded: Books,
) -> None:
    guarded.add(
        ADD_STOCK, migrations.AddIndex("Book", Index(fields=["stock"], name="by_stock"))
    )
    guarded.add(
        migrations.AddField(
            "Book", "sequel", ForeignKey("shop.Book", CASCADE, null=True)
        )
    )
    steps = migrate_as_planned(verbosity=0)
    addition, index, relation = (
        sql for step in steps for sql in step["sql"] if "ALGORITHM" in sql
    )
    assert addition.endswith("NULL, ALGORITHM=INSTANT")
    assert index.endswith("(`stock`) ALGORITHM=INPLACE LOCK=NONE")
    assert relation.endswith(", ALGORITHM=INPLACE, LOCK=NONE")
    guarded.assert_same_as_django()


def test_statements_below_the_limit_are_those_of_django(large: Books) -> None:
    large.add(ADD_STOCK)
    with recording_ddl() as sent:
        migrate()
    assert "ALTER TABLE `shop_book` ADD COLUMN `stock` integer NULL" in sent


def test_server_refuses_a_copy_that_the_plan_could_not_know(guarded: Books) -> None:
    # No server makes a column AUTO_INCREMENT online.
    execute("ALTER TABLE shop_book MODIFY id bigint NOT NULL")
    guarded.add(migrations.RunPython(widen_by_code, atomic=False))
    table_id = read_table_id()
    with pytest.raises(
        CommandError, match=r"(?s)would block writes to shop_book.*--allow-long-locks"
    ):
        migrate()
    assert (read_table_id(), applied()) == (table_id, ["0001"])
    migrate("--allow-long-locks")
    assert applied() == ["0001", "0002"]


def test_copy_that_no_server_makes_online_is_refused(guarded: Books) -> None:
    execute("ALTER TABLE shop_book MODIFY id bigint NOT NULL")
    guarded.add(ADD_STOCK)
    guarded.add(
        migrations.RunSQL("ALTER TABLE shop_book MODIFY id bigint AUTO_INCREMENT")
    )
    with pytest.raises(CommandError, match=r"(?s)is locked.*Nothing was applied"):
        migrate()
    assert applied() == ["0001"]


def test_copy_of_a_table_with_a_cascading_key_is_refused(guarded: Books) -> None:
    """The empty copy has no such key, so MariaDB 11.2 refuses only the real one."""
    execute(
        "ALTER TABLE shop_book ADD sequel bigint, "
        "ADD FOREIGN KEY (sequel) REFERENCES shop_book (id) ON DELETE CASCADE"
    )
    guarded.add(WIDEN)
    table_id = read_table_id()
    with refused_with("long-lock"):
        migrate()
    assert (read_table_id(), applied()) == (table_id, ["0001"])
    migrate("--allow-long-locks")
    assert applied() == ["0001", "0002"]


def test_no_write_is_lost_while_a_column_gets_another_type(guarded: Books) -> None:
    for _ in range(16):
        execute("INSERT INTO shop_book (title, n) SELECT title, id FROM shop_book")
    expected = dict(query("SELECT id, n FROM shop_book"))
    guarded.add(WIDEN, allow_long_locks=not copies_online())
    has_ended = Event()

    def write() -> None:
        keys = deque(expected)
        with client() as cursor:
            while not has_ended.is_set():
                updated, deleted = keys.popleft(), keys.popleft()
                cursor.execute(f"UPDATE shop_book SET n = n + 1 WHERE id = {updated}")
                expected[updated] += 1
                cursor.execute(f"DELETE FROM shop_book WHERE id = {deleted}")
                del expected[deleted]
                cursor.execute("INSERT INTO shop_book (title, n) VALUES ('new', 0)")
                expected[cursor.lastrowid] = 0
                keys += [updated, cursor.lastrowid]

    with ThreadPoolExecutor() as pool, recording_ddl() as sent:
        writer = pool.submit(write)
        try:
            wait_until(lambda: expected[1] > 1)
            migrate("--pre-deploy")
        finally:
            has_ended.set()
        writer.result()
    assert any("ALGORITHM=COPY, LOCK=NONE" in sql for sql in sent) == copies_online()
    assert applied() == ["0001", "0002"]
    assert dict(query("SELECT id, n FROM shop_book")) == expected


@pytest.mark.parametrize(
    "operation",
    [
        migrations.AddField("Book", "stock", IntegerField(default=1)),
        migrations.RemoveField("Book", "n"),
    ],
    ids=["add", "drop"],
)
def test_fulltext_index_makes_a_column_need_a_copy(
    guarded: Books, operation: Any
) -> None:
    guarded.execute_in_both("CREATE FULLTEXT INDEX by_title ON shop_book (title)")
    guarded.add(operation)
    assert any(step["refused"] for step in read_plan()) != copies_online()
    guarded.correct(operation, allow_long_locks=True)
    assert "allow_long_locks" not in migrate("--pre-deploy") + migrate()
    guarded.assert_same_as_django()


def widen_by_code(apps: Any, editor: Any) -> None:
    editor.execute(
        "ALTER TABLE shop_book MODIFY id bigint unsigned NOT NULL AUTO_INCREMENT"
    )


def test_temporary_defaults_are_added_instantly_while_the_old_release_inserts(
    guarded: Books,
) -> None:
    guarded.add(
        migrations.AddField(
            "Book", "note", TextField(blank=True, db_comment="It's empty.")
        ),
        migrations.AddField("Book", "cover", BinaryField(default=b"")),
        migrations.AddField("Book", "changed", DateTimeField(auto_now=True)),
        allow_long_locks=is_mysql_9(),
    )
    execute("SET SESSION time_zone = '+10:00', sql_mode = 'TRADITIONAL'")
    sql_mode = query("SELECT @@sql_mode")
    table_id = read_table_id()

    def insert_afterwards(run: Callable[..., Any], sql: str, *args: Any) -> Any:
        result = run(sql, *args)
        if sql.startswith("ALTER TABLE `shop_book`"):
            with (
                closing(connection.copy()) as old_release,
                old_release.cursor() as cursor,
            ):
                cursor.execute("INSERT INTO shop_book (title) VALUES ('old')")
        return result

    start = dt.datetime.now(dt.UTC).replace(tzinfo=None)
    with connection.execute_wrapper(insert_afterwards):
        migrate_as_planned("--pre-deploy", verbosity=0)
    assert query("SELECT @@sql_mode") == sql_mode
    assert len(column("title")) >= 4
    assert {*column("note"), *column("cover")} == {"", b""}
    assert start < column("changed")[0] < start + dt.timedelta(hours=1)
    migrate_as_planned(verbosity=0)
    is_copied = read_table_id() != table_id
    assert is_copied == is_mysql_9()


@contextmanager
def interrupted_after(fragment: str) -> Iterator[None]:
    """End the command without cleanup after a statement with this text has run."""

    def interrupt(run: Callable[..., Any], sql: str, *args: Any) -> Any:
        result = run(sql, *args)
        if sql.startswith("ALTER") and fragment in sql:
            raise SystemExit
        return result

    with connection.execute_wrapper(interrupt), pytest.raises(SystemExit):
        yield
    connection.close()


def test_interrupted_between_a_column_and_its_default(
    guarded: Books, settings: Any
) -> None:
    if is_mysql_9():
        settings.MIGRATION_LONG_LOCK_LIMIT = None
    guarded.add_pre_deploy(
        migrations.AddField("Book", "note", TextField(blank=True)),
        migrations.AddField("Book", "remark", TextField(null=True, default="")),
    )
    with interrupted_after("ADD COLUMN `remark`"):
        migrate("--pre-deploy")
    guarded.execute_in_both("INSERT INTO shop_book (title) VALUES ('old')")
    steps = migrate_as_planned("--pre-deploy", verbosity=0)
    assert not any("ADD COLUMN" in sql for step in steps for sql in step["sql"])
    migrate()
    guarded.assert_same_as_django()


def test_migration_that_allows_long_locks_is_resumed_without_the_option(
    guarded: Books,
) -> None:
    guarded.add(
        migrations.AlterField("Book", "n", ForeignKey("shop.Book", CASCADE)),
        allow_long_locks=True,
    )
    with interrupted_after("`n_id`"):
        migrate()
    migrate()
    guarded.assert_same_as_django()


def test_temporary_default_is_dropped_from_a_column_with_a_percent_sign(
    books: Books,
) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(
        migrations.AddField(
            "Book", "note", TextField(default="", null=True, db_comment="100% x")
        )
    )
    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


def test_old_release_gets_random_uuids_in_a_new_unique_field(guarded: Books) -> None:
    field = UUIDField(unique=True, default=uuid.uuid4)
    guarded.add(migrations.AddField("Book", "token", field))
    migrate_as_planned("--pre-deploy", verbosity=0)
    rows = ", ".join(["('old')"] * 50)
    execute(f"INSERT INTO shop_book (title) VALUES {rows}")
    select_tokens = "SELECT token FROM shop_book WHERE title = 'old' ORDER BY id"
    stored = query(select_tokens)
    assert len(stored) == 50
    for (text,) in stored:
        token = uuid.UUID(text)
        assert (token.version, token.variant) == (4, uuid.RFC_4122)
        assert text in {token.hex, str(token)}  # Django writes lowercase digits.
    migrate_as_planned(verbosity=0)
    assert query(select_tokens) == stored


@pytest.mark.parametrize("has_db_index", [True, False], ids=["db_index", "Meta"])
def test_indexed_column_becomes_text_in_a_postponed_migration(
    books: Books, has_db_index: bool
) -> None:
    indexes = [] if has_db_index else [Index(fields=["code"], name="by_code")]
    code = char(null=True, db_index=has_db_index)
    books.deploy(options={"indexes": indexes}, code=code)
    books.insert(title="a", code="x")
    removals = [migrations.RemoveIndex("Book", index.name) for index in indexes]
    to_text = migrations.AlterField("Book", "code", TextField())
    books.add(ADD_STOCK)
    books.add(*removals, to_text)
    if not is_mariadb():
        with refused_with("index-on-text"):
            migrate("--pre-deploy")
        assert applied() == ["0001"]
        books.correct(*removals, migrations.AlterField("Book", "code", char(null=True)))
        books.declare_pre_deploy("shop", "0003_step")
        books.add(to_text)
    migrate("--pre-deploy")
    execute("UPDATE shop_book SET code = repeat('x', 99)")
    execute("UPDATE shop_book SET code = 'x'")
    migrate()
    books.assert_same_as_django()


def test_index_is_removed_after_a_text_column_has_failed(books: Books) -> None:
    if is_mariadb():
        pytest.skip("MariaDB indexes a prefix.")
    index = Index(fields=["title"], name="by_title")
    books.deploy(options={"indexes": [index]})
    books.insert(title="a")
    add = migrations.AddField("Book", "note", char(null=True))
    to_text = migrations.AlterField("Book", "title", TextField())
    removal = migrations.RemoveIndex("Book", "by_title")
    books.add(add, to_text)
    with pytest.raises(CommandError, match="used in key specification"):
        migrate("--pre-deploy")

    books.project.add(
        "shop",
        "0001_unindex",
        [removal],
        dependencies=[("shop", "0001_step")],
        run_before=[("shop", "0002_step")],
    )
    books.declare_pre_deploy("shop", "0001_unindex")
    advice = "shop.0001_unindex since then, move its operations into shop.0002_step"
    with pytest.raises(CommandError, match=advice):
        migrate("--pre-deploy")
    books.project.path("shop", "0001_unindex").unlink()
    books.correct(add, removal, to_text)
    migrate("--pre-deploy")
    books.assert_same_as_django()


class FullTextIndex(Index):
    def create_sql(self, *args: Any, **kwargs: Any) -> Any:
        statement = super().create_sql(*args, **kwargs)
        statement.template = statement.template.replace("INDEX", "FULLTEXT INDEX")
        return statement


def test_column_with_a_fulltext_index_becomes_text(books: Books) -> None:
    index = FullTextIndex(fields=["code"], name="by_code")
    books.deploy(options={"indexes": [index]}, code=char(null=True))
    books.insert(title="a", code="x")
    books.add(migrations.AlterField("Book", "code", TextField()))
    migrate("--pre-deploy")
    execute("UPDATE shop_book SET code = repeat('x', 99)")
    execute("UPDATE shop_book SET code = 'x'")
    migrate()
    books.assert_same_as_django()
