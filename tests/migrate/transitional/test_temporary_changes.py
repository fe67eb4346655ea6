"""The journal records each temporary change, and each command ends only its own."""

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
    ForeignKey,
    IntegerField,
    ManyToManyField,
    PositiveIntegerField,
    Q,
    SmallIntegerField,
    TextField,
)
from django.db.models.functions import Cast

from syzygy import Stage
from syzygy.database.journal.migration_lock import migration_lock
from syzygy.operations import ConvertFields
from tests.support.books import Books
from tests.support.commands import (
    migrate,
    migrate_accepting_loss,
    migrate_unrestored,
    read_status,
)
from tests.support.diagnostics import refused_with
from tests.support.fields import char, money
from tests.support.interference import before_statement, press_ctrl_c
from tests.support.marks import only_mysql, only_servers
from tests.support.relations import create
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import FREEZING_TRIGGER, applied, column, execute, query

CONVERT_N_TO_TEXT_LABEL = [
    migrations.AddField("Book", "label", char(default="")),
    ConvertFields(
        "Book", {"label": Cast("n", char())}, {"n": Cast("label", IntegerField())}
    ),
    migrations.RemoveField("Book", "n"),
]


class PostponedChange(NamedTuple):
    """An operation on the field "n", and the kinds of temporary change it needs."""

    field: Any
    options: dict[str, Any]
    operation: Any
    temporary_kinds: set[str]


POSTPONED_CHANGES = {
    "default": PostponedChange(
        IntegerField(), {}, migrations.RemoveField("Book", "n"), {"temporary default"}
    ),
    "foreign-key": PostponedChange(
        ForeignKey("shop.Book", CASCADE, db_column="n"),
        {},
        migrations.RemoveField("Book", "n"),
        {"dropped NOT NULL", "dropped foreign key"},
    ),
    "join-table": PostponedChange(
        ManyToManyField("shop.Book"),
        {},
        migrations.RemoveField("Book", "n"),
        {"dropped foreign key"},
    ),
    "unique": PostponedChange(
        IntegerField(unique=True, null=True),
        {},
        migrations.AlterField("Book", "n", IntegerField()),
        {"dropped UNIQUE"},
    ),
    "decimal": PostponedChange(
        money(6, 2),
        {},
        migrations.AlterField("Book", "n", money(6, 3)),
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
each_postponed_change = pytest.mark.parametrize(
    "change", POSTPONED_CHANGES.values(), ids=POSTPONED_CHANGES
)


def get_rollback_arguments(by_release: bool) -> list[str]:
    """Return the arguments that roll back to 0001, by release or by migration."""
    return ["--rollback-to", old_release()] if by_release else ["shop", "0001"]


@each_postponed_change
def test_change_is_on_record_until_its_migration_is_applied(
    books: Books, change: PostponedChange
) -> None:
    """Each case is a postponed operation and the temporary changes that it needs.

    For example, removing a required field needs a temporary default.
    """
    books.deploy(n=change.field, options=change.options)
    books.add(change.operation, name="change")

    migrate("--pre-deploy")
    status = read_status()
    assert status["postponed"] == ["shop.0002_change"]
    assert {each["kind"] for each in status["temporary"]} == change.temporary_kinds
    assert {(each["table"], each["migration"]) for each in status["temporary"]} == {
        ("shop_book", "shop.0002_change")
    }

    migrate("--pre-deploy", "--check")
    migrate()
    status = read_status()
    assert status["postponed"] == []
    assert status["temporary"] == []
    assert status["next"] == "Nothing."
    books.assert_same_as_django()


@each_postponed_change
@pytest.mark.parametrize("by_release", [False, True])
def test_old_release_ends_temporary_changes_only_when_it_rolls_back(
    books: Books, change: PostponedChange, by_release: bool
) -> None:
    """Each case is a postponed operation, such as removing a required field.

    After --pre-deploy, the old release's plain migrate must keep the temporary changes,
    such as a default for that field. Its rollback, with --rollback-to or to 0001, ends
    them.
    """
    books.deploy(n=change.field, options=change.options)
    books.add(change.operation, name="change")

    migrate("--pre-deploy")
    books.delete("0002_change")  # Check out the old release.
    migrate()  # A pod of the old release restarts.
    assert len(read_status()["temporary"]) == len(change.temporary_kinds)

    migrate(*get_rollback_arguments(by_release))
    assert read_status()["next"] == "Nothing."
    # Compare with "other", which is still at 0001. Only compare counts, because Django
    # names some constraints differently when it adds them to an existing column.
    assert count_schema_lines("default") == count_schema_lines("other")
    assert count_restrictions("default") == count_restrictions("other")


def count_schema_lines(alias: str) -> int:
    # On MariaDB, a check that is added to an existing column has a line of its own.
    return sum(not re.search("CONSTRAINT .* CHECK", line) for line in schema(alias))


def count_restrictions(alias: str) -> list[int]:
    """Count how often each kind of restriction appears in a database's schema."""
    words = "NOT NULL", "UNIQUE", "REFERENCES", "CHECK", "DEFAULT", "6,2", "unsigned"
    return [" ".join(schema(alias)).count(word) for word in words]


@pytest.mark.parametrize("by_release", [False, True])
def test_rollback_without_the_files_drops_the_sync_triggers(
    books: Books, by_release: bool
) -> None:
    """The new columns stay and size keeps its default, but label isn't synced."""
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)), name="size")
    books.add(*CONVERT_N_TO_TEXT_LABEL, name="label")

    migrate("--pre-deploy")
    books.delete("0002_size", "0003_label")  # Check out the old release.
    output = migrate(*get_rollback_arguments(by_release))
    assert "this release doesn't have their files" in output
    assert "  shop.0002_size\n  shop.0003_label\n" in output

    execute("INSERT INTO shop_book (title, n) VALUES ('old', 2)")
    assert column("label") == ["1", None]
    assert column("size") == [3, 3]

    columns = {each["column"] for each in read_status()["temporary"]}
    assert "n" not in columns
    assert "size" in columns


