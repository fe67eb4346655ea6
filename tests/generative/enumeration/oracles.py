"""Check what must be true after each command. README.rst lists the oracles."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from tests.generative.enumeration.cases import Case
from tests.generative.enumeration.coexistence import Harm, find_announced
from tests.generative.enumeration.comparisons import (
    compare_rows,
    compare_schemas,
    compare_sequences,
    find_lost,
    select_kept,
)
from tests.generative.enumeration.databases import Cell, Snapshot
from tests.generative.enumeration.deployment import Run
from tests.generative.enumeration.reference import Reference
from tests.generative.enumeration.results import Kind, Objections
from tests.generative.enumeration.rows import (
    ALL_ROWS,
    FIRST_ROWS,
    NEW_ROWS,
    Row,
    is_in_rows,
)
from tests.generative.simulator.commands import Status

NOT_RESTORED = "Couldn't restore part of the schema"
# The columns that a case can drop although it keeps its field.
OTHER_COLUMNS = {"id", "derived", "_order"}


@dataclass
class Rollback:
    """The commands of a rollback, up to the first one that has failed."""

    # The database before the rollout.
    first: Snapshot
    new_rows: Sequence[Row]
    runs: list[Run]
    # Whether a plan or a refusal has said that its command destroys data.
    is_announced: bool
    # The last command of a second try, after the new release's rows were deleted.
    repeated: Run | None = None

    @property
    def is_incomplete(self) -> bool:
        """Whether it has stopped, or has said that rows violate the first schema."""
        last = self.runs[-1]
        has_said_so = any(NOT_RESTORED in run.report.output for run in self.runs)
        differs = self.first.schema != last.after.schema
        return not last.has_succeeded or (has_said_so and differs)

    def find_lost_old_values(self) -> list[str]:
        """Return what is lost of the values that have survived the rollout."""
        survivors = select_kept(self.first.values, self.runs[0].before)
        return find_lost(survivors, self.runs[-1].after)

    def find_lost_new_values(self) -> list[str]:
        """Return what is lost of the new release's values, without an announcement."""
        values = {
            cell: value
            for cell, value in self.runs[0].before.values.items()
            if is_in_rows(cell, NEW_ROWS)
        }
        return [] if self.is_announced else find_lost(values, self.runs[-1].after)


