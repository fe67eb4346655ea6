"""The journal records each temporary change, and each command ends only its own."""

from __future__ import annotations

import re
from typing import Any, NamedTuple

import pytest
from django.core.management import CommandError
from django.db import DatabaseError, IntegrityError, connection, migrations
from django.db.migrations.recorder import MigrationRecorder
from django.db.models import (
    CASCADE,
    BigAutoField,
    CharField,
    CheckConstraint,
    DateTimeField,
    DecimalField,
    ForeignKey,
    IntegerField,
    ManyToManyField,
    PositiveIntegerField,
    Q,
    SmallIntegerField,
    TextField,
)
from django.db.models.functions import Cast

from syzygy.database.journal.migration_lock import migration_lock
from syzygy.operations import ConvertFields
from tests.support.books import Books
from tests.support.commands import migrate, read_status
from tests.support.fields import char
from tests.support.interference import before_statement, press_ctrl_c
from tests.support.marks import only_mysql, only_servers
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import FREEZING_TRIGGER, applied, column, execute, query

POSITIVE = CheckConstraint(condition=Q(n__gt=0), name="positive")
CONVERSION = [
    migrations.AddField("Book", "label", char(default="")),
    ConvertFields(
        "Book", {"label": Cast("n", char())}, {"n": Cast("label", IntegerField())}
    ),
    migrations.RemoveField("Book", "n"),
]


def price(digits: int, places: int) -> Any:
    return DecimalField(max_digits=digits, decimal_places=places)


class PostponedChange(NamedTuple):
    """The field "n", its model's options, a postponed operation, and what it needs."""

    field: Any
    options: dict[str, Any]
    operation: Any
    kinds: set[str]


REMOVE = migrations.RemoveField("Book", "n")
CHANGES = {
    "default": PostponedChange(IntegerField(), {}, REMOVE, {"temporary default"}),
    "foreign-key": PostponedChange(
        ForeignKey("shop.Book", CASCADE, db_column="n"),
        {},
        REMOVE,
        {"dropped NOT NULL", "dropped foreign key"},
    ),
    "join-table": PostponedChange(
        ManyToManyField("shop.Book"), {}, REMOVE, {"dropped foreign key"}
    ),
    "unique": PostponedChange(
        IntegerField(unique=True, null=True),
        {},
        migrations.AlterField("Book", "n", IntegerField()),
        {"dropped UNIQUE"},
    ),
    "decimal": PostponedChange(
        price(6, 2),
        {},
        migrations.AlterField("Book", "n", price(6, 3)),
        {"widened column"},
    ),
    "sign": PostponedChange(
        PositiveIntegerField(null=True),
        {},
        migrations.AlterField("Book", "n", IntegerField()),
        {"widened column"},
    ),
    "unique-together": PostponedChange(
        IntegerField(),
        {"unique_together": {("title", "id")}},
        migrations.AlterUniqueTogether("Book", {("n",)}),
        {"dropped unique_together"},
    ),
}
each_change = pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)


def get_target(by_release: bool) -> list[str]:
    return ["--rollback-to", old_release()] if by_release else ["shop", "0001"]


def withdraw(books: Books, *numbers: int) -> None:
    """Delete migration files, as "git revert" does."""
    for number in numbers:
        books.project.path("shop", f"{number:04}_step").unlink()


@each_change
def test_change_is_on_record_until_its_migration_is_applied(
    books: Books, change: PostponedChange
) -> None:
    books.deploy(n=change.field, options=change.options)
    books.add(change.operation)
    migrate("--pre-deploy")
    status = read_status()
    assert status["postponed"] == ["shop.0002_step"]
    assert {each["kind"] for each in status["temporary"]} == change.kinds
    assert {(each["table"], each["migration"]) for each in status["temporary"]} == {
        ("shop_book", "shop.0002_step")
    }
    migrate("--pre-deploy", "--check")
    migrate()
    status = read_status()
    assert (status["postponed"], status["temporary"], status["next"]) == (
        [],
        [],
        "Nothing.",
    )
    books.assert_same_as_django()


