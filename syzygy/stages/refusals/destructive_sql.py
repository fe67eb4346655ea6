"""Find what may destroy data before the rollout, and declares no stage."""

from collections.abc import Iterator

from django.db.migrations import Migration, RemoveConstraint, RemoveIndex
from django.db.migrations.operations.base import OperationCategory

from syzygy import conf
from syzygy.analysis.operation_info import OperationInfo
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
            if item.verdict.code == KEEP_COLUMN.code:  # It drops no data.
                continue
            evidence = _find_evidence(item.info)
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
        "Stage.POST_DEPLOY to the migration. Otherwise add stage = Stage.PRE_DEPLOY.",
        IMPORT_STAGE,
    )
    return AmbiguousStage(migration, reason, fix)


def _find_evidence(info: OperationInfo) -> str | None:
    if info.declared_stage:
        return None
    for nested in info.database_operations:
        evidence = _find_evidence(nested)
        if evidence:
            return evidence
    if _is_unknown_removal(info):
        return f'"{info.operation.describe()}" is a removal'
    keyword = find_destructive_keyword(info.sql)
    return f"Its SQL contains {keyword}" if keyword else None


def _is_unknown_removal(info: OperationInfo) -> bool:
    operation = info.operation
    # The built-in rules know what these remove, and when that is safe.
    if isinstance(operation, RemoveConstraint | RemoveIndex):
        return False
    is_removal = operation.category == OperationCategory.REMOVAL
    return is_removal and info.is_custom and not has_project_rule(operation)
