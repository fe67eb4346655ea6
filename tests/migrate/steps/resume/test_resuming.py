"""On MySQL, a migration stops halfway. It continues on proof, or where it is told."""

from __future__ import annotations

import json
import re
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest
from django.core.management import CommandError
from django.core.signing import Signer
from django.db import OperationalError, connection, migrations
from django.db.migrations.operations.base import Operation
from django.db.models import (
    BigAutoField,
    CheckConstraint,
    F,
    Index,
    Q,
    UniqueConstraint,
    UUIDField,
)

from syzygy.operations import Backfill
from tests.support.books import Books, rename_by_conversion
from tests.support.commands import migrate
from tests.support.fields import char, refer
from tests.support.interference import before, client
from tests.support.marks import only_mysql
from tests.support.planned import read_plan
from tests.support.resuming import ResumeRefusal
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import applied, column, execute, query

pytestmark = only_mysql

ENTRIES = "syzygy_temporary_change"
UNFINISHED = "kind = 'unfinished statement'"
UPDATE = "UPDATE shop_book SET title = concat(title, '+')"
FAIL = "INSERT INTO missing VALUES (1)"
FAILING = migrations.RunSQL(FAIL, migrations.RunSQL.noop)
ADD_A = migrations.AddField("Book", "a", char(10, default="x"))
ADD_B = migrations.AddField("Book", "b", char(10, null=True))
UNIQUE = migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u"))
INDEX = migrations.AddIndex("Book", Index(fields=["title", "id"], name="i"))
DUPLICATE = "INSERT INTO shop_book (id, title, sequel) VALUES (2, 'a', 1)"
ADD_X = "ALTER TABLE shop_book ADD x integer"


@pytest.fixture(autouse=True)
def _deployed(books: Books) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    # MySQL 9.6 rejects a row that refers to its own generated key.
    books.execute_in_both(
        "INSERT INTO shop_book (id, title, sequel) VALUES (1, 'a', 1)"
    )


def allow_null(**options: Any) -> Operation:
    """Django drops the foreign key, alters the column, and adds the key again."""
    field = refer("shop.Book", null=True, db_column="sequel", **options)
    return migrations.AlterField("Book", "sequel", field)


def create_link(length: int, indexed: str, condition: Q | None = None) -> Operation:
    """Return an operation whose second statement fails for a long indexed field."""
    fields = [
        ("id", BigAutoField(primary_key=True)),
        ("kind", char(10)),
        ("url", char(length)),
    ]
    index = Index(fields=["id", indexed], name="by_field", condition=condition)
    return migrations.CreateModel("Link", fields, {"indexes": [index]})


def fail_to_migrate(*arguments: str) -> str:
    with pytest.raises(CommandError) as caught:
        migrate(*arguments)
    return str(caught.value)


def cancel_at(statement: str, *arguments: str) -> None:
    def cancel() -> None:
        raise OperationalError(1317, "Query execution was interrupted")

    with before(statement, cancel):
        fail_to_migrate(*arguments)


def interrupt_at(statement: str, *arguments: str, has_run: bool = False) -> None:
    """Press Ctrl+C during a statement. As after a kill, nothing more is recorded."""

    def interrupt(run: Any, sql: str, *rest: Any) -> Any:
        if not re.match(statement, sql):
            return run(sql, *rest)
        if has_run:
            run(sql, *rest)
        raise KeyboardInterrupt

    with connection.execute_wrapper(interrupt), pytest.raises(KeyboardInterrupt):
        migrate(*arguments)


def reject(*arguments: str) -> str:
    """Return the message of a command that fails before any change."""
    state = schema(), column("title"), applied()
    message = fail_to_migrate(*arguments)
    assert (schema(), column("title"), applied()) == state
    return message


def refuse_to_resume(*arguments: str) -> ResumeRefusal:
    """Return the refusal to resume a migration."""
    return ResumeRefusal(reject(*arguments))


def read_entry() -> Any:
    [(definition,)] = query(f"SELECT definition FROM {ENTRIES} WHERE {UNFINISHED}")
    return json.loads(definition)


def write_entry(definition: object) -> None:
    with connection.cursor() as cursor:
        sql = f"UPDATE {ENTRIES} SET definition = %s WHERE {UNFINISHED}"
        cursor.execute(sql, [json.dumps(definition)])


