"""Find what may destroy data before the rollout, and declares no stage."""

from collections.abc import Iterator

from django.db.migrations import Migration, RemoveConstraint, RemoveIndex
from django.db.migrations.operations.base import OperationCategory

from syzygy import conf
from syzygy.analysis.description import Description
from syzygy.analysis.sql.actions import find_destructive_keyword
from syzygy.exceptions import AmbiguousStage
from syzygy.stages.recipes import IMPORT_STAGE
from syzygy.stages.rules.registry import has_project_rule
from syzygy.stages.rules.verdicts import KEEP_COLUMN
from syzygy.stages.schedule import Problem, Schedule


def find_destructive_sql(schedule: Schedule) -> Iterator[Problem]:
    """Yield a problem for each migration whose SQL may destroy data that is in use.

    That is a ``RunSQL`` of the project's own apps that has DROP, RENAME or TRUNCATE in
    its text, or a custom operation whose ``category`` is a removal, if it runs before
    the rollout although nothing declares that stage.
    """
    for judged in schedule.judged:
        migration = judged.migration
        if judged.has_chosen_stage or conf.is_third_party(migration.app_label):
            continue
        for position, item in enumerate(judged.operations):
            if not item.verdict.safe:  # The operation is refused anyway.
                continue
            if item.verdict.code == KEEP_COLUMN.code:  # It only drops NOT NULL.
                continue
            evidence = _find_evidence(item.description)
            if evidence and schedule.is_running(judged, position):
                error = _destructive_sql_error(migration, evidence)
                yield Problem(migration, error, cause=None)
                break


def _destructive_sql_error(migration: Migration, evidence: str) -> AmbiguousStage:
    reason = (
        f"{evidence}, and would run before the rollout, "
        "because the migration declares no stage."
    )
    fix = (
        "If the old release uses what the operation changes, add stage = "
        "Stage.POST_DEPLOY to the migration. Otherwise add stage = Stage.PRE_DEPLOY.\n"
        f"{IMPORT_STAGE}"
    )
    return AmbiguousStage(migration, reason, fix)


def _find_evidence(description: Description) -> str | None:
    if description.declared_stage:
        return None
    for nested in description.database_operations:
        evidence = _find_evidence(nested)
        if evidence:
            return evidence
    if _is_unknown_removal(description):
        return f'"{description.operation.describe()}" is a removal'
    keyword = find_destructive_keyword(description.sql)
    return f"Its SQL contains {keyword}" if keyword else None


def _is_unknown_removal(description: Description) -> bool:
    operation = description.operation
    # The built-in rules know what these remove, and when that is safe.
    if isinstance(operation, RemoveConstraint | RemoveIndex):
        return False
    is_removal = operation.category == OperationCategory.REMOVAL
    return is_removal and description.is_custom and not has_project_rule(operation)