@each_change
@pytest.mark.parametrize("by_release", [False, True])
def test_old_code_ends_the_changes_of_a_withdrawn_release(
    books: Books, change: PostponedChange, by_release: bool
) -> None:
    books.deploy(n=change.field, options=change.options)
    books.add(change.operation)
    migrate("--pre-deploy")
    withdraw(books, 2)
    migrate()  # A pod of the old release restarts.
    assert len(read_status()["temporary"]) == len(change.kinds)
    migrate(*get_target(by_release))
    assert read_status()["next"] == "Nothing."
    # Django gives some constraints another name when it creates them for an existing
    # column.
    assert count_lines("default") == count_lines("other")
    assert count_restrictions("default") == count_restrictions("other")


def count_lines(alias: str) -> int:
    # On MariaDB, a check that is added to an existing column has a line of its own.
    return sum(not re.search("CONSTRAINT .* CHECK", line) for line in schema(alias))


def count_restrictions(alias: str) -> list[int]:
    words = "NOT NULL", "UNIQUE", "REFERENCES", "CHECK", "DEFAULT", "6,2", "unsigned"
    return [" ".join(schema(alias)).count(word) for word in words]


@pytest.mark.parametrize("by_release", [False, True])
def test_withdrawn_conversion_loses_its_triggers(
    books: Books, by_release: bool
) -> None:
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    books.add(*CONVERSION)
    migrate("--pre-deploy")
    withdraw(books, 2, 3)
    output = migrate(*get_target(by_release))
    assert "this release doesn't have their files" in output
    assert "  shop.0002_step\n  shop.0003_step\n" in output
    execute("INSERT INTO shop_book (title, n) VALUES ('old', 2)")
    assert column("label") == ["1", None]
    assert column("size") == [3, 3]
    columns = {each["column"] for each in read_status()["temporary"]}
    assert "n" not in columns
    assert "size" in columns


@pytest.mark.parametrize("by_release", [False, True])
def test_withdrawn_code_keeps_the_column_of_a_later_release(
    books: Books, by_release: bool
) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "size", IntegerField(null=True, unique=True)))
    migrate("--pre-deploy")
    execute("ALTER TABLE shop_book ADD COLUMN pages integer")
    execute("UPDATE shop_book SET pages = 7")
    MigrationRecorder(connection).record_applied("shop", "0002_later")
    migrate(*get_target(by_release))
    assert query("SELECT * FROM shop_book") == [(1, "a", 7)]


def test_older_release_keeps_the_entry_of_a_constraint_that_it_lacks(
    books: Books,
) -> None:
    books.deploy(n=IntegerField())
    books.add(migrations.AddConstraint("Book", POSITIVE))
    migrate()
    books.add(migrations.RemoveConstraint("Book", "positive"), stage="post_deploy")
    migrate("--pre-deploy")
    withdraw(books, 2, 3)
    migrate()
    assert "Dropped constraint shop_book.positive" in migrate("--status")


def test_change_of_an_interrupted_step_stays_on_record(books: Books) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    migrate("--pre-deploy")
    execute("UPDATE syzygy_temporary_change SET status = 'intended'")
    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


def test_postponed_alteration_keeps_the_default_of_a_new_column(books: Books) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    migrate("--pre-deploy")
    smaller = migrations.AlterField("Book", "size", SmallIntegerField(default=3))
    books.add(smaller, stage="post_deploy")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old')")
    assert column("size") == [3]


def test_column_that_becomes_required_before_the_rollout_may_be_omitted(
    books: Books,
) -> None:
    books.deploy(n=IntegerField(null=True))
    books.add_pre_deploy(migrations.AlterField("Book", "n", IntegerField(default=3)))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old')")
    assert column("n") == [3]


def test_column_that_becomes_required_before_its_removal_may_be_omitted(
    books: Books,
) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "n", IntegerField(null=True, default=3)))
    books.add(
        migrations.AlterField("Book", "n", IntegerField(default=3)), stage="post_deploy"
    )
    # Neither release has the field, and one of them writes between two migrations.
    insert = migrations.RunSQL("INSERT INTO shop_book (title) VALUES ('new')")
    books.add(insert, stage="post_deploy")
    books.add(migrations.RemoveField("Book", "n"))
    migrate("--pre-deploy")
    migrate()
    assert column("title") == ["new"]


def test_change_of_a_migration_without_a_transaction_is_on_record(books: Books) -> None:
    books.deploy()
    books.add(
        migrations.AddField("Book", "size", IntegerField(default=3)), atomic=False
    )
    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


def test_change_that_has_ended_before_an_interruption_is_forgotten(
    books: Books,
) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    migrate("--pre-deploy")
    with (
        before_statement("DELETE FROM .syzygy_temporary_change", press_ctrl_c),
        pytest.raises(KeyboardInterrupt),
    ):
        migrate()
    migrate()
    books.assert_same_as_django()


