"""A login that may only write rows can't use the journal to change the schema."""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import UTC, datetime
from itertools import product
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, migrations, models
from django.db.migrations.recorder import MigrationRecorder
from django.utils import timezone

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
from tests.support.commands import migrate, read_status, roll_out
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.interference import leave_prebuilt_objects
from tests.support.marks import only_postgresql, only_servers
from tests.support.planned import recording_ddl
from tests.support.schema import schema
from tests.support.sql import applied, column, execute, query, run_advised_sql

FIRST, SECOND = ("shop", "0001_step"), ("shop", "0002_step")
ADD_SIZE = migrations.AddField("Book", "size", models.IntegerField(null=True))
ADD_PREQUEL = migrations.AddField(
    "Book", "prequel", models.ForeignKey("shop.Book", models.CASCADE, null=True)
)
TRIGGER = {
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
DEFINITIONS: dict[EntryKind, dict[str, Any]] = {
    EntryKind.TEMPORARY_DEFAULT: {"purpose": "new", "is_null": True},
    EntryKind.WIDENED_COLUMN: {"type": "BigIntegerField", "max_length": None},
    EntryKind.SYNC_TRIGGER: {"unfilled": []},
    EntryKind.PREBUILT_INDEX: {"name": "x"},
    EntryKind.PREBUILT_CONSTRAINT: {"name": "x"},
    EntryKind.SHADOW_COLUMN: {"name": "x"},
}
# The fields of the model, and the objects that an administrator has added.
TARGETS = [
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
def shop(books: Books) -> Books:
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
    execute(TRIGGER)
    if VENDOR != "sqlite":
        execute(
            "ALTER TABLE shop_book ADD CONSTRAINT by_hand_key "
            "FOREIGN KEY (sequel_id) REFERENCES shop_book (id) ON DELETE CASCADE"
        )
    return books


def forge(kind: EntryKind, name: str, **columns: Any) -> None:
    """Add an entry, for a migration that is applied."""
    row = {
        "app": "shop",
        "migration": "0001_step",
        "kind": kind.value,
        "table_name": "shop_book",
        "column_name": name,
        "definition": DEFINITIONS.get(kind, {}),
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


def read_objects() -> tuple[list[str], list[Any]]:
    return schema(), query(FIND_TRIGGERS)


def migrate_as_advised(*arguments: str) -> None:
    """Run ``migrate``, and delete the entries that it refuses until it succeeds."""
    while True:
        try:
            migrate(*arguments)
        except CommandError as error:
            run_advised_sql(str(error))
        else:
            return


def assert_refused_until_deleted() -> None:
    """Check that every command names a malformed row, and that its advice works."""
    before = read_objects()
    rollback = ["--rollback-to", get_fingerprint([FIRST])]
    for arguments in (["--pre-deploy"], ["--plan"], rollback, ["--fake"], []):
        with refused_with("malformed-journal") as error:
            migrate(*arguments)
    with refused_with("malformed-journal"):
        call_command("backfill", verbosity=0)
    assert read_status()["warnings"] == [str(error.value)]
    assert "Next: Repair the journal" in migrate("--status")
    run_advised_sql(str(error.value))
    migrate()
    assert read_objects() == before


@pytest.mark.parametrize("kind", EntryKind, ids=lambda kind: kind.name.lower())
def test_forged_entry_drops_nothing(shop: Books, kind: EntryKind) -> None:
    before = read_objects()
    for status, arguments in product(["done", "intended"], [["--pre-deploy"], []]):
        for name in TARGETS:
            forge(kind, name, status=status)
        migrate_as_advised(*arguments)
        execute("DELETE FROM syzygy_temporary_change")
    assert read_objects() == before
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
        (EntryKind.DROPPED_NOT_NULL, "title", "the column doesn't exist"),
    ],
)
def test_entry_that_the_catalog_contradicts_is_refused(
    shop: Books, kind: EntryKind, name: str, reason: str
) -> None:
    if name == "title":
        execute("ALTER TABLE shop_book RENAME COLUMN title TO name")
    forge(kind, name)
    shop.add(ADD_SIZE)
    before = schema()
    with pytest.raises(CommandError, match=reason):
        migrate("--pre-deploy")
    assert schema() == before


def test_change_that_was_only_intended_is_still_made(shop: Books) -> None:
    shop.add(
        migrations.AlterField("Book", "title", char(null=True)), stage="post_deploy"
    )
    forge(EntryKind.DROPPED_NOT_NULL, "title", status="intended", migration="0003_step")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (isbn) VALUES (2)")


@pytest.mark.parametrize(
    ("field", "recorded_type"),
    [
        (models.IntegerField(), "SmallIntegerField"),
        (models.IntegerField(primary_key=True), "BigIntegerField"),
    ],
    ids=["narrower", "primary-key"],
)
def test_type_that_no_rollout_gives_to_a_column_is_ignored(
    field: Any, recorded_type: str
) -> None:
    assert build_type(field, {"type": recorded_type}) is field


MALFORMED: dict[str, tuple[EntryKind, str, Mapping[str, Any]]] = {
    "column as an index": (
        EntryKind.PREBUILT_INDEX,
        "title",
        {"table_name": "nowhere"},
    ),
    "trigger of the project": (EntryKind.SYNC_TRIGGER, "audit", {}),
    "SQL after a name": (
        EntryKind.SYNC_TRIGGER,
        "syzygy_convert_1_2; DROP TABLE x",
        {},
    ),
    "unchecked status": (EntryKind.DROPPED_UNIQUE, "isbn", {"status": "backfilled"}),
    "unknown status": (EntryKind.DROPPED_UNIQUE, "isbn", {"status": "x"}),
    "quotes in a table": (
        EntryKind.DROPPED_NOT_NULL,
        "x",
        {"table_name": 'a`"; DROP TABLE "`b'},
    ),
    "quotes in a column": (EntryKind.DROPPED_NOT_NULL, 'a`"; DROP TABLE "`b', {}),
    "line break in a target": (
        EntryKind.PENDING_ROLLBACK,
        "--rollback-to",
        {"table_name": "", "definition": {"release": "a\nDROP TABLE shop_book;"}},
    ),
    "line break": (
        EntryKind.DROPPED_NOT_NULL,
        "x",
        {"migration": "a\nDROP TABLE shop_book;"},
    ),
    "SQL as a size": (
        EntryKind.WIDENED_COLUMN,
        "title",
        {"definition": {"type": "CharField", "max_length": "9); DROP TABLE x; --"}},
    ),
    "no parameters": (EntryKind.TEMPORARY_DEFAULT, "title", {"definition": {}}),
    "list": (EntryKind.DROPPED_NOT_NULL, "title", {"definition": []}),
    "time": (EntryKind.DROPPED_NOT_NULL, "x", {"since": "9999-12-30 00:00:00"}),
}


@pytest.mark.parametrize("case", MALFORMED)
def test_malformed_entry_is_refused(shop: Books, case: str) -> None:
    kind, name, columns = MALFORMED[case]
    forge(kind, name, **columns)
    assert_refused_until_deleted()


LINE = "a\nDROP TABLE shop_book;"
SQL_AS_SIZE = {"type": "CharField", "max_length": "9); DROP TABLE x; --"}
NULL_DEFAULT = DEFINITIONS[EntryKind.TEMPORARY_DEFAULT]


def qualify(*names: str) -> str:
    return ".".join(map(connection.ops.quote_name, names))


@pytest.mark.parametrize(
    ("kind", "invalid", "value"),
    [
        (EntryKind.DROPPED_NOT_NULL, "app", LINE),
        (EntryKind.DROPPED_NOT_NULL, "table_name", LINE),
        (EntryKind.DROPPED_NOT_NULL, "column_name", LINE),
        (EntryKind.UNFINISHED_STATEMENT, "table_name", "shop_book"),
        (EntryKind.DROPPED_UNIQUE_TOGETHER, "column_name", 'a, b`"; DROP TABLE "`c'),
        (EntryKind.PREBUILT_INDEX, "definition", {"name": LINE}),
        (EntryKind.PREBUILT_INDEX, "definition", {"name": 1}),
        (EntryKind.PREBUILT_INDEX, "definition", []),
        (EntryKind.PREBUILT_INDEX, "column_name", "title"),
        (EntryKind.SYNC_TRIGGER, "column_name", "audit"),
        (EntryKind.DROPPED_NOT_NULL, "kind", LINE),
        (EntryKind.DROPPED_NOT_NULL, "status", "backfilled"),
        (EntryKind.DROPPED_NOT_NULL, "since", LINE),
        (EntryKind.DROPPED_NOT_NULL, "since", datetime(9999, 1, 1, tzinfo=UTC)),
        (EntryKind.DROPPED_NOT_NULL, "version", -1),
        (EntryKind.DROPPED_NOT_NULL, "table_name", qualify("a", "b", "c", "d")),
        (EntryKind.DROPPED_NOT_NULL, "column_name", qualify("a", "b")),
        (EntryKind.TEMPORARY_DEFAULT, "definition", NULL_DEFAULT | {"purpose": LINE}),
        (EntryKind.TEMPORARY_DEFAULT, "definition", NULL_DEFAULT | {"is_null": LINE}),
        (EntryKind.TEMPORARY_DEFAULT, "definition", NULL_DEFAULT | {"highest_key": ""}),
        (EntryKind.WIDENED_COLUMN, "definition", {"type": LINE}),
        (EntryKind.WIDENED_COLUMN, "definition", {"type": "A", "base_field": LINE}),
        (EntryKind.WIDENED_COLUMN, "definition", {"type": "A", "max_digits": 5}),
        (
            EntryKind.WIDENED_COLUMN,
            "definition",
            {"type": "ArrayField", "base_field": SQL_AS_SIZE},
        ),
    ],
)
def test_no_value_of_an_entry_can_carry_sql(
    kind: EntryKind, invalid: str, value: object
) -> None:
    row = {
        "app": "shop",
        "migration": "0001_step",
        "kind": kind.value,
        "table_name": "shop_book",
        "column_name": "syzygy_ahead_1",
        "definition": DEFINITIONS.get(kind, {}),
        "status": "done",
        "since": timezone.now(),
        "version": 1,
        invalid: value,
    }
    assert find_invalid_in_entry(row, connection.ops.quote_name) == invalid


@pytest.mark.parametrize(
    "forged",
    [
        {"app": LINE},
        {"name": LINE},
        {"stage": LINE},
        {"faked": LINE},
        {"first_part": [LINE]},
        {"first_part": [0, 1]},
        {"operations": [LINE]},
        {"highest_keys": LINE},
        {"highest_keys": {LINE: 1}},
        {"highest_keys": {"shop_book": LINE}},
        {"withdrawn": LINE},
    ],
)
def test_no_name_in_a_rollout_can_add_a_line(forged: dict[str, object]) -> None:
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
    assert find_invalid_in_deployment({**row, "migrations": [LINE]})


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
def test_malformed_rollout_is_refused(shop: Books, assignment: str) -> None:
    execute(f"UPDATE syzygy_rollout SET {assignment}")
    assert_refused_until_deleted()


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
    books.deploy(code=char())
    books.insert(title="a", code="long text")
    books.add(ADD_SIZE)
    migrate()
    books.add(migrations.AlterField("Book", "code", char(null=True)))
    forge(EntryKind.WIDENED_COLUMN, "code", definition=definition)
    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


@only_servers
def test_index_that_replaces_a_unique_constraint_stays(shop: Books) -> None:
    with connection.cursor() as cursor:
        constraints = connection.introspection.get_constraints(cursor, "shop_book")
    for name, constraint in constraints.items():
        if constraint["unique"] and constraint["columns"] == ["isbn"]:
            execute(f"ALTER TABLE shop_book DROP CONSTRAINT {name}")
    forge(EntryKind.DROPPED_UNIQUE, "isbn")
    migrate()
    assert any("by_hand_index" in line for line in schema())


@only_servers
def test_foreign_key_stays_when_a_temporary_default_is_dropped(books: Books) -> None:
    """The server would check all rows to add the key again."""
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


def test_no_column_of_a_model_is_recommended_for_a_drop(shop: Books) -> None:
    for name in (connection.ops.quote_name("title"), "TITLE"):
        forge(EntryKind.DROPPED_NOT_NULL, name)
    assert "DROP" not in migrate()


def test_no_column_of_a_join_table_is_recommended_for_a_drop(shop: Books) -> None:
    forge(EntryKind.DROPPED_NOT_NULL, "from_book_id", table_name="shop_book_related")
    assert "DROP" not in migrate()


def test_recommended_sql_quotes_the_migrations_of_a_rollout(books: Books) -> None:
    books.deploy(code=char())
    books.add(ADD_SIZE)
    migrate("--pre-deploy")
    journal = Journal(connection)
    [record] = journal.get_open()
    key = "shop", "\\'; DROP TABLE shop_book; --"
    record.migrations[key] = record.migrations["shop", "0002_step"]
    execute(journal.get_update_sql(record))
    assert journal.get_open() == [record]


# Releases.

LIVE = get_fingerprint([FIRST, SECOND])


@pytest.fixture
def live(books: Books, settings: Any) -> Books:
    """Release v1 has added a field, and v2 is about to add another one."""
    books.deploy()
    books.insert(title="a")
    books.add(ADD_SIZE)
    settings.MIGRATION_RELEASE = "v1"
    roll_out()
    execute("UPDATE shop_book SET size = 7")
    books.add(migrations.AddField("Book", "pages", models.IntegerField(null=True)))
    settings.MIGRATION_RELEASE = "v2"
    return books


def forge_release(**columns: Any) -> None:
    """Add a row for the live release, by default one that Syzygy could have written."""
    row = {
        "fingerprint": LIVE,
        "label": "forged",
        "migrations": [FIRST, SECOND],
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


def assert_rollback_keeps_the_live_release(name: str) -> None:
    migrate("--pre-deploy", "--rollback-to", name)
    migrate("--rollback-to", name)
    assert (applied(), column("size")) == (["0001", "0002"], [7])


MALFORMED_RELEASES: dict[str, dict[str, Any]] = {
    "no list": {"migrations": {"shop": "0001_step"}},
    "null": {"migrations": None},
    "no pairs": {"migrations": [["shop"], 1]},
    "nested lists": {"migrations": [[["shop"], ["0001_step"]]]},
    "line in a migration": {
        "fingerprint": get_fingerprint([("shop", LINE)]),
        "migrations": [["shop", LINE]],
    },
    "line in the label": {"label": f"forged{LINE}"},
    "line in the fingerprint": {"fingerprint": LINE},
    "unknown fingerprint": {"fingerprint": "m000000000000"},
    "time": {"first_seen": "9999-12-30 00:00:00"},
    "negative id": {"last_rollout": -1},
    "no ids": {"open_rollouts": [LINE]},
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
def test_malformed_release_is_ignored(live: Books, case: str) -> None:
    forge_release(**MALFORMED_RELEASES[case])
    roll_out()
    labels = [release["labels"] for release in read_status()["releases"]]
    assert labels == [[], ["v1"], ["v2"]]
    with refused_with("unknown-release") as error:
        migrate("--pre-deploy", "--rollback-to", "forged")
    assert "DROP" not in str(error.value)
    assert_rollback_keeps_the_live_release("v1")


@pytest.mark.parametrize("assignment", ["migrations = '[1]'", "migrations = '[]'"])
def test_release_with_a_damaged_row_is_recorded_again(
    live: Books, assignment: str
) -> None:
    execute(f"UPDATE syzygy_release SET {assignment}")
    assert read_status()["releases"] == []
    roll_out()
    assert_rollback_keeps_the_live_release(LIVE)


@pytest.mark.parametrize("is_first_row", [False, True])
@pytest.mark.parametrize(
    "forged",
    [
        {"migrations": [FIRST]},
        {"migrations": []},
        {"migrations": [FIRST], "fingerprint": get_fingerprint([FIRST]), "label": LIVE},
    ],
    ids=["shorter-list", "empty-list", "label"],
)
def test_forged_release_cannot_pass_for_another_fingerprint(
    live: Books, forged: dict[str, Any], is_first_row: bool
) -> None:
    if is_first_row:
        execute("UPDATE syzygy_release SET id = id + 100")
        forged = {**forged, "id": 1}
    forge_release(**forged)
    roll_out()
    assert_rollback_keeps_the_live_release(LIVE)


def test_forged_release_does_not_make_its_fingerprint_known(live: Books) -> None:
    roll_out()
    unknown = get_fingerprint([SECOND])
    forge_release(fingerprint=unknown, migrations=[FIRST])
    forge_release(fingerprint=get_fingerprint([FIRST]), label=unknown, migrations=[])
    with refused_with("unknown-release"):
        migrate("--rollback-to", unknown)
    assert applied() == ["0001", "0002", "0003"]


def test_forged_row_cannot_take_migrations_away_from_a_label(live: Books) -> None:
    forge_release(fingerprint=get_fingerprint([]), label="v1", migrations=[])
    roll_out()
    assert_rollback_keeps_the_live_release("v1")


# Prebuilt columns, which have their final names.


@only_postgresql
@pytest.mark.parametrize("is_faked", [False, True])
def test_prebuilt_column_is_safe_once_it_is_taken_over(
    books: Books, is_faked: bool
) -> None:
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    books.add(ADD_PREQUEL)
    leave_prebuilt_objects()
    assert column("prequel_id") == [None]
    if is_faked:
        migrate("--fake")
        assert not any("prequel_id bigint syzygy" in line for line in schema())
    else:
        migrate()
        books.assert_same_as_django()
    # The column outlives its field.
    removal = migrations.RemoveField("Book", "prequel")
    books.add(migrations.SeparateDatabaseAndState(state_operations=[removal]))
    migrate()
    forge(EntryKind.PREBUILT_COLUMN, "prequel_id")
    migrate()
    assert column("prequel_id") == [None]


@only_postgresql
@pytest.mark.parametrize("is_faked", [False, True])
def test_prebuilt_column_that_a_release_has_written_outlives_its_field(
    books: Books, is_faked: bool
) -> None:
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    books.add(ADD_PREQUEL)
    leave_prebuilt_objects()
    execute("UPDATE shop_book SET prequel_id = 1")
    if is_faked:
        migrate("--fake")
        books.project.path("shop", "0002_step").unlink()
        migrate("shop", "0001")
    else:
        MigrationRecorder(connection).record_applied("shop", "0002_step")
        removal = migrations.RemoveField("Book", "prequel")
        books.add(migrations.SeparateDatabaseAndState(state_operations=[removal]))
        migrate()
    assert column("prequel_id") == [1]


@only_postgresql
def test_column_that_keeps_its_mark_is_safe_while_a_model_has_it(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    books.add(ADD_PREQUEL)
    leave_prebuilt_objects()
    execute("DELETE FROM syzygy_temporary_change")
    migrate("--fake")
    for table in ('"shop_book"', 'public"."shop_book', "shop_book"):
        forge(EntryKind.PREBUILT_COLUMN, "prequel_id", table_name=table)
        migrate()
    assert column("prequel_id") == [None]


@only_postgresql
def test_column_is_not_dropped_to_make_room_for_a_new_field(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(ADD_SIZE)
    migrate()
    execute("ALTER TABLE shop_book ADD COLUMN prequel_id bigint DEFAULT 1")
    books.count_as_large()
    books.add(ADD_PREQUEL)
    forge(EntryKind.PREBUILT_COLUMN, "prequel_id", migration="0003_step")
    with pytest.raises(CommandError, match="already exists"):
        migrate()
    assert column("prequel_id") == [1]
