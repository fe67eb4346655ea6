"""No table is rebuilt in place on a MySQL that can lose rows that way (bug 115608)."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from textwrap import dedent
from typing import Any

import pytest
from django.db import connection, migrations
from django.db.models import BigAutoField, DateField, Index, IntegerField, JSONField

from syzygy import Stage
from syzygy.database.backends import get_backend
from syzygy.database.backends.mysql import rebuilds
from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import find_codes
from tests.support.explanations import read_examples
from tests.support.fields import char, refer
from tests.support.interference import before_statement, cancel, other_session
from tests.support.logins import as_user
from tests.support.marks import is_mariadb, only_mysql
from tests.support.rollbacks import old_release
from tests.support.sql import applied, column, execute, query

pytestmark = only_mysql

ROW_COUNT = 1000
INSERT_BOOKS = (
    "INSERT INTO shop_book (id, title, pages) WITH RECURSIVE numbers (n) AS "
    f"(SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {ROW_COUNT}) "
    "SELECT n, n, n FROM numbers"
)
UPGRADE = "help: Upgrade the server to MySQL 8.0.41, 8.4.4, 9.2, or later."


@pytest.fixture(autouse=True)
def affected_server(database: None, monkeypatch: pytest.MonkeyPatch) -> None:
    if is_mariadb():
        pytest.skip("MariaDB doesn't have the bug.")
    monkeypatch.setattr(
        "syzygy.database.backends.mysql.server.get_version", lambda _: (8, 4, 2)
    )


@contextmanager
def watching_rewrites() -> Iterator[list[str]]:
    """Yield a list that gets "copy" or "in place" whenever shop_book is rewritten.

    Either way, the table gets a new ID, but only a copy writes the rows one by one.
    """
    rewrites = []

    def read_table_id() -> Any:
        return observer(
            "SELECT table_id FROM information_schema.innodb_tables "
            "WHERE name = concat(database(), '/shop_book')"
        )

    def count_writes() -> int:
        return int(query("SHOW SESSION STATUS LIKE 'Handler_write'")[0][1])

    def watch(execute: Any, sql: str, *arguments: Any) -> Any:
        if "shop_book" not in sql or not sql.startswith(
            ("ALTER", "OPTIMIZE", "DROP INDEX", "/*!")
        ):
            return execute(sql, *arguments)
        table_id, writes = read_table_id(), count_writes()
        result = execute(sql, *arguments)
        if read_table_id() != table_id:
            is_copy = count_writes() - writes >= ROW_COUNT
            rewrites.append("copy" if is_copy else "in place")
        return result

    with other_session() as observer, connection.execute_wrapper(watch):
        yield rewrites


def deploy_full_table(books: Books, **fields: Any) -> None:
    """Create Book with a required ``pages`` field and any others, and 1,000 rows."""
    books.deploy(**{"pages": IntegerField(), **fields})
    books.execute_in_both(INSERT_BOOKS)


def refuse_copies(books: Books, settings: Any) -> None:
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0


def read_planned_sql(*arguments: str) -> list[str]:
    plan = json.loads(migrate(*arguments, "--plan", "--format=json"))
    return [sql for step in plan["steps"] for sql in step["sql"] if "ALTER" in sql]


def allow_null_through_cursor(apps: Any, editor: Any) -> None:
    with editor.connection.cursor() as cursor:
        cursor.execute("ALTER TABLE shop_book MODIFY pages int DEFAULT %s NULL", [7])


@pytest.mark.parametrize(
    ("version", "is_affected"),
    [
        ((8, 0, 26), False),
        ((8, 0, 27), True),
        ((8, 0, 40), True),
        ((8, 0, 41), False),
        ((8, 1, 0), True),
        ((8, 4, 3), True),
        ((8, 4, 4), False),
        ((9, 0, 0), True),
        ((9, 1, 0), True),
        ((9, 2, 0), False),
        ((10, 11, 0), False),
    ],
)
def test_affected_versions(
    monkeypatch: pytest.MonkeyPatch, version: tuple[int, ...], is_affected: bool
) -> None:
    monkeypatch.setattr(
        "syzygy.database.backends.mysql.server.get_version", lambda _: version
    )

    assert rebuilds.is_affected(connection) == is_affected


def test_statements_are_classified_as_the_server_runs_them(books: Books) -> None:
    """Each action runs in place on a fresh table, which shows whether it's rebuilt."""
    expected = {
        "ADD c int": True,
        "ADD c int AS (pages + 1)": False,
        "ADD INDEX (pages)": False,
        "ADD INDEX (pages), COMMENT = 'a'": True,
        "ADD CONSTRAINT u UNIQUE (title, pages)": False,
        "ALTER pages SET DEFAULT 1": False,
        "AUTO_INCREMENT = 9": False,
        "CHANGE pages sheets int NOT NULL": False,
        "COMMENT = 'FORCE'": False,
        "DEFAULT CHARSET = latin1": False,
        "DROP pages": True,
        "DROP PRIMARY KEY, ADD CONSTRAINT PRIMARY KEY (pages)": True,
        "ENGINE = InnoDB": True,
        "FORCE": True,
        "MODIFY `PAGES` int NOT NULL COMMENT 'NULL'": False,
        "MODIFY pages int NOT NULL FIRST": True,
        "MODIFY pages int NULL": True,
        "MODIFY title varchar(30) NOT NULL": False,
        "RENAME COLUMN pages TO sheets": False,
        "ROW_FORMAT = COMPACT": True,
    }
    predicted, observed = {}, {}
    for action in expected:
        execute("DROP TABLE IF EXISTS shop_book")
        execute(
            "CREATE TABLE shop_book "
            "(id int PRIMARY KEY, title varchar(20) NOT NULL, pages int NOT NULL)"
        )
        sql = f"ALTER TABLE shop_book ALGORITHM = INPLACE, {action}"
        predicted[action] = rebuilds.may_lose_rows(get_backend(connection), sql)
        with watching_rewrites() as rewrites:
            execute(sql)
        observed[action] = bool(rewrites)

    assert predicted == observed == expected


