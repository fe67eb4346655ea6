"""Online DDL on MySQL and MariaDB: probing, ALGORITHM clauses and instant defaults.

The probe tries a statement on an empty copy of its table to see what the server does.
"""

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
from django.db import (
    DatabaseError,
    IntegrityError,
    OperationalError,
    connection,
    migrations,
)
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

from syzygy import Stage
from syzygy.analysis.sql.locks import Work
from syzygy.database.backends import get_backend
from syzygy.database.backends.base import FilePosition
from syzygy.database.backends.errors import CannotProbe
from syzygy.database.backends.forecast import Forecast
from syzygy.database.backends.mysql.probe import Prober
from syzygy.database.backends.mysql.probe_fallback import runs_online
from syzygy.database.backends.statements import Statement
from tests.support.books import Books, rename_by_conversion
from tests.support.commands import migrate, roll_out, run
from tests.support.diagnostics import refused_with
from tests.support.fields import char, refer
from tests.support.interference import before, cancel, client, other_session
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
from tests.support.sql import applied, column, execute, query, run_advised_sql

pytestmark = only_mysql


def read_migration_steps(*arguments: str) -> list[Step]:
    """Return the steps in ``migrate --plan`` that apply a migration."""
    return [step for step in read_plan(*arguments) if step["kind"] == "migration"]


def summarize_work(step: Step) -> str:
    """Return "instant", "scan" or "rewrite", after "locked" if it's a long lock."""
    work = "rewrite" if step["rewrites"] else "scan" if step["scans"] else "instant"
    return f"locked {work}" if step["long_lock"] else work


def read_table_id() -> int:
    """Return InnoDB's ID for shop_book, which changes when the table is copied."""
    view = "innodb_sys_tables" if is_mariadb() else "innodb_tables"
    name = "concat(database(), '/shop_book')"
    [(table_id,)] = query(
        f"SELECT table_id FROM information_schema.{view} WHERE name = {name}"
    )
    return int(table_id)


def test_slow_statement_is_said_to_block_only_if_the_plan_says_so(books: Books) -> None:
    """Both statements take 1.5 seconds, but only the type change can block writes.

    MySQL reports that the type change may block other queries. MariaDB 11.2 and later
    copy the table online (copies_online), so they don't.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    # The module needs the driver.
    from django.db.backends.mysql.base import CursorWrapper as MySQLCursor

    django_execute = MySQLCursor.execute

    def execute_slowly(cursor: MySQLCursor, sql: str, params: Any = None) -> Any:
        if sql.startswith(("ALTER TABLE `shop_book`", "CREATE INDEX `by_n` ON `shop")):
            time.sleep(1.5)
        return django_execute(cursor, sql, params)

    books.monkeypatch.setattr(MySQLCursor, "execute", execute_slowly)
    books.add(migrations.AddIndex("Book", Index(fields=["n"], name="by_n")))

    assert "may block" not in migrate()

    books.add(migrations.AlterField("Book", "n", BigIntegerField(null=True)))
    is_reported = "may block other queries: ALTER TABLE" in migrate()

    assert is_reported != copies_online()


@pytest.mark.usefixtures("fixed_mysql")
def test_plan_knows_what_each_statement_does_after_the_earlier_ones(
    books: Books,
) -> None:
    """Later steps depend on earlier ones, such as the index on the new column "code".

    The type change is a long lock, except on MariaDB 11.2 and later (copies_online). No
    step has to be guessed, and planning leaves no table behind.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    books.add(migrations.AddField("Book", "code", char(null=True)))
    books.add(migrations.AlterField("Book", "code", char(30, null=True)))
    books.add(migrations.AddIndex("Book", Index(fields=["code"], name="by_code")))
    books.add(
        migrations.AddField(
            "Book", "sequel", ForeignKey("shop.Book", CASCADE, null=True)
        )
    )
    books.add(migrations.AlterField("Book", "title", char(null=True)))
    books.add(migrations.AlterField("Book", "n", BigIntegerField(null=True)))
    tables = connection.introspection.table_names()

    steps = read_migration_steps()
    assert [summarize_work(step) for step in steps] == [
        "instant",  # Add code.
        "instant",  # Lengthen code.
        "scan",  # Add the index.
        "rewrite",  # Add the foreign key.
        "rewrite",  # Allow NULL in title.
        "rewrite" if copies_online() else "locked rewrite",
    ]
    assert not any(step["assumption"] for step in steps)

    if copies_online():
        assert not read_long_locks()
    else:
        [warning] = read_long_locks()
        assert "copies the table to change the type of n" in warning["reason"]
    assert connection.introspection.table_names() == tables


