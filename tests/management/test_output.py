"""What ``migrate`` prints for a large release: the plan, progress, and last lines."""

import json
import re
import shlex
from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command
from django.db import migrations
from django.db.models import CheckConstraint, DecimalField, IntegerField, Q

from syzygy import Stage
from syzygy.management.commands.migrate import Command as MigrateCommand
from syzygy.migrate.execution import reporting
from syzygy.operations import Backfill
from syzygy.utils import output
from tests.support.books import Books, migrate_with_django
from tests.support.commands import (
    is_undeployed,
    migrate,
    migrate_unrestored,
    read_status,
    run,
)
from tests.support.diagnostics import read_warnings
from tests.support.fields import char, refer
from tests.support.marks import only_postgresql
from tests.support.offered_commands import find_offered, run_pasted
from tests.support.planned import read_plan
from tests.support.rollbacks import old_release
from tests.support.schema import snapshot
from tests.support.sources import write
from tests.support.sql import applied, column, execute


def add_nullable_fields(count: int) -> list[Any]:
    """Return operations that add nullable fields named n0, n1, and so on."""
    return [
        migrations.AddField("Book", f"n{n}", IntegerField(null=True))
        for n in range(count)
    ]


def find_suggested_arguments(text: str) -> list[list[str]]:
    """Return the arguments of each command that is advised as the next step."""
    commands = re.findall(r'(?m)^(?:Next: .*?"|  )migrate([^"\n]*)', text)
    return [shlex.split(command) for command in commands]


def run_suggested_command(text: str) -> str:
    """Run the command that the last line of ``text`` suggests. Return its output."""
    (arguments,) = find_suggested_arguments(text.splitlines()[-1])
    return migrate(*arguments)


# The plan.


def test_step_on_a_small_table_takes_one_line(books: Books) -> None:
    """The JSON and ``-v 2`` have the details that the ordinary plan leaves out."""
    books.deploy(code=char())
    books.insert(title="a", code="x")
    additions = [
        migrations.AddField("Book", f"n{n}", IntegerField(null=True)) for n in range(6)
    ]
    books.add(*additions, migrations.RemoveField("Book", "code"))
    books.add(migrations.RunPython(migrations.RunPython.noop))

    json_steps = json.loads(migrate("--plan", "--format", "json"))["steps"]
    _, _, plan = migrate("--plan").partition("Steps:\n")
    _, _, verbose_plan = migrate("--plan", "-v", "2").partition("Steps:\n")

    # The first step creates the journal, and the other two apply the migrations.
    lines = plan.splitlines()
    assert [line[:4] for line in lines[: len(json_steps)]] == ["  1.", "  2.", "  3."]
    assert lines[1] == "  2. Apply shop.0002_step (DESTROYS DATA)"
    assert "-v 2" in plan
    assert "Summary: 3 steps.\n" in plan
    assert "  Destroys data: Remove field code from Book (step 2)\n" in plan
    assert "n5" in json_steps[1]["description"]
    assert "shop_book (" in verbose_plan
    assert "-v 2" not in verbose_plan


def test_postponed_operations_that_destroy_data_are_never_left_out(
    books: Books,
) -> None:
    """The list of seven operations is shortened by omitting harmless ones."""
    books.deploy(code=char(), price=DecimalField(max_digits=9, decimal_places=2))
    constraints = [
        migrations.AddConstraint(
            "Book", CheckConstraint(condition=Q(id__gt=-n), name=f"c{n}")
        )
        for n in range(5)
    ]
    rounded = DecimalField(max_digits=8, decimal_places=1)
    books.add(
        *constraints,
        migrations.AlterField("Book", "price", rounded),
        migrations.RemoveField("Book", "code"),
    )

    plan = migrate("--pre-deploy", "--plan")

    assert "now, 1 migration postponed" in plan
    assert (
        "  Destroys data:\n"
        "    Alter field price on Book (after the rollout)\n"
        "    Remove field code from Book (after the rollout)\n"
    ) in plan

    text = migrate("--pre-deploy")
    assert (
        "    Alter field price on Book (DESTROYS DATA)\n"
        "    Remove field code from Book (DESTROYS DATA)\n"
        "    and 3 more"
    ) in text
    assert "-v 2" in text
    assert "constraint c4" in migrate("--pre-deploy", "-v", "2")


