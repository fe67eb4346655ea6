"""During a rollback, ``--status`` names the next command."""

import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from django.core.management import CommandError
from django.db import migrations
from django.db.models import IntegerField

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import is_undeployed, migrate, read_status
from tests.support.diagnostics import find_warnings, refused_with
from tests.support.rollbacks import old_release, read_next_command
from tests.support.schema import schema
from tests.support.sql import applied, column, execute

both_kinds_of_rollback = pytest.mark.parametrize(
    "get_target",
    [lambda: ["shop", "0001"], lambda: ["--rollback-to", old_release()]],
    ids=["app", "release"],
)


@both_kinds_of_rollback
@pytest.mark.parametrize("deployment", [[], ["--pre-deploy"]], ids=str)
@pytest.mark.parametrize(
    "operations",
    [
        [migrations.AddField("book", "total", IntegerField(null=True))],
        [migrations.RemoveField("book", "pages")],
        [
            migrations.AddField("book", "total", IntegerField(null=True)),
            migrations.RemoveField("book", "pages"),
        ],
    ],
    ids=["add", "remove", "both"],
)
def test_status_names_the_same_command_as_the_first_stage(
    books: Books,
    operations: list[Any],
    deployment: list[str],
    get_target: Callable[[], list[str]],
) -> None:
    """Both name the rollback's second command, and running that finishes it.

    ``get_target()`` returns "shop 0001" or "--rollback-to" and the old release.
    ``read_next_command()`` picks the arguments of the advised ``migrate`` out of a
    text. At the end, ``--status`` treats the migrations as not yet deployed.
    """
    books.deploy(pages=IntegerField(default=0))
    books.insert(title="a", pages=1)
    for operation in operations:
        books.add(operation)
    migrate(*deployment)

    arguments = read_next_command(migrate("--pre-deploy", *get_target()))
    advice = read_status()["next"]

    assert advice.startswith("Once only the old release is running")
    assert arguments
    assert read_next_command(advice) == arguments

    migrate(*arguments)

    assert applied() == ["0001"]
    assert schema() == schema("other")
    assert is_undeployed(read_status()["next"])


def test_only_the_new_release_cancels_the_rollback(books: Books) -> None:
    """After the first command of a faked rollback, each release runs ``migrate``.

    ``--status`` keeps advising the second command until the code with 0002 deploys.
    """
    books.deploy()
    books.add(
        migrations.AddField("book", "total", IntegerField(null=True)), name="total"
    )
    migrate()
    migrate("--pre-deploy", "--fake", "shop", "0001")

    books.delete("0002_total")  # Check out the old release.
    migrate()
    assert '"migrate shop 0001_step --fake"' in read_status()["next"]

    # Check out the new release again.
    books.add(
        migrations.AddField("book", "total", IntegerField(null=True)), name="total"
    )
    migrate("--pre-deploy")
    assert read_status()["next"] == "Nothing."


def deploy_removal_of_pages_and_sql_whose_reverse_fails(books: Books) -> None:
    """Apply 0002_remove_pages and 0003_sql, whose reverse needs a "missing" table."""
    books.deploy(pages=IntegerField(default=0))
    books.insert(title="a", pages=1)
    books.add(migrations.RemoveField("book", "pages"), name="remove_pages")
    books.add(
        migrations.RunSQL("SELECT 1", reverse_sql="SELECT * FROM missing"),
        name="sql",
        stage=Stage.POST_DEPLOY,
    )
    migrate()


