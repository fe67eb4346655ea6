"""Reading SQL to find its schema changes, locks and transaction control."""

import pytest

from syzygy.analysis.sql import text
from syzygy.analysis.sql.actions import find_altered_defaults, find_ddl_actions
from syzygy.analysis.sql.locks import Blocks, get_locking, locks_table
from syzygy.analysis.sql.text import SQL, find_table, parse
from syzygy.analysis.sql.transactions import TransactionControl, get_control


def describe_ddl_actions(sql: SQL) -> list[str]:
    """Return the kind and table of each schema change, as in "drop_table a"."""
    return [f"{kind} {table}" for kind, table, _ in find_ddl_actions(sql)]


@pytest.mark.parametrize(
    ("sql", "kinds_and_tables"),
    [
        ("DROP TABLE IF EXISTS a, public.b CASCADE", ["drop_table a", "drop_table b"]),
        ("ALTER TABLE a RENAME TO c", ["rename_table a"]),
        ("RENAME TABLE a TO b", ["rename_table a"]),
        ('alter table "public"."A" rename b to c', ["rename_column A"]),
        (
            "ALTER TABLE a DROP COLUMN b, DROP CONSTRAINT x, DROP PRIMARY KEY",
            ["drop_column a"],
        ),
        ("ALTER TABLE a CHANGE b c int, CHANGE `b` `b` text", ["rename_column a"]),
        ("ALTER TABLE a RENAME CONSTRAINT x TO y", []),
        ("ALTER TABLE ONLY (a) DROP b", ["drop_column a"]),
        ('ALTER TABLE IF EXISTS ONLY( s."A" )DROP b', ["drop_column A"]),
        (
            "ALTER TABLE a ALTER b SET NOT NULL, ALTER COLUMN c DROP DEFAULT",
            [
                "set_not_null a",
                "drop_default a",
            ],
        ),
        ("ALTER TABLE a ALTER b TYPE numeric(8, 2) USING b::numeric, MODIFY c int", []),
        ("ALTER TABLE a ADD b int, ADD COLUMN key int NOT NULL DEFAULT 3", []),
        ("ALTER TABLE a ADD b numeric(8, 2) NOT NULL", ["add_not_null_column a"]),
        ("ALTER TABLE a ADD CONSTRAINT x CHECK (f(b, c) > 0)", ["add_constraint a"]),
        (
            "ALTER TABLE a ADD CONSTRAINT FOREIGN KEY (b) REFERENCES c (d)",
            ["add_constraint a"],
        ),
        (
            "ALTER TABLE a ADD CONSTRAINT x CHECK (b > 0) NOT VALID",
            ["add_constraint a"],
        ),
        ("ALTER TABLE a ADD CONSTRAINT x UNIQUE USING INDEX y", ["add_unique a"]),
        ("ALTER TABLE a ADD UNIQUE (b), ADD INDEX i (c)", ["add_unique a"]),
        ("CREATE INDEX ON ONLY a USING gin (b)", []),
        ("CREATE UNIQUE INDEX CONCURRENTLY i ON a (lower(b))", ["add_unique a"]),
        # Tables that the script creates are ignored, and so is SQL that doesn't run.
        (
            "CREATE TABLE n (b int); DROP TABLE a; ALTER TABLE n RENAME TO a",
            ["drop_table a"],
        ),
        (
            "-- don't\nDROP TABLE a; SELECT 'it''s; DROP TABLE b;' /* DROP TABLE c */",
            ["drop_table a"],
        ),
        (
            "CREATE FUNCTION f() RETURNS trigger "
            "AS $$ BEGIN DROP TABLE a; END $$ LANGUAGE plpgsql",
            [],
        ),
        (
            "DO $do$ BEGIN IF x THEN ALTER TABLE a DROP b; END IF; END $do$",
            ["drop_column a"],
        ),
        ("DO 'BEGIN DROP TABLE a; END'", ["drop_table a"]),
        (
            'ALTER TABLE "a-b" DROP "c; d", ADD "default" int NOT NULL',
            [
                "drop_column a-b",
                "add_not_null_column a-b",
            ],
        ),
        # Creating a routine or a trigger doesn't run its body.
        (
            "CREATE DEFINER = 'a'@'%' PROCEDURE p() "
            "BEGIN SELECT CASE b WHEN 1 THEN 2 END; "
            "IF b THEN DROP TABLE a; END IF; DROP TABLE b; BEGIN DROP TABLE c; END; "
            "CASE b WHEN 1 THEN DROP TABLE d; END CASE; DROP TABLE e; END; "
            "DROP TABLE f",
            ["drop_table f"],
        ),
        ("CREATE PROCEDURE p() SELECT 1; DROP TABLE a", ["drop_table a"]),
        (
            "CREATE PROCEDURE p() BEGIN SELECT begin; END; DROP TABLE a",
            ["drop_table a"],
        ),
        (
            "CREATE EVENT e ON SCHEDULE AT 1 DO BEGIN DO 1; DROP TABLE a; END",
            ["drop_table a"],
        ),
        ("UPDATE a SET begin = 1; DROP TABLE a", ["drop_table a"]),
        ("UPDATE a SET b = 1", []),
        ("", []),
    ],
)
def test_schema_changes_are_recognized_in_sql(
    sql: str, kinds_and_tables: list[str]
) -> None:
    """Only changes that could break a running release are listed."""
    assert describe_ddl_actions(sql) == kinds_and_tables


