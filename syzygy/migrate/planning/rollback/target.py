"""Work out what ``migrate --rollback-to RELEASE`` has to unapply.

The answer is every applied migration that this code has and the named release doesn't.
There's one exception. If a newer data migration was inserted before one of the named
release's migrations, such as to fix rows for its constraint, both stay applied (see
:func:`find_staying_clean_ups`).

The journal's history of deployments plays no part in that choice. The history tells
which migrations were faked and which deployments to close. ``guards.py`` also uses it
to refuse a rollback that would unapply too much.
"""

from dataclasses import replace
from functools import partial

from django.core.management import CommandError
from django.db.migrations import Migration

from syzygy import conf
from syzygy.analysis.columns import get_name
from syzygy.analysis.graph import MigrationKey, get_ancestry
from syzygy.analysis.operation_info import Effect, analyze_migration
from syzygy.constants import UNNAMED
from syzygy.database.backends import get_backend
from syzygy.database.journal.loader import History, Loader
from syzygy.database.journal.records import (
    DeploymentRecord,
    Position,
    Status,
)
from syzygy.database.journal.releases import (
    Release,
    add_replaced,
    find_applied,
    get_fingerprint,
    get_migrations,
    read_shared_releases,
    using_shared_journal,
)
from syzygy.database.journal.tables import Journal
from syzygy.diagnostics import Paragraph, make_error
from syzygy.migrate.planning.selection import Rollback
from syzygy.stages.ordering.split import get_graph_key, get_whole_key
from syzygy.stages.schedule import MigrationPlan
from syzygy.utils import memo
from syzygy.utils.output import format_migration, format_time

_RELEASES_SHOWN = 10


def find_rollback(loader: Loader, name: str) -> Rollback:
    """Return the rollback to the release with this fingerprint or label.

    Raise ``CommandError``, listing the recorded releases, if the name can't be used.
    """
    read = partial(_read_shared_history, loader.journal)
    shared_history = memo.recall("deployments", read)
    named = read_shared_releases(loader.journal, name)
    migrations = _find_migrations(loader, named, name)
    kept = _add_squashes(loader, migrations)
    records = [record for release in named for record in release.find_records(name)]
    positions = [record.position for record in records if record.position]
    history = loader.journal.get_since(0)
    runs = {key: run for record in history for key, run in record.migrations.items()}
    for key in runs.keys() - kept:
        if runs[key].is_faked and _was_dropped_by_hand(loader, key):
            runs[key] = replace(runs[key], is_faked=False)
    # A new tenant gets all of its migrations at once, so only the public schema's
    # journal shows which of them were part of a deployment.
    deployed = set(runs).union(*(record.migrations for record in shared_history))
    return Rollback(
        name=name,
        fingerprint=get_fingerprint(migrations),
        records=records,
        kept=kept,
        deployed=_add_squashes(loader, add_replaced(loader, deployed)),
        settled=_find_settled(loader, shared_history, positions),
        bypassed=_find_bypassed(loader, shared_history, positions),
        runs=runs,
        deployments=[record for record in history if _ends(loader, record, kept)],
    )


def _was_dropped_by_hand(loader: Loader, key: MigrationKey) -> bool:
    """Return whether an applied migration only removes columns that are all gone."""
    if key not in loader.graph.nodes or key not in loader.applied_migrations:
        return False
    drops = [info.dropped for info in analyze_migration(loader.get_node(key))]
    fields = [drop for drop in drops if drop and drop.name]
    if not fields or fields != drops:
        return False
    state = loader.project_state(key, at_end=False)
    catalog = get_backend(loader.journal.connection).catalog
    names = [get_name(state, *field) for field in fields]
    return all(
        name
        and name.column
        and catalog.table_exists(name.table)  # It may have been renamed since.
        and not catalog.read_column(*name)
        for name in names
    )


def _read_shared_history(journal: Journal) -> list[DeploymentRecord]:
    with using_shared_journal(journal) as shared_journal:
        return shared_journal.get_since(0)