def test_temporary_change_keeps_the_triggers_of_its_table(books: Books) -> None:
    """SQLite has to copy the table."""
    books.deploy(n=IntegerField(), code=char())
    books.insert(title="a", n=1, code="x")
    execute(FREEZING_TRIGGER)
    books.add(migrations.RemoveField("Book", "code"))
    migrate("--pre-deploy")
    execute("UPDATE shop_book SET n = 2")
    assert column("n") == [1]


def test_unique_set_that_both_releases_declare_is_not_dropped(books: Books) -> None:
    kept = ("title", "n")
    books.deploy(n=IntegerField(), options={"unique_together": {kept}})
    books.insert(title="a", n=1)
    books.add(migrations.AlterUniqueTogether("Book", {kept, ("n",)}))
    migrate("--pre-deploy")
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title, n) VALUES ('a', 1)")


def test_rows_that_violate_a_restored_constraint_keep_it_on_record(
    books: Books,
) -> None:
    books.deploy(n=IntegerField(), options={"constraints": [POSITIVE]})
    books.add(migrations.RemoveConstraint("Book", "positive"))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, n) VALUES ('new', -1)")
    assert "1 row in shop_book violates positive" in migrate(
        "--rollback-to", old_release()
    )
    assert "Dropped constraint shop_book.positive" in migrate("--status")
    execute("DELETE FROM shop_book")
    migrate("--rollback-to", old_release())
    assert read_status()["temporary"] == []
    assert schema() == schema("other")


def test_target_keeps_what_its_postponed_ancestor_has_relaxed(books: Books) -> None:
    books.deploy(n=IntegerField())
    books.add(REMOVE)
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    books.add(migrations.AddField("Book", "pages", IntegerField(null=True)))
    migrate("--pre-deploy")
    migrate("shop", "0003")
    assert applied() == ["0001", "0003"]
    execute("INSERT INTO shop_book (title) VALUES ('a')")


def test_faked_migration_leaves_nothing_on_record(books: Books) -> None:
    books.deploy(n=IntegerField())
    books.add(REMOVE)
    migrate("--pre-deploy")
    execute("ALTER TABLE shop_book DROP COLUMN n")
    migrate("--fake")
    migrate()
    assert read_status()["temporary"] == []


def test_manual_change_stops_the_command_until_it_is_settled(books: Books) -> None:
    books.deploy(n=IntegerField())
    books.add(REMOVE)
    migrate("--pre-deploy")
    execute("ALTER TABLE shop_book DROP COLUMN n")
    execute("ALTER TABLE shop_book ADD COLUMN n integer")
    with pytest.raises(CommandError, match="but the column has no default") as caught:
        migrate()
    assert applied() == ["0001"]
    execute(str(caught.value).splitlines()[-1])
    migrate()
    books.assert_same_as_django()


@only_mysql
def test_relaxed_and_restored_column_keeps_what_sql_has_added(books: Books) -> None:
    find = """
        SELECT collation_name, column_comment FROM information_schema.columns
        WHERE table_schema = database() AND column_name = 'code'
    """
    books.deploy(code=char(unique=True))
    execute(
        "ALTER TABLE shop_book MODIFY code varchar(20) "
        "COLLATE utf8mb4_bin NOT NULL COMMENT '5%'"
    )
    books.add(migrations.RemoveField("Book", "code"))
    for arguments in (["--pre-deploy"], ["--rollback-to", old_release()]):
        migrate(*arguments)
        assert query(find) == [("utf8mb4_bin", "5%")]


def test_status_names_the_holder_of_the_lock(books: Books) -> None:
    books.deploy()
    assert migrate("--status").endswith("\nMigration lock: not held\n")
    with migration_lock(connection, print):
        output = books.project.run("migrate", "--status").stdout
    assert "Migration lock: held by " in output
    assert "Next: Wait for the process that holds the migration lock" in output


def test_format_needs_status(books: Books) -> None:
    with pytest.raises(CommandError, match="be used with --plan or --status"):
        migrate("--format", "json")


def test_late_migrate_keeps_what_the_next_release_needs_of_the_same_field(
    books: Books,
) -> None:
    books.deploy(n=price(6, 2))
    books.insert(title="a", n=1)
    books.add(migrations.AlterField("Book", "n", price(6, 3)))
    migrate("--pre-deploy")
    books.add(migrations.RemoveField("Book", "n"))
    migrate("--pre-deploy")
    withdraw(books, 3)
    migrate()
    execute("INSERT INTO shop_book (title) VALUES ('by the next release')")


