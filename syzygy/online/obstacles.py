"""Why the work of a migration can't be done online, and what changes that."""

from django.db.migrations import Migration

from syzygy import conf
from syzygy.analysis.description import Effect, describe, describe_parts, is_schema_only
from syzygy.backends.statements import Obstacle
from syzygy.stages.recipes import RISK_WITHOUT_LOCK
from syzygy.stages.split_advice import describe_files, runs_as_written, separate

# The remedy of a lock that no change to the migration avoids.
ACCEPT_LOCK = 'Migrate with "--allow-long-locks" while few clients use the table.'

# The causes that both a plan and check_migrations find in the other operations of a
# migration. Their remedy is suggest_separate_files().
ALSO_RENAMES = "its migration also renames a table or a column"
ALSO_CREATES_TARGET = "its migration also creates {table}, which it refers to"

_SAME_STAGE = "Declare in each file the stage in which this migration runs."
_MOVE_SCHEMA_CHANGE = (
    f"Move the change to the schema to a migration of its own.\n{RISK_WITHOUT_LOCK}"
)


def find_obstacle(migration: Migration) -> Obstacle | None:
    """Return why a migration runs with Django's blocking statements, if it does."""
    if not conf.get("MIGRATION_ONLINE_DDL"):
        remedy = "Remove MIGRATION_ONLINE_DDL from the settings."
        return Obstacle("MIGRATION_ONLINE_DDL is off", remedy)
    if is_schema_only(migration):
        return None
    positions = range(len(migration.operations))
    files = separate(migration, positions)
    effects = {part.effect for part in describe_parts(migration) if not part.conversion}
    if len(files) > 1 and Effect.DATA_ONLY not in effects:
        remedy = f"{describe_files(migration, files)}\n{_SAME_STAGE}"
    elif runs_as_written(migration, positions):
        remedy = _MOVE_SCHEMA_CHANGE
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
    return Obstacle(
        "reverting its migration also runs Python code", _MOVE_SCHEMA_CHANGE
    )


def suggest_separate_files(migration: Migration) -> str:
    """Return the remedy if one operation keeps another one from running online."""
    files = separate(migration, range(len(migration.operations)), each_alone=True)
    if len(files) == 1:
        return ACCEPT_LOCK
    return f"{describe_files(migration, files)}\n{_SAME_STAGE}"
