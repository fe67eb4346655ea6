"""An operation is judged by all that it does, not by the names of its attributes."""

from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.core.management.base import SystemCheckError
from django.db import migrations
from django.db.models import IntegerField

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.fields import char
from tests.support.marks import only_mysql
from tests.support.sql import applied, column, execute

ADD_SQL = "ALTER TABLE shop_book ADD COLUMN pages integer NULL"
DROP_SQL = "ALTER TABLE shop_book DROP COLUMN code"
ADD = migrations.AddField("Book", "pages", IntegerField(null=True))
REMOVE = migrations.RemoveField("Book", "code")
MIXTURE = migrations.RunSQL([ADD_SQL, DROP_SQL], "", state_operations=[ADD, REMOVE])


@pytest.fixture(autouse=True)
def _deploy(books: Books) -> None:
    books.deploy(code=char(null=True))
    books.insert(title="a", code="abc")


def test_sql_that_adds_and_drops_is_refused_with_a_split_that_works(
    books: Books,
) -> None:
    books.add(migrations.AddField("Book", "stock", IntegerField(default=1)))
    books.add(MIXTURE)
    with pytest.raises(CommandError) as refusal:
        migrate("--pre-deploy")
    assert "Stage.PRE_DEPLOY: add shop.book.pages\n" in str(refusal.value)
    assert "Stage.POST_DEPLOY: drop shop_book.code\n" in str(refusal.value)
    assert applied() == ["0001"]

    books.project.path("shop", "0003_step").unlink()
    books.add_pre_deploy(migrations.RunSQL(ADD_SQL, "", state_operations=[ADD]))
    books.add(
        migrations.RunSQL(DROP_SQL, "", state_operations=[REMOVE]), stage="post_deploy"
    )
    migrate("--pre-deploy")
    assert column("code") == ["abc"]
    assert column("pages") == [None]
    migrate()
    books.assert_same_as_django()


def test_declared_stage_decides_on_sql_that_adds_and_drops(books: Books) -> None:
    archive = "CREATE TABLE shop_archive (code varchar(9))"
    drop = migrations.RunSQL([archive, DROP_SQL], "", state_operations=[REMOVE])
    books.add(drop, stage="post_deploy")
    call_command("check_migrations")
    migrate("--pre-deploy")
    assert applied() == ["0001"]
    migrate()
    books.assert_same_as_django()


def test_declared_drop_of_an_old_column_gets_a_warning(books: Books) -> None:
    books.add_pre_deploy(MIXTURE)
    assert "The old release uses shop.book.code" in migrate("--pre-deploy")


def test_override_decides_on_sql_that_adds_and_drops(
    books: Books, settings: Any
) -> None:
    settings.MIGRATION_STAGES_OVERRIDE = {"shop.0002_step": Stage.PRE_DEPLOY}
    books.add(MIXTURE)
    assert "The old release may fail" in migrate("--pre-deploy")
    books.assert_same_as_django()


@only_mysql
def test_procedure_that_drops_a_table_is_created_before_the_rollout(
    books: Books,
) -> None:
    procedure = (
        "CREATE PROCEDURE tidy() BEGIN SELECT 1; DROP TABLE IF EXISTS picked; END"
    )
    books.add_pre_deploy(migrations.RunSQL([procedure], ""))
    assert "DESTROYS DATA" not in migrate("--pre-deploy", "--plan")
    migrate("--pre-deploy")
    execute("CALL tidy()")


@only_mysql
def test_drop_in_a_procedure_that_is_called_is_postponed(books: Books) -> None:
    procedure = f"CREATE PROCEDURE once() BEGIN IF 1 THEN {DROP_SQL}; END IF; END"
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
    books.add(migrations.RunSQL([archive, DROP_SQL], "", state_operations=[REMOVE]))
    migrate("--pre-deploy")
    assert applied() == ["0001"]


def test_view_is_replaced_by_nested_operations(books: Books) -> None:
    drop = migrations.RunSQL("DROP VIEW IF EXISTS titles", "")
    create = migrations.RunSQL("CREATE VIEW titles AS SELECT title FROM shop_book", "")
    books.add(migrations.SeparateDatabaseAndState([drop, REMOVE, create], [REMOVE]))
    migrate("--pre-deploy")
    assert applied() == ["0001"]


# Syzygy's own operations, or Django's, have attributes of these names.
ATTRIBUTES = """
    backwards constraint database_operations field forwards index is_schema_only
    model_name model_name_lower name options reverse_sql sql stage state_operations
"""
CUSTOM = """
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
    attributes = " = ".join(ATTRIBUTES.split())
    source = CUSTOM.format(attributes=attributes, value=value)
    books.project.write("shop", "0002_custom", source)
    books.count += 1
    books.add(ADD)
    books.count_as_large()
    call_command("check", "--tag=migrations")
    migrate("--pre-deploy", "--plan")
    migrate("--pre-deploy")
    assert column("title") == ["a", "seed", "seed"]
    migrate()
    books.assert_same_as_django()
    migrate("shop", "0001", "--pre-deploy")
    migrate("shop", "0001")


def test_misspelled_stage_of_a_custom_operation_is_refused(books: Books) -> None:
    source = CUSTOM.format(attributes="stage", value="'post-deploy'")
    books.project.write("shop", "0002_custom", source)
    with pytest.raises(SystemCheckError, match="'post-deploy' is not a valid Stage"):
        call_command("check", "--tag=migrations")
