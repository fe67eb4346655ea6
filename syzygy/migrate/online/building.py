"""Build indexes, constraints and columns on PostgreSQL without taking a long lock.

Each object is built ahead of its migration, and any work that an earlier run finished
is skipped. :mod:`~syzygy.migrate.online.prebuild_planner` decides what to build.
"""

import time
from dataclasses import replace
from functools import partial

from django.db import IntegrityError, transaction

from syzygy.analysis.sql.text import unquote
from syzygy.database.backends import timeouts
from syzygy.database.backends.errors import Declined
from syzygy.database.backends.postgresql import online, privileges, shadow_columns
from syzygy.database.backends.postgresql.online import Build, CatalogObject
from syzygy.database.backends.postgresql.shadow_columns import ShadowColumn
from syzygy.database.backends.postgresql.timeouts import without_time_limits
from syzygy.database.backends.statements import Statement
from syzygy.database.journal.records import Entry, EntryKind, EntryStatus
from syzygy.migrate.online.prebuilt import PrebuiltObjects
from syzygy.migrate.steps.step import Step, Steps
from syzygy.utils.output import format_bytes, say

_POLL_SECONDS = 1


class Builder:
    """Builds indexes, constraints and columns ahead of one migration.

    Each object is registered with ``prebuilt``, which tracks it in the journal.

    ``caveats`` lists reasons why the SQL may differ from the plan. The steps that build
    indexes and constraints share this list, so the caller can add to it at any time.
    """

    def __init__(self, prebuilt: PrebuiltObjects, caveats: list[str]) -> None:
        self.prebuilt = prebuilt
        self.caveats = caveats
        self.database = prebuilt.database
        self.connection = self.database.connection
        self.backend = self.database.backend
        self.forecast = self.database.forecast
        self.owner = prebuilt.owner
        self._completed_builds: list[Build] = []

    def _make_step(
        self, description: str, statements: list[str], quoted_table: str
    ) -> Step:
        return self.database.make_sql_step(
            description, statements, owner=self.owner, table=unquote(quoted_table)
        )

    # Indexes and constraints.

    def build(self, build: Build, last_backfill: Step | None = None) -> Steps:
        """Build an index or constraint, unless an earlier run already did.

        A constraint is added as NOT VALID and then validated. ``last_backfill`` runs in
        between, to replace any NULLs written before the constraint was added.
        """
        kind = (
            EntryKind.PREBUILT_INDEX
            if build.is_index
            else EntryKind.PREBUILT_CONSTRAINT
        )
        entry = self.prebuilt.make_entry(
            kind=kind,
            table=unquote(build.table),
            name=build.temporary_name,
            definition={"name": _strip_quotes(build.name)},
        )
        self.prebuilt.add(entry.key, can_reject_writes=build.can_reject_writes)
        yield self.prebuilt.make_update(entry, EntryStatus.INTENDED)
        existing = self._find_objects(build)
        if not _is_complete(existing):
            # Only add the constraint if it's missing. An interrupted run may have added
            # it without validating it.
            if build.addition and not existing:
                yield self._make_constraint_step(build, build.addition)
            if last_backfill:
                yield last_backfill
            for partition in build.partitions:
                yield self._make_partition_step(build, partition)
            yield self._make_scan_step(build, existing)
        self._completed_builds.append(build)
        yield self.prebuilt.make_update(entry, EntryStatus.DONE)

    def exists(self, build: Build) -> bool:
        """Return whether an index or a constraint exists under its temporary name."""
        return bool(self._find_objects(build))

    def find_lost_build(self) -> Build | None:
        """Return an index or constraint that was built but is now missing or invalid.

        Return ``None`` if they're all intact. Call this before the migration's first
        statement. At that point, a missing object can only have been dropped by another
        client.
        """
        for build in self._completed_builds:
            existing = self._find_objects(build)
            if _is_complete(existing):
                continue
            # It's fine for the object to be missing if its whole partition was dropped.
            if online.exists(self.backend, self.forecast, build.table):
                return build
        return None

    def _find_objects(self, build: Build) -> list[CatalogObject]:
        return online.find_objects(self.backend, build.table, build.temporary_name)

    def _make_constraint_step(self, build: Build, sql: str) -> Step:
        """Return the step that adds a constraint as NOT VALID."""
        name = _strip_quotes(build.name)
        table = _strip_quotes(build.table)
        description = f"Add constraint {name} to {table} for new rows only"
        step = self._make_step(description, [sql], build.table)
        return replace(step, caveats=self.caveats)

    def _make_partition_step(self, build: Build, partition: str) -> Step:
        """Return the step that validates an inherited constraint on one partition."""
        name = _strip_quotes(build.name)
        table = _strip_quotes(partition)
        description = f"Validate constraint {name} on {table}"
        sql = online.get_validation_sql(partition, build.temporary_name)
        step = self._make_step(description, [sql], partition)
        partition_build = replace(build, validation=sql)
        run = partial(self._scan, partition_build)
        return replace(step, run=run)

    def _make_scan_step(self, build: Build, existing: list[CatalogObject]) -> Step:
        """Return the step that scans the table to build or validate the object.

        ``existing`` lists any objects left over from an earlier run.
        """
        name = _strip_quotes(build.name)
        table = _strip_quotes(build.table)
        if build.is_index:
            description = f"Build index {name} on {table} concurrently"
            if build.is_deferrable:
                description += " (not deferrable until the migration finishes)"
            statements = [leftover.drop_sql for leftover in existing]
        else:
            description = f"Validate constraint {name} on {table}"
            statements = []
        statements.append(build.validation)
        step = self._make_step(description, statements, build.table)
        if build.partitions:
            # Each partition has been validated by now, so validating the constraint on
            # the parent table doesn't need to scan any rows.
            validation = replace(step.statements[0], needs_no_scan=True)
            step = replace(step, statements=[validation])
        run = partial(self._scan, build)
        return replace(step, run=run, is_atomic=False, caveats=self.caveats)

    def _scan(self, build: Build) -> None:
        """Build an index or validate a constraint, retrying after lock timeouts."""

        def attempt() -> None:
            if build.is_index:
                self._wait_for_earlier_build(build)
                existing = self._find_objects(build)
                if _is_complete(existing):
                    return
                # A failed concurrent build leaves an invalid index behind.
                for leftover in existing:
                    self.backend.execute_ddl(leftover.drop_sql)
            with without_time_limits(self.backend, is_atomic=not build.is_index):
                self.backend.execute_ddl(build.validation)

        try:
            timeouts.retry(self.connection, attempt)
        except IntegrityError as error:
            # The server's message uses the temporary name. Show the real one instead.
            name = _strip_quotes(build.name)
            error.args = (str(error).replace(build.temporary_name, name),)
            raise

    def _wait_for_earlier_build(self, build: Build) -> None:
        """Wait until the server is no longer building this index for an earlier run.

        If ``migrate`` is killed while it builds an index, PostgreSQL may carry on with
        the build.
        """
        try:
            with self.backend.optional():
                pid = online.find_building_process(self.backend, build)
        except Declined:  # Some hosts hide the progress of other sessions.
            return
        if pid:
            say(
                f"Waiting for process {pid}, which is still building this index for an "
                f"earlier command. To start over, run: SELECT pg_cancel_backend({pid})"
            )
        while pid:
            pid = online.find_building_process(self.backend, build)
            # Sleep after the last poll too, because a build stops reporting progress
            # just before it commits.
            time.sleep(_POLL_SECONDS)

    # Shadow columns, which hold a copy of a column's values in its new type.

    def add_shadow_column(self, shadow: ShadowColumn) -> Steps:
        """Add a shadow column and its sync trigger, unless they're already in place."""
        entry = self.prebuilt.make_entry(
            kind=EntryKind.SHADOW_COLUMN,
            table=unquote(shadow.table),
            name=shadow.name,
            definition={"name": unquote(shadow.column)},
        )
        self.prebuilt.add(entry.key, can_reject_writes=shadow.can_reject_writes)
        yield self.prebuilt.make_update(entry, EntryStatus.INTENDED)
        if not shadow_columns.is_in_sync(self.backend, shadow):
            yield self._make_shadow_column_step(shadow)
        yield self.prebuilt.make_update(entry, EntryStatus.DONE)

    def _make_shadow_column_step(self, shadow: ShadowColumn) -> Step:
        table = unquote(shadow.table)
        column = unquote(shadow.column)
        leftovers = online.find_objects(self.backend, shadow.table, shadow.name)
        statements = [leftover.drop_sql for leftover in leftovers]
        statements += shadow.create_sql
        statements += privileges.get_function_sql(
            self.backend, shadow.function, shadow.table
        )
        size = self.backend.catalog.read_size(self.forecast.get_current_name(table))
        disk_space = f"{format_bytes(size.total_bytes or 0)} of" if size else "extra"
        description = (
            f"Add a shadow column for the new type of {table}.{column} "
            f"(may temporarily need {disk_space} disk space)"
        )
        return self._make_step(description, statements, shadow.table)

    # Adding new columns ahead of the migration. In these methods, ``addition`` is
    # Django's statement that adds the column.

    def make_column_entry(self, addition: Statement) -> Entry:
        """Return the journal entry of a new column that is about to be added."""
        return self.prebuilt.make_entry(
            kind=EntryKind.PREBUILT_COLUMN,
            table=unquote(addition.quoted_table),
            name=unquote(addition.quoted_column),
            definition={},
        )

    def can_reuse_column(self, earlier: Entry, addition: Statement) -> bool:
        """Return whether the column recorded in an ``earlier`` entry can be reused.

        The column must have been added by the same statement as ``addition``, in the
        current migration. A column from another migration may have constraints that the
        current migration doesn't know about.
        """
        if earlier.owner != self.make_column_entry(addition).owner:
            return False
        _, table, column = earlier.key
        mark = online.find_column_mark(self.backend, table, column)
        return mark == online.get_column_mark(addition)

    def make_column_step(self, addition: Statement, entry: Entry) -> Step:
        """Return the step that adds a column, marks it as prebuilt, and records it."""
        _, table, column = entry.key
        statements = [addition.sql, online.get_mark_column_sql(addition)]

        def attempt() -> None:
            # Add the column, the COMMENT that marks it as prebuilt, and its journal
            # entry in one transaction. If an interruption left the column without the
            # other two, it would look like an ordinary column that holds real data.
            with transaction.atomic(self.connection.alias):
                self.backend.execute_all(statements)
                self.database.journal.put_entry(replace(entry, status=EntryStatus.DONE))

        description = f"Add column {table}.{column}"
        step = self._make_step(description, statements, addition.quoted_table)
        run = partial(timeouts.retry_atomic, self.connection, attempt)
        return replace(step, run=run)


def _is_complete(objects: list[CatalogObject]) -> bool:
    """Return whether the object found under a temporary name is fully built."""
    return bool(objects) and objects[0].is_valid


def _strip_quotes(name: str) -> str:
    """Remove all quotes from a name, which may be schema-qualified, for display."""
    return name.replace('"', "")