@pytest.mark.parametrize("by_release", [False, True])
def test_rollback_keeps_the_column_of_a_later_release(
    books: Books, by_release: bool
) -> None:
    """An unknown later release has added "pages". Only "size" is dropped."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "size", IntegerField(null=True, unique=True)))

    migrate("--pre-deploy")
    execute("ALTER TABLE shop_book ADD COLUMN pages integer")
    execute("UPDATE shop_book SET pages = 7")
    MigrationRecorder(connection).record_applied("shop", "0002_later")
    migrate(*get_rollback_arguments(by_release))

    assert query("SELECT * FROM shop_book") == [(1, "a", 7)]


def test_older_release_keeps_the_journal_entry_of_an_unknown_constraint(
    books: Books,
) -> None:
    """--pre-deploy drops the check early, for a removal that's still postponed.

    A release that has neither migration then runs migrate, and must not forget that.
    """
    books.deploy(n=IntegerField())
    books.add(
        migrations.AddConstraint(
            "Book", CheckConstraint(condition=Q(n__gt=0), name="positive")
        ),
        name="add",
    )
    migrate()
    books.add(
        migrations.RemoveConstraint("Book", "positive"),
        name="remove",
        stage="post_deploy",
    )

    migrate("--pre-deploy")
    books.delete("0002_add", "0003_remove")  # Check out the first release.
    migrate()
    assert "Dropped constraint shop_book.positive" in migrate("--status")


def test_change_of_an_interrupted_step_stays_on_record(books: Books) -> None:
    """The temporary default must still be dropped in the end."""
    books.deploy()
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))

    migrate("--pre-deploy")
    # Pretend that the command was killed before it marked the change as made.
    execute("UPDATE syzygy_temporary_change SET status = 'intended'")
    migrate("--pre-deploy")
    migrate()

    books.assert_same_as_django()


def test_postponed_alteration_keeps_the_default_of_a_new_column(books: Books) -> None:
    """The old release omits size, so it still needs the first temporary default."""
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
    books.add(
        migrations.AlterField("Book", "n", IntegerField(default=3)),
        stage=Stage.PRE_DEPLOY,
    )

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old')")

    assert column("n") == [3]


def test_column_that_becomes_required_before_its_removal_may_be_omitted(
    books: Books,
) -> None:
    """The INSERT omits n once it's required, so it needs a temporary default."""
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
    """The temporary default is recorded, so the post-deploy stage drops it."""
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
    """Ctrl-C comes after the default is dropped, but before its entry is deleted."""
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
    """SQLite has to rebuild the table, which would drop its triggers."""
    books.deploy(n=IntegerField(), code=char())
    books.insert(title="a", n=1, code="x")
    execute(FREEZING_TRIGGER)  # It cancels every update of n.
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
    books.deploy(
        n=IntegerField(),
        options={
            "constraints": [CheckConstraint(condition=Q(n__gt=0), name="positive")]
        },
    )
    books.add(migrations.RemoveConstraint("Book", "positive"))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, n) VALUES ('new', -1)")
    assert "1 row in shop_book violates positive" in migrate_unrestored(
        "--rollback-to", old_release()
    )
    assert "Dropped constraint shop_book.positive" in migrate("--status")

    with refused_with("schema-not-restored"):
        migrate("--rollback-to", old_release())

    execute("DELETE FROM shop_book")
    migrate("--rollback-to", old_release())
    assert read_status()["temporary"] == []
    assert schema() == schema("other")


