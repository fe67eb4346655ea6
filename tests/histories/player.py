"""Plays a history. The oracle knows which release runs, and nothing of the journal."""

import re
import shlex
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import StrEnum

from django.db import DatabaseError

from tests.enumeration.project import APPS, EnumeratedProject
from tests.histories.alphabet import ORDERLY_FATES, ROLLBACKS, History, Step
from tests.histories.releases import OPERATIONS, Release
from tests.simulator.commands import Report, Status
from tests.support import rollbacks

# What the clients write. No default has this value.
VALUE = 7


class Outcome(StrEnum):
    """How a history has ended. README.rst explains each one."""

    RIGHT = "right"
    ASKED = "asked"
    REFUSED = "refused"
    KNOWN = "known"
    LOSS = "LOSS"
    BROKEN = "BROKEN"
    NEEDLESS = "NEEDLESS"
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


class LostColumn(Stop):
    """The running release has lost the values of a column."""

    def __init__(self, reason: str) -> None:
        super().__init__(Outcome.LOSS, reason)


@dataclass
class World:
    """All that the team knows."""

    # The code with which the commands run, and the code that serves.
    main: Release = field(default_factory=Release)
    live: Release = field(default_factory=Release)
    # The same two, when the deployment began.
    old_main: Release = field(default_factory=Release)
    old_live: Release = field(default_factory=Release)
    # When a deployment last ended with main being live, in ISO 8601.
    settled_at: str = ""
    last_number: int = 1
    # The app and the name of each column in which the first row has VALUE.
    written: set[tuple[str, str]] = field(default_factory=set)
    # The rows of the data migrations, before the rollback began.
    ledger: list[int] = field(default_factory=list)
    # The outputs of this deployment that say how to roll it back.
    advice: list[str] = field(default_factory=list)
    # The arguments of each command that finishes the rollback.
    second_stage: list[list[str]] = field(default_factory=list)
    is_rolled_back: bool = False
    was_asked: bool = False
    # Whether git has reverted a whole release, which only its own code can finish.
    has_withdrawn: bool = False
    # Whether no deployment command has followed a late pipeline yet.
    is_split: bool = False
    # Whether a deployment has ended that way.
    was_split: bool = False
    # Whether a rollback with "migrate APP NAME" has begun, and isn't complete.
    is_half_reverted: bool = False
    # Whether a deployment has ended that way.
    was_half_reverted: bool = False


