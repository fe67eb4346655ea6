"""Resume a migration that was interrupted halfway on MySQL, which can't roll back DDL.

``migrate`` resumes by itself if it can prove that doing so is safe. Otherwise, it lists
what has run and asks for ``--resume-at``.

The book that these tests insert is its own sequel. It has an explicit ID because MySQL
9.6 rejects a row that refers to its own generated key.
"""

import json
import re
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest
from django.core.management import CommandError
from django.core.signing import Signer
from django.db import connection, migrations
from django.db.migrations.operations.base import Operation
from django.db.models import (
    BigAutoField,
    BinaryField,
    CheckConstraint,
    F,
    Field,
    Index,
    Q,
    TextField,
    UniqueConstraint,
    UUIDField,
)

from syzygy import Stage
from syzygy.operations import Backfill
from tests.support.books import Books, rename_by_conversion
from tests.support.commands import migrate, run
from tests.support.diagnostics import refused_with
from tests.support.fields import char, refer
from tests.support.interference import before, cancel, client
from tests.support.marks import only_mysql
from tests.support.planned import read_plan
from tests.support.resuming import ResumeRefusal
from tests.support.rollbacks import old_release, without
from tests.support.schema import schema
from tests.support.sql import applied, column, execute, query

pytestmark = only_mysql


def make_foreign_key_nullable() -> Operation:
    """Return an operation that takes three statements.

    Django drops the foreign key, modifies the column, and adds the key again.
    """
    field = refer("shop.Book", null=True, db_column="sequel")
    return migrations.AlterField("Book", "sequel", field)


def create_link_model_with_index(url_length: int = 200) -> Operation:
    """Return an operation that runs CREATE TABLE and then CREATE INDEX "by_field".

    The second statement fails if the URL is too long to index.
    """
    fields = [
        ("id", BigAutoField(primary_key=True)),
        ("kind", char(10)),
        ("url", char(url_length)),
    ]
    index = Index(fields=["id", "url"], name="by_field")
    return migrations.CreateModel("Link", fields, {"indexes": [index]})


@contextmanager
def ctrl_c_at(statement: str, *, has_run: bool = False) -> Iterator[None]:
    """Press Ctrl+C during a statement. As after a kill, nothing more is recorded."""

    def interrupt(send: Any, sql: str, *rest: Any) -> Any:
        if not re.match(statement, sql):
            return send(sql, *rest)
        if has_run:
            send(sql, *rest)
        raise KeyboardInterrupt

    with connection.execute_wrapper(interrupt), pytest.raises(KeyboardInterrupt):
        yield


@contextmanager
def assert_no_changes() -> Iterator[None]:
    """Assert that the block doesn't change the schema, titles or applied migrations."""
    state = schema(), column("title"), applied()
    yield
    assert (schema(), column("title"), applied()) == state


def find_suggested_arguments(message: str) -> list[str]:
    """Return the arguments that an error tells the user to pass to ``migrate``."""
    [arguments] = re.findall(r'the arguments "(.*?)"', message)
    return list(arguments.split())


def read_saved_progress() -> Any:
    """Return the journal entry that says how far the interrupted step got."""
    [(definition,)] = query(
        "SELECT definition FROM syzygy_temporary_change "
        "WHERE kind = 'unfinished statement'"
    )
    return json.loads(definition)


def overwrite_saved_progress(definition: object) -> None:
    with connection.cursor() as cursor:
        sql = (
            "UPDATE syzygy_temporary_change SET definition = %s "
            "WHERE kind = 'unfinished statement'"
        )
        cursor.execute(sql, [json.dumps(definition)])


@contextmanager
def restoring_saved_progress_afterward() -> Iterator[None]:
    """Copy the interrupted step's journal entry, and reinsert it after the block."""
    [row] = query(
        "SELECT * FROM syzygy_temporary_change WHERE kind = 'unfinished statement'"
    )
    yield
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO syzygy_temporary_change VALUES %s", [row])


def add_title_update_before_0002(books: Books) -> None:
    """Write a migration that changes rows, and runs before the interrupted one."""
    books.project.add(
        "shop",
        "0001_other",
        [migrations.RunSQL("UPDATE shop_book SET title = concat(title, '+')")],
        dependencies=[("shop", "0001_step")],
        run_before=[("shop", "0002_step")],
    )


@contextmanager
def temporary_duplicate_title() -> Iterator[None]:
    """Insert a second book titled "a", and delete it after the block."""
    execute("INSERT INTO shop_book (id, title, sequel) VALUES (2, 'a', 1)")
    yield
    execute("DELETE FROM shop_book WHERE id = 2")


def assert_same_as_django_with_no_saved_progress(books: Books) -> None:
    books.assert_same_as_django()
    assert not query("SELECT kind FROM syzygy_temporary_change")


# Migrations that resume automatically


def test_migration_resumes_at_the_failed_operation_once_the_rows_are_fixed(
    books: Books,
) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AddField("Book", "a", char(10, default="x")),
        migrations.AddIndex("Book", Index(fields=["title", "id"], name="i")),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
    )
    with temporary_duplicate_title():
        assert "Duplicate" in run("migrate", status=1)

    planned = [sql for step in read_plan() for sql in step["sql"]]
    output = migrate()

    assert planned == ["ALTER TABLE `shop_book` ADD CONSTRAINT `u` UNIQUE (`title`)"]
    assert "Resuming at operation 3." in output
    assert_same_as_django_with_no_saved_progress(books)


@pytest.mark.parametrize(
    "corrected",
    [
        pytest.param([], id="removed"),
        pytest.param(
            [
                migrations.AddField("Book", "b", char(10, null=True)),
                migrations.AddConstraint(
                    "Book", UniqueConstraint(fields=["title"], name="u")
                ),
            ],
            id="other-operations",
        ),
        pytest.param(
            [migrations.RunSQL("UPDATE shop_book SET title = concat(title, '+')")],
            id="data-migration",
        ),
    ],
)
def test_operations_that_have_not_run_can_be_replaced(
    books: Books, corrected: list[Any]
) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    add_a = migrations.AddField("Book", "a", char(10, default="x"))
    books.add(
        add_a,
        migrations.RunSQL("INSERT INTO missing VALUES (1)", migrations.RunSQL.noop),
        migrations.AddField("Book", "c", char(default="")),
    )
    run("migrate", "--pre-deploy", status=1)

    books.correct(add_a, *corrected, stage=Stage.PRE_DEPLOY)
    migrate("--pre-deploy")
    migrate()

    assert_same_as_django_with_no_saved_progress(books)


