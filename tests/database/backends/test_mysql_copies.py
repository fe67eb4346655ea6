"""Each change that copies a table on MySQL or MariaDB has a remedy that works."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection, migrations, models
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ProjectState
from django.db.models import CASCADE, Field, Q, Value
from django.db.models.functions import Lower

from syzygy import Stage
from syzygy.database.backends.errors import DEADLOCK, get_code
from syzygy.operations import AlterField, Backfill
from tests.support import ROOT
from tests.support.books import Books
from tests.support.commands import check_migrations, migrate
from tests.support.diagnostics import refused_with
from tests.support.example_shop import find_blocks
from tests.support.interference import after_each_statement, other_session
from tests.support.marks import copies_online, is_mariadb, is_mysql_9, only_mysql
from tests.support.planned import read_plan
from tests.support.plugin import require_program
from tests.support.sql import applied, column, execute, query

pytestmark = only_mysql

DDL = "(ALTER TABLE|CREATE INDEX|CREATE TRIGGER|DROP TRIGGER) "


def make_large(books: Books, settings: Any, **fields: Any) -> None:
    """Deploy a book with 1 in each of these fields, in a table above the limit."""
    books.deploy(", ".join(["'a'", *["1"] * len(fields)]), **fields)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1


@contextmanager
def client_writing(sql: str) -> Iterator[None]:
    """Let a client write after each schema change, and repeat that in "other"."""
    with other_session() as client:

        def write() -> None:
            client(sql)
            execute(sql, "other")

        with after_each_statement(DDL, write):
            yield


def deploy_while_clients_write(books: Books, insert: str) -> None:
    """Run both stages. Above the limit, the server refuses to copy the table."""
    assert "long-lock" not in check_migrations("--all")
    with client_writing(insert):
        assert "is locked" not in migrate("--pre-deploy")
    assert len(column("id")) > 1
    with client_writing("UPDATE shop_book SET title = 'new' WHERE id = 1"):
        migrate()
    books.assert_same_as_django()


def assert_advice_everywhere(cause: str, remedy: str) -> None:
    """Assert that the check, the plan and a refusal have this advice.

    If the server copies online, only the check that doesn't ask the server has it.
    """
    if copies_online() and "foreign key" not in cause:
        report = check_migrations("--all")
        assert cause in report
        assert remedy in report
        assert not any(step["long_lock"] for step in read_plan())
        assert "LOCK=NONE" in migrate("--plan", "-v", "2")
        return
    with refused_with("long-lock") as error:
        migrate()
    reports = [check_migrations("--all"), check_migrations(), migrate("--plan")]
    for text in [*reports, str(error.value)]:
        assert cause in text
        assert remedy in text
        assert "--fake" not in text
        # Its page rules out most tables.
        assert "pt-online-schema-change" not in text


def delete_last_migration(books: Books) -> None:
    books.project.path("shop", f"{books.count:04}_step").unlink()


class AvoidableCopy(NamedTuple):
    """An operation that copies its table, its advice, and what replaces it."""

    operation: Any
    cause: str
    remedy: str
    # One for each migration.
    replacements: list[Any]
    is_only_for_mysql: bool = True


def add_x(field: Field) -> migrations.AddField:
    return migrations.AddField("Book", "x", field)


def alter_x(field: Field) -> migrations.AlterField:
    return migrations.AlterField("Book", "x", field)


def relation(**options: Any) -> Field:
    return models.ForeignKey("shop.Book", CASCADE, **options)


def lower_title(*, db_persist: bool) -> Field:
    output_field = models.CharField(max_length=20)
    return models.GeneratedField(
        expression=Lower("title"), output_field=output_field, db_persist=db_persist
    )


RECIPES = {
    "positive": AvoidableCopy(
        add_x(models.PositiveIntegerField(default=1)),
        "to add the check that x isn't negative",
        "Use an IntegerField",
        [add_x(models.IntegerField(default=1))],
    ),
    "json": AvoidableCopy(
        add_x(models.JSONField(default=dict)),
        "with an SQL expression as its default",
        "Existing rows will then be backfilled",
        [add_x(models.JSONField(null=True)), alter_x(models.JSONField(default=dict))],
    ),
    "text": AvoidableCopy(
        add_x(models.TextField(db_default="none")),
        "with an SQL expression as its default",
        "Use default instead of db_default. Add the field with null=True",
        [add_x(models.TextField(null=True)), alter_x(models.TextField(default="none"))],
    ),
    "expression": AvoidableCopy(
        add_x(models.FloatField(db_default=Value(1.0) + 1)),
        "with an SQL expression as its default",
        "Existing rows will then be backfilled",
        [
            add_x(models.FloatField(null=True)),
            alter_x(models.FloatField(db_default=Value(1.0) + 1)),
        ],
    ),
    "nullable-expression": AvoidableCopy(
        add_x(models.FloatField(null=True, db_default=Value(1.0) + 1)),
        "with an SQL expression as its default",
        "In a third migration, run a Backfill on the existing rows",
        [
            add_x(models.FloatField(null=True)),
            alter_x(models.FloatField(null=True, db_default=Value(1.0) + 1)),
            Backfill("Book", "x", value=Value(2.0)),
        ],
    ),
    "foreign-key": AvoidableCopy(
        add_x(relation(default=1)),
        "to check the foreign key x",
        "Backfill it in a second migration",
        [add_x(relation(null=True)), Backfill("Book", "x", value=Value(1))],
        is_only_for_mysql=False,
    ),
    "stored": AvoidableCopy(
        add_x(lower_title(db_persist=True)),
        "to compute the stored generated column x",
        "Set db_persist=False",
        [add_x(lower_title(db_persist=False))],
        is_only_for_mysql=False,
    ),
    "index-on-expression": AvoidableCopy(
        migrations.AddIndex("Book", models.Index(Lower("title"), name="lower")),
        "to build the expression index lower",
        "Add the expression as a GeneratedField",
        [
            add_x(lower_title(db_persist=False)),
            migrations.AddIndex("Book", models.Index(fields=["x"], name="lower")),
        ],
    ),
}


@pytest.mark.parametrize("name", RECIPES)
def test_recipe_avoids_the_copy(books: Books, settings: Any, name: str) -> None:
    recipe = RECIPES[name]
    make_large(books, settings)
    books.add(recipe.operation)
    if not (recipe.is_only_for_mysql and is_mariadb()):
        assert_advice_everywhere(recipe.cause, recipe.remedy)
    delete_last_migration(books)
    for operation in recipe.replacements:
        books.add(operation, atomic=not isinstance(operation, Backfill))
    deploy_while_clients_write(books, "INSERT INTO shop_book (title) VALUES ('old')")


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
def test_new_column_name_avoids_the_copy_for_a_new_type(
    books: Books, settings: Any, old: Field, new: Field, advised: Field | None
) -> None:
    make_large(books, settings, x=old)
    books.add(alter_x(new))
    if "error[alter-type]" in check_migrations("--all"):
        books.correct(
            AlterField("Book", "x", new, Stage.PRE_DEPLOY),
            comment="# syzygy: ignore[alter-type]",
        )
    advice = 'add db_column="x_new" to the field, and rerun makemigrations'
    if advised:
        assert ("or a BigIntegerField" in migrate("--plan")) != copies_online()
    assert_advice_everywhere("the server copies the table to", advice)

    delete_last_migration(books)
    field = (advised or new).clone()
    field.db_column = "x_new"
    state = MigrationLoader(None).project_state()
    state.models["shop", "book"].fields["x"] = field
    with patch.object(ProjectState, "from_apps", return_value=state):
        call_command("makemigrations", "shop", interactive=False, verbosity=0)
    insert = "INSERT INTO shop_book (title, x) SELECT 'old', max(id) + 1 FROM shop_book"
    deploy_while_clients_write(books, insert)


def test_text_with_an_empty_default_needs_the_recipe_only_on_mysql_9(
    books: Books, settings: Any
) -> None:
    make_large(books, settings)
    books.add(add_x(models.TextField(default="")))
    if is_mysql_9():
        with pytest.raises(CommandError, match="When the server has to copy"):
            migrate("--pre-deploy")
        books.correct(add_x(models.TextField(null=True)))
        books.add(alter_x(models.TextField(default="")))
    deploy_while_clients_write(books, "INSERT INTO shop_book (title) VALUES ('old')")


def test_new_default_of_a_foreign_key_only_changes_the_state(
    books: Books, settings: Any
) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(add_x(relation(null=True)))
    migrate()
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    operation = alter_x(relation(null=True, default=1))
    books.add(operation)
    assert_advice_everywhere(
        "foreign key x, which Django re-adds", "in the state_operations"
    )
    delete_last_migration(books)
    books.add(migrations.SeparateDatabaseAndState(state_operations=[operation]))
    assert "long-lock" not in check_migrations("--all")
    migrate("--pre-deploy")
    books.assert_same_as_django()


def test_each_cause_in_a_migration_has_its_own_advice(
    books: Books, settings: Any
) -> None:
    make_large(books, settings, x=models.IntegerField())
    check = models.CheckConstraint(condition=Q(x__gt=0), name="positive")
    operations = [
        alter_x(models.SmallIntegerField()),
        migrations.AddConstraint("Book", check),
    ]
    books.add(*operations)
    assert_advice_everywhere("to change the type of x", 'db_column="x_new"')
    assert_advice_everywhere(
        "to validate the check constraint positive",
        "Changing the migration won't avoid the copy. Set allow_long_locks = True",
    )
    delete_last_migration(books)
    books.add(*operations, allow_long_locks=True)
    for text in (check_migrations("--all"), check_migrations(), migrate("--plan")):
        assert "allow_long_locks" not in text
    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


def test_new_type_of_a_key_is_announced_for_the_tables_that_refer_to_it(
    books: Books, settings: Any
) -> None:
    books.add(
        migrations.CreateModel("Book", [("id", models.AutoField(primary_key=True))]),
        migrations.CreateModel(
            "Shelf",
            [
                ("id", models.BigAutoField(primary_key=True)),
                ("first", relation()),
                ("books", models.ManyToManyField("shop.Book", related_name="+")),
            ],
        ),
    )
    migrate()
    books.add(
        migrations.AlterField("Book", "id", models.BigAutoField(primary_key=True))
    )
    sentences = re.findall("This can lock (.+?) for a", check_migrations("--all"))
    announced = ", ".join(sentences).split(", ")
    assert sorted(announced) == ["shop_book", "shop_shelf", "shop_shelf_books"]
    migrate()
    books.add(
        migrations.RenameModel("Book", "Volume"),
        comment="# syzygy: ignore[rename-model]",
    )
    books.declare_pre_deploy("shop", "0003_step")
    assert "to check a foreign key to shop_book again" in check_migrations("--all")


def test_conversion_is_not_advised_for_a_field_that_an_index_uses(
    books: Books, settings: Any
) -> None:
    options = {"indexes": [models.Index(fields=["x"], name="by_x")]}
    books.deploy(options=options, x=models.IntegerField())
    books.insert(title="a", x=1)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    books.add(alter_x(models.BigIntegerField()))
    assert_advice_everywhere("to change the type of x", "makemigrations can't convert")


# The example with pt-online-schema-change.


def read_example() -> list[str]:
    """Return the blocks of the example, with the names of the test's database."""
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


