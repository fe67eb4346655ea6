"""Predicts the long locks of an operation, without a query."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import chain
from typing import NamedTuple

from django.db.models import NOT_PROVIDED

from syzygy.analysis.description import FieldOrModel
from syzygy.analysis.field_copies import with_options
from syzygy.analysis.fields import get_related_model, get_table, has_constraint
from syzygy.analysis.table_changes import AlteredColumn, NewColumn, TableChange
from syzygy.backends.statements import Obstacle, Statement
from syzygy.lint.operation import LintedOperation
from syzygy.online.obstacles import (
    ACCEPT_LOCK,
    ALSO_CREATES_TARGET,
    ALSO_RENAMES,
    find_obstacle,
    suggest_separate_files,
)
from syzygy.sql.actions import find_created_tables, get_plain_name
from syzygy.sql.locks import Blocks
from syzygy.sql.text import parse
from syzygy.stages.classifier import JudgedMigration

_SLOW_SQL = Obstacle("its SQL scans or rewrites the table", ACCEPT_LOCK)


class PredictedLock(NamedTuple):
    """A table of the old release that may get a long lock, and why."""

    table: str
    obstacle: Obstacle


def predict_long_locks(subject: LintedOperation) -> list[PredictedLock]:
    """Return the locks of an operation that are long if their tables are large."""
    unavoidable = [*_find_locks_of_changes(subject), *_find_locks_of_sql(subject)]
    return unavoidable or list(_find_locks_without_online_ddl(subject))


def _find_locks_of_changes(subject: LintedOperation) -> Iterator[PredictedLock]:
    for change in subject.table_changes:
        obstacle = subject.backend.predict_obstacle(_as_deployed(change, subject))
        if obstacle and change.table not in subject.new_tables:
            yield PredictedLock(change.table, obstacle)


def _as_deployed(change: TableChange, subject: LintedOperation) -> TableChange:
    """Return a change as ``migrate`` makes it: a converted column starts out empty."""
    if not isinstance(change, NewColumn):
        return change
    for part in subject.judged.parts:
        if subject.description.added in part.converted_fields:
            empty = with_options(change.field, null=True, default=NOT_PROVIDED)
            return replace(change, field=empty)
    return change


def _find_locks_of_sql(subject: LintedOperation) -> Iterator[PredictedLock]:
    """Yield each table in use that a ``RunSQL`` scans or rewrites under a lock."""
    backend = subject.backend
    sql = subject.description.sql
    if not sql or not backend.has_lock_timeout:
        return
    vendor = backend.connection.vendor
    has_transaction = backend.connection.features.can_rollback_ddl
    new_tables = subject.new_tables | find_created_tables(sql)
    locked_tables = set()
    for statement in parse(sql, vendor):
        single = Statement(statement.sql, vendor=vendor)
        access = backend.estimate(single)
        table = get_plain_name(statement.table)
        if access is None or not table or table in new_tables:
            continue
        if access.lock.blocks >= Blocks.WRITES:
            locked_tables.add(table)
        if access.work and table in locked_tables:
            obstacle = access.obstacle or backend.explain_long_lock(single)
            if obstacle is None and access.lock.blocks < Blocks.WRITES:
                # An earlier statement of the transaction has locked the table.
                obstacle = find_obstacle(subject.migration)
            yield PredictedLock(table, obstacle or _SLOW_SQL)
        if not (has_transaction and subject.migration.atomic):
            locked_tables.clear()


def _find_locks_without_online_ddl(subject: LintedOperation) -> Iterator[PredictedLock]:
    """Yield the locks that online DDL would avoid, if the migration could use it."""
    tables = list(_find_tables_for_online_ddl(subject))
    if not tables:
        return
    obstacle = find_obstacle(subject.migration) or _find_other_operation(subject)
    if obstacle:
        for table in tables:
            yield PredictedLock(table, obstacle)


def _find_tables_for_online_ddl(subject: LintedOperation) -> Iterator[str]:
    """Yield each table in use on which an operation has slow work to do."""
    backend = subject.backend
    # Such as AddIndexConcurrently and AddConstraintNotValid.
    if type(subject.operation).__module__.startswith("django.contrib.postgres."):
        return
    runs_python = subject.description.is_python and subject.runs_python_or_sql
    if backend.builds_online and runs_python and subject.migration.atomic:
        # Locks are held until the end of the transaction.
        for other in subject.earlier_in_migration:
            if other.has_effect and other.table:
                yield other.table
    for change in subject.table_changes:
        if backend.needs_online_ddl(change) and change.table not in subject.new_tables:
            yield change.table


def _find_other_operation(subject: LintedOperation) -> Obstacle | None:
    """Return how another operation of the migration rules out online DDL, if at all."""
    if _renames(subject.judged):
        cause = ALSO_RENAMES
    elif table := _find_created_target(subject):
        cause = ALSO_CREATES_TARGET.format(table=table)
    else:
        return None
    return Obstacle(cause, suggest_separate_files(subject.migration))


def _renames(judged: JudgedMigration) -> bool:
    """Return whether a migration renames a table or a column, even a new column."""
    for change in chain.from_iterable(item.table_changes for item in judged.operations):
        if isinstance(change, AlteredColumn) and change.is_renamed:
            return True
    return any(item.verdict.renamed_tables for item in judged.operations)


def _find_created_target(subject: LintedOperation) -> str:
    """Return the table of a new foreign key's target, if the migration creates it."""
    model = subject.model
    added = [other.description.added for other in subject.earlier_in_migration]
    for change in subject.table_changes:
        if model and isinstance(change, NewColumn) and has_constraint(change.field):
            target = get_related_model(change.field, model)
            if FieldOrModel(target) in added:
                return get_table(target, subject.judged.models)
    return ""
