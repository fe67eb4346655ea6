"""In each state, the command that ``--status`` suggests does what it says.

The new release adds ``stars``, makes ``code`` longer and removes ``note``. The tests
read the status and follow its advice with the code of either release.
"""

import re
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

import pytest
from django.core.management import CommandError
from django.db import migrations, models

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import (
    is_undeployed,
    migrate,
    migrate_unrestored,
    read_status,
    roll_out,
)
from tests.support.fields import char
from tests.support.rollbacks import read_next_command
from tests.support.schema import schema
from tests.support.sql import applied, column, execute, query


def check_out(books: Books, release: str) -> None:
    """Write the migrations of the "new" release, or delete them for the "old" one."""
    folder = books.project.path("shop", "").parent
    books.delete(*[path.stem for path in folder.glob("000[2-6]_step.py")])
    if release == "old":
        return
    # Dropping one of these tables makes either stage fail in that direction.
    read_tables = [
        migrations.RunSQL("SELECT id FROM forwards", reverse_sql=""),
        migrations.RunSQL("SELECT 1", reverse_sql="SELECT id FROM backwards"),
    ]
    books.add(migrations.AddField("book", "stars", models.IntegerField(default=1)))
    books.add(migrations.AlterField("book", "code", char(9, null=True)))
    books.add(*read_tables, stage=Stage.PRE_DEPLOY)
    books.add(migrations.RemoveField("book", "note"))
    books.add(*read_tables, stage=Stage.POST_DEPLOY)


def migrate_without_table(table: str, *arguments: str) -> None:
    """Make ``migrate`` fail by dropping a table that it reads, then recreate it."""
    execute(f"DROP TABLE {table}")
    with pytest.raises(CommandError, match=table):
        migrate(*arguments)
    execute(f"CREATE TABLE {table} (id integer)")


def fail_pre_deploy(books: Books, target: list[str]) -> None:
    migrate_without_table("forwards", "--pre-deploy")


def pre_deploy(books: Books, target: list[str]) -> None:
    migrate("--pre-deploy")


def fail_post_deploy(books: Books, target: list[str]) -> None:
    migrate("--pre-deploy")
    migrate_without_table("forwards")


def fail_only_stage(books: Books, target: list[str]) -> None:
    migrate_without_table("forwards")


def complete(books: Books, target: list[str]) -> None:
    roll_out()


def fail_first_rollback_stage(books: Books, target: list[str]) -> None:
    roll_out()
    migrate_without_table("backwards", "--pre-deploy", *target)


def begin_rollback(books: Books, target: list[str]) -> None:
    roll_out()
    migrate("--pre-deploy", *target)


def begin_rollback_during_rollout(books: Books, target: list[str]) -> None:
    migrate("--pre-deploy")
    migrate("--pre-deploy", *target)


def fail_second_rollback_stage(books: Books, target: list[str]) -> None:
    begin_rollback(books, target)
    migrate_without_table("backwards", *target)


def roll_back(books: Books, target: list[str]) -> None:
    begin_rollback(books, target)
    migrate(*target)


def roll_back_with_leftovers(books: Books, target: list[str]) -> None:
    roll_out()
    execute("UPDATE shop_book SET code = NULL")
    migrate("--pre-deploy", *target)
    migrate_unrestored(*target)
    assert read_status()["temporary"]
    execute("UPDATE shop_book SET code = 'c'")


def roll_back_with_the_old_code(books: Books, target: list[str]) -> None:
    migrate("--pre-deploy")
    check_out(books, "old")
    migrate(*target)


class State(NamedTuple):
    """A point in a deployment or rollback, and the function that gets there."""

    reach: Callable[[Books, list[str]], None]
    # The arguments of the rollback, if there is one.
    target: list[str] = []

    def __str__(self) -> str:
        return "-".join([self.reach.__name__, *self.target])