def run_migrate(command: str) -> str:
    _, _, arguments = command.partition("python manage.py migrate ")
    return migrate(*shlex.split(arguments))


def run_while_a_client_inserts(command: str, home: Path) -> None:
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


@pytest.mark.parametrize("adds_column", [False, True], ids=["key", "new-column"])
def test_example_with_pt_online_schema_change_ends_with_the_schema_of_django(
    books: Books, settings: Any, tmp_path: Path, *, adds_column: bool
) -> None:
    require_program("pt-online-schema-change")
    source, session, copy_command, fake_command = read_example()
    plan_command, _, statement = session.splitlines()
    books.deploy(
        id=models.AutoField(primary_key=True), n=models.IntegerField(null=True)
    )
    books.insert(title="a", n=1)
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 1
    if adds_column:
        books.add(add_x(models.PositiveIntegerField(null=True)))
        books.add(alter_x(models.PositiveIntegerField(default=1)))
    else:
        books.project.write("shop", "0002_step", source)
        books.count += 1
        books.add(add_x(models.IntegerField(default=1)))
        assert_advice_everywhere("the type of id", '"When the server has to copy"')

    [planned] = re.findall(r"ALTER TABLE `shop_book` (.*);", run_migrate(plan_command))
    _, _, documented = statement.removesuffix(";").partition("`shop_book` ")
    # Where MariaDB needs no lock, its plan demands an algorithm.
    planned, _, _ = planned.partition(", ALGORITHM=")
    if adds_column:
        copy_command = copy_command.replace(documented, planned)
    assert planned in copy_command
    run_while_a_client_inserts(copy_command, home=tmp_path)
    run_migrate(fake_command)
    assert applied() == ["0001", "0002"]

    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()


