"""On MySQL, typical migrations are killed before and after each of their statements.

The next command finishes by itself, or asks, and is then told the truth. Either way,
the schema and the rows are those of an undisturbed run. With ``-rP``, pytest shows the
counts.
"""

from __future__ import annotations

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

KEY = ("id", BigAutoField(primary_key=True))
INITIAL = [
    migrations.CreateModel("Shelf", [KEY, ("name", char())]),
    migrations.CreateModel(
        "Book",
        [
            KEY,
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
PLAIN: list[list[str]] = [[]]
BOTH_STAGES = [["--pre-deploy"], []]
ADD_M = migrations.AddField("Book", "m", IntegerField(null=True))
REMOVE_N = migrations.RemoveField("Book", "n")
CONVERT = ConvertFields("Book", {"m": F("n") * 100}, {"n": F("m") / 100})
MULTIPLY = "UPDATE shop_book SET n = n * 10"


def multiply(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Book").objects.update(n=F("n") * 10)


@dataclass(frozen=True)
class KillScenario:
    operations: list[Any]
    commands: list[list[str]]
    # Whether it has code of the project, so that some kills end in a refusal.
    may_ask: bool = False


SCENARIOS = {
    "new model": KillScenario(
        [
            migrations.CreateModel(
                "Tag",
                [KEY, ("name", char(unique=True)), ("shelf", refer("shop.Shelf"))],
                {"indexes": [Index(fields=["shelf", "name"], name="by_shelf")]},
            ),
            migrations.AddField("Book", "tags", ManyToManyField("shop.Tag")),
        ],
        PLAIN,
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
        PLAIN,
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
        PLAIN,
    ),
    "removals": KillScenario(
        [
            migrations.RemoveField("Book", "shelf"),
            REMOVE_N,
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
    "backfill": KillScenario([ADD_M, Backfill("Book", "m", F("n")), REMOVE_N], PLAIN),
    "conversion": KillScenario([ADD_M, CONVERT, REMOVE_N], BOTH_STAGES),
    "plain conversion": KillScenario(
        [ADD_M, CONVERT, REMOVE_N], [[], ["shop", "0001"]]
    ),
    "data migration": KillScenario([migrations.RunPython(multiply)], PLAIN),
    "python": KillScenario(
        [
            ADD_M,
            migrations.RunPython(multiply),
            migrations.AddField("Book", "a", char(default="x")),
        ],
        PLAIN,
        may_ask=True,
    ),
    "sql": KillScenario([migrations.RunSQL(MULTIPLY), ADD_M], PLAIN, may_ask=True),
}
# Those that have other steps or other algorithms on a large table.
ONLINE = ["new fields", "altered fields", "constraints"]


class Killer:
    """An execute wrapper. After the kill, no statement reaches the server."""

    def __init__(self, moment: int) -> None:
        self.moments_left = moment
        self.sent: list[str] = []

    def __call__(self, run: Any, sql: str, *arguments: Any) -> Any:
        is_change = sql.startswith(TABLES + ROWS)
        self.pass_moments(1 if is_change else 0)
        result = run(sql, *arguments)
        self.sent.append(sql)
        # After an update of the journal is before the next change.
        is_journal = re.match(r"[A-Z ]+ `syzygy_", sql)
        self.pass_moments(1 if is_change and not is_journal else 0)
        return result

    def pass_moments(self, count: int) -> None:
        self.moments_left -= count
        if self.moments_left < 0:
            raise Killed


def start_again() -> None:
    empty_database("default")
    migrate("shop", "0001")
    for statement in INSERTS:
        execute(statement)


def describe_database() -> list[object]:
    """Return the schema, the rows except for random values, and what is on record."""
    tables = connection.introspection.table_names()
    rows = [query(f"SELECT * FROM {table}") for table in tables if "shop_" in table]
    entries = query("SELECT kind FROM syzygy_temporary_change ORDER BY kind")
    return [snapshot(), re.sub(r"'[0-9a-f-]{32,36}'", "token", repr(rows)), entries]


def run_with_killer(commands: list[list[str]], killer: Killer) -> str | None:
    """Run commands, and repeat the one that is killed. Return how that has ended."""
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
    if place == "1" and MULTIPLY in killer.sent:
        place = "2"
    migrate(*arguments, *refusal.resume_at(place))
    return "asked"


@pytest.mark.parametrize(
    ("name", "size"),
    [(name, "small") for name in SCENARIOS] + [(name, "large") for name in ONLINE],
)
def test_killed_migration_ends_as_an_undisturbed_one(
    books: Books, name: str, size: str
) -> None:
    scenario = SCENARIOS[name]
    books.add(*INITIAL)
    books.add(*scenario.operations, atomic=name != "backfill")
    if size == "large":
        books.count_as_large()
    start_again()
    for arguments in scenario.commands:
        migrate(*arguments)
    expected = describe_database()

    outcomes: Counter[str] = Counter()
    while True:
        start_again()
        killer = Killer(moment=outcomes.total())
        outcome = run_with_killer(scenario.commands, killer)
        assert describe_database() == expected, killer.sent[-1]
        if outcome is None:
            break
        outcomes[outcome] += 1
    summary = f"{name}: {outcomes['finished']} finished, {outcomes['asked']} asked"
    print(summary)  # noqa: T201
    assert outcomes["finished"]
    assert bool(outcomes["asked"]) == scenario.may_ask