@contextmanager
def replaying_entry() -> Iterator[None]:
    """Copy the entry, and put the copy into the journal after the block."""
    [row] = query(f"SELECT * FROM {ENTRIES} WHERE {UNFINISHED}")
    yield
    with connection.cursor() as cursor:
        cursor.execute(f"INSERT INTO {ENTRIES} VALUES %s", [row])


def add_earlier_migration(books: Books) -> None:
    """Write a migration that changes rows, and runs before the interrupted one."""
    books.project.add(
        "shop",
        "0001_other",
        [migrations.RunSQL(UPDATE)],
        dependencies=[("shop", "0001_step")],
        run_before=[("shop", "0002_step")],
    )


def fail_on_duplicate(books: Books, *operations: Operation, **attributes: Any) -> None:
    """Run operations and a unique constraint, which fails. Then correct the rows."""
    books.add(*operations, UNIQUE, **attributes)
    execute(DUPLICATE)
    assert "Duplicate" in fail_to_migrate()
    execute("DELETE FROM shop_book WHERE id = 2")


def assert_finished(books: Books) -> None:
    books.assert_same_as_django()
    assert not query(f"SELECT kind FROM {ENTRIES}")


# What continues by itself.


def test_corrected_rows(books: Books) -> None:
    fail_on_duplicate(books, ADD_A, INDEX)
    planned = [sql for step in read_plan() for sql in step["sql"]]
    assert planned == ["ALTER TABLE `shop_book` ADD CONSTRAINT `u` UNIQUE (`title`)"]
    assert "Resuming at operation 3." in migrate()
    assert_finished(books)


@pytest.mark.parametrize(
    "corrected", [[], [ADD_B, UNIQUE], [migrations.RunSQL(UPDATE)]]
)
def test_correction_of_what_has_not_run(books: Books, corrected: list[Any]) -> None:
    books.add(ADD_A, FAILING, migrations.AddField("Book", "c", char(default="")))
    fail_to_migrate("--pre-deploy")
    books.correct(ADD_A, *corrected, stage="pre_deploy")
    migrate("--pre-deploy")
    migrate()
    assert_finished(books)


