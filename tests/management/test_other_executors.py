"""``migrate`` refuses to run with another executor, which would ignore the stages."""

from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command
from django.core.management.commands import migrate as django_migrate
from django.db import connection, migrations, models
from django.db.migrations.executor import MigrationExecutor

from syzygy.management.commands import migrate as syzygy_migrate
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.sql import applied, column


class SuppliesExecutor(django_migrate.Command):
    """A package's ``migrate``, which has Django's command use its own executor."""

    def handle(self, *args: Any, **options: Any) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(django_migrate, "MigrationExecutor", MigrationExecutor)
            super().handle(*args, **options)


class ReadsPlan(django_migrate.Command):
    """A package's ``migrate``, which only uses an executor to look at the plan."""

    def handle(self, *args: Any, **options: Any) -> None:
        executor = MigrationExecutor(connection)
        executor.migration_plan(executor.loader.graph.leaf_nodes())
        super().handle(*args, **options)


def run_combined(other: type[django_migrate.Command], *arguments: str) -> None:
    """Run a command that inherits from Syzygy's and another, as the manual advises."""
    command_class = type("Command", (syzygy_migrate.Command, other), {})
    call_command(command_class(), *arguments, stdout=StringIO())


@pytest.mark.parametrize(
    "arguments",
    [
        ["--pre-deploy", "-v0"],
        ["--pre-deploy"],
        ["--pre-deploy", "--plan"],
        ["--pre-deploy", "--check"],
        ["--pre-deploy", "--fake", "-v0"],
        ["-v0"],
    ],
    ids=" ".join,
)
def test_other_executor_applies_nothing(books: Books, arguments: list[str]) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"))

    with refused_with("other-executor"):
        run_combined(SuppliesExecutor, *arguments)

    assert applied() == ["0001"]
    assert column("pages") == [474]


def test_other_executor_unapplies_nothing(books: Books) -> None:
    books.deploy()
    books.insert(title="Emma")
    books.add(migrations.AddField("Book", "pages", models.IntegerField(default=474)))
    migrate()

    with refused_with("other-executor"):
        run_combined(SuppliesExecutor, "--pre-deploy", "shop", "0001", "-v0")

    assert column("pages") == [474]


def test_other_executor_is_refused_if_nothing_is_pending(books: Books) -> None:
    """It wouldn't remove the temporary default."""
    books.deploy()
    books.add(migrations.AddField("Book", "pages", models.IntegerField(default=0)))
    migrate("--pre-deploy")

    with refused_with("other-executor"):
        run_combined(SuppliesExecutor, "-v0")


def test_other_command_may_read_the_plan_with_its_own_executor(books: Books) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"))

    run_combined(ReadsPlan, "--pre-deploy")
    assert column("pages") == [474]

    run_combined(ReadsPlan)
    books.assert_same_as_django()
