"""Each change that copies a table on MySQL or MariaDB comes with advice that works."""

import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from django.core.management import CommandError
from django.db import DatabaseError, OperationalError, connection, migrations, models
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ProjectState
from django.db.models import Field, Q, Value
from django.db.models.functions import Lower

from syzygy import Stage
from syzygy.database.backends.errors import DEADLOCK, get_code
from syzygy.operations import AlterField, Backfill
from tests.support import ROOT
from tests.support.books import Books, migrate_with_django
from tests.support.commands import migrate, run
from tests.support.diagnostics import refused_with
from tests.support.example_shop import find_blocks
from tests.support.fields import refer
from tests.support.interference import after_each_statement, other_session
from tests.support.marks import copies_online, is_mariadb, is_mysql_9, only_mysql
from tests.support.planned import read_plan
from tests.support.plugin import require_program
from tests.support.sql import applied, column, execute, query

pytestmark = only_mysql

DDL = "(ALTER TABLE|CREATE INDEX|CREATE TRIGGER|DROP TRIGGER) "


@contextmanager
def client_writing(sql: str) -> Iterator[None]:
    """Have a client run ``sql`` after each schema change, in both databases."""
    with other_session() as client:

        def write() -> None:
            client(sql)
            execute(sql, "other")

        with after_each_statement(DDL, write):
            yield


def assert_deploys_without_long_lock(books: Books, *, insert: str) -> None:
    """Run both stages while clients write, and compare the result with Django's.

    The old release runs ``insert`` during pre-deploy. Above the long-lock limit, the
    server would refuse any statement that copies the table.
    """
    assert "long-lock" not in run("check_migrations", "--all")
    with client_writing(insert):
        assert "is locked" not in migrate("--pre-deploy")
    assert len(column("id")) > 1
    with client_writing("UPDATE shop_book SET title = 'new' WHERE id = 1"):
        migrate()
    books.assert_same_as_django()


def assert_check_plan_and_error_advise(cause: str, remedy: str) -> None:
    """Assert that check_migrations, the plan and migrate's error give this advice.

    If the server can copy the table online, only ``check_migrations --all`` gives it,
    since that doesn't ask the server.
    """
    if copies_online() and "foreign key" not in cause:
        report = run("check_migrations", "--all")
        assert cause in report
        assert remedy in report
        assert not any(step["long_lock"] for step in read_plan())
        assert "LOCK=NONE" in migrate("--plan", "-v", "2")
        return
    with refused_with("long-lock") as error:
        migrate()
    reports = [
        run("check_migrations", "--all"),
        run("check_migrations"),
        migrate("--plan"),
    ]
    for text in [*reports, str(error.value)]:
        assert cause in text
        assert remedy in text
        assert "--fake" not in text
        # That tool is unsuitable for most tables, as its page explains.
        assert "pt-online-schema-change" not in text


def generated_lowercase_title(*, db_persist: bool) -> Field:
    output_field = models.CharField(max_length=20)
    return models.GeneratedField(
        expression=Lower("title"), output_field=output_field, db_persist=db_persist
    )


