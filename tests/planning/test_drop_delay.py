"""``MIGRATION_DROP_DELAY`` keeps the data of removed columns and tables for a while."""

from datetime import timedelta
from functools import partial
from typing import Any
from uuid import uuid4

import pytest
from django.core.management import CommandError
from django.db import connection, transaction
from django.db import migrations as m
from django.db.models import (
    CASCADE,
    BigAutoField,
    F,
    ForeignKey,
    IntegerField,
    ManyToManyField,
    UniqueConstraint,
    UUIDField,
)

from syzygy import Stage
from syzygy.operations import ConvertFields, RenameField
from tests.support.books import (
    Books,
    applied,
    column,
    execute,
    migrate,
    only_servers,
    query,
    read_status,
    rename_by_conversion,
)
from tests.support.fields import char
from tests.support.planned import migrate_as_planned
from tests.support.postgresql import run_copy
from tests.support.query_statistics import need_counts
from tests.support.schema import schema

PRE = "--pre-deploy"
REMOVE_CODE = m.RemoveField("Book", "code")
ADD_STOCK = m.AddField("Book", "stock", IntegerField(default=1))
DROP_NOW = "--drop-now", "shop.0002_step"


@pytest.fixture(autouse=True)
def _delay(books: Books, settings: Any) -> None:
    books.deploy("'a', 'abc'", code=char())
    settings.MIGRATION_DROP_DELAY = timedelta(days=7)


def roll_out() -> None:
    migrate_as_planned(PRE, verbosity=0)
    migrate_as_planned(verbosity=0)


def let_the_delay_pass(migration: str = "%") -> None:
    execute(
        f"UPDATE syzygy_temporary_change SET since = '2020-01-01 00:00:00' "
        f"WHERE migration LIKE '{migration}'"
    )


def get_held() -> list[tuple[str, str | None]]:
    return [(held["table"], held["column"]) for held in read_status()["held"]]


def insert_as_new_release() -> None:
    execute("INSERT INTO shop_book (title) VALUES ('new')")


@pytest.mark.parametrize(
    "commands", [[[PRE], []], [[]]], ids=["both stages", "only migrate"]
)
def test_column_is_dropped_only_after_the_delay(
    books: Books, commands: list[list[str]]
) -> None:
    books.add(REMOVE_CODE)
    books.add(m.AddConstraint("Book", UniqueConstraint(fields=["title"], name="once")))
    for arguments in commands:
        migrate_as_planned(*arguments, verbosity=0)
    assert "shop.0002_step drops shop_book.code after 20" in migrate()
    assert applied() == ["0001", "0003"]
    assert get_held() == [("shop_book", "code")]
    migrate("--check")
    migrate("--check", PRE)
    insert_as_new_release()
    assert column("code") == ["abc", ""]
    execute("DELETE FROM shop_book WHERE title = 'new'")
    let_the_delay_pass()
    with pytest.raises(SystemExit):
        migrate("--check")
    assert migrate_as_planned(verbosity=0)[0]["destructive"]
    books.assert_same_as_django()
    assert read_status()["next"] == "Nothing."
    assert query("SELECT id FROM syzygy_temporary_change") == []


def test_migrate_alone_makes_a_held_column_optional(books: Books) -> None:
    books.add(REMOVE_CODE)
    migrate()
    insert_as_new_release()
    assert column("code") == ["abc", ""]


def test_undo_finds_the_data_and_restarts_the_delay(books: Books) -> None:
    books.add(
        m.CreateModel(
            "Note",
            [
                ("id", BigAutoField(primary_key=True)),
                ("book", ForeignKey("shop.Book", CASCADE)),
                ("related", ManyToManyField("shop.Book", related_name="+")),
            ],
        )
    )
    roll_out()
    execute("INSERT INTO shop_note (book_id) VALUES (1)")
    before = schema()
    books.add(ADD_STOCK)
    books.add(REMOVE_CODE, m.DeleteModel("Note"))
    roll_out()
    assert get_held() == [
        ("shop_book", "code"),
        ("shop_note", None),
        ("shop_note_related", None),
    ]
    let_the_delay_pass()
    migrate_as_planned(PRE, "--undo", verbosity=0)
    migrate_as_planned("--undo", verbosity=0)
    assert (column("code"), query("SELECT book_id FROM shop_note")) == (["abc"], [(1,)])
    assert (schema(), get_held()) == (before, [])
    roll_out()
    assert applied() == ["0001", "0002", "0003"]