@pytest.mark.parametrize(
    ("operation", "expected"),
    [
        (migrations.AlterField("Book", "pages", IntegerField(null=True)), ["copy"] * 2),
        (
            migrations.AddField("Book", "isbn", char(null=True, unique=True)),
            ["copy"] * 2,
        ),
        (migrations.AddField("Book", "stock", IntegerField(default=1)), []),
        (migrations.AddIndex("Book", Index(fields=["pages"], name="by_pages")), []),
        (migrations.AlterField("Book", "title", char(30)), ["copy"]),
        (
            migrations.AddField("Book", "sequel", refer("shop.Book", null=True)),
            ["copy"],
        ),
    ],
    ids=["allow NULL", "unique field", "field", "index", "longer", "foreign key"],
)
def test_deployment_and_rollback_are_instant_or_copy(
    books: Books, operation: Any, expected: list[str]
) -> None:
    """Rolling back copies the table to shorten a column or to drop an indexed one."""
    deploy_full_table(books)
    books.add(operation)

    with watching_rewrites() as rewrites:
        roll_out()
        books.assert_same_as_django()
        migrate("--pre-deploy", "--rollback-to", old_release())
        migrate("--rollback-to", old_release())

    assert rewrites == expected
    assert column("pages") == list(range(1, ROW_COUNT + 1))


@pytest.mark.usefixtures("fixed_mysql")
def test_fixed_server_rebuilds_in_place(books: Books, settings: Any) -> None:
    deploy_full_table(books)
    refuse_copies(books, settings)
    books.add(migrations.AlterField("Book", "pages", IntegerField(null=True)))

    with watching_rewrites() as rewrites:
        roll_out()

    assert rewrites == ["in place"]