def test_probe_does_not_wait_for_clients_or_touch_other_tables(
    books: Books,
) -> None:
    """The plan tries statements on an empty copy, while a client has rows locked.

    It skips those that would rename the copy or drop the real table.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    books.add(
        migrations.AddField(
            "Book", "sequel", ForeignKey("shop.Book", CASCADE, null=True)
        )
    )
    books.add(migrations.RunSQL("ALTER TABLE shop_book ADD x int, RENAME TO renamed"))
    books.add(
        migrations.RunSQL(
            ["ALTER TABLE shop_book ADD y char(2) DEFAULT '\\''; DROP TABLE shop_book"]
        )
    )
    tables = connection.introspection.table_names()

    with closing(connection.copy()) as other, other.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute("UPDATE shop_book SET n = 2")
        relation, rename, _ = read_migration_steps()

    assert not relation["assumption"]
    assert "may affect more than the copy" in rename["assumption"]
    assert connection.introspection.table_names() == tables


def test_probe_declines_statements_that_an_empty_copy_cannot_test(books: Books) -> None:
    """A probe tries a statement on an empty copy of its table, to see what it locks.

    That doesn't work for a foreign key, a MyISAM table, or a view.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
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


def test_probe_knows_what_the_plan_does_after_it_renames_a_table(books: Books) -> None:
    """By then, the plan has renamed shop_book to books and made n a bigint.

    So going back to integer is a rewrite, although the real column is still an integer.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    forecast = Forecast(renamed_tables={"books": "shop_book"})
    forecast.add(Statement("ALTER TABLE books MODIFY n bigint"))
    statement = Statement("ALTER TABLE books MODIFY n integer")
    [access] = get_backend(connection).analyzer.analyze(statement, forecast)

    assert access.work is Work.REWRITE


def test_probe_leaves_the_copy_of_another_process_alone(books: Books) -> None:
    """The test takes the probe's lock and creates its table, like another process."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))
    books.monkeypatch.setattr(
        "syzygy.database.backends.mysql.probe._LOCK_TIMEOUT_SECONDS", 0
    )
    execute("CREATE TABLE syzygy_probe_copy (n int)")
    execute("DO GET_LOCK(CONCAT('syzygy?', SHA2(DATABASE(), 224)), 0)")

    [step] = read_migration_steps()

    assert "another process has been using" in step["assumption"]
    assert "syzygy_probe_copy" in connection.introspection.table_names()


def test_cancelled_statement_is_not_tried_with_another_algorithm(
    books: Books,
    settings: Any,
) -> None:
    """The instant ADD COLUMN is canceled once, so a second attempt would succeed."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))
    expected = schema()

    with (
        before("ALTER TABLE .shop_book.*ALGORITHM=INSTANT", cancel),
        pytest.raises(CommandError, match="interrupted"),
    ):
        migrate()

    assert schema() == expected


def test_cancelled_probe_raises_the_error(books: Books) -> None:
    """The query that reads the table's definition for the empty copy is canceled."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    prober = Prober(get_backend(connection))

    with before("SHOW CREATE TABLE", cancel), pytest.raises(OperationalError):
        prober.probe(Statement("ALTER TABLE shop_book ADD x int"), Forecast())