def test_each_statement_of_a_list_is_read() -> None:
    sql = [("ALTER TABLE a DROP b", None), "DROP TABLE c"]
    assert describe_ddl_actions(sql) == ["drop_column a", "drop_table c"]


@pytest.mark.parametrize(
    ("sql", "is_locking"),
    [
        ("ALTER TABLE a ADD b int", True),
        ("-- why\nALTER TABLE a ADD b int", True),
        ("UPDATE a SET b = 1; ALTER TABLE a ALTER b SET NOT NULL", True),
        ("CREATE TABLE a (b int REFERENCES c)", True),
        ("LOCK TABLE a", True),
        ("CREATE UNKNOWN a", True),
        ("TRUNCATE subscription", True),
        ("DROP SUBSCRIPTION a", False),
        ("CREATE INDEX\n CONCURRENTLY i ON a (b)", False),
        ("ALTER TABLE a DETACH PARTITION a_2025 CONCURRENTLY", False),
        ("ALTER TABLE a VALIDATE CONSTRAINT c", False),
        # Syzygy takes this lock to find out why a statement is waiting, so it must not
        # be retried like other locking statements.
        ("LOCK TABLE a IN SHARE UPDATE EXCLUSIVE MODE", False),
        ("INSERT INTO a VALUES ('ALTER TABLE a')", False),
        ("(SELECT 1) UNION (SELECT 2)", False),
        (
            "DO $$ DECLARE n int; BEGIN n := 1; UPDATE a SET b = n; END $$ "
            "LANGUAGE plpgsql",
            False,
        ),
        ("DO $$ BEGIN UPDATE a SET b = 1; ALTER TABLE a DROP c; END $$", True),
        (
            "ALTER TABLE a ADD CONSTRAINT c CHECK (b) NOT VALID, VALIDATE CONSTRAINT c",
            True,
        ),
        ("ALTER TABLE a ADD concurrently int", True),
        ("DO $$ BEGIN PERFORM 1; END $$; REFRESH MATERIALIZED VIEW a", True),
        ("DO $$ BEGIN EXECUTE b; END $$", True),
        ("OPTIMIZE TABLE a", True),
        ("SET STATEMENT sql_mode = '' FOR ALTER TABLE a ADD b int", True),
        ("VACUUM (ANALYZE, FULL) a", True),
        ("VACUUM a", False),
        ("REINDEX (VERBOSE) TABLE CONCURRENTLY a", False),
        ("", False),
        (
            ["UPDATE a SET b = 1", ("DO $$ BEGIN UPDATE a SET b = %s; END $$", [2])],
            False,
        ),
        (["UPDATE a SET b = 1", "ALTER TABLE a ADD c int"], True),
    ],
)
def test_statements_that_lock_a_table_are_recognized(
    sql: SQL, is_locking: bool
) -> None:
    assert locks_table(sql) is is_locking


@pytest.mark.parametrize(
    "sql",
    [
        "CREATE INDEX i ON a (b)",
        "REINDEX TABLE a",
        "VACUUM FULL a",
        "CLUSTER a",
        "REFRESH MATERIALIZED VIEW a",
        "ALTER INDEX i SET TABLESPACE b",
        "ALTER TABLE a ADD FOREIGN KEY (b) REFERENCES c",
        "ALTER TABLE a ADD UNIQUE (b)",
        "ALTER TABLE a ADD UNIQUE (b) USING INDEX TABLESPACE c",
        "ALTER TABLE a ADD CHECK (b AND NOT valid)",
        "ALTER TABLE a ADD EXCLUDE (b WITH =)",
        "ALTER TABLE a ADD PRIMARY KEY (b)",
        "ALTER TABLE a ADD b int DEFAULT 1 REFERENCES c",
        "ALTER TABLE a ALTER b SET NOT NULL",
        "ALTER TABLE a ADD CONSTRAINT c NOT NULL b",
        "ALTER TABLE a SET TABLESPACE b",
        "ALTER TABLE a SET LOGGED",
        "ALTER TABLE a SET UNLOGGED",
        "ALTER TABLE a SET ACCESS METHOD b",
        "ALTER TABLE a ALTER b TYPE bigint",
        "ALTER TABLE a ALTER b SET EXPRESSION AS (c)",
        "ALTER TABLE a ADD b float DEFAULT random()",
        "ALTER TABLE a ADD b int GENERATED ALWAYS AS (c) STORED",
        "ALTER TABLE a ADD b bigserial",
        "ALTER TABLE a ADD b int GENERATED ALWAYS AS IDENTITY",
    ],
)
def test_statement_that_may_read_a_locked_table_is_recognized(sql: str) -> None:
    """Each of these blocks writes while it scans or rewrites the table."""
    locking = get_locking(sql, "postgresql")
    assert locking.lock.blocks >= Blocks.WRITES
    assert locking.work or locking.may_rewrite


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT f()",
        "CALL f()",
        "INSERT INTO a SELECT * FROM b",
        "CREATE TABLE a AS SELECT * FROM b",
        "CREATE MATERIALIZED VIEW a AS SELECT * FROM b",
    ],
)
def test_query_that_prolongs_earlier_locks_is_recognized(sql: str) -> None:
    assert get_locking(sql, "postgresql").runs_query