def _find_migrations(
    loader: Loader, named: list[Release], name: str
) -> set[MigrationKey]:
    """Return the migrations of the release with this name, or raise an error."""
    # A fingerprint is a hash of migration names. If it matches the running code or the
    # applied migrations, the release's migrations are known without a journal record.
    # This lets a pipeline roll back a first deployment that never created the journal,
    # because its "migrate --pre-deploy" was refused or only ran on a tenant's schema.
    with using_shared_journal(loader.journal):
        applied = find_applied(loader)
    for migrations in (get_migrations(loader), applied):
        if name == get_fingerprint(migrations):
            return migrations
    if name == UNNAMED:
        problem = "Name the release that you want to go back to."
    elif name == conf.get("MIGRATION_RELEASE"):
        problem = (
            f'"{name}" is this code\'s own label. Run the command from the newer '
            "release's code, and name the release to go back to."
        )
    elif named:
        return {key for release in named for key in release.migrations}
    else:
        problem = f'No release called "{name}" has run "migrate" on this database.'
    raise _make_name_error(loader, problem)


def _add_squashes(loader: Loader, keys: set[MigrationKey]) -> set[MigrationKey]:
    """Return ``keys`` plus any squashed migration that only replaces those keys."""

    def is_covered(key: MigrationKey) -> bool:
        if key in keys:
            return True
        squashed = loader.replacements.get(key)
        return squashed is not None and all(map(is_covered, squashed.replaces))

    return keys.union(filter(is_covered, loader.replacements))


def _find_settled(
    loader: Loader, history: list[DeploymentRecord], positions: list[Position]
) -> set[MigrationKey]:
    """Return the migrations that were already deployed before a release.

    ``positions`` are the points in the history of deployments at which the release ran
    ``migrate`` successfully. Migrations deployed before its first run are always
    included.

    A later run is ambiguous. Suppose that v1 runs ``migrate``, v2 deploys a new app,
    and then v1 is recorded again. Either a v1 pod restarted, or a newer commit switched
    the app off and so has the same migrations as v1. If another deployment has begun
    since that run, assume it was a newer commit, because a rollback usually targets the
    commit just before a deployment. The migrations deployed before that run (here, the
    new app's) are then included too. Otherwise, the run is ignored.
    """
    if not positions:
        return set()
    ended = [_find_ended(loader, history, [position]) for position in positions]
    last_id = history[-1].id if history else 0
    followed = [position for position in positions if position.last_rollout < last_id]
    return set.intersection(*ended) | _find_ended(loader, history, followed)


def _find_bypassed(
    loader: Loader, history: list[DeploymentRecord], positions: list[Position]
) -> set[MigrationKey]:
    """Return the migrations that may have been in use before a release ran ``migrate``.

    ``positions`` are the points in the history of deployments at which it did so.

    This includes migrations whose deployment never got past ``migrate --pre-deploy``
    before a release without them replaced it. Usually that deployment was abandoned,
    but it may have gone live, with someone forgetting to run ``migrate`` afterward.
    """
    newest = max((position.last_rollout for position in positions), default=0)
    latest = {key: record for record in history for key in record.migrations}
    withdrawn = {
        key
        for key, record in latest.items()
        if record.id <= newest and record.status is Status.COMPLETE
        if record.migrations[key].is_withdrawn
    }
    return _find_ended(loader, history, positions) | add_replaced(loader, withdrawn)


def _find_ended(
    loader: Loader, history: list[DeploymentRecord], positions: list[Position]
) -> set[MigrationKey]:
    """Return the migrations that were fully deployed at any of ``positions``.

    A position is a point in the journal's history of deployments.
    """
    keys: set[MigrationKey] = set()
    for record in history:
        # If a migration was deployed more than once, only the last time counts.
        keys -= record.migrations.keys()
        has_ended = any(position.is_after(record) for position in positions)
        if has_ended and record.status is not Status.ROLLED_BACK:
            keys.update(record.remaining)
    return add_replaced(loader, keys)


def _ends(loader: Loader, record: DeploymentRecord, kept: set[MigrationKey]) -> bool:
    """Return whether a rollback should close a deployment as rolled back.

    ``kept`` holds the migrations of the release that the rollback returns to.
    """
    if record.status is Status.ROLLED_BACK or not kept.isdisjoint(record.migrations):
        return False
    if not loader.get_known().isdisjoint(record.migrations):
        return True
    if all(loader.is_foreign(key, kept) for key in record.migrations):
        return False  # This may be another service's deployment.
    # The command is running from code that has none of the deployment's migrations,
    # such as the old release. It can't unapply those migrations, but it can clean up
    # their temporary changes using the journal, so let it close an open deployment.
    return bool(record.remaining) and not record.status.is_closed


