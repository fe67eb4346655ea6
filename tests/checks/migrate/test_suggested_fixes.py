"""Careful migrations aren't refused, and the way on that a refusal names works."""

import re
from unittest.mock import patch

import pytest
from django.core.management import CommandError, call_command
from django.db import IntegrityError, connection
from django.db.migrations import CreateModel
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ProjectState
from django.db.models import IntegerField

from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.commands import check_migrations, migrate, read_status, refusal
from tests.support.diagnostics import find_diagnostics
from tests.support.marks import both_pipelines, only_servers
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sources import remove, write
from tests.support.sql import applied, column, execute, query

ADD = 'm.AddField("book", "total", models.IntegerField(null=True))'
DROP = 'm.RemoveField("book", "pages")'
ALLOW_NULL = (
    "MODIFY pages int NULL" if VENDOR == "mysql" else "ALTER pages DROP NOT NULL"
)


@pytest.fixture
def shop(books: Books) -> Books:
    books.deploy(pages=IntegerField())
    books.insert(title="a", pages=3)
    return books


@only_servers
@pytest.mark.parametrize("change", [ALLOW_NULL, "ALTER COLUMN pages SET DEFAULT 0"])
@pytest.mark.parametrize(
    "template",
    [
        'm.SeparateDatabaseAndState([m.RunSQL("{}", "")], [{}])',
        'm.RunSQL("{}", "", state_operations=[{}])',
    ],
)
def test_removal_that_keeps_its_column_blocks_nothing(
    shop: Books, template: str, change: str
) -> None:
    write(
        shop,
        2,
        template.format("ALTER TABLE shop_book ALTER title SET DEFAULT ''", DROP),
    )
    assert "after the rollout:\n  shop.0002_step" in migrate("--pre-deploy", "--plan")
    write(shop, 2, template.format(f"ALTER TABLE shop_book {change}", DROP))
    write(shop, 3, ADD)
    for arguments in (["--pre-deploy"], []):
        migrate(*arguments)
        execute("INSERT INTO shop_book (title, pages) VALUES ('old', 3)")
        execute("INSERT INTO shop_book (title, total) VALUES ('new', 1)")
    assert column("pages").count(3) == 3


@pytest.mark.parametrize(
    "constraint",
    [
        'm.AddConstraint("shelf", models.UniqueConstraint(fields=["n"], name="one"))',
        'm.AlterUniqueTogether("shelf", {("n",)})',
    ],
)
def test_new_table_overtakes_with_its_constraint(shop: Books, constraint: str) -> None:
    write(shop, 2, 'm.RunSQL("CREATE UNIQUE INDEX one_size ON shop_book (pages)", "")')
    fields = '("id", models.AutoField(primary_key=True)), ("n", models.IntegerField())'
    write(shop, 3, f'm.CreateModel("Shelf", [{fields}]), {constraint}')
    migrate("--pre-deploy")
    assert applied() == ["0001", "0003"]
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_shelf (n) VALUES (1), (1)")
    migrate()
    shop.assert_same_as_django()


def test_shared_key_names_the_comment_for_a_table_without_duplicates(
    shop: Books,
) -> None:
    write(shop, 2, 'm.AddField("book", "n", models.IntegerField(default=0))')
    unique = 'm.AlterUniqueTogether("book", {("n",)})'
    write(shop, 3, unique)
    [comment] = re.findall(r'"(# syzygy: .*?)"', refusal())
    write(shop, 3, unique, comment)
    migrate("--pre-deploy")
    migrate()


def test_generated_field_is_replaced_with_the_printed_lines(shop: Books) -> None:
    add = (
        'm.AddField("book", "sides", models.GeneratedField(db_persist=True, '
        'expression=models.F("pages") * {}, output_field=models.IntegerField()))'
    )
    write(shop, 2, add.format(1))
    migrate()
    operations = f'm.RemoveField("book", "sides"), {add.format(2)}'
    write(shop, 3, operations)
    message = refusal()
    assert "lose the data in the old field" not in message
    lines = re.findall(r"(?m)^ +(# syzygy.*|stage = .*)$", message)
    write(shop, 3, operations, "\n    ".join(lines))
    assert not find_diagnostics(check_migrations(), "error")
    migrate("--pre-deploy")
    assert column("sides") == [6]