def test_sql_that_may_copy_its_table_is_not_accepted_by_its_text(books: Books) -> None:
    """Without a probe, runs_online() judges a statement by its text."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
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
    """The table is measured, grows by 2 MB, and then counts as large right away."""
    books.deploy(note=TextField())
    books.insert(title="a", note="")
    backend = get_backend(connection)

    assert not backend.catalog.is_large("shop_book")

    execute("UPDATE shop_book SET note = repeat('x', 2000000)")
    # InnoDB measures a rebuilt table at once. ANALYZE would also refresh the cache.
    execute("ALTER TABLE shop_book FORCE")
    assert backend.catalog.is_large("shop_book")


def test_migration_lock_is_only_granted_to_the_first_session(database: None) -> None:
    """Each next() makes one attempt and says whether that session got the lock."""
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
    """MySQL says that 'a' equals 'A', but Syzygy's two comparisons don't."""
    backend = get_backend(connection)
    is_stored = backend.rows.get_is_stored_sql("'a'", "'A'", char())
    is_same = backend.rows.sql_is_same.format("'a'", "'A'")

    assert query(f"SELECT 'a' = 'A', {is_stored}, {is_same}") == [(1, 0, 0)]


def test_relaxed_column_keeps_its_automatic_timestamp(books: Books) -> None:
    """Pre-deploy makes the removed column nullable, and the rollback restores it."""
    books.deploy(changed=DateTimeField(unique=True))
    books.execute_in_both(
        "ALTER TABLE shop_book MODIFY changed datetime(6) NOT NULL "
        "ON UPDATE CURRENT_TIMESTAMP(6)"
    )
    books.add(migrations.RemoveField("Book", "changed"))

    migrate("--pre-deploy")
    migrate("--rollback-to", old_release())

    assert "ON UPDATE" in str(schema())


def count_checks_on_n() -> int:
    """Return the number of checks that mention the column n."""
    return len(
        query(
            "SELECT 1 FROM information_schema.check_constraints "
            "WHERE constraint_schema = database() AND check_clause LIKE '%`n`%'"
        )
    )


@pytest.mark.parametrize(
    "field",
    [
        pytest.param(PositiveIntegerField(), id="positive"),
        pytest.param(PositiveIntegerField(default=1), id="positive-with-default"),
        pytest.param(PositiveIntegerField(unique=True), id="positive-and-unique"),
        pytest.param(
            PositiveIntegerField(db_comment="It's no CHECK (1)"),
            id="positive-with-comment",
        ),
        pytest.param(JSONField(), id="json"),
        pytest.param(JSONField(default=dict), id="json-with-default"),
    ],
)
def test_converted_column_keeps_its_check(books: Books, field: Field) -> None:
    """The field's implicit CHECK survives a rename and both kinds of rollback.

    The first rollback follows pre-deploy, and the second follows a full deployment.
    """
    books.deploy(n=field.clone())
    books.insert(title="a", n="1")
    first_schema, checks = schema(), count_checks_on_n()
    books.add(*rename_by_conversion("n", "m", field.clone()))
    migrate("--pre-deploy")
    assert count_checks_on_n() == checks
    migrate("--rollback-to", old_release())
    assert schema() == first_schema

    roll_out()
    migrate("--pre-deploy", "--rollback-to", old_release())
    assert count_checks_on_n() == checks
    migrate("--rollback-to", old_release())
    # MySQL gives a restored column's check a new number.
    assert [re.sub(r"_chk_\d+", "_chk_1", line) for line in schema()] == first_schema
    assert column("n") == column("n", "other")


@both_pipelines
@pytest.mark.parametrize(
    "field",
    [PositiveIntegerField(), PositiveIntegerField(default=1), JSONField()],
    ids=["positive", "positive-with-default", "json"],
)
def test_new_column_of_a_conversion_ends_with_its_check(
    books: Books, field: Field, first_step: list[str]
) -> None:
    """Column m is renamed to n, and each of these fields implies a CHECK constraint.

    The final migrate neither loses nor duplicates a check on n.
    """
    books.deploy(m=field.clone())
    books.add(*rename_by_conversion("m", "n", field.clone()))

    migrate(*first_step)
    checks = count_checks_on_n()
    migrate()

    assert count_checks_on_n() == checks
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
    """Pre-deploy lets inserts omit the removed column, but it still rejects 7."""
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


@pytest.mark.usefixtures("fixed_mysql")
def test_column_keeps_its_check_without_a_long_lock(
    books: Books, settings: Any
) -> None:
    """Pre-deploy makes the removed column nullable, and keeps its CHECK (n >= 0).

    The table is above the long-lock limit, so a blocking copy would be refused.
    """
    books.deploy(n=PositiveIntegerField(unique=True))
    books.insert(title="a", n=1)
    checks = count_checks_on_n()
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    books.add(migrations.RemoveField("Book", "n"))

    migrate_as_planned("--pre-deploy")

    assert count_checks_on_n() == checks


@pytest.mark.usefixtures("fixed_mysql")
def test_read_only_user_sees_no_long_lock_for_a_removed_column_with_a_check(
    books: Books, settings: Any
) -> None:
    """This user can't probe, so the plan has to judge the SQL by its text."""
    books.deploy(n=PositiveIntegerField(unique=True))
    books.insert(title="a", n=1)
    checks = count_checks_on_n()
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    books.add(migrations.RemoveField("Book", "n"))

    with as_user(books, "SELECT"):
        assert not any(step["long_lock"] for step in read_plan("--pre-deploy"))

    migrate_as_planned("--pre-deploy")

    assert count_checks_on_n() == checks


