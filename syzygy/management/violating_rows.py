"""Says what the existing rows mean for the migrations that are postponed."""

from collections.abc import Iterator, Sequence
from itertools import product

from django.db.migrations import AlterField, Migration

from syzygy.analysis.operation_info import (
    FieldOrModel,
    OperationInfo,
    analyze_migration,
)
from syzygy.database.rows.violations import (
    CountedRows,
    Outcome,
    count_violations,
    find_restricted_fields,
)
from syzygy.migrate.planning.planner import Planner
from syzygy.operations import Backfill, is_backfill_of
from syzygy.utils.diagnostics import Diagnostic, Level


def diagnose_violating_rows(planner: Planner, *, has_run: bool) -> Iterator[Diagnostic]:
    """Yield what the existing rows mean for each postponed migration.

    ``planner`` is that of ``migrate --pre-deploy``, which ``has_run`` or is previewed.
    """
    schedule = planner.schedule
    if schedule.is_backward or not schedule.postponed:
        return
    state = planner.state
    earlier: list[OperationInfo] = []
    if not has_run:
        state = planner.database.read_schema(planner.history.get_state()).state
        earlier = [
            info for each in schedule.running for info in analyze_migration(each)
        ]
    for migration in schedule.postponed:
        for info in analyze_migration(migration):
            fields = _find_fields(info)
            is_filled = any(is_backfill_of(*pair) for pair in product(earlier, fields))
            may_be_corrected = any(_may_correct(other, fields) for other in earlier)
            earlier.append(info)
            if is_filled or info.model is None:
                continue
            for counted in count_violations(
                info.app_label, [info.operation], state, planner.connection
            ):
                # In a preview, the new fields don't exist yet.
                if has_run or counted.outcome is not Outcome.NO_QUERY:
                    yield _diagnose(
                        migration, counted, may_be_corrected=may_be_corrected
                    )


def _find_fields(info: OperationInfo) -> list[FieldOrModel]:
    if info.model is None:
        return []
    names = find_restricted_fields(info.operation)
    return [FieldOrModel(info.model, name) for name in names]


def _diagnose(
    migration: Migration, counted: CountedRows, *, may_be_corrected: bool
) -> Diagnostic:
    level = Level.WARNING
    advice = ""
    if counted.outcome is Outcome.ROUNDS:
        headline = f"{migration} will round existing values."
    elif counted.outcome is not Outcome.FAILS:
        level = Level.NOTE
        headline = f"Existing rows may stop {migration}."
    elif may_be_corrected:
        level = Level.NOTE
        headline = (
            f"Existing rows will stop {migration}, unless an operation before it "
            "corrects them."
        )
    else:
        headline = f"Existing rows will stop {migration}."
        advice = 'Correct these rows before you run "migrate".'
    return Diagnostic(level, headline, reason=counted.text, advice=advice)


def _may_correct(info: OperationInfo, fields: Sequence[FieldOrModel]) -> bool:
    operation = info.operation
    if isinstance(operation, AlterField) and info.model:  # It may replace NULLs.
        return FieldOrModel(info.model, operation.name) in fields
    return info.is_about_rows and not isinstance(operation, Backfill)