# A change that was made by hand.


@pytest.mark.parametrize("obstacle", [None, "postponed", "second operation"])
def test_fake_is_offered_only_if_it_records_nothing_else(
    books: Books, obstacle: str | None
) -> None:
    books.deploy(n=models.IntegerField(null=True))
    books.insert(title="a", n=1)
    operations = [add_x(models.IntegerField(null=True))]
    if obstacle == "postponed":
        books.add(migrations.RemoveField("Book", "n"))
    elif obstacle == "second operation":
        operations.append(
            migrations.AddField("Book", "y", models.IntegerField(null=True))
        )
    books.add(*operations)
    name = f"{books.count:04}_step"
    books.add(migrations.AddField("Book", "z", models.IntegerField(null=True)))
    execute("ALTER TABLE shop_book ADD x integer NULL")
    with pytest.raises(CommandError) as error:
        migrate("--pre-deploy")
    commands = re.findall(r'"migrate ([^"]*--fake)"', str(error.value))
    if obstacle is None:
        [command] = commands
        migrate(*command.split())
    else:
        assert not commands
        assert "Record a migration that was applied by hand" in str(error.value)
        # Follow that section.
        migrate("shop", f"{books.count - 2:04}_step")
        plan = migrate("shop", name, "--plan", "-v", "2")
        for statement in re.findall(r"(ALTER TABLE .*);", plan):
            if "`x`" not in statement:
                execute(statement)
        migrate("shop", name, "--fake")
    migrate("--pre-deploy")
    migrate()
    books.assert_same_as_django()