def test_migration_resumes_after_a_lock_timeout(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new table is created, but an open transaction blocks the AddField."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    monkeypatch.setattr("syzygy.database.backends.timeouts.GIVE_UP_AFTER", 0)
    books.add(
        create_link_model_with_index(),
        migrations.AddField("Book", "b", char(10, null=True)),
    )
    with client("BEGIN", "SELECT title FROM shop_book"):
        assert "Gave up waiting" in run("migrate", status=1)

    migrate()

    assert_same_as_django_with_no_saved_progress(books)


def test_migration_that_was_reversed_by_hand_starts_over(books: Books) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AddField("Book", "b", char(10, null=True)),
        migrations.AddIndex("Book", Index(fields=["title", "id"], name="i")),
        create_link_model_with_index(),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
    )
    with temporary_duplicate_title():
        assert "Duplicate" in run("migrate", status=1)

    execute("ALTER TABLE shop_book DROP b, DROP INDEX i; DROP TABLE shop_link")
    books.correct(
        migrations.AddField("Book", "a", char(10, default="x")),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
    )
    assert "Resuming at operation 1." in migrate()

    assert_same_as_django_with_no_saved_progress(books)


@pytest.mark.parametrize(
    ("interrupted_arguments", "resuming_arguments"),
    [([], ["--pre-deploy"]), (["--pre-deploy"], [])],
)
def test_either_stage_resumes_what_the_other_one_started(
    books: Books, interrupted_arguments: list[str], resuming_arguments: list[str]
) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AddField("Book", "a", char(10, default="x")),
        migrations.AddIndex("Book", Index(fields=["title", "id"], name="i")),
    )
    with before("CREATE INDEX", cancel):
        run("migrate", *interrupted_arguments, status=1)

    migrate(*resuming_arguments)
    migrate()

    assert_same_as_django_with_no_saved_progress(books)


def test_change_to_another_table_does_not_prevent_resuming(books: Books) -> None:
    """Only CreateModel has run, so shop_book may be altered by hand."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        create_link_model_with_index(),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
    )
    with temporary_duplicate_title():
        assert "Duplicate" in run("migrate", status=1)

    execute("ALTER TABLE shop_book ADD x integer")
    migrate()
    assert applied() == ["0001", "0002"]


def test_nulls_that_were_written_meanwhile_are_filled(books: Books) -> None:
    """Django fills in NULLs just before MODIFY, so that has to be done again."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(migrations.AddField("Book", "b", char(10, null=True)))
    books.add(migrations.AlterField("Book", "b", char(10, default="x")))
    with before("ALTER TABLE `shop_book` MODIFY", cancel):
        run("migrate", status=1)

    execute("UPDATE shop_book SET b = NULL")
    migrate()

    assert_same_as_django_with_no_saved_progress(books)


@pytest.mark.parametrize(
    ("field", "expected"),
    [
        (TextField(default=""), ["", "written"]),
        (TextField(default="", null=True), ["", "written"]),
        (BinaryField(default=b"", null=True), [b"", b"written"]),
    ],
    ids=["required", "nullable", "binary"],
)
@pytest.mark.parametrize("options", [[], ["--resume-at", "shop.0002_step:1.2"]])
def test_values_that_were_written_to_a_new_column_meanwhile_are_kept(
    books: Books, field: Field, expected: list[object], options: list[str]
) -> None:
    """After adding the column, Django sets it to the empty default in every row."""
    books.deploy("'a'", "'b'")
    books.add(migrations.AddField("Book", "notes", field))
    with before("UPDATE `shop_book` SET `notes`", cancel):
        run("migrate", status=1)

    execute("UPDATE shop_book SET notes = 'written' WHERE title = 'b'")
    migrate(*options)

    assert column("notes") == expected


def test_migration_that_reverses_its_own_changes_does_not_start_over(
    books: Books,
) -> None:
    """After the first four operations, the table looks as if none of them had run."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    renames = [
        migrations.AlterModelTable("Book", "other"),
        migrations.AlterModelTable("Book", None),
    ]
    books.add(
        migrations.AddIndex("Book", Index(fields=["title", "id"], name="i")),
        migrations.RemoveIndex("Book", "i"),
        *renames,
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
    )
    with temporary_duplicate_title():
        assert "Duplicate" in run("migrate", status=1)
    assert "Resuming at operation 5." in migrate()

    assert_same_as_django_with_no_saved_progress(books)


def test_fake_deletes_the_saved_progress(books: Books) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.RunSQL("UPDATE shop_book SET title = concat(title, '')"),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
    )
    with temporary_duplicate_title():
        assert "Duplicate" in run("migrate", status=1)

    execute("ALTER TABLE shop_book ADD CONSTRAINT u UNIQUE (title)")
    migrate("--fake")

    assert_same_as_django_with_no_saved_progress(books)


def test_fake_initial_does_not_skip_half_of_a_migration(books: Books) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(create_link_model_with_index(), initial=True)
    with before("CREATE INDEX", cancel):
        run("migrate", status=1)

    migrate("--fake-initial")

    assert_same_as_django_with_no_saved_progress(books)


def test_resumed_statement_is_subject_to_the_long_lock_limit(
    books: Books, settings: Any
) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(make_foreign_key_nullable())
    with before("ALTER TABLE `shop_book` ADD CONSTRAINT", cancel):
        run("migrate", status=1)

    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1

    with assert_no_changes(), pytest.raises(CommandError, match="--allow-long-locks"):
        migrate()
    migrate("--allow-long-locks")

    assert_same_as_django_with_no_saved_progress(books)


def test_another_process_recognizes_the_operations(books: Books) -> None:
    """Sets are ordered differently in each process, which mustn't look like an edit."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    known = CheckConstraint(condition=Q(title__in={"a", "b", "c"}), name="known")
    books.add(
        migrations.AddField("Book", "token", UUIDField(default=uuid.uuid4, null=True)),
        migrations.AddConstraint("Book", known),
        migrations.AlterUniqueTogether("Book", {("title", "id"), ("token", "id")}),
        migrations.RunPython(migrations.RunPython.noop),
        migrations.RunSQL("INSERT INTO missing VALUES (1)", migrations.RunSQL.noop),
        stage=Stage.PRE_DEPLOY,
    )

    assert books.project.run("migrate", PYTHONHASHSEED="1").returncode == 1
    execute("CREATE TABLE missing (n integer)")
    done = books.project.run("migrate", PYTHONHASHSEED="2")

    assert done.returncode == 0, done.stderr


