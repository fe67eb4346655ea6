"""An operation is judged by everything it does, not by its attributes' names."""

from typing import Any

import pytest
from django.core.management.base import SystemCheckError
from django.db import migrations
from django.db.models import IntegerField

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import migrate, run
from tests.support.fields import char
from tests.support.marks import only_mysql
from tests.support.sql import applied, column, execute

ADD_PAGES_SQL = "ALTER TABLE shop_book ADD COLUMN pages integer NULL"
DROP_CODE_SQL = "ALTER TABLE shop_book DROP COLUMN code"
ADD_PAGES = migrations.AddField("Book", "pages", IntegerField(null=True))
REMOVE_CODE = migrations.RemoveField("Book", "code")
SQL_THAT_ADDS_PAGES_AND_DROPS_CODE = migrations.RunSQL(
    [ADD_PAGES_SQL, DROP_CODE_SQL], "", state_operations=[ADD_PAGES, REMOVE_CODE]
)


def test_sql_that_adds_and_drops_is_refused_with_a_split_that_works(
    books: Books,
) -> None:
    books.deploy(code=char(null=True))
    books.insert(title="a", code="abc")
    books.add(migrations.AddField("Book", "stock", IntegerField(default=1)))
    books.add(SQL_THAT_ADDS_PAGES_AND_DROPS_CODE, name="mixed")

    error = run("migrate", "--pre-deploy", status=1)
    assert "Stage.PRE_DEPLOY: add shop.book.pages\n" in error
    assert "Stage.POST_DEPLOY: drop shop_book.code\n" in error
    assert applied() == ["0001"]

    books.delete("0003_mixed")
    books.add(
        migrations.RunSQL(ADD_PAGES_SQL, "", state_operations=[ADD_PAGES]),
        stage=Stage.PRE_DEPLOY,
    )
    books.add(
        migrations.RunSQL(DROP_CODE_SQL, "", state_operations=[REMOVE_CODE]),
        stage=Stage.POST_DEPLOY,
    )

    migrate("--pre-deploy")
    assert column("code") == ["abc"]
    assert column("pages") == [None]
    migrate()
    books.assert_same_as_django()


def test_declared_stage_decides_on_sql_that_adds_and_drops(books: Books) -> None:
    books.deploy(code=char(null=True))
    books.insert(title="a", code="abc")
    archive = "CREATE TABLE shop_archive (code varchar(9))"
    drop = migrations.RunSQL(
        [archive, DROP_CODE_SQL], "", state_operations=[REMOVE_CODE]
    )
    books.add(drop, stage=Stage.POST_DEPLOY)

    run("check_migrations")
    migrate("--pre-deploy")
    assert applied() == ["0001"]

    migrate()
    books.assert_same_as_django()


def test_declared_drop_of_an_old_column_gets_a_warning(books: Books) -> None:
    books.deploy(code=char(null=True))
    books.insert(title="a", code="abc")
    books.add(SQL_THAT_ADDS_PAGES_AND_DROPS_CODE, stage=Stage.PRE_DEPLOY)

    assert "The old release uses shop.book.code" in migrate("--pre-deploy")


def test_override_decides_on_sql_that_adds_and_drops(
    books: Books, settings: Any
) -> None:
    books.deploy(code=char(null=True))
    books.insert(title="a", code="abc")
    settings.MIGRATION_STAGES_OVERRIDE = {"shop.0002_mixed": Stage.PRE_DEPLOY}
    books.add(SQL_THAT_ADDS_PAGES_AND_DROPS_CODE, name="mixed")

    assert "The old release may fail" in migrate("--pre-deploy")
    books.assert_same_as_django()


@only_mysql
def test_procedure_that_drops_a_table_is_created_before_the_rollout(
    books: Books,
) -> None:
    """Creating a procedure doesn't run its body."""
    books.deploy(code=char(null=True))
    books.insert(title="a", code="abc")
    procedure = (
        "CREATE PROCEDURE tidy() BEGIN SELECT 1; DROP TABLE IF EXISTS picked; END"
    )
    books.add(migrations.RunSQL([procedure], ""), stage=Stage.PRE_DEPLOY)

    assert "DESTROYS DATA" not in migrate("--pre-deploy", "--plan")

    migrate("--pre-deploy")
    execute("CALL tidy()")


