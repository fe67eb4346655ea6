"""A login that may only write rows can't use the journal to change the schema."""

import json
from collections.abc import Mapping
from datetime import UTC, datetime
from itertools import product
from typing import Any

import pytest
from django.core.management import CommandError
from django.db import connection, migrations, models
from django.db.migrations.recorder import MigrationRecorder
from django.utils import timezone

from syzygy import Stage
from syzygy.database.journal.records import EntryKind
from syzygy.database.journal.releases import get_fingerprint
from syzygy.database.journal.tables import Journal
from syzygy.database.journal.validation import (
    find_invalid_in_deployment,
    find_invalid_in_entry,
)
from syzygy.migrate.transitional.translation import build_type
from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.commands import migrate, read_status, roll_out, run
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.interference import leave_prebuilt_objects
from tests.support.marks import only_postgresql, only_servers
from tests.support.planned import recording_ddl
from tests.support.schema import schema
from tests.support.sql import applied, column, execute, query, run_advised_sql

FIRST_MIGRATION, SECOND_MIGRATION = ("shop", "0001_step"), ("shop", "0002_step")


CREATE_AUDIT_TRIGGER = {
    "postgresql": """
        CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
        AS $$BEGIN RETURN NEW; END$$;
        CREATE TRIGGER audit BEFORE UPDATE ON shop_book
        FOR EACH ROW EXECUTE FUNCTION audit()
    """,
    "mysql": "CREATE TRIGGER audit BEFORE UPDATE ON shop_book FOR EACH ROW SET @a = 1",
    "sqlite": "CREATE TRIGGER audit BEFORE UPDATE ON shop_book BEGIN SELECT 1; END",
}[VENDOR]
FIND_TRIGGERS = {
    "postgresql": "SELECT tgname FROM pg_trigger WHERE NOT tgisinternal",
    "mysql": "SELECT trigger_name FROM information_schema.triggers "
    "WHERE trigger_schema = database()",
    "sqlite": "SELECT name FROM sqlite_master WHERE type = 'trigger'",
}[VENDOR]
# The definition that Syzygy could have written for each kind that has one.
VALID_DEFINITIONS: dict[EntryKind, dict[str, Any]] = {
    EntryKind.TEMPORARY_DEFAULT: {"purpose": "new", "is_null": True},
    EntryKind.WIDENED_COLUMN: {"type": "BigIntegerField", "max_length": None},
    EntryKind.SYNC_TRIGGER: {"unfilled": []},
    EntryKind.PREBUILT_INDEX: {"name": "x"},
    EntryKind.PREBUILT_CONSTRAINT: {"name": "x"},
    EntryKind.SHADOW_COLUMN: {"name": "x"},
}
# The fields of the model, and the objects that an administrator has added.
OBJECT_NAMES = [
    "id",
    "title",
    "isbn",
    "sequel_id",
    "next_isbn",
    "related",
    "title, isbn",
    "by_hand",
    "by_hand_index",
    "by_hand_key",
    "audit",
    "positive",
    "",
]


@pytest.fixture
def books_with_manual_objects(books: Books) -> Books:
    """Provide a database with a journal, and with objects that no model has."""
    positive = models.CheckConstraint(condition=models.Q(isbn__gt=0), name="positive")
    books.deploy(
        options={"constraints": [positive], "unique_together": {("title", "isbn")}},
        isbn=models.IntegerField(unique=True, db_index=True),
        sequel=models.ForeignKey(
            "shop.Book", models.CASCADE, null=True, db_column="sequel"
        ),
    )
    books.insert(title="a", isbn=1, sequel=None)
    next_isbn = models.GeneratedField(
        expression=models.F("isbn") + 1,
        output_field=models.IntegerField(),
        db_persist=True,
    )
    books.add(
        migrations.AlterField(
            "Book", "sequel", models.ForeignKey("shop.Book", models.CASCADE, null=True)
        ),
        migrations.AddField("Book", "next_isbn", next_isbn),
        migrations.AddField("Book", "related", models.ManyToManyField("shop.Book")),
    )
    migrate()
    execute("ALTER TABLE shop_book ADD COLUMN by_hand integer")
    execute("CREATE INDEX by_hand_index ON shop_book (isbn)")
    execute(CREATE_AUDIT_TRIGGER)
    if VENDOR != "sqlite":
        execute(
            "ALTER TABLE shop_book ADD CONSTRAINT by_hand_key "
            "FOREIGN KEY (sequel_id) REFERENCES shop_book (id) ON DELETE CASCADE"
        )
    return books