# Edited files


@pytest.mark.parametrize(
    "edited",
    [
        [
            migrations.AddField("Book", "a", char(20, default="x")),
            migrations.AddField("Book", "b", char(10, null=True)),
        ],
        [
            migrations.AddField("Book", "b", char(10, null=True)),
            migrations.AddField("Book", "a", char(10, default="x")),
        ],
        [migrations.AddField("Book", "b", char(10, null=True))],
        [
            migrations.RunSQL("UPDATE shop_book SET title = concat(title, '+')"),
            migrations.AddField("Book", "a", char(10, default="x")),
            migrations.AddField("Book", "b", char(10, null=True)),
        ],
    ],
    ids=["edited", "reordered", "removed", "inserted"],
)
def test_edit_of_what_has_run_is_refused(books: Books, edited: list[Any]) -> None:
    """Both AddFields run before the SQL fails, and then the file is edited.

    The refusal comes before any other migration runs.
    """
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AddField("Book", "a", char(10, default="x")),
        migrations.AddField("Book", "b", char(10, null=True)),
        migrations.RunSQL("INSERT INTO missing VALUES (1)", migrations.RunSQL.noop),
    )
    run("migrate", "--pre-deploy", status=1)

    books.correct(*edited)
    add_title_update_before_0002(books)
    books.project.ignore("undeclared-stage")

    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate("--pre-deploy")
    refusal = ResumeRefusal(str(error.value))

    assert "was edited" in refusal.message
    assert set(refusal.statuses.values()) == {"unknown"}

    # Once its changes are reversed by hand, the edited migration starts over.
    execute("ALTER TABLE shop_book DROP a, DROP b")
    migrate("--pre-deploy")
    migrate()

    assert_same_as_django_with_no_saved_progress(books)


def test_restored_file_is_resumed(books: Books) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    add_a = migrations.AddField("Book", "a", char(10, default="x"))
    books.add(
        add_a,
        migrations.RunSQL("INSERT INTO missing VALUES (1)", migrations.RunSQL.noop),
    )
    run("migrate", status=1)

    books.correct(migrations.AddField("Book", "a", char(20, default="x")))
    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    refusal = ResumeRefusal(str(error.value))
    assert "Restore that part of the file" in refusal.message

    books.correct(add_a, migrations.AlterField("Book", "a", char(20, default="x")))
    migrate()

    assert_same_as_django_with_no_saved_progress(books)


def test_half_run_operation_has_to_be_reversed_by_hand_if_it_is_edited(
    books: Books,
) -> None:
    """CREATE TABLE succeeds, but CREATE INDEX fails because the URL is too long."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    add_b = migrations.AddField("Book", "b", char(10, null=True))
    books.add(add_b, create_link_model_with_index(url_length=4000))
    assert "too long" in run("migrate", status=1)
    assert "first reverse its changes by hand" in run("migrate", status=1)

    books.correct(add_b, create_link_model_with_index(url_length=200))
    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    refusal = ResumeRefusal(str(error.value))
    assert "CREATE TABLE `shop_link`" in refusal.message
    with assert_no_changes(), refused_with("unknown-place") as error:
        migrate(*refusal.resume_at("2.2"))
    assert "has no operation or statement 2.2" in str(error.value)

    execute("DROP TABLE shop_link")
    migrate()

    assert_same_as_django_with_no_saved_progress(books)


def test_operation_whose_first_part_has_run_cannot_be_edited_or_skipped(
    books: Books,
) -> None:
    """The column is added empty, and the part that makes it unique is canceled."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    token = UUIDField(default=uuid.uuid4, unique=True)
    books.add(migrations.AddField("Book", "token", token))
    with before("ALTER TABLE `shop_book` (?!ADD COLUMN)", cancel):
        run("migrate", status=1)

    edited_token = char(99, default=uuid.uuid4, unique=True)
    books.correct(migrations.AddField("Book", "token", edited_token))
    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    refusal = ResumeRefusal(str(error.value))

    books.correct(migrations.AddField("Book", "token", token))
    with assert_no_changes(), refused_with("half-done-operation") as error:
        migrate(*refusal.resume_at("2"))
    assert "has only partly run" in str(error.value)

    migrate(*refusal.resume_at("1.1"))
    assert applied() == ["0001", "0002"]


def test_noop_that_is_replaced_with_code_is_not_skipped(books: Books) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    add_b = migrations.AddField("Book", "b", char(10, null=True))
    books.add(
        add_b,
        migrations.RunPython(migrations.RunPython.noop),
        migrations.RunSQL("INSERT INTO missing VALUES (1)", migrations.RunSQL.noop),
    )
    run("migrate", status=1)

    books.correct(add_b, migrations.RunPython(append_plus_to_titles))
    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    refusal = ResumeRefusal(str(error.value))
    migrate(*refusal.resume_at("2"))

    assert_same_as_django_with_no_saved_progress(books)


