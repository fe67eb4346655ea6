"""A data migration is rolled back if it keeps a crowd of clients waiting.

The limit is 0.3 seconds here. ``work(60)`` is expected to be cut short, and ``work(1)``
to finish. ``send(3, WRITE)`` starts three clients that each add a page to the book.
"""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from textwrap import dedent, indent
from typing import Any

import pytest
from django.db import connection, connections, transaction
from django.db.models import IntegerField

from syzygy.migrate.steps import giving_way
from tests.support.books import Books
from tests.support.clusters import Clusters, pgbouncer
from tests.support.commands import migrate, run
from tests.support.crowds import SHORT_TIMES, USE_SHORT_TIMES, wait_for_clients
from tests.support.diagnostics import refused_with
from tests.support.logins import as_role, as_user, connecting_with
from tests.support.marks import is_mariadb, only_mysql, only_postgresql, only_servers
from tests.support.own_server import own_server
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sources import write
from tests.support.sql import applied, column, execute, query
from tests.support.third_party import set_third_party

pytestmark = only_servers

HEAD = """
from contextlib import suppress
from django.db import connection, connections, transaction
from django.db.models.functions import Concat
from syzygy.operations import for_each_batch
from tests.support.crowds import WRITE, send, ticks, work
from tests.support.sql import execute, query

def exclaim(apps):
    books = apps.get_model("shop.Book").objects
    books.update(title=Concat("title", models.Value("!")))

def code(apps, editor):
"""
RUN_CODE = "migrations.RunPython(code, migrations.RunPython.noop)"
ADD_SHEETS = 'migrations.AddField("book", "sheets", models.IntegerField(default=0))'
PRE_DEPLOY = "stage = Stage.PRE_DEPLOY"
POST_DEPLOY = "stage = Stage.POST_DEPLOY"
FILL = "apps.get_model('shop.Book').objects.update(sheets=7)"
LOCK = "query('SELECT id FROM shop_book FOR UPDATE')"
STALL = "exclaim(apps); send(3, WRITE); work(60)"
STALL_BRIEFLY = "exclaim(apps); send(3, WRITE); work(1)"
UNABLE = "wasn't able to give way"