class Oracles:
    """Judges the commands of one case. That can replace the tables in the database."""

    def __init__(self, case: Case, django: Reference, original: Reference) -> None:
        """``django`` has the case's files, and ``original`` has Django's own."""
        # Django replaces a field that gets another name and another definition.
        self.replaces_field = case.keeps_field and original.removes_field
        self.keeps_field = case.keeps_field and not original.removes_field
        self.django = django
        self.original = original

    def judge_migrate(self, run: Run, rows: Sequence[Row]) -> Objections:
        """Oracles 1 to 3, for the last command on tables with these rows."""
        django = self.django.migrate(rows)
        if django.has_succeeded and run.has_succeeded:
            yield from self._compare(django.after, run.after, rows)
        elif run.has_succeeded:
            yield from self._judge_success_alone(run, django)
        else:
            yield from self._judge_stop(run, django)
            fails_when_empty = not rows and not django.has_succeeded
            if fails_when_empty and self.original.migrate(()).has_succeeded:
                yield Kind.BAD_FILES, run.error

    def _judge_success_alone(self, run: Run, django: Run) -> Objections:
        yield Kind.CHANGES_VALUES, self._find_changed(django.before, run.after)
        empty = self.django.migrate(())
        if empty.has_succeeded:
            yield Kind.SCHEMA, compare_schemas(empty.after, run.after)

    def _compare(
        self, expected: Snapshot, actual: Snapshot, rows: Sequence[Row]
    ) -> Objections:
        yield Kind.SCHEMA, compare_schemas(expected, actual)
        differences = compare_rows(expected, actual)
        kind = _classify(list(differences), expected, actual)
        yield kind, list(differences.values())
        if Row.OLD in rows:  # An insert that fails takes a number too.
            yield Kind.ROWS, compare_sequences(expected, actual)

    def _judge_stop(self, run: Run, django: Run) -> Objections:
        # With rows, Django may fail before it reaches the operation that crashes.
        if _has_crashed(run, django) and _has_crashed(run, self.django.migrate(())):
            yield Kind.CRASH, run.error
        elif django.has_succeeded and self._find_changed(django.before, django.after):
            yield Kind.STOPS_WHERE_DJANGO_LOSES, run.error
        elif django.has_succeeded:
            yield Kind.STOPS, run.error
        kept = select_kept(django.before.values, django.after)
        yield Kind.STOP_LOSES, find_lost(kept, run.after)

    def _find_changed(self, before: Snapshot, after: Snapshot) -> list[str]:
        """Return the lost values of the fields that the case doesn't drop."""
        values = {
            cell: value
            for cell, value in before.values.items()
            if ((cell.table, cell.column) in after.columns and not self.replaces_field)
            or (self.keeps_field and cell.column not in OTHER_COLUMNS)
        }
        return find_lost(values, after)

    def judge_failed_pre_deploy(self, run: Run) -> Objections:
        """Oracles 2 and 3: ``--pre-deploy`` may refuse, but only before any change."""
        if not is_clean_refusal(run):
            yield from self.judge_migrate(run, FIRST_ROWS)

    def judge_rollback(self, rollback: Rollback) -> Objections:
        """Oracles 3 and 4, for a rollback that has the files of the new release."""
        yield from self._judge_values(rollback)
        last = rollback.runs[-1]
        if rollback.repeated is None:
            yield from self._judge_end(last, rollback.first, rollback.new_rows)
            return
        if not last.has_finished and rollback.repeated.has_finished:
            yield self._classify_stopped_rollback(last, rollback.new_rows), last.error
        yield from self._judge_end(rollback.repeated, rollback.first, ())

    def _judge_end(
        self, last: Run, first: Snapshot, new_rows: Sequence[Row]
    ) -> Objections:
        if last.has_succeeded and NOT_RESTORED in last.report.output:
            yield Kind.ROLLBACK_SCHEMA, ["The exit status is 0."]
        if not last.has_finished:
            yield self._classify_stopped_rollback(last, new_rows), last.error
            return
        differences = compare_schemas(first, last.after)
        if not differences:
            return
        django = self.django.revert(new_rows)
        if django and django.has_succeeded:
            if django.after.schema != last.after.schema:
                yield Kind.ROLLBACK_SCHEMA, differences
        elif NOT_RESTORED in last.report.output:
            yield Kind.NOT_RESTORED, differences
        else:
            yield Kind.ROLLBACK_SCHEMA, differences

    def _classify_stopped_rollback(self, last: Run, new_rows: Sequence[Row]) -> Kind:
        reverts = [self.django.revert(new_rows), self.original.revert(new_rows)]
        djangos = [run for run in reverts if run]
        if _has_crashed(last, *djangos):
            return Kind.CRASH
        if any(django.has_succeeded for django in djangos):
            return Kind.ROLLBACK_STOPS
        if new_rows:
            return Kind.ROLLBACK_STOPS_AT_NEW_ROWS
        return Kind.ROLLBACK_STOPS_LIKE_DJANGO if djangos else Kind.ROLLBACK_STOPS

    def judge_withdrawal(self, rollback: Rollback) -> Objections:
        """Oracles 3 and 4, for a rollback without the files. Their columns stay."""
        yield from self._judge_values(rollback)
        [run] = rollback.runs
        if not run.has_finished:
            yield Kind.CRASH if _has_crashed(run) else Kind.ROLLBACK_STOPS, run.error

    def _judge_values(self, rollback: Rollback) -> Objections:
        yield Kind.ROLLBACK_LOSES, rollback.find_lost_old_values()
        yield Kind.ROLLBACK_LOSES_NEW, rollback.find_lost_new_values()

    def judge_redo(self, run: Run) -> Objections:
        """Oracle 2, for the ``migrate`` that follows a rollback."""
        if not run.has_succeeded and self.django.can_redo():
            yield Kind.REDO_STOPS, run.error

    def judge_provisions(self, pre_deploy: Run) -> Objections:
        """Oracle 13, for a ``--pre-deploy`` that has succeeded."""
        django = self.django.migrate(ALL_ROWS)
        if django.has_succeeded:
            yield Kind.NOT_PROVIDED, sorted(django.provisions - pre_deploy.provisions)

    def judge_insert(self, pre_deploy: Run, row: Row, error: str) -> Objections:
        """Oracle 5, for an insert after ``--pre-deploy``."""
        if not error or Harm.WRITE_FAILS in find_announced(pre_deploy.report.output):
            return
        if row is Row.OLD:
            yield Kind.OLD_RELEASE, [error]
        elif self.django.can_insert():
            yield Kind.NEW_RELEASE, [error]


def is_clean_refusal(run: Run) -> bool:
    """Return whether a command has stopped on purpose, and has changed nothing."""
    return run.report.status is Status.DECLINED and run.before == run.after


def _classify(cells: Sequence[Cell], expected: Snapshot, actual: Snapshot) -> Kind:
    """Return the kind of finding for the values that differ from Django's."""
    if all(is_in_rows(cell, [Row.OLD]) for cell in cells):
        return Kind.OLD_ROW
    wanted = Counter(expected.values.get(cell) for cell in cells)
    found = Counter(actual.values.get(cell) for cell in cells)
    if all(cell.column == "id" for cell in cells) and wanted == found:
        return Kind.KEY_ORDER
    return Kind.ROWS


def _has_crashed(run: Run, *djangos: Run) -> bool:
    """Return whether a command has raised an exception that Django doesn't raise."""
    errors = [django.error[0] for django in djangos if not django.has_succeeded]
    messages = [error.partition(": ")[2] for error in errors]
    if messages and "No such model or field" in run.report.error:
        return False  # Django can't render these models, but may have failed earlier.
    is_like_django = any(message in run.report.error for message in messages)
    return run.report.status is Status.CRASHED and not is_like_django
