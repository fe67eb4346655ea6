"""Report on each step by printing it, logging it, and sending signals.

If a step fails with a database error, also add advice on how to fix it.
"""

import logging
import re
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from django.core.management.base import OutputWrapper
from django.db import DatabaseError, Error
from django.db.migrations import AlterField, Migration

from syzygy import signals
from syzygy.analysis.graph import MigrationKey
from syzygy.analysis.operation_info import (
    FieldOrModel,
    analyze_migration,
    is_schema_only,
)
from syzygy.analysis.sql.locks import ROW_LOCKS
from syzygy.database.backends import errors, timeouts
from syzygy.database.rows.violations import count_violations
from syzygy.diagnostics.parts import join_prose
from syzygy.migrate.execution import progress
from syzygy.migrate.planning.guards import invalid_indexes
from syzygy.migrate.planning.planner import Planner
from syzygy.migrate.preview.effects import PlannedStep
from syzygy.migrate.steps.step import MigrationRun, Step, StepKind
from syzygy.operations import is_backfill_of
from syzygy.stages.ordering.split import get_graph_key, get_key
from syzygy.stages.recipes import CHOOSE_RECIPE, EXPLAIN
from syzygy.utils import output
from syzygy.utils.provenance import is_djangos
from syzygy.utils.redaction import get_message

logger = logging.getLogger("syzygy")


# Statements to leave out of the log: reads, transaction and session control, and writes
# to django_migrations or the journal.
_READS_OR_CONTROLS = re.compile(
    r"\s*\(*(SELECT|SHOW|PRAGMA|SET (LOCAL|SESSION|STATEMENT)"
    r"|BEGIN|SAVEPOINT|RELEASE|ROLLBACK)\b",
    re.IGNORECASE,
)
# Writes to Django's and Syzygy's own tables. That includes the temporary table in which
# a conversion is tried, whose INSERTs contain each batch's primary keys.
_RECORDS = re.compile(
    r"(INSERT INTO|UPDATE|DELETE FROM|LOCK TABLE) (\S+\.)?.?(django_migrations|syzygy_)"
)
# The maximum number of statements in one batch of a backfill.
_STATEMENTS_PER_BATCH = 3
# Once a step's log has this many characters, further changes to rows are only counted.
# Otherwise, a loop over a table would use memory in proportion to the table's size.
LOG_CHARACTERS = 1_000_000
_CHANGES_ROWS = re.compile(r"\s*(INSERT|UPDATE|DELETE)\b", re.IGNORECASE)
# Print the duration of any step that takes longer than this.
SLOW_STEP_SECONDS = 3


