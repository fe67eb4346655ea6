"""Play a history. The oracle knows which release is live, but not the journal."""

import json
import re
from copy import deepcopy
from dataclasses import dataclass, field, replace
from enum import StrEnum

from django.db import DatabaseError
from django.test import override_settings

from tests.generative.enumeration.project import APPS, EnumeratedProject
from tests.generative.histories.alphabet import ROLLBACKS, History, Step
from tests.generative.histories.releases import OPERATIONS, PullRequest, Release
from tests.generative.simulator.commands import Report, Status
from tests.support import rollbacks

# What the clients write. No default has this value.
VALUE = 7


class Outcome(StrEnum):
    """How a history has ended. README.rst explains each one."""

    RIGHT = "right"
    REFUSED = "refused"
    LOSS = "LOSS"
    BROKEN = "BROKEN"
    STUCK = "STUCK"

    @property
    def is_fault(self) -> bool:
        """Whether Syzygy is wrong."""
        return self.value.isupper()


class Stop(Exception):
    """The history can't go on."""

    def __init__(self, outcome: Outcome, reason: str) -> None:
        super().__init__(reason)
        self.outcome = outcome


@dataclass
class World:
    """All that the team knows."""

    # The code with which the commands run, and the code that serves.
    main: Release = field(default_factory=Release)
    live: Release = field(default_factory=Release)
    # The same two, when the deployment began.
    old_main: Release = field(default_factory=Release)
    old_live: Release = field(default_factory=Release)
    # The code of the "migrate" job that's held up.
    held_job: Release = field(default_factory=Release)
    last_number: int = 1
    deployment_count: int = 0
    # The hotfixes that were deployed, whether or not the main branch has them yet.
    hotfixes: list[PullRequest] = field(default_factory=list)
    # The app and the name of each column in which the first row has VALUE.
    written: set[tuple[str, str]] = field(default_factory=set)
    # The rows of the data migrations, before the rollback began.
    ledger: list[int] = field(default_factory=list)
    # The output of the rollback's first command.
    advice: str = ""
    # The arguments of each command that finishes the rollback.
    second_stage: list[list[str]] = field(default_factory=list)
    is_rolled_back: bool = False
    # Whether the previous commit's pipeline has run in the middle of this deployment.
    has_late_pipeline: bool = False
    # Whether git has reverted a whole release, which only its own code can finish.
    has_withdrawn: bool = False