def test_lock_timeout(books: Books, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("syzygy.database.backends.timeouts.GIVE_UP_AFTER", 0)
    books.add(create_link(200, "url"), ADD_B)
    with client("BEGIN", "SELECT title FROM shop_book"):
        assert "Gave up waiting" in fail_to_migrate()
    migrate()
    assert_finished(books)


def test_migration_that_was_reverted_by_hand_starts_again(books: Books) -> None:
    fail_on_duplicate(books, ADD_B, INDEX, create_link(200, "url"))
    execute("ALTER TABLE shop_book DROP b, DROP INDEX i; DROP TABLE shop_link")
    books.correct(ADD_A, UNIQUE)
    assert "Resuming at operation 1." in migrate()
    assert_finished(books)


@pytest.mark.parametrize(
    ("first", "second"), [([], ["--pre-deploy"]), (["--pre-deploy"], [])]
)
def test_other_stage_continues(
    books: Books, first: list[str], second: list[str]
) -> None:
    books.add(ADD_A, INDEX)
    cancel_at("CREATE INDEX", *first)
    migrate(*second)
    migrate()
    assert_finished(books)


def test_other_tables_may_change(books: Books) -> None:
    fail_on_duplicate(books, create_link(200, "url"))
    execute(ADD_X)
    migrate()
    assert applied() == ["0001", "0002"]


def test_nulls_that_were_written_meanwhile_are_filled(books: Books) -> None:
    books.add(ADD_B)
    books.add(migrations.AlterField("Book", "b", char(10, default="x")))
    cancel_at("ALTER TABLE .shop_book. MODIFY")
    execute("UPDATE shop_book SET b = NULL")
    migrate()
    assert_finished(books)


def test_migration_may_revert_its_own_changes(books: Books) -> None:
    renames = [
        migrations.AlterModelTable("Book", "other"),
        migrations.AlterModelTable("Book", None),
    ]
    fail_on_duplicate(books, INDEX, migrations.RemoveIndex("Book", "i"), *renames)
    assert "Resuming at operation 5." in migrate()
    assert_finished(books)


def test_fake_deletes_the_entry(books: Books) -> None:
    fail_on_duplicate(books, migrations.RunSQL(UPDATE.replace("'+'", "''")))
    execute("ALTER TABLE shop_book ADD CONSTRAINT u UNIQUE (title)")
    migrate("--fake")
    assert_finished(books)


def test_fake_initial_does_not_skip_half_of_a_migration(books: Books) -> None:
    books.add(create_link(200, "url"), initial=True)
    cancel_at("CREATE INDEX")
    migrate("--fake-initial")
    assert_finished(books)


def test_stored_statement_takes_no_long_lock(books: Books, settings: Any) -> None:
    books.add(allow_null())
    cancel_at("ALTER TABLE .shop_book. ADD CONSTRAINT")
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    assert "--allow-long-locks" in reject()
    migrate("--allow-long-locks")
    assert_finished(books)


def test_another_process_recognizes_the_operations(books: Books) -> None:
    known = CheckConstraint(condition=Q(title__in={"a", "b", "c"}), name="known")
    books.add(
        migrations.AddField("Book", "token", UUIDField(default=uuid.uuid4, null=True)),
        migrations.AddConstraint("Book", known),
        migrations.AlterUniqueTogether("Book", {("title", "id"), ("token", "id")}),
        migrations.RunPython(migrations.RunPython.noop),
        FAILING,
        stage="pre_deploy",
    )
    assert books.project.run("migrate", PYTHONHASHSEED="1").returncode == 1
    execute("CREATE TABLE missing (n integer)")
    done = books.project.run("migrate", PYTHONHASHSEED="2")
    assert done.returncode == 0, done.stderr


# Edited files.


@pytest.mark.parametrize(
    "edited",
    [
        [migrations.AddField("Book", "a", char(20, default="x")), ADD_B],
        [ADD_B, ADD_A],
        [ADD_B],
        [migrations.RunSQL(UPDATE), ADD_A, ADD_B],
    ],
    ids=["edited", "reordered", "removed", "inserted"],
)
def test_edit_of_what_has_run_is_refused(books: Books, edited: list[Any]) -> None:
    books.add(ADD_A, ADD_B, FAILING)
    fail_to_migrate("--pre-deploy")
    books.correct(*edited)
    add_earlier_migration(books)
    refusal = refuse_to_resume("--pre-deploy")
    assert "was edited" in refusal.message
    assert set(refusal.statuses.values()) == {"unknown"}
    execute("ALTER TABLE shop_book DROP a, DROP b")
    migrate("--pre-deploy")
    migrate()
    assert_finished(books)


def test_restored_file_is_resumed(books: Books) -> None:
    longer = char(20, default="x")
    books.add(ADD_A, FAILING)
    fail_to_migrate()
    books.correct(migrations.AddField("Book", "a", longer))
    assert "Restore that part of the file" in refuse_to_resume().message
    books.correct(ADD_A, migrations.AlterField("Book", "a", longer))
    migrate()
    assert_finished(books)


def test_half_of_an_edited_operation_is_reverted_by_hand(books: Books) -> None:
    books.add(ADD_B, create_link(4000, "url"))
    assert "too long" in fail_to_migrate()
    assert "first reverse its changes by hand" in fail_to_migrate()
    books.correct(ADD_B, create_link(200, "url"))
    refusal = refuse_to_resume()
    assert "CREATE TABLE `shop_link`" in refusal.message
    assert "has no operation or statement 2.2" in reject(*refusal.resume_at("2.2"))
    execute("DROP TABLE shop_link")
    migrate()
    assert_finished(books)


def test_operation_whose_first_part_has_run_is_not_edited(books: Books) -> None:
    # The column is added empty, and becomes unique in a later part.
    token = migrations.AddField(
        "Book", "token", UUIDField(default=uuid.uuid4, unique=True)
    )
    books.add(token)
    cancel_at("ALTER TABLE .shop_book. (?!ADD COLUMN)")
    books.correct(
        migrations.AddField("Book", "token", char(99, default=uuid.uuid4, unique=True))
    )
    refusal = refuse_to_resume()
    books.correct(token)
    assert "has only partly run" in reject(*refusal.resume_at("2"))
    migrate(*refusal.resume_at("1.1"))
    assert applied() == ["0001", "0002"]


def test_noop_that_has_got_code_is_not_skipped(books: Books) -> None:
    books.add(ADD_B, migrations.RunPython(migrations.RunPython.noop), FAILING)
    fail_to_migrate()
    books.correct(ADD_B, migrations.RunPython(append))
    migrate(*refuse_to_resume().resume_at("2"))
    assert_finished(books)


def test_edit_of_an_operation_with_a_lambda_is_noticed(books: Books) -> None:
    books.add(migrations.AddField("Book", "a", char(10, default="x")), FAILING)
    path = books.project.path("shop", "0002_step")
    path.write_text(path.read_text().replace("default='x'", "default=lambda: 'x'"))
    assert books.project.run("migrate").returncode == 1
    path.write_text(path.read_text().replace("max_length=10", "max_length=200"))
    assert "was edited" in books.project.run("migrate").stderr


# Tables that were changed by hand.


@pytest.mark.parametrize(
    ("change", "place"),
    [
        ("DROP INDEX i", "2"),
        ("DROP INDEX i, MODIFY title varchar(20)", "1"),
        ("ADD x integer", "3"),
    ],
    ids=["reverted", "inexact", "unrelated"],
)
def test_changed_table_is_refused(books: Books, change: str, place: str) -> None:
    fail_on_duplicate(books, migrations.AlterField("Book", "title", char(90)), INDEX)
    execute(f"ALTER TABLE shop_book {change}")
    refusal = refuse_to_resume()
    assert "have changed since then: shop_book." in refusal.message
    assert refusal.statuses == {"1": "done", "2": "done", "3": "to do"}
    assert f"Resuming at operation {place}." in migrate(*refusal.resume_at(place))
    if place == "3":
        execute("ALTER TABLE shop_book DROP x")
    assert_finished(books)


@pytest.mark.parametrize(
    ("operations", "statement", "change"),
    [
        ([UNIQUE], ".* ADD CONSTRAINT", "ADD INDEX for_reports (title)"),
        ([INDEX, ADD_B], ".* ADD COLUMN", "DROP INDEX i, ADD x integer"),
        (
            [ADD_B, INDEX, migrations.RemoveField("Book", "title")],
            ".* DROP COLUMN",
            "DROP INDEX i, ADD x integer",
        ),
        (
            [
                ADD_B,
                migrations.AddIndex("Book", Index(fields=["b"], name="i")),
                migrations.RemoveField("Book", "b"),
            ],
            ".* DROP COLUMN",
            "DROP INDEX i, ADD INDEX i (b, id)",
        ),
        (
            [
                ADD_B,
                INDEX,
                migrations.RemoveIndex("Book", "i"),
                migrations.AddIndex("Book", Index(fields=["b"], name="i")),
            ],
            r"CREATE INDEX .*\(.b.\)",
            "ADD INDEX i (title, id)",
        ),
        (
            [
                ADD_B,
                migrations.AlterField("Book", "b", char(10, null=True, db_default="x")),
            ],
            ".* ALTER COLUMN",
            "MODIFY b varchar(5)",
        ),
    ],
    ids=["other", "earlier", "before drop", "uses column", "is back", "other type"],
)
def test_change_by_hand_is_not_taken_for_the_interrupted_statement(
    books: Books, operations: list[Operation], statement: str, change: str
) -> None:
    books.add(*operations, stage="post_deploy")
    interrupt_at(statement)
    execute(f"ALTER TABLE shop_book {change}")
    refusal = refuse_to_resume()
    assert refusal.statuses[f"{len(operations)}.1"] == "unknown"


def test_swap_is_not_taken_for_a_reversal(books: Books) -> None:
    books.add(migrations.AddField("Book", "name", char(default="b")))
    names = [("title", "spare"), ("name", "title"), ("spare", "name")]
    books.add(*(migrations.RenameField("Book", *pair) for pair in names))
    interrupt_at(".* RENAME COLUMN .spare.", has_run=True)
    migrate(*refuse_to_resume().resume_at("4"))
    assert (column("title"), column("name")) == (["b"], ["a"])


def test_changed_action_of_a_foreign_key_is_noticed(books: Books) -> None:
    fail_on_duplicate(books, allow_null())
    [name] = re.findall(r"CONSTRAINT (\S+) FOREIGN KEY", "\n".join(schema()))
    execute(f"ALTER TABLE shop_book DROP FOREIGN KEY {name}")
    key = "FOREIGN KEY (sequel) REFERENCES shop_book (id) ON DELETE CASCADE"
    execute(f"ALTER TABLE shop_book ADD CONSTRAINT {name} {key}")
    refuse_to_resume()


def test_half_of_an_operation_is_not_left(books: Books) -> None:
    books.add(allow_null(), ADD_B)
    cancel_at("ALTER TABLE .shop_book. MODIFY")
    for change in ("DO 1", ADD_X):
        execute(change)
        for place in "12":
            message = reject("--resume-at", f"shop.0002_step:{place}")
            assert "Operation 1 of shop.0002_step has only partly run" in message
    refusal = refuse_to_resume()
    assert refusal.statuses == {
        "1": "partly done",
        "1.1": "done",
        "1.2": "to do",
        "1.3": "to do",
        "2": "to do",
    }
    migrate(*refusal.resume_at("1.2"))
    execute("ALTER TABLE shop_book DROP x")
    assert_finished(books)


def test_operation_that_was_completed_by_hand_is_left(books: Books) -> None:
    books.add(allow_null(), ADD_B)
    cancel_at("ALTER TABLE .shop_book. MODIFY")
    for statement in read_entry()["statements"][1:]:
        execute(statement)
    migrate(*refuse_to_resume().resume_at("2"))
    assert_finished(books)


# The project's code.


def copy_title(apps: Any, editor: Any) -> None:
    execute("UPDATE shop_book SET b = title", editor.connection.alias)


def append(apps: Any, editor: Any) -> None:
    execute(UPDATE, editor.connection.alias)


class Send(Operation):
    """Sends statements through the editor."""

    def __init__(self, statements: list[str]) -> None:
        self.statements = statements

    def state_forwards(self, *arguments: Any) -> None:
        pass

    def database_forwards(self, app_label: str, editor: Any, *states: Any) -> None:
        for statement in self.statements:
            editor.execute(statement)


@pytest.mark.parametrize(
    "copy",
    [
        migrations.RunPython(copy_title),
        migrations.RunSQL("UPDATE shop_book SET b = title"),
    ],
)
def test_copy_is_not_skipped(books: Books, copy: Operation) -> None:
    books.add(ADD_B, copy, migrations.RemoveField("Book", "title"), stage="post_deploy")
    cancel_at(".* DROP COLUMN")
    books.execute_in_both("UPDATE shop_book SET title = 'meanwhile'")
    refusal = refuse_to_resume()
    assert refusal.statuses == {"1": "done", "2": "done", "3": "to do"}
    # The user's word holds for one command.
    cancel_at(".* DROP COLUMN", *refusal.resume_at("3"))
    migrate(*refuse_to_resume().resume_at("2"))
    assert column("b") == ["meanwhile"]
    assert_finished(books)


@pytest.mark.parametrize(
    "code", [migrations.RunPython(append), migrations.RunSQL(UPDATE), Send([UPDATE])]
)
def test_code_is_not_repeated(books: Books, code: Operation) -> None:
    fail_on_duplicate(books, code)
    add_earlier_migration(books)
    for arguments in ([], ["--plan"]):
        refusal = refuse_to_resume(*arguments)
    migrate(*refusal.resume_at("2"))
    assert_finished(books)


def test_code_is_not_skipped_if_the_failed_operation_is_removed(books: Books) -> None:
    fail_on_duplicate(books, migrations.RunSQL(UPDATE))
    books.correct(migrations.RunSQL(UPDATE))
    refusal = refuse_to_resume()
    assert "or 2 if none do." in refusal.message
    migrate(*refusal.resume_at("2"))
    assert_finished(books)


@pytest.mark.parametrize("script", [migrations.RunSQL, Send])
def test_half_of_a_script_is_not_resumed(books: Books, script: Any) -> None:
    books.add(ADD_B, script([UPDATE, FAIL]), ADD_A)
    fail_to_migrate()
    refusal = refuse_to_resume()
    assert refusal.statuses == {"1": "done", "2": "unknown", "3": "to do"}
    execute("UPDATE shop_book SET title = 'a'")
    books.correct(ADD_B, script([UPDATE, ADD_X]), ADD_A)
    migrate(*refusal.resume_at("2"))
    assert_finished(books)


def test_operations_in_an_own_transaction_are_unknown(books: Books) -> None:
    locking = ["LOCK TABLES shop_book WRITE", UPDATE, FAIL, "UNLOCK TABLES"]
    books.add(ADD_B, *map(migrations.RunSQL, locking))
    fail_to_migrate()
    assert list(refuse_to_resume().statuses.values()) == ["done", *4 * ["unknown"]]


def test_code_that_the_server_rejects_has_not_run(books: Books) -> None:
    books.add(ADD_B, migrations.RunSQL([FAIL, UPDATE]))
    fail_to_migrate()
    books.correct(ADD_B, migrations.RunSQL([UPDATE]))
    migrate()
    assert_finished(books)


COPY = Backfill("Book", "b", F("title"))


@pytest.mark.parametrize("stop", [cancel_at, interrupt_at])
def test_backfill_before_a_drop_runs_again(books: Books, stop: Any) -> None:
    books.add(ADD_B, COPY, migrations.RemoveField("Book", "title"), atomic=False)
    stop(".* DROP COLUMN")
    books.execute_in_both(DUPLICATE)
    migrate()
    assert column("b") == ["a", "a"]


def test_backfill_before_another_change_is_not_skipped(books: Books) -> None:
    books.add(ADD_B, COPY, ADD_A, migrations.RemoveField("Book", "title"), atomic=False)
    cancel_at(".* DROP COLUMN")
    execute("INSERT INTO shop_book (title, sequel, a) VALUES ('new', 1, '')")
    refusal = refuse_to_resume()
    execute("ALTER TABLE shop_book DROP a")
    migrate(*refusal.resume_at("2"))
    assert column("b") == ["a", "new"]


def test_conversion_without_triggers_runs_again(books: Books) -> None:
    books.add(*rename_by_conversion("title", "name", char()))
    interrupt_at(".* DROP COLUMN")
    books.execute_in_both("UPDATE shop_book SET title = 'meanwhile'")
    migrate()
    assert column("name") == ["meanwhile"]


def test_reverting_is_resumed_in_its_own_order(books: Books) -> None:
    books.add(ADD_A, migrations.RunSQL("DO 1", UPDATE), ADD_B)
    migrate()
    cancel_at(".* DROP COLUMN .a.", "shop", "0001")
    refusal = refuse_to_resume("shop", "0001")
    assert "Unapplying shop.0002_step was interrupted" in refusal.message
    assert re.search(r"3 +to do +Add field a", refusal.message)
    migrate("shop", "0001", *refusal.resume_at("3"))
    assert (applied(), column("title")) == (["0001"], ["a+"])


# The option.


@pytest.mark.parametrize(
    ("argument", "message"),
    [
        ("shop.0002_step:0", "has no operation or statement 0"),
        ("shop.0002_step:5", "has no operation or statement 5"),
        ("shop.0002_step:1.1", "has no operation or statement 1.1"),
        ("shop.0002_step:PLACE", "followed by an operation number"),
        ("shop.0002_step", "followed by an operation number"),
        ("shop.0001_step:1", "--resume-at accepts: shop.0002_step"),
    ],
)
def test_wrong_place_changes_nothing(books: Books, argument: str, message: str) -> None:
    fail_on_duplicate(books, ADD_B, migrations.RunSQL(UPDATE))
    entry = read_entry()
    assert message in reject("--resume-at", argument)
    assert read_entry() == entry


def test_plan_begins_at_the_place(books: Books) -> None:
    fail_on_duplicate(books, ADD_B, migrations.RunSQL(UPDATE))
    entry = read_entry()
    [step] = read_plan(*refuse_to_resume().resume_at("2"))
    assert step["sql"][0] == UPDATE
    assert read_entry() == entry


# Other commands.


def test_containers_of_both_releases_start(books: Books) -> None:
    books.add(ADD_B)
    migrate("--pre-deploy")
    fail_on_duplicate(books, INDEX, migrations.RunSQL(UPDATE), stage="post_deploy")
    assert "Interrupted and only partially applied" in migrate("--pre-deploy")
    migrate("--pre-deploy", "--check")
    path = books.project.path("shop", "0003_step")
    text = path.read_text()
    path.unlink()
    assert "Interrupted and only partially applied" in migrate()
    path.write_text(text)
    migrate(*refuse_to_resume().resume_at("3"))
    assert_finished(books)


def test_new_data_migration_corrects_the_rows(books: Books) -> None:
    books.add(ADD_B, UNIQUE)
    books.execute_in_both(DUPLICATE)
    fail_to_migrate()
    books.project.add(
        "shop",
        "0001_other",
        [migrations.RunSQL("DELETE FROM shop_book WHERE id = 2")],
        dependencies=[("shop", "0001_step")],
        run_before=[("shop", "0002_step")],
    )
    migrate()
    assert_finished(books)


@pytest.mark.parametrize(
    "later",
    [ADD_B, migrations.RemoveField("Book", "sequel")],
    ids=["migration", "temporary change"],
)
def test_next_release_does_not_alter_the_table(books: Books, later: Operation) -> None:
    fail_on_duplicate(books, migrations.AlterField("Book", "title", char(5)))
    books.add(later)
    message = reject("--pre-deploy")
    assert "no other step can alter shop_book" in message
    [arguments] = re.findall(r'the arguments "(.*?)"', message)
    migrate(*arguments.split())
    migrate("--pre-deploy")
    migrate()
    assert_finished(books)


@pytest.mark.parametrize(
    ("first", "second"), [([], ["--pre-deploy"]), (["--pre-deploy"], [])]
)
def test_migration_in_two_parts_is_finished_in_the_same_stage(
    books: Books, first: list[str], second: list[str]
) -> None:
    books.add(ADD_B, *rename_by_conversion("title", "name", char()))
    cancel_at(".* ADD COLUMN .name.", *first)
    [arguments] = re.findall(r'the arguments "(.*?)"', reject(*second))
    migrate(*arguments.split())
    migrate()
    assert_finished(books)


def test_temporary_default_is_not_dropped_meanwhile(books: Books) -> None:
    books.add(ADD_A)
    migrate("--pre-deploy")
    fail_on_duplicate(books, INDEX)
    assert "no other step can alter shop_book" in reject("shop", "0002")
    migrate()
    assert_finished(books)


def test_migration_is_abandoned(books: Books) -> None:
    fail_on_duplicate(books, ADD_B, migrations.RunSQL("DO 1"))
    books.project.path("shop", "0002_step").unlink()
    books.add(ADD_A)
    [option] = re.findall(r"--resume-at \S+\d", reject())
    execute("ALTER TABLE shop_book DROP b")
    migrate(*option.split())
    assert_finished(books)


@pytest.mark.parametrize(
    "operations",
    [
        [migrations.RemoveField("Book", "sequel")],
        [migrations.AlterField("Book", "b", char(30, default="x"))],
        [migrations.RemoveConstraint("Book", "u"), UNIQUE],
    ],
    ids=["dropped column", "not null", "replaced constraint"],
)
def test_pre_deploy_reverts_no_finished_operation(
    books: Books, operations: list[Operation]
) -> None:
    old_unique = UniqueConstraint(fields=["title", "id"], name="u")
    books.add(ADD_B, migrations.AddConstraint("Book", old_unique))
    migrate()
    books.add(*operations, migrations.RunSQL(UPDATE), stage="post_deploy")
    cancel_at("UPDATE shop_book")
    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


# SECRET_KEY.


@pytest.mark.parametrize("is_temporary", [False, True])
def test_entry_needs_the_old_key(
    books: Books, settings: Any, is_temporary: bool
) -> None:
    books.add(
        migrations.RemoveField("Book", "sequel") if is_temporary else allow_null()
    )
    cancel_at("ALTER TABLE .shop_book. MODIFY", "--pre-deploy")
    old_key = settings.SECRET_KEY
    settings.SECRET_KEY = "another key"
    assert "SECRET_KEY_FALLBACKS" in refuse_to_resume("--pre-deploy").message
    settings.SECRET_KEY_FALLBACKS = [old_key]
    migrate("--pre-deploy")
    migrate()
    assert_finished(books)


@pytest.mark.parametrize("key", ["", "another key"])
def test_place_is_accepted_without_the_key(
    books: Books, settings: Any, key: str
) -> None:
    fail_on_duplicate(books, ADD_B, INDEX)
    settings.SECRET_KEY = key
    refusal = refuse_to_resume()
    assert set(refusal.statuses.values()) == {"unknown"}
    migrate(*refusal.resume_at("3"))
    assert_finished(books)


def test_changed_table_of_a_temporary_change_is_refused(books: Books) -> None:
    books.add(migrations.RemoveField("Book", "sequel"))
    cancel_at("ALTER TABLE .shop_book. MODIFY", "--pre-deploy")
    execute(ADD_X)
    migrate("--pre-deploy", *refuse_to_resume("--pre-deploy").resume_at("1.2"))
    execute("INSERT INTO shop_book (title) VALUES ('new')")


# Forged entries.

ATTACK = "DROP TABLE victim"


@pytest.fixture
def victim() -> Iterator[None]:
    for alias in ("default", "other"):
        execute("CREATE TABLE victim (n integer)", alias)
    yield
    execute(ATTACK)  # It fails if the attack has succeeded.


@pytest.mark.parametrize("is_temporary", [False, True])
def test_forged_statement_does_not_run(
    books: Books, victim: None, is_temporary: bool
) -> None:
    books.add(
        migrations.RemoveField("Book", "sequel") if is_temporary else allow_null()
    )
    cancel_at("ALTER TABLE .shop_book. MODIFY", "--pre-deploy")
    entry = read_entry()
    write_entry(entry | {"statements": [ATTACK, ATTACK]})
    refusal = refuse_to_resume("--pre-deploy")
    assert "untrusted" in refusal.message
    assert ATTACK not in refusal.message
    assert "has no operation or statement" in reject(
        "--pre-deploy", *refusal.resume_at("1.2")
    )
    for statement in entry["statements"][1:]:
        execute(statement)
    migrate("--pre-deploy", *refusal.resume_at("1"))
    migrate()
    assert_finished(books)


@pytest.mark.parametrize("forged", [{}, {"place": "x"}, {"signature": 1}], ids=str)
def test_forged_entry_lets_no_step_alter_a_table(
    books: Books, forged: dict[str, Any]
) -> None:
    fail_on_duplicate(books, ADD_B, stage="post_deploy")
    write_entry(forged)
    migrate("--pre-deploy")
    assert "won't complete that drop" in reject("shop", "0001")
    books.add(create_link(200, "url"))
    assert "no other step can alter shop_link" in reject("--pre-deploy")


@pytest.mark.parametrize(
    "name",
    ["apply shop.0009_other", "unapply shop.0001_step", "alter a temporary change"],
)
def test_signature_is_valid_only_for_its_migration(books: Books, name: str) -> None:
    books.add(create_link(200, "url"))
    cancel_at("CREATE INDEX")
    execute(f"UPDATE {ENTRIES} SET column_name = '{name}' WHERE {UNFINISHED}")
    with suppress(CommandError):
        migrate("shop", "0001")
    assert not any("by_field" in line for line in schema())


def test_signature_has_the_salt_of_earlier_versions(books: Books) -> None:
    books.add(create_link(200, "url"))
    cancel_at("CREATE INDEX")
    signer = Signer(salt="syzygy.steps.resume.progress")
    assert signer.unsign(read_entry()["signature"])


@pytest.mark.parametrize("is_reverted", [False, True])
def test_copy_of_an_old_entry_runs_nothing(books: Books, is_reverted: bool) -> None:
    books.add(allow_null())
    cancel_at("ALTER TABLE .shop_book. MODIFY")
    with replaying_entry():
        migrate()
        if is_reverted:
            migrate("shop", "0001")
        execute(ADD_X)
    expected = schema()
    migrate("shop", "0001" if is_reverted else "0002")
    assert schema() == expected


def test_copy_of_an_old_temporary_change_runs_nothing(books: Books) -> None:
    books.add(migrations.RemoveField("Book", "sequel"))
    cancel_at("ALTER TABLE .shop_book. MODIFY", "--pre-deploy")
    with replaying_entry():
        migrate("--pre-deploy")
        migrate("--rollback-to", old_release())
        execute(ADD_X)
    assert "untrusted" in refuse_to_resume("--pre-deploy").message