class Reporter:
    """Reports on a planner's steps as they run.

    Migrations are reported through Django's ``progress_callback``. Other steps are
    written to ``stdout``, if it's given. ``sender`` is used for the ``pre_step`` and
    ``post_step`` signals.
    """

    def __init__(
        self,
        planner: Planner,
        progress_callback: Callable[..., None] | None,
        stdout: OutputWrapper | None,
        sender: type,
    ) -> None:
        self.planner = planner
        self.database = planner.database
        self.connection = planner.connection
        self.loader = planner.loader
        self.progress_callback = progress_callback
        self.stdout = stdout
        self.sender = sender
        # The migrations that have finished so far, for the "[2/30]" counter.
        self._finished: set[MigrationKey] = set()

    @contextmanager
    def reporting(self, step: Step, planned: PlannedStep | None) -> Iterator[None]:
        """Report on ``step``, which runs inside the block.

        ``planned`` describes the step's locks and scans. It's only given if the step
        might touch a large table.
        """
        with (
            self._printing(step),
            self._logging(step),
            self._explaining(step),
            self._watching(planned),
            self._expecting_delays(planned),
        ):
            yield

    def _expecting_delays(
        self, planned: PlannedStep | None
    ) -> AbstractContextManager[None]:
        if planned and planned.is_non_blocking:
            return timeouts.expecting_delays(self.connection)
        return nullcontext()

    def _watching(self, planned: PlannedStep | None) -> AbstractContextManager[None]:
        """Show the progress of a statement that scans or rewrites a table."""
        if planned is None or planned.step.runs_python:
            return nullcontext()
        effect = planned.slowest_effect
        # Skip backfills (ROW_LOCKS), which report their own progress between batches.
        if effect is None or effect.assumption or effect.lock == ROW_LOCKS:
            return nullcontext()
        return progress.watching(self.database.backend, effect.table)

    @contextmanager
    def _printing(self, step: Step) -> Iterator[None]:
        """Print a line for a step. For a migration, print Django's own line."""
        # In a new database, the journal only exists while the command runs, so don't
        # mention creating or dropping it.
        is_silent = step.kind is StepKind.JOURNAL and not self.database.is_in_use
        if self.stdout is None or is_silent:
            with self._calling_back(step), output.erasing_progress():
                yield
            return
        prefix = self._format_count(step) if self.stdout.isatty() else ""
        if prefix:
            self.stdout.write(prefix, ending="")
        run = step.migration_run
        start = time.monotonic()
        if run and self.progress_callback:
            verb = "Unapplying" if run.is_backward else "Applying"
            line = f"{prefix}  {verb} {run.migration}..."
            with self._calling_back(step), output.below_open_line(line):
                yield
            self._finished.add(get_graph_key(run.migration))
        else:
            line = f"  {output.format_running(step.description)}"
            self.stdout.write(line, ending="")
            self.stdout.flush()
            with output.below_open_line(prefix + line):
                yield
            self.stdout.write(" OK")
        duration = time.monotonic() - start
        if duration > SLOW_STEP_SECONDS and not self._has_printed_duration(step):
            self.stdout.write(f"    Took {output.format_duration(duration)}.")

    def _has_printed_duration(self, step: Step) -> bool:
        """Return whether the progress callback may have printed the duration already.

        Django's callback does so at verbosity 2. If the project has its own callback,
        leave it to decide how migrations are reported.
        """
        callback: Any = self.progress_callback
        if step.migration_run is None or callback is None:
            return False
        return not is_djangos(callback) or callback.__self__.verbosity > 1

    @contextmanager
    def _calling_back(self, step: Step) -> Iterator[None]:
        """Call Django's progress callback when a migration starts and succeeds."""
        run = step.migration_run
        if run is None or self.progress_callback is None:
            yield
            return
        verb = "unapply" if run.is_backward else "apply"
        self.progress_callback(f"{verb}_start", run.migration, run.is_fake)
        yield
        self.progress_callback(f"{verb}_success", run.migration, run.is_fake)

    def _format_count(self, step: Step) -> str:
        """Return a counter such as "  [2/30]" for the migration a step belongs to.

        It's only shown in a terminal, because scripts may parse Django's lines in logs.
        """
        running = self.planner.schedule.running
        # The "backfill" command has no callback, since it doesn't apply migrations.
        if len(running) < 2 or self.progress_callback is None:
            return ""
        if not step.migration_run and not self._prepares_next_migration(step):
            return ""
        number = len(self._finished) + 1
        total = len(running)
        return f"  [{number:{len(str(total))}}/{total}]"

    def _prepares_next_migration(self, step: Step) -> bool:
        """Return whether a step belongs to the migration that's next in line."""
        for migration in self.planner.schedule.running:
            if get_graph_key(migration) not in self._finished:
                return step.owner == get_key(migration)
        return False

    @contextmanager
    def _logging(self, step: Step) -> Iterator[None]:
        """Send ``pre_step`` and ``post_step``, and log the SQL that the step ran."""
        arguments = {
            "using": self.connection.alias,
            "migration": step.migration,
            "description": step.description,
            "table": step.table or None,
        }
        title = step.description
        if step.migration:
            title = f"{step.migration}: {title}"
        log = _StatementLog(self.database.forecast.hide_computed_defaults)
        signals.pre_step.send_robust(self.sender, **arguments)
        start = time.monotonic()
        failure = None
        try:
            with self.connection.execute_wrapper(log):
                yield
        except BaseException as error:
            failure = error
            raise
        finally:
            duration = time.monotonic() - start
            result = {
                "statements": log.statements,
                "duration": duration,
                "error": failure,
            }
            logger.info(
                "%s %s %.3f s%s",
                title,
                "failed after" if failure else "took",
                duration,
                log.as_text(),
                extra=arguments | result | {"error": _without_values(failure)},
            )
            signals.post_step.send_robust(self.sender, **arguments, **result)

    @contextmanager
    def _explaining(self, step: Step) -> Iterator[None]:
        """If the step raises a ``DatabaseError``, add notes on what to do about it."""
        try:
            yield
        except DatabaseError as error:
            if step.owner and step.owner in self.loader.graph.nodes:
                migration = self.loader.get_node(step.owner)
                for advice in self._advise(step, migration, error):
                    error.add_note(advice)
            raise

    def _advise(
        self, step: Step, migration: Migration, error: DatabaseError
    ) -> Iterator[str]:
        code = errors.get_code(error)
        if withdrawn := self._find_withdrawn(migration, error):
            yield _advise_on_withdrawn(migration, withdrawn)
        elif step.migration_run and code in errors.ALREADY_DONE:
            yield self._advise_on_existing_change(step.migration_run)
        if step.migration_run and not migration.atomic:
            yield from self._advise_on_invalid_indexes(step.migration_run)
        if code in errors.PENDING_TRIGGERS and not is_schema_only(migration):
            yield f"Move the data migration to its own file. {CHOOSE_RECIPE}"
        # The remaining advice is about rows that violate what the migration adds, so it
        # doesn't make sense when the migration is being unapplied.
        schedule = self.planner.schedule
        is_applying = migration in schedule.running and not schedule.is_backward
        if is_applying and errors.is_caused_by_rows(error):
            yield from self._name_violating_rows(migration)
            yield from self._advise_on_backfills(migration)

    def _find_withdrawn(
        self, migration: Migration, error: DatabaseError
    ) -> set[MigrationKey]:
        """Return another release's migrations that may explain a duplicate name error.

        For example, a release added a column and was abandoned without unapplying its
        migration, and this release adds the same column in a different migration.
        """
        unknown = self.loader.get_unknown(migration.app_label)
        if not unknown or not errors.is_duplicate_name(error):
            return set()
        journal = self.planner.journal
        try:
            owners = {entry.owner for entry in journal.get_entries()}
            return unknown & (owners | journal.get_open_migrations())
        except Error:  # The step's error may have broken an enclosing transaction.
            return set()

    def _advise_on_invalid_indexes(self, run: MigrationRun) -> Iterator[str]:
        try:
            indexes = invalid_indexes.find_invalid(
                self.database.backend,
                [run.migration],
                self.planner.history.get_state(),
                is_backward=run.is_backward,
            )
        except Error:  # The connection may be gone. The next run will check again.
            return
        if indexes:
            yield join_prose(invalid_indexes.advise_on_invalid(indexes))

    def _advise_on_backfills(self, migration: Migration) -> Iterator[str]:
        """Yield advice on repeating the backfill for each field being made NOT NULL."""
        *ancestors, _ = self.loader.graph.forwards_plan(get_key(migration))
        for field in _find_required_fields(migration):
            for earlier in map(self.loader.get_node, reversed(ancestors)):
                if any(
                    is_backfill_of(info, field) for info in analyze_migration(earlier)
                ):
                    yield (
                        f"The Backfill of {field} in {earlier} won't run again. If "
                        "clients have written NULLs since it ran, first deploy code "
                        "that sets the field in save(). Then repeat the Backfill in a "
                        f"new migration between {migration} and its dependencies."
                    )
                    break

    def _advise_on_existing_change(self, run: MigrationRun) -> str:
        """Return advice for a migration whose change is already in the database."""
        migration = run.migration
        if run.is_backward or not self._can_fake_only(migration):
            return (
                "If this change has already been made, see "
                f'"{EXPLAIN} applied-by-hand".'
            )
        option = output.format_database_options(self.connection.alias)
        command = f"migrate {migration.app_label} {migration.name} --fake{option}"
        return (
            "If this change has already been made, finish the operation by hand and "
            f'run "{command}".'
        )

    def _can_fake_only(self, migration: Migration) -> bool:
        """Return whether ``--fake`` would skip only the operation that failed.

        The migration must have no other operations and no pending dependencies. It also
        mustn't be just the pre-deploy part of a migration that runs in both stages.
        """
        key = get_key(migration)
        if len(migration.operations) > 1 or key != get_graph_key(migration):
            return False
        ancestry = self.loader.graph.forwards_plan(key)
        pending = set(ancestry).difference(self.loader.applied_migrations)
        return pending == {key}

    def _name_violating_rows(self, migration: Migration) -> Iterator[str]:
        try:
            state = self.planner.history.get_state()
            for counted in count_violations(
                migration.app_label, migration.operations, state, self.connection
            ):
                yield join_prose(counted.paragraph)
        except Exception as error:  # noqa: BLE001 - the step's error matters more
            reason = f"{type(error).__name__}: {get_message(error)}"
            yield f"Couldn't identify the rows: {reason}"