class Player:
    """Plays histories. On SQLite, the steps that two of them share run only once."""

    def __init__(self, project: EnumeratedProject) -> None:
        self.project = project
        self.database = project.database
        self.world = World()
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
            outcome = Outcome.KNOWN if self._is_known(stop) else stop.outcome
            reason = str(stop)
        else:
            outcome = Outcome.ASKED if self.world.was_asked else Outcome.RIGHT
            reason = ""
        is_orderly = all(deployment.fate in ORDERLY_FATES for deployment in history)
        if is_orderly and outcome is Outcome.ASKED:
            return Outcome.NEEDLESS, "An orderly history is asked."
        return outcome, reason

    def _is_known(self, stop: Stop) -> bool:
        """Return whether README.rst lists a fault. No lost column is excused."""
        world = self.world
        is_later_rollback = world.was_half_reverted and world.is_rolled_back
        return is_later_rollback and not isinstance(stop, LostColumn)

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
        elif step is Step.FINISH_UNDO:
            self._finish_rollback(step, self.world.second_stage)
        elif step is Step.LATE_PIPELINE:
            self._run_late_pipeline(step)
        elif step is Step.STATUS:
            self._follow_status()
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
            world.main = Release(world.main.pull_requests[:-1])
        elif step is Step.OUT:
            world.live = world.main
        elif step is Step.BACK:
            world.live = world.old_live
        else:
            self._end_deployment()

    def _end_deployment(self) -> None:
        world = self.world
        world.old_main, world.old_live = world.main, world.live
        world.advice, world.second_stage = [], []
        world.is_rolled_back = False
        world.was_split |= world.is_split
        world.was_half_reverted |= world.is_half_reverted
        if world.main == world.live:
            world.settled_at = datetime.now(UTC).isoformat()

    def _deploy(self, step: Step, *arguments: str) -> None:
        self.world.is_split = False
        report = self._migrate(step, *arguments)
        if step is Step.PRE and report.status is Status.DECLINED:
            self._serve(step)
            raise Stop(Outcome.REFUSED, report.error)
        should_succeed = step in {Step.PRE, Step.POST}
        if should_succeed != (report.status is Status.SUCCEEDED):
            raise Stop(Outcome.STUCK, f"{step}: {report.error or 'It succeeds.'}")
        if step is Step.POST and self._read_ledger() != self.world.main.get_ledger():
            raise Stop(Outcome.BROKEN, "A data migration hasn't run exactly once.")
        if rollbacks.find_commands(report.output):
            self.world.advice.append(report.output)

    def _run_late_pipeline(self, step: Step) -> None:
        newest = self.world.main
        self.world.main = Release(newest.pull_requests[:-1])
        self._succeed(step, "--pre-deploy")
        self._succeed(step)
        self.world.main = newest
        self.world.is_split = True

    def _begin_rollback(self, step: Step) -> None:
        world = self.world
        world.ledger = self._read_ledger()
        world.is_rolled_back = True
        advice = [text for text in world.advice if not self._omits_old_release(text)]
        if step is Step.FIRST_ADVICE and advice:
            self._follow(step, advice[0])
        elif step is Step.LAST_ADVICE and advice:
            self._follow(step, advice[-1])
        elif step is Step.UNDO_SINCE:
            self._undo(step, world.settled_at)
        elif step is Step.UNDO_BY_NAME:
            self._revert_each_app(step)
        else:
            self._undo(step)

    def _undo(self, step: Step, *arguments: str) -> None:
        before = self.database.read_snapshot()
        report = self._migrate(step, "--pre-deploy", "--undo", *arguments)
        if report.status is Status.SUCCEEDED:
            self.world.second_stage = [["--undo", *arguments]]
            return
        if self.database.read_snapshot() != before:
            raise Stop(Outcome.BROKEN, "A refused undo has changed the database.")
        needs_targets = step is Step.UNDO_SINCE or self._omits_old_release(report.error)
        if needs_targets and "migrate --pre-deploy APP NAME" in report.error:
            self.world.was_asked = True
            self._revert_each_app(step)
        elif rollbacks.has_conditions(report.error):
            self._follow(step, report.error)
        else:
            raise Stop(Outcome.STUCK, f"{step}: {report.error}")

    def _omits_old_release(self, advice: str) -> bool:
        """Return whether no condition holds, which only a split rollout can excuse."""
        return (
            self.world.was_split
            and rollbacks.has_conditions(advice)
            and not rollbacks.any_condition_holds(advice, self.world.old_live.has)
        )

    def _revert_each_app(self, step: Step) -> None:
        world = self.world
        for app in APPS:
            name = world.old_live.get_last_migration(app)
            if name == world.main.get_last_migration(app):
                continue
            self._succeed(step, "--pre-deploy", app, name)
            world.second_stage.append([app, name])
            world.is_half_reverted = True

    def _follow(self, step: Step, advice: str) -> None:
        """Run the first command that the advice has for the release to return to."""
        world = self.world
        world.was_asked |= rollbacks.has_conditions(advice)
        try:
            commands = rollbacks.choose(advice, world.old_live.has)
        except LookupError as error:
            raise Stop(Outcome.STUCK, f"{step}: {error}") from error
        if commands:
            output = self._succeed(step, *commands[0])
            # Of all that has named the second command, people read the last line.
            named = [*commands[1:], *rollbacks.find_commands(output)]
            world.second_stage = named[-1:]

    def _finish_rollback(self, step: Step, commands: list[list[str]]) -> None:
        world = self.world
        own_rows = world.live.get_ledger()
        expected = [row for row in world.ledger if row in own_rows]
        # If NAME is a postponed data migration, "migrate APP NAME" applies it, and
        # reverts nothing. Such a rollback stays incomplete.
        if expected == own_rows:
            world.is_half_reverted = False
        for arguments in commands:
            self._succeed(step, *arguments)
            if arguments[-1].endswith(Step.INSERT_ROW):
                expected = own_rows
        ledger = self._read_ledger()
        if not set(ledger).issuperset(expected):
            raise Stop(Outcome.LOSS, f"{step} reverts a data migration that stays.")
        if ledger != expected:
            raise Stop(Outcome.BROKEN, f"{step} leaves a data migration applied.")

    def _follow_status(self) -> None:
        world = self.world
        _, _, advice = self._succeed(Step.STATUS, "--status").partition("Next: ")
        _, _, command = advice.partition(": migrate")
        if world.is_rolled_back:
            is_due = advice.startswith("When only the old release is running")
            commands = command.split(", and then: migrate") if is_due else []
            self._finish_rollback(Step.STATUS, list(map(shlex.split, commands)))
        elif command and not world.has_withdrawn:
            raise Stop(Outcome.STUCK, f"After both commands, --status says: {advice}")
        elif command and all(map(world.main.has, re.findall(r"has ([\w.]+)", advice))):
            self._succeed(Step.STATUS, *shlex.split(command))

    def _migrate(self, step: Step, *arguments: str) -> Report:
        release = self.world.main
        self.project.check_out(release.write_models(), release.write_migrations(step))
        # Without the wait for clients, which would hide a wrong drop.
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
        for app in APPS:
            columns = self.world.live.get_columns(app)
            self._verify_values(step, app, columns)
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
                raise LostColumn(f"{step} destroys {app}_item.{column}.")
            self.world.written.remove((app, column))

    def _read_ledger(self) -> list[int]:
        return sorted(n for (n,) in self.database.query_rows("SELECT n FROM ledger"))
