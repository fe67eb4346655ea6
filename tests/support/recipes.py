"""Deploy the recipes of ``docs/data-migrations.rst`` while two releases write.

During a rollout, the old and the new release take turns. There is one product for each
sequence of their writes, and a ledger has the value that each product should have.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from textwrap import indent
from typing import Any

from django.db import IntegrityError, router, transaction
from django.db.migrations.loader import MigrationLoader
from django.db.models import Model

from syzygy.database.journal.releases import get_fingerprint
from tests.support import ROOT
from tests.support.books import Books, migrate
from tests.support.example_shop import find_blocks
from tests.support.sampling import Examples
from tests.support.sources import check_migrations

PAGE = (ROOT / "docs" / "data-migrations.rst").read_text()
[IMPORTS] = [code for _, _, code in find_blocks(PAGE) if "import Stage" in code]
MIGRATION = (
    IMPORTS
    + """\
from django.db.models import (
    SET_NULL, BigAutoField, CharField, ForeignKey, ManyToManyField,
)
class Migration(migrations.Migration):
    dependencies = {dependencies}
{body}
"""
)
INITIAL = """
operations = [
    CreateModel("Tag", [("id", IntegerField(primary_key=True))]),
    CreateModel("Product", [
        ("id", BigAutoField(primary_key=True)),
        ("name", CharField(max_length=100)),
        ("price", IntegerField(null=True)),
        ("status", CharField(max_length=20, null=True)),
        ("tag", ForeignKey("shop.Tag", CASCADE, null=True, related_name="+")),
        ("obsolete", IntegerField(default=0)),
    ]),
    RunSQL([f"INSERT INTO shop_tag VALUES ({number})" for number in range(20)], ""),
]
"""
# Other pull requests of the first rollout, which precede and follow the recipe.
EARLIER_REQUEST = 'operations = [RemoveField("product", "obsolete")]'
LATER_REQUEST = 'operations = [AddField("tag", "weight", IntegerField(default=0))]'


class Write(Enum):
    """What a release does to a product in its turn."""

    NOTHING = auto()
    SAVE_UNCHANGED = auto()
    VALUE = auto()
    ZERO = auto()
    NULL = auto()
    DELETE = auto()


@dataclass(frozen=True)
class ReleaseCode:
    """The code of a release."""

    # The class bodies of its new migrations, and the methods of its Product.
    files: Sequence[str] = ()
    methods: str = ""
    # How its views get the "value" of a "row", and set and save it. Without "read", the
    # release doesn't know the value.
    read: str = "row.price"
    write: str = "assign(row, 'price', value)"

    def edited(self, old: str, new: str) -> ReleaseCode:
        """Return the release with a replacement in its migrations."""
        assert old in "".join(self.files)
        return replace(self, files=[file.replace(old, new) for file in self.files])


@dataclass(frozen=True)
class Recipe:
    """Successive releases, of which the first is deployed."""

    releases: Sequence[ReleaseCode]
    # How to get the final value of a "row", if not as the last release does.
    result: str = ""
    values: Sequence[Write] = (Write.VALUE, Write.ZERO, Write.NULL)
    # The value for the key of a row that no release has given one.
    initial: Callable[[int], int] | None = None
    has_writes_during_rollout: bool = True
    has_new_foreign_key: bool = False


def read_release(heading: str, block: int = 0, **views: str) -> ReleaseCode:
    """Return the release that a code block below a heading of the page shows."""
    _, _, code = list(find_blocks(PAGE[PAGE.index(f"\n{heading}\n") :]))[block]
    migrations, _, methods = code.partition("# Product\n")
    return ReleaseCode(migrations.split("# Migration\n")[1:], methods, **views)


def make_sequences(
    length: int, values: Sequence[Write], *, exists: bool = False
) -> Iterator[tuple[Write, ...]]:
    """Yield all that can happen to a row in so many turns. A value inserts the row."""
    if not length:
        yield ()
        return
    writes = [Write.NOTHING, *values]
    if exists:
        writes.append(Write.SAVE_UNCHANGED)
        yield (Write.DELETE, *[Write.NOTHING] * (length - 1))
    for write in writes:
        for rest in make_sequences(
            length - 1, values, exists=exists or write in values
        ):
            yield (write, *rest)


def assign(row: Any, name: str, value: object) -> None:
    """Save a value. Some updates name the field, as ``update_or_create()`` does."""
    setattr(row, name, value)
    row.save(update_fields=[name] if value and not row._state.adding else None)


class RecipeClient:
    """A running release, with the fields of the migrations that are written so far."""

    def __init__(self, release: ReleaseCode, alias: str = "default") -> None:
        self.release = release
        self.alias = alias
        self.names: dict[str, Any] = {
            "assign": assign,
            "router": router,
            "transaction": transaction,
        }
        exec(f"class Methods:\n{indent(release.methods or 'pass', '    ')}", self.names)
        exec(f"def write(row, value): {release.write}", self.names)
        state = MigrationLoader(None).project_state()
        state.models["shop", "product"].bases = (self.names["Methods"], Model)
        self.names.update({model.__name__: model for model in state.apps.get_models()})
        self.model = self.names["Product"]
        self.write = self.names["write"]

    def make(self, key: int) -> Any:
        """Return an unsaved product, which belongs to the client's database."""
        row = self.model(pk=key)
        row._state.db = self.alias
        return row

    def load(self, first_key: int = 0) -> dict[int, Any]:
        related = [
            name for name in ("offer", "stock", "tags") if name in self.release.read
        ]
        rows = self.model.objects.using(self.alias).filter(name="", pk__gte=first_key)
        rows = rows.prefetch_related(*related)
        return {row.pk: row for row in rows.iterator(chunk_size=500)}

    def read(self, expression: str) -> dict[int, object]:
        read = eval(f"lambda row: {expression}")
        return {key: read(row) for key, row in self.load().items()}