def test_plan_shows_the_algorithm_even_for_empty_and_new_tables(books: Books) -> None:
    books.deploy(pages=IntegerField(), isbn=char(null=True, db_index=True))
    books.add(
        migrations.CreateModel(
            "Shelf", [("id", BigAutoField(primary_key=True)), ("size", IntegerField())]
        ),
        migrations.AlterField("Shelf", "size", IntegerField(null=True)),
        migrations.AddField("Book", "stock", IntegerField(null=True)),
        migrations.AlterField("Book", "title", char(30)),
        migrations.RemoveField("Book", "isbn"),
    )

    assert read_planned_sql() == [
        "ALTER TABLE `shop_shelf` MODIFY `size` integer NULL, ALGORITHM=COPY",
        "ALTER TABLE `shop_book` ADD COLUMN `stock` integer NULL, ALGORITHM=INSTANT",
        "ALTER TABLE `shop_book` MODIFY `title` varchar(30) NOT NULL",
        "ALTER TABLE `shop_book` DROP COLUMN `isbn`, ALGORITHM=COPY",
    ]


def test_plan_shows_the_algorithm_without_the_privileges_to_try_it(
    books: Books,
) -> None:
    books.deploy(pages=IntegerField(), isbn=char(null=True, db_index=True))
    books.add(
        migrations.AlterField("Book", "pages", IntegerField(null=True)),
        migrations.AddField("Book", "stock", IntegerField(null=True)),
        migrations.RemoveField("Book", "isbn"),
    )

    with as_user(books, "SELECT"):
        planned = read_planned_sql()

    assert [sql.rpartition("=")[2] for sql in planned] == ["COPY", "INSTANT", "COPY"]


def test_large_table_is_only_copied_on_request(books: Books, settings: Any) -> None:
    deploy_full_table(books)
    refuse_copies(books, settings)
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))
    books.add(migrations.AlterField("Book", "pages", IntegerField(null=True)))

    assert UPGRADE in refusal()

    with watching_rewrites() as rewrites:
        migrate("--pre-deploy", "--allow-long-locks")

    assert rewrites == ["copy"]
    books.assert_same_as_django()


def test_large_table_gets_an_optional_foreign_key_online(
    books: Books, settings: Any
) -> None:
    deploy_full_table(books)
    refuse_copies(books, settings)
    books.add(migrations.AddField("Book", "sequel", refer("shop.Book", null=True)))

    with watching_rewrites() as rewrites:
        roll_out()

    assert rewrites == []
    books.assert_same_as_django()


def test_advice_that_needs_a_rebuild_starts_with_the_upgrade(
    books: Books, settings: Any
) -> None:
    """The usual way to avoid this copy is to add the field, then disallow NULL."""
    deploy_full_table(books)
    refuse_copies(books, settings)
    books.add(migrations.AddField("Book", "tags", JSONField(default=dict)))

    error = refusal()

    assert f"{UPGRADE} On this version, the following copies the table too." in error


def test_table_that_runs_out_of_instant_changes_is_refused_up_front(
    books: Books, settings: Any
) -> None:
    """MySQL 8.4 adds or drops columns instantly 64 times, and then has to rebuild."""
    if connection.mysql_version >= (9, 1):  # type: ignore[attr-defined]
        pytest.skip("Its limit is 255.")
    deploy_full_table(books)
    for number in range(63):
        execute(f"ALTER TABLE shop_book ADD c{number} int, ALGORITHM=INSTANT")
    refuse_copies(books, settings)
    books.add(migrations.AddField("Book", "stock", IntegerField(null=True)))
    books.add(migrations.AddField("Book", "sales", IntegerField(null=True)))

    error = refusal()

    assert "shop.0003_step" in error
    assert "shop.0002_step" not in error

    with watching_rewrites() as rewrites:
        migrate("--allow-long-locks")

    assert rewrites == ["copy"]


def test_copy_keeps_zero_dates_orphans_and_a_key_of_zero(books: Books) -> None:
    books.deploy(
        pages=IntegerField(),
        published=DateField(),
        sequel=refer("shop.Book", null=True),
    )
    with other_session() as client:
        client("SET sql_mode = 'NO_AUTO_VALUE_ON_ZERO', foreign_key_checks = 0")
        client("INSERT INTO shop_book VALUES (0, 'Emma', 474, '0000-00-00', 7)")
    books.add(migrations.AlterField("Book", "pages", IntegerField(null=True)))
    session = query("SELECT @@sql_mode, @@foreign_key_checks")

    roll_out()

    rows = query("SELECT id, CAST(published AS char), sequel_id FROM shop_book")
    assert rows == [(0, "0000-00-00", 7)]
    assert query("SELECT @@sql_mode, @@foreign_key_checks") == session