def test_edit_of_an_operation_with_a_lambda_is_noticed(books: Books) -> None:
    """A lambda can't be serialized, so the test writes it into the file."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AddField("Book", "a", char(10, default="x")),
        migrations.RunSQL("INSERT INTO missing VALUES (1)", migrations.RunSQL.noop),
    )
    path = books.project.path("shop", "0002_step")
    path.write_text(path.read_text().replace("default='x'", "default=lambda: 'x'"))

    assert books.project.run("migrate").returncode == 1
    path.write_text(path.read_text().replace("max_length=10", "max_length=200"))

    assert "was edited" in books.project.run("migrate").stderr


# Tables that were changed by hand


@pytest.mark.parametrize(
    ("change", "place"),
    [
        pytest.param("DROP INDEX i", "2", id="index-reversed"),
        pytest.param(
            "DROP INDEX i, MODIFY title varchar(20)", "1", id="both-reversed-inexactly"
        ),
    ],
)
def test_migration_that_was_partly_reversed_by_hand_needs_resume_at(
    books: Books, change: str, place: str
) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AlterField("Book", "title", char(90)),
        migrations.AddIndex("Book", Index(fields=["title", "id"], name="i")),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
    )
    with temporary_duplicate_title():
        assert "Duplicate" in run("migrate", status=1)

    execute(f"ALTER TABLE shop_book {change}")

    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    refusal = ResumeRefusal(str(error.value))
    output = migrate(*refusal.resume_at(place))

    assert "have changed since then: shop_book." in refusal.message
    assert refusal.statuses == {"1": "done", "2": "done", "3": "to do"}
    assert f"Resuming at operation {place}." in output
    assert_same_as_django_with_no_saved_progress(books)


def test_unrelated_change_to_the_same_table_needs_resume_at(books: Books) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AlterField("Book", "title", char(90)),
        migrations.AddIndex("Book", Index(fields=["title", "id"], name="i")),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
    )
    with temporary_duplicate_title():
        assert "Duplicate" in run("migrate", status=1)

    execute("ALTER TABLE shop_book ADD x integer")

    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    refusal = ResumeRefusal(str(error.value))
    output = migrate(*refusal.resume_at("3"))

    assert "have changed since then: shop_book." in refusal.message
    assert refusal.statuses == {"1": "done", "2": "done", "3": "to do"}
    assert "Resuming at operation 3." in output
    execute("ALTER TABLE shop_book DROP x")

    assert_same_as_django_with_no_saved_progress(books)


@pytest.mark.parametrize(
    ("operations", "statement", "change"),
    [
        pytest.param(
            [
                migrations.AddConstraint(
                    "Book", UniqueConstraint(fields=["title"], name="u")
                )
            ],
            ".* ADD CONSTRAINT",
            "ADD INDEX for_reports (title)",
            id="other-index",
        ),
        pytest.param(
            [
                migrations.AddIndex("Book", Index(fields=["title", "id"], name="i")),
                migrations.AddField("Book", "b", char(10, null=True)),
            ],
            ".* ADD COLUMN",
            "DROP INDEX i, ADD x integer",
            id="earlier-change-reversed",
        ),
        pytest.param(
            [
                migrations.AddField("Book", "b", char(10, null=True)),
                migrations.AddIndex("Book", Index(fields=["title", "id"], name="i")),
                migrations.RemoveField("Book", "title"),
            ],
            ".* DROP COLUMN",
            "DROP INDEX i, ADD x integer",
            id="change-before-a-drop",
        ),
        pytest.param(
            [
                migrations.AddField("Book", "b", char(10, null=True)),
                migrations.AddIndex("Book", Index(fields=["b"], name="i")),
                migrations.RemoveField("Book", "b"),
            ],
            ".* DROP COLUMN",
            "DROP INDEX i, ADD INDEX i (b, id)",
            id="index-uses-the-column",
        ),
        pytest.param(
            [
                migrations.AddField("Book", "b", char(10, null=True)),
                migrations.AddIndex("Book", Index(fields=["title", "id"], name="i")),
                migrations.RemoveIndex("Book", "i"),
                migrations.AddIndex("Book", Index(fields=["b"], name="i")),
            ],
            r"CREATE INDEX .*\(`b`\)",
            "ADD INDEX i (title, id)",
            id="removed-index-is-back",
        ),
        pytest.param(
            [
                migrations.AddField("Book", "b", char(10, null=True)),
                migrations.AlterField("Book", "b", char(10, null=True, db_default="x")),
            ],
            ".* ALTER COLUMN",
            "MODIFY b varchar(5)",
            id="other-type",
        ),
    ],
)
def test_change_by_hand_is_not_taken_for_the_interrupted_statement(
    books: Books, operations: list[Operation], statement: str, change: str
) -> None:
    """The last operation is interrupted, and then someone makes a different change.

    That doesn't prove whether the operation's statement ran.
    """
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(*operations, stage=Stage.POST_DEPLOY)
    with ctrl_c_at(statement):
        migrate()
    execute(f"ALTER TABLE shop_book {change}")

    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    refusal = ResumeRefusal(str(error.value))

    assert refusal.statuses[f"{len(operations)}.1"] == "unknown"


def test_swap_is_not_taken_for_a_reversal(books: Books) -> None:
    """Swapping two columns leaves the table looking as if nothing had run.

    Starting over would swap them back.
    """
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(migrations.AddField("Book", "name", char(default="b")))
    books.add(
        migrations.RenameField("Book", "title", "spare"),
        migrations.RenameField("Book", "name", "title"),
        migrations.RenameField("Book", "spare", "name"),
    )
    with ctrl_c_at(".* RENAME COLUMN `spare`", has_run=True):
        migrate()

    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    refusal = ResumeRefusal(str(error.value))
    migrate(*refusal.resume_at("4"))

    assert (column("title"), column("name")) == (["b"], ["a"])


def test_changed_action_of_a_foreign_key_is_noticed(books: Books) -> None:
    """Someone recreates the key under the same name, but with ON DELETE CASCADE."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        make_foreign_key_nullable(),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
    )
    with temporary_duplicate_title():
        assert "Duplicate" in run("migrate", status=1)

    [name] = re.findall(r"CONSTRAINT (\S+) FOREIGN KEY", "\n".join(schema()))
    execute(f"ALTER TABLE shop_book DROP FOREIGN KEY {name}")
    key = "FOREIGN KEY (sequel) REFERENCES shop_book (id) ON DELETE CASCADE"
    execute(f"ALTER TABLE shop_book ADD CONSTRAINT {name} {key}")

    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    assert "can't resume automatically" in str(error.value)


def test_resume_at_cannot_leave_an_operation_half_done(books: Books) -> None:
    """The foreign key has been dropped (1.1), but not added again (1.3).

    Neither repeating nor skipping the operation is allowed, even after the table has
    changed.
    """
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        make_foreign_key_nullable(),
        migrations.AddField("Book", "b", char(10, null=True)),
    )
    with before("ALTER TABLE `shop_book` MODIFY", cancel):
        run("migrate", status=1)

    for change_by_hand in ("DO 1", "ALTER TABLE shop_book ADD x integer"):
        execute(change_by_hand)
        for place in ("shop.0002_step:1", "shop.0002_step:2"):
            with assert_no_changes(), refused_with("half-done-operation") as error:
                migrate("--resume-at", place)
            assert "Operation 1 of shop.0002_step has only partly run" in str(
                error.value
            )

    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    refusal = ResumeRefusal(str(error.value))
    assert refusal.statuses == {
        "1": "partly done",
        "1.1": "done",
        "1.2": "to do",
        "1.3": "to do",
        "2": "to do",
    }

    migrate(*refusal.resume_at("1.2"))
    execute("ALTER TABLE shop_book DROP x")

    assert_same_as_django_with_no_saved_progress(books)


def test_operation_that_was_completed_by_hand_can_be_skipped(books: Books) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        make_foreign_key_nullable(),
        migrations.AddField("Book", "b", char(10, null=True)),
    )
    with before("ALTER TABLE `shop_book` MODIFY", cancel):
        run("migrate", status=1)

    for statement in read_saved_progress()["statements"][1:]:
        execute(statement)
    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    refusal = ResumeRefusal(str(error.value))
    migrate(*refusal.resume_at("2"))

    assert_same_as_django_with_no_saved_progress(books)


