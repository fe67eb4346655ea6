"""``migrate --plan`` shows each step, and ``migrate`` runs and reports those steps."""

import logging
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from django.db import connection, migrations
from django.db.models import BigIntegerField, Index, IntegerField, UUIDField

from syzygy import Stage, signals
from syzygy.database.backends import errors, get_backend
from syzygy.database.backends.forecast import Forecast
from syzygy.database.backends.postgresql import probe
from syzygy.database.backends.statements import Statement
from tests.support.books import Books, rename_by_conversion
from tests.support.commands import migrate, run
from tests.support.diagnostics import read_warnings
from tests.support.fields import char
from tests.support.interference import before_statement, press_ctrl_c
from tests.support.marks import only_postgresql, only_servers
from tests.support.planned import migrate_as_planned, read_plan
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import applied, column, execute


def describe_steps(steps: list[dict[str, Any]]) -> list[str]:
    """Return each step's description, leaving out updates to the journal."""
    return [step["description"] for step in steps if step["kind"] != "journal"]


def test_each_stage_and_its_rollback_run_as_planned(books: Books) -> None:
    """Only the steps that drop a column are marked as destructive."""
    books.deploy(code=char())
    books.insert(title="a", code="x")
    books.add(migrations.AddField("Book", "stock", IntegerField(default=1)))
    books.add(migrations.RemoveField("Book", "code"), name="remove_code")

    assert describe_steps(migrate_as_planned("--pre-deploy", verbosity=0)) == [
        "Add a temporary default to shop_book.code",
        "Add field stock to Book",
    ]

    removal, default = migrate_as_planned(verbosity=0)
    assert removal["migration"] == "shop.0003_remove_code"
    assert removal["table"] == "shop_book"
    assert (removal["destructive"], default["destructive"]) == (True, False)
    assert default["description"] == "Remove the temporary default from shop_book.stock"
    assert not removal["unknown"]

    target = "--rollback-to", old_release()
    assert not any(
        step["destructive"]
        for step in migrate_as_planned("--pre-deploy", *target, verbosity=0)
    )
    assert migrate_as_planned(*target, verbosity=0)[0]["destructive"]
    assert read_plan(*target) == []


@pytest.mark.parametrize("is_indexed", [False, True])
def test_later_step_omits_the_columns_that_the_plan_drops_or_renames(
    books: Books, is_indexed: bool
) -> None:
    """The plan's last step runs after ``code`` is dropped and ``note`` is renamed."""
    # SQLite copies the table to drop an indexed column, and again for the default.
    books.deploy(code=char(db_index=is_indexed), note=char())
    books.insert(title="a", code="x", note="y")
    books.add(migrations.AddField("Book", "stock", IntegerField(default=1)))
    books.add(migrations.RemoveField("Book", "code"))
    migrate("--pre-deploy")
    books.add(migrations.AlterField("Book", "note", char(db_column="remark")))

    *_, default = migrate_as_planned(verbosity=0)

    assert default["description"] == "Remove the temporary default from shop_book.stock"
    assert not any('"code"' in sql or '"note"' in sql for sql in default["sql"])


def test_plan_and_check_see_steps_without_a_pending_migration(books: Books) -> None:
    """``--check`` exits if there's work to do, even just a temporary default."""
    books.deploy(code=char())
    books.insert(title="a", code="x")
    books.add(migrations.AddField("Book", "stock", IntegerField(default=1)))
    with pytest.raises(SystemExit):
        migrate("--check", "--pre-deploy")

    migrate_as_planned("--pre-deploy", verbosity=0)
    migrate("--check", "--pre-deploy")
    with pytest.raises(SystemExit):
        migrate("--check")
    assert "1. Remove the temporary default from" in migrate("--plan")

    migrate_as_planned(verbosity=0)
    migrate("--check")