def test_copy_does_not_invent_zero_dates(books: Books) -> None:
    deploy_full_table(books)
    books.add(migrations.AddField("Book", "published", DateField()))

    assert "Incorrect date value" in run("migrate", status=1)
    assert "published" not in books.column_names()


def test_resumed_statement_is_protected(books: Books) -> None:
    deploy_full_table(books, sequel=refer("shop.Book", db_default=1))
    books.add(migrations.AlterField("Book", "sequel", refer("shop.Book", null=True)))
    with before_statement("ALTER.* MODIFY", cancel):
        run("migrate", status=1)

    with watching_rewrites() as rewrites:
        migrate()

    assert set(rewrites) == {"copy"}
    books.assert_same_as_django()


def test_new_database_is_protected_once_a_table_has_rows(books: Books) -> None:
    fields = [
        ("id", BigAutoField(primary_key=True)),
        ("title", char()),
        ("pages", IntegerField()),
    ]
    books.add(migrations.CreateModel("Book", fields))
    books.add(migrations.AlterField("Book", "title", char(null=True)))
    books.add(migrations.RunSQL(INSERT_BOOKS))
    books.add(migrations.RunSQL("ALTER TABLE shop_book FORCE, ALGORITHM=INPLACE"))

    with watching_rewrites() as rewrites:
        migrate("--pre-deploy")

    assert rewrites == ["in place", "copy"]


@pytest.mark.parametrize(
    "operation",
    [
        migrations.AlterField("Book", "pages", IntegerField(unique=True)),
        migrations.RunSQL("ALTER TABLE shop_book ADD CONSTRAINT PRIMARY KEY (id)"),
    ],
    ids=["unique", "primary"],
)
def test_index_that_becomes_the_primary_key_is_protected(
    books: Books, operation: Any
) -> None:
    deploy_full_table(books)
    execute("ALTER TABLE shop_book MODIFY id bigint NOT NULL, DROP PRIMARY KEY")
    books.add(operation)

    with watching_rewrites() as rewrites:
        migrate()

    assert rewrites == ["copy"]


@pytest.mark.parametrize(
    ("keys", "sql", "expected"),
    [
        ("PRIMARY KEY (id)", "DROP INDEX `PRIMARY`, ADD UNIQUE (pages)", ["copy"]),
        ("PRIMARY KEY (id)", "DROP CONSTRAINT `primary`, ADD UNIQUE (pages)", ["copy"]),
        ("PRIMARY KEY (id), ADD UNIQUE (pages)", "DROP KEY `PRIMARY`", ["copy"]),
        ("PRIMARY KEY (id), ADD UNIQUE a (id)", "DROP INDEX a", []),
        ("UNIQUE b (id)", "DROP INDEX b, ADD UNIQUE (pages)", ["copy"]),
        ("UNIQUE b (id), ADD UNIQUE a (pages)", "DROP INDEX b", ["copy"]),
        ("UNIQUE b (id), ADD UNIQUE a (pages)", "DROP INDEX a, ADD UNIQUE (title)", []),
    ],
)
def test_dropping_the_index_that_holds_the_rows_copies_the_table(
    books: Books, keys: str, sql: str, expected: list[str]
) -> None:
    """That's the primary key or, failing that, the first unique index."""
    deploy_full_table(books)
    execute("ALTER TABLE shop_book MODIFY id bigint NOT NULL, DROP PRIMARY KEY")
    execute(f"ALTER TABLE shop_book ADD {keys}")
    schema = connection.settings_dict["NAME"]
    books.add(migrations.RunSQL(f"ALTER TABLE `{schema}`.shop_book {sql}"))

    with watching_rewrites() as rewrites:
        migrate()

    assert rewrites == expected
    assert sorted(column("pages")) == list(range(1, ROW_COUNT + 1))