def test_target_keeps_what_its_postponed_ancestor_has_relaxed(books: Books) -> None:
    """Unapplying 0004 keeps the temporary default of 0002, which is still postponed."""
    books.deploy(n=IntegerField())
    books.add(migrations.RemoveField("Book", "n"))
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)))
    books.add(migrations.AddField("Book", "pages", IntegerField(null=True)))

    migrate("--pre-deploy")
    migrate("shop", "0003")
    assert applied() == ["0001", "0003"]

    execute("INSERT INTO shop_book (title) VALUES ('a')")


def test_faked_migration_leaves_nothing_on_record(books: Books) -> None:
    books.deploy(n=IntegerField())
    books.add(migrations.RemoveField("Book", "n"))

    migrate("--pre-deploy")
    execute("ALTER TABLE shop_book DROP COLUMN n")
    migrate("--fake")
    migrate()

    assert read_status()["temporary"] == []


def test_manual_change_stops_the_command_until_it_is_settled(books: Books) -> None:
    """Someone recreates the column by hand, without its temporary default."""
    books.deploy(n=IntegerField())
    books.add(migrations.RemoveField("Book", "n"))

    migrate("--pre-deploy")
    execute("ALTER TABLE shop_book DROP COLUMN n")
    execute("ALTER TABLE shop_book ADD COLUMN n integer")
    with refused_with("journal-mismatch") as error:
        migrate()
    assert "but the column has no default" in str(error.value)
    assert applied() == ["0001"]

    execute(str(error.value).splitlines()[-1])  # The error ends with SQL to run.
    migrate()
    books.assert_same_as_django()


@only_mysql
def test_relaxed_and_restored_column_keeps_what_sql_has_added(books: Books) -> None:
    """MySQL redefines a whole column to allow NULL, and again to disallow it.

    That must not lose the collation and the comment, which Django doesn't know about.
    """
    collation_and_comment = """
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
        assert query(collation_and_comment) == [("utf8mb4_bin", "5%")]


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
    """One release's post-deploy stage runs after the next one's pre-deploy stage."""
    books.deploy(n=money(6, 2))
    books.insert(title="a", n=1)
    books.add(migrations.AlterField("Book", "n", money(6, 3)))

    migrate("--pre-deploy")
    books.add(migrations.RemoveField("Book", "n"), name="next_release")
    migrate("--pre-deploy")
    books.delete("0003_next_release")
    migrate_accepting_loss()
    # This omits n, so it only works if n still has its temporary default.
    execute("INSERT INTO shop_book (title) VALUES ('by the next release')")


def test_status_never_advises_to_roll_back_the_next_release(books: Books) -> None:
    """One release is rolled back without its migration file, and another follows."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "size", IntegerField(null=True)), name="size")

    migrate("--pre-deploy")
    books.project.path("shop", "0002_size").unlink()
    migrate("--rollback-to", old_release())
    books.add(migrations.AddField("Book", "pages", IntegerField(null=True)))
    migrate("--pre-deploy")

    assert "--rollback-to" not in read_status()["next"]