def forge_entry(kind: EntryKind, name: str, **columns: Any) -> None:
    """Insert a journal entry for ``shop_book``, owned by an applied migration.

    ``name`` is the column or object that it's about, and ``columns`` override the row's
    other values.
    """
    row = {
        "app": "shop",
        "migration": "0001_step",
        "kind": kind.value,
        "table_name": "shop_book",
        "column_name": name,
        "definition": VALID_DEFINITIONS.get(kind, {}),
        "status": "done",
        "since": "2026-01-01 00:00:00",
        "version": 1,
        **columns,
    }
    row["definition"] = json.dumps(row["definition"])
    placeholders = ", ".join(["%s"] * len(row))
    sql = f"INSERT INTO syzygy_temporary_change ({', '.join(row)}) "
    with connection.cursor() as cursor:
        cursor.execute(f"{sql} VALUES ({placeholders})", list(row.values()))


def read_schema_and_triggers() -> tuple[list[str], list[Any]]:
    return schema(), query(FIND_TRIGGERS)


def migrate_as_advised(*arguments: str) -> None:
    """Run ``migrate`` until it succeeds, running the SQL that each error suggests."""
    while True:
        try:
            migrate(*arguments)
        except CommandError as error:
            run_advised_sql(str(error))
        else:
            return


def assert_commands_refuse_until_row_is_deleted() -> None:
    """Check that every command names a malformed row, and that its advice works."""
    before = read_schema_and_triggers()
    rollback = ["--rollback-to", get_fingerprint([FIRST_MIGRATION])]
    for arguments in (["--pre-deploy"], ["--plan"], rollback, ["--fake"], []):
        with refused_with("malformed-journal") as error:
            migrate(*arguments)
    with refused_with("malformed-journal"):
        run("backfill")
    assert read_status()["warnings"] == [str(error.value)]
    assert "Next: Repair the journal" in migrate("--status")
    run_advised_sql(str(error.value))
    migrate()
    assert read_schema_and_triggers() == before


@pytest.mark.parametrize("kind", EntryKind, ids=lambda kind: kind.name.lower())
def test_forged_entry_drops_nothing(
    books_with_manual_objects: Books, kind: EntryKind
) -> None:
    """For each column, index, constraint and trigger of Book, including some made by
    hand, insert a journal row that claims it as Syzygy's temporary change.

    ``migrate_as_advised()`` runs ``migrate``, and any SQL that its errors suggest,
    until it succeeds. Every object and the one book, titled "a", must survive.
    """
    before = read_schema_and_triggers()

    for status, arguments in product(["done", "intended"], [["--pre-deploy"], []]):
        for name in OBJECT_NAMES:
            forge_entry(kind, name, status=status)
        migrate_as_advised(*arguments)
        execute("DELETE FROM syzygy_temporary_change")

    assert read_schema_and_triggers() == before
    assert column("title") == ["a"]


@pytest.mark.parametrize(
    ("kind", "name", "reason"),
    [
        (EntryKind.DROPPED_CONSTRAINT, "positive", "the constraint exists"),
        (
            EntryKind.DROPPED_FOREIGN_KEY,
            "related",
            "the join table has both foreign keys",
        ),
        (EntryKind.DROPPED_FOREIGN_KEY, "sequel_id", "the column has a foreign key"),
        (EntryKind.DROPPED_NOT_NULL, "isbn", "the column is NOT NULL"),
        (EntryKind.DROPPED_UNIQUE, "isbn", "the column is unique"),
    ],
)
def test_entry_that_the_catalog_contradicts_is_refused(
    books_with_manual_objects: Books, kind: EntryKind, name: str, reason: str
) -> None:
    """The entry claims that a constraint was dropped, but the table still has it.

    Book has a check named "positive", a many-to-many field "related", a foreign key
    "sequel" and a required, unique "isbn". ``forge_entry()`` inserts the journal row.
    """
    forge_entry(kind, name)
    books_with_manual_objects.add(
        migrations.AddField("Book", "size", models.IntegerField(null=True))
    )
    before = schema()

    with refused_with("journal-mismatch") as error:
        migrate("--pre-deploy")

    assert reason in str(error.value)
    assert schema() == before