DEPLOYMENTS = [fail_pre_deploy, pre_deploy, fail_post_deploy, fail_only_stage, complete]
ROLLBACKS = [
    fail_first_rollback_stage,
    begin_rollback,
    begin_rollback_during_rollout,
    fail_second_rollback_stage,
    roll_back,
    roll_back_with_leftovers,
]
DEPLOYMENT_STATES = [State(reach) for reach in DEPLOYMENTS]
ROLLBACK_STATES = [
    *(
        State(reach, target)
        for reach in ROLLBACKS
        for target in (["--rollback-to", "v1"], ["shop", "0001"])
    ),
    State(roll_back_with_the_old_code, ["--rollback-to", "v1"]),
]


def deploy_v1_and_check_out_new_release(books: Books, settings: Any) -> None:
    """Deploy one book as release "v1", leaving migrations 0002 to 0006 pending."""
    settings.MIGRATION_RELEASE = "v1"
    books.deploy(code=char(5), note=char(default=""))
    books.insert(title="a", code="c", note="n")
    # Without a label, each checkout is named by its fingerprint.
    settings.MIGRATION_RELEASE = None
    for table in ("forwards", "backwards"):
        books.execute_in_both(f"CREATE TABLE {table} (id integer)")
    check_out(books, "new")


def read_values() -> Counter[object]:
    """Return the values of the only book. SQLite may reorder the columns."""
    [row] = query("SELECT * FROM shop_book")
    return Counter(row)


class Advice(NamedTuple):
    arguments: list[str]
    # The release whose code the command needs.
    release: str


def read_advice(books: Books, checked_out: str) -> Advice | None:
    """Return what ``--status`` advises with the code of a release, if anything."""
    check_out(books, checked_out)
    text = read_status()["next"]
    if text.startswith(("Nothing.", "There's nothing to run")) or is_undeployed(text):
        return None
    arguments = read_next_command(text)
    assert arguments is not None, text
    if "from this same code" in text:
        return Advice(arguments, checked_out)
    assert re.search("from the new release's code|from the release that's live", text)
    return Advice(arguments, "new")


def follow_advice(books: Books, live_release: str, checked_out: str) -> None:
    """Run the commands that ``--status`` suggests, until it has no more advice.

    The live release writes before the last command, and that write must survive.
    """
    name = "stars" if live_release == "new" else "note"
    advice = read_advice(books, checked_out)
    if advice and "--pre-deploy" in advice.arguments:
        check_out(books, advice.release)
        migrate(*advice.arguments)
        advice = read_advice(books, checked_out)
    execute(f"UPDATE shop_book SET {name} = '1'")
    if advice:
        check_out(books, advice.release)
        migrate(*advice.arguments)
    assert str(*column(name)) == "1"
    assert read_advice(books, checked_out) is None


@pytest.mark.slow
@pytest.mark.parametrize("checked_out", ["new", "old"])
@pytest.mark.parametrize("state", DEPLOYMENT_STATES, ids=str)
def test_advice_finishes_a_deployment(
    books: Books, settings: Any, state: State, checked_out: str
) -> None:
    """Stop at each point of a deployment, and do what ``--status`` says from there.

    ``state.reach()`` runs the commands that lead to that point, such as a failed
    ``--pre-deploy``. ``follow_advice()`` reads the status with the ``checked_out`` code
    and runs what it says, checking that a write by the live release survives.
    """
    deploy_v1_and_check_out_new_release(books, settings)
    state.reach(books, state.target)

    follow_advice(books, live_release="new", checked_out=checked_out)

    check_out(books, "new")
    books.assert_same_as_django()


@pytest.mark.slow
@pytest.mark.parametrize("checked_out", ["new", "old"])
@pytest.mark.parametrize("state", ROLLBACK_STATES, ids=str)
def test_advice_finishes_a_rollback(
    books: Books, settings: Any, state: State, checked_out: str
) -> None:
    """Stop at each point of a rollback, and do what ``--status`` says from there.

    ``state.reach()`` deploys 0002 to 0006, or some of them, and rolls back as far as
    that point. ``follow_advice()`` reads the status with the ``checked_out`` code and
    runs what it says, checking that a write by the live release survives.
    """
    deploy_v1_and_check_out_new_release(books, settings)
    state.reach(books, state.target)

    follow_advice(books, live_release="old", checked_out=checked_out)

    check_out(books, "old")
    assert applied() == ["0001"]
    assert schema() == schema("other")