@pytest.mark.parametrize(
    "deletion",
    [
        migrations.SeparateDatabaseAndState([], [migrations.DeleteModel("Book")]),
        migrations.RunSQL("", "", state_operations=[migrations.DeleteModel("Book")]),
    ],
    ids=["separate", "noop-sql"],
)
def test_default_ends_after_its_model_has_moved_to_another_app(
    books: Books, deletion: Any
) -> None:
    """Book moves to "press" in the deployment that gives size a temporary default.

    The default must still be dropped, so an INSERT without a size fails in the end.
    """
    books.deploy()
    books.insert(title="a")
    size = IntegerField(default=3)
    books.add(migrations.AddField("Book", "size", size))
    books.add(deletion, name="move", stage=Stage.PRE_DEPLOY)
    fields: Any = [
        ("id", BigAutoField(primary_key=True)),
        ("title", char()),
        ("size", size),
    ]
    create = migrations.SeparateDatabaseAndState(
        state_operations=[
            migrations.CreateModel("Book", fields, {"db_table": "shop_book"})
        ]
    )
    books.project.add(
        "press",
        "0001_step",
        [create],
        dependencies=[("shop", "0003_move")],
        stage=Stage.PRE_DEPLOY,
    )

    migrate("--pre-deploy")
    migrate()

    with pytest.raises(DatabaseError):
        execute("INSERT INTO shop_book (title) VALUES ('without a size')")


@only_servers
@pytest.mark.parametrize("action", ["SET DEFAULT 3", "SET DEFAULT 5", "DROP DEFAULT"])
def test_sql_replaces_a_temporary_default(books: Books, action: str) -> None:
    """What RunSQL does to size's default must outlast the post-deploy stage.

    That stage would otherwise drop the default, taking it for the temporary one.
    """
    books.deploy()
    books.insert(title="a")
    books.add(
        migrations.AddField("Book", "size", IntegerField(default=3)),
        migrations.RunSQL(f"ALTER TABLE shop_book ALTER COLUMN size {action}", ""),
        stage=Stage.PRE_DEPLOY,
    )

    migrate("--pre-deploy")
    migrate()

    books.assert_same_as_django()


@only_mysql
@pytest.mark.parametrize(
    "action",
    [
        "MODIFY size integer NOT NULL DEFAULT 5",
        "MODIFY COLUMN `size` integer DEFAULT 5 NOT NULL",
        "CHANGE size size integer NOT NULL DEFAULT 5",
    ],
)
def test_default_of_a_redefined_column_stays(books: Books, action: str) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    books.add(migrations.RunSQL(f"ALTER TABLE shop_book {action}", ""))

    migrate("--pre-deploy")
    migrate()

    books.assert_same_as_django()
    books.insert(title="b")
    assert column("size") == [3, 5]


