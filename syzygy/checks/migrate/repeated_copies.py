"""Find the data migrations that would run again over the values they left behind."""

from collections.abc import Iterable, Iterator

from django.db.migrations import Migration

from syzygy.analysis.code import read_operation
from syzygy.analysis.operation_info import FieldOrModel, analyze_migration
from syzygy.checks.migrate.losses import Loss
from syzygy.checks.migrate.migration_code import read_code, runs_code
from syzygy.database.journal.records import DeploymentRecord
from syzygy.migrate.planning.called_off import may_deploy
from syzygy.migrate.planning.planner import Planner
from syzygy.stages.ordering.split import get_key
lazy from syzygy.stages.data_migrations.reverse_copies import find_reversed_code


def find_repeated_copies(planner: Planner) -> Iterator[Loss]:
    """Yield the data migrations that would copy again over the values they left."""
    if not may_deploy(planner):
        return
    candidates = [
        migration
        for migration in planner.schedule.running
        if runs_code(planner, migration)
    ]
    history = planner.journal.get_since(0) if candidates else []
    for migration in candidates:
        key = get_key(migration)
        if _has_left_values(planner, migration, history):
            yield Loss(
                key,
                "repeated-copy",
                "This copy was rolled back, but the values that it wrote are still "
                "there. Running it again may overwrite them.",
                "If a pod has restarted, carry on with the rollback. Otherwise, back "
                "up those values first.",
            )


def _has_left_values(
    planner: Planner, migration: Migration, history: list[DeploymentRecord]
) -> bool:
    """Return whether code copied a removed field, and its rollback kept the copy."""
    key = get_key(migration)
    reverted = [
        record
        for record in history
        if key in record.migrations and record.migrations[key].is_reverted
    ]
    if not reverted:
        return False
    record, files = reverted[-1], planner.loader.disk_migrations
    # The same rollback may have undone a later release, which removed the source.
    runs = record.migrations | {
        other: run
        for item in history
        for other, run in item.migrations.items()
        if item.id > record.id and run.is_reverted
    }
    infos = {k: analyze_migration(files[k]) for k in runs.keys() & files.keys()}
    # Code that can't be followed may copy anything.
    readings = map(read_operation, analyze_migration(migration))
    is_hidden = any(reading.why_unfollowed for reading in readings)
    words = None if is_hidden else read_code(migration)
    # The migrations that remove the copy's source, and those that add its target.
    sources = [k for k in infos if _names(words, (info.dropped for info in infos[k]))]
    targets = [k for k in infos if _names(words, (info.added for info in infos[k]))]
    if not sources:
        return False
    if targets:
        redeployed = {
            k for item in history if item.id > record.id for k in item.migrations
        }
        staying = planner.loader.applied_migrations.keys() - redeployed
        return not staying.isdisjoint(targets)
    # The target is older, so the danger is a source that has come back empty.
    is_emptied = any(runs[other].is_reverted for other in sources)
    return is_emptied and not find_reversed_code(files[key])


def _names(words: set[str] | None, items: Iterable[FieldOrModel | None]) -> bool:
    """Return whether code has the name of any of these fields, models, or tables."""
    for model, name in filter(None, items):
        names = (
            {name.lower(), f"{name.lower()}_id"}
            if name
            else {model[1], "_".join(model)}
        )
        if words is None or names & words:
            return True
    return False
