"""Use Django's executor to run or fake a single migration and record it."""

from collections.abc import Callable
from functools import partial

from django.db.migrations import Migration
from django.db.migrations.state import ProjectState

from syzygy.database.journal.loader import History
from syzygy.database.journal.migration_lock import claim
from syzygy.migrate.steps.adapted_migration import AdaptedMigration
from syzygy.migrate.steps.database import Database
from syzygy.migrate.steps.resume.interrupted import find_point
from syzygy.migrate.steps.resume.progress import ResumeTarget
from syzygy.migrate.steps.step import MigrationRun, Step, StepKind
from syzygy.stages.ordering.overtaking import overtakes_dropped_column
from syzygy.stages.ordering.split import get_graph_key, get_key


def make_adapted(
    database: Database,
    history: History,
    migration: Migration,
    state: ProjectState,
    *,
    is_backward: bool,
) -> AdaptedMigration:
    """Return an ``AdaptedMigration`` that applies or unapplies a migration as written.

    ``state`` is the state of the database without the migration.
    """
    loader = history.loader
    key = get_key(migration)
    first, *others = [op.describe() for op in migration.operations] or [""]
    run_and_record: Callable[..., ProjectState]
    if is_backward:
        first = f"Unapply: {first}"
        run_and_record = history.unapply_migration
    else:
        first = first or "No operations"
        run_and_record = history.apply_migration
    precedes_dropped_column = database.is_in_use and overtakes_dropped_column(
        loader.graph, get_graph_key(migration), loader.applied_migrations
    )
    # When unapplying, look for applied migrations of this app that this release doesn't
    # have. They may have added columns, which SQLite must keep if it rebuilds a table.
    has_other_release = is_backward and bool(loader.get_unknown(migration.app_label))
    return AdaptedMigration(
        description="; ".join([first, *others]),
        migration=migration,
        state=state,
        owner=key,
        keeps_unknown_columns=precedes_dropped_column or has_other_release,
        migration_run=MigrationRun(migration, is_backward),
        claim=partial(claim, history.recorder, migration, is_applied=is_backward),
        run_and_record=run_and_record,
    )


def make_fake_step(
    history: History, migration: Migration, *, is_backward: bool
) -> Step:
    """Return a step that marks a migration applied or unapplied without running it."""
    migration_run = MigrationRun(migration, is_backward, is_fake=True)

    def run() -> None:
        if is_backward:
            history.unapply_migration(ProjectState(), migration, fake=True)
        else:
            claim(history.recorder, migration, is_applied=False)
            history.apply_migration(ProjectState(), migration, fake=True)
        if point := find_point(history.loader.journal, ResumeTarget.of(migration_run)):
            point.forget()

    outcome = "unapplied" if is_backward else "applied"
    return Step(
        kind=StepKind.MIGRATION,
        description=f"Mark {migration} as {outcome} without running it",
        run=run,
        owner=get_key(migration),
        migration_run=migration_run,
    )