@pytest.mark.parametrize(
    ("operation", "cause", "remedy", "replacements"),
    [
        pytest.param(
            migrations.AddField("Book", "x", models.PositiveIntegerField(default=1)),
            "to add the check that x isn't negative",
            "Use an IntegerField",
            [migrations.AddField("Book", "x", models.IntegerField(default=1))],
            id="positive",
        ),
        pytest.param(
            migrations.AddField("Book", "x", models.JSONField(default=dict)),
            "with an SQL expression as its default",
            "Existing rows will then be backfilled",
            [
                migrations.AddField("Book", "x", models.JSONField(null=True)),
                migrations.AlterField("Book", "x", models.JSONField(default=dict)),
            ],
            id="json",
        ),
        pytest.param(
            migrations.AddField("Book", "x", models.TextField(db_default="none")),
            "with an SQL expression as its default",
            "Use default instead of db_default. Add the field with null=True",
            [
                migrations.AddField("Book", "x", models.TextField(null=True)),
                migrations.AlterField("Book", "x", models.TextField(default="none")),
            ],
            id="text",
        ),
        pytest.param(
            migrations.AddField(
                "Book", "x", models.FloatField(db_default=Value(1.0) + 1)
            ),
            "with an SQL expression as its default",
            "Existing rows will then be backfilled",
            [
                migrations.AddField("Book", "x", models.FloatField(null=True)),
                migrations.AlterField(
                    "Book", "x", models.FloatField(db_default=Value(1.0) + 1)
                ),
            ],
            id="expression",
        ),
        pytest.param(
            migrations.AddField(
                "Book", "x", models.FloatField(null=True, db_default=Value(1.0) + 1)
            ),
            "with an SQL expression as its default",
            "In a third migration, run a Backfill on the existing rows",
            [
                migrations.AddField("Book", "x", models.FloatField(null=True)),
                migrations.AlterField(
                    "Book", "x", models.FloatField(null=True, db_default=Value(1.0) + 1)
                ),
                Backfill("Book", "x", value=Value(2.0)),
            ],
            id="nullable-expression",
        ),
        pytest.param(
            migrations.AddIndex("Book", models.Index(Lower("title"), name="lower")),
            "to build the expression index lower",
            "Add the expression as a GeneratedField",
            [
                migrations.AddField(
                    "Book", "x", generated_lowercase_title(db_persist=False)
                ),
                migrations.AddIndex("Book", models.Index(fields=["x"], name="lower")),
            ],
            id="index-on-expression",
        ),
    ],
)
@pytest.mark.usefixtures("fixed_mysql")
def test_advice_avoids_a_copy_on_mysql(
    books: Books,
    settings: Any,
    *,
    operation: Any,
    cause: str,
    remedy: str,
    replacements: list[Any],
) -> None:
    """The operation would copy the table, but the advised replacements don't.

    On MySQL, migrate refuses ``operation``, and its error, the plan, and
    check_migrations all print ``cause`` and ``remedy``. On both servers, the
    ``replacements`` then deploy, one per migration, while the old release inserts rows.
    """
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    books.add(operation, name="copy")

    if not is_mariadb():
        assert_check_plan_and_error_advise(cause, remedy)

    books.delete("0002_copy")
    for replacement in replacements:
        books.add(replacement, atomic=not isinstance(replacement, Backfill))
    assert_deploys_without_long_lock(
        books, insert="INSERT INTO shop_book (title) VALUES ('old')"
    )


@pytest.mark.parametrize(
    ("operation", "cause", "remedy", "replacements"),
    [
        pytest.param(
            migrations.AddField("Book", "x", refer("shop.Book", default=1)),
            "to check the foreign key x",
            "Backfill it in a second migration",
            [
                migrations.AddField("Book", "x", refer("shop.Book", null=True)),
                Backfill("Book", "x", value=Value(1)),
            ],
            id="foreign-key",
        ),
        pytest.param(
            migrations.AddField(
                "Book", "x", generated_lowercase_title(db_persist=True)
            ),
            "to compute the stored generated column x",
            "Set db_persist=False",
            [
                migrations.AddField(
                    "Book", "x", generated_lowercase_title(db_persist=False)
                )
            ],
            id="stored",
        ),
    ],
)
def test_advice_avoids_a_copy_on_mysql_and_mariadb(
    books: Books,
    settings: Any,
    *,
    operation: Any,
    cause: str,
    remedy: str,
    replacements: list[Any],
) -> None:
    """The operation would copy the table, but the advised replacements don't.

    migrate refuses ``operation``, and its error, the plan, and check_migrations all
    print ``cause`` and ``remedy``. (If MariaDB can make the copy online, only
    check_migrations --all does.) The ``replacements`` then deploy, one per migration,
    while the old release inserts rows.
    """
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    books.add(operation, name="copy")

    assert_check_plan_and_error_advise(cause, remedy)

    books.delete("0002_copy")
    for replacement in replacements:
        books.add(replacement, atomic=not isinstance(replacement, Backfill))
    assert_deploys_without_long_lock(
        books, insert="INSERT INTO shop_book (title) VALUES ('old')"
    )