# Data migrations and custom operations


def copy_title_to_b(apps: Any, editor: Any) -> None:
    execute("UPDATE shop_book SET b = title", editor.connection.alias)


def append_plus_to_titles(apps: Any, editor: Any) -> None:
    execute("UPDATE shop_book SET title = concat(title, '+')", editor.connection.alias)


class CustomSQLOperation(Operation):
    """A custom operation that runs statements through the schema editor."""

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
        pytest.param(migrations.RunPython(copy_title_to_b), id="python"),
        pytest.param(migrations.RunSQL("UPDATE shop_book SET b = title"), id="sql"),
    ],
)
def test_copy_before_an_interrupted_drop_is_not_skipped(
    books: Books, copy: Operation
) -> None:
    """A title changes after it's been copied, so resuming at the drop would lose it."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AddField("Book", "b", char(10, null=True)),
        copy,
        migrations.RemoveField("Book", "title"),
        stage=Stage.POST_DEPLOY,
    )
    with before(".* DROP COLUMN", cancel):
        run("migrate", status=1)

    books.execute_in_both("UPDATE shop_book SET title = 'meanwhile'")

    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    refusal = ResumeRefusal(str(error.value))
    assert refusal.statuses == {"1": "done", "2": "done", "3": "to do"}

    # --resume-at only counts for one command. If that fails, the next one asks again.
    with before(".* DROP COLUMN", cancel):
        run("migrate", *refusal.resume_at("3"), status=1)

    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    refusal = ResumeRefusal(str(error.value))

    migrate(*refusal.resume_at("2"))
    assert column("b") == ["meanwhile"]
    assert_same_as_django_with_no_saved_progress(books)


@pytest.mark.parametrize(
    "code",
    [
        pytest.param(migrations.RunPython(append_plus_to_titles), id="python"),
        pytest.param(
            migrations.RunSQL("UPDATE shop_book SET title = concat(title, '+')"),
            id="sql",
        ),
        pytest.param(
            CustomSQLOperation(["UPDATE shop_book SET title = concat(title, '+')"]),
            id="custom",
        ),
    ],
)
def test_data_migration_that_has_run_is_not_repeated(
    books: Books, code: Operation
) -> None:
    """Running the code twice would append two plus signs, so ``migrate`` asks.

    It does so before any other migration runs.
    """
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        code,
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
    )
    with temporary_duplicate_title():
        assert "Duplicate" in run("migrate", status=1)

    add_title_update_before_0002(books)

    for arguments in ([], ["--plan"]):
        with assert_no_changes(), refused_with("not-resumed") as error:
            migrate(*arguments)
        refusal = ResumeRefusal(str(error.value))
    migrate(*refusal.resume_at("2"))

    assert_same_as_django_with_no_saved_progress(books)


def test_code_is_not_skipped_if_the_failed_operation_is_removed(books: Books) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    append_plus = "UPDATE shop_book SET title = concat(title, '+')"
    books.add(
        migrations.RunSQL(append_plus),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
    )
    with temporary_duplicate_title():
        assert "Duplicate" in run("migrate", status=1)

    books.correct(migrations.RunSQL(append_plus))
    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    refusal = ResumeRefusal(str(error.value))
    assert "or 2 if none do." in refusal.message
    migrate(*refusal.resume_at("2"))

    assert_same_as_django_with_no_saved_progress(books)


@pytest.mark.parametrize("script", [migrations.RunSQL, CustomSQLOperation])
def test_half_of_a_script_is_not_resumed(books: Books, script: Any) -> None:
    """The script's first statement changes the title, and its second one fails."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    add_a = migrations.AddField("Book", "a", char(10, default="x"))
    add_b = migrations.AddField("Book", "b", char(10, null=True))
    append_plus = "UPDATE shop_book SET title = concat(title, '+')"
    books.add(add_b, script([append_plus, "INSERT INTO missing VALUES (1)"]), add_a)
    run("migrate", status=1)

    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    refusal = ResumeRefusal(str(error.value))
    assert refusal.statuses == {"1": "done", "2": "unknown", "3": "to do"}

    # Reverse the UPDATE by hand, fix the script, and run it from the start.
    execute("UPDATE shop_book SET title = 'a'")
    books.correct(
        add_b, script([append_plus, "ALTER TABLE shop_book ADD x integer"]), add_a
    )
    migrate(*refusal.resume_at("2"))

    assert_same_as_django_with_no_saved_progress(books)


def test_status_of_operations_after_lock_tables_is_unknown(books: Books) -> None:
    """Progress can't be saved while the migration's own SQL has the tables locked."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AddField("Book", "b", char(10, null=True)),
        migrations.RunSQL("LOCK TABLES shop_book WRITE"),
        migrations.RunSQL("UPDATE shop_book SET title = concat(title, '+')"),
        migrations.RunSQL("INSERT INTO missing VALUES (1)"),
        migrations.RunSQL("UNLOCK TABLES"),
    )
    run("migrate", status=1)

    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    refusal = ResumeRefusal(str(error.value))

    assert list(refusal.statuses.values()) == ["done", *4 * ["unknown"]]


def test_script_whose_first_statement_failed_is_resumed_automatically(
    books: Books,
) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    add_b = migrations.AddField("Book", "b", char(10, null=True))
    append_plus = "UPDATE shop_book SET title = concat(title, '+')"
    books.add(add_b, migrations.RunSQL(["INSERT INTO missing VALUES (1)", append_plus]))
    run("migrate", status=1)

    books.correct(add_b, migrations.RunSQL([append_plus]))
    migrate()

    assert_same_as_django_with_no_saved_progress(books)


def test_backfill_runs_again_after_a_canceled_drop(books: Books) -> None:
    """A row that's inserted after the interruption is also copied before the drop."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AddField("Book", "b", char(10, null=True)),
        Backfill("Book", "b", F("title")),
        migrations.RemoveField("Book", "title"),
        atomic=False,
    )
    with before(".* DROP COLUMN", cancel):
        run("migrate", status=1)

    books.insert(id=2, title="a", sequel=1)

    migrate()

    assert column("b") == ["a", "a"]