def test_nulls_of_a_column_that_is_renamed_are_replaced(books: Books) -> None:
    """One AlterField renames n to m and disallows NULL, so the NULL becomes 7."""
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
    """Replacing the NULL with 7 ahead of the migration would violate n < 7."""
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


def test_two_processes_plan_at_once_and_drop_a_leftover_copy(books: Books) -> None:
    """Both use the same table for probing, which a killed process has left behind.

    Both plans warn about the type change, except on MariaDB 11.2 and later, which copy
    the table online (copies_online).
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    books.add(
        migrations.AddField("Book", "stock", IntegerField(null=True)),
        migrations.AlterField("Book", "n", BigIntegerField(null=True)),
    )
    execute("CREATE TABLE syzygy_probe_copy (left_by_a_killed_process int)")
    # Another process doesn't see count_as_large().
    execute("ALTER TABLE shop_book ADD padding longtext")
    execute("UPDATE shop_book SET padding = repeat('x', 2000000)")
    execute("ANALYZE TABLE shop_book")
    project = books.project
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
    assert "syzygy_probe_copy" not in connection.introspection.table_names()


def test_copy_stays_out_of_the_binary_log(books: Books) -> None:
    """The probe's own connection has sql_log_bin off whenever it uses its table."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))
    is_logged = []

    def watch(
        run: Callable[..., Any], sql: str, params: Any, many: bool, context: Any
    ) -> Any:
        if "TABLE syzygy_probe_copy" in sql:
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


def test_read_only_user_gets_a_plan_that_assumes_the_worst(books: Books) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "n", BigIntegerField(null=True)))

    with as_user(books, "SELECT"):
        [step] = read_migration_steps()

    assert summarize_work(step) == "locked rewrite"
    assert "be tested on an empty copy: this user needs" in step["assumption"]


def test_read_only_session_creates_no_copy(books: Books) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))
    execute("SET SESSION TRANSACTION READ ONLY")

    [step] = read_migration_steps()

    assert "read-only" in step["assumption"]


