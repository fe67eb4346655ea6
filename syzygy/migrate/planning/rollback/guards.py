"""Refuse a ``migrate --rollback-to`` that would unapply the wrong migrations.

A rollback unapplies whatever the named release doesn't have. Usually that's exactly
what was deployed after it. These guards cover the cases where it isn't, or where the
command comes from a pipeline that's out of date. Each ``refuse_*()`` function raises
``CommandError``, while the ``diagnose_*()`` functions only yield warnings and notes.
"""

import shlex
from collections.abc import Iterator, Sequence
from datetime import datetime

from django.db.migrations import Migration

from syzygy.analysis.graph import MigrationKey
from syzygy.constants import Stage
from syzygy.database.backends import get_backend
from syzygy.database.journal.deployments import find_foreign_records, get_record_times
from syzygy.database.journal.loader import Loader
from syzygy.database.journal.records import Status
from syzygy.database.journal.releases import read_shared_releases
from syzygy.database.journal.tables import Journal
from syzygy.diagnostics import Diagnostic, Level, Paragraph, make_error
from syzygy.migrate.planning.selection import Rollback
from syzygy.stages.ordering.overtaking import may_overtake
from syzygy.stages.ordering.split import get_graph_key, get_key
from syzygy.utils.output import format_database_options, format_migration, format_names


def format_commands(target: str, alias: str) -> str:
    """Return a rollback's two commands for a target such as "--rollback-to v2"."""
    arguments = f"{target}{format_database_options(alias)}"
    return f"migrate --pre-deploy {arguments}\nmigrate {arguments}"


def refuse_missing_files(loader: Loader, rollback: Rollback) -> None:
    """Refuse to roll back the last deployment with code that doesn't have its files.

    Old code can still roll back a release that has only run ``migrate --pre-deploy``.
    """
    last = loader.journal.get_last_deployment(skip_rolled_back=True)
    if last is None or last.status not in {Status.APPLYING, Status.COMPLETE}:
        return
    applied = loader.applied_migrations.keys() & last.remaining
    if missing := applied - loader.get_known() - rollback.kept - rollback.settled:
        raise make_error(
            "rollback-without-file",
            f"This code doesn't have {format_migration(min(missing))}, so it can't "
            "unapply that migration. Nothing was changed.",
            "Run the command from the release that applied it.",
        )


def refuse_partial_squash(rollback: Rollback, selected: Sequence[Migration]) -> None:
    """Refuse to unapply a squashed migration if the old release has part of it."""
    for migration in selected:
        if not rollback.kept.isdisjoint(migration.replaces):
            raise make_error(
                "rollback-of-squash",
                f"{migration} is a squashed migration, and release {rollback.name} "
                "has some of the migrations that it replaces. Nothing was changed.",
                "Run the command from a commit that has the replaced files instead of "
                "the squashed one.",
            )


def refuse_needed_migration(
    loader: Loader, rollback: Rollback, selected: Sequence[Migration]
) -> None:
    """Refuse to unapply a migration if one that stays applied depends on it."""
    staying = loader.applied_migrations.keys() - set(map(get_graph_key, selected))
    for migration in selected:
        descendants = loader.graph.backwards_plan(get_graph_key(migration))
        for key in staying.intersection(descendants):
            dependent = loader.get_node(key)
            if not may_overtake(dependent, migration, loader.graph):
                raise make_error(
                    "rollback-of-dependency",
                    f"Release {rollback.name} has {dependent} but not {migration}, "
                    "which it now depends on. Nothing was changed.",
                    "Go back to a release that has both migrations or neither. Going "
                    "back further also drops the columns and tables added since then.",
                )


def refuse_older_migration(
    loader: Loader, rollback: Rollback, selected: Sequence[Migration]
) -> None:
    """Refuse to unapply migrations unless they were deployed after the named release.

    A relabeled app, an app that was switched off and on again, and a hotfix that was
    merged late all have migrations that the old release doesn't. Their tables and
    columns predate that release, so unapplying them would destroy older data.
    """
    recorded_again = []
    if rollback.deployments:
        recorded_again = find_foreign_records(loader, since=rollback.deployments[0])
    unrecorded, older = set(), set()
    for migration in selected:
        key = get_key(migration)
        is_rewritten = key in recorded_again or _is_renamed_row(loader, rollback, key)
        if key not in rollback.deployed or is_rewritten:
            unrecorded.add(key)
        elif not rollback.settled.isdisjoint([key, *migration.replaces]):
            older.add(key)
    if unrecorded:
        name = "rollback-of-unrecorded"
        reason = (
            "The journal has no record of deploying "
            f"{format_migration(min(unrecorded))}. It may have been renamed, rewritten "
            "or applied without Syzygy, or the journal may be from an older backup."
        )
    elif older:
        name = "rollback-of-older"
        reason = (
            f'That release ran "migrate" after {format_migration(min(older))} was '
            "deployed. The code may have been reverted without a rollback, the "
            "migration's app may have been switched off for a while, or it may be a "
            "hotfix that was merged late."
        )
    else:
        return
    # Never abbreviate this list, since the user will unapply whatever it leaves out.
    names = ", ".join(map(format_migration, sorted(unrecorded | older)))
    raise make_error(
        name,
        f"Rolling back to {rollback.name} would unapply {names}, which could destroy "
        "older data. Nothing was changed.",
        Paragraph(
            "Roll back one app at a time instead, where NAME is the last migration to "
            "keep. Keep every migration named above unless you can afford to lose its "
            "data. Run these before and after you switch releases:",
            code=format_commands("APP NAME", loader.journal.connection.alias),
        ),
        reason=reason,
    )


