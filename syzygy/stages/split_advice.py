"""The advice on how to divide a migration into several files by hand."""

from collections.abc import Sequence
from typing import NamedTuple

from django.db.migrations import Migration
from django.db.migrations import operations as ops

from syzygy.analysis.description import describe, is_schema_only
from syzygy.constants import Stage

_CONSTRAINT_REMOVALS = ops.RemoveConstraint, ops.AlterUniqueTogether
_CONSTRAINT_ADDITIONS = ops.AddConstraint, ops.AlterUniqueTogether


class SuggestedFile(NamedTuple):
    """The positions of the operations that go into one file, and advice on it."""

    positions: Sequence[int]
    advice: str


def describe_files(migration: Migration, files: Sequence[SuggestedFile]) -> str:
    """Return the advice to split a migration, with the operations of each file."""
    lines = ["Split the migration into these files, each depending on the one before:"]
    for number, file in enumerate(files, start=1):
        lines.append(f"  File {number}, {file.advice}:")
        for position in file.positions:
            description = migration.operations[position].describe()
            lines.append(f"    operation {position + 1}: {description}")
    return "\n".join(lines)


def separate(
    migration: Migration,
    positions: Sequence[int],
    stage: Stage | None = None,
    *,
    each_alone: bool = False,
) -> list[SuggestedFile]:
    """Return files for some operations, so that none keeps another from online DDL.

    Even with ``each_alone``, a removed constraint stays with its replacement.
    """
    groups = [[position] for position in positions[:1]]
    for index, position in enumerate(positions[1:], start=1):
        group = groups[-1]
        needs_file = each_alone or _needs_new_file(migration, group, position)
        if needs_file and not _may_replace(migration, group, positions[index:]):
            groups.append([position])
        else:
            group.append(position)
    files = []
    for group in groups:
        attributes = [f"stage = Stage.{stage.name}"] if stage else []
        if not migration.atomic and runs_as_written(migration, group):
            attributes.append("atomic = False")
        advice = " and ".join(attributes) or "atomic = True"
        files.append(SuggestedFile(group, f"with {advice}"))
    return files


def _needs_new_file(migration: Migration, file: list[int], position: int) -> bool:
    if runs_as_written(migration, [*file, position]):
        return True
    # A foreign key can't be built online before its target exists.
    *earlier, operation = [migration.operations[each] for each in [*file, position]]
    if isinstance(operation, ops.AddField) and operation.field.is_relation:
        return any(isinstance(each, ops.CreateModel) for each in earlier)
    return False


def _may_replace(migration: Migration, file: list[int], later: Sequence[int]) -> bool:
    """Return whether later operations may replace a constraint that a file removes."""
    removing, adding = set(), set()
    for position, each in enumerate(describe(migration.operations, "")):
        if position in file and isinstance(each.operation, _CONSTRAINT_REMOVALS):
            removing.add(each.model)
        elif position in later and isinstance(each.operation, _CONSTRAINT_ADDITIONS):
            adding.add(each.model)
    return bool(removing & adding)


def runs_as_written(migration: Migration, positions: Sequence[int]) -> bool:
    """Return whether some operations run Python code or SQL, or need atomic = False."""
    alone = Migration(migration.name, migration.app_label)
    alone.operations = [migration.operations[position] for position in positions]
    names = [type(operation).__name__ for operation in alone.operations]
    is_concurrent = any(name.endswith("Concurrently") for name in names)
    return is_concurrent or not is_schema_only(alone)