class RecipeDeployment:
    """Runs the commands of a recipe's rollouts, and the writes in between."""

    def __init__(
        self,
        books: Books,
        recipe: Recipe,
        turns: int,
        examples: Examples | None = None,
        alias: str = "default",
    ) -> None:
        self.alias = alias
        self.project = books.project
        self.recipe = recipe
        self.turns = turns
        self.examples = examples or Examples()
        self.names: list[str] = []
        self.ledger: dict[int, object] = {}
        self.latest_keys = range(100)  # On PostgreSQL, a seed gets one of these.
        self.wrong_rows: list[str] = []
        self.write_files([INITIAL])
        migrate("--database", alias)
        self.old = self.new = RecipeClient(recipe.releases[0], alias)
        self.old_name = ""  # The fingerprint of the old release, once there are two.

    def write_files(self, bodies: Sequence[str]) -> None:
        for body in bodies:
            dependencies = [("shop", name) for name in self.names[-1:]]
            self.names.append(f"{len(self.names) + 1:04}_step")
            text = MIGRATION.format(
                dependencies=dependencies, body=indent(body, "    ")
            )
            self.project.write("shop", self.names[-1], text)

    def develop(self, release: ReleaseCode) -> None:
        """Write the next release, about which the checks have nothing to say."""
        self.old_name = get_fingerprint(("shop", name) for name in self.names)
        files = release.files
        if len(self.names) == 1:
            files = [EARLIER_REQUEST, *files, LATER_REQUEST]
        self.write_files(files)
        self.old, self.new = self.new, RecipeClient(release, self.alias)
        report = check_migrations()
        assert "0 errors, 0 warnings" in report, report

    def check_out(self, bodies: Sequence[str]) -> None:
        """Keep only the first migration, and write these after it."""
        while len(self.names) > 1:
            name = self.names.pop()
            self.project.path("shop", name).unlink()
            self.project.forget("shop", name)
        self.write_files(bodies)

    def begin_rollout(self) -> None:
        self.take_turns(self.old, self.new, "--pre-deploy")

    def roll_out(self) -> None:
        self.begin_rollout()
        self.finish(self.new)

    def begin_rollback(self) -> None:
        self.take_turns(
            self.new, self.old, "--pre-deploy", "--rollback-to", self.old_name
        )

    def end_rollback(self) -> None:
        self.finish(self.old, "--rollback-to", self.old_name)
        if self.recipe.initial:  # The values were dropped with their field.
            self.ledger = {key: self.recipe.initial(key) for key in self.ledger}

    def take_turns(
        self, leaving: RecipeClient, arriving: RecipeClient, *options: str
    ) -> None:
        """Let one release write before a command, and both in turns after it."""
        turns = self.turns if self.recipe.has_writes_during_rollout else 0
        sequences = list(make_sequences(1 + turns, self.recipe.values))
        sequences = self.examples.choose(sequences, count=10)
        start = self.latest_keys.stop + 1  # A seed may have taken the next key.
        keys = self.latest_keys = range(start, start + len(sequences))
        writes = [
            dict(zip(keys, each, strict=True)) for each in zip(*sequences, strict=True)
        ]
        self.take_turn(leaving, writes[0], value=10)
        migrate("--database", self.alias, *options)
        for turn in range(1, 1 + turns):
            # The last turn is always that of the release that is leaving.
            client = arriving if (turns - turn) % 2 else leaving
            self.take_turn(client, writes[turn], value=10 + turn)

    def take_turn(
        self, client: RecipeClient, writes: dict[int, Write], value: int
    ) -> None:
        values = {Write.VALUE: value, Write.ZERO: 0, Write.NULL: None}
        rows = client.load(min(writes))
        with transaction.atomic(self.alias):
            for key, write in writes.items():
                if write is Write.SAVE_UNCHANGED:
                    rows[key].save()
                elif write in values:
                    client.write(rows.get(key) or client.make(key), values[write])
                    if client.release.read or not self.recipe.initial:
                        self.ledger[key] = values[write]
                    else:
                        self.ledger.setdefault(key, self.recipe.initial(key))
        for key, write in writes.items():
            if write is Write.DELETE:
                self.delete(client, rows[key])

    def delete(self, client: RecipeClient, row: Any) -> None:
        key = row.pk
        try:
            row.delete()
        except IntegrityError:
            assert self.recipe.has_new_foreign_key
            assert client.release is self.recipe.releases[0]
        else:
            del self.ledger[key]

    def finish(self, client: RecipeClient, *options: str) -> None:
        """Run ``migrate`` between the loading and the saving of the latest rows."""
        rows = client.load(self.latest_keys.start)
        migrate("--database", self.alias, "--wait", "0", *options)
        self.compare(client)
        # This is rolled back, so that it repairs no row for the next rollout.
        with transaction.atomic(self.alias):
            for row in rows.values():
                row.save()
            # One row changes, and a client with an older copy then saves another field.
            key = max(rows)
            value = self.ledger[key]
            write = self.recipe.values[0]
            self.take_turn(client, {key: write}, value=19)
            rows[key].save(update_fields=["name"])
            self.compare(client)
            self.ledger[key] = value
            transaction.set_rollback(True, self.alias)

    def compare(self, client: RecipeClient) -> None:
        expression = client.release.read
        if client.release is self.recipe.releases[-1]:
            expression = self.recipe.result or expression
        if not expression:
            return
        found = client.read(expression)
        assert found.keys() == self.ledger.keys()
        for key, value in self.ledger.items():
            if found[key] != value:
                self.wrong_rows.append(f"{key} has {found[key]}, not {value}")