class Player:
    """Plays histories. On SQLite, the steps that two of them share run only once."""

    def __init__(self, project: EnumeratedProject) -> None:
        self.project = project
        self.database = project.database
        self.world = World()
        self._fingerprints: dict[Release, str] = {}
        self._backups: dict[tuple[Step, ...], tuple[World, bytes]] = {}

    def play(self, history: History) -> tuple[Outcome, str]:
        """Return how a history ends, and why if it ends early."""
        steps = tuple(step for deployment in history for step in deployment.steps)
        try:
            for position in range(self._restore(steps), len(steps)):
                self._take(steps[position])
                self._serve(steps[position])
                self._back_up(steps[: position + 1])
        except Stop as stop:
            return stop.outcome, str(stop)
        return Outcome.RIGHT, ""

    def _restore(self, steps: tuple[Step, ...]) -> int:
        """Skip as many steps as a backup allows, and return their number."""
        self._backups = {
            taken: backup
            for taken, backup in self._backups.items()
            if taken == steps[: len(taken)]
        }
        if self._backups:
            taken = max(self._backups, key=len)
            world, data = self._backups[taken]
            self.world = deepcopy(world)
            self.database.restore(data)
            return len(taken)
        self.world = World()
        self.database.reset()
        self._succeed(Step.POST)
        self.database.execute("CREATE TABLE ledger (n integer)")
        self._serve(Step.POST)
        self._end_deployment()
        self._back_up(())
        return 0

    def _back_up(self, taken: tuple[Step, ...]) -> None:
        if data := self.database.save():
            self._backups[taken] = deepcopy(self.world), data

    # The steps.

    def _take(self, step: Step) -> None:
        if step in {Step.PRE, Step.PRE_FAILS, Step.PRE_REFUSES}:
            self._deploy(step, "--pre-deploy")
        elif step in {Step.POST, Step.POST_FAILS}:
            self._deploy(step)
        elif step in ROLLBACKS:
            self._begin_rollback(step)
        elif step in {Step.FINISH_ROLLBACK, Step.FOLLOW_ADVICE, Step.STALE_COMMAND}:
            self._run_second_command(step)
        elif step is Step.LATE_PIPELINE:
            self._run_late_pipeline(step)
        elif step is Step.LATE_JOB:
            self._run_late_job(step)
        elif step is Step.STATUS:
            self._follow_status()
        elif step is Step.END:
            self._end_deployment()
        elif step in {Step.OUT, Step.BACK}:
            world = self.world
            world.live = world.main if step is Step.OUT else world.old_live
        else:
            self._change_code(step)

    def _change_code(self, step: Step) -> None:
        world = self.world
        if step in OPERATIONS:
            world.last_number += 1
            world.main = world.main.merge(step, world.last_number)
        elif step is Step.REVERT:
            world.main = world.old_main
            world.has_withdrawn = True
        elif step is Step.REVERT_LAST:
            world.main = world.main.revert_last()
        elif step is Step.FORGET_HOTFIX:
            world.hotfixes.append(world.main.pull_requests[-1])
            world.main = world.main.revert_last()
        elif step is Step.MERGE_HOTFIX:
            world.main = world.main.add(world.hotfixes[-1])
        elif step is Step.REUSE_LABEL:
            world.main = replace(world.main, label=world.live.label)
        elif step is Step.HOLD_JOB:
            world.held_job = world.main
        elif step is Step.RELABEL:
            world.main = replace(world.main, label=f"{world.live.label}-reverted")
        else:
            apps = ("shop",) if step is Step.SWITCH_OFF else tuple(APPS)
            world.main = replace(world.main, apps=apps)

    def _end_deployment(self) -> None:
        world = self.world
        world.old_main, world.old_live = world.main, world.live
        world.deployment_count += 1
        world.main = replace(world.main, label=f"v{world.deployment_count}")
        world.advice, world.second_stage = "", []
        world.is_rolled_back = world.has_late_pipeline = False

    def _deploy(self, step: Step, *arguments: str) -> None:
        report = self._migrate(step, *arguments)
        if self.world.has_late_pipeline and "rolled back or replaced" in report.error:
            # That pipeline can't be told from a revert, so follow the error's advice.
            self._succeed(step, "--pre-deploy")
            report = self._migrate(step, *arguments)
        if step is Step.PRE and report.status is Status.DECLINED:
            self._serve(step)
            raise Stop(Outcome.REFUSED, report.error)
        should_succeed = step in {Step.PRE, Step.POST}
        if should_succeed != (report.status is Status.SUCCEEDED):
            raise Stop(Outcome.STUCK, f"{step}: {report.error or 'It succeeds.'}")
        main = self.world.main
        is_complete = step is Step.POST and "shelf" in main.apps
        if is_complete and self._read_ledger() != main.get_ledger():
            raise Stop(Outcome.BROKEN, "A data migration hasn't run exactly once.")

    def _run_late_pipeline(self, step: Step) -> None:
        newest = self.world.main
        self.world.main = replace(newest.revert_last(), label=f"{newest.label}~1")
        self._succeed(step, "--pre-deploy")
        self._succeed(step)
        self.world.main = newest
        self.world.has_late_pipeline = True

    def _run_late_job(self, step: Step) -> None:
        """Run the job that was held up, which must be refused or do no harm."""
        world = self.world
        allowed_rows = {*self._read_ledger(), *world.live.get_ledger()}
        newest, world.main = world.main, world.held_job
        report = self._migrate(step)
        world.main = newest
        if report.status is not Status.SUCCEEDED and "--pre-deploy" not in report.error:
            raise Stop(Outcome.STUCK, f"{step}: {report.error}")
        if not allowed_rows.issuperset(self._read_ledger()):
            raise Stop(Outcome.BROKEN, f"{step} runs an abandoned data migration.")

    def _begin_rollback(self, step: Step) -> None:
        world = self.world
        old = world.old_live
        world.ledger = self._read_ledger()
        world.is_rolled_back = True
        if step is Step.ROLL_BACK_BY_APP:
            self._roll_back_each_app(step)
            return
        name = self._choose_name(step)
        report = self._migrate(step, "--pre-deploy", "--rollback-to", name)
        if report.status is Status.SUCCEEDED:
            world.advice = report.output
            world.second_stage = [["--rollback-to", name]]
        elif self._is_missing_older_data(old) and "APP NAME" in report.error:
            self._roll_back_each_app(step)
        else:
            raise Stop(Outcome.STUCK, f"{step}: {report.error}")

    def _choose_name(self, step: Step) -> str:
        """Return the old release's label, unless the plan says to use a fingerprint."""
        old = self.world.old_live
        if step is Step.ROLL_BACK_BY_LABEL:
            arguments = "--pre-deploy", "--rollback-to", old.label, "--plan"
            plan = self._migrate(step, *arguments)
            if "own label" not in plan.error and "its fingerprint" not in plan.output:
                return old.label
        if old not in self._fingerprints:
            self.project.check_out(old.write_models(), old.write_migrations(step))
            status = self.project.run_syzygy("migrate", "--status", "--format=json")
            self._fingerprints[old] = json.loads(status.output)["release"][
                "fingerprint"
            ]
        return self._fingerprints[old]

    def _is_missing_older_data(self, release: Release) -> bool:
        """Return whether a release is missing an app or a hotfix that predates it."""
        has_hotfixes = set(self.world.hotfixes) <= set(release.pull_requests)
        return not (has_hotfixes and "shelf" in release.apps)

    def _roll_back_each_app(self, step: Step) -> None:
        world = self.world
        kept = world.old_live
        for hotfix in world.hotfixes:
            if hotfix not in kept.pull_requests:
                kept = kept.add(hotfix)
        for app in kept.apps:
            name = kept.get_last_migration(app)
            if name == world.main.get_last_migration(app):
                continue
            self._succeed(step, "--pre-deploy", app, name)
            world.second_stage.append([app, name])

    def _read_advice(self, text: str) -> list[list[str]]:
        """Return the second command that some output names, if it names one."""
        if not self.world.advice:  # The rollback went app by app.
            return self.world.second_stage
        return rollbacks.find_commands(text)[-1:]

    def _run_second_command(self, step: Step) -> None:
        if step is Step.STALE_COMMAND:
            self._run_stale_command(step)
        elif step is Step.FOLLOW_ADVICE:
            self._finish_rollback(step, self._read_advice(self.world.advice))
        else:
            self._finish_rollback(step, self.world.second_stage)

    def _finish_rollback(self, step: Step, commands: list[list[str]]) -> None:
        world = self.world
        kept_rows = world.old_live.get_ledger()
        expected = [row for row in world.ledger if row in kept_rows]
        # If NAME is a postponed data migration, "migrate APP NAME" applies it and
        # unapplies nothing. Such a rollback stays incomplete.
        for arguments in commands:
            self._succeed(step, *arguments)
            if arguments[-1].endswith(Step.INSERT_ROW):
                expected = kept_rows
        ledger = self._read_ledger()
        if not set(ledger).issuperset(expected):
            raise Stop(Outcome.LOSS, f"{step} reverses a data migration that stays.")
        if ledger != expected:
            raise Stop(Outcome.BROKEN, f"{step} leaves a data migration applied.")

    def _run_stale_command(self, step: Step) -> None:
        """Repeat the second command, which must be refused or do no harm."""
        if not self.world.advice:  # Nothing protects "migrate APP NAME".
            return
        ledger = self._read_ledger()
        report = self._migrate(step, *self.world.second_stage[0])
        if report.status is not Status.SUCCEEDED and "--pre-deploy" not in report.error:
            raise Stop(Outcome.STUCK, f"{step}: {report.error}")
        if self._read_ledger() != ledger:
            raise Stop(Outcome.LOSS, f"{step} reverses a data migration.")

    def _follow_status(self) -> None:
        world = self.world
        advice = json.loads(self._succeed(Step.STATUS, "--status", "--format=json"))[
            "next"
        ]
        command = rollbacks.read_next_command(advice)
        needed = re.findall(r"the one with ([\w.]+)", advice)
        if world.is_rolled_back:
            self._finish_rollback(Step.STATUS, self._read_advice(advice))
        elif command and not world.has_withdrawn:
            raise Stop(Outcome.STUCK, f"After both commands, --status says: {advice}")
        elif command and all(map(world.main.has, needed)):
            self._succeed(Step.STATUS, *command)

    def _migrate(self, step: Step, *arguments: str) -> Report:
        release = self.world.main
        self.project.check_out(release.write_models(), release.write_migrations(step))
        # Without the wait for clients, which would hide a wrong drop.
        with override_settings(MIGRATION_RELEASE=release.label):
            report = self.project.run_syzygy("migrate", *arguments, "--wait=0")
        if report.status is Status.CRASHED:
            raise Stop(Outcome.STUCK, f"{step}: {report.error}")
        return report

    def _succeed(self, step: Step, *arguments: str) -> str:
        report = self._migrate(step, *arguments)
        if report.status is not Status.SUCCEEDED:
            raise Stop(Outcome.STUCK, f"{step}: {report.error}")
        return report.output

    # The running release.

    def _serve(self, step: Step) -> None:
        """Let the running release read its values, and insert, update and delete."""
        world = self.world
        # Nothing may destroy a hotfix's column, or the table of an app that's off.
        older = ["kept", *(hotfix.column for hotfix in world.hotfixes)]
        for app in APPS:
            columns = world.live.get_columns(app) if app in world.live.apps else []
            self._verify_values(step, app, [*columns, *older])
            if not columns:
                continue
            table = f"{app}_item"
            names = ", ".join(columns)
            values = ", ".join(str(VALUE) for _ in columns)
            assignments = ", ".join(f"{column} = {VALUE}" for column in columns)
            try:
                self.database.execute(
                    f"INSERT INTO {table} ({names}) VALUES ({values})"
                )
                self.database.execute(f"UPDATE {table} SET {assignments}")
                self.database.execute(f"DELETE FROM {table} WHERE id > 1")
            except DatabaseError as error:
                raise Stop(Outcome.BROKEN, f"After {step}: {error}") from error
            self.world.written.update((app, column) for column in columns)

    def _verify_values(self, step: Step, app: str, used: list[str]) -> None:
        """Forget the values that are gone, none of which may be in a column in use."""
        with self.database.connection.cursor() as cursor:
            cursor.execute(f"SELECT * FROM {app}_item WHERE id = 1")
            names = [column[0] for column in cursor.description]
            row = dict(zip(names, cursor.fetchone() or (), strict=False))
        for label, column in sorted(self.world.written):
            if label != app or row.get(column) == VALUE:
                continue
            if column in used:
                raise Stop(Outcome.LOSS, f"{step} destroys {app}_item.{column}.")
            self.world.written.remove((app, column))

    def _read_ledger(self) -> list[int]:
        return sorted(n for (n,) in self.database.query_rows("SELECT n FROM ledger"))