@pytest.mark.slow
@pytest.mark.parametrize("state", DEPLOYMENT_STATES + ROLLBACK_STATES, ids=str)
def test_advice_loses_nothing_with_the_code_of_the_old_release(
    books: Books, settings: Any, state: State
) -> None:
    """A command meant for the new release is run from the old one by mistake.

    ``state.reach()`` stops at some point of a deployment or rollback, and ``advice`` is
    what ``--status`` suggests there. Whether or not the old code refuses it, the
    applied migrations and the only book's values stay the same.
    """
    deploy_v1_and_check_out_new_release(books, settings)
    state.reach(books, state.target)
    advice = read_advice(books, "new")
    before = applied(), read_values()

    check_out(books, "old")
    if advice:
        with suppress(CommandError):
            migrate(*advice.arguments)

    assert (applied(), read_values()) == before


def test_pending_migrations_are_counted(books: Books, settings: Any) -> None:
    """0002 to 0006 are pending, and the commands that ``--status`` gives apply them."""
    deploy_v1_and_check_out_new_release(books, settings)

    text = read_status()["next"]

    assert text.startswith("This code has 5 pending migrations.")

    [arguments] = re.findall('"migrate (.*)"', text)
    migrate(*arguments.split())
    follow_advice(books, live_release="new", checked_out="new")
    books.assert_same_as_django()
    assert read_status()["next"] == "Nothing."


def test_journal_is_shown_if_a_dependency_is_missing(
    books: Books, settings: Any
) -> None:
    """0002 to 0006 are deployed, and then a file that 0004 depends on is deleted."""
    deploy_v1_and_check_out_new_release(books, settings)
    roll_out()
    books.delete("0003_step")

    status = read_status()

    assert status["rollouts"][0]["status"] == "complete"
    assert "0003_step" in status["next"]


def test_advice_after_a_rollback_with_the_old_code_names_the_code_that_it_needs(
    books: Books, settings: Any
) -> None:
    """``--pre-deploy`` applies 0002 to 0004, which the old code can't unapply."""
    deploy_v1_and_check_out_new_release(books, settings)
    migrate("--pre-deploy")
    check_out(books, "old")
    migrate("--rollback-to", "v1")

    advice = read_status()["next"]

    assert read_next_command(advice) == ["--rollback-to", "v1"]
    assert "the one with shop.0004_step" in advice


def test_pending_release_is_not_deployed_to_abandon_a_newer_one(
    books: Books, settings: Any
) -> None:
    """Another release has run ``--pre-deploy`` and left a temporary change behind.

    "migrate shop 0001_step" would clean that up. It isn't suggested to code that has
    pending migrations in "shop", where naming its latest one would deploy them.
    """
    deploy_v1_and_check_out_new_release(books, settings)
    check_out(books, "old")
    books.add(migrations.RemoveField("book", "title"), name="newer")
    migrate("--pre-deploy")
    books.delete("0002_newer")
    books.project.add("press", "0001_initial", [])

    without_pending = migrate("press")
    check_out(books, "new")
    with_pending = migrate("press")

    assert '"migrate shop 0001_step"' in without_pending
    assert "kept for a newer release" in with_pending
    assert "migrate shop" not in with_pending


def test_deployment_is_unfinished_until_migrate_succeeds(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.RunSQL("SELECT id FROM missing", ""), stage=Stage.POST_DEPLOY)
    migrate("--pre-deploy")

    with pytest.raises(CommandError):
        migrate()

    assert "Only its pre-deploy stage has finished." in migrate("--status")


@pytest.mark.parametrize(
    "source",
    [
        "import gone",
        "import os; os.gone",
        "gone",
        "<<<<<<< HEAD",
        "pass",
        "len()",
        "int('')",
    ],
)
def test_broken_file_does_not_hide_the_status(books: Books, source: str) -> None:
    """``source`` is the whole migration file, which fails to load in its own way."""
    books.deploy()
    books.project.write("shop", "0002_step", source)

    assert read_status()["next"].startswith("Fix the migration files.")