@contextmanager
def as_read_only_user(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Connect as a user who has only the privilege SELECT."""
    name = f"reader_{uuid.uuid4().hex[:8]}"
    settings = connection.settings_dict
    execute(f"CREATE USER {name}")
    if connection.vendor == "postgresql":
        execute(
            f"ALTER USER {name} PASSWORD 'secret'; GRANT pg_read_all_data TO {name}"
        )
    else:
        execute(f"ALTER USER {name} IDENTIFIED BY 'secret'")
        execute(f"GRANT SELECT ON `{settings['NAME']}`.* TO {name}")
    with monkeypatch.context() as patch:
        patch.setitem(settings, "USER", name)
        patch.setitem(settings, "PASSWORD", "secret")
        connection.close()
        try:
            yield
        finally:
            connection.close()
    execute(f"DROP USER {name}")


@only_servers
def test_user_who_may_only_read_gets_the_same_answers(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A user with only SELECT gets the same plan, and can run ``--check``.

    The plan adds a field, and renames ``code`` by copying it to a new column. After
    ``--pre-deploy``, only the check for the second stage finds work and exits.
    """
    books.deploy(code=char())
    books.insert(title="a", code="x")
    books.count_as_large()
    books.add(migrations.AddField("Book", "stock", IntegerField(default=1)))
    books.add(*rename_by_conversion("code", "isbn", char(default="")))
    expected = describe_steps(read_plan("--pre-deploy"))

    with as_read_only_user(monkeypatch):
        assert describe_steps(read_plan("--pre-deploy")) == expected

    migrate("--pre-deploy")

    with as_read_only_user(monkeypatch):
        migrate("--check", "--pre-deploy")
        with pytest.raises(SystemExit):
            migrate("--check")


def test_row_without_a_token_does_not_fail_the_pre_deploy_check(books: Books) -> None:
    """The new release waits for this check, while the old one keeps inserting rows."""
    books.deploy()
    books.insert(title="a")
    books.add(
        migrations.AddField("Book", "token", char(40, default=uuid.uuid4, unique=True))
    )
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('b')")  # From the old release.

    migrate("--check", "--pre-deploy")


def test_plan_shows_sql_only_at_verbosity_2_and_changes_nothing(books: Books) -> None:
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    books.add(migrations.AddIndex("Book", Index(fields=["n"], name="by_n")))
    before = schema()

    assert "CREATE INDEX" not in migrate("--plan")
    assert "CREATE INDEX" in migrate("--plan", "-v", "2")
    assert schema() == before
    assert "syzygy_" not in str(connection.introspection.table_names())


def test_plan_runs_no_code_and_says_what_it_cannot_know(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(
        migrations.SeparateDatabaseAndState([migrations.RunPython(fail_if_called)])
    )
    books.add(migrations.AddField("Book", "token", UUIDField(default=uuid.uuid4)))

    *_, python_step, addition = read_plan()

    assert python_step["unknown"] == ["it runs Python code"]
    assert "a function computes the default of token" in addition["unknown"]
    assert column("title") == ["a"]


def fail_if_called(apps: Any, schema_editor: Any) -> None:
    raise AssertionError("The plan has run a data migration.")


def insert_book_and_return_1() -> int:
    execute("INSERT INTO shop_book (title) VALUES ('by a default')")
    return 1


def test_default_that_writes_is_not_run_by_the_plan(books: Books) -> None:
    """The default is a function that inserts a book, and no plan may add that row.

    The plan still goes on to later steps, and marks 0003 as destructive.
    """
    books.deploy()
    books.insert(title="a")
    books.add(
        migrations.AddField(
            "Book", "stock", IntegerField(default=insert_book_and_return_1)
        )
    )

    assert "would run INSERT" in migrate("--pre-deploy", "--plan")

    books.add(
        migrations.RemoveField("Book", "stock"),
        migrations.DeleteModel("Book"),
        name="delete",
    )
    assert [step["migration"] for step in read_plan() if step["destructive"]] == [
        "shop.0003_delete"
    ]
    assert column("title") == ["a"]


def test_plan_gives_no_all_clear_for_steps_it_cannot_plan(books: Books) -> None:
    """Planning stops at the default that writes, before it reaches 0003 and 0004."""
    books.deploy()
    books.insert(title="a")
    books.add(
        migrations.AddField(
            "Book", "stock", IntegerField(default=insert_book_and_return_1)
        )
    )
    books.add(migrations.AddIndex("Book", Index(fields=["title"], name="by_title")))

    plan = migrate("--pre-deploy", "--plan")

    assert "  Destroys data: no\n" in plan
    assert "large tables: not yet known for the steps that can't be planned\n" in plan

    books.add(migrations.RunPython(fail_if_called), stage=Stage.PRE_DEPLOY)

    plan = migrate("--pre-deploy", "--plan")
    steps = read_plan("--pre-deploy")

    assert "  Destroys data: unknown for Python code" in plan
    assert [step["migration"] for step in steps if step["runs_python"]] == [
        "shop.0004_step"
    ]


@only_servers
def test_step_has_the_size_of_its_table_and_what_it_blocks(books: Books) -> None:
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    books.insert(title="b", n=2)
    execute(
        "ANALYZE shop_book"
        if connection.vendor == "postgresql"
        else "ANALYZE TABLE shop_book"
    )
    books.add(migrations.AlterField("Book", "n", BigIntegerField()))

    step = read_plan()[-1]

    assert (step["table"], step["rows"]) == ("shop_book", 2)
    assert step["bytes"] > 0
    assert step["rewrites"]
    assert step["long_lock"]
    assert "writes" in step["blocks"]


@only_postgresql
def test_online_steps_are_planned_and_block_nothing_for_long(books: Books) -> None:
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    books.count_as_large()
    books.add(
        migrations.AlterField("Book", "n", BigIntegerField()),
        migrations.AlterField("Book", "title", char(30)),
        migrations.AddIndex("Book", Index(fields=["n"], name="by_n")),
    )

    steps = migrate_as_planned(verbosity=0)

    assert not any(step["long_lock"] or step["unknown"] for step in steps)

    [build] = [step for step in steps if "CONCURRENTLY" in " ".join(step["sql"])]
    assert (build["scans"], build["blocks"]) == (True, "nothing")
    assert build["lock"] == "SHARE UPDATE EXCLUSIVE"
    books.assert_same_as_django()


@only_postgresql
def test_long_lock_is_named_with_its_reason_by_all_commands(books: Books) -> None:
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    books.count_as_large()
    execute("GRANT SELECT (n) ON shop_book TO PUBLIC")
    books.add(migrations.AlterField("Book", "n", BigIntegerField()))
    warning = "shop_book is locked while it is rewritten: privileges are granted on n."

    report = run("check_migrations", "--format", "markdown")

    assert warning in report
    assert "rewrites the table, blocks reads and writes (ACCESS EXCLUSIVE) |" in report
    assert warning in read_warnings(migrate("--pre-deploy", "--plan"))
    assert warning in migrate("--pre-deploy")


@only_postgresql
def test_lock_that_is_held_while_code_runs_is_a_long_lock(books: Books) -> None:
    """``AddField`` locks the table until the transaction ends, after ``RunPython``."""
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    books.add(
        migrations.AddField("Book", "stock", IntegerField(default=1)),
        migrations.RunPython(fail_if_called),
    )

    assert "shop_book is locked" in read_warnings(migrate("--plan"))


def test_nullable_unique_field_gets_a_value_for_each_row(books: Books) -> None:
    """Existing books get different tokens. One that the old release adds keeps NULL."""
    books.deploy()
    books.insert(title="a")
    books.insert(title="b")
    books.add(
        migrations.AddField(
            "Book", "token", char(40, default=uuid.uuid4, unique=True, null=True)
        )
    )
    migrate_as_planned("--pre-deploy", verbosity=0)
    execute("INSERT INTO shop_book (title) VALUES ('c')")  # From the old release.

    migrate_as_planned(verbosity=0)
    first, second, third = column("token")

    assert len({first, second, None}) == 3
    assert third is None


@only_postgresql
def test_read_only_session_gets_a_plan_that_assumes_the_worst(books: Books) -> None:
    """The plan needs a temporary table to find out that there's no rewrite."""
    books.deploy()
    books.insert(title="a")
    books.add(
        migrations.RunSQL("ALTER TABLE shop_book ADD copied text DEFAULT lower('A')")
    )

    assert not read_plan()[-1]["rewrites"]

    execute("SET default_transaction_read_only = on")
    try:
        step = read_plan()[-1]
    finally:
        execute("RESET default_transaction_read_only")
    assert step["rewrites"]
    assert "can't be tested on an empty copy" in step["assumption"]


def test_steps_are_printed_logged_and_signalled(
    books: Books, caplog: pytest.LogCaptureFixture
) -> None:
    """The only step after the rollout removes the temporary default from ``stock``.

    It sends ``pre_step`` and ``post_step`` once each, and logs one record.
    """
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "stock", IntegerField(default=1)))
    migrate("--pre-deploy")
    events = []

    def receive(signal: object, description: str, **arguments: Any) -> None:
        events.append((signal, description, arguments["migration"], arguments["table"]))
        raise RuntimeError("A receiver that fails doesn't stop the migration.")

    signals.pre_step.connect(receive)
    signals.post_step.connect(receive)
    description = "Remove the temporary default from shop_book.stock"

    try:
        with caplog.at_level(logging.INFO, "syzygy"):
            assert (
                "  Removing the temporary default from shop_book.stock..." in migrate()
            )
    finally:
        signals.pre_step.disconnect(receive)
        signals.post_step.disconnect(receive)
    step = description, "shop.0002_step", "shop_book"

    assert events == [(signals.pre_step, *step), (signals.post_step, *step)]

    [record] = [vars(record) for record in caplog.records if record.name == "syzygy"]
    assert "stock" in record["statements"][0]
    assert record["duration"] > 0
    assert applied() == ["0001", "0002"]


