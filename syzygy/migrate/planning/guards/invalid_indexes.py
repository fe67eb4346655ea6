"""Find invalid indexes left behind when a migration's concurrent build failed.

If CREATE INDEX CONCURRENTLY fails, PostgreSQL keeps the index but marks it as invalid.
Running the statement again then fails because the name is taken or, with IF NOT EXISTS,
silently accepts the invalid index. Syzygy didn't create the index, so it won't drop it.
"""

from collections.abc import Iterator, Sequence

from django.db.migrations import AddIndex, Migration, RemoveIndex, RunSQL
from django.db.migrations.state import ProjectState

from syzygy.analysis.fields import get_table
from syzygy.analysis.operation_info import OperationInfo, analyze
from syzygy.analysis.sql.actions import IndexAction, IndexVerb, find_index_actions
from syzygy.database.backends.base import Backend, InvalidIndex
from syzygy.diagnostics import Paragraph, Prose

_CONCURRENT_OPERATIONS = ("AddIndexConcurrently", "RemoveIndexConcurrently")


def find_invalid(
    backend: Backend,
    migrations: Sequence[Migration],
    state: ProjectState,
    *,
    is_backward: bool,
) -> list[InvalidIndex]:
    """Return the invalid indexes that these migrations would try to build again.

    Skip any that the migrations repair by dropping them first or by reindexing.
    ``migrations`` must be in the order they run, and ``state`` is the current state.
    The database is only queried if there's a concurrent build.
    """
    if backend.connection.vendor != "postgresql":
        return []
    builds: dict[str, str] = {}  # Maps index names to their tables.
    dropped = set()
    for info in _get_operations(migrations, is_backward=is_backward):
        for action in _find_actions(info, state, backend, is_backward=is_backward):
            if action.verb is IndexVerb.DROP:
                dropped.add(action.name)
            elif action.verb is IndexVerb.REINDEX:
                builds.pop(action.name, None)
            elif action.name not in dropped:
                builds[action.name] = action.table
    catalog = backend.catalog
    broken = [catalog.find_invalid_index(table, name) for name, table in builds.items()]
    return [index for index in broken if index]


def _get_operations(
    migrations: Sequence[Migration], *, is_backward: bool
) -> Iterator[OperationInfo]:
    for migration in migrations:
        infos = analyze(migration.operations, migration.app_label)
        running = [nested for info in infos for nested in info.running_operations]
        yield from reversed(running) if is_backward else running


def _find_actions(
    info: OperationInfo, state: ProjectState, backend: Backend, *, is_backward: bool
) -> Iterator[IndexAction]:
    operation = info.operation
    if isinstance(operation, RunSQL):
        sql = operation.reverse_sql if is_backward else operation.sql
        yield from find_index_actions(sql or "")
    elif isinstance(operation, AddIndex | RemoveIndex):
        if isinstance(operation, AddIndex):
            name, drops = operation.index.name, is_backward
        else:
            name, drops = operation.name, not is_backward
        is_concurrent = info.is_instance(*_CONCURRENT_OPERATIONS)
        if drops:
            yield IndexAction(IndexVerb.DROP, name)
        elif is_concurrent and info.model and info.model in state.models:
            table = backend.quote(get_table(info.model, state.models))
            yield IndexAction(IndexVerb.BUILD_CONCURRENTLY, name, table)


def advise_on_invalid(indexes: Sequence[InvalidIndex]) -> Prose:
    """Return advice on what to do before rerunning the command."""
    for index in indexes:
        # A second build would deadlock with the first and leave the index invalid.
        if index.builder:
            return (
                f"Process {index.builder} is still building {index.name}. Wait for it "
                "to finish before you run the command again."
            )
    drops = "\n".join(f"DROP INDEX CONCURRENTLY {index.name};" for index in indexes)
    return Paragraph(
        "A failed concurrent build leaves behind an invalid index that queries don't "
        "use. Drop it, then run the command again:",
        code=drops,
    )
