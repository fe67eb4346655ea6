"""Explain why a migration can't run online and what the user can do about it."""

from enum import StrEnum

from django.db.migrations import AddField, Migration

from syzygy import conf
from syzygy.analysis.operation_info import (
    Effect,
    analyze,
    analyze_migration,
    is_schema_only,
)
from syzygy.database.backends.statements import LongLockCause
from syzygy.diagnostics import Prose
from syzygy.migrate.transitional.defaults import needs_distinct_values
from syzygy.stages.advice.separate_files import (
    describe_files,
    runs_as_written,
    separate,
)
from syzygy.stages.recipes import EXPLAIN, RISK_WITHOUT_LOCK

# The advice for a long lock that can't be avoided by editing the migration.
ACCEPT_LOCK = 'Migrate with "--allow-long-locks" when traffic to the table is low.'
# The advice for a long lock if the migration already sets "allow_long_locks = True".
LOCK_IS_ACCEPTED = (
    "The migration accepts the lock. Deploy it when traffic to the table is low."
)

_SAME_STAGE = "Declare the original migration's stage in each file with schema changes."
_MOVE_SCHEMA_CHANGE = (
    "Move the schema change into its own migration.",
    RISK_WITHOUT_LOCK,
)


class Conflict(StrEnum):
    """The ways in which one operation can keep another from running online.

    Both operations are in the same migration, and :func:`suggest_separate_files`
    provides the advice. The planner detects these conflicts in the SQL, while
    ``check_migrations`` detects them in the operations.
    """

    EXTENSION = "its migration also creates an extension"
    RENAME = "its migration also renames a table or a column"
    INDEX_RENAME = "its migration also renames an index"
    EARLIER_CHANGE = "its migration first changes the column in another way"
    READDED_COLUMN = "its migration drops a column and adds it again"
    DEPENDENT_BACKFILL = "its backfill depends on another statement of the migration"
    NEW_TARGET = "its migration also creates the target of its foreign key"


# For each conflict, the operation classes that can't share a migration with the slow
# operation (an index build, for example). A conflict that isn't listed can be caused by
# any operation.
_RENAMES = ["AlterModelTable", "RenameField", "RenameIndex", "RenameModel"]
_KEPT_APART: dict[str, list[str]] = {
    Conflict.EXTENSION: ["CreateExtension", *_RENAMES],
    Conflict.RENAME: _RENAMES,
    Conflict.INDEX_RENAME: ["RenameIndex"],
    Conflict.NEW_TARGET: [],
}


def find_lock_cause(migration: Migration) -> LongLockCause | None:
    """Return why a migration must use Django's blocking statements, or ``None``."""
    if not conf.get("MIGRATION_ONLINE_DDL"):
        remedy: Prose = "Remove MIGRATION_ONLINE_DDL from your settings."
        return LongLockCause("MIGRATION_ONLINE_DDL is off", remedy)
    if is_schema_only(migration):
        return None
    positions = range(len(migration.operations))
    files = separate(migration, positions)
    effects = {
        info.effect for info in analyze_migration(migration) if not info.conversion
    }
    locks_for_data_migration = migration.atomic and Effect.DATA_ONLY in effects
    if len(files) > 1 and not locks_for_data_migration:
        remedy = describe_files(migration, files), _SAME_STAGE
    elif runs_as_written(migration, positions):
        remedy = _MOVE_SCHEMA_CHANGE
    else:
        remedy = "Remove atomic = False from the migration."
    if migration.atomic:
        return LongLockCause("its migration also runs Python code or SQL", remedy)
    cause = "its migration has atomic = False, and only atomic ones can run online"
    return LongLockCause(cause, remedy)


def find_optional_unique_field(migration: Migration) -> LongLockCause | None:
    """Return a cause if a migration adds a nullable field that needs unique values.

    That is, the field is unique and has a callable default, such as ``uuid4``. Each row
    needs its own value. The migration itself has to fill these in, because a later step
    couldn't tell unfilled rows from NULLs that the application wrote on purpose. Return
    ``None`` if there's no such field.
    """
    for operation in migration.operations:
        if not isinstance(operation, AddField):
            continue
        if operation.field.null and needs_distinct_values(operation.field):
            return LongLockCause(
                f"its migration gives each row a distinct {operation.name}",
                f"Add {operation.name} without its default, fill it with a Backfill in "
                "a second migration, and set the default with an AlterField in a third."
                f' See "{EXPLAIN} initialize" for what your code needs to do.',
            )
    return None


def find_unstaged_conversion(adapted: Migration) -> LongLockCause | None:
    """Return a cause if a migration's ``ConvertFields`` converts rows.

    Return ``None`` if no rows are converted inside the migration itself. ``adapted`` is
    the migration as it will actually run (see ``Adapter``).
    """
    for info in analyze_migration(adapted):
        if info.conversion and not info.conversion.is_schema_only:
            return LongLockCause(
                "its migration also converts the rows",
                "A conversion needs both stages to run online. Don't declare a stage "
                "for it, and run the command first with --pre-deploy and then without.",
            )
    return None


def find_lock_cause_in_reverse(migration: Migration) -> LongLockCause | None:
    """Return a cause if a migration that's being unapplied runs Python code.

    Unapplying a migration may restore a constraint, and the Python code may fix rows
    that violate it. The constraint then can't be built online, since that would happen
    before the code has run. Return ``None`` if there's no such code.
    """
    infos = analyze(migration.operations, migration.app_label)
    if not any(info.runs_project_code for info in infos):
        return None
    return LongLockCause(
        "unapplying its migration also runs Python code", _MOVE_SCHEMA_CHANGE
    )


def suggest_separate_files(migration: Migration, cause: str) -> Prose:
    """Return advice on splitting a migration so that its slow work can run online.

    If it can't be split, advise accepting the lock instead.
    """
    positions = range(len(migration.operations))
    files = separate(migration, positions, apart=_KEPT_APART.get(cause, ["Operation"]))
    if len(files) == 1:
        files = separate(migration, positions, apart=["Operation"])
    if len(files) == 1:
        return ACCEPT_LOCK
    return describe_files(migration, files), _SAME_STAGE
