"""A failed migration's error says what went wrong and what state the database is in."""

from typing import Any

import pytest
from django.core.management import call_command
from django.db import (
    IntegrityError,
    ProgrammingError,
    connection,
    migrations,
    models,
    transaction,
)

from syzygy import Stage
from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.commands import migrate, run
from tests.support.diagnostics import find_queries
from tests.support.marks import only_mysql, only_postgresql
from tests.support.sql import applied, column, execute, query

only_transactional_ddl = pytest.mark.skipif(
    VENDOR == "mysql", reason="MySQL can't roll back schema changes."
)


def test_violated_constraint_has_the_shape_of_other_errors(books: Books) -> None:
    books.deploy()
    books.insert(title="Emma")
    books.insert(title="Emma")
    unique = models.UniqueConstraint(fields=["title"], name="unique_title")
    books.add(migrations.AddConstraint("Book", unique), name="unique")

    output = run("migrate", "--verbosity=0", status=1)

    headline, place, *reasons, advice, gap, outcome = output.splitlines()
    assert headline == "shop.0002_unique failed with a database error."
    assert (
        place == "  --> shop.0002_unique: Create constraint unique_title on model Book"
    )
    assert all(reason.startswith("    ") for reason in reasons)
    assert advice == "    help: Fix the problem and rerun the command."
    assert gap == ""
    assert outcome.startswith("shop.0002_unique ")
    assert "before it" not in outcome
    [duplicates] = find_queries(output)
    assert query(duplicates)[0][0] == "Emma"


@only_transactional_ddl
def test_atomic_migration_is_rolled_back_and_earlier_ones_stay(books: Books) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "pages", models.IntegerField(null=True)))
    books.add(
        migrations.AddField("Book", "stars", models.IntegerField(null=True)),
        migrations.RunSQL("DELETE FROM shop_missing"),
        name="stars",
    )

    output = run("migrate", status=1)

    assert output.endswith(
        "shop.0003_stars wasn't applied, and its transaction was rolled back. "
        "The migrations that ran before it stay applied.\n"
    )
    assert applied() == ["0001", "0002"]
    assert books.column_names() == {"id", "title", "pages"}


@only_transactional_ddl
def test_failure_to_unapply_leaves_the_migration_applied(books: Books) -> None:
    books.deploy()
    books.add(migrations.RunSQL("", "DELETE FROM shop_missing"), name="sql")
    books.add(migrations.AddField("Book", "pages", models.IntegerField(null=True)))
    migrate()

    output = run("migrate", "shop", "0001", status=1)

    assert "shop.0002_sql wasn't unapplied, and its transaction was rolled" in output
    assert "The migrations that ran before it stay unapplied." in output
    assert applied() == ["0001", "0002"]


@only_transactional_ddl
def test_nonatomic_migration_is_partially_applied_and_starts_over(books: Books) -> None:
    books.deploy()
    books.add(
        migrations.RunSQL("INSERT INTO shop_book (title) VALUES ('Emma')"),
        migrations.RunSQL("DELETE FROM shop_missing"),
        name="emma",
        atomic=False,
    )

    output = run("migrate", status=1)
    run("migrate", status=1)

    assert "shop.0002_emma may be partially applied" in output
    assert "The next command will start it over" in output
    assert column("title") == ["Emma", "Emma"]


def insert_emma_and_commit(apps: Any, schema_editor: Any) -> None:
    apps.get_model("shop", "Book").objects.create(title="Emma")
    with schema_editor.connection.cursor() as cursor:
        cursor.execute("COMMIT")


@only_postgresql
@pytest.mark.parametrize(
    "operation",
    [
        migrations.RunSQL("INSERT INTO shop_book (title) VALUES ('Emma'); COMMIT"),
        migrations.RunPython(insert_emma_and_commit),
    ],
    ids=["sql", "python"],
)
def test_migration_that_commits_is_not_said_to_be_rolled_back(
    books: Books, operation: Any
) -> None:
    books.deploy()
    books.add(operation, migrations.RunSQL("DELETE FROM shop_missing"), name="emma")

    output = run("migrate", status=1)

    assert "shop.0002_emma may be partially applied" in output
    assert column("title") == ["Emma"]