def test_later_rollouts_and_their_undo_leave_the_column_alone(books: Books) -> None:
    books.add(REMOVE_CODE)
    roll_out()
    since = read_status()["held"][0]["since"]
    books.add(ADD_STOCK)
    assert "0002_step" not in migrate(PRE)
    migrate()
    migrate(PRE, "--undo")
    migrate("--undo")
    insert_as_new_release()
    assert (applied(), column("code")) == (["0001"], ["abc", ""])
    assert read_status()["held"][0]["since"] == since


def test_each_drop_has_its_own_delay(books: Books) -> None:
    books.add(REMOVE_CODE)
    roll_out()
    books.add(m.RemoveField("Book", "title"))
    roll_out()
    let_the_delay_pass("0002_step")
    migrate()
    assert get_held() == [("shop_book", "title")]


def test_default_of_an_earlier_migration_stays_with_the_held_column(
    books: Books,
) -> None:
    books.add(ADD_STOCK)
    migrate(PRE)  # Its "migrate" is forgotten.
    books.add(m.RemoveField("Book", "stock"))
    roll_out()
    execute("INSERT INTO shop_book (title, code) VALUES ('new', '')")
    assert column("stock") == [1, 1]


@pytest.mark.parametrize("arguments", [[PRE], []], ids=["pre-deploy", "migrate"])
@pytest.mark.parametrize(
    "operation",
    [
        m.AddField("Book", "code", IntegerField(null=True)),
        m.AddField("Book", "isbn", IntegerField(null=True, db_column="code")),
        m.RunSQL("ALTER TABLE shop_book ADD other integer"),
    ],
    ids=["field", "column", "sql"],
)
def test_release_that_needs_the_drop_is_told_the_command(
    books: Books, operation: Any, arguments: list[str]
) -> None:
    books.add(REMOVE_CODE)
    roll_out()
    books.add_pre_deploy(operation)
    with pytest.raises(CommandError, match=" ".join(["migrate", *DROP_NOW])):
        migrate(*arguments)
    assert column("code") == ["abc"]
    for _ in range(2):
        migrate_as_planned(*DROP_NOW, verbosity=0)
        assert applied() == ["0001", "0002"]
    migrate(*arguments)
    assert applied() == ["0001", "0002", "0003"]


@pytest.mark.parametrize("arguments", [["--drop-now", "shop"], [*DROP_NOW, PRE]])
def test_wrong_use_of_drop_now_is_an_error(books: Books, arguments: list[str]) -> None:
    books.add(REMOVE_CODE)
    with pytest.raises(CommandError) as error:
        migrate(*arguments)
    assert (error.value.returncode, applied()) == (2, ["0001"])


def test_code_without_the_migration_never_drops(books: Books) -> None:
    books.add(REMOVE_CODE)
    roll_out()
    let_the_delay_pass()
    books.project.path("shop", "0002_step").unlink()
    roll_out()
    assert (column("code"), get_held()) == (["abc"], [("shop_book", "code")])
    migrate("shop", "0001")
    assert get_held() == []
    books.assert_same_as_django()


def test_conversions_are_not_delayed(books: Books) -> None:
    conversion = ConvertFields("Book", {"isbn": F("code")}, {"code": F("isbn")})
    books.add(m.AddField("Book", "isbn", char(null=True)), conversion, REMOVE_CODE)
    roll_out()
    books.assert_same_as_django()