@only_mysql
def test_temporary_default_goes_if_sql_redefines_another_column(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    sql = "ALTER TABLE shop_book MODIFY title varchar(50) NOT NULL DEFAULT 'size'"
    books.add(migrations.RunSQL(sql, ""))

    migrate("--pre-deploy")
    migrate()

    books.assert_same_as_django()


def test_squash_of_a_migration_that_is_applied_in_part_is_refused(books: Books) -> None:
    """0002 converts n to the text field label, and is squashed between its stages."""
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    books.add(*CONVERT_N_TO_TEXT_LABEL, name="convert")

    migrate("--pre-deploy")
    books.project.add(
        "shop",
        "0002_squashed",
        CONVERT_N_TO_TEXT_LABEL,
        dependencies=[("shop", "0001_step")],
        replaces=[("shop", "0002_convert")],
    )
    with refused_with("squash-of-unfinished") as error:
        migrate()
    assert "0002_convert is only partially applied" in str(error.value)

    books.project.path("shop", "0002_squashed").unlink()
    migrate()
    books.assert_same_as_django()


def test_datetime_field_is_removed_without_use_tz(books: Books, settings: Any) -> None:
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
    ("field_class", "options"), [(CharField, {"max_length": 20}), (TextField, {})]
)
def test_default_outlasts_a_later_alteration(
    books: Books, field_class: Any, options: dict[str, Any], default: str
) -> None:
    """SQLite and MySQL have to repeat the default that an earlier command has set."""
    books.deploy()
    books.insert(title="a")
    books.add(
        migrations.AddField("Book", "note", field_class(default=default, **options))
    )

    migrate("--pre-deploy")
    books.add(
        migrations.AlterField(
            "Book",
            "note",
            field_class(default=default, db_comment="Free text", **options),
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
    """The old release's isbn uses the column "code", which the new field needs."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "isbn", char(null=True, db_column="code")))
    migrate()
    books.add(migrations.RemoveField("Book", "isbn"))
    books.add(migrations.AddField("Book", "code", IntegerField(null=True)))

    with refused_with("taken-column") as error:
        migrate("--pre-deploy")

    assert "uses the column code for its field isbn" in str(error.value)
    assert applied() == ["0001", "0002"]


def swap_book_for_a_model_with_the_same_table(books: Books, settings: Any) -> None:
    """Make ``Book`` replace a swappable model that has the field "code".

    A custom user model does the same to ``auth.User`` if it keeps the table auth_user.
    """
    settings.PRESS_BOOK_MODEL = "shop.Book"
    options = {"swappable": "PRESS_BOOK_MODEL", "db_table": "shop_book"}
    books.project.add("press", "0001_initial", [create("Book", options, code=char())])


def test_default_ends_if_a_swapped_model_has_the_same_column(
    books: Books, settings: Any
) -> None:
    swap_book_for_a_model_with_the_same_table(books, settings)
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "code", char(default="x")))

    migrate("--pre-deploy")
    migrate()

    books.assert_same_as_django()


@pytest.mark.parametrize("field", [char(), char(unique=True)], ids=["default", "NULL"])
def test_rollback_restores_a_column_that_a_swapped_model_has_too(
    books: Books, settings: Any, field: Any
) -> None:
    swap_book_for_a_model_with_the_same_table(books, settings)
    books.deploy(code=field)
    books.insert(title="a", code="x")
    before = schema()
    books.add(migrations.RemoveField("Book", "code"))

    migrate("--pre-deploy")
    migrate("--rollback-to", old_release())

    assert schema() == before
    assert read_status()["temporary"] == []


@pytest.mark.parametrize("replacement", ["shop.Book", "shop.book", None])
def test_default_ends_if_a_swappable_model_is_not_swapped(
    books: Books, settings: Any, replacement: str | None
) -> None:
    settings.SHOP_BOOK_MODEL = replacement
    books.deploy(options={"swappable": "SHOP_BOOK_MODEL"})
    books.insert(title="a")
    books.add(migrations.AddField("Book", "code", char(default="x")))

    migrate("--pre-deploy")
    migrate()

    books.assert_same_as_django()


def test_sql_index_is_judged_by_the_model_that_replaces_a_swapped_one(
    books: Books, settings: Any
) -> None:
    """Only the replacement has "isbn", where the old release may write duplicates."""
    swap_book_for_a_model_with_the_same_table(books, settings)
    books.deploy(isbn=char())
    books.insert(title="a", isbn="1")
    books.add(migrations.RunSQL("CREATE UNIQUE INDEX one_isbn ON shop_book (isbn)"))

    migrate("--pre-deploy")

    assert read_status()["postponed"] == ["shop.0002_step"]