def test_user_without_global_privileges_can_probe(books: Books) -> None:
    """The user has all privileges, but only on this database."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))
    books.add(migrations.AddIndex("Book", Index(fields=["stock"], name="by_stock")))

    with as_user(books, "ALL"):
        assert [summarize_work(step) for step in read_migration_steps()] == [
            "instant",
            "scan",
        ]


@pytest.mark.usefixtures("fixed_mysql")
def test_statements_above_the_limit_are_sent_with_the_planned_algorithm(
    books: Books,
    settings: Any,
) -> None:
    """The table exceeds the 1-byte limit, so each statement rules out a blocking copy.

    migrate_as_planned() runs migrate, checks that it sent the SQL in its plan, and
    returns the plan's steps.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    books.add(
        migrations.AddField("Book", "stock", IntegerField(null=True)),
        migrations.AddIndex("Book", Index(fields=["stock"], name="by_stock")),
    )
    books.add(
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
    books.assert_same_as_django()


@pytest.mark.usefixtures("fixed_mysql")
def test_rebuild_that_clients_keep_failing_is_run_by_hand_as_documented(
    books: Books, settings: Any
) -> None:
    """The error is simulated, since a client would have to hit the short rebuild."""

    def fail() -> None:
        raise IntegrityError(1062, "Duplicate entry '1' for key 'shop_book.serial'")

    books.deploy(
        "'a', 1, NULL", serial=IntegerField(unique=True), n=IntegerField(null=True)
    )
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    books.add(migrations.AlterField("Book", "n", IntegerField(default=0)))
    migrate("--pre-deploy")
    with before("ALTER TABLE `shop_book` MODIFY", fail):
        assert "Duplicate entry" in run("migrate", status=1)

    plan = migrate("shop", "0002", "--plan", "-v", "2")
    assert "LOCK=NONE" in plan
    run_advised_sql(plan.replace("LOCK=NONE", "LOCK=SHARED"))
    migrate("shop", "0002", "--fake")

    migrate("--check")
    books.assert_same_as_django()


@contextmanager
def transaction_that_begins_during_the_index_build(seconds: float) -> Iterator[None]:
    """Read shop_book once its index is being built, and commit ``seconds`` later.

    To get the timing right, one client holds up the build until the reader has queued
    behind it. The reader then gets its lock as soon as the build has started.
    """
    waiting = (
        "SELECT 1 FROM information_schema.processlist WHERE db = database() "
        "AND state LIKE 'Waiting for table metadata lock' AND info LIKE '{}%'"
    )

    def read() -> None:
        wait_until(lambda: reader(waiting.format("CREATE INDEX")))
        reader("BEGIN")
        reader("SELECT * FROM shop_book")
        time.sleep(seconds)
        reader("COMMIT")

    def let_the_build_start() -> None:
        try:
            wait_until(lambda: holder(waiting.format("SELECT * FROM shop_book")))
        finally:
            holder("COMMIT")

    with other_session() as holder, other_session() as reader:
        holder("BEGIN")
        holder("SELECT * FROM shop_book")
        with ThreadPoolExecutor() as pool:
            clients = [pool.submit(read), pool.submit(let_the_build_start)]
            yield
        for future in clients:
            future.result()


@pytest.mark.slow
def test_longer_lock_timeout_keeps_an_index_build_from_starting_over(
    books: Books, settings: Any
) -> None:
    """The transaction outlasts the default timeout of one second."""
    books.deploy("'a', 1", n=IntegerField())
    books.add(migrations.AddIndex("Book", Index(fields=["n"], name="by_n")))
    settings.MIGRATION_LOCK_TIMEOUT = 60

    with transaction_that_begins_during_the_index_build(seconds=2):
        output = migrate()

    assert "Waiting for a lock" not in output
    books.assert_same_as_django()


@pytest.mark.usefixtures("fixed_mysql")
def test_statements_below_the_limit_are_those_of_django(books: Books) -> None:
    """Without a low MIGRATION_LONG_LOCK_LIMIT, the SQL gets no ALGORITHM clause."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))

    with recording_ddl() as sent:
        migrate()

    assert "ALTER TABLE `shop_book` ADD COLUMN `stock` integer NULL" in sent


def make_id_auto_increment(apps: Any, editor: Any) -> None:
    editor.execute(
        "ALTER TABLE shop_book MODIFY id bigint unsigned NOT NULL AUTO_INCREMENT"
    )


def test_server_refuses_a_copy_that_the_plan_could_not_know(
    books: Books, settings: Any
) -> None:
    """The plan can't see SQL in RunPython, so it's only refused when it's sent."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    # No server makes a column AUTO_INCREMENT online.
    execute("ALTER TABLE shop_book MODIFY id bigint NOT NULL")
    books.add(migrations.RunPython(make_id_auto_increment, atomic=False))
    table_id = read_table_id()

    with pytest.raises(
        CommandError, match=r"(?s)would block writes to shop_book.*--allow-long-locks"
    ):
        migrate()
    assert (read_table_id(), applied()) == (table_id, ["0001"])

    migrate("--allow-long-locks")

    assert applied() == ["0001", "0002"]


def test_copy_that_no_server_makes_online_is_refused(
    books: Books, settings: Any
) -> None:
    """Restoring AUTO_INCREMENT blocks writes, so even the safe 0002 isn't applied."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    execute("ALTER TABLE shop_book MODIFY id bigint NOT NULL")
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))
    books.add(
        migrations.RunSQL("ALTER TABLE shop_book MODIFY id bigint AUTO_INCREMENT")
    )

    with refused_with("long-lock") as error:
        migrate()

    error.match(r"(?s)is locked.*Nothing was applied")
    assert applied() == ["0001"]


def test_copy_of_a_table_with_a_cascading_key_is_refused(
    books: Books, settings: Any
) -> None:
    """The empty copy has no such key, so MariaDB 11.2 refuses only the real one."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    execute(
        "ALTER TABLE shop_book ADD sequel bigint, "
        "ADD FOREIGN KEY (sequel) REFERENCES shop_book (id) ON DELETE CASCADE"
    )
    books.add(migrations.AlterField("Book", "n", BigIntegerField(null=True)))
    table_id = read_table_id()

    with refused_with("long-lock"):
        migrate()
    assert (read_table_id(), applied()) == (table_id, ["0001"])

    migrate("--allow-long-locks")

    assert applied() == ["0001", "0002"]


