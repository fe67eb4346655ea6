"""Decides which of the objects that ``backfill`` has prebuilt a command drops."""

from syzygy.constants import Stage
from syzygy.journal.loader import History
from syzygy.journal.records import Entry, Kind
from syzygy.journal.tables import Journal
from syzygy.planning.selection import Selection
from syzygy.stages.description import flatten
from syzygy.stages.fields import get_table
from syzygy.stages.ordering import ADDITIONS
from syzygy.stages.split import get_key
from syzygy.utils.states import model_key


def find_before_rollout(
    journal: Journal, history: History, selection: Selection
) -> list[Entry]:
    """Return the prebuilt objects that the new release may violate.

    ``backfill --post-deploy`` has built these. The objects of one migration are
    obsolete together.
    """
    built = [
        entry
        for entry in journal.get_entries()
        if entry.prebuilt_for is Stage.POST_DEPLOY
        and entry.key.kind is not Kind.PREBUILT_COLUMN
    ]
    if not built:
        return []
    known = history.loader.get_known()
    altered_tables = _find_altered_tables(journal, history, selection)
    owners = set()
    for entry in built:
        is_abandoned = entry.owner not in known or selection.withdraws(entry.owner)
        if is_abandoned or entry.key.table in altered_tables:
            owners.add(entry.owner)
    return [entry for entry in built if entry.owner in owners]


def _find_altered_tables(
    journal: Journal, history: History, selection: Selection
) -> set[str]:
    """Return the tables in which the new release does more than add something."""
    postponed = journal.get_postponed_by_deployed()
    models = history.get_state().models
    tables = set()
    for migration in selection.migrations:
        if get_key(migration) in postponed:
            continue
        for operation in flatten(migration.operations):
            if isinstance(operation, ADDITIONS):
                continue
            model = model_key(operation, migration.app_label)
            if model:
                tables.add(get_table(model, models))
    return tables


def find_after_rollout(
    journal: Journal, history: History, selection: Selection
) -> list[Entry]:
    """Return the prebuilt objects whose migrations are faked or withdrawn."""
    known = history.loader.get_known()
    applied = known.intersection(history.loader.applied_migrations)
    obsolete = []
    for entry in journal.get_entries():
        if not entry.prebuilt_for:
            continue
        # If the owner had really run, it would have taken over the object.
        is_owner_faked = entry.owner in applied
        if is_owner_faked or selection.withdraws(entry.owner):
            obsolete.append(entry)
    return obsolete
