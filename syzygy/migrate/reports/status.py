"""Implement ``migrate --status``: where the deployment stands, and what to run next.

The report comes from the journal and ``django_migrations`` rather than the migration
files, so both releases see the same state. The files are only needed to name the
running release and to give advice between deployments. Reading the status doesn't take
any locks.
"""

import shlex
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any, NamedTuple

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.exceptions import (
    BadMigrationError,
    CircularDependencyError,
    NodeNotFoundError,
)
from django.db.migrations.recorder import MigrationRecorder
from django.utils import timezone
from django.utils.text import capfirst

from syzygy import conf
from syzygy.analysis.graph import MigrationKey
from syzygy.constants import Stage
from syzygy.database.backends import get_backend
from syzygy.database.backends.errors import Declined
from syzygy.database.backends.replicas import find_replicas
from syzygy.database.journal.loader import History, Loader
from syzygy.database.journal.records import DeploymentRecord, Entry, Status
from syzygy.database.journal.releases import (
    Release,
    get_fingerprint,
    get_migrations,
    read_releases,
    using_shared_journal,
)
from syzygy.database.journal.tables import Journal, TolerantJournal
from syzygy.diagnostics import Diagnostic, Layout, Level, render
from syzygy.diagnostics.parts import join_prose
from syzygy.migrate.planning.guards import newer_release, rewritten_history
from syzygy.migrate.planning.rollback.pending import (
    find_first_stages,
    find_second_stages,
)
from syzygy.stages.recipes import EXPLAIN
from syzygy.utils.output import (
    format_database_options,
    format_migration,
    format_names,
    is_verbose,
    pluralize,
)

# Each of these is formatted with an age, such as "2 minutes".
_STARTED = "A deployment started {} ago"
_DESCRIPTIONS = {
    Status.EXPANDING: f"{_STARTED}, but its pre-deploy stage hasn't finished.",
    Status.EXPANDED: f"{_STARTED}. Only its pre-deploy stage has finished.",
    Status.APPLYING: f'{_STARTED}, but "migrate" hasn\'t finished.',
    Status.COMPLETE: "The last deployment finished {} ago.",
    Status.ROLLING_BACK: f"{_STARTED} and is being rolled back.",
    Status.ROLLED_BACK: "The last deployment was rolled back {} ago.",
}
_NOTHING = "Nothing."
_SECONDS_PER_UNIT = {
    "day": 86_400,
    "hour": 3_600,
    "minute": 60,
}

# Errors that loading the migrations can raise after a bad merge or a missing import.
_BROKEN_FILES = (
    AttributeError,
    BadMigrationError,
    CircularDependencyError,
    ImportError,
    NameError,
    NodeNotFoundError,
    SyntaxError,
    TypeError,
    ValueError,
)


class ReleaseNames(NamedTuple):
    """The running release's label and fingerprint. ``--rollback-to`` accepts either."""

    label: str | None
    # None if the migration files can't be loaded.
    fingerprint: str | None

    def describe(self) -> str:
        """Return a sentence that gives the release's label and fingerprint."""
        fingerprint = self.fingerprint or "unknown"
        name = f"{self.label} ({fingerprint})" if self.label else fingerprint
        return f"This code is release {name}."


