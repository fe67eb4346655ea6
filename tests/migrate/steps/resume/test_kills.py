"""Kill typical migrations on MySQL before and after each of their statements.

The next command either finishes the migration or asks for ``--resume-at``, and is given
the right place. Either way, the schema and rows must match an uninterrupted run. Pass
``-rP`` to pytest to see how often each of these happened.
"""

import re
import uuid
from collections import Counter
from dataclasses import dataclass
from typing import Any

import pytest
from django.core.management import CommandError
from django.db import connection, migrations
from django.db.models import (
    BigAutoField,
    CheckConstraint,
    F,
    Index,
    IntegerField,
    ManyToManyField,
    PositiveIntegerField,
    Q,
    UniqueConstraint,
    UUIDField,
)

from syzygy.operations import Backfill, ConvertFields
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.databases import empty_database
from tests.support.fields import char, refer
from tests.support.interference import Killed
from tests.support.kills import ROWS, TABLES
from tests.support.marks import only_mysql
from tests.support.resuming import ResumeRefusal
from tests.support.schema import snapshot
from tests.support.sql import execute, query

pytestmark = only_mysql

ID_FIELD = ("id", BigAutoField(primary_key=True))
CREATE_SHELF_AND_BOOK = [
    migrations.CreateModel("Shelf", [ID_FIELD, ("name", char())]),
    migrations.CreateModel(
        "Book",
        [
            ID_FIELD,
            ("title", char()),
            ("n", IntegerField(null=True)),
            ("shelf", refer("shop.Shelf")),
        ],
    ),
]
INSERTS = [
    "INSERT INTO shop_shelf (name) VALUES ('top')",
    "INSERT INTO shop_book (title, n, shelf_id) VALUES ('a', 1, 1), ('b', NULL, 1)",
]
PLAIN_MIGRATE: list[list[str]] = [[]]
BOTH_STAGES = [["--pre-deploy"], []]
MULTIPLY_SQL = "UPDATE shop_book SET n = n * 10"


