"""In each state, the command that ``--status`` advises does what it says.

The new release adds ``stars``, makes ``code`` longer, and removes ``note``. The status
is read, and its advice is followed, with the code of either release.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

import pytest
from django.core.management import CommandError
from django.db.migrations import RemoveField

from tests.support.books import Books
from tests.support.commands import is_undeployed, migrate, read_status, roll_out
from tests.support.fields import char
from tests.support.rollbacks import read_next_command
from tests.support.schema import schema
from tests.support.sources import write
from tests.support.sql import applied, column, execute, query

TARGET = ["shop", "0001"]
# Each of these fails until its table exists.
FAILS_FORWARDS = 'm.RunSQL("SELECT id FROM forwards", "")'
FAILS_BACKWARDS = 'm.RunSQL("SELECT 1", "SELECT id FROM backwards")'
NEW_RELEASE = {
    2: ('m.AddField("book", "stars", models.IntegerField(default=1))', ""),
    3: ('m.AlterField("book", "code", models.CharField(max_length=9, null=True))', ""),
    4: (f"{FAILS_FORWARDS}, {FAILS_BACKWARDS}", "stage = Stage.PRE_DEPLOY"),
    5: ('m.RemoveField("book", "note")', ""),
    6: (f"{FAILS_FORWARDS}, {FAILS_BACKWARDS}", "stage = Stage.POST_DEPLOY"),
}


def check_out(books: Books, release: str) -> None:
    for number, (operations, attributes) in NEW_RELEASE.items():
        if release == "new":
            write(books, number, operations, attributes)
        else:
            books.project.path("shop", f"{number:04}_step").unlink(missing_ok=True)


def fail(table: str, *arguments: str) -> None:
    execute(f"DROP TABLE {table}")
    with pytest.raises(CommandError, match=table):
        migrate(*arguments)
    execute(f"CREATE TABLE {table} (id integer)")


def fail_pre_deploy(books: Books, target: list[str]) -> None:
    fail("forwards", "--pre-deploy")


def pre_deploy(books: Books, target: list[str]) -> None:
    migrate("--pre-deploy")


def fail_post_deploy(books: Books, target: list[str]) -> None:
    migrate("--pre-deploy")
    fail("forwards")


def fail_only_stage(books: Books, target: list[str]) -> None:
    fail("forwards")


def complete(books: Books, target: list[str]) -> None:
    roll_out()


def fail_first_rollback_stage(books: Books, target: list[str]) -> None:
    roll_out()
    fail("backwards", "--pre-deploy", *target)


def begin_rollback(books: Books, target: list[str]) -> None:
    roll_out()
    migrate("--pre-deploy", *target)


def begin_abort(books: Books, target: list[str]) -> None:
    migrate("--pre-deploy")
    migrate("--pre-deploy", *target)


def fail_second_rollback_stage(books: Books, target: list[str]) -> None:
    begin_rollback(books, target)
    fail("backwards", *target)


def roll_back(books: Books, target: list[str]) -> None:
    begin_rollback(books, target)
    migrate(*target)


def roll_back_with_leftovers(books: Books, target: list[str]) -> None:
    roll_out()
    execute("UPDATE shop_book SET code = NULL")
    migrate("--pre-deploy", *target)
    migrate(*target)
    assert read_status()["temporary"]
    execute("UPDATE shop_book SET code = 'c'")


def withdraw(books: Books, target: list[str]) -> None:
    migrate("--pre-deploy")
    check_out(books, "old")
    migrate(*target)


class State(NamedTuple):
    reach: Callable[[Books, list[str]], None]
    # The release that is going to be live.
    goal: str
    # The arguments of the rollback, if there is one.
    target: list[str] = []

    def __str__(self) -> str:
        return "-".join([self.reach.__name__, *self.target])


DEPLOYMENTS = [fail_pre_deploy, pre_deploy, fail_post_deploy, fail_only_stage, complete]
ROLLBACKS = [
    fail_first_rollback_stage,
    begin_rollback,
    begin_abort,
    fail_second_rollback_stage,
    roll_back,
    roll_back_with_leftovers,
]
STATES = [
    *(State(reach, "new") for reach in DEPLOYMENTS),
    *(
        State(reach, "old", target)
        for reach in ROLLBACKS
        for target in (["--rollback-to", "v1"], TARGET)
    ),
    State(withdraw, "old", ["--rollback-to", "v1"]),
]


@pytest.fixture
def shop(books: Books, settings: Any) -> Books:
    settings.MIGRATION_RELEASE = "v1"
    books.deploy(code=char(5), note=char(default=""))
    books.insert(title="a", code="c", note="n")
    # Without a label, each checkout is named by its fingerprint.
    settings.MIGRATION_RELEASE = None
    for table in ("forwards", "backwards"):
        books.execute_in_both(f"CREATE TABLE {table} (id integer)")
    check_out(books, "new")
    return books


def read_values() -> Counter[object]:
    """Return the values of the only book. SQLite may reorder the columns."""
    [row] = query("SELECT * FROM shop_book")
    return Counter(row)


class Advice(NamedTuple):
    arguments: list[str]
    # The release whose code the command needs.
    release: str


def read_advice(books: Books, reader: str) -> Advice | None:
    """Return what ``--status`` advises with the code of a release, if anything."""
    check_out(books, reader)
    text = read_status()["next"]
    if text.startswith(("Nothing.", "There's nothing to run")) or is_undeployed(text):
        return None
    arguments = read_next_command(text)
    assert arguments is not None, text
    if "from this same code" in text:
        return Advice(arguments, reader)
    assert re.search("from the new release's code|from the release that's live", text)
    return Advice(arguments, "new")


def follow_advice(books: Books, state: State, reader: str) -> None:
    """Run the advised commands. The live release writes before the last of them."""
    name = "stars" if state.goal == "new" else "note"
    advice = read_advice(books, reader)
    if advice and "--pre-deploy" in advice.arguments:
        check_out(books, advice.release)
        migrate(*advice.arguments)
        advice = read_advice(books, reader)
    execute(f"UPDATE shop_book SET {name} = '1'")
    if advice:
        check_out(books, advice.release)
        migrate(*advice.arguments)
    assert str(*column(name)) == "1"
    assert read_advice(books, reader) is None


@pytest.mark.slow
@pytest.mark.parametrize("reader", ["new", "old"])
@pytest.mark.parametrize("state", STATES, ids=str)
def test_advice_leads_to_the_schema_of_the_live_release(
    shop: Books, state: State, reader: str
) -> None:
    state.reach(shop, state.target)
    follow_advice(shop, state, reader)
    check_out(shop, state.goal)
    if state.goal == "new":
        shop.assert_same_as_django()
    else:
        assert applied() == ["0001"]
        assert schema() == schema("other")


@pytest.mark.slow
@pytest.mark.parametrize("state", STATES, ids=str)
def test_advice_loses_nothing_with_the_code_of_the_old_release(
    shop: Books, state: State
) -> None:
    state.reach(shop, state.target)
    advice = read_advice(shop, "new")
    before = applied(), read_values()
    check_out(shop, "old")
    if advice:
        with suppress(CommandError):
            migrate(*advice.arguments)
    assert (applied(), read_values()) == before


def test_pending_migrations_are_counted(shop: Books) -> None:
    text = read_status()["next"]
    assert text.startswith("This code has 5 pending migrations.")
    [arguments] = re.findall('"migrate (.*)"', text)
    migrate(*arguments.split())
    follow_advice(shop, State(pre_deploy, "new"), "new")
    shop.assert_same_as_django()
    assert read_status()["next"] == "Nothing."


def test_journal_is_shown_if_a_dependency_is_missing(shop: Books) -> None:
    roll_out()
    shop.project.path("shop", "0003_step").unlink()
    status = read_status()
    assert status["rollouts"][0]["status"] == "complete"
    assert "0003_step" in status["next"]


def test_advice_after_a_withdrawal_names_the_code_that_it_needs(shop: Books) -> None:
    withdraw(shop, ["--rollback-to", "v1"])
    advice = read_status()["next"]
    assert read_next_command(advice) == ["--rollback-to", "v1"]
    assert "the one with shop.0004_step" in advice


def test_pending_release_is_not_deployed_to_abandon_a_newer_one(shop: Books) -> None:
    check_out(shop, "old")
    shop.project.add("shop", "0002_newer", [RemoveField("book", "title")])
    migrate("--pre-deploy")
    shop.project.path("shop", "0002_newer").unlink()
    shop.project.add("press", "0001_initial", [])
    assert '"migrate shop 0001_step"' in migrate("press")
    check_out(shop, "new")
    output = migrate("press")
    assert "kept for a newer release" in output
    assert "migrate shop" not in output


def test_rollout_waits_until_migrate_succeeds(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    write(books, 2, FAILS_FORWARDS, "stage = Stage.POST_DEPLOY")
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
    books.deploy()
    books.project.write("shop", "0002_step", source)
    assert read_status()["next"].startswith("Fix the migration files.")