def test_plan_only_tries_drop_index_on_a_copy(books: Books) -> None:
    deploy_full_table(books)
    execute("ALTER TABLE shop_book MODIFY id bigint NOT NULL, DROP PRIMARY KEY")
    execute("ALTER TABLE shop_book ADD UNIQUE a (id), ADD UNIQUE b (pages)")
    books.add(migrations.RunSQL("DROP INDEX a ON shop_book"))

    assert "rewrites the table" in migrate("--plan", "-v2")
    assert query("SHOW INDEX FROM shop_book WHERE key_name = 'a'")

    with watching_rewrites() as rewrites:
        migrate()

    assert rewrites == ["copy"]


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("/*!50100 ALTER TABLE shop_book FORCE */", ["copy"]),
        ("/*! OPTIMIZE TABLE shop_book */; DO 1", ["copy"]),
        ("ALTER TABLE shop_book FORCE /*!99999 , ALGORITHM=COPY */", ["copy"]),
        ("ALTER TABLE shop_book FORCE /*M! , ALGORITHM=COPY */", ["copy"]),
        ("ALTER TABLE shop_book ADD INDEX (pages) /*!80000 , FORCE */", ["copy"]),
        ("ALTER TABLE shop_book ADD INDEX (pages) /*!99999 , FORCE */", []),
        ("ALTER TABLE shop_book COMMENT '/*! , FORCE */'", []),
        ("/*!40000 ALTER TABLE shop_book DISABLE KEYS */", []),
    ],
)
def test_versioned_comment_is_read_as_the_server_reads_it(
    books: Books, sql: str, expected: list[str]
) -> None:
    """The SQL is in a list, since Django may strip the comments from a string."""
    deploy_full_table(books)
    books.add(migrations.RunSQL([sql]))

    with watching_rewrites() as rewrites:
        migrate()

    assert rewrites == expected


@pytest.mark.parametrize(
    "sql",
    [
        "/*!50100 ALTER TABLE shop_book FORCE */",
        "ALTER TABLE shop_book DROP INDEX `PRIMARY`, ADD UNIQUE (id)",
    ],
)
def test_less_obvious_rebuild_of_a_large_table_is_refused_up_front(
    books: Books, settings: Any, sql: str
) -> None:
    deploy_full_table(books)
    refuse_copies(books, settings)
    books.add(migrations.RunSQL([sql]))

    error = run("migrate", status=1)

    assert UPGRADE in error
    assert "Nothing was applied." in error


@pytest.mark.parametrize(
    "operation",
    [
        migrations.RunSQL("ALTER TABLE shop_book MODIFY pages int NULL"),
        migrations.RunSQL(["ALTER TABLE shop_book FORCE -- Reclaim the space.\n;"]),
        migrations.RunSQL(
            [
                (
                    "DO %s; ALTER TABLE shop_book FORCE; DO 2",
                    [1],
                )
            ]
        ),
        migrations.RunSQL(
            "LOCK TABLES shop_book WRITE; "
            "ALTER TABLE shop_book MODIFY pages int NULL; UNLOCK TABLES"
        ),
        migrations.RunPython(allow_null_through_cursor),
    ],
    ids=["statement", "comment", "script", "locked", "cursor"],
)
def test_own_sql_copies_the_table(books: Books, operation: Any) -> None:
    deploy_full_table(books)
    books.add(operation, stage=Stage.PRE_DEPLOY)

    with watching_rewrites() as rewrites:
        migrate("--pre-deploy")

    assert rewrites == ["copy"]


def test_sql_that_the_plan_cannot_see_does_not_copy_a_large_table(
    books: Books, settings: Any
) -> None:
    deploy_full_table(books)
    refuse_copies(books, settings)
    books.add(migrations.RunPython(allow_null_through_cursor))

    with watching_rewrites() as rewrites:
        error = run("migrate", status=1)
        assert "Upgrade the server" in error
        assert rewrites == []
        migrate("--allow-long-locks")

    assert rewrites == ["copy"]