@pytest.mark.skipif(
    connection.vendor != "postgresql", reason="It migrates in a transaction."
)
def test_tests_ignore_the_delay(books: Books) -> None:
    books.add(REMOVE_CODE)
    with (
        transaction.atomic(),
        pytest.raises(CommandError, match="inside a transaction"),
    ):
        migrate()
    books.count_as_test_database()
    with transaction.atomic():
        migrate()
    assert applied() == ["0001", "0002"]


def test_delay_is_ignored_only_after_a_test_runner_has_selected_its_database(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    books.add(REMOVE_CODE)
    migrate("--run-syncdb")  # Tests are running, but the database isn't theirs.
    assert applied() == ["0001"]
    books.count_as_test_database()
    with monkeypatch.context() as patch:
        # Now only the name and mail.outbox suggest a test.
        patch.delattr("django.test.utils._TestState.saved_data")
        migrate("--run-syncdb")
    assert column("code") == ["abc"]
    migrate("--run-syncdb")
    assert applied() == ["0001", "0002"]


def test_empty_database_ignores_the_delay(books: Books) -> None:
    migrate("shop", "zero")
    books.add(REMOVE_CODE)
    migrate()
    assert applied() == ["0001", "0002"]


@only_servers
def test_query_since_the_rollout_is_reported(books: Books) -> None:
    need_counts()
    nightly_job = "SELECT code FROM shop_book WHERE id > 0"
    query(nightly_job)
    books.add(REMOVE_CODE)
    roll_out()
    query("SELECT title FROM shop_book")
    if connection.vendor == "mysql":
        query("SELECT /*!40001 SQL_NO_CACHE */ code FROM shop_book")
    else:
        with connection.cursor() as cursor:
            run_copy(cursor, "COPY shop_book (code) TO STDOUT")
    assert "WARNING" not in migrate() + migrate("--status")
    query(nightly_job)
    for arguments in ([], ["--status"]):
        assert "WARNING: shop_book.code was used once since its rollout" in migrate(
            *arguments
        )


def test_held_migration_is_no_target_once_it_is_overtaken(books: Books) -> None:
    books.add(REMOVE_CODE)
    roll_out()
    books.add(ADD_STOCK)
    migrate(PRE)
    with pytest.raises(CommandError, match="can't be a target"):
        migrate("shop", "0002")
    insert_as_new_release()


def test_reverting_a_later_migration_keeps_the_hold(books: Books) -> None:
    books.add(REMOVE_CODE)
    books.add(ADD_STOCK)
    books.add(m.AddField("Book", "n", IntegerField(null=True)))
    roll_out()
    migrate("shop", "0003")
    assert (applied(), get_held()) == (["0001", "0003"], [("shop_book", "code")])


def test_due_drop_warns_that_its_undo_takes_later_rollouts(books: Books) -> None:
    books.add(REMOVE_CODE)
    roll_out()
    books.add(ADD_STOCK)
    roll_out()
    let_the_delay_pass()
    assert "To undo rollout 1, and with it ALL LATER ROLLOUTS" in migrate()


def test_proxy_is_held_with_the_field_that_refers_to_it(books: Books) -> None:
    books.add(m.CreateModel("Novel", [], {"proxy": True}, bases=("shop.book",)))
    books.add(
        m.AddField("Book", "sequel", ForeignKey("shop.Novel", CASCADE, null=True))
    )
    roll_out()
    books.add(m.RemoveField("Book", "sequel"))
    roll_out()
    books.add(m.DeleteModel("Novel"))
    roll_out()
    assert applied() == ["0001", "0002", "0003"]
    let_the_delay_pass()
    migrate()
    books.assert_same_as_django()


def test_rename_is_never_held(books: Books) -> None:
    books.add(RenameField("Book", "title", "name", Stage.POST_DEPLOY), REMOVE_CODE)
    migrate(PRE)
    with pytest.raises(CommandError, match=r"needs the rename in shop\.0002_step"):
        migrate()
    migrate(*DROP_NOW)
    books.assert_same_as_django()


def test_held_migration_is_dropped_before_it_is_squashed(books: Books) -> None:
    books.add(REMOVE_CODE)
    roll_out()
    squash = partial(
        books.project.add,
        "shop",
        "0002_squashed",
        [REMOVE_CODE],
        dependencies=[("shop", "0001_step")],
        replaces=[("shop", "0002_step")],
    )
    squash()
    with pytest.raises(CommandError, match=" ".join(["migrate", *DROP_NOW])):
        migrate()
    books.project.path("shop", "0002_squashed").unlink()
    migrate(*DROP_NOW)
    squash()
    migrate()
    books.assert_same_as_django()


def test_delay_begins_if_each_app_is_migrated_by_itself(books: Books) -> None:
    books.project.add(
        "press",
        "0001_a",
        [m.CreateModel("Ink", [("id", BigAutoField(primary_key=True))])],
    )
    roll_out()
    books.project.add("press", "0002_b", [m.DeleteModel("Ink")])
    books.add(REMOVE_CODE)
    migrate(PRE)
    migrate("shop")
    migrate("press")
    assert get_held() == [("shop_book", "code"), ("press_ink", None)]
    assert read_status()["rollouts"][-1]["status"] == "holding"


DROP_CODE = m.RunSQL(
    "ALTER TABLE shop_book DROP COLUMN code", state_operations=[REMOVE_CODE]
)


@pytest.mark.parametrize("arguments", [[PRE], ["--plan"], []], ids=str)
def test_drop_by_sql_is_announced(books: Books, arguments: list[str]) -> None:
    books.add(ADD_STOCK)
    books.add(DROP_CODE)
    output = migrate(*arguments)
    assert "without a delay:\n  shop.0003_step drops shop_book.code\n" in output


def test_drop_by_sql_is_not_announced_without_a_delay(
    books: Books, settings: Any
) -> None:
    settings.MIGRATION_DROP_DELAY = None
    books.add(DROP_CODE)
    assert "MIGRATION_DROP_DELAY" not in migrate()


def test_drop_by_sql_is_held_with_its_migration(books: Books) -> None:
    books.add(DROP_CODE, m.RemoveField("Book", "title"))
    assert "without a delay" not in migrate()
    assert column("code") == ["abc"]


def test_drop_among_database_operations_is_held(books: Books) -> None:
    books.add(m.SeparateDatabaseAndState([REMOVE_CODE], [REMOVE_CODE]))
    roll_out()
    assert column("code") == ["abc"]


def test_fallback_does_not_run_a_held_drop(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syzygy.conf.is_third_party", lambda app_label: True)
    books.add(REMOVE_CODE)
    roll_out()
    books.add_pre_deploy(m.RunSQL("ALTER TABLE shop_book ADD other integer"))
    with pytest.raises(CommandError, match=r"needs shop\.0002_step before the rollout"):
        migrate(PRE)
    assert (applied(), column("code")) == (["0001"], ["abc"])
    migrate(*DROP_NOW)
    migrate(PRE)
    assert applied() == ["0001", "0002", "0003"]


@pytest.mark.parametrize("is_third_party", [False, True])
def test_addition_is_not_held_with_the_drop_in_its_migration(
    books: Books, monkeypatch: pytest.MonkeyPatch, settings: Any, is_third_party: bool
) -> None:
    monkeypatch.setattr("syzygy.conf.is_third_party", lambda app_label: is_third_party)
    settings.MIGRATION_THIRD_PARTY_STAGES_FALLBACK = Stage.POST_DEPLOY
    books.add(REMOVE_CODE, ADD_STOCK)
    with pytest.raises(CommandError, match=r"needs shop\.0002_step now"):
        migrate()
    assert column("code") == ["abc"]
    migrate(*DROP_NOW)
    assert column("stock") == [1]


def test_repeated_drop_now_reverts_no_later_migration(books: Books) -> None:
    books.add(REMOVE_CODE)
    books.add(ADD_STOCK)
    migrate()
    for _ in range(2):
        migrate(*DROP_NOW)
    assert column("stock") == [1]


@pytest.mark.parametrize(
    "operations",
    [
        [m.RenameModel("Book", "Note"), m.DeleteModel("Note")],
        [
            m.CreateModel("Note", [("id", BigAutoField(primary_key=True))]),
            m.RenameModel("Note", "Draft"),
            m.RenameModel("Book", "Note"),
            m.DeleteModel("Note"),
        ],
        [
            m.AddField("Book", "note", char(null=True)),
            m.RenameField("Book", "note", "draft"),
            m.RenameField("Book", "code", "note"),
            m.RemoveField("Book", "note"),
        ],
        [
            m.CreateModel("Note", [("id", BigAutoField(primary_key=True))]),
            m.AddField("Note", "code", char(null=True)),
            m.RenameModel("Note", "Draft"),
            m.RenameModel("Book", "Note"),
            m.RemoveField("Note", "code"),
        ],
    ],
    ids=["model", "name of a new model", "name of a new field", "both names"],
)
def test_data_is_held_under_its_new_name(books: Books, operations: list[Any]) -> None:
    *renames, removal = operations
    books.add(*renames)
    books.add(removal)
    migrate()
    assert applied() == ["0001", "0002"]


def test_conversion_of_a_renamed_field_is_not_delayed(books: Books) -> None:
    books.add(m.RenameField("Book", "code", "old"))
    books.add(
        m.AddField("Book", "code", char(null=True)),
        ConvertFields("Book", {"code": F("old")}, {"old": F("code")}),
        m.RemoveField("Book", "old"),
    )
    migrate()
    assert (applied(), column("code")) == (["0001", "0002", "0003"], ["abc"])


def test_converted_data_is_held(books: Books) -> None:
    books.add(*rename_by_conversion("code", "note", char(null=True)))
    books.add(m.RemoveField("Book", "note"))
    migrate()
    assert (applied(), column("note")) == (["0001", "0002"], ["abc"])


def test_replaced_migration_begins_its_own_delay(books: Books) -> None:
    books.add(REMOVE_CODE)
    migrate()
    let_the_delay_pass()
    books.project.path("shop", "0002_step").unlink()
    books.add(REMOVE_CODE)
    for _ in range(2):
        migrate()
    assert (column("code"), get_held()) == (["abc"], [("shop_book", "code")])


def create_book(apps: Any, schema_editor: Any) -> None:
    apps.get_model("shop", "Book").objects.create(title="new")


def test_data_migration_omits_the_held_column_that_it_overtakes(books: Books) -> None:
    books.add(REMOVE_CODE)
    books.add(m.RunPython(create_book))
    migrate()
    assert column("code") == ["abc", ""]


def test_held_column_stays_nullable_although_an_earlier_migration_has_ended(
    books: Books,
) -> None:
    books.add(m.AddField("Book", "token", UUIDField(unique=True, default=uuid4)))
    migrate(PRE)  # This migration owns the temporary change.
    books.add(m.RemoveField("Book", "token"))
    books.add(m.AddField("Book", "size", IntegerField(null=True)))
    books.add(m.AddField("Book", "pages", IntegerField(null=True)))
    migrate(PRE)
    for arguments in ([], ["shop", "0004"]):
        migrate(*arguments)
        execute("INSERT INTO shop_book (title, code) VALUES ('new', '')")
    assert column("title") == ["a", "new", "new"]


def test_held_target_leaves_later_migrations_postponed(books: Books) -> None:
    books.add(REMOVE_CODE)
    books.add(m.RemoveField("Book", "title"))
    migrate(PRE)
    migrate("shop", "0002")
    execute("INSERT INTO shop_book (code) VALUES ('new')")
    assert column("title") == ["a", ""]