def test_no_write_is_lost_while_a_column_gets_another_type(
    books: Books, settings: Any
) -> None:
    """A thread updates, deletes and inserts rows, and tracks them in ``expected``.

    MariaDB 11.2 and later (copies_online) copy the table with LOCK=NONE. Other servers
    block the writer, so the migration has to allow long locks.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    for _ in range(16):  # Double the table up to 65,536 rows.
        execute("INSERT INTO shop_book (title, n) SELECT title, id FROM shop_book")
    expected = dict(query("SELECT id, n FROM shop_book"))
    books.add(
        migrations.AlterField("Book", "n", BigIntegerField(null=True)),
        allow_long_locks=not copies_online(),
    )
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
    books: Books, settings: Any, operation: Any
) -> None:
    """The copy is refused unless it's online or the migration allows long locks.

    So the first plan has a refused step, except on MariaDB 11.2 and later
    (copies_online).
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    books.execute_in_both("CREATE FULLTEXT INDEX by_title ON shop_book (title)")
    books.add(operation)

    assert any(step["refused"] for step in read_plan()) != copies_online()

    books.correct(operation, allow_long_locks=True)
    assert "allow_long_locks" not in migrate("--pre-deploy") + migrate()
    books.assert_same_as_django()


def test_temporary_defaults_are_added_instantly_while_the_old_release_inserts(
    books: Books,
    settings: Any,
) -> None:
    """The old release inserts a row after every ALTER TABLE, and gets the defaults.

    The timestamp is in UTC whatever the session's time zone. Only MySQL 9 copies the
    table.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    books.add(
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
    """Kill the command, without cleanup, after an ALTER that contains this text."""

    def interrupt(run: Callable[..., Any], sql: str, *args: Any) -> Any:
        result = run(sql, *args)
        if sql.startswith("ALTER") and fragment in sql:
            raise SystemExit
        return result

    with connection.execute_wrapper(interrupt), pytest.raises(SystemExit):
        yield
    connection.close()


@pytest.mark.usefixtures("fixed_mysql")
def test_migration_resumes_between_adding_a_column_and_its_default(
    books: Books, settings: Any
) -> None:
    """Pre-deploy is killed right after it adds the second column.

    The old release inserts a row, and the next run finishes without adding either
    column again.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    if is_mysql_9():
        settings.MIGRATION_LONG_LOCK_LIMIT = None
    books.add(
        migrations.AddField("Book", "note", TextField(blank=True)),
        migrations.AddField("Book", "remark", TextField(null=True, default="")),
        stage=Stage.PRE_DEPLOY,
    )

    with interrupted_after("ADD COLUMN `remark`"):
        migrate("--pre-deploy")
    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('old')")
    steps = migrate_as_planned("--pre-deploy", verbosity=0)
    assert not any("ADD COLUMN" in sql for step in steps for sql in step["sql"])

    migrate()

    books.assert_same_as_django()


def test_migration_that_allows_long_locks_is_resumed_without_the_option(
    books: Books,
    settings: Any,
) -> None:
    """The first run is killed after its first ALTER TABLE that mentions n_id.

    The second run copies the table without --allow-long-locks, because the migration
    itself allows that.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    books.add(
        migrations.AlterField("Book", "n", ForeignKey("shop.Book", CASCADE)),
        allow_long_locks=True,
    )

    with interrupted_after("`n_id`"):
        migrate()
    migrate()

    books.assert_same_as_django()


def test_temporary_default_is_dropped_from_a_column_with_a_percent_sign(
    books: Books,
) -> None:
    """The "%" in the column's comment must not be taken for a query parameter."""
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