@dataclass(frozen=True)
class StatusReport:
    """Everything that ``migrate --status`` reports about a database."""

    alias: str
    # The unfinished deployments plus the most recent one, oldest first.
    deployments: list[DeploymentRecord]
    # The arguments for each command that's still needed to finish a rollback: any
    # "migrate --pre-deploy" that has to be rerun, and then the plain "migrate".
    first_stages: list[list[str]]
    second_stages: list[list[str]]
    applied: set[MigrationKey]
    postponed: list[MigrationKey]
    temporary: list[Entry]
    # A description of the process that is migrating, if there is one.
    lock_holder: str | None
    # The aliases of the read replicas.
    replicas: list[str]
    # Messages about journal rows that were skipped, either because a newer version of
    # Syzygy wrote them (unreadable) or because no version could have (malformed).
    unreadable: list[str]
    malformed: list[str]
    # The next step to suggest when no deployment is in progress.
    idle_step: str = _NOTHING
    # If the lock holder couldn't be determined, the reason why.
    lock_problem: str = ""

    @property
    def next_step(self) -> str:
        """A sentence that says what to do next, including the command to run."""
        option = format_database_options(self.alias)
        if self.lock_holder:
            return "Wait for the process that holds the migration lock to finish."
        if self.unreadable:
            return f'Run "migrate --status{option}" with a newer version of Syzygy.'
        if self.malformed:
            return "Repair the journal as described in the warning."
        return self._get_deployment_step(option)

    def _get_deployment_step(self, option: str) -> str:
        # The old release doesn't have the new migrations, so running these commands
        # from its code would only do part of the job.
        code = "from the new release's code"
        if self.first_stages:
            command = _join_commands(self.first_stages, option)
            return f"Before you switch back to the old release, rerun {command} {code}."
        if self.second_stages:
            command = _join_commands(self.second_stages, option)
            if key := self._find_migration_to_revert():
                code += f" (the one with {format_migration(key)})"
            return f"Once only the old release is running, run {command} {code}."
        unfinished = self._find_last_unfinished_deployment()
        if unfinished is None:
            return self.idle_step
        if unfinished.status is Status.ROLLING_BACK:
            return (
                "A rollback was left unfinished. To resume it, start over with "
                f'"migrate --pre-deploy --rollback-to RELEASE{option}" {code}. To '
                f'cancel it, run "migrate --pre-deploy{option}".'
            )
        if unfinished.status is Status.EXPANDING:
            return f'Before the rollout, run "migrate --pre-deploy{option}" {code}.'
        return (
            f'Once the old release has stopped, run "migrate{option}" from the release '
            "that's live."
        )

    def _find_migration_to_revert(self) -> MigrationKey | None:
        """Return the last migration that a rollback has yet to unapply."""
        for record in reversed(self.deployments):
            if record.status is not Status.ROLLING_BACK:
                continue
            for key, recorded in reversed(record.migrations.items()):
                if key in self.applied or recorded.first_part:
                    return key
        return None

    @property
    def is_idle(self) -> bool:
        """Whether we know for sure that no deployment is in progress."""
        if self.unreadable or self.malformed:
            return False
        return self._find_last_unfinished_deployment() is None

    def _find_last_unfinished_deployment(self) -> DeploymentRecord | None:
        for record in reversed(self.deployments):
            if not record.status.is_closed:
                return record
        return None


def _join_commands(commands: list[list[str]], option: str) -> str:
    return " and then ".join(
        f'"migrate {shlex.join(arguments)}{option}"' for arguments in commands
    )


def read_status(connection: BaseDatabaseWrapper) -> StatusReport:
    """Return a database's status report, without changing anything."""
    journal = TolerantJournal(connection)
    records = journal.get_open()
    applied = set(MigrationRecorder(connection).applied_migrations())
    postponed = _find_postponed(applied, records)
    last_record = journal.get_last_deployment()
    if last_record and last_record not in records:
        # A rollback with "migrate APP NAME" leaves the deployment marked as complete in
        # the journal. Report the deployment as rolling back if the journal has an
        # unfinished rollback for one of the apps that it migrated.
        apps = {entry.key.column for entry in journal.get_pending_rollbacks()}
        is_reverted = any(app_label in apps for app_label, _ in last_record.migrations)
        if is_reverted and last_record.status is Status.COMPLETE:
            last_record = replace(last_record, status=Status.ROLLING_BACK, ended=None)
        records.append(last_record)
    backend = get_backend(connection)
    lock_holder = None
    lock_problem = ""
    try:
        with backend.optional():
            lock_holder = backend.migration_lock.describe_holder()
    except Declined as reason:
        lock_problem = f"unknown ({reason})"
    report = StatusReport(
        alias=connection.alias,
        deployments=records,
        first_stages=find_first_stages(journal),
        second_stages=find_second_stages(journal),
        applied=applied,
        postponed=postponed,
        temporary=journal.get_entries(),
        lock_holder=lock_holder,
        lock_problem=lock_problem,
        unreadable=sorted(journal.problems),
        malformed=sorted(journal.malformed),
        replicas=find_replicas(connection),
    )
    if not report.is_idle:
        return report
    if report.temporary:
        advice = _advise_on_leftovers(report, History(connection))
    else:
        advice = _advise_on_code(journal)
    return replace(report, idle_step=advice)


def name_release() -> ReleaseNames:
    """Return the running release's names, even if its migration files are broken."""
    try:
        fingerprint = get_fingerprint(get_migrations(Loader(None)))
    except _BROKEN_FILES:
        fingerprint = None
    return ReleaseNames(conf.get("MIGRATION_RELEASE") or None, fingerprint)


