"""A bare ``--undo`` never guesses. These are the cases that tests/histories/ lacks."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any
from unittest.mock import patch

import pytest
from django.core.management import call_command
from django.db import migrations as m
from django.db.models import BigAutoField, IntegerField
from django.utils import timezone

from tests.support.books import (
    Books,
    applied,
    both_pipelines,
    column,
    execute,
    migrate,
    query,
    read_status,
    roll_out,
)
from tests.support.diagnostics import refused_with
from tests.support.rollbacks import choose, find_commands
from tests.support.schema import schema

PRE = "--pre-deploy"
SECOND = "shop.0002_step"


@pytest.fixture
def shop(books: Books) -> Books:
    post = m.CreateModel("Post", [("id", BigAutoField(primary_key=True))])
    books.project.add("press", "0001_post", [post])
    books.deploy("'a', 5", note=IntegerField(null=True))
    return books


def add_field(books: Books, name: str) -> None:
    books.add(m.AddField("Book", name, IntegerField(default=3)))


def add_likes(books: Books) -> None:
    addition = m.AddField("Post", "likes", IntegerField(default=3))
    books.project.add("press", "0002_likes", [addition])


def ask(*options: str) -> str:
    """Return the refusal of a bare undo, which changes nothing."""
    before = schema(), applied()
    with refused_with("unclear-undo") as error:
        migrate(PRE, "--undo", *options)
    assert (schema(), applied()) == before
    return str(error.value)


def return_to(refusal: str, *migrations: str) -> None:
    """Do what a refusal advises for the release that has these migrations."""
    for first in choose(refusal, migrations.__contains__):
        [second] = find_commands(migrate(*first))
        migrate(*second)


@contextmanager
def clock_off_by(minutes: int) -> Iterator[None]:
    """Let the journal get its times from a wrong clock."""
    with patch("syzygy.database.journal.tables.timezone") as clock:
        clock.now = lambda: timezone.now() + timedelta(minutes=minutes)
        yield


@contextmanager
def without(books: Books, *numbers: int) -> Iterator[None]:
    """Check out an earlier commit, which lacks these migrations of the books."""
    paths = [books.project.path("shop", f"{number:04}_step") for number in numbers]
    for path in paths:
        path.rename(path.with_suffix(".txt"))
    yield
    for path in paths:
        path.with_suffix(".txt").rename(path)


def test_second_command_is_refused_until_the_first_has_run(shop: Books) -> None:
    add_field(shop, "size")
    migrate(PRE)
    roll_out()
    [first] = choose(ask(), lambda name: False)
    with refused_with("unclear-undo"):
        migrate("--undo")
    assert column("size") == [3]
    migrate(*first)
    for _ in range(2):
        migrate("--undo")
        assert schema() == schema("other")


def test_clusters_of_a_quorum_are_one_deployment(shop: Books, settings: Any) -> None:
    settings.MIGRATION_QUORUM_BACKEND = "syzygy.quorum.backends.cache.CacheQuorum"
    # With nothing to do before the rollout, no cluster waits for the others.
    shop.add(m.RemoveField("Book", "note"))
    for _ in range(3):
        migrate(PRE, "--quorum=3")
    migrate(PRE, "--undo", "--plan")
    migrate(PRE, "--quorum=3")
    refusal = ask("--quorum=3", "--plan")
    assert find_commands(refusal) == [[PRE, "--undo", "1", "--quorum", "3"]]


@pytest.mark.parametrize("quorums", [(1, 2), (2, 1)], ids=str)
def test_run_outside_of_the_quorum_may_be_another_release(
    shop: Books, settings: Any, quorums: tuple[int, int]
) -> None:
    settings.MIGRATION_QUORUM_BACKEND = "syzygy.quorum.backends.cache.CacheQuorum"
    shop.add(m.RemoveField("Book", "note"))
    for quorum in quorums:
        migrate(PRE, f"--quorum={quorum}")
    assert choose(ask(), lambda name: True) == []


def test_fast_clock_makes_no_orderly_history_unclear(shop: Books) -> None:
    add_field(shop, "size")
    with clock_off_by(minutes=1):
        roll_out()
    add_field(shop, "pages")
    roll_out()
    migrate("--undo")
    assert query("SELECT * FROM shop_book") == [(1, "a", 5, 3)]


def test_fast_clock_hides_no_unfinished_deployment(shop: Books) -> None:
    add_field(shop, "size")
    migrate(PRE)
    add_field(shop, "pages")
    with clock_off_by(minutes=1):
        migrate(PRE)
    migrate()
    return_to(ask())
    assert schema() == schema("other")


@pytest.mark.parametrize("own", [[], [SECOND]], ids=["lacks", "has"])
def test_each_choice_works_after_a_squash(shop: Books, own: list[str]) -> None:
    add_field(shop, "size")
    migrate(PRE)
    add_field(shop, "pages")
    roll_out()
    call_command("squashmigrations", "shop", "0003", "--noinput", "-v0")
    refusal = ask()
    assert refusal.count("a squash counts as") == 2
    return_to(refusal, *own)
    expected = (1, "a", 5, 3) if own else (1, "a", 5)
    assert query("SELECT * FROM shop_book") == [expected]


def test_each_database_has_its_own_history(shop: Books) -> None:
    before = schema()
    add_field(shop, "size")
    for alias in ("default", "other", "other"):
        migrate(PRE, "--database", alias)
    return_to(ask("--database=other"))
    assert (schema("other"), column("size")) == (before, [3])
    migrate("--undo")
    assert schema() == before


def test_release_with_a_part_of_a_rollout_meets_no_condition(shop: Books) -> None:
    add_field(shop, "size")
    add_likes(shop)
    migrate(PRE)
    roll_out()
    refusal = ask()
    for own in (SECOND, "press.0002_likes"):
        with pytest.raises(LookupError, match="0 conditions"):
            return_to(refusal, own)
    assert '"migrate --pre-deploy APP NAME"' in refusal
    output = migrate(PRE, "press", "0001_post")
    execute("INSERT INTO press_post (id) VALUES (1)")
    migrate(*output.split()[-2:])
    assert (query("SELECT * FROM press_post"), column("size")) == ([(1,)], [3])


def test_old_pod_leaves_the_undo_clear(shop: Books) -> None:
    add_likes(shop)
    migrate(PRE)
    shop.project.path("press", "0002_likes").unlink()
    roll_out()
    add_likes(shop)
    migrate()
    migrate(PRE, "--undo")
    migrate("--undo")
    assert schema() == schema("other")


def test_rollback_of_a_revert_may_return_to_the_reverted_release(shop: Books) -> None:
    add_likes(shop)
    migrate(PRE)
    shop.project.path("press", "0002_likes").unlink()
    roll_out()
    assert choose(ask(), lambda name: True) == []
    # The manual withdraws a release with this command alone.
    assert "stay applied" in migrate("--undo")


@both_pipelines
def test_release_that_is_merged_again_can_be_rolled_back(
    shop: Books, first_step: list[str]
) -> None:
    add_likes(shop)
    migrate(PRE)
    shop.project.path("press", "0002_likes").unlink()
    add_field(shop, "size")
    roll_out()
    add_likes(shop)
    migrate(*first_step)
    migrate()
    return_to(ask(), SECOND)
    execute("INSERT INTO press_post (id) VALUES (1)")
    assert (query("SELECT * FROM press_post"), column("size")) == ([(1,)], [3])


def test_release_that_is_merged_again_can_be_called_off(shop: Books) -> None:
    add_likes(shop)
    migrate(PRE)
    shop.project.path("press", "0002_likes").unlink()
    add_field(shop, "size")
    roll_out()
    add_likes(shop)
    migrate(PRE)
    return_to(ask(), SECOND)
    execute("INSERT INTO press_post (id) VALUES (1)")
    assert (query("SELECT * FROM press_post"), column("size")) == ([(1,)], [3])


def test_pipeline_of_an_earlier_commit_runs_late(shop: Books) -> None:
    add_field(shop, "size")
    add_likes(shop)
    migrate(PRE)
    shop.project.path("press", "0002_likes").unlink()
    roll_out()
    add_likes(shop)
    migrate()
    return_to(ask(), SECOND)
    execute("INSERT INTO press_post (id) VALUES (1)")
    assert (query("SELECT * FROM press_post"), column("size")) == ([(1,)], [3])


def withdraw_from_press(books: Books, operation: Any) -> None:
    """Pre-deploy an operation, deploy a release without it, and restore its file."""
    books.project.add("press", "0002_change", [operation])
    migrate(PRE)
    books.project.path("press", "0002_change").unlink()
    add_field(books, "size")
    roll_out()
    books.project.add("press", "0002_change", [operation])


def test_migration_that_was_merged_again_joins_no_later_rollout(shop: Books) -> None:
    withdraw_from_press(shop, m.AddField("Post", "likes", IntegerField(null=True)))
    roll_out()
    execute("INSERT INTO press_post (id, likes) VALUES (1, 42)")
    add_field(shop, "pages")
    migrate(PRE)
    commands = find_commands(migrate())
    migrate(PRE, "shop", "0002")
    migrate()  # That calls the rollback off.
    for command in commands:
        migrate(*command)
    assert query("SELECT * FROM press_post") == [(1, 42)]
    assert query("SELECT * FROM shop_book") == [(1, "a", 5, 3)]


def test_clean_up_after_a_withdrawn_removal_is_no_rollout(shop: Books) -> None:
    shop.project.add(
        "press", "0001_rank", [m.AddField("Post", "rank", IntegerField(default=1))]
    )
    roll_out()
    withdraw_from_press(shop, m.RemoveField("Post", "rank"))
    migrate("press", "0001_rank")
    shop.project.path("press", "0002_change").unlink()
    migrate(PRE, "--undo")
    migrate("--undo")
    assert query("SELECT * FROM shop_book") == [(1, "a", 5)]


def test_status_after_a_late_pipeline_spares_the_live_release(shop: Books) -> None:
    add_likes(shop)
    shop.add(m.RemoveField("Book", "title"))
    migrate(PRE)
    with without(shop, 2):
        roll_out()
        assert read_status()["next"].startswith(f"If a release with {SECOND} is live")
    assert read_status()["next"].endswith(f'begin with "migrate {PRE}".')
    for arguments in [PRE], []:
        migrate(*arguments)
        execute("INSERT INTO shop_book (note) VALUES (6)")
    assert query("SELECT * FROM shop_book ORDER BY id") == [(1, 5), (2, 6), (3, 6)]
    assert read_status()["next"] == "Nothing."


@pytest.mark.parametrize(
    "operation",
    [
        m.RemoveField("Book", "title"),
        m.AddField("Book", "size", IntegerField(default=3)),
    ],
    ids=["postponed", "applied"],
)
@pytest.mark.parametrize("late_runs", [1, 2])
@both_pipelines
def test_rollout_that_a_late_pipeline_has_split_is_undone_as_a_whole(
    shop: Books, first_step: list[str], late_runs: int, operation: Any
) -> None:
    add_likes(shop)
    shop.add(operation)
    migrate(PRE)
    with without(shop, 2):
        for _ in range(late_runs):
            roll_out()
    migrate(*first_step)
    migrate()
    return_to(ask())
    assert schema() == schema("other")


def split_rollout(books: Books, operation: Any) -> None:
    """Pre-deploy two commits, and then run the pipeline of the first one."""
    add_likes(books)
    books.add(operation)
    migrate(PRE)
    with without(books, 2):
        roll_out()


def undo_since(time: str) -> None:
    migrate(PRE, "--undo", time)
    migrate("--undo", time)


@pytest.mark.parametrize(
    "operation",
    [
        m.RemoveField("Book", "title"),
        m.AddField("Book", "size", IntegerField(default=3)),
    ],
    ids=["postponed", "applied"],
)
@pytest.mark.parametrize("days", [0, 3])
@both_pipelines
def test_time_between_the_parts_of_a_rollout_is_refused(
    shop: Books, first_step: list[str], days: int, operation: Any
) -> None:
    with clock_off_by(-days * 24 * 60):
        split_rollout(shop, operation)
    time = timezone.now().isoformat()
    add_field(shop, "weight")
    migrate(*first_step)
    migrate()
    rows = query("SELECT * FROM shop_book")
    with refused_with("unclear-undo"):
        migrate("--undo", time)
    assert f'"migrate {PRE} APP NAME"' in ask(time)
    migrate(PRE, "shop", "0002")
    migrate("shop", "0002")
    assert query("SELECT shop_book.*, 3 FROM shop_book") == rows


def test_time_before_or_after_both_parts_is_obeyed(shop: Books) -> None:
    before = timezone.now().isoformat()
    split_rollout(shop, m.AddField("Book", "size", IntegerField(default=3)))
    migrate()
    after, expected = timezone.now().isoformat(), schema()
    add_field(shop, "weight")
    roll_out()
    undo_since(after)
    assert schema() == expected
    undo_since(before)
    assert schema() == schema("other")


def test_time_before_a_withdrawn_release_returns_is_obeyed(shop: Books) -> None:
    add_field(shop, "size")
    migrate(PRE)
    add_likes(shop)
    with without(shop, 2):
        roll_out()
    time = timezone.now().isoformat()
    roll_out()
    undo_since(time)
    assert query("SELECT * FROM shop_book") == [(1, "a", 5)]
    assert query("SELECT likes FROM press_post") == []


def test_time_reverts_a_removal_that_was_deployed_again(shop: Books) -> None:
    add_field(shop, "size")
    roll_out()
    expected = schema()
    shop.add(m.RemoveField("Book", "size"))
    roll_out()
    migrate(PRE, "shop", "0002")
    time = timezone.now().isoformat()
    roll_out()
    undo_since(time)
    assert schema() == expected


def test_time_between_overlapping_rollouts_is_obeyed(shop: Books) -> None:
    add_field(shop, "size")
    migrate(PRE)
    time = timezone.now().isoformat()
    add_field(shop, "weight")
    roll_out()
    undo_since(time)
    assert query("SELECT * FROM shop_book") == [(1, "a", 5, 3)]


def test_two_late_pipelines_are_undone_as_a_whole(shop: Books) -> None:
    add_likes(shop)
    add_field(shop, "size")
    shop.add(m.RemoveField("Book", "title"))
    migrate(PRE)
    for missing in [2, 3], [3]:
        with without(shop, *missing):
            roll_out()
    migrate()
    return_to(ask())
    assert schema() == schema("other")


def test_undo_asks_after_a_late_pipeline_and_a_restart(shop: Books) -> None:
    add_likes(shop)
    add_field(shop, "size")
    migrate(PRE)
    with without(shop, 2):
        roll_out()
        migrate(PRE)
    return_to(ask())
    assert schema() == schema("other")


def test_target_finishes_what_a_late_pipeline_has_left(shop: Books) -> None:
    add_likes(shop)
    add_field(shop, "size")
    migrate(PRE)
    with without(shop, 2):
        roll_out()
    migrate("shop", "0002")
    return_to(ask(), "press.0002_likes")
    execute("INSERT INTO shop_book (title) VALUES ('b')")


def test_withdrawn_release_that_reverts_its_apps_adds_no_rollout(shop: Books) -> None:
    withdraw_from_press(shop, m.AddField("Post", "likes", IntegerField(default=3)))
    migrate("shop", "0002_step")
    migrate("press", "0001_post")
    shop.project.path("press", "0002_change").unlink()
    migrate(PRE, "--undo")
    migrate("--undo")
    assert schema() == schema("other")


def test_code_of_a_withdrawn_release_adds_no_rollout(shop: Books) -> None:
    withdraw_from_press(shop, m.AddField("Post", "likes", IntegerField(default=3)))
    with without(shop, 2):
        migrate("press", "0002_change")
        migrate("press", "0001_post")
    shop.project.path("press", "0002_change").unlink()
    migrate(PRE, "--undo")
    migrate("--undo")
    assert schema() == schema("other")


def test_withdrawn_branch_that_returns_precedes_its_next_release(shop: Books) -> None:
    withdraw_from_press(shop, m.AddField("Post", "likes", IntegerField(default=3)))
    execute("ALTER TABLE shop_book DROP COLUMN size")
    with without(shop, 2):
        migrate(PRE)
        execute("INSERT INTO press_post (id, likes) VALUES (1, 42)")
        addition = m.AddField("Post", "views", IntegerField(default=3))
        shop.project.add("press", "0003_views", [addition])
        advice = migrate(PRE)
        migrate()
        for command in choose(advice, "press.0002_change".__eq__):
            migrate(*command)
    assert query("SELECT * FROM press_post") == [(1, 42)]


def test_release_with_only_the_later_rollout_meets_no_condition(shop: Books) -> None:
    add_likes(shop)
    migrate(PRE)
    shop.project.path("press", "0002_likes").unlink()
    add_field(shop, "size")
    migrate(PRE)
    add_likes(shop)
    roll_out()
    with pytest.raises(LookupError, match="0 conditions"):
        return_to(ask(), SECOND)


def test_second_command_without_the_id_names_what_is_left(shop: Books) -> None:
    add_field(shop, "size")
    migrate(PRE)
    add_field(shop, "pages")
    roll_out()
    migrate(PRE, "--undo", "1")
    [rest] = find_commands(migrate("--undo"))
    assert not find_commands(migrate(*rest))
    assert schema() == schema("other")


def test_only_the_choice_that_needs_a_reverse_asks_for_it(shop: Books) -> None:
    shop.add_pre_deploy(m.RunSQL("UPDATE shop_book SET note = 6"))
    migrate(PRE)
    add_field(shop, "size")
    _, recent, earlier = migrate(PRE).split("If that release")
    assert "irreversible" not in recent
    assert f"First give {SECOND} a reverse" in earlier


def test_rollout_that_is_undone_is_not_offered_again(shop: Books) -> None:
    add_field(shop, "size")
    migrate(PRE)
    add_field(shop, "pages")
    roll_out()
    return_to(ask(), SECOND)
    refusal = ask()
    assert choose(refusal, SECOND.__eq__) == []
    return_to(refusal)
    assert schema() == schema("other")


def test_release_without_migrations_withdraws_the_next_one_unasked(shop: Books) -> None:
    add_field(shop, "size")
    roll_out()
    roll_out()
    add_likes(shop)
    migrate(PRE)
    shop.project.path("press", "0002_likes").unlink()
    migrate(PRE, "--undo")
    migrate("--undo")
    assert column("size") == [3]
