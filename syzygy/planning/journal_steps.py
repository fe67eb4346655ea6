"""The steps that create the tables in which a command is recorded, and drop them."""

from collections.abc import Callable, Sequence
from functools import partial

from syzygy.backends.statements import Statement
from syzygy.journal.loader import Recorder
from syzygy.journal.tables import ROLLOUTS_TABLE
from syzygy.stages.schedule import Schedule
from syzygy.steps.database import Database
from syzygy.steps.step import Step, StepKind, Steps


def create_tables(database: Database, recorder: Recorder, schedule: Schedule) -> Steps:
    """Yield the steps that create ``django_migrations`` and the journal, if needed."""
    journal = database.journal
    if schedule.migration_plan and not recorder.has_table():
        sql = database.backend.get_create_table_sql(recorder.Migration)
        yield _make_step("Create django_migrations", recorder.ensure_schema, sql)
    if _needs_journal(database, schedule) and not journal.exists():
        sql = journal.get_create_sql()
        create = partial(journal.create_tables, sql)
        yield _make_step("Create the journal", create, sql)


def _needs_journal(database: Database, schedule: Schedule) -> bool:
    if not _may_create_journal(database, schedule):
        return False
    return database.is_rollout or database.backend.resumes_operations


def _may_create_journal(database: Database, schedule: Schedule) -> bool:
    if database.connection.in_atomic_block:
        return False
    return bool(schedule.selected)


def drop_unused_journal(database: Database, schedule: Schedule) -> Steps:
    """Drop a journal that only this command has needed, as in a new database."""
    if not _may_create_journal(database, schedule):
        return
    if database.is_rollout and not schedule.is_backward:
        return
    journal = database.journal
    forecast = database.forecast
    # In a preview, the step that creates the journal hasn't run.
    has_journal = journal.exists() or forecast.creates(ROLLOUTS_TABLE)
    if not has_journal:
        return
    if journal.get_entries() or journal.get_last():
        return
    yield _make_step(
        description="Drop the journal, which is empty",
        run=journal.drop_tables_if_empty,
        sql=journal.get_drop_sql(),
    )


def _make_step(description: str, run: Callable[[], None], sql: Sequence[str]) -> Step:
    statements = [Statement(text) for text in sql]
    return Step(StepKind.JOURNAL, description, run, statements=statements)