@pytest.mark.parametrize(
    "operation", ["m.RunPython(print{})", 'm.RunSQL("SELECT 1"{})']
)
def test_advised_reverse_needs_only_the_usual_import(
    shop: Books, operation: str
) -> None:
    write(shop, 2, operation.format(""))
    [argument] = re.findall(r"reverse_\w+=\S+", check_migrations())
    write(
        shop,
        2,
        operation.format(f", {argument}"),
        head="from django.db import migrations",
    )
    migrate()
    migrate("--rollback-to", old_release())


@pytest.mark.parametrize("by_release", [True, False])
@pytest.mark.parametrize("operation", [DROP, ADD.replace("total", "size")])
def test_release_with_a_migration_and_its_squash_is_rolled_back(
    shop: Books, operation: str, by_release: bool
) -> None:
    write(shop, 2, ADD)
    migrate()
    before, old = schema(), read_status()["release"]["name"]
    write(shop, 3, operation)
    squash = "shop 0002 0003 --noinput --squashed-name both"
    call_command("squashmigrations", *squash.split(), verbosity=0)
    for _ in range(2):
        migrate("--pre-deploy")
        migrate()
        assert schema() != before
        target = ["--rollback-to", old] if by_release else ["shop", "0002_step"]
        migrate(*target, "--pre-deploy")
        execute("INSERT INTO shop_book (title, pages, total) VALUES ('old', 1, 1)")
        migrate(*target)
        assert schema() == before
    assert column("total") == [None, 1, 1]


def add_press(shop: Books, dependency: str) -> None:
    """Write the migration of another app, which needs nothing of the shop."""
    shop.project.path("press", "0001_initial").unlink(missing_ok=True)
    shop.project.forget("press", "0001_initial")
    shop.project.add(
        "press",
        "0001_initial",
        [CreateModel("Press", [("id", IntegerField(primary_key=True))])],
        dependencies=[("shop", dependency)],
    )


@pytest.fixture
def squashed_shop(shop: Books) -> Books:
    """Migrations 2 and 3 are applied and squashed, and a fourth follows the squash."""
    write(shop, 2, ADD)
    write(shop, 3, ADD.replace("total", "size"))
    migrate()
    squash = "shop 0002 0003 --noinput --squashed-name both"
    call_command("squashmigrations", *squash.split(), verbosity=0)
    shop.project.add("shop", "0004_step", [], dependencies=[("shop", "0002_both")])
    return shop


@both_pipelines
@pytest.mark.parametrize("dependency", ["0002_both", "0004_step"])
def test_target_within_a_squash_drops_no_table_that_django_keeps(
    squashed_shop: Books, dependency: str, first_step: list[str]
) -> None:
    add_press(squashed_shop, dependency)
    migrate()
    execute("INSERT INTO press_press VALUES (1)")
    before = schema()
    with pytest.raises(CommandError, match=r"also unapply press\.0001_initial"):
        migrate("shop", "0002_step", *first_step)
    assert schema() == before
    add_press(squashed_shop, "0002_step")
    migrate("shop", "0002_step", *first_step)
    migrate("shop", "0002_step")
    assert applied() == ["0001", "0001", "0002", "0002"]
    assert query("SELECT id FROM press_press") == [(1,)]


@pytest.mark.parametrize("dependency", ["0002_both", "0003_step"])
def test_other_app_is_reverted_on_request_or_as_in_django(
    squashed_shop: Books, dependency: str
) -> None:
    add_press(squashed_shop, dependency)
    migrate()
    if dependency == "0002_both":
        with pytest.raises(CommandError, match='"migrate press NAME"'):
            migrate("shop", "0002_step")
        migrate("press", "zero")
    migrate("shop", "0002_step")
    assert "press_press" not in connection.introspection.table_names()


def test_table_of_a_model_is_not_advised_to_be_dropped(shop: Books) -> None:
    write(shop, 2, DROP)
    migrate("--pre-deploy")
    models = MigrationLoader(None).project_state()
    remove(shop, 1, 2)
    with patch.object(ProjectState, "from_apps", return_value=models):
        output = migrate()
    assert "won't be cleaned up" in output
    assert "DROP TABLE" not in output