def multiply_price_and_fail(apps: Any, schema_editor: Any) -> None:
    """Without ``using()``, this writes to "default", whatever is being migrated."""
    books = apps.get_model("shop", "Book").objects
    books.update(price=models.F("price") * 100)
    books.create(title=None, price=0)


@pytest.mark.parametrize(
    ("alias", "atomic"),
    [("other", True), ("default", False)],
    ids=["other database", "not atomic"],
)
def test_python_code_is_said_to_repeat_what_it_has_committed(
    books: Books, alias: str, atomic: bool
) -> None:
    books.deploy(price=models.IntegerField())
    books.insert(title="Emma", price=5)
    books.add(migrations.RunPython(multiply_price_and_fail), atomic=atomic)

    output = run("migrate", "--database", alias, status=1)
    run("migrate", "--database", alias, status=1)

    assert "may repeat whatever it has committed, in any database" in output
    assert column("price") == [50_000]


def test_reverse_code_is_said_to_repeat_what_it_has_committed(books: Books) -> None:
    books.deploy(price=models.IntegerField())
    books.insert(title="Emma", price=5)
    books.add(migrations.RunPython(migrations.RunPython.noop, multiply_price_and_fail))
    migrate("--database", "other")

    output = run("migrate", "shop", "0001", "--database", "other", status=1)

    assert "may repeat whatever it has committed, in any database" in output
    assert column("price") == [500]


@pytest.mark.parametrize(
    "operation",
    [
        migrations.RunPython(migrations.RunPython.noop, multiply_price_and_fail),
        migrations.RenameModel("Book", "Volume"),
    ],
    ids=["noop", "rename"],
)
def test_migration_that_runs_no_python_code_is_not_said_to_repeat_it(
    books: Books, operation: Any, settings: Any
) -> None:
    """Django adds its own ``RunPython`` after a ``RenameModel``."""
    settings.INSTALLED_APPS = ["django.contrib.contenttypes", *settings.INSTALLED_APPS]
    books.deploy()
    books.add(operation, migrations.RunSQL("DELETE FROM shop_missing"))

    output = run("migrate", status=1)

    assert "shop.0002_step failed" in output
    assert "Python code" not in output


def fail_after_commit(apps: Any, schema_editor: Any) -> None:
    transaction.on_commit(lambda: execute("DELETE FROM shop_missing"))


@only_transactional_ddl
def test_failure_after_the_commit_is_not_called_a_rollback(books: Books) -> None:
    """The function's ``on_commit()`` hook fails, once the migration is recorded."""
    books.deploy()
    books.add(migrations.RunPython(fail_after_commit), name="notify")

    output = run("migrate", status=1)

    assert "shop.0002_notify was either applied in full or not at all" in output
    assert 'Run "migrate --plan" to see' in output
    assert "0002_notify" not in run("migrate", "--plan")


@only_postgresql
def test_lost_connection_leaves_the_outcome_open(books: Books) -> None:
    books.deploy()
    books.add(
        migrations.RunSQL("SELECT pg_terminate_backend(pg_backend_pid())"), name="lost"
    )

    output = run("migrate", status=1)

    assert "shop.0002_lost was either applied in full or not at all" in output
    assert "shop.0002_lost" in run("migrate", "--plan")


@only_postgresql
def test_open_outcome_is_looked_up_in_the_database_that_failed(books: Books) -> None:
    books.deploy()
    books.add(
        migrations.RunSQL("SELECT pg_terminate_backend(pg_backend_pid())"), name="lost"
    )

    output = run("migrate", "--database", "other", status=1)

    assert 'Run "migrate --plan --database other" to see' in output
    assert "shop.0002_lost" in run("migrate", "--plan", "--database", "other")


@only_mysql
def test_migration_on_mysql_is_partially_applied_and_resumes(books: Books) -> None:
    books.deploy()
    books.insert(title="Emma")
    books.insert(title="Emma")
    unique = models.UniqueConstraint(fields=["title"], name="unique_title")
    books.add(
        migrations.AddField("Book", "pages", models.IntegerField(null=True)),
        migrations.AddConstraint("Book", unique),
        name="unique",
        stage=Stage.POST_DEPLOY,
    )

    output = run("migrate", status=1)

    assert "shop.0002_unique may be partially applied" in output
    assert "The next command will resume it" in output
    assert "pages" in books.column_names()

    execute("DELETE FROM shop_book WHERE id = 2")

    assert "Resuming at operation 2" in migrate()


