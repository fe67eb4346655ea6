"""During a rollback, ``--status`` names the next command."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any

import pytest
from django.core.management import CommandError
from django.db import migrations
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.commands import is_undeployed, migrate, read_status
from tests.support.diagnostics import find_warnings, refused_with
from tests.support.rollbacks import old_release, read_next_command
from tests.support.schema import schema
from tests.support.sql import applied, column, execute

ADD = migrations.AddField("book", "total", IntegerField(null=True))
DROP = migrations.RemoveField("book", "pages")


def get_target(by_release: bool) -> list[str]:
    return ["--rollback-to", old_release()] if by_release else ["shop", "0001"]


@pytest.mark.parametrize("by_release", [False, True])
@pytest.mark.parametrize("deployment", [[], ["--pre-deploy"]], ids=str)
@pytest.mark.parametrize("operations", [[ADD], [DROP], [ADD, DROP]])
def test_status_names_the_same_command_as_the_first_stage(
    books: Books, operations: list[Any], deployment: list[str], by_release: bool
) -> None:
    books.deploy(pages=IntegerField(default=0))
    books.insert(title="a", pages=1)
    for operation in operations:
        books.add(operation)
    migrate(*deployment)
    arguments = read_next_command(migrate("--pre-deploy", *get_target(by_release)))
    advice = read_status()["next"]
    assert advice.startswith("Once only the old release is running")
    assert arguments
    assert read_next_command(advice) == arguments
    migrate(*arguments)
    assert applied() == ["0001"]
    assert schema() == schema("other")
    assert is_undeployed(read_status()["next"])


def test_only_the_new_release_calls_off_the_rollback(books: Books) -> None:
    books.deploy()
    books.add(ADD)
    migrate()
    migrate("--pre-deploy", "--fake", "shop", "0001")
    books.project.path("shop", "0002_step").unlink()
    migrate()
    assert '"migrate shop 0001_step --fake"' in read_status()["next"]
    books.project.add("shop", "0002_step", [ADD])
    migrate("--pre-deploy")
    assert read_status()["next"] == "Nothing."


def fail_first_stage(books: Books, by_release: bool) -> None:
    books.deploy(pages=IntegerField(default=0))
    books.insert(title="a", pages=1)
    books.add(DROP)
    books.add(
        migrations.RunSQL("SELECT 1", "SELECT * FROM missing"), stage="post_deploy"
    )
    migrate()
    with pytest.raises(CommandError, match="missing"):
        migrate("--pre-deploy", *get_target(by_release))
    execute("CREATE TABLE missing (id integer)")


@pytest.mark.parametrize("by_release", [False, True])
def test_status_says_to_repeat_a_failed_first_stage(
    books: Books, by_release: bool
) -> None:
    fail_first_stage(books, by_release)
    for moment in ("Before you switch back", "Once only the old release is running"):
        status = read_status()
        assert [rollout["status"] for rollout in status["rollouts"]] == ["rolling_back"]
        assert status["next"].startswith(moment)
        migrate(*read_next_command(status["next"]) or [])
        assert column("pages") == [0]
    assert is_undeployed(read_status()["next"])
    assert re.search("rolled back|aren't currently applied", migrate("--status"))


@pytest.mark.parametrize("by_release", [False, True])
def test_failed_first_stage_is_called_off(books: Books, by_release: bool) -> None:
    fail_first_stage(books, by_release)
    migrate("--pre-deploy")
    migrate()
    assert read_status()["next"] == "Nothing."
    assert "deployment finished" in migrate("--status")


def test_release_without_the_files_does_not_finish_the_first_stage(
    books: Books,
) -> None:
    fail_first_stage(books, by_release=True)
    old = old_release()
    for name in ("0002_step", "0003_step"):
        books.project.path("shop", name).unlink()
    with suppress(CommandError):
        migrate("--pre-deploy", "--rollback-to", old)
    assert f'"migrate --pre-deploy --rollback-to {old}"' in read_status()["next"]


@pytest.mark.parametrize("way_out", ["reverse", "--fake"])
def test_irreversible_release_is_announced_before_the_old_release_starts(
    books: Books, way_out: str
) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("book", "total", IntegerField(default=1)))
    books.add(migrations.RunSQL("UPDATE shop_book SET title = 'b'"))
    migrate("--pre-deploy")
    migrate()
    [warning] = find_warnings(migrate("--pre-deploy", "--rollback-to", old_release()))
    assert "shop.0003_step" in warning
    execute("INSERT INTO shop_book (title) VALUES ('old')")
    with refused_with("irreversible-release"):
        migrate("--rollback-to", old_release())
    if way_out == "reverse":
        books.correct(
            migrations.RunSQL(
                "UPDATE shop_book SET title = 'b'", migrations.RunSQL.noop
            )
        )
        assert not find_warnings(
            migrate("--pre-deploy", "--rollback-to", old_release())
        )
        migrate("--rollback-to", old_release())
    else:
        migrate("--rollback-to", old_release(), "--fake")
    assert (applied(), column("title")) == (["0001"], ["b", "old"])