def serialize_releases(connection: BaseDatabaseWrapper) -> dict[str, object]:
    """Return the running release and all recorded releases, for ``json.dumps()``.

    "releases" is ``None`` if this user can't read their table.
    """
    label, fingerprint = name_release()
    try:
        with (
            using_shared_journal(Journal(connection)) as journal,
            get_backend(connection).optional(),
        ):
            releases = list(map(_serialize_release, read_releases(journal)))
    except Declined:
        releases = None
    running = {"name": label or fingerprint, "fingerprint": fingerprint}
    return {"release": running, "releases": releases}


def _serialize_release(release: Release) -> dict[str, object]:
    return {
        "fingerprint": release.fingerprint,
        "labels": release.labels,
        "first_seen": _serialize_time(release.first_seen),
    }


def _advise_on_code(journal: Journal) -> str:
    """Return advice for code that's ahead of an idle database, or behind it."""
    connection = journal.connection
    try:
        loader = Loader(connection)
        pending = loader.get_unapplied()
    except _BROKEN_FILES as error:
        return f"Fix the migration files. {error}"
    if not pending:
        return _advise_on_newer(loader, journal)
    count = pluralize(len(pending), "pending migration")
    command = f"migrate --pre-deploy{format_database_options(connection.alias)}"
    # Say "if", because this may be a release that was just rolled back and shouldn't be
    # deployed again as it is.
    return f'This code has {count}. If you want to deploy it, start with "{command}".'


def _advise_on_newer(loader: Loader, journal: Journal) -> str:
    """Return advice for code that has no pending migrations."""
    newer = newer_release.find_deployed_later(loader, journal)
    if not newer:
        return _NOTHING
    migrations = format_names(map(format_migration, sorted(newer)))
    # Don't suggest a command. The newer release may be live, or its files may have been
    # deleted on purpose, and a rollback would drop its data.
    return (
        f"There's nothing to run from this code, but it doesn't have {migrations}, "
        "which another release applied. It may not work with this database. If you're "
        f'returning to this code, see "{EXPLAIN} rollback".'
    )


def _advise_on_leftovers(report: StatusReport, history: History) -> str:
    """Return advice on temporary changes that remain after all deployments ended."""
    stranded = rewritten_history.find_stranded(history)
    if stranded:
        warning = rewritten_history.diagnose_stranded(history.loader, stranded)
        reason, advice = join_prose(warning.reason), join_prose(warning.advice)
        return f"{warning.headline} {reason} {advice}"
    owners = {entry.owner for entry in report.temporary}
    known = history.loader.get_known()
    withdrawn = owners.intersection(history.loader.journal.get_withdrawn())
    if withdrawn & known:
        # Another release was deployed without these migrations, but this code may still
        # be live and relying on their temporary changes.
        migrations = format_names(map(format_migration, sorted(withdrawn & known)))
        command = f"migrate --pre-deploy{format_database_options(report.alias)}"
        return (
            f"Another release was deployed without {migrations}. If that release is "
            "live, run --status from its code. If this code is live or you want to "
            f'deploy it, start with "{command}".'
        )
    unknown = report.applied - known
    if owners <= unknown:
        changes = format_names(entry.describe() for entry in report.temporary)
        migrations = format_names(map(format_migration, sorted(owners)))
        return (
            "There's nothing to run from this code. Another release applied "
            f"{migrations}, so its temporary changes remain ({changes}). If it's live, "
            "run --status from its code. If you've abandoned it, only its code can "
            f'unapply its migrations; see "{EXPLAIN} rollback".'
        )
    app_labels = {app_label for app_label, _ in owners - unknown}
    if all(map(history.loader.is_foreign, owners - unknown)):
        return (
            "There's nothing to run from this code, which doesn't migrate "
            f"{format_names(sorted(app_labels))}. For advice on the temporary changes, "
            "run --status from code that does."
        )
    targets = [
        [app_label, _find_last_applied(history, app_label)]
        for app_label in sorted(app_labels & history.loader.migrated_apps)
    ]
    # Fall back on placeholders. The app may have no migrations left, or the leftover
    # may be something built ahead of time, such as an index, that doesn't belong to any
    # migration.
    targets = targets or [["APP", "LAST_APPLIED_MIGRATION"]]
    command = _join_commands(targets, format_database_options(report.alias))
    # The advice says "from this same code" because the command targets the last applied
    # migration that this code knows of, such as shop.0003. If a newer release has
    # applied shop.0004, running "migrate shop 0003" from its code would unapply 0004.
    advice = "Some temporary changes are left over. To remove them,"
    if withdrawn:
        migrations = format_names(map(format_migration, sorted(withdrawn)))
        advice = (
            f"If a release with {migrations} is live, run --status from its code. "
            "Otherwise, to remove the leftover temporary changes,"
        )
    return (
        f"{advice} fix any rows that violate the models, then run {command} from this "
        "same code."
    )


