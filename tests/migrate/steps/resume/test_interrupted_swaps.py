"""On MySQL, no command succeeds without a constraint that half a migration dropped."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from django.db import IntegrityError, connection, migrations
from django.db.models import IntegerField, UniqueConstraint

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import migrate, read_status, roll_out, run
from tests.support.diagnostics import refused_with
from tests.support.interference import after_each_statement, before
from tests.support.marks import only_mysql
from tests.support.offered_commands import find_offered, run_pasted
from tests.support.rollbacks import old_release, without
from tests.support.schema import schema
from tests.support.sql import execute

pytestmark = only_mysql

ONE_TITLE = UniqueConstraint(fields=["title"], name="one_title")
ONE_EDITION = UniqueConstraint(fields=["title", "edition"], name="one_edition")
REMOVE_OLD = migrations.RemoveConstraint("book", "one_title")
ADD_EDITION = migrations.AddField("book", "edition", IntegerField(db_default=1))
ADD_NEW = migrations.AddConstraint("book", ONE_EDITION)
ADD_PAGES = migrations.AddField("book", "pages", IntegerField(null=True))
SWAP_BY_SQL = migrations.RunSQL(
    "ALTER TABLE shop_book DROP INDEX one_title, "
    "ADD CONSTRAINT one_edition UNIQUE (title, edition)",
    "",
    state_operations=[REMOVE_OLD, ADD_NEW],
)


@contextmanager
def killed_before(statement: str) -> Iterator[None]:
    with before(statement, sys.exit), pytest.raises(SystemExit):
        yield
    connection.close()


@pytest.mark.parametrize(
    "swap",
    [[REMOVE_OLD, ADD_EDITION, ADD_NEW], [ADD_EDITION, SWAP_BY_SQL]],
    ids=["operations", "sql"],
)
def test_rollback_fails_until_the_swap_is_reversed_by_hand(
    books: Books, swap: list[Any]
) -> None:
    books.deploy("'Emma'", options={"constraints": [ONE_TITLE]})
    books.add(*swap, ADD_PAGES, stage=Stage.PRE_DEPLOY)
    with killed_before("ALTER TABLE .shop_book. ADD COLUMN .pages"):
        migrate("--pre-deploy")
    old = old_release()
    migrate("--pre-deploy", "--rollback-to", old)

    with refused_with("schema-not-restored") as error:
        migrate("--rollback-to", old)

    assert "--rollback-to" in read_status()["next"]
    [command] = find_offered(str(error.value))
    execute(
        "ALTER TABLE shop_book DROP INDEX one_edition, DROP COLUMN edition, "
        "ADD CONSTRAINT one_title UNIQUE (title)"
    )
    run_pasted(command)

    assert schema() == schema("other")
    assert "--rollback-to" not in read_status()["next"]


def test_rollback_of_one_app_fails_without_the_old_constraint(books: Books) -> None:
    books.deploy("'Emma'", options={"constraints": [ONE_TITLE]})
    books.add(REMOVE_OLD, ADD_EDITION, ADD_NEW, ADD_PAGES)
    with killed_before("ALTER TABLE .shop_book. ADD COLUMN .pages"):
        migrate("--pre-deploy")

    output = run("migrate", "shop", "0001", status=1)

    assert "Finished: Remove constraint one_title" in output
    assert "migrate shop 0001 --resume-at shop.0002_step:1" in find_offered(output)


def test_rollback_before_the_swap_succeeds_and_says_that_the_index_is_there(
    books: Books,
) -> None:
    books.deploy("'Emma'", options={"constraints": [ONE_TITLE]})
    books.add(REMOVE_OLD, ADD_EDITION, ADD_NEW)
    with killed_before("ALTER TABLE .shop_book. DROP INDEX"):
        migrate("--pre-deploy")

    output = migrate("--rollback-to", old_release())

    assert "Started, but hasn't dropped its index: Remove constraint" in output
    assert "Finished: Add field edition" in output
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title, edition) VALUES ('Emma', 2)")


@pytest.fixture
def old(books: Books) -> str:
    """Kill a rollback that has swapped the constraints back, and return its target."""
    books.deploy("'Emma'", options={"constraints": [ONE_TITLE]})
    books.add(ADD_EDITION, REMOVE_OLD, ADD_NEW)
    roll_out()
    release = old_release()
    migrate("--pre-deploy", "--rollback-to", release)
    with (
        after_each_statement("ALTER TABLE .shop_book. DROP INDEX", sys.exit),
        pytest.raises(SystemExit),
    ):
        migrate("--rollback-to", release)
    connection.close()
    return release


@pytest.mark.parametrize("arguments", [[], ["shop", "0002"]])
def test_new_release_is_refused_until_the_rollback_is_repeated(
    old: str, arguments: list[str]
) -> None:
    with refused_with("abandoned-drop"):
        migrate("--pre-deploy", *arguments)

    migrate("--rollback-to", old)
    roll_out()

    execute("INSERT INTO shop_book (title, edition) VALUES ('Emma', 2)")


def test_old_release_can_start_and_the_rollback_can_start_over(
    books: Books, old: str
) -> None:
    with without(books, "shop.0002_step"):
        migrate("--pre-deploy")

    migrate("--pre-deploy", "--rollback-to", old)
    migrate("--rollback-to", old)

    assert schema() == schema("other")