@pytest.mark.parametrize(
    ("vendor", "sql"),
    [
        ("postgresql", "START TRANSACTION"),
        ("postgresql", "BEGIN; COMMIT AND CHAIN"),
        ("postgresql", "BEGIN; SAVEPOINT a; ROLLBACK TO a"),
        ("mysql", "XA START 'a'"),
        ("mysql", "BEGIN; COMMIT AND CHAIN"),
        ("mysql", "FLUSH TABLES a WITH READ LOCK"),
    ],
)
def test_sql_that_leaves_a_transaction_or_a_lock_open(vendor: str, sql: str) -> None:
    assert get_control(sql, vendor).leaves_open


@pytest.mark.parametrize("vendor", ["postgresql", "mysql", "sqlite"])
@pytest.mark.parametrize(
    "command", ["SAVEPOINT", "RELEASE SAVEPOINT", "ROLLBACK TO SAVEPOINT"]
)
def test_savepoints_are_not_parsed(
    command: str, vendor: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each ``get_or_create()`` in a loop has a new name for its savepoint."""
    sql = f'{command} "s1400_x1"'
    monkeypatch.delattr(text, "_tokenize")

    assert not locks_table(sql, vendor)
    assert get_control(sql, vendor, in_transaction=True) == TransactionControl()


def test_script_that_starts_with_a_savepoint_is_parsed() -> None:
    assert locks_table("SAVEPOINT a; ALTER TABLE a ADD b int")
    assert get_control("RELEASE SAVEPOINT a; COMMIT", "postgresql").ends_transaction


@pytest.mark.parametrize(
    "sql", ["CALL f()", "UPDATE a SET b = 1; END; BEGIN; DROP TABLE c; END"]
)
def test_sql_that_may_commit_before_it_fails(sql: str) -> None:
    assert get_control(sql, "postgresql").commits_midway


@pytest.mark.parametrize(
    ("vendor", "first"),
    [
        ("postgresql", r"SELECT 'C:\', 1 # 2, ARRAY [']']"),
        ("postgresql", r"SELECT E'it\'s; \\', $a$ $$;' $a$, a$b$"),
        ("postgresql", "SELECT 1 /* a /* b */ it's; */ +-- it's;\n 1"),
        ("mysql", r"""SELECT 'it\'s; \\', "\";", `it's`"""),
        ("mysql", "SELECT 1--1 #it's;\n -- it's;\n"),
        ("mysql", "/*!80000 DROP TABLE b */"),
        ("sqlite", r"SELECT '\', [it's;] /* /* */"),
    ],
)
def test_strings_and_comments_end_where_the_server_ends_them(
    vendor: str, first: str
) -> None:
    """The first statement has tricky quotes or comments, but the script is still split
    at the right semicolon.

    A mistake would make the second statement start too early or get swallowed by the
    first.
    """
    _, second = parse(f"{first}; SELECT 'a;  b'", vendor)
    assert second.sql == "SELECT 'a;  b'"


def test_script_may_be_larger_than_the_limits_of_sqlparse() -> None:
    rows = ", ".join(["(1, 'a')"] * 10_000)
    nested = "(" * 500 + "1" + ")" * 500
    sql = f"INSERT INTO a VALUES {rows}; SELECT {nested}; DROP TABLE a"
    assert describe_ddl_actions(sql) == ["drop_table a"]


@pytest.mark.parametrize(
    ("sql", "table"),
    [
        ('/* ON b */ CREATE INDEX "i ON b" ON ONLY s."A" (c)', 's."A"'),
        ("CREATE TRIGGER t BEFORE INSERT OR UPDATE OF c ON `a` FOR EACH ROW", "`a`"),
        ("VACUUM (FULL) a", "a"),
        ("SELECT 'ALTER TABLE a'", ""),
    ],
)
def test_table_of_a_statement_is_found(sql: str, table: str) -> None:
    assert find_table(sql) == table


def test_default_is_altered_by_dynamic_sql_but_not_by_a_comment() -> None:
    """The result lists each table and column whose default changes."""
    sql = """
        -- ALTER TABLE a ALTER b SET DEFAULT 1;
        ALTER TABLE a ALTER c SET DEFAULT ';', ALTER COLUMN "d" DROP DEFAULT;
        DO $$ BEGIN EXECUTE format('ALTER TABLE a ALTER e SET DEFAULT %L', 1); END $$
    """
    assert list(find_altered_defaults(sql)) == [("a", "c"), ("a", "d"), ("a", "e")]
