"""Warn about existing rows that will cause trouble for postponed migrations.

For example, if a postponed migration adds a check constraint that some rows violate,
``migrate --pre-deploy`` says so before the rollout begins.
"""

from collections.abc import Iterator, Sequence
from itertools import product
from typing import cast

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import AlterField, Migration
from django.db.migrations.state import ProjectState
from django.db.models import ForeignKey

from syzygy.analysis.operation_info import (
    FieldOrModel,
    OperationInfo,
    analyze,
    analyze_migration,
)
from syzygy.database.journal.records import EntryKind
from syzygy.database.rows.fields import filter_nulls, get_field
from syzygy.database.rows.violations import (
    CountedRows,
    Outcome,
    Violation,
    count_violation,
    count_violations,
    find_restricted_fields,
)
from syzygy.diagnostics import Diagnostic, Level
from syzygy.migrate.planning.planner import Planner
from syzygy.migrate.transitional.translation import find_element
from syzygy.operations import Backfill, is_backfill_of


def diagnose_violating_rows(planner: Planner, *, has_run: bool) -> Iterator[Diagnostic]:
    """Yield warnings and notes about rows that are a problem for postponed migrations.

    These are existing rows that would make a migration fail, or whose values it would
    round.

    ``planner`` belongs to ``migrate --pre-deploy``. ``has_run`` is true if that command
    has actually run, and false if it's only being previewed.
    """
    schedule = planner.schedule
    if schedule.is_backward or not schedule.postponed:
        return
    state = planner.state
    earlier: list[OperationInfo] = []
    if not has_run:
        state = planner.database.read_schema(planner.history.get_state()).state
        earlier = [
            info for running in schedule.running for info in analyze_migration(running)
        ]
    for migration in schedule.postponed:
        for info in analyze_migration(migration):
            for counted in _count_rows(info, earlier, state, planner.connection):
                # In a preview, the new fields don't exist yet, so it's normal that some
                # rows can't be queried. Don't report that.
                if has_run or counted.outcome is not Outcome.NO_QUERY:
                    yield _diagnose(migration, info, counted, earlier)
            earlier.append(info)


def diagnose_empty_keys(
    planner: Planner, old_release: ProjectState
) -> Iterator[Diagnostic]:
    """Warn about NULLs in the old release's required foreign keys during a rollback.

    Restoring a dropped foreign key brings its column back full of NULLs. Call this
    after the rollback's ``--pre-deploy`` command has run, because a ``ConvertFields``
    operation or a data migration may have filled the column again.
    """
    for entry in planner.journal.get_entries():
        key = find_element(old_release, entry.key)
        if key is None or entry.key.kind is not EntryKind.DROPPED_NOT_NULL:
            continue
        model = old_release.apps.get_model(*key.model)
        field = get_field(model, key.field_name)
        if field.null or not isinstance(field, ForeignKey):
            continue
        rows = filter_nulls(model._base_manager.values("pk"), [field.name])
        nulls = Violation(f"have no value in {field.column}", rows)
        for counted in count_violation(nulls, planner.connection):
            yield Diagnostic(
                Level.WARNING,
                "The old release will get DoesNotExist when it follows a foreign key.",
                reason=counted.paragraph,
                advice="If it reads this key, fill in the column before you start it.",
            )


def _count_rows(
    info: OperationInfo,
    earlier: Sequence[OperationInfo],
    state: ProjectState,
    connection: BaseDatabaseWrapper,
) -> Iterator[CountedRows]:
    """Count the violating rows, ignoring those that an earlier backfill should fix."""
    backfills = [
        cast("Backfill", other.operation)
        for other, field in product(earlier, _find_fields(info))
        if is_backfill_of(other, field)
    ]
    # A backfill without "where" only replaces NULLs, so other violations still count.
    # One with "where" could change any row, so don't count at all in that case.
    if info.model and all(backfill.where is None for backfill in backfills):
        yield from count_violations(
            info.app_label,
            [info.operation],
            state,
            connection,
            skips_nulls=bool(backfills),
        )


def _find_fields(info: OperationInfo) -> list[FieldOrModel]:
    if info.model is None:
        return []
    names = find_restricted_fields(info.operation)
    # A constraint can also refer to a foreign key by its attname, such as "author_id".
    names |= {name.removesuffix("_id") for name in names}
    return [FieldOrModel(info.model, name) for name in names]


def _diagnose(
    migration: Migration,
    info: OperationInfo,
    counted: CountedRows,
    earlier: Sequence[OperationInfo],
) -> Diagnostic:
    level = Level.NOTE
    advice = ""
    fields = _find_fields(info)
    if counted.outcome is Outcome.ROUNDS:
        level = Level.WARNING
        headline = "The post-deploy stage will round some existing values."
    elif not _validates_rows(migration, info):
        headline = "Existing rows may violate a new constraint."
    elif counted.outcome is not Outcome.FAILS:
        headline = "The post-deploy stage may fail because of existing rows."
    elif any(_may_correct(other, fields) for other in earlier):
        headline = "An earlier operation may fix the rows that violate a constraint."
    else:
        level = Level.WARNING
        headline = "The post-deploy stage will fail because of existing rows."
        advice = 'Fix the data before you run "migrate".'
    return Diagnostic(
        level,
        headline,
        location=str(migration),
        reason=counted.paragraph,
        advice=advice,
    )


def _validates_rows(migration: Migration, info: OperationInfo) -> bool:
    """Return whether the existing rows are checked when an operation is applied."""
    if info.is_instance("AddConstraintNotValid"):
        return False
    # Return False for an operation in SeparateDatabaseAndState's state_operations. It
    # never runs, and the SQL that replaces it may or may not check the rows.
    return any(
        running.operation is info.operation
        for outer in analyze(migration.operations, migration.app_label)
        for running in outer.running_operations
    )


def _may_correct(info: OperationInfo, fields: Sequence[FieldOrModel]) -> bool:
    operation = info.operation
    # An AlterField may replace NULLs with the field's default.
    if isinstance(operation, AlterField) and info.model:
        return FieldOrModel(info.model, operation.name) in fields
    if isinstance(operation, Backfill):
        return False  # _count_rows() has left out the rows that it may fix.
    return info.is_about_rows