# Listing the recorded releases in an error message.


def _make_name_error(loader: Loader, problem: str) -> CommandError:
    listing = Paragraph(
        "No releases are on record in this database yet, but you can roll back each "
        'app with "migrate APP NAME".'
    )
    if releases := read_shared_releases(loader.journal):
        listing = Paragraph(
            'These releases have run "migrate" on this database, newest first. Some '
            "may never have gone live.",
            code=_format_releases(loader, releases),
        )
    hint = (
        'If you aren\'t sure which one you need, run "migrate --status" from that '
        "release's code."
    )
    headline = f"{problem} Nothing was changed."
    error = make_error("unknown-release", headline, (listing, hint))
    error.returncode = 2  # As for any other invalid option.
    return error


def _format_releases(loader: Loader, releases: list[Release]) -> str:
    """Return a table of the newest releases, with one line for each fingerprint."""
    shown = releases[-_RELEASES_SHOWN:]
    labels = [_abbreviate(release.labels[::-1], limit=2) for release in shown]
    width = max(map(len, labels))
    lines: list[str] = []
    for release, label in zip(shown, labels, strict=True):
        names = filter(None, [label.ljust(width), release.fingerprint])
        cells = [*names, format_time(release.first_seen), _compare(loader, release)]
        lines.insert(0, "  ".join(cells))
    if releases != shown:
        lines.append('("migrate --status --format json" lists the older ones too.)')
    return "\n".join(lines)


def _compare(loader: Loader, release: Release) -> str:
    """Describe how a release differs from the running code."""
    migrations = get_migrations(loader)
    if migrations == release.migrations:
        return "this code"
    missing = sorted(migrations - _add_squashes(loader, release.migrations))
    if not missing:
        return "has all of this code's migrations"
    names = [format_migration(key) for key in missing]
    return f"doesn't have {_abbreviate(names, limit=2)}"


def _abbreviate(names: list[str], limit: int) -> str:
    text = ", ".join(names[:limit])
    return f"{text} and {len(names) - limit} more" if len(names) > limit else text


# Choosing the migrations to unapply.


def splits_squash(rollback: Rollback, loader: Loader) -> bool:
    """Return whether the rollback has to unapply only part of a squashed migration.

    That's only possible while the files that it replaces still exist.
    """
    kept = rollback.kept
    for key, squashed in loader.replacements.items():
        is_split = key not in kept and not kept.isdisjoint(squashed.replaces)
        if is_split and key in loader.graph.nodes:
            return loader.disk_migrations.keys() >= set(squashed.replaces)
    return False


def plan_rollback(rollback: Rollback, history: History) -> MigrationPlan:
    """Return the migration plan that unapplies what the named release doesn't have."""
    loader = history.loader
    keys = _find_newer(rollback, loader) - find_staying_clean_ups(rollback, loader)
    return [
        (migration, True)
        for migration in reversed(history.get_all_in_order())
        if get_graph_key(migration) in keys
    ]


def _find_newer(rollback: Rollback, loader: Loader) -> set[MigrationKey]:
    """Return the applied migrations that this code has and the old release doesn't."""
    applied = loader.graph.nodes.keys() & loader.applied_migrations.keys()
    return {key for key in applied if get_whole_key(key) not in rollback.kept}


def find_staying_clean_ups(rollback: Rollback, loader: Loader) -> set[MigrationKey]:
    """Return the newer data migrations that the old release's migrations depend on.

    For example, v1 adds a constraint in a migration that fails on existing rows. v2
    inserts a data migration before it to fix the rows, and both are then applied. A
    rollback to v1 keeps the constraint's migration because v1 has it, so the data
    migration that it now depends on stays applied too.
    """
    graph = loader.graph
    newer = _find_newer(rollback, loader)
    staying = (graph.nodes.keys() & loader.applied_migrations.keys()) - newer
    dependents = [key for key in staying if newer & graph.node_map[key].parents]
    needed = newer.intersection(get_ancestry(graph, dependents))
    return {key for key in needed if _only_changes_rows(loader.get_node(key))}


def _only_changes_rows(migration: Migration) -> bool:
    return {info.effect for info in analyze_migration(migration)} == {Effect.DATA_ONLY}