@pytest.mark.parametrize(
    "sql",
    [
        "ALTER TABLE shop_book ADD c int, ALGORITHM=INPLACE, LOCK=NONE",
        "ALTER TABLE shop_book LOCK = NONE, MODIFY pages int NULL",
        "OPTIMIZE TABLE shop_book",
        "/*!80000 ALTER TABLE shop_book FORCE, ALGORITHM=INPLACE */",
    ],
)
def test_sql_that_insists_on_a_rebuild_is_refused_or_overruled(
    books: Books, sql: str
) -> None:
    """Only ``--pre-deploy`` refuses, so that a rollback can't be blocked."""
    deploy_full_table(books)
    books.add(migrations.RunSQL([sql]), stage=Stage.PRE_DEPLOY)

    error = refusal()

    assert find_codes(error, "error") == ["unsafe-rebuild"]
    assert UPGRADE in error
    run("check", "--tag=syzygy")

    with watching_rewrites() as rewrites:
        migrate()

    assert "in place" not in rewrites
    assert applied() == ["0001", "0002"]


def test_overruled_sql_counts_as_a_long_lock(books: Books, settings: Any) -> None:
    deploy_full_table(books)
    refuse_copies(books, settings)
    sql = "ALTER TABLE shop_book MODIFY pages int NULL"
    books.add(migrations.RunSQL(f"{sql}, ALGORITHM=INPLACE, LOCK=NONE"))

    error = run("migrate", status=1)

    assert UPGRADE in error
    assert "Nothing was applied." in error
    assert read_planned_sql() == [f"{sql}, ALGORITHM=COPY"]


def test_sql_that_cannot_take_a_clause_is_refused_up_front(
    books: Books, settings: Any
) -> None:
    deploy_full_table(books)
    refuse_copies(books, settings)
    books.add(migrations.RunSQL("ALTER TABLE shop_book ADD COLUMN engine varchar(9)"))

    assert "Nothing was applied." in run("migrate", status=1)


def test_ignore_comment_lets_sql_rebuild_in_place(books: Books, settings: Any) -> None:
    deploy_full_table(books)
    refuse_copies(books, settings)
    sql = "ALTER TABLE shop_book MODIFY pages int NULL, ALGORITHM=INPLACE, LOCK=NONE"
    books.add(migrations.RunSQL(sql), stage=Stage.PRE_DEPLOY, ignore="unsafe-rebuild")

    assert read_planned_sql("--pre-deploy") == [sql]

    with watching_rewrites() as rewrites:
        migrate("--pre-deploy")

    assert rewrites == ["in place"]


def test_online_sql_that_does_not_rebuild_runs_as_written(
    books: Books, settings: Any
) -> None:
    deploy_full_table(books)
    refuse_copies(books, settings)
    statements: list[Any] = [
        "ALTER TABLE shop_book ADD INDEX (pages), ALGORITHM=INPLACE, LOCK=NONE",
        "ALTER TABLE shop_book MODIFY title varchar(30) NOT NULL, LOCK=NONE",
        "ALTER TABLE shop_book ADD stock int, LOCK=NONE",
        "ALTER TABLE shop_book MODIFY isbn varchar(30), ALGORITHM=INPLACE, LOCK=NONE",
    ]
    books.add(migrations.AddField("Book", "isbn", char(null=True)))
    books.add(migrations.RunSQL(statements), stage=Stage.PRE_DEPLOY)

    with watching_rewrites() as rewrites:
        migrate("--pre-deploy")

    assert rewrites == []


def test_examples_in_the_manual(books: Books) -> None:
    books.deploy()
    execute("CREATE TABLE shop_product (id int PRIMARY KEY)")
    examples = {}
    for kind, [block] in read_examples("unsafe-rebuild").items():
        namespace: dict[str, Any] = {"migrations": migrations}
        exec(dedent(block), namespace)
        examples[kind] = namespace["operations"]
    books.add(*examples["bad"], stage=Stage.PRE_DEPLOY)

    assert find_codes(refusal(), "error") == ["unsafe-rebuild"]

    books.correct(*examples["good"], stage=Stage.PRE_DEPLOY)
    migrate("--pre-deploy")

    assert query("SELECT rating FROM shop_product") == []