@pytest.mark.parametrize(
    ("old", "new", "advised"),
    [
        (models.IntegerField(), models.BigIntegerField(), None),
        (models.CharField(max_length=50), models.CharField(max_length=300), None),
        (models.CharField(max_length=50), models.TextField(default="none"), None),
        (
            models.CharField(max_length=50, db_index=True),
            models.CharField(max_length=9, db_index=True),
            None,
        ),
        (
            models.PositiveIntegerField(),
            models.PositiveBigIntegerField(),
            models.BigIntegerField(),
        ),
        (models.IntegerField(), models.CharField(max_length=9), None),
        (
            models.DecimalField(max_digits=5, decimal_places=2),
            models.DecimalField(max_digits=9, decimal_places=2),
            None,
        ),
        (
            models.CharField(max_length=50, unique=True, null=True),
            models.CharField(max_length=200, unique=True, null=True),
            None,
        ),
    ],
    ids=[
        "bigint",
        "longer",
        "text",
        "shorter",
        "positive",
        "char",
        "decimal",
        "unique",
    ],
)
@pytest.mark.usefixtures("fixed_mysql")
def test_new_column_name_avoids_the_copy_for_a_new_type(
    books: Books, settings: Any, old: Field, new: Field, advised: Field | None
) -> None:
    """Changing the type would copy the table, so the advice is to set db_column.

    With that, makemigrations writes a conversion that doesn't need a copy. If
    ``advised`` is set, the advice also suggests using that field instead of ``new``.

    MariaDB 11.2 and later (copies_online) don't block writes for the copy, so their
    plan has no advice, and only check_migrations --all gives it.
    """
    books.deploy(x=old)
    books.insert(title="a", x=1)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    books.add(migrations.AlterField("Book", "x", new))
    if isinstance(old, models.IntegerField) and isinstance(new, models.CharField):
        # This change isn't safe in either stage, so accept that risk first.
        assert "error[alter-type]" in run("check_migrations", "--all", status=1)
        books.correct(
            AlterField("Book", "x", new, Stage.PRE_DEPLOY), ignore="alter-type"
        )
    advice = 'add db_column="x_new" to the field, and rerun makemigrations'
    if advised:
        assert ("or a BigIntegerField" in migrate("--plan")) != copies_online()
    assert_check_plan_and_error_advise("the server copies the table to", advice)

    books.delete("0002_step")
    field = (advised or new).clone()
    field.db_column = "x_new"
    state = MigrationLoader(None).project_state()
    state.models["shop", "book"].fields["x"] = field
    with patch.object(ProjectState, "from_apps", return_value=state):
        run("makemigrations", "shop", "--noinput")
    insert = "INSERT INTO shop_book (title, x) SELECT 'old', max(id) + 1 FROM shop_book"
    assert_deploys_without_long_lock(books, insert=insert)


def test_text_with_an_empty_default_needs_the_recipe_only_on_mysql_9(
    books: Books, settings: Any
) -> None:
    """MySQL 9 would copy the table to add the column, so pre-deploy refuses it.

    The documented recipe is to add it as nullable and then alter it. Other servers
    deploy the original migration while the old release inserts rows.
    """
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    books.add(migrations.AddField("Book", "x", models.TextField(default="")))

    if is_mysql_9():
        with pytest.raises(CommandError, match="allow_long_locks = True"):
            migrate("--pre-deploy")
        books.correct(migrations.AddField("Book", "x", models.TextField(null=True)))
        books.add(migrations.AlterField("Book", "x", models.TextField(default="")))
    assert_deploys_without_long_lock(
        books, insert="INSERT INTO shop_book (title) VALUES ('old')"
    )