@both_kinds_of_rollback
def test_status_says_to_repeat_a_failed_first_stage(
    books: Books, get_target: Callable[[], list[str]]
) -> None:
    """Follow the advice twice: it repeats the first stage, then runs the second.

    The first stage fails because the reverse of 0003 reads the table "missing". The
    book's ``pages`` was dropped by 0002, and comes back with its default of 0.
    """
    deploy_removal_of_pages_and_sql_whose_reverse_fails(books)
    with pytest.raises(CommandError, match="missing"):
        migrate("--pre-deploy", *get_target())
    execute("CREATE TABLE missing (id integer)")  # The reverse would now succeed.

    for moment in ("Before you switch back", "Once only the old release is running"):
        status = read_status()
        assert [rollout["status"] for rollout in status["rollouts"]] == ["rolling_back"]
        assert status["next"].startswith(moment)
        migrate(*read_next_command(status["next"]) or [])
        assert column("pages") == [0]

    assert is_undeployed(read_status()["next"])
    assert re.search("rolled back|aren't currently applied", migrate("--status"))


@both_kinds_of_rollback
def test_deploying_again_cancels_a_rollback_whose_first_stage_failed(
    books: Books, get_target: Callable[[], list[str]]
) -> None:
    """The rollback to 0001 fails because the reverse of 0003 reads "missing".

    Running both stages forwards then leaves nothing for ``--status`` to advise.
    """
    deploy_removal_of_pages_and_sql_whose_reverse_fails(books)

    with pytest.raises(CommandError, match="missing"):
        migrate("--pre-deploy", *get_target())
    execute("CREATE TABLE missing (id integer)")  # The reverse would now succeed.
    migrate("--pre-deploy")
    migrate()

    assert read_status()["next"] == "Nothing."
    assert "deployment finished" in migrate("--status")


def test_release_without_the_files_does_not_finish_the_first_stage(
    books: Books,
) -> None:
    """The rollback's first command fails, and is repeated from the old code.

    That code can't reverse 0002 and 0003, so ``--status`` still advises the command.
    """
    deploy_removal_of_pages_and_sql_whose_reverse_fails(books)
    with pytest.raises(CommandError, match="missing"):
        migrate("--pre-deploy", "--rollback-to", old_release())
    execute("CREATE TABLE missing (id integer)")  # The reverse would now succeed.
    old = old_release()
    books.delete("0002_remove_pages", "0003_sql")

    with suppress(CommandError):
        migrate("--pre-deploy", "--rollback-to", old)

    assert f'"migrate --pre-deploy --rollback-to {old}"' in read_status()["next"]


def test_irreversible_release_is_announced_and_can_be_given_a_reverse(
    books: Books,
) -> None:
    """The first command warns before the old release starts, and the second refuses."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("book", "total", IntegerField(default=1)))
    books.add(
        migrations.RunSQL("UPDATE shop_book SET title = 'b'"), stage=Stage.PRE_DEPLOY
    )
    migrate("--pre-deploy")
    migrate()

    [warning] = find_warnings(migrate("--pre-deploy", "--rollback-to", old_release()))
    assert "shop.0003_step" in warning
    execute("INSERT INTO shop_book (title) VALUES ('old')")
    with refused_with("irreversible-release"):
        migrate("--rollback-to", old_release())

    books.correct(
        migrations.RunSQL("UPDATE shop_book SET title = 'b'", migrations.RunSQL.noop),
        stage=Stage.PRE_DEPLOY,
    )
    assert not find_warnings(migrate("--pre-deploy", "--rollback-to", old_release()))
    migrate("--rollback-to", old_release())

    assert (applied(), column("title")) == (["0001"], ["b", "old"])


def test_irreversible_release_is_announced_and_can_be_rolled_back_with_fake(
    books: Books,
) -> None:
    """The first command warns before the old release starts, and the second refuses."""
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("book", "total", IntegerField(default=1)))
    books.add(
        migrations.RunSQL("UPDATE shop_book SET title = 'b'"), stage=Stage.PRE_DEPLOY
    )
    migrate("--pre-deploy")
    migrate()

    [warning] = find_warnings(migrate("--pre-deploy", "--rollback-to", old_release()))
    assert "shop.0003_step" in warning
    execute("INSERT INTO shop_book (title) VALUES ('old')")
    with refused_with("irreversible-release"):
        migrate("--rollback-to", old_release())

    migrate("--rollback-to", old_release(), "--fake")

    assert (applied(), column("title")) == (["0001"], ["b", "old"])
