"""Play a history by building each release and deploying it with its pipeline."""

import json
import logging
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from pathlib import Path

from django.test import override_settings

from tests.generative.simulator import extras, source
from tests.generative.simulator.changes import (
    DecideReplacement,
    DeclaredStage,
    RenameColumn,
    RenameModel,
    StartSecondBranch,
)
from tests.generative.simulator.commands import (
    KILLED_BEFORE,
    Command,
    Pause,
    Report,
    Status,
    run_command,
)
from tests.generative.simulator.databases import Database, Schema
from tests.generative.simulator.design import APP_LABELS, Design
from tests.generative.simulator.history import (
    Extra,
    History,
    Pipeline,
    PullRequest,
    Rollout,
)
from tests.generative.simulator.partitions import partition_tables
from tests.generative.simulator.project import Checkout
from tests.generative.simulator.reference import Reference, compare_schemas
from tests.generative.simulator.release import SimulatedRelease
from tests.generative.simulator.restrictions import find_shared_restrictions
from tests.generative.simulator.results import Outcome, Result, Stop
from tests.generative.simulator.traffic import Traffic
from tests.support import resuming
from tests.support.clock import frozen_clock, frozen_defaults
from tests.support.offered_commands import find_accepted_losses

logger = logging.getLogger(__name__)


class RolloutRefused(Exception):
    """``migrate --pre-deploy`` has declined on purpose, and has changed nothing."""


@dataclass(frozen=True)
class Build:
    """The files of a release, and the schema that plain Django creates from them."""

    project: Checkout
    schema: Schema