def _is_renamed_row(loader: Loader, rollback: Rollback, key: MigrationKey) -> bool:
    """Return whether a migration's row is older than every release that has it.

    Suppose a deployment relabels an app and fails with "table already exists". Someone
    renames the app's rows in ``django_migrations`` and tries again. The journal lists
    the migrations as part of that deployment, but their tables are much older.
    """
    if get_backend(loader.journal.connection).is_tenant:
        # Releases are recorded in the public schema, which a trial deployment to one
        # tenant doesn't touch. So a tenant's rows can be older than their release.
        return False
    applied = get_record_times(loader).get(key)
    times = [record.began for record in rollback.deployments]
    if applied is None or not _precedes(applied, times):
        return False
    # A retry resets a deployment's start time, but not when its release was recorded.
    releases = read_shared_releases(loader.journal)
    times += [release.first_seen for release in releases if key in release.migrations]
    return bool(times) and _precedes(applied, times)


def _precedes(time: datetime, others: list[datetime]) -> bool:
    # Compare whole seconds, which is all that older MySQL tables store.
    return all(time < other.replace(microsecond=0) for other in others)


def refuse_stale_command(
    loader: Loader, rollback: Rollback, selected: Sequence[Migration]
) -> None:
    """Refuse the second command of a rollback that has finished or was canceled.

    A rollback runs ``migrate --rollback-to`` twice, first with ``--pre-deploy`` and
    then without. If the second job is retried later, the newer release may be live
    again and would lose its columns.

    Allow the command if this release has never been the target of a ``--pre-deploy``
    rollback and no other rollback is in progress. The user is then rolling back with a
    single command, as is common in development. Also allow the command if it has
    nothing to do, since repeating it is harmless.
    """
    journal = loader.journal
    owners = [entry.owner for entry in journal.get_pending_rollbacks()]
    targets = {target for option, target in owners if option == "--rollback-to"}
    was_target = any(record.is_rollback_target for record in rollback.records)
    if rollback.fingerprint in targets or not (was_target or targets):
        return
    changed = _find_change_owners(journal) - loader.applied_migrations.keys()
    if not (selected or rollback.deployments or changed - rollback.kept):
        return
    target = f"--rollback-to {shlex.quote(rollback.name)}"
    raise make_error(
        "stale-rollback",
        f"No rollback to {rollback.name} is in progress, and a newer release may be "
        "live. Nothing was changed.",
        (
            "If this job is left over from an earlier rollback, don't retry it.",
            Paragraph(
                f"If you do want to go back to {rollback.name}, start over. Only run "
                "the second command once the newer release has stopped:",
                code=format_commands(target, journal.connection.alias),
            ),
        ),
        reason=(
            "The last rollback either named another release, has finished, or was "
            'canceled by another "migrate", such as one from a restarting pod.'
        ),
    )


def _find_change_owners(journal: Journal) -> set[MigrationKey]:
    """Return the migrations that have temporary changes."""
    entries = journal.get_entries()
    return {entry.owner for entry in entries if entry.key.kind.is_transitional}


def diagnose_target(
    loader: Loader, rollback: Rollback, selected: set[MigrationKey]
) -> Iterator[Diagnostic]:
    """Warn if the argument of ``--rollback-to`` may not be the intended release."""
    name = rollback.name
    fingerprints = dict.fromkeys(record.fingerprint for record in rollback.records)
    if len(fingerprints) > 1:
        yield Diagnostic(
            Level.WARNING,
            f'The label "{name}" was used for different sets of migrations, so the '
            "rollback keeps all of them.",
            advice="To go back to just one of them, use its fingerprint: "
            f"{format_names(fingerprints)}.",
        )
    if doubtful := sorted(selected & rollback.bypassed - rollback.settled):
        yield Diagnostic(
            Level.WARNING,
            f'Release {name} has run "migrate" since '
            f"{format_names(map(format_migration, doubtful))} was deployed.",
            advice="That's harmless if an old pod restarted. But if the app was only "
            "switched off for a while, unapplying its migrations destroys older data. "
            'In that case, roll back the other apps with "migrate APP NAME" instead.',
        )
    # Don't report postponed migrations as missing. Their temporary changes let the
    # release run without them.
    postponed = {
        key
        for key in loader.journal.get_open_migrations()
        if rollback.runs[key].stage is Stage.POST_DEPLOY
    }
    needed = rollback.kept & (loader.graph.nodes.keys() | rollback.runs.keys())
    if missing := sorted(needed - postponed - loader.applied_migrations.keys()):
        yield Diagnostic(
            Level.WARNING,
            f"Release {name} needs migrations that aren't applied: "
            f"{format_names(map(format_migration, missing))}.",
            advice='Before you start it, run "migrate --pre-deploy" from its code.',
        )


def diagnose_stops(
    rollback: Rollback, stops: Sequence[Migration], journal: Journal
) -> Iterator[Diagnostic]:
    """Yield a note that names an intermediate release to roll back to first.

    ``stops`` holds the migrations whose ``RequiredStop`` blocks a direct rollback.
    """
    if not stops:
        return
    last_stop = get_key(stops[-1])
    fingerprints = [
        release.fingerprint
        for release in read_shared_releases(journal)
        if rollback.kept < release.migrations and last_stop not in release.migrations
    ]
    if fingerprints:
        alias = journal.connection.alias
        yield Diagnostic(
            Level.NOTE,
            f"The last release without {stops[-1]} is {fingerprints[-1]}.",
            advice=Paragraph(
                "Go back to it first. Run these before and after you switch releases:",
                code=format_commands(f"--rollback-to {fingerprints[-1]}", alias),
            ),
        )
