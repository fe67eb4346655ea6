"""Why the work of a migration can't be done online, and what changes that."""

from itertools import groupby

from django.db.migrations import Migration
from django.db.migrations.operations.base import Operation

from syzygy import conf
from syzygy.backends.statements import Obstacle
from syzygy.stages.description import describe, is_schema_only
from syzygy.stages.split_advice import SuggestedFile, describe_files

# The remedy of a lock that no change to the migration avoids.
ACCEPT_LOCK = 'Migrate with "--allow-long-locks" while few clients use the table.'

# The causes that both a plan and check_migrations find in the other operations of a
# migration. Their remedy is suggest_separate_files().
ALSO_RENAMES = "its migration also renames a table or a column"
ALSO_CREATES_TARGET = "its migration also creates {table}, which it refers to"

_SAME_STAGE = "Declare in each file the stage in which this migration runs."


def find_obstacle(migration: Migration) -> Obstacle | None:
    """Return why a migration runs with Django's blocking statements, if it does."""
    if not conf.get("MIGRATION_ONLINE_DDL"):
        remedy = "Remove MIGRATION_ONLINE_DDL from the settings."
        return Obstacle("MIGRATION_ONLINE_DDL is off", remedy)
    if is_schema_only(migration):
        return None
    files = _separate_schema_changes(migration)
    if len(files) > 1:
        remedy = f"{describe_files(migration, files)}\n{_SAME_STAGE}"
    elif any(
        _runs_as_written(operation, migration) for operation in migration.operations
    ):
        remedy = "Move the change to the schema to a migration of its own."
    else:
        remedy = "Remove atomic = False from the migration."
    if migration.atomic:
        return Obstacle("its migration also runs Python code or SQL", remedy)
    return Obstacle("its migration has atomic = False", remedy)


def find_obstacle_in_reverse(migration: Migration) -> Obstacle | None:
    """Return an obstacle if a migration runs Python code when it is reverted.

    The code may correct the rows for a constraint, which can't be built before that.
    """
    descriptions = describe(migration.operations, migration.app_label)
    if not any(description.runs_project_code for description in descriptions):
        return None
    remedy = "Move the change to the schema to a migration of its own."
    return Obstacle("reverting its migration also runs Python code", remedy)


def _separate_schema_changes(migration: Migration) -> list[SuggestedFile]:
    """Return the files in which no operation keeps another from running online."""
    operations = migration.operations
    files = []
    for is_as_written, positions in groupby(
        range(len(operations)),
        key=lambda position: _runs_as_written(operations[position], migration),
    ):
        if not is_as_written:
            advice = "in a transaction, which is the default"
            files.append(SuggestedFile(list(positions), advice))
            continue
        advice = f"with atomic = {migration.atomic}"
        files += [SuggestedFile([position], advice) for position in positions]
    return files


def _runs_as_written(operation: Operation, migration: Migration) -> bool:
    """Return whether an operation runs Python code or SQL, or needs atomic = False."""
    alone = Migration(migration.name, migration.app_label)
    alone.operations = [operation]
    is_concurrent = type(operation).__name__.endswith("Concurrently")
    return is_concurrent or not is_schema_only(alone)


def suggest_separate_files(migration: Migration) -> str:
    """Return the remedy if one operation keeps another one from running online."""
    count = len(migration.operations)
    if count == 1:
        return ACCEPT_LOCK
    files = [
        SuggestedFile([position], "with one operation") for position in range(count)
    ]
    return f"{describe_files(migration, files)}\n{_SAME_STAGE}"
