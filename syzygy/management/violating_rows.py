"""Says what the existing rows mean for the migrations that are postponed."""

from collections.abc import Iterator, Sequence

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import AlterField
from django.db.migrations.state import ProjectState

from syzygy.analysis.description import Description, FieldOrModel, describe_parts
from syzygy.database.rows.violations import (
    CountedRows,
    Outcome,
    count_violations,
    find_restricted_fields,
)
from syzygy.migrate.planning.planner import Planner
from syzygy.operations import Backfill, is_backfill_of

_MAY_STOP = "Note: Existing rows may stop {migration}."
_HEADINGS = {
    Outcome.FAILS: (
        "WARNING: Existing rows will stop {migration}. "
        'Correct them before you run "migrate".'
    ),
    Outcome.ROUNDS: "WARNING: {migration} will round existing values.",
    Outcome.NOT_COUNTED: _MAY_STOP,
    Outcome.NO_QUERY: _MAY_STOP,
}
_UNLESS_CORRECTED = (
    "Note: Existing rows will stop {migration}, unless an operation before it corrects "
    "them."
)


def describe_violating_rows(planner: Planner, *, has_run: bool) -> dict[str, list[str]]:
    """Return the lines that count such rows, by the sentence that explains them.

    ``planner`` is that of ``migrate --pre-deploy``, which ``has_run`` or is previewed.
    """
    schedule = planner.schedule
    if schedule.is_backward or not schedule.postponed:
        return {}
    state = planner.state
    earlier: list[Description] = []
    if not has_run:
        state = planner.database.read_schema(planner.history.get_state()).state
        earlier = [part for each in schedule.running for part in describe_parts(each)]
    lines: dict[str, list[str]] = {}
    for migration in schedule.postponed:
        for part in describe_parts(migration):
            for heading, counted in _explain(part, earlier, state, planner.connection):
                # In a preview, the new fields don't exist yet.
                if has_run or counted.outcome is not Outcome.NO_QUERY:
                    sentence = heading.format(migration=migration)
                    lines.setdefault(sentence, []).append(counted.line)
            earlier.append(part)
    return lines


def _explain(
    part: Description,
    earlier: Sequence[Description],
    state: ProjectState,
    connection: BaseDatabaseWrapper,
) -> Iterator[tuple[str, CountedRows]]:
    """Yield a heading and the rows, for an operation that runs after some others."""
    if part.model is None:
        return
    names = find_restricted_fields(part.operation)
    fields = [FieldOrModel(part.model, name) for name in names]
    if any(is_backfill_of(other, field) for other in earlier for field in fields):
        return
    for counted in count_violations(
        part.app_label, [part.operation], state, connection
    ):
        may_be_corrected = any(_may_correct(other, fields) for other in earlier)
        if counted.outcome is Outcome.FAILS and may_be_corrected:
            yield _UNLESS_CORRECTED, counted
        else:
            yield _HEADINGS[counted.outcome], counted


def _may_correct(part: Description, fields: Sequence[FieldOrModel]) -> bool:
    operation = part.operation
    if isinstance(operation, AlterField) and part.model:  # It may replace NULLs.
        return FieldOrModel(part.model, operation.name) in fields
    return part.is_about_rows and not isinstance(operation, Backfill)
