"""Advice on splitting a migration into several files by hand."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.models import ForeignKey

from syzygy.analysis.column_types import has_check
from syzygy.analysis.fields import get_related_model, has_constraint, has_db_index
from syzygy.analysis.naming import name_operation
from syzygy.analysis.operation_info import (
    FieldOrModel,
    OperationInfo,
    analyze,
    is_schema_only,
)
from syzygy.constants import Stage
from syzygy.diagnostics import Paragraph

_CONSTRAINT_REMOVALS = ops.RemoveConstraint, ops.AlterUniqueTogether
_CONSTRAINT_ADDITIONS = ops.AddConstraint, ops.AlterUniqueTogether
_SLOW_OPERATIONS = (
    *_CONSTRAINT_ADDITIONS,
    ops.AddIndex,
    ops.AlterField,
    ops.AlterIndexTogether,
    ops.SeparateDatabaseAndState,
)


class SuggestedFile(NamedTuple):
    """One file in a suggested split: its operations' positions and how to set it up."""

    positions: Sequence[int]
    advice: str


def describe_files(migration: Migration, files: Sequence[SuggestedFile]) -> Paragraph:
    """Return advice on splitting a migration, listing the operations for each file."""
    lines = []
    for number, file in enumerate(files, start=1):
        lines.append(f"{number}. {file.advice}")
        for position in file.positions:
            name = name_operation(migration.operations[position])
            lines.append(f"     {name} (operation {position + 1})")
    return Paragraph(
        "Split the migration into these files, each depending on the previous one:",
        code="\n".join(lines),
    )


def separate(
    migration: Migration,
    positions: Sequence[int],
    stage: Stage | None = None,
    *,
    apart: Collection[str] = (),
) -> list[SuggestedFile]:
    """Group operations into files in a way that avoids holding a lock for long.

    Two operations go in separate files if running them together would cause a long
    lock. ``apart`` names additional operation classes that can't share a file with a
    slow operation, such as building an index. A constraint's removal and its
    replacement always stay in the same file.
    """
    groups = [[position] for position in positions[:1]]
    for index, position in enumerate(positions[1:], start=1):
        group = groups[-1]
        needs_file = _needs_new_file(migration, [*group, position], apart)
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
        files.append(SuggestedFile(group, advice))
    return files


def _needs_new_file(
    migration: Migration, file: list[int], apart: Collection[str]
) -> bool:
    """Return whether the last operation in ``file`` has to start a new file instead.

    ``file`` holds the operations' positions. Python, SQL, and concurrent operations
    can't share a file with anything. A slow operation, such as building an index, can't
    share one with the operation classes named in ``apart``. If it adds a foreign key,
    it also can't share one with the operation that creates the key's target.
    """
    if runs_as_written(migration, file):
        return True
    infos = analyze(migration.operations, migration.app_label)
    *earlier, last = [infos[position] for position in file]
    added = {info.added for info in infos}

    def is_slow(info: OperationInfo) -> bool:
        model = info.model
        is_in_use = model is None or FieldOrModel(model) not in added
        return is_in_use and _may_be_slow(info.operation)

    for other in earlier:
        if is_slow(other) and last.is_instance(*apart):
            return True
        if is_slow(last) and (other.is_instance(*apart) or creates_target(other, last)):
            return True
    return False


def _may_be_slow(operation: Operation) -> bool:
    """Return whether an operation may do slow work, such as building an index.

    This only covers work that could be done online, without blocking writes.
    """
    if isinstance(operation, ops.AddField):
        field = operation.field
        is_key = isinstance(field, ForeignKey)
        return is_key or field.unique or has_db_index(field) or has_check(field)
    return isinstance(operation, _SLOW_OPERATIONS)


def creates_target(earlier: OperationInfo, later: OperationInfo) -> bool:
    """Return whether ``earlier`` creates the target of a foreign key in ``later``."""
    operation = later.operation
    if not later.model or not isinstance(operation, ops.AddField | ops.AlterField):
        return False
    if not has_constraint(operation.field):
        return False
    target = get_related_model(operation.field, later.model)
    return earlier.added == FieldOrModel(target)


def _may_replace(migration: Migration, file: list[int], later: Sequence[int]) -> bool:
    """Return whether a constraint removed in ``file`` may be replaced in ``later``."""
    removing, adding = set(), set()
    for position, info in enumerate(analyze(migration.operations, "")):
        if position in file and isinstance(info.operation, _CONSTRAINT_REMOVALS):
            removing.add(info.model)
        elif position in later and isinstance(info.operation, _CONSTRAINT_ADDITIONS):
            adding.add(info.model)
    return bool(removing & adding)


def runs_as_written(migration: Migration, positions: Sequence[int]) -> bool:
    """Return whether any of these operations runs Python or SQL, or is concurrent.

    Concurrent operations, such as ``AddIndexConcurrently``, need ``atomic = False``.
    """
    alone = Migration(migration.name, migration.app_label)
    alone.operations = [migration.operations[position] for position in positions]
    names = [type(operation).__name__ for operation in alone.operations]
    is_concurrent = any(name.endswith("Concurrently") for name in names)
    return is_concurrent or not is_schema_only(alone)