class Simulation:
    """One run of one history.

    Between rollouts, one release is live in the role "old". It is that of ``deployed``,
    which is older than ``latest`` if a rollout was abandoned or rolled back.
    """

    deployed: Build
    latest: Build

    def __init__(
        self,
        history: History,
        folder: Path,
        database: Database,
        plain_database: Database,
    ) -> None:
        if database.vendor != "postgresql":
            history = replace(
                history, has_large_tables=False, extra=Extra.NONE, has_partitions=False
            )
        self.history = history
        self.folder = folder
        self.database = database
        self.reference = Reference(plain_database)
        self.traffic = Traffic()
        self.rollouts = 0
        self.refusals = 0
        # Whether all migrations of the latest release are applied.
        self.is_complete = True
        # Whether plain Django has applied this rollout to rows like the live ones.
        self.are_rows_proven = False
        self.runs_backfill = False
        self.has_branches = False
        # The last release that was deployed completely, and those that have followed.
        self.designs: list[Design] = []
        # The tables for which their migrations have an ignore comment.
        self.accepted_gaps: set[str] = set()
        # Whether a kill on MySQL may have come between two statements of a migration.
        self.is_half_applied = False

    def run(self) -> Result:
        """Play the history on empty databases, in its time zone."""
        history = self.history
        with (
            override_settings(TIME_ZONE=history.time_zone, USE_TZ=history.use_tz),
            frozen_defaults(),
        ):
            return self._play()

    def _play(self) -> Result:
        self.database.reset()
        self.reference.database.reset()
        try:
            self._install_first_release()
            for rollout in self.history.rollouts:
                self.rollouts += 1
                self._roll_out(rollout)
        except Stop as stop:
            message = " ".join(str(stop).split())
            return Result(stop.outcome, message, self.rollouts, self.refusals)
        finally:
            self.traffic.stop("old")
            self.traffic.stop("new")
        return Result(Outcome.OK, "", self.rollouts, self.refusals)

    def _install_first_release(self) -> None:
        empty = Checkout.start(self.folder / "empty", self.database)
        self.latest = self.deployed = self._build(empty, [self.history.first_release])
        self._migrate()
        if self.history.has_partitions:
            partition_tables(self.database)
        compare_schemas(
            self.database.read_schema(), self.latest.schema, "the first migrate"
        )
        self._start("old", self.deployed)
        self.traffic.keys += [next(self.traffic.numbers), next(self.traffic.numbers)]

    def _build(self, previous: Checkout, pull_requests: list[PullRequest]) -> Build:
        """Merge pull requests, and let plain Django apply their migrations."""
        project = previous.copy_to(self.folder / f"release_{self.rollouts}")
        merged = []
        for pull_request in pull_requests:
            files = project.get_migration_files()
            project.merge(pull_request)
            if project.get_migration_files() != files:
                merged.append(pull_request)
            self.traffic.note_exemptions(project.design)
        try:
            self.traffic.keys += self.reference.migrate(project)
        except Stop as stop:
            if self._only_djangos_files_work(previous, project, merged):
                message = f"Django can apply its own files, but not Syzygy's: {stop}"
                raise Stop(Outcome.COMMAND, message) from stop
            raise
        return Build(project, self.reference.database.read_schema())

    def _only_djangos_files_work(
        self, previous: Checkout, project: Checkout, merged: list[PullRequest]
    ) -> bool:
        """Return whether Syzygy's makemigrations is why a release can't be applied.

        Both sets of files are tried on empty tables, to give them the same chance.
        """
        if self.reference.can_migrate(previous, project):
            return False
        plain_project = replace(
            previous.copy_to(self.folder / "written_by_django"),
            database=self.reference.database,
            is_plain=True,
        )
        plain_project.database.reset()
        try:
            for pull_request in merged:
                plain_project.merge(pull_request)
        except Stop:
            return False
        has_same_models = plain_project.design.models == project.design.models
        return has_same_models and self.reference.can_migrate(previous, plain_project)

    def _roll_out(self, rollout: Rollout) -> None:
        logger.info("=== Rollout %s: %s", self.rollouts, rollout.pipeline)
        if self.is_complete:
            self._add_resting_rows()
            self.designs = [self.latest.project.design]
            self.accepted_gaps.clear()
        self.latest = self._build(self.latest.project, rollout.pull_requests)
        project = self.latest.project
        self.designs.append(project.design)
        self.traffic.restrictions = find_shared_restrictions(self.designs)
        self.accepted_gaps.update(_find_accepted_gaps(rollout, project.design))
        self.traffic.tables_with_gaps |= self.accepted_gaps
        self.are_rows_proven = self.is_complete and bool(self.reference.resting_keys)
        self._correct_rows()
        self.runs_backfill = rollout.runs_backfill
        self.has_branches = _has_branches(rollout)
        pipelines = {
            Pipeline.NORMAL: self._deploy,
            Pipeline.REPEATED: self._deploy_repeating_commands,
            Pipeline.FORGOTTEN: self._deploy_without_post_deploy,
            Pipeline.ABANDONED: self._abandon,
            Pipeline.DOWNTIME: self._deploy_with_downtime,
            Pipeline.FAKED: self._deploy_by_hand,
            Pipeline.KILLED: lambda: self._deploy_killing_commands(rollout),
            Pipeline.APP_ROLLBACK: self._deploy_and_roll_back_app,
            Pipeline.ROLLBACK: self._deploy_and_roll_back,
            Pipeline.KILLED_ROLLBACK: lambda: self._deploy_and_kill_rollback(rollout),
            Pipeline.ABANDONED_ROLLBACK: self._abandon_and_roll_back,
        }
        try:
            if _has_breaking_rename(rollout):
                self._deploy_rename(rollout)
            else:
                pipelines[rollout.pipeline]()
        except RolloutRefused:
            self.refusals += 1
            self._deploy_with_downtime()

    # The pipelines.

    def _deploy(self) -> None:
        self._begin_rollout()
        self._stop("old")
        self._post_deploy()
        self._promote_new_release()

    def _deploy_repeating_commands(self) -> None:
        has_postponed_migrations = not self.is_complete
        self._pre_deploy()
        schema = self.database.read_schema()
        self._migrate("--pre-deploy")
        if self.database.read_schema() != schema:
            raise Stop(Outcome.COMMAND, "a second --pre-deploy has changed the schema")
        self._start("new", self.latest)
        self.traffic.serve()
        # For those, the rows would need a correction first.
        if not has_postponed_migrations:
            self._migrate(build=self.deployed)
            self.traffic.step = "migrate by a pod of the old release"
            self.traffic.serve()
        self._stop("old")
        self._migrate()
        self._post_deploy()
        self._promote_new_release()

    def _deploy_without_post_deploy(self) -> None:
        self._begin_rollout()
        self._stop("old")
        self._promote_new_release()

    def _abandon(self) -> None:
        self._begin_rollout()
        self._stop("new")

    def _deploy_with_downtime(self) -> None:
        """Apply all migrations while no release is live, as after a refusal."""
        self.traffic.stop("old")
        report = self._try_migrate()
        if "was rolled back or replaced" in report.error:  # It's meant to return.
            report = self._try_migrate(*find_accepted_losses(report.error))
        if report.status is Status.ROWS_REJECTED and not self.are_rows_proven:
            raise Stop(
                Outcome.IMPOSSIBLE,
                f"the rows need a correction halfway: {report.error}",
            )
        self._check_success(report)
        self._start("new", self.latest)
        self._check_complete()
        self._promote_new_release()

    def _deploy_rename(self, rollout: Rollout) -> None:
        """Run both stages without the old release, which a rename breaks."""
        self.traffic.stop("old")
        if rollout.pipeline is Pipeline.KILLED:
            command = self._make_command(["migrate", "--pre-deploy"])
            self._run(replace(command, kill_at=rollout.kill_pre_deploy_at))
        self._pre_deploy()
        self._start("new", self.latest)
        self.traffic.serve()
        self._correct_rows()
        if rollout.pipeline is not Pipeline.FORGOTTEN:
            self._post_deploy()
        self._promote_new_release()

    def _deploy_by_hand(self) -> None:
        """Let plain Django act as an administrator, then run ``migrate --fake``."""
        if not self.are_rows_proven:
            self._deploy()
            return
        self.traffic.stop("old")
        [(last_id,)] = self.database.query_rows("SELECT max(id) FROM django_migrations")
        report = run_command(replace(self._make_command(["migrate"]), is_plain=True))
        if report.status is not Status.SUCCEEDED:
            raise Stop(Outcome.IMPOSSIBLE, report.error)
        self.database.execute(f"DELETE FROM django_migrations WHERE id > {last_id}")
        snapshot = self.database.take_snapshot()
        self._migrate_unless_refused("--pre-deploy", "--fake")
        self._migrate("--fake")
        if self.database.take_snapshot() != snapshot:
            raise Stop(Outcome.COMMAND, "migrate --fake has changed tables")
        self._deploy_with_downtime()

    def _deploy_killing_commands(self, rollout: Rollout) -> None:
        self._kill(["migrate", "--pre-deploy"], rollout.kill_pre_deploy_at)
        self._begin_rollout()
        self._stop("old")
        self._kill(["migrate"], rollout.kill_post_deploy_at)
        self._post_deploy()
        self._promote_new_release()

    def _deploy_and_roll_back_app(self) -> None:
        """Roll back to a named migration. The rollout must concern only one app."""
        old_project = self.deployed.project
        new_files = (
            self.latest.project.get_migration_files()
            - old_project.get_migration_files()
        )
        app_labels = {path.parts[0] for path in new_files}
        all_files = self.latest.project.get_migration_files()
        is_squashed = any("_squashed_" in path.name for path in all_files)
        if len(app_labels) != 1 or is_squashed:
            self._deploy()
            return
        [app_label] = app_labels
        self._deploy_and_revert(
            app_label, old_project.get_migration_names(app_label)[-1]
        )

    def _deploy_and_roll_back(self) -> None:
        self._deploy_and_revert(self._name_old_release())

    def _deploy_and_kill_rollback(self, rollout: Rollout) -> None:
        target = self._name_old_release()
        self._deploy_before_rollback()
        self._kill(["migrate", "--pre-deploy", target], rollout.kill_pre_deploy_at)
        self.is_complete = False
        self.traffic.stop("new")
        report = self._try_migrate(target)
        if report.status is Status.DECLINED:
            raise RolloutRefused  # The team deploys the new release again.
        if report.status is Status.ROWS_REJECTED:
            # As in Django, all rows get one value if a required column returns.
            raise Stop(Outcome.IMPOSSIBLE, report.error)
        self._check_success(report)
        self._start("old", self.deployed)
        self.traffic.check_values("old")
        self._correct_rows()
        self._migrate(target)  # This restores the constraints that rows have violated.
        self._check_reverted()

    def _deploy_before_rollback(self) -> None:
        self._begin_rollout()
        self._stop("old")
        self._post_deploy()
        self.traffic.keys += self.reference.give_up_resting_rows()
        self._correct_rows()

    def _deploy_and_revert(self, *target: str) -> None:
        self._deploy_before_rollback()
        try:
            self._pre_deploy(*target)
        except RolloutRefused:  # The team keeps the new release.
            self.refusals += 1
            self._promote_new_release()
            return
        self._start("old", self.deployed)
        self.traffic.serve()
        self._stop("new")
        report = self._try_migrate(*target)
        if accepting := find_accepted_losses(report.error):
            report = self._try_migrate(*target, *accepting)
        self._check_success(report)
        self._check_reverted()

    def _abandon_and_roll_back(self) -> None:
        self._abandon()
        self.traffic.keys += self.reference.give_up_resting_rows()
        self._correct_rows()
        if not self._migrate_unless_refused(self._name_old_release()):
            self.refusals += 1
            return
        self._check_reverted()

    # The steps of which the pipelines consist.

    def _name_old_release(self) -> str:
        """Ask the deployed release for its name, and return it as a rollback option."""
        arguments = ["migrate", "--status", "--format=json"]
        command = self._make_command(arguments, self.deployed)
        report = run_command(replace(command, role=None, compares_plan=False))
        self._check_success(report)
        return f"--rollback-to={json.loads(report.output)['release']['name']}"

    def _begin_rollout(self) -> None:
        """Run the pre-deploy stage, and let both releases serve."""
        self._pre_deploy()
        self._start("new", self.latest)
        self.traffic.serve()
        self._backfill()

    def _backfill(self) -> None:
        """If the rollout uses backfill, run it with the latest files, then serve."""
        if not self.runs_backfill:
            return
        self._check_success(self._run(self._make_command(["backfill"])))
        self.traffic.serve()
        if len(self.traffic.releases) == 1:
            self._correct_rows()

    def _pre_deploy(self, *target: str) -> None:
        """Run ``migrate --pre-deploy``, or raise ``RolloutRefused``."""
        if not self._migrate_unless_refused("--pre-deploy", *target):
            raise RolloutRefused
        self.is_complete = False
        # The new release starts only if this succeeds.
        check = self._make_command(["migrate", "--check", "--pre-deploy", *target])
        self._check_success(self._run(check))

    def _post_deploy(self) -> None:
        if self.has_branches:
            with self.traffic.keeping_unusual_rows("new"):
                self._migrate()
        else:
            self._migrate()
        self._check_complete()

    def _check_complete(self) -> None:
        """Compare the database with plain Django's, and let the new release serve."""
        step = self.traffic.step
        compare_schemas(self.database.read_schema(), self.latest.schema, step)
        with self.traffic.expecting_success("new", "read"):
            self.reference.compare_rows(self.traffic.releases["new"], step)
        self.traffic.serve()
        self.traffic.tables_with_gaps.clear()
        self.is_complete = True

    def _check_reverted(self) -> None:
        """Check that the database is that of the old release again."""
        step = self.traffic.step
        self.traffic.serve()
        self._correct_rows()
        # The old release may have postponed migrations of its own.
        self._migrate(build=self.deployed)
        compare_schemas(self.database.read_schema(), self.deployed.schema, step)

    def _start(self, role: str, build: Build) -> None:
        self.traffic.start(role, SimulatedRelease(build.project.design, self.database))
        self.traffic.try_forbidden_rows()

    def _stop(self, role: str) -> None:
        """Stop one of two releases."""
        self.traffic.stop(role)
        self._correct_rows()
        if role == "old":
            self._backfill()

    def _promote_new_release(self) -> None:
        self.traffic.start("old", self.traffic.releases.pop("new"))
        self.deployed = self.latest

    def _add_resting_rows(self) -> None:
        full_key = next(self.traffic.numbers)
        sparse_key = next(self.traffic.numbers)
        # A unique field may default to the current time, so each row has another one.
        clock = frozen_clock(seconds=sparse_key)
        with self.traffic.expecting_success("old", "write"), clock:
            self.reference.add_resting_rows(
                self.traffic.releases["old"], full_key, sparse_key
            )

    def _correct_rows(self) -> None:
        self.traffic.correct_rows()
        if self.history.has_large_tables:
            self.database.enlarge_tables(self._find_tables_to_enlarge())

    def _find_tables_to_enlarge(self) -> list[str]:
        """Return all tables but those of the small models and their join tables."""
        # A renamed model's table starts with its original name too.
        small_prefixes = tuple(
            f"{APP_LABELS[name]}_{name.lower()}" for name in self.history.small_models
        )
        tables = self.database.get_tables()
        return [table for table in tables if not table.startswith(small_prefixes)]

    # Running migrate.

    def _make_command(
        self, arguments: list[str], build: Build | None = None
    ) -> Command:
        folder = (build or self.latest).project.folder
        role = None if self.history.extra is Extra.NONE else extras.OWNER_ROLE
        if arguments[0] == "migrate":
            arguments = [*arguments, "--noinput"]
        return Command(
            folder,
            self.database,
            arguments,
            role=role,
            watches_scans=self.history.has_large_tables,
        )

    def _run(self, command: Command) -> Report:
        after_step = partial(self._check_step, command)
        report = run_command(replace(command, after_step=after_step))
        is_killed = report.status is Status.KILLED
        self.is_half_applied = is_killed and self.database.vendor == "mysql"
        self.traffic.step = _describe_command(command)
        self.traffic.note_warnings(report.output)  # The command may have had no step.
        logger.info("[%s] $ %s", command.folder.name, " ".join(command.arguments))
        logger.info("%s%s", report.output, report.error)
        if report.unplanned_scans:
            scan = report.unplanned_scans[0]
            message = f"{self.traffic.step} locks and scans {scan.table}: {scan.sql}"
            raise Stop(Outcome.LOCK, message)
        if "may have to run again" in report.error and not command.kill_at:
            return self._answer_refusal(command, resuming.ResumeRefusal(report.error))
        return report

    def _check_step(self, command: Command, pause: Pause) -> None:
        """Try forbidden rows while a command waits between two steps."""
        self.traffic.step = f'"{pause.step}" of {_describe_command(command)}'
        self.traffic.note_warnings(pause.output)
        if self.is_half_applied:
            return
        try:
            self.traffic.try_forbidden_rows()
        except Stop:
            logger.info("$ %s\n%s", _describe_command(command), pause.output)
            raise

    def _answer_refusal(
        self, command: Command, refusal: resuming.ResumeRefusal
    ) -> Report:
        """Tell a command on MySQL how far a data migration had come at the kill."""
        place = refusal.next_place
        statement = (command.folder / KILLED_BEFORE).read_text()
        is_script = place.isdigit() and refusal.statuses[place] == "unknown"
        if is_script and "syzygy_temporary_change" in statement:
            # The script's only statement has run, and wasn't recorded.
            place = str(int(place) + 1)
        arguments = [*command.arguments, *refusal.resume_at(place)]
        return run_command(replace(command, arguments=arguments))

    def _try_migrate(self, *arguments: str, build: Build | None = None) -> Report:
        """Run migrate. If an extra makes it fail cleanly, retry without the extra."""
        command = self._make_command(["migrate", *arguments], build)
        if self.history.extra is Extra.NONE or self.rollouts == 0:
            return self._run(command)
        with extras.installed(
            self.history.extra, self.database, self.database.get_tables()
        ):
            report = self._run(command)
        if report.status in {Status.SUCCEEDED, Status.CRASHED}:
            return report
        self.traffic.step += f" failed because of a {self.history.extra}"
        for role in self.traffic.releases:
            self.traffic.check_values(role)
        if len(self.traffic.releases) == 1:
            self.traffic.serve()
            self._correct_rows()
        return self._run(command)

    def _migrate(self, *arguments: str, build: Build | None = None) -> None:
        """Run migrate, which has to succeed, with a build: by default the latest."""
        self._check_success(self._try_migrate(*arguments, build=build))

    def _migrate_unless_refused(self, *arguments: str) -> bool:
        """Run migrate, and return whether it succeeded. If not, it has to refuse."""
        snapshot = self.database.take_snapshot()
        applied_migrations = self.database.read_applied_migrations()
        report = self._try_migrate(*arguments)
        if report.status is not Status.DECLINED:
            self._check_success(report)
            return True
        current = self.database.take_snapshot()
        # A release has served after the first attempt.
        if self.history.extra is not Extra.NONE:
            current = replace(current, rows=snapshot.rows)
        if (
            current != snapshot
            or self.database.read_applied_migrations() != applied_migrations
        ):
            message = (
                f"{self.traffic.step} refuses after it has made changes: {report.error}"
            )
            raise Stop(Outcome.COMMAND, message)
        return False

    def _kill(self, arguments: list[str], kill_at: int) -> None:
        """Kill a command unless it has fewer statements; the live release goes on."""
        report = self._run(replace(self._make_command(arguments), kill_at=kill_at))
        if report.status is Status.KILLED:
            self.traffic.step += " was killed"
            if not self.is_half_applied:
                self.traffic.try_forbidden_rows()
            self.traffic.serve()
            self._correct_rows()

    def _check_success(self, report: Report) -> None:
        if report.status is not Status.SUCCEEDED:
            status = report.status.name.lower().replace("_", " ")
            raise Stop(
                Outcome.COMMAND, f"{self.traffic.step}: {status}: {report.error}"
            )


def _has_breaking_rename(rollout: Rollout) -> bool:
    changes = chain.from_iterable(rollout.pull_requests)
    return any(isinstance(change, RenameColumn | RenameModel) for change in changes)


def _has_branches(rollout: Rollout) -> bool:
    changes = chain.from_iterable(rollout.pull_requests)
    return any(isinstance(change, StartSecondBranch) for change in changes)


def _find_accepted_gaps(rollout: Rollout, design: Design) -> Iterator[str]:
    """Yield the tables in which an ignore comment accepts a gap."""
    for change in chain.from_iterable(rollout.pull_requests):
        if not isinstance(change, DecideReplacement):
            continue
        if change.stage is DeclaredStage.NONE and change.model in design.models:
            yield source.get_table(design.models[change.model])


def _describe_command(command: Command) -> str:
    """Return a command line without what differs from run to run."""
    words = [argument.partition("=")[0] for argument in command.arguments]
    return " ".join(word for word in words if word != "--noinput")