def test_entry_for_a_missing_column_is_refused(
    books_with_manual_objects: Books,
) -> None:
    """A forged journal row claims that Syzygy made "title" nullable, but the column has
    been renamed by hand. The pending migration must not be applied.
    """
    execute("ALTER TABLE shop_book RENAME COLUMN title TO name")
    forge_entry(EntryKind.DROPPED_NOT_NULL, "title")
    books_with_manual_objects.add(
        migrations.AddField("Book", "size", models.IntegerField(null=True))
    )
    before = schema()

    with refused_with("journal-mismatch") as error:
        migrate("--pre-deploy")

    assert "the column doesn't exist" in str(error.value)
    assert schema() == before


def test_change_that_was_only_intended_is_still_made(
    books_with_manual_objects: Books,
) -> None:
    """An "intended" entry doesn't prove that NOT NULL has been dropped yet.

    Book's title starts out required, and the forged journal row belongs to the pending
    migration. The test passes if a book without a title can be inserted.
    """
    books_with_manual_objects.add(
        migrations.AlterField("Book", "title", char(null=True)),
        name="title",
        stage=Stage.POST_DEPLOY,
        ignore="table-copy",
    )
    forge_entry(
        EntryKind.DROPPED_NOT_NULL, "title", status="intended", migration="0003_title"
    )

    migrate("--pre-deploy")

    execute("INSERT INTO shop_book (isbn) VALUES (2)")  # This leaves the title NULL.


@pytest.mark.parametrize(
    ("field", "recorded_type"),
    [
        (models.IntegerField(), "SmallIntegerField"),
        (models.IntegerField(primary_key=True), "BigIntegerField"),
    ],
    ids=["narrower", "primary-key"],
)
def test_recorded_type_that_syzygy_would_never_choose_is_ignored(
    field: Any, recorded_type: str
) -> None:
    """``build_type()`` returns a field of the type that the journal says a column was
    widened to. Syzygy never narrows a column or widens a primary key, so these records
    must be false, and it returns the declared field instead.
    """
    assert build_type(field, {"type": recorded_type}) is field


@pytest.mark.parametrize(
    ("kind", "name", "columns"),
    [
        pytest.param(
            EntryKind.PREBUILT_INDEX,
            "title",
            {"table_name": "nowhere"},
            id="column as an index",
        ),
        pytest.param(EntryKind.SYNC_TRIGGER, "audit", {}, id="project's own trigger"),
        pytest.param(
            EntryKind.SYNC_TRIGGER,
            "syzygy_convert_1_2; DROP TABLE x",
            {},
            id="SQL after a name",
        ),
        pytest.param(
            EntryKind.DROPPED_UNIQUE,
            "isbn",
            {"status": "backfilled"},
            id="unchecked status",
        ),
        pytest.param(
            EntryKind.DROPPED_UNIQUE, "isbn", {"status": "x"}, id="unknown status"
        ),
        pytest.param(
            EntryKind.DROPPED_NOT_NULL,
            "x",
            {"table_name": 'a`"; DROP TABLE "`b'},
            id="quotes in a table",
        ),
        pytest.param(
            EntryKind.DROPPED_NOT_NULL,
            'a`"; DROP TABLE "`b',
            {},
            id="quotes in a column",
        ),
        pytest.param(
            EntryKind.PENDING_ROLLBACK,
            "--rollback-to",
            {"table_name": "", "definition": {"release": "a\nDROP TABLE shop_book;"}},
            id="line break in a target",
        ),
        pytest.param(
            EntryKind.DROPPED_NOT_NULL,
            "x",
            {"migration": "a\nDROP TABLE shop_book;"},
            id="line break",
        ),
        pytest.param(
            EntryKind.WIDENED_COLUMN,
            "title",
            {"definition": {"type": "CharField", "max_length": "9); DROP TABLE x; --"}},
            id="SQL as a size",
        ),
        pytest.param(
            EntryKind.TEMPORARY_DEFAULT, "title", {"definition": {}}, id="no parameters"
        ),
        pytest.param(
            EntryKind.DROPPED_NOT_NULL, "title", {"definition": []}, id="list"
        ),
        pytest.param(
            EntryKind.DROPPED_NOT_NULL, "x", {"since": "9999-12-30 00:00:00"}, id="time"
        ),
    ],
)
def test_malformed_entry_is_refused(
    books_with_manual_objects: Books,
    kind: EntryKind,
    name: str,
    columns: Mapping[str, Any],
) -> None:
    """Insert a journal row of this ``kind`` about the column or object ``name``, with
    ``columns`` overriding its other values. The ID says what's wrong with it.

    ``migrate`` and ``backfill`` must fail with "malformed-journal". After the SQL that
    the error suggests, ``migrate`` succeeds and the schema is unchanged.
    """
    forge_entry(kind, name, **columns)

    assert_commands_refuse_until_row_is_deleted()


