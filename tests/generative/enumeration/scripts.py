"""Source code for handwritten migration files and their operations."""

from collections.abc import Sequence
from dataclasses import dataclass

from tests.generative.enumeration.design import Design

MIGRATION = """\
import uuid

from django.db import migrations
from django.db.models import *
from django.db.models.functions import Cast

from syzygy import Stage
from syzygy.operations import Backfill, ConvertFields
{imports}


class Migration(migrations.Migration):
    dependencies = {dependencies}

    operations = [
        {operations},
    ]
    atomic = {is_atomic}
{attributes}"""


@dataclass(frozen=True)
class File:
    """A migration. It depends on the files before it."""

    operations: Sequence[str]
    name: str = "step"
    app: str = "shop"
    # Further lines of the Migration class, such as its stage.
    attributes: Sequence[str] = ()
    imports: str = ""

    def render(self, dependencies: list[tuple[str, str]]) -> str:
        """Return the source of the file."""
        operations = ",\n        ".join(self.operations)
        is_atomic = "CONCURRENTLY" not in operations and "Backfill" not in operations
        return MIGRATION.format(
            imports=self.imports,
            dependencies=dependencies,
            operations=operations,
            is_atomic=is_atomic,
            attributes="".join(f"    {line}\n" for line in self.attributes),
        )


Release = Sequence[File]


@dataclass(frozen=True)
class Script:
    """The first models, and the files of each release. The last one is under test."""

    design: Design
    releases: Sequence[Release]
    # The models of the last release. By default, they are what its files declare.
    last_design: Design | None = None

    @property
    def designs(self) -> list[Design]:
        """The first design, and the last one if the script has it."""
        return [self.design, self.last_design] if self.last_design else [self.design]


def write_operation(name: str, *arguments: str, source: str = "") -> str:
    """Return an operation of Django, whose last argument can be given as source."""
    sources = filter(None, [*map(repr, arguments), source])
    return f"migrations.{name}({', '.join(sources)})"


def write_field_operation(name: str, model: str, field: str) -> str:
    """Return an ``AddField`` or an ``AlterField`` for a line of models.py."""
    field_name, _, definition = field.partition(" = ")
    return write_operation(name, model, field_name, source=definition)


def separate(*, database: Sequence[str] = (), state: Sequence[str] = ()) -> str:
    """Return a ``SeparateDatabaseAndState``."""
    source = f"[{', '.join(database)}], [{', '.join(state)}]"
    return write_operation("SeparateDatabaseAndState", source=source)


def in_state(*operations: str) -> str:
    """Return an operation that changes only the state."""
    return separate(state=operations)


def run_sql(
    forwards: Sequence[str], backwards: Sequence[str] = (), state: Sequence[str] = ()
) -> str:
    """Return a ``RunSQL``. By default, its reverse does nothing."""
    source = f"{list(forwards)}, {list(backwards)}, [{', '.join(state)}]"
    return write_operation("RunSQL", source=source)