def test_new_default_of_a_foreign_key_only_changes_the_state(
    books: Books, settings: Any
) -> None:
    """Django re-adds the key for a new default, so the advice is to skip the SQL."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "x", refer("shop.Book", null=True)))

    migrate()
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    operation = migrations.AlterField(
        "Book", "x", refer("shop.Book", null=True, default=1)
    )
    books.add(operation, name="default")
    assert_check_plan_and_error_advise(
        "foreign key x, which Django re-adds", "in the state_operations"
    )

    books.delete("0003_default")
    books.add(migrations.SeparateDatabaseAndState(state_operations=[operation]))
    assert "long-lock" not in run("check_migrations", "--all")

    migrate("--pre-deploy")

    books.assert_same_as_django()


def test_each_cause_in_a_migration_has_its_own_advice(
    books: Books, settings: Any
) -> None:
    """The type change and the check each copy the table, and each gets its own remedy.

    The helper takes a cause and a remedy, and looks for both in the commands' output.
    Once the migration sets allow_long_locks, the advice stops and it deploys.
    """
    books.deploy(x=models.IntegerField())
    books.insert(title="a", x=1)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    check = models.CheckConstraint(condition=Q(x__gt=0), name="positive")
    operations = [
        migrations.AlterField("Book", "x", models.SmallIntegerField()),
        migrations.AddConstraint("Book", check),
    ]
    books.add(*operations, name="copy")

    assert_check_plan_and_error_advise("to change the type of x", 'db_column="x_new"')
    assert_check_plan_and_error_advise(
        "to validate the check constraint positive",
        "Changing the migration won't avoid the copy. Set allow_long_locks = True",
    )

    books.delete("0002_copy")
    books.add(*operations, allow_long_locks=True)
    for text in (
        run("check_migrations", "--all"),
        run("check_migrations"),
        migrate("--plan"),
    ):
        assert "allow_long_locks" not in text

    migrate("--pre-deploy")
    migrate()

    books.assert_same_as_django()


def test_new_type_of_a_key_is_announced_for_the_tables_that_refer_to_it(
    books: Books,
) -> None:
    """Widening Book.id also locks Shelf's table and its many-to-many table.

    Renaming the model afterward is reported too, since Django re-adds the foreign keys.
    """
    books.add(
        migrations.CreateModel("Book", [("id", models.AutoField(primary_key=True))]),
        migrations.CreateModel(
            "Shelf",
            [
                ("id", models.BigAutoField(primary_key=True)),
                ("first", refer("shop.Book")),
                ("books", models.ManyToManyField("shop.Book", related_name="+")),
            ],
        ),
    )

    migrate()
    books.add(
        migrations.AlterField("Book", "id", models.BigAutoField(primary_key=True))
    )
    sentences = re.findall(
        "This can lock (.+?) for a", run("check_migrations", "--all")
    )
    announced = ", ".join(sentences).split(", ")
    assert sorted(announced) == ["shop_book", "shop_shelf", "shop_shelf_books"]

    migrate()
    books.add(
        migrations.RenameModel("Book", "Volume"),
        stage=Stage.PRE_DEPLOY,
        ignore="rename-model",
    )
    assert "to check a foreign key to shop_book again" in run(
        "check_migrations", "--all"
    )


def test_conversion_is_not_advised_for_a_field_that_an_index_uses(
    books: Books, settings: Any
) -> None:
    """The usual advice for a type change is to let makemigrations write a conversion.

    Here, Meta.indexes uses x, so the output names the cause and says that it can't.
    """
    options = {"indexes": [models.Index(fields=["x"], name="by_x")]}
    books.deploy(options=options, x=models.IntegerField())
    books.insert(title="a", x=1)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    books.add(migrations.AlterField("Book", "x", models.BigIntegerField()))

    assert_check_plan_and_error_advise(
        "to change the type of x", "makemigrations can't convert"
    )


# The example with pt-online-schema-change.


def read_documented_example() -> list[str]:
    """Return the example's blocks from docs/mysql.rst, with the test's names."""
    page = (ROOT / "docs" / "mysql.rst").read_text()
    section, _, _ = page.partition(".. _pt-osc:")[2].partition("\n----")
    names = {
        "0007_order_size": "0001_step",
        "0008_alter_order_id": "0002_step",
        '"order"': '"book"',
        "shop_order": "shop_book",
        "D=shop": f"D={connection.settings_dict['NAME']}",
    }
    for name, replacement in names.items():
        section = section.replace(name, replacement)
    return [text for _, _, text in find_blocks(section)]


def run_documented_migrate(command: str) -> str:
    """Run a documented "python manage.py migrate" command line."""
    _, _, arguments = command.partition("python manage.py migrate ")
    return migrate(*shlex.split(arguments))


def run_while_a_client_inserts(command: str, home: Path) -> None:
    """Run pt-online-schema-change, and insert a row for each line that it prints."""
    database = connection.settings_dict
    names = "HOST", "PORT", "USER", "PASSWORD"
    options = "".join(f"{name.lower()}={database[name]}\n" for name in names)
    (home / ".my.cnf").write_text(f"[client]\n{options}")
    with subprocess.Popen(
        shlex.split(command),
        env={**os.environ, "HOME": str(home)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        output = ""
        for line in process.stdout or ():
            output += line
            try:
                execute("INSERT INTO shop_book (title) VALUES ('old')")
            except OperationalError as error:
                # The program's copy and its trigger can deadlock over AUTO_INCREMENT.
                if get_code(error) not in DEADLOCK:
                    raise
                continue
            # A failed INSERT may have used up a key.
            [(key,)] = query("SELECT last_insert_id()")
            execute(f"INSERT INTO shop_book (id, title) VALUES ({key}, 'old')", "other")
    assert process.returncode == 0, output


def read_planned_alteration(plan_command: str) -> str:
    """Run a documented plan command, and return the action of its ALTER TABLE."""
    plan = run_documented_migrate(plan_command)
    [action] = re.findall(r"ALTER TABLE `shop_book` (.*);", plan)
    # If MariaDB doesn't need a lock, the plan also specifies an algorithm.
    return str(action).partition(", ALGORITHM=")[0]


def test_documented_pt_online_schema_change_example_widens_a_key(
    books: Books, settings: Any, tmp_path: Path
) -> None:
    """Follow docs/mysql.rst: plan the change, make it with the tool, and fake it.

    The example's migration changes the ID to a BigAutoField.

    The page has four blocks: that migration, a shell session that runs migrate --plan,
    the tool's command line, and a migrate --fake command. The tool's command must
    contain the planned ALTER TABLE action.
    """
    require_program("pt-online-schema-change")
    source, session, copy_command, fake_command = read_documented_example()
    plan_command, _, _ = session.splitlines()
    books.deploy(
        id=models.AutoField(primary_key=True), n=models.IntegerField(null=True)
    )
    books.insert(title="a", n=1)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    books.project.write("shop", "0002_step", source)
    books.count += 1
    books.add(migrations.AddField("Book", "x", models.IntegerField(default=1)))

    assert_check_plan_and_error_advise("the type of id", "allow_long_locks = True")
    assert read_planned_alteration(plan_command) in copy_command

    run_while_a_client_inserts(copy_command, home=tmp_path)
    run_documented_migrate(fake_command)
    assert applied() == ["0001", "0002"]

    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


@pytest.mark.usefixtures("fixed_mysql")
def test_documented_pt_online_schema_change_example_also_adds_a_column(
    books: Books, settings: Any, tmp_path: Path
) -> None:
    """Follow docs/mysql.rst, but give the tool the planned SQL for a new column.

    The page's shell session has a migrate --plan command and the ALTER TABLE that it
    prints. The test swaps that action for the one that adds x, runs the tool, and fakes
    0002. Migration 0003 then deploys normally.
    """
    require_program("pt-online-schema-change")
    _, session, copy_command, fake_command = read_documented_example()
    plan_command, _, statement = session.splitlines()
    _, _, documented = statement.removesuffix(";").partition("`shop_book` ")
    books.deploy(
        id=models.AutoField(primary_key=True), n=models.IntegerField(null=True)
    )
    books.insert(title="a", n=1)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    books.add(migrations.AddField("Book", "x", models.PositiveIntegerField(null=True)))
    books.add(
        migrations.AlterField("Book", "x", models.PositiveIntegerField(default=1))
    )

    planned = read_planned_alteration(plan_command)
    copy_command = copy_command.replace(documented, planned)
    assert planned in copy_command

    run_while_a_client_inserts(copy_command, home=tmp_path)
    run_documented_migrate(fake_command)
    assert applied() == ["0001", "0002"]

    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


# A change that was made by hand.


def find_fake_commands(message: str) -> list[str]:
    """Return the arguments of each "migrate --fake" that a message suggests."""
    return re.findall(r'"migrate ([^"]*--fake)"', message)


def test_fake_is_offered_for_a_column_that_was_added_by_hand(books: Books) -> None:
    """Adding x fails because it exists, and the error suggests one migrate --fake.

    After running that command, the migration that adds z deploys normally.
    """
    books.deploy(n=models.IntegerField(null=True))
    books.insert(title="a", n=1)
    books.add(migrations.AddField("Book", "x", models.IntegerField(null=True)))
    books.add(migrations.AddField("Book", "z", models.IntegerField(null=True)))
    execute("ALTER TABLE shop_book ADD x integer NULL")

    with pytest.raises(CommandError) as error:
        migrate("--pre-deploy")
    [command] = find_fake_commands(str(error.value))

    migrate(*command.split())
    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


def test_fake_is_not_offered_if_it_would_record_a_postponed_migration(
    books: Books,
) -> None:
    """Column x was added by hand, but faking it would also skip the removal of n."""
    books.deploy(n=models.IntegerField(null=True))
    books.insert(title="a", n=1)
    books.add(migrations.RemoveField("Book", "n"), name="remove_n")
    books.add(
        migrations.AddField("Book", "x", models.IntegerField(null=True)), name="add_x"
    )
    books.add(migrations.AddField("Book", "z", models.IntegerField(null=True)))
    execute("ALTER TABLE shop_book ADD x integer NULL")

    with pytest.raises(CommandError) as error:
        migrate("--pre-deploy")
    assert not find_fake_commands(str(error.value))
    assert "--explain applied-by-hand" in str(error.value)

    # Follow that explanation.
    migrate("shop", "0002_remove_n")
    plan = migrate("shop", "0003_add_x", "--plan", "-v", "2")
    for statement in re.findall(r"(ALTER TABLE .*);", plan):
        if "`x`" not in statement:
            execute(statement)
    migrate("shop", "0003_add_x", "--fake")
    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


def test_fake_is_not_offered_if_it_would_record_a_second_operation(
    books: Books,
) -> None:
    """Column x was added by hand, but faking its migration would also skip y."""
    books.deploy(n=models.IntegerField(null=True))
    books.insert(title="a", n=1)
    books.add(
        migrations.AddField("Book", "x", models.IntegerField(null=True)),
        migrations.AddField("Book", "y", models.IntegerField(null=True)),
        name="add_x_and_y",
    )
    books.add(migrations.AddField("Book", "z", models.IntegerField(null=True)))
    execute("ALTER TABLE shop_book ADD x integer NULL")

    with pytest.raises(CommandError) as error:
        migrate("--pre-deploy")
    assert not find_fake_commands(str(error.value))
    assert "--explain applied-by-hand" in str(error.value)

    # Follow that explanation.
    migrate("shop", "0001")
    plan = migrate("shop", "0002_add_x_and_y", "--plan", "-v", "2")
    for statement in re.findall(r"(ALTER TABLE .*);", plan):
        if "`x`" not in statement:
            execute(statement)
    migrate("shop", "0002_add_x_and_y", "--fake")
    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


def add_key_to_unmanaged_author(books: Books) -> None:
    fields: list[Any] = [("id", models.BigAutoField(primary_key=True))]
    books.add(
        migrations.CreateModel(
            "Author", fields, {"managed": False, "db_table": "author"}
        ),
        migrations.AddField("Book", "author", refer("shop.Author", null=True)),
    )


def test_new_foreign_key_to_a_view_fails(books: Books) -> None:
    """Without foreign_key_checks, the server would accept a key that can't be set."""
    books.deploy()
    books.insert(title="Emma")
    books.execute_in_both("CREATE VIEW author AS SELECT id FROM shop_book")
    add_key_to_unmanaged_author(books)

    assert "failed with a database error" in run("migrate", status=1)

    assert books.column_names() == {"id", "title"}
    with pytest.raises(DatabaseError):
        migrate_with_django()


def test_new_foreign_key_to_a_missing_table_fails(books: Books) -> None:
    books.deploy()
    books.insert(title="Emma")
    add_key_to_unmanaged_author(books)

    assert "failed with a database error" in run("migrate", status=1)

    assert books.column_names() == {"id", "title"}
    with pytest.raises(DatabaseError):
        migrate_with_django()


def test_new_foreign_key_to_an_unmanaged_table_needs_no_copy(
    books: Books, settings: Any
) -> None:
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    books.deploy()
    books.insert(title="Emma")
    books.count_as_large()
    books.execute_in_both("CREATE TABLE author (id bigint PRIMARY KEY)")
    add_key_to_unmanaged_author(books)

    migrate("--pre-deploy")

    books.assert_same_as_django()


def test_new_foreign_key_to_a_table_from_pending_sql_needs_no_copy(
    books: Books, settings: Any
) -> None:
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    books.deploy()
    books.insert(title="Emma")
    books.count_as_large()
    books.add(migrations.RunSQL("CREATE TABLE author (id bigint PRIMARY KEY)", ""))
    add_key_to_unmanaged_author(books)

    migrate("--pre-deploy")

    books.assert_same_as_django()