INJECTED_SQL = "a\nDROP TABLE shop_book;"
SQL_AS_SIZE = {"type": "CharField", "max_length": "9); DROP TABLE x; --"}
VALID_DEFAULT = VALID_DEFINITIONS[EntryKind.TEMPORARY_DEFAULT]


def qualify(*names: str) -> str:
    return ".".join(map(connection.ops.quote_name, names))


@pytest.mark.parametrize(
    ("kind", "journal_column", "value"),
    [
        (EntryKind.DROPPED_NOT_NULL, "app", INJECTED_SQL),
        (EntryKind.DROPPED_NOT_NULL, "table_name", INJECTED_SQL),
        (EntryKind.DROPPED_NOT_NULL, "column_name", INJECTED_SQL),
        (EntryKind.UNFINISHED_STATEMENT, "table_name", "shop_book"),
        (EntryKind.DROPPED_UNIQUE_TOGETHER, "column_name", 'a, b`"; DROP TABLE "`c'),
        (EntryKind.PREBUILT_INDEX, "definition", {"name": INJECTED_SQL}),
        (EntryKind.PREBUILT_INDEX, "definition", {"name": 1}),
        (EntryKind.PREBUILT_INDEX, "definition", []),
        (EntryKind.PREBUILT_INDEX, "column_name", "title"),
        (EntryKind.SYNC_TRIGGER, "column_name", "audit"),
        (EntryKind.DROPPED_NOT_NULL, "kind", INJECTED_SQL),
        (EntryKind.DROPPED_NOT_NULL, "status", "backfilled"),
        (EntryKind.DROPPED_NOT_NULL, "since", INJECTED_SQL),
        (EntryKind.DROPPED_NOT_NULL, "since", datetime(9999, 1, 1, tzinfo=UTC)),
        (EntryKind.DROPPED_NOT_NULL, "version", -1),
        (EntryKind.DROPPED_NOT_NULL, "table_name", qualify("a", "b", "c", "d")),
        (EntryKind.DROPPED_NOT_NULL, "column_name", qualify("a", "b")),
        (
            EntryKind.TEMPORARY_DEFAULT,
            "definition",
            VALID_DEFAULT | {"purpose": INJECTED_SQL},
        ),
        (
            EntryKind.TEMPORARY_DEFAULT,
            "definition",
            VALID_DEFAULT | {"is_null": INJECTED_SQL},
        ),
        (
            EntryKind.TEMPORARY_DEFAULT,
            "definition",
            VALID_DEFAULT | {"highest_key": ""},
        ),
        (EntryKind.WIDENED_COLUMN, "definition", {"type": INJECTED_SQL}),
        (
            EntryKind.WIDENED_COLUMN,
            "definition",
            {"type": "A", "base_field": INJECTED_SQL},
        ),
        (EntryKind.WIDENED_COLUMN, "definition", {"type": "A", "max_digits": 5}),
        (
            EntryKind.WIDENED_COLUMN,
            "definition",
            {"type": "ArrayField", "base_field": SQL_AS_SIZE},
        ),
    ],
)
def test_no_value_of_an_entry_can_carry_sql(
    kind: EntryKind, journal_column: str, value: object
) -> None:
    """``find_invalid_in_entry()`` returns the name of a journal row's invalid column.

    The row is valid except for ``value`` in ``journal_column``. INJECTED_SQL is a line
    break followed by DROP TABLE, and ``qualify()`` makes a quoted, dotted name.
    """
    row = {
        "app": "shop",
        "migration": "0001_step",
        "kind": kind.value,
        "table_name": "shop_book",
        "column_name": "syzygy_ahead_1",
        "definition": VALID_DEFINITIONS.get(kind, {}),
        "status": "done",
        "since": timezone.now(),
        "version": 1,
        journal_column: value,
    }

    assert find_invalid_in_entry(row, connection.ops.quote_name) == journal_column