@only_postgresql
def test_logs_have_only_statements_that_ran(
    books: Books, caplog: pytest.LogCaptureFixture
) -> None:
    """Each logger records the concurrent build, but not Django's own CREATE INDEX."""
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    books.count_as_large()
    books.add(migrations.AddIndex("Book", Index(fields=["n"], name="by_n")))

    with (
        caplog.at_level(logging.INFO, "syzygy"),
        caplog.at_level(logging.DEBUG, "django.db.backends.schema"),
    ):
        migrate()

    assert (
        caplog.text.count("CREATE INDEX")
        == caplog.text.count("CREATE INDEX CONCURRENTLY")
        == 2
    )


@only_postgresql
def test_probe_never_runs_sql_on_the_real_table(books: Books) -> None:
    """The plan tries ALTER TABLE on an empty copy, and mustn't run the UPDATE."""
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    update = "UPDATE shop_book SET n = 7; COMMIT; SELECT 'done'"
    books.add(
        migrations.RunSQL(
            f"ALTER TABLE shop_book ADD COLUMN x int -- the book's rank\n; {update}"
        )
    )
    books.add(migrations.AlterField("Book", "n", BigIntegerField()))

    read_plan()

    assert column("n") == [1]


@only_postgresql
def test_probe_runs_no_statement_that_a_backslash_may_hide(books: Books) -> None:
    """With this setting, the string ends earlier and the UPDATE becomes a statement."""
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    add_column = r"ALTER TABLE shop_book ADD x text DEFAULT lower('\'')"
    books.add(
        migrations.RunSQL([f"{add_column}; UPDATE shop_book SET n = 7; COMMIT; --')"])
    )
    execute("SET standard_conforming_strings = off")

    read_plan()

    assert column("n") == [1]