@only_postgresql
def test_nulls_that_were_already_replaced_are_mentioned(books: Books) -> None:
    """The NULLs are replaced in batches, and then the migration itself fails.

    It fails because ``stars`` was already added by hand.
    """
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="Emma", pages=None)
    books.insert(title="Emma", pages=None)
    books.count_as_large()
    execute("ALTER TABLE shop_book ADD stars integer")
    books.add(
        migrations.AlterField("Book", "pages", models.IntegerField(default=0)),
        migrations.AddField("Book", "stars", models.IntegerField(null=True)),
        name="tighten",
    )

    output = run("migrate", status=1)

    assert "    NULL had already been replaced with the default in 2 rows" in output
    assert output.endswith(
        "shop.0002_tighten wasn't applied, and its transaction was rolled back.\n"
    )
    assert column("pages") == [0, 0]
    assert applied() == ["0001"]


@only_postgresql
def test_failed_online_step_leaves_the_migration_unapplied(books: Books) -> None:
    books.deploy()
    books.insert(title="Emma")
    books.insert(title="Emma")
    books.count_as_large()
    unique = models.UniqueConstraint(fields=["title"], name="unique_title")
    books.add(migrations.AddConstraint("Book", unique), name="unique")

    output = run("migrate", status=1)

    assert "shop.0002_unique wasn't applied because a preparatory step failed" in output
    assert applied() == ["0001"]


@only_postgresql
def test_constraint_that_is_dropped_again_is_not_said_to_remain(books: Books) -> None:
    """The constraint is added as NOT VALID, and dropped when its validation fails."""
    books.deploy(pages=models.IntegerField())
    books.insert(title="Emma", pages=-1)
    books.count_as_large()
    positive = models.CheckConstraint(condition=models.Q(pages__gt=0), name="positive")
    books.add(migrations.AddConstraint("Book", positive), name="positive")

    output = run("migrate", status=1)
    books.insert(title="Persuasion", pages=-2)

    assert output.endswith(
        "shop.0002_positive wasn't applied because a preparatory step failed.\n"
    )
    assert column("pages") == [-1, -2]


def deny_alter_table(execute: Any, sql: str, *args: Any) -> Any:
    if sql.startswith("ALTER TABLE"):
        raise ProgrammingError("permission denied")
    return execute(sql, *args)


def test_step_of_an_applied_migration_is_named(books: Books) -> None:
    """The migration is applied, but its temporary default can't be removed."""
    books.deploy()
    books.add(migrations.AddField("Book", "pages", models.IntegerField(default=0)))
    migrate("--pre-deploy")

    with connection.execute_wrapper(deny_alter_table):
        output = run("migrate", status=1)

    assert output.endswith("shop_book.pages\" didn't finish.\n")
    assert applied() == ["0001", "0002"]


def raise_key_error(apps: Any, schema_editor: Any) -> None:
    raise KeyError("name")


def test_bug_in_python_code_keeps_its_traceback_and_gains_the_outcome(
    books: Books,
) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "pages", models.IntegerField(null=True)))
    books.add(migrations.RunPython(raise_key_error))

    with pytest.raises(KeyError, match="The migrations that ran before it stay"):
        migrate()


@only_postgresql
def test_nothing_is_promised_inside_the_callers_transaction(books: Books) -> None:
    """The caller's rollback discards 0002 too, so the error can't call it applied."""
    books.deploy()
    books.insert(title="Emma")
    books.insert(title="Emma")
    books.add(migrations.AddField("Book", "pages", models.IntegerField(null=True)))
    unique = models.UniqueConstraint(fields=["title"], name="unique_title")
    books.add(migrations.AddConstraint("Book", unique))

    with pytest.raises(IntegrityError) as raised, transaction.atomic():
        call_command("migrate", verbosity=0)

    assert "applied" not in "\n".join(raised.value.__notes__)
    assert applied() == ["0001"]