@pytest.mark.parametrize(
    "forged",
    [
        {"app": INJECTED_SQL},
        {"name": INJECTED_SQL},
        {"stage": INJECTED_SQL},
        {"faked": INJECTED_SQL},
        {"first_part": [INJECTED_SQL]},
        {"first_part": [0, 1]},
        {"operations": [INJECTED_SQL]},
        {"highest_keys": INJECTED_SQL},
        {"highest_keys": {INJECTED_SQL: 1}},
        {"highest_keys": {"shop_book": INJECTED_SQL}},
        {"withdrawn": INJECTED_SQL},
    ],
)
def test_forged_migration_makes_a_deployment_invalid(forged: dict[str, object]) -> None:
    """``find_invalid_in_deployment()`` validates a row of the journal's deployments,
    and returns None if it's fine.

    It must find fault if the row's migration has the ``forged`` value, has nothing but
    that value, or is a string. INJECTED_SQL is a line break followed by DROP TABLE.
    """
    migration = {
        "app": "shop",
        "name": "0002_step",
        "stage": None,
        "faked": False,
        "first_part": [0],
        "operations": ["AddField"],
    }
    row = {"status": "expanded", "began": timezone.now(), "ended": None, "version": 1}

    assert find_invalid_in_deployment({**row, "migrations": [migration]}) is None
    assert find_invalid_in_deployment({**row, "migrations": [migration | forged]})
    assert find_invalid_in_deployment({**row, "migrations": [forged]})
    assert find_invalid_in_deployment({**row, "migrations": [INJECTED_SQL]})


@pytest.mark.parametrize(
    "assignment",
    [
        "status = 'x'",
        "migrations = '{}'",
        """migrations = '[{"app": "shop"}]'""",
        """migrations = '[{"app": "shop", "name": "0002_step", "stage": null,
        "faked": false, "first_part": [99], "operations": []}]'""",
    ],
)
def test_malformed_deployment_is_refused(
    books_with_manual_objects: Books, assignment: str
) -> None:
    """The journal has one finished deployment, whose row the UPDATE damages.

    ``migrate`` and ``backfill`` must fail with "malformed-journal". After the SQL that
    the error suggests, ``migrate`` succeeds and the schema is unchanged.
    """
    execute(f"UPDATE syzygy_rollout SET {assignment}")

    assert_commands_refuse_until_row_is_deleted()


@pytest.mark.parametrize(
    "definition",
    [
        {"type": "CharField", "max_length": 1},
        {"type": "BooleanField"},
        {"type": "ForeignKey"},
        {"type": "prefetch_related_objects"},
        {"type": "CharField", "max_digits": 1, "decimal_places": 1},
        {"type": "ArrayField", "base_field": {"type": "TextField"}},
    ],
)
def test_forged_type_is_not_given_to_a_column(books: Books, definition: Any) -> None:
    """A forged journal row claims that "code" was temporarily widened to the type in
    ``definition``. Using that type could destroy "long text", so it must be ignored.
    """
    books.deploy(code=char())
    books.insert(title="a", code="long text")
    books.add(migrations.AddField("Book", "size", models.IntegerField(null=True)))
    migrate()
    books.add(migrations.AlterField("Book", "code", char(null=True)))
    forge_entry(EntryKind.WIDENED_COLUMN, "code", definition=definition)

    migrate("--pre-deploy")
    migrate()

    books.assert_same_as_django()


@only_servers
def test_index_that_replaces_a_unique_constraint_stays(
    books_with_manual_objects: Books,
) -> None:
    """An administrator has indexed "isbn" as by_hand_index, and drops its uniqueness.

    Restoring the constraint mustn't drop that index.
    """
    with connection.cursor() as cursor:
        constraints = connection.introspection.get_constraints(cursor, "shop_book")
    for name, constraint in constraints.items():
        if constraint["unique"] and constraint["columns"] == ["isbn"]:
            execute(f"ALTER TABLE shop_book DROP CONSTRAINT {name}")
    forge_entry(EntryKind.DROPPED_UNIQUE, "isbn")

    migrate()

    assert any("by_hand_index" in line for line in schema())


@only_servers
def test_foreign_key_stays_when_a_temporary_default_is_dropped(books: Books) -> None:
    """The server would have to check every row to add the key again."""
    books.deploy()
    books.insert(title="a")
    sequel = models.ForeignKey("shop.Book", models.CASCADE, default=1)
    books.add(migrations.AddField("Book", "sequel", sequel))
    migrate("--pre-deploy")

    with recording_ddl() as statements:
        migrate()

    [statement] = statements
    assert "DEFAULT" in statement
    books.assert_same_as_django()


def test_no_column_of_a_model_is_recommended_for_a_drop(
    books_with_manual_objects: Books,
) -> None:
    """``migrate`` suggests dropping a column that's in the journal but in no model.

    These forged journal rows spell Book's "title" in quotes and in capitals, which
    mustn't make it look like such a column.
    """
    for name in (connection.ops.quote_name("title"), "TITLE"):
        forge_entry(EntryKind.DROPPED_NOT_NULL, name)

    assert "DROP" not in migrate()