def test_backfill_runs_again_after_ctrl_c_during_a_drop(books: Books) -> None:
    """A row that's inserted after the interruption is also copied before the drop."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AddField("Book", "b", char(10, null=True)),
        Backfill("Book", "b", F("title")),
        migrations.RemoveField("Book", "title"),
        atomic=False,
    )
    with ctrl_c_at(".* DROP COLUMN"):
        migrate()
    books.insert(id=2, title="a", sequel=1)

    migrate()

    assert column("b") == ["a", "a"]


def test_backfill_before_another_change_is_not_skipped(books: Books) -> None:
    """Unlike a Backfill that comes right before the drop, this one isn't rerun
    automatically. The user reverses the third operation and resumes at the Backfill.
    """
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AddField("Book", "b", char(10, null=True)),
        Backfill("Book", "b", F("title")),
        migrations.AddField("Book", "a", char(10, default="x")),
        migrations.RemoveField("Book", "title"),
        atomic=False,
    )
    with before(".* DROP COLUMN", cancel):
        run("migrate", status=1)

    execute("INSERT INTO shop_book (title, sequel, a) VALUES ('new', 1, '')")
    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    refusal = ResumeRefusal(str(error.value))
    execute("ALTER TABLE shop_book DROP a")
    migrate(*refusal.resume_at("2"))
    assert column("b") == ["a", "new"]


def test_conversion_without_triggers_runs_again(books: Books) -> None:
    """A plain ``migrate`` has no sync triggers to copy a write made in the meantime."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(*rename_by_conversion("title", "name", char()))

    with ctrl_c_at(".* DROP COLUMN"):
        migrate()
    books.execute_in_both("UPDATE shop_book SET title = 'meanwhile'")
    migrate()

    assert column("name") == ["meanwhile"]


def test_unapplying_numbers_the_operations_in_reverse_order(books: Books) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AddField("Book", "a", char(10, default="x")),
        migrations.RunSQL(
            "DO 1", reverse_sql="UPDATE shop_book SET title = concat(title, '+')"
        ),
        migrations.AddField("Book", "b", char(10, null=True)),
    )
    migrate()
    with before(".* DROP COLUMN `a`", cancel):
        run("migrate", "shop", "0001", status=1)

    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate("shop", "0001")
    refusal = ResumeRefusal(str(error.value))
    migrate("shop", "0001", *refusal.resume_at("3"))

    assert "Unapplying shop.0002_step was interrupted" in refusal.message
    assert re.search(r"3 +to do +Add field a", refusal.message)
    assert (applied(), column("title")) == (["0001"], ["a+"])


# The --resume-at option


@pytest.mark.parametrize(
    ("argument", "message"),
    [
        ("shop.0002_step:0", "has no operation or statement 0"),
        ("shop.0002_step:5", "has no operation or statement 5"),
        ("shop.0002_step:1.1", "has no operation or statement 1.1"),
        ("shop.0002_step:PLACE", "followed by an operation number"),
        ("shop.0002_step", "followed by an operation number"),
    ],
)
def test_invalid_resume_at_changes_nothing(
    books: Books, argument: str, message: str
) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AddField("Book", "b", char(10, null=True)),
        migrations.RunSQL("UPDATE shop_book SET title = concat(title, '+')"),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
    )
    with temporary_duplicate_title():
        assert "Duplicate" in run("migrate", status=1)

    entry = read_saved_progress()

    with assert_no_changes(), pytest.raises(CommandError) as error:
        migrate("--resume-at", argument)

    assert message in str(error.value)
    assert read_saved_progress() == entry


def test_resume_at_only_accepts_the_interrupted_migration(books: Books) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AddField("Book", "b", char(10, null=True)),
        migrations.RunSQL("UPDATE shop_book SET title = concat(title, '+')"),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
        name="unique_title",
    )
    with temporary_duplicate_title():
        assert "Duplicate" in run("migrate", status=1)
    entry = read_saved_progress()

    with assert_no_changes(), refused_with("not-interrupted") as error:
        migrate("--resume-at", "shop.0001_step:1")

    assert "--resume-at accepts: shop.0002_unique_title" in str(error.value)
    assert read_saved_progress() == entry


def test_plan_starts_at_the_operation_that_resume_at_names(books: Books) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    append_plus = "UPDATE shop_book SET title = concat(title, '+')"
    books.add(
        migrations.AddField("Book", "b", char(10, null=True)),
        migrations.RunSQL(append_plus),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
    )
    with temporary_duplicate_title():
        assert "Duplicate" in run("migrate", status=1)

    progress = read_saved_progress()
    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    refusal = ResumeRefusal(str(error.value))

    [step] = read_plan(*refusal.resume_at("2"))

    assert step["sql"][0] == append_plus
    assert read_saved_progress() == progress


# Other commands


def test_containers_of_both_releases_can_start_after_an_interruption(
    books: Books,
) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(migrations.AddField("Book", "b", char(10, null=True)))
    migrate("--pre-deploy")
    books.add(
        migrations.AddIndex("Book", Index(fields=["title", "id"], name="i")),
        migrations.RunSQL("UPDATE shop_book SET title = concat(title, '+')"),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
        stage=Stage.POST_DEPLOY,
    )
    with temporary_duplicate_title():
        assert "Duplicate" in run("migrate", status=1)

    # The new release runs the pre-deploy stage when it starts.
    assert "Interrupted and only partially applied" in migrate("--pre-deploy")
    migrate("--pre-deploy", "--check")

    # The old release doesn't have the interrupted migration.
    with without(books, "shop.0003_step"):
        assert "Interrupted and only partially applied" in migrate()

    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    refusal = ResumeRefusal(str(error.value))
    migrate(*refusal.resume_at("3"))

    assert_same_as_django_with_no_saved_progress(books)


def test_new_data_migration_can_fix_the_rows_before_the_migration_resumes(
    books: Books,
) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AddField("Book", "b", char(10, null=True)),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
    )
    books.execute_in_both(
        "INSERT INTO shop_book (id, title, sequel) VALUES (2, 'a', 1)"
    )
    run("migrate", status=1)

    books.project.add(
        "shop",
        "0001_other",
        [migrations.RunSQL("DELETE FROM shop_book WHERE id = 2")],
        dependencies=[("shop", "0001_step")],
        run_before=[("shop", "0002_step")],
    )
    migrate()

    assert_same_as_django_with_no_saved_progress(books)