def _find_last_applied(history: History, app_label: str) -> str:
    """Return the name of an app's last applied migration, or "zero" if there's none.

    With this target, ``migrate`` neither applies nor unapplies anything. The app's
    latest migration file wouldn't be a safe target. After a rollback, migrating to it
    would reapply the rolled-back migrations, including any that drop data.
    """
    pending = history.loader.get_unapplied()
    for migration in reversed(history.get_all_in_order()):
        if migration.app_label == app_label and migration not in pending:
            return migration.name
    return "zero"


def _find_postponed(
    applied: set[MigrationKey], records: list[DeploymentRecord]
) -> list[MigrationKey]:
    """Return the post-deploy migrations that the deployments have yet to apply."""
    postponed = []
    for record in records:
        if record.status is Status.ROLLING_BACK:
            continue
        for key, migration in record.migrations.items():
            if migration.stage is Stage.POST_DEPLOY and key not in applied:
                postponed.append(key)
    return postponed


def as_text(report: StatusReport, layout: Layout) -> str:
    """Return a report as text for a terminal."""
    lines = [name_release().describe()]
    for record in report.deployments:
        age = _format_age(record.ended or record.began)
        lines.append(_DESCRIPTIONS[record.status].format(age))
        is_applied = report.applied.issuperset(record.migrations)
        if record.status is Status.COMPLETE and not is_applied:
            lines.append("Some of its migrations aren't currently applied.")
    if not (report.deployments or report.unreadable or report.malformed):
        lines.append("No deployments have been recorded.")
    if report.next_step == _NOTHING:
        lines.append("The database is up to date.")
    postponed = [format_migration(key) for key in report.postponed]
    lines += _format_section("Postponed migrations:", postponed)
    changes = [_describe_entry(entry) for entry in report.temporary]
    lines += _format_section("Temporary changes:", changes)
    problems = [*report.unreadable, *report.malformed]
    lines += render([Diagnostic(Level.WARNING, text) for text in problems], layout)
    lines += _format_section("Replicas:", report.replicas)
    lock_holder = report.lock_holder or report.lock_problem or "not held"
    lines.append(f"Migration lock: {lock_holder}")
    if report.next_step != _NOTHING:
        lines += ["", f"Next: {report.next_step}"]
    return "\n".join(lines)


def _format_section(heading: str, items: list[str]) -> list[str]:
    """Return the heading and the indented items, or no lines if there are no items."""
    return [heading, *(f"  {item}" for item in items)] if items else []


def _describe_entry(entry: Entry) -> str:
    details = f" (for {format_migration(entry.owner)}, {_format_age(entry.since)} ago)"
    return capfirst(entry.describe()) + (details if is_verbose() else "")


def _format_age(moment: datetime) -> str:
    """Return the time since ``moment`` in its largest unit, such as "3 hours"."""
    age = timezone.now() - moment
    seconds = max(0, int(age.total_seconds()))
    for unit, unit_seconds in _SECONDS_PER_UNIT.items():
        count = seconds // unit_seconds
        if count >= 2:
            return f"{count} {unit}s"
    return pluralize(seconds, "second")


def as_json(report: StatusReport) -> dict[str, Any]:
    """Return a report as data for ``json.dumps()``. Times are in ISO 8601."""
    return {
        **serialize_releases(connections[report.alias]),
        "rollouts": [_serialize_deployment(record) for record in report.deployments],
        "postponed": [".".join(key) for key in report.postponed],
        "temporary": [_serialize_entry(entry) for entry in report.temporary],
        "warnings": report.unreadable + report.malformed,
        "replicas": report.replicas,
        "lock": report.lock_holder or report.lock_problem or None,
        "next": report.next_step,
    }


def _serialize_time(moment: datetime) -> str:
    # With USE_TZ = False, the journal has naive times in the project's time zone.
    return moment.astimezone(UTC).isoformat()


def _serialize_deployment(record: DeploymentRecord) -> dict[str, object]:
    ended = None
    if record.ended:
        ended = _serialize_time(record.ended)
    return {
        "id": record.id,
        "status": record.status.name.lower(),
        "began": _serialize_time(record.began),
        "ended": ended,
        "migrations": [".".join(key) for key in record.migrations],
    }


def _serialize_entry(entry: Entry) -> dict[str, object]:
    return {
        "kind": entry.key.kind.value,
        "table": entry.key.table,
        "column": entry.key.column,
        "migration": ".".join(entry.owner),
        "since": _serialize_time(entry.since),
    }