def test_no_column_of_a_join_table_is_recommended_for_a_drop(
    books_with_manual_objects: Books,
) -> None:
    """``migrate`` suggests dropping a column that's in the journal but in no model.

    This forged journal row names a column that's still in use, in the join table of
    Book's many-to-many field "related".
    """
    forge_entry(
        EntryKind.DROPPED_NOT_NULL, "from_book_id", table_name="shop_book_related"
    )

    assert "DROP" not in migrate()


def test_recommended_sql_quotes_migration_names(books: Books) -> None:
    """``get_update_sql()`` returns the UPDATE that saves a deployment's record, for
    people to run. A migration name that contains SQL must be stored, not executed.
    """
    books.deploy(code=char())
    books.add(migrations.AddField("Book", "size", models.IntegerField(null=True)))
    migrate("--pre-deploy")
    journal = Journal(connection)
    [record] = journal.get_open()
    key = "shop", "\\'; DROP TABLE shop_book; --"
    record.migrations[key] = record.migrations["shop", "0002_step"]

    execute(journal.get_update_sql(record))

    assert journal.get_open() == [record]


# Releases.

V1_FINGERPRINT = get_fingerprint([FIRST_MIGRATION, SECOND_MIGRATION])


@pytest.fixture
def v1_live_and_v2_pending(books: Books, settings: Any) -> None:
    """Deploy v1, whose 0002 adds "size", set it to 7, and write 0003 for v2."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "size", models.IntegerField(null=True)))
    settings.MIGRATION_RELEASE = "v1"
    roll_out()
    execute("UPDATE shop_book SET size = 7")
    books.add(migrations.AddField("Book", "pages", models.IntegerField(null=True)))
    settings.MIGRATION_RELEASE = "v2"


def forge_release(**columns: Any) -> None:
    """Insert a valid row for v1, labeled "forged", with ``columns`` overridden."""
    row = {
        "fingerprint": V1_FINGERPRINT,
        "label": "forged",
        "migrations": [FIRST_MIGRATION, SECOND_MIGRATION],
        "first_seen": "2026-01-01 00:00:00",
        "last_rollout": 0,
        "open_rollouts": [],
        "is_rollback_target": False,
        "version": 1,
        **columns,
    }
    for name in ("migrations", "open_rollouts"):
        row[name] = json.dumps(row[name])
    placeholders = ", ".join(["%s"] * len(row))
    sql = f"INSERT INTO syzygy_release ({', '.join(row)}) VALUES ({placeholders})"
    with connection.cursor() as cursor:
        cursor.execute(sql, list(row.values()))


def assert_rollback_keeps_v1_data(name: str) -> None:
    """Roll back to this release, and assert that v1's migrations and data remain."""
    migrate("--pre-deploy", "--rollback-to", name)
    migrate("--rollback-to", name)
    assert applied() == ["0001", "0002"]
    assert column("size") == [7]


MALFORMED_RELEASES: dict[str, dict[str, Any]] = {
    "no list": {"migrations": {"shop": "0001_step"}},
    "null": {"migrations": None},
    "no pairs": {"migrations": [["shop"], 1]},
    "nested lists": {"migrations": [[["shop"], ["0001_step"]]]},
    "line in a migration": {
        "fingerprint": get_fingerprint([("shop", INJECTED_SQL)]),
        "migrations": [["shop", INJECTED_SQL]],
    },
    "line in the label": {"label": f"forged{INJECTED_SQL}"},
    "line in the fingerprint": {"fingerprint": INJECTED_SQL},
    "unknown fingerprint": {"fingerprint": "m000000000000"},
    "time": {"first_seen": "9999-12-30 00:00:00"},
    "negative id": {"last_rollout": -1},
    "no ids": {"open_rollouts": [INJECTED_SQL]},
    "no list of ids": {"open_rollouts": 1},
    "newer format": {"version": 2},
}
if VENDOR == "sqlite":  # It stores any value in any column.
    MALFORMED_RELEASES |= {
        "no time": {"first_seen": "soon"},
        "bytes": {"label": b"forged"},
        "text as an id": {"last_rollout": "x"},
    }


