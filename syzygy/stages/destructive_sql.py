"""Find the SQL that may destroy data before the rollout, and declares no stage."""

from collections.abc import Iterator

from django.db.migrations import Migration

from syzygy import conf
from syzygy.exceptions import AmbiguousStage
from syzygy.stages.description import Description
from syzygy.stages.schedule import Problem, Schedule
from syzygy.utils.sql.actions import find_destructive_keyword


def find_destructive_sql(schedule: Schedule) -> Iterator[Problem]:
    """Yield a problem for each migration whose SQL may destroy data that is in use.

    That is a ``RunSQL`` of the project's own apps that has DROP, RENAME or TRUNCATE in
    its text, and runs before the rollout although nothing declares that stage.
    """
    for judged in schedule.judged:
        migration = judged.migration
        if judged.has_chosen_stage or conf.is_third_party(migration.app_label):
            continue
        for position, (description, verdict) in enumerate(judged.operations):
            if not verdict.safe:  # The operation is refused anyway.
                continue
            keyword = _find_destructive_keyword(description)
            if keyword and schedule.is_running(judged, position):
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


def _find_destructive_keyword(description: Description) -> str | None:
    if description.declared_stage:
        return None
    for nested in description.database_operations:
        keyword = _find_destructive_keyword(nested)
        if keyword:
            return keyword
    return find_destructive_keyword(description.sql)