@pytest.mark.usefixtures("fixed_mysql")
def test_old_release_gets_random_uuids_in_a_new_unique_field(
    books: Books, settings: Any
) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=1)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    field = UUIDField(unique=True, default=uuid.uuid4)
    books.add(migrations.AddField("Book", "token", field))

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
    """MySQL can't index a text column, so the index has to be removed pre-deploy.

    The index comes from either db_index or Meta.indexes. MariaDB accepts the original
    migration.
    """
    indexes = [] if has_db_index else [Index(fields=["code"], name="by_code")]
    code = char(null=True, db_index=has_db_index)
    books.deploy(options={"indexes": indexes}, code=code)
    books.insert(title="a", code="x")
    removals = [migrations.RemoveIndex("Book", index.name) for index in indexes]
    to_text = migrations.AlterField("Book", "code", TextField())
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))
    books.add(*removals, to_text)

    if not is_mariadb():
        with refused_with("index-on-text"):
            migrate("--pre-deploy")
        assert applied() == ["0001"]
        books.correct(
            *removals,
            migrations.AlterField("Book", "code", char(null=True)),
            stage=Stage.PRE_DEPLOY,
        )
        books.add(to_text)

    migrate("--pre-deploy")
    execute("UPDATE shop_book SET code = repeat('x', 99)")
    execute("UPDATE shop_book SET code = 'x'")
    migrate()

    books.assert_same_as_django()


def test_index_is_removed_after_a_text_column_has_failed(books: Books) -> None:
    """The migration fails halfway, because MySQL can't index a text column.

    Removing the index in a new, earlier migration is refused. Doing it in the
    interrupted one works.
    """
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
        stage=Stage.PRE_DEPLOY,
    )
    advice = "shop.0001_unindex since then, move its operations into shop.0002_step"
    with refused_with("interrupted-table") as error:
        migrate("--pre-deploy")
    assert advice in str(error.value)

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
    """Unlike an ordinary index, a FULLTEXT index is allowed on a text column.

    After pre-deploy, the column already accepts 99 characters.
    """
    index = FullTextIndex(fields=["code"], name="by_code")
    books.deploy(options={"indexes": [index]}, code=char(null=True))
    books.insert(title="a", code="x")
    books.add(migrations.AlterField("Book", "code", TextField()))

    migrate("--pre-deploy")
    execute("UPDATE shop_book SET code = repeat('x', 99)")
    execute("UPDATE shop_book SET code = 'x'")
    migrate()

    books.assert_same_as_django()


@both_pipelines
@pytest.mark.parametrize("kept", [set(), {("sequel", "id")}], ids=["all", "some"])
def test_unique_sets_that_start_with_the_same_foreign_key_are_removed_together(
    books: Books, first_step: list[str], kept: set[tuple[str, ...]]
) -> None:
    """Django gives the key its own index before dropping the last one it can use."""
    books.deploy(
        sequel=refer("shop.Book", null=True),
        pages=IntegerField(),
        options={"unique_together": {("sequel", "title"), ("sequel", "pages"), *kept}},
    )
    books.insert(title="Emma", pages=474)
    books.add(migrations.AlterUniqueTogether("Book", kept))

    migrate_as_planned(*first_step)
    migrate()

    books.assert_same_as_django()


def test_postponed_unique_sets_that_start_with_the_same_foreign_key_are_removed(
    books: Books,
) -> None:
    books.deploy(
        sequel=refer("shop.Book", null=True),
        pages=IntegerField(),
        options={"unique_together": {("sequel", "title"), ("sequel", "pages")}},
    )
    books.insert(title="Emma", pages=474)
    books.add(
        migrations.AlterUniqueTogether("Book", set()),
        migrations.RemoveField("Book", "pages"),
        stage=Stage.POST_DEPLOY,
    )

    roll_out()

    books.assert_same_as_django()


def test_index_sets_that_start_with_the_same_foreign_key_are_removed_together(
    books: Books,
) -> None:
    books.deploy(sequel=refer("shop.Book", null=True), pages=IntegerField())
    books.insert(title="Emma", pages=474)
    books.add(
        migrations.AlterIndexTogether(
            "Book", {("sequel", "title"), ("sequel", "pages")}
        )
    )
    books.add(migrations.AlterIndexTogether("Book", set()))

    migrate()

    books.assert_same_as_django()