@pytest.mark.parametrize("case", MALFORMED_RELEASES)
@pytest.mark.usefixtures("v1_live_and_v2_pending")
def test_malformed_release_is_ignored(case: str) -> None:
    """v1 (up to 0002) is live, and v2 (0003) is about to be deployed. A copy of v1's
    row in syzygy_release is labeled "forged" and has one defect, such as a negative ID.

    The status only lists the unlabeled first release, v1 and v2. A rollback to "forged"
    is refused, but one to v1 works and keeps its data.
    """
    forge_release(**MALFORMED_RELEASES[case])

    roll_out()

    labels = [release["labels"] for release in read_status()["releases"]]
    assert labels == [[], ["v1"], ["v2"]]

    with refused_with("unknown-release") as error:
        migrate("--pre-deploy", "--rollback-to", "forged")
    assert "DROP" not in str(error.value)

    assert_rollback_keeps_v1_data("v1")


@pytest.mark.parametrize("assignment", ["migrations = '[1]'", "migrations = '[]'"])
@pytest.mark.usefixtures("v1_live_and_v2_pending")
def test_release_with_a_damaged_row_is_recorded_again(assignment: str) -> None:
    """v1 (up to 0002) is live, and every row of syzygy_release is damaged.

    Deploying v2 (0003) records v1 again, so a rollback to v1's fingerprint only
    unapplies 0003.
    """
    execute(f"UPDATE syzygy_release SET {assignment}")
    assert read_status()["releases"] == []

    roll_out()

    assert_rollback_keeps_v1_data(V1_FINGERPRINT)


@pytest.mark.parametrize("is_first_row", [False, True])
@pytest.mark.parametrize(
    "forged",
    [
        {"migrations": [FIRST_MIGRATION]},
        {"migrations": []},
        {
            "migrations": [FIRST_MIGRATION],
            "fingerprint": get_fingerprint([FIRST_MIGRATION]),
            "label": V1_FINGERPRINT,
        },
    ],
    ids=["shorter-list", "empty-list", "label"],
)
@pytest.mark.usefixtures("v1_live_and_v2_pending")
def test_forged_release_cannot_pass_for_another_fingerprint(
    forged: dict[str, Any], is_first_row: bool
) -> None:
    """v1 (0001 and 0002) is live. A forged row of syzygy_release, before or after the
    real one, uses v1's fingerprint or takes it as a label, but omits 0002.

    If it were trusted, rolling back from v2 (0003) to that fingerprint would also
    unapply 0002 and lose v1's data. Only 0003 may be unapplied.
    """
    if is_first_row:
        execute("UPDATE syzygy_release SET id = id + 100")
        forged = {**forged, "id": 1}
    forge_release(**forged)

    roll_out()

    assert_rollback_keeps_v1_data(V1_FINGERPRINT)


@pytest.mark.usefixtures("v1_live_and_v2_pending")
def test_forged_release_does_not_make_its_fingerprint_known() -> None:
    """v2 (0001 to 0003) is deployed, and no release ever consisted of 0002 alone.

    Two forged rows of syzygy_release claim that fingerprint, one with other migrations
    and one as its label. A rollback to it must still be refused.
    """
    roll_out()
    unknown = get_fingerprint([SECOND_MIGRATION])
    forge_release(fingerprint=unknown, migrations=[FIRST_MIGRATION])
    forge_release(
        fingerprint=get_fingerprint([FIRST_MIGRATION]), label=unknown, migrations=[]
    )

    with refused_with("unknown-release"):
        migrate("--rollback-to", unknown)

    assert applied() == ["0001", "0002", "0003"]


@pytest.mark.usefixtures("v1_live_and_v2_pending")
def test_forged_row_cannot_take_migrations_away_from_a_label() -> None:
    """v1 (0001 and 0002) is live, and a forged row of syzygy_release claims that "v1"
    has no migrations. Rolling back from v2 to "v1" must still only unapply v2's 0003.
    """
    forge_release(fingerprint=get_fingerprint([]), label="v1", migrations=[])

    roll_out()

    assert_rollback_keeps_v1_data("v1")


# Prebuilt columns, which have their final names.


@only_postgresql
def test_forged_entry_cannot_drop_a_prebuilt_column_after_it_is_applied(
    books: Books,
) -> None:
    """``leave_prebuilt_objects()`` aborts ``migrate`` after it has added "prequel_id"
    ahead of its migration. Once that's applied, the column is no longer Syzygy's to
    clean up, even if no model has it and a forged journal row says otherwise.
    """
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    prequel = models.ForeignKey("shop.Book", models.CASCADE, null=True)
    books.add(migrations.AddField("Book", "prequel", prequel))
    leave_prebuilt_objects()
    assert column("prequel_id") == [None]
    migrate()
    books.assert_same_as_django()
    # Remove the field but keep its column.
    removal = migrations.RemoveField("Book", "prequel")
    books.add(migrations.SeparateDatabaseAndState(state_operations=[removal]))
    migrate()

    forge_entry(EntryKind.PREBUILT_COLUMN, "prequel_id")
    migrate()

    assert column("prequel_id") == [None]