@pytest.mark.parametrize(
    "later",
    [
        migrations.AddField("Book", "b", char(10, null=True)),
        migrations.RemoveField("Book", "sequel"),
    ],
    ids=["migration", "temporary change"],
)
def test_next_release_does_not_alter_the_table(books: Books, later: Operation) -> None:
    """The next release's migration, or its temporary change, has to wait for 0002."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AlterField("Book", "title", char(5)),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
    )
    with temporary_duplicate_title():
        assert "Duplicate" in run("migrate", status=1)

    books.add(later)

    with assert_no_changes(), refused_with("interrupted-table") as error:
        migrate("--pre-deploy")
    assert "no other step can alter shop_book" in str(error.value)

    migrate(*find_suggested_arguments(str(error.value)))
    migrate("--pre-deploy")
    migrate()

    assert_same_as_django_with_no_saved_progress(books)


@pytest.mark.parametrize(
    ("interrupted_arguments", "next_arguments"),
    [([], ["--pre-deploy"]), (["--pre-deploy"], [])],
)
def test_migration_in_two_parts_is_finished_in_the_same_stage(
    books: Books, interrupted_arguments: list[str], next_arguments: list[str]
) -> None:
    """``--pre-deploy`` splits a conversion in two, and a plain ``migrate`` doesn't.

    Neither can resume the other's work, so the error says which one to run.
    """
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AddField("Book", "b", char(10, null=True)),
        *rename_by_conversion("title", "name", char()),
    )
    with before(".* ADD COLUMN `name`", cancel):
        run("migrate", *interrupted_arguments, status=1)

    with assert_no_changes(), pytest.raises(CommandError) as error:
        migrate(*next_arguments)
    migrate(*find_suggested_arguments(str(error.value)))
    migrate()

    assert_same_as_django_with_no_saved_progress(books)


def test_temporary_default_is_not_dropped_meanwhile(books: Books) -> None:
    """Dropping 0002's temporary default would alter the table that 0003 is changing."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(migrations.AddField("Book", "a", char(10, default="x")))
    migrate("--pre-deploy")
    books.add(
        migrations.AddIndex("Book", Index(fields=["title", "id"], name="i")),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
    )
    with temporary_duplicate_title():
        assert "Duplicate" in run("migrate", status=1)

    with assert_no_changes(), refused_with("interrupted-table") as error:
        migrate("shop", "0002")
    assert "no other step can alter shop_book" in str(error.value)

    migrate()

    assert_same_as_django_with_no_saved_progress(books)


def test_deleted_migration_can_be_abandoned_as_advised(books: Books) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AddField("Book", "b", char(10, null=True)),
        migrations.RunSQL("DO 1"),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
    )
    with temporary_duplicate_title():
        assert "Duplicate" in run("migrate", status=1)

    books.project.path("shop", "0002_step").unlink()
    books.add(migrations.AddField("Book", "a", char(10, default="x")))

    with assert_no_changes(), refused_with("interrupted-table") as error:
        migrate()
    [option] = re.findall(r"--resume-at \S+\d", str(error.value))
    execute("ALTER TABLE shop_book DROP b")
    migrate(*option.split())

    assert_same_as_django_with_no_saved_progress(books)


@pytest.mark.parametrize(
    "operations",
    [
        [migrations.RemoveField("Book", "sequel")],
        [migrations.AlterField("Book", "b", char(30, default="x"))],
        [
            migrations.RemoveConstraint("Book", "u"),
            migrations.AddConstraint(
                "Book", UniqueConstraint(fields=["title"], name="u")
            ),
        ],
    ],
    ids=["dropped column", "not null", "replaced constraint"],
)
def test_pre_deploy_does_not_reverse_finished_operations(
    books: Books, operations: list[Operation]
) -> None:
    """A post-deploy migration is canceled at its last operation, and then a container
    starts and runs ``--pre-deploy``.
    """
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    old_unique = UniqueConstraint(fields=["title", "id"], name="u")
    books.add(
        migrations.AddField("Book", "b", char(10, null=True)),
        migrations.AddConstraint("Book", old_unique),
    )
    migrate()

    books.add(
        *operations,
        migrations.RunSQL("UPDATE shop_book SET title = concat(title, '+')"),
        stage=Stage.POST_DEPLOY,
    )
    with before("UPDATE shop_book", cancel):
        run("migrate", status=1)

    migrate("--pre-deploy")
    migrate()

    books.assert_same_as_django()


# SECRET_KEY


@pytest.mark.parametrize(
    "operation",
    [
        pytest.param(make_foreign_key_nullable(), id="migration"),
        # Postponing the removal makes the foreign key nullable temporarily.
        pytest.param(migrations.RemoveField("Book", "sequel"), id="temporary-change"),
    ],
)
def test_resuming_needs_the_secret_key_that_signed_the_progress(
    books: Books, settings: Any, operation: Operation
) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(operation)
    with before("ALTER TABLE `shop_book` MODIFY", cancel):
        run("migrate", "--pre-deploy", status=1)

    old_key = settings.SECRET_KEY

    settings.SECRET_KEY = "another key"
    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate("--pre-deploy")
    refusal = ResumeRefusal(str(error.value))
    assert "SECRET_KEY_FALLBACKS" in refusal.message

    settings.SECRET_KEY_FALLBACKS = [old_key]
    migrate("--pre-deploy")
    migrate()

    assert_same_as_django_with_no_saved_progress(books)


@pytest.mark.parametrize("key", ["", "another key"])
def test_resume_at_works_without_the_original_secret_key(
    books: Books, settings: Any, key: str
) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AddField("Book", "b", char(10, null=True)),
        migrations.AddIndex("Book", Index(fields=["title", "id"], name="i")),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
    )
    with temporary_duplicate_title():
        assert "Duplicate" in run("migrate", status=1)

    settings.SECRET_KEY = key
    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    refusal = ResumeRefusal(str(error.value))
    assert set(refusal.statuses.values()) == {"unknown"}
    migrate(*refusal.resume_at("3"))

    assert_same_as_django_with_no_saved_progress(books)


def test_temporary_change_needs_resume_at_if_its_table_has_changed(
    books: Books,
) -> None:
    """The postponed removal temporarily makes "sequel" nullable, which takes several
    statements. After resuming, the new release can insert rows without it.
    """
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(migrations.RemoveField("Book", "sequel"))
    with before("ALTER TABLE `shop_book` MODIFY", cancel):
        run("migrate", "--pre-deploy", status=1)

    execute("ALTER TABLE shop_book ADD x integer")
    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate("--pre-deploy")
    refusal = ResumeRefusal(str(error.value))
    migrate("--pre-deploy", *refusal.resume_at("1.2"))
    execute("INSERT INTO shop_book (title) VALUES ('new')")


# Forged journal entries