@only_mysql
def test_drop_in_a_procedure_that_is_called_is_postponed(books: Books) -> None:
    books.deploy(code=char(null=True))
    books.insert(title="a", code="abc")
    procedure = f"CREATE PROCEDURE once() BEGIN IF 1 THEN {DROP_CODE_SQL}; END IF; END"
    books.add(migrations.RunSQL([procedure, "CALL once()", "DROP PROCEDURE once"], ""))

    migrate("--pre-deploy")
    assert column("code") == ["abc"]

    migrate()
    books.assert_same_as_django()


@pytest.mark.parametrize(
    "archive",
    [
        "CREATE TABLE archive AS (SELECT code FROM shop_book)",
        "CREATE TABLE archive AS TABLE shop_book",
        "CREATE TABLE archive (LIKE shop_book)",
        "CREATE TABLE archive LIKE shop_book",
    ],
)
def test_archive_is_postponed_with_the_drop(books: Books, archive: str) -> None:
    books.deploy(code=char(null=True))
    books.insert(title="a", code="abc")
    books.add(
        migrations.RunSQL([archive, DROP_CODE_SQL], "", state_operations=[REMOVE_CODE])
    )

    migrate("--pre-deploy")

    assert applied() == ["0001"]


def test_view_that_is_replaced_around_a_removal_is_postponed_with_it(
    books: Books,
) -> None:
    books.deploy(code=char(null=True))
    books.insert(title="a", code="abc")
    drop = migrations.RunSQL("DROP VIEW IF EXISTS titles", "")
    create = migrations.RunSQL("CREATE VIEW titles AS SELECT title FROM shop_book", "")
    books.add(
        migrations.SeparateDatabaseAndState([drop, REMOVE_CODE, create], [REMOVE_CODE])
    )

    migrate("--pre-deploy")

    assert applied() == ["0001"]


# The attributes that Syzygy's and Django's own operations have.
BUILT_IN_ATTRIBUTE_NAMES = """
    backwards constraint database_operations field forwards index is_schema_only
    model_name model_name_lower name options reverse_sql sql stage state_operations
"""
MIGRATION_THAT_SEEDS_TWO_ROWS = """
import dataclasses

from django.db import migrations, models
from django.db.migrations.operations.base import Operation


@dataclasses.dataclass  # Its instances are equal, and unhashable.
class Seed(Operation):
    {attributes} = {value}

    def state_forwards(self, app_label, state):
        assert ("shop", "book") in state.models

    def database_forwards(self, app_label, editor, before, after):
        books = after.apps.get_model("shop", "Book").objects
        books.using(editor.connection.alias).create(title="seed")

    def database_backwards(self, app_label, editor, before, after):
        pass


class Unhashable(migrations.AlterField):
    __hash__ = None


class Migration(migrations.Migration):
    dependencies = [("shop", "0001_step")]
    operations = [
        Seed(),
        Seed(),
        Unhashable("Book", "code", models.CharField(max_length=200, null=True)),
    ]
"""


@pytest.mark.parametrize("value", ["None", "'draft'", "['a']", "lambda self: 1"])
def test_custom_operation_may_have_any_attributes(books: Books, value: str) -> None:
    """A custom operation sets ``sql``, ``stage``, ``field`` and so on to ``value``. No
    command mistakes it for a built-in operation or crashes.
    """
    books.deploy(code=char(null=True))
    books.insert(title="a", code="abc")
    attributes = " = ".join(BUILT_IN_ATTRIBUTE_NAMES.split())
    source = MIGRATION_THAT_SEEDS_TWO_ROWS.format(attributes=attributes, value=value)
    books.project.write("shop", "0002_custom", source)
    books.project.add("shop", "0003_step", [ADD_PAGES])
    books.count_as_large()

    run("check", "--tag=migrations")
    migrate("--pre-deploy", "--plan")
    migrate("--pre-deploy")
    assert column("title") == ["a", "seed", "seed"]

    migrate()
    books.assert_same_as_django()

    migrate("shop", "0001", "--pre-deploy")
    migrate("shop", "0001")


def test_misspelled_stage_of_a_custom_operation_is_refused(books: Books) -> None:
    """The operation's class has ``stage = 'post-deploy'``, with a hyphen."""
    books.deploy(code=char(null=True))
    books.insert(title="a", code="abc")
    source = MIGRATION_THAT_SEEDS_TWO_ROWS.format(
        attributes="stage", value="'post-deploy'"
    )
    books.project.write("shop", "0002_custom", source)

    with pytest.raises(SystemCheckError, match="'post-deploy' is not a valid Stage"):
        run("check", "--tag=migrations")