@only_postgresql
def test_forged_entry_cannot_drop_a_prebuilt_column_after_it_is_faked(
    books: Books,
) -> None:
    """``leave_prebuilt_objects()`` aborts ``migrate`` after it has added "prequel_id"
    ahead of its migration. Once that's faked, the column is no longer Syzygy's to clean
    up, even if no model has it and a forged journal row says otherwise.
    """
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    prequel = models.ForeignKey("shop.Book", models.CASCADE, null=True)
    books.add(migrations.AddField("Book", "prequel", prequel))
    leave_prebuilt_objects()
    assert column("prequel_id") == [None]
    migrate("--fake")  # This removes the mark that identifies a prebuilt column.
    assert not any("prequel_id bigint syzygy" in line for line in schema())
    # Remove the field but keep its column.
    removal = migrations.RemoveField("Book", "prequel")
    books.add(migrations.SeparateDatabaseAndState(state_operations=[removal]))
    migrate()

    forge_entry(EntryKind.PREBUILT_COLUMN, "prequel_id")
    migrate()

    assert column("prequel_id") == [None]


@only_postgresql
def test_prebuilt_column_with_data_outlives_its_field(books: Books) -> None:
    """``leave_prebuilt_objects()`` aborts ``migrate`` after it has added "prequel_id"
    ahead of its migration, which is then recorded by hand. Removing the field from the
    state makes the column look like a leftover, but it has data and must stay.
    """
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    prequel = models.ForeignKey("shop.Book", models.CASCADE, null=True)
    books.add(migrations.AddField("Book", "prequel", prequel), name="prequel")
    leave_prebuilt_objects()
    execute("UPDATE shop_book SET prequel_id = 1")
    MigrationRecorder(connection).record_applied("shop", "0002_prequel")
    removal = migrations.RemoveField("Book", "prequel")
    books.add(migrations.SeparateDatabaseAndState(state_operations=[removal]))

    migrate()

    assert column("prequel_id") == [1]


@only_postgresql
def test_prebuilt_column_with_data_outlives_its_faked_migration(books: Books) -> None:
    """``leave_prebuilt_objects()`` aborts ``migrate`` after it has added "prequel_id"
    ahead of its migration, which is then faked and deleted. The column now looks like a
    leftover, but it has data and must stay.
    """
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    prequel = models.ForeignKey("shop.Book", models.CASCADE, null=True)
    books.add(migrations.AddField("Book", "prequel", prequel), name="prequel")
    leave_prebuilt_objects()
    execute("UPDATE shop_book SET prequel_id = 1")
    migrate("--fake")
    books.delete("0002_prequel")

    migrate("shop", "0001")

    assert column("prequel_id") == [1]


@only_postgresql
def test_column_that_keeps_its_mark_is_safe_while_a_model_has_it(books: Books) -> None:
    """``leave_prebuilt_objects()`` aborts ``migrate`` after it has added "prequel_id"
    and marked it as prebuilt. Without its journal row, the mark outlasts the faking.

    A forged row still can't get the column dropped, however it spells the table's name.
    """
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    prequel = models.ForeignKey("shop.Book", models.CASCADE, null=True)
    books.add(migrations.AddField("Book", "prequel", prequel))
    leave_prebuilt_objects()
    execute("DELETE FROM syzygy_temporary_change")
    migrate("--fake")

    for table in ('"shop_book"', 'public"."shop_book', "shop_book"):
        forge_entry(EntryKind.PREBUILT_COLUMN, "prequel_id", table_name=table)
        migrate()

    assert column("prequel_id") == [None]


@only_postgresql
def test_column_is_not_dropped_to_make_room_for_a_new_field(books: Books) -> None:
    """A forged entry claims that Syzygy prebuilt a column that was added by hand."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "size", models.IntegerField(null=True)))
    migrate()
    execute("ALTER TABLE shop_book ADD COLUMN prequel_id bigint DEFAULT 1")
    books.count_as_large()
    prequel = models.ForeignKey("shop.Book", models.CASCADE, null=True)
    books.add(migrations.AddField("Book", "prequel", prequel))
    forge_entry(EntryKind.PREBUILT_COLUMN, "prequel_id", migration="0003_step")

    with pytest.raises(CommandError, match="already exists"):
        migrate()

    assert column("prequel_id") == [1]