@pytest.fixture
def table_that_must_survive() -> Iterator[None]:
    """Create the table "victim", and fail the test if it's been dropped by the end."""
    for alias in ("default", "other"):
        execute("CREATE TABLE victim (n integer)", alias)
    yield
    execute("DROP TABLE victim")  # It fails if the attack has succeeded.


@pytest.mark.parametrize(
    "operation",
    [
        pytest.param(make_foreign_key_nullable(), id="migration"),
        # Postponing the removal makes the foreign key nullable temporarily.
        pytest.param(migrations.RemoveField("Book", "sequel"), id="temporary-change"),
    ],
)
def test_forged_statement_does_not_run(
    books: Books, table_that_must_survive: None, operation: Operation
) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(operation)
    with before("ALTER TABLE `shop_book` MODIFY", cancel):
        run("migrate", "--pre-deploy", status=1)

    progress = read_saved_progress()
    attack = "DROP TABLE victim"
    overwrite_saved_progress(progress | {"statements": [attack, attack]})

    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate("--pre-deploy")
    refusal = ResumeRefusal(str(error.value))
    assert "untrusted" in refusal.message
    assert attack not in refusal.message
    with assert_no_changes(), refused_with("unknown-place") as error:
        migrate("--pre-deploy", *refusal.resume_at("1.2"))
    assert "has no operation or statement" in str(error.value)

    # Complete the operation by hand, with the genuine statements.
    for statement in progress["statements"][1:]:
        execute(statement)
    migrate("--pre-deploy", *refusal.resume_at("1"))
    migrate()

    assert_same_as_django_with_no_saved_progress(books)


@pytest.mark.parametrize("forged", [{}, {"place": "x"}, {"signature": 1}], ids=str)
def test_forged_progress_blocks_changes_to_every_table(
    books: Books, forged: dict[str, Any]
) -> None:
    """There's no way to tell which tables the migration has altered or dropped."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(
        migrations.AddField("Book", "b", char(10, null=True)),
        migrations.AddConstraint("Book", UniqueConstraint(fields=["title"], name="u")),
        stage=Stage.POST_DEPLOY,
    )
    with temporary_duplicate_title():
        assert "Duplicate" in run("migrate", status=1)

    overwrite_saved_progress(forged)

    migrate("--pre-deploy")  # This has nothing to change, so it succeeds.
    with assert_no_changes(), refused_with("abandoned-drop") as error:
        migrate("shop", "0001")
    assert "won't complete that drop" in str(error.value)

    books.add(create_link_model_with_index())
    with assert_no_changes(), refused_with("interrupted-table") as error:
        migrate("--pre-deploy")
    assert "no other step can alter shop_link" in str(error.value)


@pytest.mark.parametrize(
    "name",
    ["apply shop.0009_other", "unapply shop.0001_step", "alter a temporary change"],
)
def test_relabeled_progress_runs_nothing(books: Books, name: str) -> None:
    """Relabeling the progress as another step's doesn't get its CREATE INDEX to run."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(create_link_model_with_index())
    with before("CREATE INDEX", cancel):
        run("migrate", status=1)

    execute(
        f"UPDATE syzygy_temporary_change SET column_name = '{name}' "
        "WHERE kind = 'unfinished statement'"
    )

    with suppress(CommandError):
        migrate("shop", "0001")

    assert not any("by_field" in line for line in schema())


@pytest.mark.parametrize(
    "relabeling",
    [
        "column_name = 'apply shop.0002_copy'",
        "column_name = 'apply shop.0002_copy', migration = '0002_copy'",
    ],
    ids=["name", "name-and-owner"],
)
def test_signature_is_valid_only_for_its_migration(
    books: Books, relabeling: str
) -> None:
    """The interrupted migration is replaced by a copy, which is given its progress.

    Their operations are the same, so only the signature can tell them apart.
    """
    books.deploy()
    books.insert(title="a")
    books.add(create_link_model_with_index(), name="original")
    with before("CREATE INDEX", cancel):
        run("migrate", status=1)
    books.delete("0002_original")
    books.add(create_link_model_with_index(), name="copy")

    execute(
        f"UPDATE syzygy_temporary_change SET {relabeling} "
        "WHERE kind = 'unfinished statement'"
    )

    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate()
    assert "untrusted" in str(error.value)


def test_signature_has_the_salt_of_earlier_versions(books: Books) -> None:
    """Progress that an earlier version of Syzygy saved has to stay valid."""
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(create_link_model_with_index())
    with before("CREATE INDEX", cancel):
        run("migrate", status=1)

    signer = Signer(salt="syzygy.steps.resume.progress")
    assert signer.unsign(read_saved_progress()["signature"])


def test_replayed_progress_of_an_applied_migration_runs_nothing(books: Books) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(make_foreign_key_nullable())
    with before("ALTER TABLE `shop_book` MODIFY", cancel):
        run("migrate", status=1)

    with restoring_saved_progress_afterward():
        migrate()
        execute("ALTER TABLE shop_book ADD x integer")
    schema_before = schema()

    migrate("shop", "0002")

    assert schema() == schema_before


def test_replayed_progress_of_an_unapplied_migration_runs_nothing(books: Books) -> None:
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(make_foreign_key_nullable())
    with before("ALTER TABLE `shop_book` MODIFY", cancel):
        run("migrate", status=1)

    with restoring_saved_progress_afterward():
        migrate()
        migrate("shop", "0001")
        execute("ALTER TABLE shop_book ADD x integer")
    schema_before = schema()

    # The entry says that a foreign key was dropped, and the table has changed since.
    with refused_with("schema-not-restored"):
        migrate("shop", "0001")

    assert schema() == schema_before


def test_replayed_progress_of_a_temporary_change_is_untrusted(books: Books) -> None:
    """The postponed removal temporarily makes "sequel" nullable.

    That change is finished and rolled back before its old journal entry reappears.
    """
    books.deploy(sequel=refer("shop.Book", db_column="sequel"))
    books.insert(id=1, title="a", sequel=1)
    books.add(migrations.RemoveField("Book", "sequel"))
    with before("ALTER TABLE `shop_book` MODIFY", cancel):
        run("migrate", "--pre-deploy", status=1)

    with restoring_saved_progress_afterward():
        migrate("--pre-deploy")
        migrate("--rollback-to", old_release())
        execute("ALTER TABLE shop_book ADD x integer")

    with assert_no_changes(), refused_with("not-resumed") as error:
        migrate("--pre-deploy")
    refusal = ResumeRefusal(str(error.value))

    assert "untrusted" in refusal.message
