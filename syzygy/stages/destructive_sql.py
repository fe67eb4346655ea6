"""Find the SQL that may destroy data before the rollout, and declares no stage."""

from collections.abc import Iterator

from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation

from syzygy import conf
from syzygy.exceptions import AmbiguousStage
from syzygy.stages.schedule import Problem, Schedule
from syzygy.utils.sql.actions import find_destructive_keyword


def find_destructive_sql(schedule: Schedule) -> Iterator[Problem]:
    """Yield a problem for each migration whose SQL may destroy data that is in use.

    That is a ``RunSQL`` of the project's own apps that has DROP, RENAME or TRUNCATE in
    its text, and runs before the rollout although nothing declares that stage.
    """
    running: set[Operation] = set()
    for migration in schedule.running:
        running.update(migration.operations)

    for judged in schedule.judged:
        migration = judged.migration
        if judged.has_chosen_stage or conf.is_third_party(migration.app_label):
            continue
        for operation, verdict in judged.operations:
            if operation not in running or verdict.is_declared:
                continue
            keyword = _find_destructive_keyword(operation)
            if keyword and verdict.safe:  # An unsafe operation is refused anyway.
                error = _destructive_sql_error(migration, keyword)
                yield Problem(migration, error, cause=None)
                break


def _destructive_sql_error(migration: Migration, keyword: str) -> AmbiguousStage:
    reason = (
        f"Its SQL contains {keyword}, and would run before the rollout, "
        "because the migration declares no stage."
    )
    fix = (
        "If the old release uses what the SQL changes, "
        "add stage = Stage.POST_DEPLOY to the migration. "
        "Otherwise add stage = Stage.PRE_DEPLOY."
    )
    return AmbiguousStage(migration, reason, fix)


def _find_destructive_keyword(operation: Operation) -> str | None:
    if getattr(operation, "stage", None):
        return None
    if isinstance(operation, ops.RunSQL):
        return find_destructive_keyword(operation.sql)
    # The state operations of SeparateDatabaseAndState never run.
    for database_operation in getattr(operation, "database_operations", ()):
        keyword = _find_destructive_keyword(database_operation)
        if keyword:
            return keyword
    return None
