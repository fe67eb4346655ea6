"""Deploy the recipes in ``docs/data-migrations.rst`` while both releases are writing.

During a rollout, the old and new releases take turns writing. Each possible sequence of
writes gets its own product, and a ledger tracks the value each product should have.
"""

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
from tests.support.books import Books
from tests.support.commands import migrate, run
from tests.support.example_shop import find_blocks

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
# Unrelated pull requests that go before and after the recipe in the first deployment.
EARLIER_REQUEST = 'operations = [RemoveField("product", "obsolete")]'
LATER_REQUEST = 'operations = [AddField("tag", "weight", IntegerField(default=0))]'


class Write(Enum):
    """What a release does to a product during its turn."""

    NOTHING = auto()
    SAVE_UNCHANGED = auto()
    VALUE = auto()
    ZERO = auto()
    NULL = auto()
    DELETE = auto()


@dataclass(frozen=True)
class ReleaseCode:
    """A release's migrations and application code."""

    # The class bodies of the release's new migrations, and its Product methods.
    files: Sequence[str] = ()
    methods: str = ""
    # The code that the release's views use to get the value from "row", and to set and
    # save "value". If "read" is empty, the release doesn't know about the value.
    read: str = "row.price"
    write: str = "assign(row, 'price', value)"

    def edited(self, old: str, new: str) -> ReleaseCode:
        """Return a copy with ``old`` replaced by ``new`` in the migrations."""
        assert old in "".join(self.files)
        return replace(self, files=[file.replace(old, new) for file in self.files])


@dataclass(frozen=True)
class Recipe:
    """A series of releases, the first of which is already deployed."""

    releases: Sequence[ReleaseCode]
    # An expression for the final value of "row". Defaults to the last release's "read".
    result: str = ""
    values: Sequence[Write] = (Write.VALUE, Write.ZERO, Write.NULL)
    # Given a row's primary key, return the value it has until a release sets one.
    initial: Callable[[int], int] | None = None
    has_writes_during_rollout: bool = True
    has_new_foreign_key: bool = False


def read_release(heading: str, block: int = 0, **views: str) -> ReleaseCode:
    """Return the release shown in a code block under ``heading`` in the recipes."""
    _, _, code = list(find_blocks(PAGE[PAGE.index(f"\n{heading}\n") :]))[block]
    migrations, _, methods = code.partition("# Product\n")
    return ReleaseCode(migrations.split("# Migration\n")[1:], methods, **views)


def make_sequences(
    length: int, values: Sequence[Write], *, exists: bool = False
) -> Iterator[tuple[Write, ...]]:
    """Yield every possible sequence of writes to a row over ``length`` turns.

    If the row doesn't exist yet, the first write of a value inserts it.
    """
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
    """Set a field and save the row.

    Some updates pass ``update_fields``, as ``update_or_create()`` does.
    """
    setattr(row, name, value)
    row.save(update_fields=[name] if value and not row._state.adding else None)


class RecipeClient:
    """A running release, whose models match the migrations written so far."""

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
        """Return an unsaved product that's bound to the client's database."""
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
    """Run the commands that deploy a recipe, and the releases' writes in between."""

    def __init__(
        self,
        books: Books,
        recipe: Recipe,
        turns: int,
        alias: str = "default",
    ) -> None:
        self.alias = alias
        self.project = books.project
        self.recipe = recipe
        self.turns = turns
        self.names: list[str] = []
        self.ledger: dict[int, object] = {}
        self.latest_keys = range(100)  # On PostgreSQL, a seeded row gets one of these.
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
        """Write the next release and assert that it has no errors or warnings."""
        self.old_name = get_fingerprint(("shop", name) for name in self.names)
        files = release.files
        if len(self.names) == 1:
            files = [EARLIER_REQUEST, *files, LATER_REQUEST]
        self.write_files(files)
        self.old, self.new = self.new, RecipeClient(release, self.alias)
        report = run("check_migrations")
        assert "no errors or warnings" in report, report

    def check_out(self, bodies: Sequence[str]) -> None:
        """Replace every migration after the first with ``bodies``."""
        while len(self.names) > 1:
            name = self.names.pop()
            self.project.path("shop", name).unlink()
            self.project.forget("shop", name)
        self.write_files(bodies)

    def begin_rollout(self, *options: str) -> None:
        self.take_turns(self.old, self.new, "--pre-deploy", *options)

    def roll_out(self, *options: str) -> None:
        self.begin_rollout(*options)
        self.finish(self.new)

    def begin_rollback(self) -> None:
        self.take_turns(
            self.new, self.old, "--pre-deploy", "--rollback-to", self.old_name
        )

    def end_rollback(self) -> None:
        self.finish(self.old, "--rollback-to", self.old_name)
        if self.recipe.initial:  # Dropping the field discarded its values.
            self.ledger = {key: self.recipe.initial(key) for key in self.ledger}

    def take_turns(
        self, leaving: RecipeClient, arriving: RecipeClient, *options: str
    ) -> None:
        """Let ``leaving`` write, run ``migrate``, then let both releases take turns."""
        turns = self.turns if self.recipe.has_writes_during_rollout else 0
        sequences = list(make_sequences(1 + turns, self.recipe.values))
        start = self.latest_keys.stop + 1  # A seeded row may have taken the next key.
        keys = self.latest_keys = range(start, start + len(sequences))
        writes = [
            dict(zip(keys, each, strict=True)) for each in zip(*sequences, strict=True)
        ]
        self.take_turn(leaving, writes[0], value=10)
        migrate("--database", self.alias, *options)
        for turn in range(1, 1 + turns):
            # The outgoing release always gets the last turn.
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
        """Load the latest rows, run ``migrate``, then save them and check values."""
        rows = client.load(self.latest_keys.start)
        migrate("--database", self.alias, "--wait", "0", *options)
        self.compare(client)
        # Roll these writes back so that they can't repair rows before the next rollout.
        with transaction.atomic(self.alias):
            for row in rows.values():
                row.save()
            # Change one row, then save a different field from a stale copy of it.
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