@only_postgresql
def test_plan_has_everything_about_large_tables(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    books.add(
        *add_nullable_fields(6),
        migrations.RunSQL("CLUSTER shop_book USING shop_book_pkey"),
    )

    _, _, plan = migrate("--plan").partition("Steps:\n")

    assert "shop_book is locked" in read_warnings(plan)
    assert ", 1 warning.\n" in plan
    assert "  Long locks on large tables: shop_book (step 2)\n" in plan


def test_only_the_operation_that_destroys_data_is_marked(books: Books) -> None:
    books.deploy(code=char())
    drop = migrations.RunSQL("ALTER TABLE shop_book DROP COLUMN code")
    books.add(migrations.RunSQL("SELECT 1"), drop, stage=Stage.POST_DEPLOY)
    listing = "    Raw SQL operation\n    Raw SQL operation (DESTROYS DATA)\n"

    assert listing in migrate("--pre-deploy", "--plan")
    assert "DESTROYS DATA" not in migrate("--pre-deploy", "--fake")


def test_deleting_a_proxy_is_not_marked(books: Books) -> None:
    books.deploy()
    books.add(migrations.CreateModel("Novel", [], {"proxy": True}, ("shop.book",)))
    migrate()
    books.add(
        migrations.DeleteModel("Novel"),
        migrations.DeleteModel("Book"),
        stage=Stage.POST_DEPLOY,
    )

    listing = migrate("--pre-deploy")
    plan = migrate("--plan")

    assert "    Delete model Novel\n    Delete model Book (DESTROYS DATA)\n" in listing
    assert "  Destroys data: Delete model Book (step 1)\n" in plan


@pytest.mark.parametrize(
    ("options", "mark"),
    [({"managed": False, "ordering": ["id"]}, ""), ({}, " (DESTROYS DATA)")],
    ids=["stays unmanaged", "becomes managed"],
)
def test_deleting_an_unmanaged_model_is_only_marked_if_it_becomes_managed_first(
    books: Books, options: dict[str, Any], mark: str
) -> None:
    books.deploy()
    books.add(migrations.AlterModelOptions("Book", {"managed": False}))
    migrate()
    books.add(migrations.AlterModelOptions("Book", options), stage=Stage.POST_DEPLOY)
    books.add(migrations.DeleteModel("Book"), stage=Stage.POST_DEPLOY)

    listing = migrate("--pre-deploy")
    steps = read_plan()

    assert f"    Delete model Book{mark}\n" in listing
    assert any(step["destructive"] for step in steps) == bool(mark)


DROP_UNMANAGED_TABLE = """
class DropTable(migrations.DeleteModel):
    def database_forwards(self, app_label, editor, from_state, to_state):
        editor.delete_model(from_state.apps.get_model(app_label, self.name))
"""


def test_custom_deletion_of_an_unmanaged_model_is_marked(books: Books) -> None:
    books.deploy()
    books.add(migrations.AlterModelOptions("Book", {"managed": False}))
    migrate()
    write(
        books, 3, 'DropTable("Book")', "stage = Stage.POST_DEPLOY", DROP_UNMANAGED_TABLE
    )

    assert "    Delete model Book (DESTROYS DATA)\n" in migrate("--pre-deploy")


def test_unapplying_a_new_proxy_is_not_marked(books: Books) -> None:
    books.deploy()
    books.add(
        migrations.CreateModel("Novel", [], {"proxy": True}, ("shop.book",)),
        migrations.CreateModel("Shelf", [("id", IntegerField(primary_key=True))]),
    )
    migrate()

    listing = migrate("--pre-deploy", "shop", "0001")

    assert 'Reverse "Create proxy model Novel"\n' in listing
    assert 'Reverse "Create model Shelf" (DESTROYS DATA)\n' in listing


class OnlyDefaultDatabaseRouter:
    def allow_migrate(self, db: str, app_label: str, **hints: Any) -> bool:
        return db == "default"


@pytest.mark.parametrize(
    "operation",
    [
        migrations.RemoveField("Book", "code"),
        migrations.DeleteModel("Book"),
        migrations.RunSQL("DELETE FROM shop_book"),
    ],
)
def test_postponed_operation_is_only_marked_in_the_database_it_runs_in(
    books: Books, settings: Any, operation: Any
) -> None:
    """The "other" database records the migrations, but doesn't have the table."""
    settings.DATABASE_ROUTERS = [OnlyDefaultDatabaseRouter()]
    books.deploy(code=char())
    books.add(operation, stage=Stage.POST_DEPLOY, ignore="emptied-table")

    with_table = migrate("--pre-deploy", "--plan")
    without_table = migrate("--pre-deploy", "--plan", "--database", "other")

    assert f"    {operation.describe()} (DESTROYS DATA)\n" in with_table
    assert f"    {operation.describe()}\n" in without_table
    assert "  Destroys data: no\n" in without_table


def test_dropping_the_order_column_is_marked(books: Books) -> None:
    """``order_with_respect_to`` keeps the rows' order in a column named ``_order``."""
    books.deploy(
        series=refer("shop.Book", null=True, related_name="+"),
        sequel=refer("shop.Book", null=True, related_name="+"),
    )
    books.add(migrations.AlterOrderWithRespectTo("Book", "series"))
    books.add(migrations.AlterOrderWithRespectTo("Book", "sequel"))
    books.add(migrations.AlterOrderWithRespectTo("Book", None))

    forwards = read_plan()
    migrate()
    backwards = read_plan("shop", "0001")

    assert [step["migration"] for step in forwards if step["destructive"]] == [
        "shop.0004_step"
    ]
    assert [step["migration"] for step in backwards if step["destructive"]] == [
        "shop.0002_step"
    ]


# Progress.


def test_each_clause_of_a_running_step_is_in_progress() -> None:
    running = output.format_running("Allow NULL in a.b; remove constraint a.c")
    assert running == "Allowing NULL in a.b; removing constraint a.c..."


def test_progress_does_not_break_up_the_applying_lines(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Durations and progress get their own lines, so Django's stay intact."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "pages", IntegerField(null=True)))
    books.add(Backfill("book", "pages", 1), atomic=False)
    monkeypatch.setattr(output, "LOG_PROGRESS_EVERY", 0)
    monkeypatch.setattr(reporting, "SLOW_STEP_SECONDS", -1)  # Every step is slow.

    text = migrate()

    assert "\n  Applying shop.0002_step... OK\n    Took " in text
    assert (
        "  Applying shop.0003_step...\n"
        "    shop_book: 0 of 1 rows\n"
        "  Applying shop.0003_step... OK\n"
    ) in text


def test_duration_is_printed_once_at_verbosity_2(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    monkeypatch.setattr(reporting, "SLOW_STEP_SECONDS", -1)  # Every step is slow.

    text = migrate("--pre-deploy", "--verbosity", "2")

    # Django's "OK (0.012s)" isn't followed by Syzygy's "Took ...".
    assert re.search(r"Applying shop.0002_step... OK \([\d.]+s\)\n(?!    Took)", text)
    # Django doesn't report the other steps.
    assert "book.size... OK\n    Took " in migrate("--verbosity", "2")


def test_callback_of_the_project_prints_the_only_duration(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Command(MigrateCommand):
        def migration_progress_callback(
            self, action: str, migration: Any = None, fake: bool = False
        ) -> None:
            if action == "apply_success":
                self.stdout.write("Applied in 21.01s")

    books.deploy()
    books.add(migrations.AddField("Book", "pages", IntegerField(null=True)))
    monkeypatch.setattr(reporting, "SLOW_STEP_SECONDS", -1)  # Every step is slow.
    stdout = StringIO()

    call_command(Command(), stdout=stdout)

    assert re.search(r"Applied in 21.01s\n(?!    Took)", stdout.getvalue())


# The last lines.


@pytest.mark.parametrize(
    "operation",
    [
        migrations.RemoveField("Book", "code"),
        migrations.AddField("Book", "size", IntegerField(default=3)),
        migrations.AddField("Book", "pages", IntegerField(null=True)),
    ],
    ids=["postponed", "temporary-change", "only-the-record"],
)
def test_suggested_commands_finish_a_deployment_and_its_rollback(
    books: Books, operation: Any
) -> None:
    """Run the command that each ``--pre-deploy`` suggests as the next step.

    The deployment ends with the same database as Django's. The rollback restores the
    original one, and ``--status`` then only suggests deploying again.
    """
    books.deploy(code=char(null=True))
    before = snapshot()
    books.add(operation)

    first_output = migrate("--pre-deploy")
    repeated_output = migrate("--pre-deploy")
    run_suggested_command(repeated_output)

    assert find_suggested_arguments(first_output) == [[]]  # A plain "migrate".
    migrate_with_django()
    assert snapshot() == snapshot("other")
    assert read_status()["next"] == "Nothing."

    previous_release = old_release()
    rollback_output = migrate("--pre-deploy", "--rollback-to", previous_release)
    migrate("--rollback-to", previous_release)

    assert find_suggested_arguments(rollback_output) == [
        ["--rollback-to", previous_release]
    ]
    assert snapshot() == before
    assert is_undeployed(read_status()["next"])


def test_next_step_names_the_releases(books: Books, settings: Any) -> None:
    settings.MIGRATION_RELEASE = "v2"
    books.deploy()
    settings.MIGRATION_RELEASE = "v3"
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))

    assert migrate("--pre-deploy").endswith(
        '\n\nNext: Roll out release v3, then run "migrate".\n'
    )

    text = migrate("--pre-deploy", "--rollback-to", "v2")
    assert "Postponed until only v2 is running:" in text
    assert "Next: Switch back to v2." in text
    assert text.endswith('run "migrate --rollback-to v2" from v3\'s code.\n')


def test_next_command_keeps_the_target_and_the_database(books: Books) -> None:
    books.deploy(code=char())
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    books.add(migrations.RemoveField("Book", "code"))

    text = migrate("--pre-deploy", "shop", "0002", "--database", "other")

    assert find_suggested_arguments(text) == [["shop", "0002", "--database", "other"]]

    run_suggested_command(text)
    assert column("code", "other") == []  # The column still exists.
    assert applied() == ["0001"]


def test_next_command_waits_for_the_same_quorum(books: Books, settings: Any) -> None:
    settings.MIGRATION_QUORUM_BACKEND = "syzygy.quorum.backends.cache.CacheQuorum"
    books.deploy()
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    migrate("--pre-deploy")

    # With nothing pending, the command doesn't wait for the other cluster.
    assert find_suggested_arguments(migrate("--pre-deploy", "--quorum=2")) == [
        ["--quorum", "2"]
    ]


def test_next_command_finishes_migrating_backwards(books: Books) -> None:
    books.deploy(code=char())
    before = snapshot()
    books.add(migrations.RemoveField("Book", "code"))
    migrate()

    assert "Switch back to the old release" in migrate("--pre-deploy", "shop", "0001")

    text = migrate("--pre-deploy", "shop", "0001")
    assert "Switch back to the old release" in text

    run_suggested_command(text)
    assert snapshot() == before


def test_next_command_restores_a_constraint_once_the_rows_are_corrected(
    books: Books,
) -> None:
    """The row with -1 keeps the rollback from restoring the constraint.

    Once it's deleted, the command that the rollback suggested restores the schema.
    """
    positive = CheckConstraint(condition=Q(n__gt=0), name="positive")
    books.deploy(n=IntegerField(), options={"constraints": [positive]})
    before = snapshot()
    books.add(migrations.RemoveConstraint("Book", "positive"))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, n) VALUES ('new', -1)")
    text = migrate_unrestored("--rollback-to", old_release())
    execute("DELETE FROM shop_book")

    run_pasted(*find_offered(text))

    assert snapshot() == before


def test_next_command_finishes_the_other_apps(books: Books) -> None:
    """``migrate press`` leaves shop's removal pending, and suggests what to run."""
    books.deploy(code=char())
    books.add(migrations.RemoveField("Book", "code"))
    books.project.add("press", "0001_empty", [])
    migrate("--pre-deploy")

    run_suggested_command(migrate("press"))

    assert read_status()["next"] == "Nothing."


def test_backfill_names_the_next_command(books: Books) -> None:
    """``backfill`` suggests ``migrate --pre-deploy``, and after that, ``migrate``."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    books.add(Backfill("book", "n", 1), atomic=False)

    for command in ("migrate --pre-deploy", "migrate"):
        text = run("backfill")
        assert text.endswith(f"\n  {command}\n")
        run_suggested_command(text)
    assert applied() == ["0001", "0002"]


def test_no_migrations_is_printed_only_if_nothing_changes(books: Books) -> None:
    books.deploy(code=char())

    text = migrate("--pre-deploy")

    assert "Running migrations:\n  No migrations to apply.\n" in text
    assert not find_suggested_arguments(text)

    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))
    migrate("--pre-deploy")
    assert "No migrations to apply." in migrate("--pre-deploy")
    assert "No migrations to apply." not in migrate()  # It drops a temporary default.
    assert "No migrations to apply." in migrate()

    books.add(migrations.RemoveField("Book", "code"))
    # The removal is postponed, but the column is given a temporary default.
    assert "No migrations to apply." not in migrate("--pre-deploy")


def test_plain_migrate_alone_prints_no_next_command(books: Books) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "size", IntegerField(default=3)))

    assert migrate().endswith("Applying shop.0002_step... OK\n")
    assert read_status()["rollouts"][0]["id"] == 1  # The deployment was recorded.
    assert migrate("shop", "0001").endswith("Unapplying shop.0002_step... OK\n")