def test_status_never_advises_to_roll_back_the_next_release(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    migrate("--pre-deploy")
    withdraw(books, 2)
    migrate("--rollback-to", old_release())
    books.add(migrations.AddField("Book", "pages", IntegerField(null=True)))
    migrate("--pre-deploy")
    assert "--rollback-to" not in read_status()["next"]


def test_default_ends_after_its_model_has_moved_to_another_app(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    size = IntegerField(default=3)
    books.add(migrations.AddField("Book", "size", size))
    books.add_pre_deploy(
        migrations.SeparateDatabaseAndState([], [migrations.DeleteModel("Book")])
    )
    fields: Any = [
        ("id", BigAutoField(primary_key=True)),
        ("title", char()),
        ("size", size),
    ]
    create = migrations.SeparateDatabaseAndState(
        [], [migrations.CreateModel("Book", fields, {"db_table": "shop_book"})]
    )
    books.project.add(
        "press", "0001_step", [create], dependencies=[("shop", "0003_step")]
    )
    books.declare_pre_deploy("press", "0001_step")
    migrate("--pre-deploy")
    migrate()
    with pytest.raises(DatabaseError):
        execute("INSERT INTO shop_book (title) VALUES ('without a size')")


@only_servers
@pytest.mark.parametrize("action", ["SET DEFAULT 3", "SET DEFAULT 5", "DROP DEFAULT"])
def test_sql_replaces_a_temporary_default(books: Books, action: str) -> None:
    books.deploy()
    books.insert(title="a")
    books.add_pre_deploy(
        migrations.AddField("Book", "size", IntegerField(default=3)),
        migrations.RunSQL(f"ALTER TABLE shop_book ALTER COLUMN size {action}", ""),
    )
    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


def test_squash_of_a_migration_that_is_applied_in_part_is_refused(books: Books) -> None:
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    books.add(*CONVERSION)
    migrate("--pre-deploy")
    books.project.add(
        "shop",
        "0002_squashed",
        CONVERSION,
        dependencies=[("shop", "0001_step")],
        replaces=[("shop", "0002_step")],
    )
    with pytest.raises(CommandError, match="0002_step is only partially applied"):
        migrate()
    books.project.path("shop", "0002_squashed").unlink()
    migrate()
    books.assert_same_as_django()


def test_time_is_removed_without_time_zones(books: Books, settings: Any) -> None:
    settings.USE_TZ = False
    books.deploy(n=DateTimeField())
    books.insert(title="a", n="2020-01-01 00:00:00")
    books.add(migrations.RemoveField("Book", "n"))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('new')")
    migrate()
    assert column("title") == ["a", "new"]


@pytest.mark.parametrize("default", ["5% %s", 'it\'s "a" b\\c', "é日本"])
@pytest.mark.parametrize(
    ("kind", "options"), [(CharField, {"max_length": 20}), (TextField, {})]
)
def test_default_outlasts_a_later_alteration(
    books: Books, kind: Any, options: dict[str, Any], default: str
) -> None:
    """SQLite and MySQL have to repeat the default that an earlier command has set."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "note", kind(default=default, **options)))
    migrate("--pre-deploy")
    books.add(
        migrations.AlterField(
            "Book", "note", kind(default=default, db_comment="Free text", **options)
        ),
        migrations.AlterField("Book", "title", char(30)),
    )
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old release')")
    assert column("note") == [default, default]


def test_column_with_a_temporary_default_can_become_text(books: Books) -> None:
    books.deploy(code=char(default="5 %"))
    books.insert(title="a", code="x")
    books.add(migrations.AlterField("Book", "code", TextField(default="5 %")))
    books.add(migrations.RemoveField("Book", "code"))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('b')")
    assert column("code") == ["x", "5 %"]


def test_column_of_a_postponed_removal_is_not_added_again(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "isbn", char(null=True, db_column="code")))
    migrate()
    books.add(migrations.RemoveField("Book", "isbn"))
    books.add(migrations.AddField("Book", "code", IntegerField(null=True)))
    with pytest.raises(CommandError, match="uses the column code for its field isbn"):
        migrate("--pre-deploy")
    assert applied() == ["0001", "0002"]
