"""Recognize a migration that finishes a model that an earlier one has just created.

When several apps gain models at once, Django often leaves a model's relations to the
other apps for a second file, such as ``0002_initial``, along with its indexes and
constraints. The two files are deployed together, so the old release doesn't have the
model. As a change to an existing table, the second file could be mixed or unsafe.
"""

from collections.abc import Sequence

from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.graph import MigrationGraph
from django.db.migrations.operations.base import Operation
from django.db.migrations.operations.models import IndexOperation

from syzygy.analysis.graph import get_migration
from syzygy.analysis.operation_info import (
    FieldOrModel,
    OperationInfo,
    analyze,
    analyze_migration,
)

# How many files before a migration the same run of makemigrations may have written.
# Django can cut an app's changes more than once, and each piece may be split by stage.
_MAX_FILES_BEFORE = 5


def find_files_written_with(
    graph: MigrationGraph, migration: Migration
) -> list[Migration]:
    """Return the app's earlier files that may come from the same ``makemigrations``.

    Files don't record which run wrote them, so this is only a guess. The list is empty
    unless the migration looks like a second file.
    """
    files: list[Migration] = []
    if not _find_finishable_models(migration):
        return files
    while _may_continue_run(migration) and len(files) < _MAX_FILES_BEFORE:
        parents = graph.node_map[migration.app_label, migration.name].parents
        keys = [node.key for node in parents if node.key[0] == migration.app_label]
        if len(keys) != 1:  # This is the app's first migration, or a merge.
            break
        migration = get_migration(graph, keys[0])
        files.insert(0, migration)
    return files


def find_unfinished_models(
    migration: Migration, earlier: Sequence[Migration]
) -> list[OperationInfo]:
    """Return the ``CreateModel`` operations in ``earlier`` that a file may finish."""
    if not earlier:
        return []
    unfinished = _find_finishable_models(migration)
    creations = []
    for previous in earlier:
        # Skip nested operations, which may add an existing table to the state.
        top_level = analyze(previous.operations, previous.app_label)
        creations += [info for info in top_level if info.added in unfinished]
    return creations


def _find_finishable_models(migration: Migration) -> set[FieldOrModel]:
    """Return the models that a migration would finish if they were new.

    Leave out a model if the migration does anything to it that Django wouldn't have
    left for a second file, such as adding an ordinary field.
    """
    if not _depends_on_other_app(migration):
        return set()
    infos = analyze_migration(migration)
    touched = {info.model for info in infos if info.model}
    changed = {info.model for info in infos if not _may_finish_model(info.operation)}
    return {FieldOrModel(model) for model in touched if model not in changed}


def _may_continue_run(migration: Migration) -> bool:
    """Return whether the file before this one may have been written along with it.

    Django only starts another file to wait for another app. Syzygy also starts one for
    the post-deploy operations, which don't add any models or fields.
    """
    if _depends_on_other_app(migration):
        return True
    return not any(info.added for info in analyze_migration(migration))


def _depends_on_other_app(migration: Migration) -> bool:
    return any(label != migration.app_label for label, _ in migration.dependencies)


def _may_finish_model(operation: Operation) -> bool:
    if isinstance(operation, ops.AddField):
        # Django only asks for a one-off default if the table already exists.
        return operation.field.is_relation and operation.preserve_default
    if isinstance(operation, ops.RemoveConstraint):
        return False
    # IndexOperation also covers constraints, and the triggers of third-party apps.
    return isinstance(
        operation,
        IndexOperation | ops.AlterOrderWithRespectTo | ops.AlterUniqueTogether,
    )