class _StatementLog:
    """A database execute wrapper that collects the statements that succeed.

    Parameters are left out of the log, since they may contain row data. Django writes
    defaults into the SQL itself, so each statement goes through ``redact``.
    """

    def __init__(self, redact: Callable[[str], str]) -> None:
        self._redact = redact
        self.statements: list[str] = []
        self._length = 0
        self._omitted_count = 0

    def __call__[T](self, execute: Callable[..., T], sql: object, *args: object) -> T:
        result = execute(sql, *args)
        # The SQL isn't always a str. It can also be bytes or a psycopg Composed object.
        text = self._redact(str(sql))
        # A backfill runs the same statements for every batch, so only log them once.
        is_repeated = text in self.statements[-_STATEMENTS_PER_BATCH:]
        if is_repeated or _READS_OR_CONTROLS.match(text) or _RECORDS.match(text):
            return result
        if self._length >= LOG_CHARACTERS and _CHANGES_ROWS.match(text):
            self._omitted_count += 1
        else:
            self.statements.append(text)
            self._length += len(text)
        return result

    def as_text(self) -> str:
        text = "".join(f"\n{statement};" for statement in self.statements)
        if self._omitted_count:
            text += f"\n-- Changes to rows that aren't shown: {self._omitted_count:,}"
        return text


def _without_values(error: BaseException | None) -> BaseException | None:
    """Return a step's error for a log record, whose formatter may print all of it."""
    # Only copy Django's own classes, since a subclass may need other arguments.
    if error is None or type(error).__module__ != Error.__module__:
        return error
    message = get_message(error)
    return error if message in error.args else type(error)(message)


def _advise_on_withdrawn(migration: Migration, withdrawn: set[MigrationKey]) -> str:
    names = output.format_names(map(output.format_migration, sorted(withdrawn)))
    return (
        f"Another release applied {names}, which may already be using this name. If "
        "you've abandoned that release, restore just the files it applied, delete "
        f"{migration} and any that depend on it, and rerun makemigrations. Save any "
        "handwritten code first. To unapply that release's migrations instead, see "
        f'"{EXPLAIN} rollback".'
    )


def _find_required_fields(migration: Migration) -> Iterator[FieldOrModel]:
    for info in analyze_migration(migration):
        operation = info.operation
        if isinstance(operation, AlterField) and not operation.field.null:
            model = migration.app_label, operation.model_name_lower
            yield FieldOrModel(model, operation.name)