def multiply(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Book").objects.update(n=F("n") * 10)


@dataclass(frozen=True)
class KillScenario:
    """A migration's operations, and the arguments of each ``migrate`` to run."""

    operations: list[Any]
    commands: list[list[str]]
    # Whether it has custom code, so that some kills make the next command ask.
    may_ask: bool = False


SCENARIOS = {
    "new model": KillScenario(
        [
            migrations.CreateModel(
                "Tag",
                [ID_FIELD, ("name", char(unique=True)), ("shelf", refer("shop.Shelf"))],
                {"indexes": [Index(fields=["shelf", "name"], name="by_shelf")]},
            ),
            migrations.AddField("Book", "tags", ManyToManyField("shop.Tag")),
        ],
        PLAIN_MIGRATE,
    ),
    "new fields": KillScenario(
        [
            migrations.AddField("Book", "stock", PositiveIntegerField(default=3)),
            migrations.AddField("Book", "sequel", refer("shop.Book", null=True)),
            migrations.AddField(
                "Book", "token", UUIDField(default=uuid.uuid4, unique=True)
            ),
        ],
        BOTH_STAGES,
    ),
    "altered fields": KillScenario(
        [
            migrations.AlterField("Book", "shelf", refer("shop.Shelf", null=True)),
            migrations.AlterField("Book", "n", IntegerField(default=7)),
            migrations.AlterField("Book", "title", char(90, db_index=True)),
        ],
        PLAIN_MIGRATE,
    ),
    "constraints": KillScenario(
        [
            migrations.AddConstraint(
                "Book", CheckConstraint(condition=Q(n__gt=0), name="c")
            ),
            migrations.AddConstraint("Book", UniqueConstraint(fields=["n"], name="u")),
            migrations.AlterUniqueTogether("Book", {("shelf", "title")}),
            migrations.AlterUniqueTogether("Book", set()),
            migrations.RemoveConstraint("Book", "c"),
        ],
        PLAIN_MIGRATE,
    ),
    "removals": KillScenario(
        [
            migrations.RemoveField("Book", "shelf"),
            migrations.RemoveField("Book", "n"),
            migrations.DeleteModel("Shelf"),
        ],
        BOTH_STAGES,
    ),
    "renames": KillScenario(
        [
            migrations.RenameField("Book", "shelf", "place"),
            migrations.RenameModel("Shelf", "Place"),
            migrations.RenameField("Book", "title", "name"),
        ],
        [[], ["shop", "0001"]],
    ),
    "backfill": KillScenario(
        [
            migrations.AddField("Book", "m", IntegerField(null=True)),
            Backfill("Book", "m", F("n")),
            migrations.RemoveField("Book", "n"),
        ],
        PLAIN_MIGRATE,
    ),
    "conversion": KillScenario(
        [
            migrations.AddField("Book", "m", IntegerField(null=True)),
            ConvertFields("Book", {"m": F("n") * 100}, {"n": F("m") / 100}),
            migrations.RemoveField("Book", "n"),
        ],
        BOTH_STAGES,
    ),
    "plain conversion": KillScenario(
        [
            migrations.AddField("Book", "m", IntegerField(null=True)),
            ConvertFields("Book", {"m": F("n") * 100}, {"n": F("m") / 100}),
            migrations.RemoveField("Book", "n"),
        ],
        [[], ["shop", "0001"]],
    ),
    "data migration": KillScenario([migrations.RunPython(multiply)], PLAIN_MIGRATE),
    "python": KillScenario(
        [
            migrations.AddField("Book", "m", IntegerField(null=True)),
            migrations.RunPython(multiply),
            migrations.AddField("Book", "a", char(default="x")),
        ],
        PLAIN_MIGRATE,
        may_ask=True,
    ),
    "sql": KillScenario(
        [
            migrations.RunSQL(MULTIPLY_SQL),
            migrations.AddField("Book", "m", IntegerField(null=True)),
        ],
        PLAIN_MIGRATE,
        may_ask=True,
    ),
}
# The scenarios that use different steps or algorithms on a large table.
LARGE_TABLE_SCENARIOS = ["new fields", "altered fields", "constraints"]


class Killer:
    """An execute wrapper that simulates a kill just before or after the Nth change.

    No statements reach the server after that.
    """

    def __init__(self, moment: int) -> None:
        self.moments_left = moment
        self.sent: list[str] = []

    def __call__(self, run: Any, sql: str, *arguments: Any) -> Any:
        is_change = sql.startswith(TABLES + ROWS)
        self.pass_moments(1 if is_change else 0)
        result = run(sql, *arguments)
        self.sent.append(sql)
        # Dying after a journal update is the same as dying before the next change.
        is_journal = re.match(r"[A-Z ]+ `syzygy_", sql)
        self.pass_moments(1 if is_change and not is_journal else 0)
        return result

    def pass_moments(self, count: int) -> None:
        self.moments_left -= count
        if self.moments_left < 0:
            raise Killed


def reset_to_first_migration_with_rows() -> None:
    empty_database("default")
    migrate("shop", "0001")
    for statement in INSERTS:
        execute(statement)


def describe_database() -> list[object]:
    """Return the schema, the rows (without random values) and the journal's entries."""
    tables = connection.introspection.table_names()
    rows = [query(f"SELECT * FROM {table}") for table in tables if "shop_" in table]
    entries = query("SELECT kind FROM syzygy_temporary_change ORDER BY kind")
    return [snapshot(), re.sub(r"'[0-9a-f-]{32,36}'", "token", repr(rows)), entries]


def run_and_recover_from_kill(commands: list[list[str]], killer: Killer) -> str | None:
    """Run the commands, repeating the one that's killed.

    Return "finished" if it resumed by itself, "asked" if it needed ``--resume-at``, or
    ``None`` if nothing was killed.
    """
    outcome = None
    for arguments in commands:
        if outcome:
            migrate(*arguments)
            continue
        try:
            with connection.execute_wrapper(killer):
                migrate(*arguments)
        except Killed:
            connection.close()
            outcome = finish(arguments, killer)
    return outcome


def finish(arguments: list[str], killer: Killer) -> str:
    try:
        migrate(*arguments)
    except CommandError as error:
        refusal = ResumeRefusal(str(error))
    else:
        return "finished"
    place = refusal.next_place
    if place == "1" and MULTIPLY_SQL in killer.sent:
        place = "2"
    migrate(*arguments, *refusal.resume_at(place))
    return "asked"


@pytest.mark.parametrize(
    ("name", "size"),
    [(name, "small") for name in SCENARIOS]
    + [
        pytest.param(name, "large", marks=pytest.mark.long_kill)
        for name in LARGE_TABLE_SCENARIOS
    ],
)
def test_killed_migration_has_the_same_result_as_an_uninterrupted_one(
    books: Books, name: str, size: str
) -> None:
    """Kill ``migrate`` at each possible moment in turn, and then run it again.

    Each scenario is a typical migration, such as new fields or a backfill. Only those
    with custom code may need ``--resume-at``.
    """
    scenario = SCENARIOS[name]
    books.add(*CREATE_SHELF_AND_BOOK)
    books.add(*scenario.operations, atomic=name != "backfill")
    if size == "large":
        books.count_as_large()

    reset_to_first_migration_with_rows()
    for arguments in scenario.commands:
        migrate(*arguments)
    expected = describe_database()

    outcomes: Counter[str] = Counter()
    while True:
        reset_to_first_migration_with_rows()
        killer = Killer(moment=outcomes.total())
        outcome = run_and_recover_from_kill(scenario.commands, killer)
        assert describe_database() == expected, killer.sent[-1]
        if outcome is None:  # The commands finished before that moment came.
            break
        outcomes[outcome] += 1

    summary = f"{name}: {outcomes['finished']} finished, {outcomes['asked']} asked"
    print(summary)  # noqa: T201
    assert outcomes["finished"]
    assert bool(outcomes["asked"]) == scenario.may_ask