@pytest.fixture(autouse=True)
def emma(books: Books, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name, seconds in SHORT_TIMES.items():
        monkeypatch.setattr(giving_way, name, seconds)
    books.deploy("'Emma', 0", pages=IntegerField())
    yield
    wait_for_clients()


def write_code(
    books: Books,
    body: str,
    operations: str = RUN_CODE,
    attributes: str = POST_DEPLOY,
    number: int = 2,
) -> None:
    """Write a migration with a function named ``code``, whose body is given."""
    write(books, number, operations, attributes, HEAD + indent(dedent(body), "    "))


def read_book() -> tuple[str, int]:
    """Return the title and the pages, once the clients have finished."""
    wait_for_clients()
    return query("SELECT title, pages FROM shop_book WHERE id = 1")[0]


def assert_gives_way(*options: str) -> str:
    with refused_with("gave-way") as raised:
        migrate(*options)
    assert raised.value.returncode == 1
    assert applied() == ["0001"]
    assert read_book()[0] == "Emma"
    return " ".join(str(raised.value).split())


def assert_finishes(*options: str) -> str:
    output = migrate(*options)
    assert applied() == ["0001", "0002"]
    assert read_book()[0] == "Emma!"
    return output


# Giving way


@pytest.mark.parametrize(
    ("stage", "options"), [(PRE_DEPLOY, ["--pre-deploy"]), (POST_DEPLOY, [])]
)
def test_migration_gives_way_to_a_crowd_and_can_be_rerun(
    books: Books, stage: str, options: list[str]
) -> None:
    write_code(books, STALL, attributes=stage)

    assert_gives_way(*options)
    assert read_book() == ("Emma", 3)

    write_code(books, "exclaim(apps)", attributes=stage)
    assert_finishes(*options)


def test_code_that_swallows_the_error_commits_nothing(books: Books) -> None:
    execute("CREATE TABLE log (id int)", "other")
    write_code(
        books,
        f"""
        with suppress(Exception):
            with transaction.atomic():
                {STALL}
        with suppress(Exception):
            exclaim(apps)
        with suppress(Exception):
            execute("INSERT INTO log VALUES (1)", "other")
        """,
    )

    assert_gives_way()

    assert query("SELECT id FROM log", "other") == []


def test_clock_adds_up_the_waits_of_clients_that_time_out() -> None:
    clock = giving_way.Clock()
    readings = []

    for waiters in [{1}, {2}, {3}, set(), {4}]:
        clock.add(0.05, {*waiters})
        readings.append(clock.seconds)

    assert readings == [0, 0, 0.05, 0.05, 0.1]


def test_clock_only_counts_a_long_gap_in_full_if_a_client_waited_throughout() -> None:
    clock = giving_way.Clock()

    clock.add(60, {1, 2, 3})
    assert clock.seconds < giving_way.LIMIT_SECONDS

    clock.add(60, {3})
    assert clock.seconds > 60


@only_postgresql
def test_slow_sql_gives_way_to_readers(books: Books) -> None:
    sleep = 'migrations.RunSQL("SELECT pg_sleep(60)", "")'
    operations = f"{ADD_SHEETS}, {RUN_CODE}, {sleep}"
    write_code(books, "send(3, 'SELECT * FROM shop_book')", operations, PRE_DEPLOY)

    error = assert_gives_way("--pre-deploy")

    assert "All of its operations were rolled back" in error
    assert "sheets" not in books.column_names()


@only_mysql
def test_change_to_the_state_does_not_count_as_earlier_code(books: Books) -> None:
    write_code(books, STALL, f"migrations.SeparateDatabaseAndState(), {RUN_CODE}")

    assert "Any earlier operations in the file remain" in assert_gives_way()


@only_mysql
@pytest.mark.parametrize("name", ["error_count", "row_count", "show"])
def test_column_is_not_mistaken_for_the_previous_result(
    books: Books, name: str
) -> None:
    execute(f"CREATE TABLE log (`{name}` int)")
    loop = f"for _ in ticks(20): query('SELECT `{name}` FROM log')"
    write_code(books, f"exclaim(apps); send(3, WRITE)\n{loop}")

    assert_gives_way()


# Following the advice


@pytest.fixture
def error(books: Books) -> str:
    """Let a migration that adds and fills a field give way, and return the error."""
    write_code(books, f"{FILL}; {STALL}", f"{ADD_SHEETS}, {RUN_CODE}", PRE_DEPLOY)
    error = assert_gives_way("--pre-deploy")
    # The old release is still able to insert rows.
    execute("INSERT INTO shop_book (title, pages) VALUES ('Kim', 0)")
    return error


def insert_as_both_releases() -> None:
    execute("INSERT INTO shop_book (title, pages) VALUES ('Old', 0)")
    execute("INSERT INTO shop_book (title, pages, sheets) VALUES ('New', 0, 5)")


@pytest.mark.parametrize(
    ("advice", "operation", "code"),
    [
        (
            "Backfill",
            'Backfill("book", "sheets", from_row=count, where=models.Q(sheets=0))',
            """
            from tests.support.crowds import WRITE, send

            def count(book):
                if book.id == 1:
                    send(3, WRITE)
                return 7
            """,
        ),
        (
            "for_each_batch()",
            RUN_CODE,
            """
            from syzygy.operations import for_each_batch
            from tests.support.crowds import WRITE, send

            def fill(batch):
                if batch.filter(id=1).exists():
                    send(3, WRITE)
                batch.update(sheets=7)

            def code(apps, editor):
                books = apps.get_model("shop.Book").objects
                for_each_batch(books.filter(sheets=0), fill)
            """,
        ),
    ],
    ids=["Backfill", "for_each_batch"],
)
def test_batches_finish_the_deployment(
    books: Books, error: str, advice: str, operation: str, code: str
) -> None:
    assert advice in error
    write(books, 2, ADD_SHEETS)
    write(books, 3, operation, f"{POST_DEPLOY}; atomic = False", dedent(code))

    migrate("--pre-deploy")
    insert_as_both_releases()
    migrate()

    assert applied() == ["0001", "0002", "0003"]
    assert read_book() == ("Emma", 6)
    assert column("sheets") == [7, 7, 7, 5]


@pytest.mark.parametrize(
    ("option", "attribute"),
    [("--allow-long-locks", ""), ("", "allow_long_locks = True")],
    ids=["option", "attribute"],
)
def test_allowing_the_lock_finishes_the_deployment(
    books: Books, error: str, option: str, attribute: str
) -> None:
    assert f'"{option or attribute}"' in error
    operations = f"{ADD_SHEETS}, {RUN_CODE}"
    body = f"{FILL}; {STALL_BRIEFLY}"
    write_code(books, body, operations, f"{PRE_DEPLOY}; {attribute}")

    assert_finishes("--pre-deploy", *option.split())
    insert_as_both_releases()
    migrate()

    assert read_book() == ("Emma!", 6)
    assert column("sheets") == [7, 7, 0, 5]


@pytest.mark.usefixtures("error")
def test_rollback_restores_the_old_schema() -> None:
    rollback = ["--rollback-to", old_release()]

    output = migrate("--pre-deploy", *rollback)
    if connection.vendor == "mysql":  # The migration's first operation has remained.
        assert "Reverse them by hand" in output
        assert "--resume-at shop.0002_step:1" in output
        execute("ALTER TABLE shop_book DROP COLUMN sheets")
        migrate("--pre-deploy", *rollback, "--resume-at", "shop.0002_step:1")
    execute("INSERT INTO shop_book (title, pages) VALUES ('Old', 0)")
    migrate(*rollback)

    assert applied() == ["0001"]
    assert schema() == schema("other")
    assert column("title") == ["Emma", "Kim", "Old"]
    assert column("pages") == [3, 0, 0]


def test_package_is_only_advised_to_allow_the_lock(books: Books) -> None:
    set_third_party(books.monkeypatch, lambda label: label == "shop")
    write_code(books, STALL)

    error = assert_gives_way()

    assert "help: To let queries wait" in error
    assert "Backfill" not in error
    assert "allow_long_locks" not in error


def test_rest_of_the_quorum_fails_without_stalling_clients_again(books: Books) -> None:
    with closing(Clusters(books.project)) as clusters:
        books.project.path("shop", "0001_initial").unlink()  # Clusters' own migration.
        write(books, 2, RUN_CODE, POST_DEPLOY, f"{USE_SHORT_TIMES}{HEAD}    {STALL}")

        first, second = clusters.start("--quorum=2"), clusters.start("--quorum=2")

        assert (first.end(), second.end()) == (4, 4)
        assert "kept other queries waiting" in first.output
        assert "kept other queries waiting" in second.output
        assert (first.output + second.output).count("Applying shop.0002_step") == 1
        assert read_book()[0] == "Emma"

        head = f"{USE_SHORT_TIMES}{HEAD}    {STALL_BRIEFLY}"
        write(books, 2, RUN_CODE, POST_DEPLOY, head)
        options = "--quorum=2", "--allow-long-locks"
        first, second = clusters.start(*options), clusters.start(*options)

        assert (first.end(), second.end()) == (0, 0)
        assert read_book()[0] == "Emma!"


# Who isn't a crowd


def test_two_clients_have_to_wait(books: Books) -> None:
    write_code(books, "exclaim(apps); send(2, WRITE); work(1)")

    assert UNABLE not in assert_finishes()


@only_postgresql
def test_backups_maintenance_monitors_and_commands_have_to_wait(books: Books) -> None:
    write_code(
        books,
        """
        exclaim(apps)
        send(3, "SELECT * FROM shop_book", application_name="pg_dump")
        send(3, "ANALYZE shop_book")
        send(3, "LOCK shop_book IN SHARE UPDATE EXCLUSIVE MODE")
        send(3, "SELECT pg_total_relation_size('shop_book')")
        send(3, "DELETE FROM django_migrations WHERE app = 'gone'")
        work(1)
        """,
        f"{ADD_SHEETS}, {RUN_CODE}",
        PRE_DEPLOY,
    )

    assert_finishes("--pre-deploy")


@only_postgresql
def test_wait_for_a_table_is_left_to_the_lock_timeout(
    books: Books, settings: Any
) -> None:
    """A report holds the table, and the readers queue behind the migration's LOCK."""
    settings.MIGRATION_LOCK_TIMEOUT = 60
    wait_for_locks = """
        DO $$ BEGIN
            WHILE (
                SELECT count(*) < {} FROM pg_locks
                JOIN pg_database ON pg_database.oid = database
                WHERE relation = 'shop_book'::regclass AND datname = current_database()
            ) LOOP PERFORM pg_sleep(0.02); END LOOP;
        END $$
    """.format
    write_code(
        books,
        f"""
        send(1, "TABLE shop_book", {wait_for_locks(5)!r}, "SELECT pg_sleep(1)")
        execute({wait_for_locks(1)!r})
        send(3, {wait_for_locks(2)!r}, "TABLE shop_book")
        execute("LOCK shop_book")
        exclaim(apps)
        """,
    )

    assert_finishes()


# A rerun mustn't repeat committed work


@pytest.mark.parametrize(
    "commit",
    [
        "execute('COMMIT'); execute('BEGIN')",
        "connection.connection.commit(); connection.savepoint_ids[:] = "
        "[None for _ in connection.savepoint_ids]",
        pytest.param("execute('CREATE TABLE log (id int)')", marks=only_mysql),
    ],
    ids=["sql", "driver", "ddl"],
)
def test_migration_that_has_committed_finishes(books: Books, commit: str) -> None:
    write_code(books, f"exclaim(apps); {commit}; {LOCK}; send(3, WRITE); work(1)")

    assert_finishes()


def test_code_without_a_transaction_finishes(books: Books) -> None:
    body = f"with transaction.atomic(): {STALL_BRIEFLY}"
    write_code(books, body, attributes=f"{POST_DEPLOY}; atomic = False")

    assert_finishes()


def test_migrate_that_another_migration_has_called_finishes(books: Books) -> None:
    """The outer migration is 0003 on "other". It commits a row before the call."""
    execute("CREATE TABLE log (id int)", "other")
    write_code(books, f"if editor.connection.alias == 'default': {STALL_BRIEFLY}")
    write_code(
        books,
        """
        from django.core.management import call_command
        execute("INSERT INTO log VALUES (1)", "other")
        call_command("migrate", "shop", "0002")
        """,
        attributes=f"{POST_DEPLOY}; atomic = False",
        number=3,
    )

    migrate("--database", "other")

    assert read_book() == ("Emma!", 3)
    assert query("SELECT id FROM log", "other") == [(1,)]


@pytest.mark.parametrize("is_open", [True, False])
def test_code_that_has_used_another_database_finishes(
    books: Books, is_open: bool
) -> None:
    execute("CREATE TABLE log (id int)", "other")
    if not is_open:
        connections["other"].close()
    insert = "execute('INSERT INTO log VALUES (1)', 'other')"
    write_code(books, f"{insert}; {STALL_BRIEFLY}")

    assert_finishes()


@only_postgresql
def test_code_that_has_called_a_procedure_in_another_database_finishes(
    books: Books,
) -> None:
    execute("CREATE SEQUENCE calls", "other")
    call = "connections['other'].cursor().callproc('nextval', ['calls'])"
    write_code(books, f"{call}; {STALL_BRIEFLY}")

    assert_finishes()


def test_code_that_has_used_a_thread_with_an_open_connection_finishes(
    books: Books,
) -> None:
    insert = "INSERT INTO shop_book (title, pages) VALUES ('Kim', 0)"
    with ThreadPoolExecutor(1) as pool:
        pool.submit(execute, "SELECT 1").result()
        books.monkeypatch.setattr(connection, "workers", pool, raising=False)
        use_thread = f"connection.workers.submit(execute, {insert!r}).result()"
        write_code(books, f"exclaim(apps); {use_thread}; send(3, WRITE); work(1)")

        try:
            assert_finishes()
        finally:
            pool.submit(connections.close_all)


@only_mysql
def test_second_code_in_a_file_finishes(books: Books) -> None:
    first = "migrations.RunPython(lambda apps, editor: exclaim(apps))"
    write_code(books, f"{LOCK}; send(3, WRITE); work(1)", f"{first}, {RUN_CODE}")

    assert_finishes()


@only_mysql
@pytest.mark.parametrize("engine", ["MyISAM", "Aria"])
@pytest.mark.parametrize("table", ["log", "inbox"], ids=["directly", "by-trigger"])
def test_code_that_has_written_to_a_table_without_transactions_finishes(
    books: Books, engine: str, table: str
) -> None:
    if engine == "Aria" and not is_mariadb():
        engine = "MEMORY"
    execute(f"CREATE TABLE log (id int) ENGINE = {engine}")
    execute("CREATE TABLE inbox (id int)")
    execute(
        "CREATE TRIGGER logs AFTER INSERT ON inbox FOR EACH ROW "
        "INSERT INTO log VALUES (NEW.id)"
    )
    write_code(books, f"execute('INSERT INTO {table} VALUES (1)'); {STALL_BRIEFLY}")

    assert_finishes()

    assert query("SELECT id FROM log") == [(1,)]


@only_mysql
def test_code_that_has_only_read_a_table_without_transactions_gives_way(
    books: Books,
) -> None:
    execute("CREATE TABLE log (id int) ENGINE = MyISAM")
    write_code(books, f"query('SELECT id FROM log'); {STALL}")

    assert_gives_way()


@only_mysql
def test_code_that_has_changed_too_many_rows_finishes(books: Books) -> None:
    books.monkeypatch.setattr("syzygy.database.backends.mysql.waiters.MOST_ROWS", 1)
    write_code(books, STALL_BRIEFLY)

    assert_finishes()


# The code runs as written


@only_mysql
def test_code_still_sees_the_result_of_its_previous_statement(books: Books) -> None:
    write_code(
        books,
        """
        exclaim(apps)
        list(ticks(0.2))
        assert query("SELECT ROW_COUNT()") == [(1,)]

        for sql in ["SELECT @@session.warning_count", "SHOW COUNT(*) WARNINGS"]:
            query("SELECT 1 / 0")
            list(ticks(0.2))
            assert query(sql) == [(1,)]
        """,
    )

    assert_finishes()


@only_mysql
def test_late_error_of_a_script_is_not_swallowed(books: Books) -> None:
    write_code(
        books,
        """
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1; SELECT * FROM missing")
            list(ticks(0.2))
            cursor.execute("SELECT 1")
        """,
    )

    assert "missing' doesn't exist" in run("migrate", status=1)


# When it's off


@pytest.mark.parametrize(
    ("name", "value"), [("DEBUG", True), ("MIGRATION_LONG_LOCK_LIMIT", None)]
)
def test_settings_turn_it_off(
    books: Books, settings: Any, name: str, value: object
) -> None:
    setattr(settings, name, value)
    write_code(books, STALL_BRIEFLY)

    assert_finishes()


def test_unapplying_finishes(books: Books) -> None:
    write_code(books, STALL_BRIEFLY, "migrations.RunPython(lambda *_: None, code)")
    migrate()

    migrate("shop", "0001")

    assert applied() == ["0001"]
    assert read_book() == ("Emma!", 3)


def test_new_database_finishes(books: Books) -> None:
    insert = "execute(\"INSERT INTO shop_book (title, pages) VALUES ('Emma', 0)\")"
    write_code(books, insert)
    write_code(books, STALL_BRIEFLY, number=3)
    for table in connection.introspection.table_names():
        execute(f"DROP TABLE {table} CASCADE")

    migrate()

    assert read_book() == ("Emma!", 3)


@only_postgresql
def test_transaction_of_the_caller_is_left_alone(books: Books) -> None:
    write_code(books, STALL_BRIEFLY)

    with transaction.atomic():
        migrate()

    assert read_book() == ("Emma!", 3)


# Privileges and poolers


@only_postgresql
def test_login_without_special_rights_gives_way(books: Books) -> None:
    write_code(books, STALL)

    with as_role(books):
        assert_gives_way()


@only_postgresql
def test_login_that_assumes_a_role_gives_way(books: Books) -> None:
    write_code(books, STALL)

    with books.as_owner():
        assert_gives_way()


@only_postgresql
@pytest.mark.parametrize(
    ("withheld", "limits"),
    [
        ([], "CONNECTION LIMIT 2"),
        (["SELECT ON pg_locks"], ""),
        (["SELECT ON pg_stat_activity"], ""),
    ],
    ids=["connection", "pg_locks", "pg_stat_activity"],
)
def test_slow_migration_says_why_postgresql_cannot_watch_it(
    books: Books, withheld: list[str], limits: str
) -> None:
    write_code(books, "exclaim(apps); work(1)")

    with as_role(books, *withheld, limits=limits):
        assert assert_finishes().count(UNABLE) == 1


@only_mysql
@pytest.mark.parametrize(("limit", "lines"), [(0.3, 1), (600, 0)])
def test_only_a_slow_migration_says_why_mysql_cannot_watch_it(
    books: Books, limit: float, lines: int
) -> None:
    books.monkeypatch.setattr(giving_way, "LIMIT_SECONDS", limit)
    write_code(books, "exclaim(apps); work(0.4)")

    with as_user(books, "ALL"):
        assert assert_finishes().count(UNABLE) == lines


@only_mysql
def test_only_mariadb_can_watch_without_the_performance_schema(books: Books) -> None:
    with own_server("--performance-schema=OFF"):
        migrate()
        execute("INSERT INTO shop_book (title, pages) VALUES ('Emma', 0)")
        write_code(books, "exclaim(apps); work(1)")

        assert (UNABLE in assert_finishes()) != is_mariadb()


@only_postgresql
def test_migration_gives_way_when_clients_fill_the_pooler(
    books: Books, tmp_path: Path
) -> None:
    watcher = "SELECT 1 FROM pg_stat_activity WHERE query ~ 'WITH [R]ECURSIVE'"
    write_code(
        books,
        f"""
        exclaim(apps)
        for _ in ticks(60):  # Wait until the watching connection has a slot.
            if query("SELECT pg_stat_clear_snapshot()") and query({watcher!r}):
                break
        send(8, WRITE)
        work(60)
        """,
    )

    with pgbouncer(tmp_path, size=6) as pooled, connecting_with(books, pooled):
        assert_gives_way()
        assert read_book() == ("Emma", 8)


@only_postgresql
def test_client_that_inherits_the_session_from_the_pooler_is_not_ended(
    books: Books, tmp_path: Path
) -> None:
    """After the commit, one of the clients gets the session and blocks the others."""
    write_code(
        books,
        """
        exclaim(apps)
        list(ticks(0.2))
        connection.connection.commit()
        connection.savepoint_ids[:] = [None for _ in connection.savepoint_ids]
        send(1, WRITE, "SELECT pg_sleep(1)")
        list(ticks(0.1))
        send(3, WRITE)
        list(ticks(1))
        """,
    )

    with pgbouncer(tmp_path) as pooled, connecting_with(books, pooled):
        assert_finishes()
        assert read_book() == ("Emma!", 4)