@only_postgresql
def test_probe_runs_nothing_but_alter_table(books: Books) -> None:
    """The probe works on an empty copy, but other SQL may name the real table too."""
    books.deploy()
    books.insert(title="a")
    backend = get_backend(connection)
    statement = Statement("TRUNCATE shop_book, shop_book", vendor="postgresql")

    with probe.empty_copy(backend, "shop_book", Forecast()):
        with pytest.raises(errors.CannotProbe):
            probe.is_rewritten_by(backend, statement)
        assert column("title") == ["a"]


def read_n_of_second_book() -> int:
    return int(column("n")[1])


@only_postgresql
def test_lock_that_is_taken_after_code_runs_is_a_long_lock(books: Books) -> None:
    """The commit checks the foreign keys that the code wrote, with the table locked."""
    books.deploy(code=char())
    books.insert(title="a", code="x")
    books.count_as_large()
    books.add(
        migrations.RunPython(fail_if_called),
        migrations.RemoveField("Book", "code"),
        stage=Stage.POST_DEPLOY,
    )

    plan = migrate("--plan")

    assert "shop_book is locked" in read_warnings(plan)
    assert "shop_book because Python code runs in the same transaction." in plan


def insert_second_book(apps: Any, schema_editor: Any) -> None:
    apps.get_model("shop", "Book").objects.create(title="b", n=2)


@only_servers
def test_default_that_needs_an_earlier_step_does_not_stop_migrate(books: Books) -> None:
    """The default fails during planning, when there's no book with ``n=2`` yet."""
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    books.count_as_large()
    books.add(migrations.RunPython(insert_second_book))
    books.add(
        migrations.AddField(
            "Book", "stock", IntegerField(default=read_n_of_second_book)
        )
    )

    migrate_as_planned("--pre-deploy", verbosity=0)

    assert column("stock") == [2, 2]


@only_postgresql
def test_prebuilt_column_of_a_faked_migration_is_never_dropped(books: Books) -> None:
    """An interrupted run adds ``n``. After ``--fake``, it holds real data."""
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    books.add(migrations.AddField("Book", "n", IntegerField(null=True, db_index=True)))

    with (
        before_statement("CREATE INDEX CONCURRENTLY", press_ctrl_c),
        pytest.raises(KeyboardInterrupt),
    ):
        migrate()
    migrate("--fake")

    execute("UPDATE shop_book SET n = 5")
    books.add(
        migrations.RenameField("Book", "n", "old_n"),
        migrations.AddField("Book", "n", IntegerField(null=True)),
    )
    migrate()

    assert column("old_n") == [5]
