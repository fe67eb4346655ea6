"""What a developer does on a laptop. Each command runs with and without Syzygy."""

import itertools
import logging
import shutil
from collections.abc import Callable
from contextlib import closing
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from random import Random

from django.db import DatabaseError

from tests.generative.simulator import changes
from tests.generative.simulator.commands import Command, Report, Status, run_command
from tests.generative.simulator.databases import Database
from tests.generative.simulator.design import APP_LABELS, APPS, SCALARS, Kind
from tests.generative.simulator.generate import Team, Theme
from tests.generative.simulator.history import PullRequest
from tests.generative.simulator.project import Checkout
from tests.generative.simulator.reference import compare_schemas
from tests.generative.simulator.release import SimulatedRelease
from tests.generative.simulator.results import Outcome, Stop

logger = logging.getLogger(__name__)

# Only changes that a project without Syzygy makes in the same way.
EVERYDAY = Theme(
    weights={
        changes.AddField: 5,
        changes.AddGeneratedField: 0.5,
        changes.AddRelation: 2,
        changes.AllowNull: 2,
        changes.CreateModel: 1,
        changes.DeleteModel: 0.5,
        changes.FillWithRunPython: 0.5,
        changes.ForbidNull: 2,
        changes.RemoveField: 3,
        changes.RenameKeepingColumn: 0.5,
        changes.Resize: 3,
        changes.SetDatabaseDefault: 1,
        changes.SetDefault: 1,
        changes.ToggleIndex: 1,
        changes.ToggleRule: 3,
        changes.ToggleUnique: 2,
        changes.WidenKey: 0.5,
    },
    kinds=[*SCALARS, Kind.CHAR_10, Kind.INTEGER, Kind.INTEGER],
    pull_request_counts=[1],
    focus=0.5,
)
# Changes of both stages, which "makemigrations --update" is asked to put in one file.
SECOND_THOUGHTS = replace(
    EVERYDAY,
    weights={changes.AddField: 3, changes.RemoveField: 3, changes.ToggleUnique: 1},
    focus=0,
)


class Day:
    """One developer with one checkout, and two databases of which one has Syzygy.

    Syzygy's ``makemigrations`` writes the files. If it refuses a change, the developer
    drops that change. No other guard has a reason to stop a command here.
    """

    # The branch that is checked out.
    project: Checkout

    def __init__(
        self, seed: int, folder: Path, database: Database, plain_database: Database
    ) -> None:
        self.random = Random(seed)
        self.team = Team(self.random, EVERYDAY, has_partitions=False)
        self.folder = folder
        self.database = database
        self.plain_database = plain_database
        # The earlier states of the checkout, each in a folder of its own.
        self.branches: list[Checkout] = []
        self.numbers = itertools.count(1000)
        # The commands that have succeeded without Syzygy, since the day began.
        self.commands = 0

    def play(self, activity_count: int) -> None:
        """Play the day. Raises ``Stop`` at the first fault."""
        weights: dict[Callable[[], None], float] = {
            self.work: 5,
            self.add_rows: 3,
            self.migrate_backwards: 4,
            self.update_migration: 2,
            self.regenerate_migration: 2,
            self.switch_branch: 3,
            self.merge_branch: 1.5,
            self.restore_dump: 1.5,
            self.squash: 1,
            self.fake: 1,
            self.flush: 0.5,
        }
        self._empty_databases()
        self.project = Checkout.start(self.folder / "main", self.database)
        self.project.merge(self.team.invent_first_release())
        self._run("migrate")
        activities = self.random.choices(
            list(weights), list(weights.values()), k=activity_count
        )
        for activity in activities:
            logger.info("=== %s", activity.__name__)
            working_branch = self.project
            try:
                activity()
            except Stop as stop:
                if stop.outcome.is_fault:
                    raise
                # It fails without Syzygy, too. The developer starts afresh.
                self.project = working_branch
                self._empty_databases()
                self._run("migrate")

    # The activities.

    def work(self) -> None:
        """Change the models in a few steps, and migrate."""
        self._start_branch()
        for _ in range(self.random.randint(1, 3)):
            self._change_models()
        self._run("migrate")

    def add_rows(self) -> None:
        """Insert a row of values and one of NULLs in each table."""
        self._run("migrate")
        keys = next(self.numbers), next(self.numbers)
        self._insert(self.plain_database, *keys, on_error=Outcome.IMPOSSIBLE)
        self._insert(self.database, *keys, on_error=Outcome.SERVE)

    def migrate_backwards(self) -> None:
        """Revert an app to any of its migrations, and apply them again."""
        app_label = self.random.choice(APPS)
        names = self.project.get_migration_names(app_label)
        self._run("migrate", app_label, self.random.choice([*names, "zero"]))
        self._run("migrate")

    def update_migration(self) -> None:
        """Add a second change to a migration that isn't applied yet."""
        models = self.project.design.get_models()
        if not models:
            return
        model = self.random.choice(models)
        theme = replace(SECOND_THOUGHTS, model_names=[model.name])
        self._start_branch()
        self._change_models(theme=theme)
        self._change_models("--update", theme=theme)
        self._run("migrate")

    def regenerate_migration(self) -> None:
        """Apply a migration, delete it with or without reverting it, and try again."""
        before = self.project
        self.work()
        if self.random.random() < 0.7:
            self._revert_to(before)
        self.project = before
        self.work()

    def switch_branch(self) -> None:
        """Go on with a recent branch, with or without reverting this one first."""
        if not self.branches:
            return
        other = self.random.choice(self.branches[-4:])
        if self.random.random() < 0.4:
            self._revert_to(other)
        self.branches.append(self.project)
        self.project = other
        self._run("migrate")
        self.work()

    def merge_branch(self) -> None:
        """Merge the branch of a colleague, who has added a field."""
        base = self.project
        self.work()
        addition = changes.AddField(
            "Product", f"f{next(self.numbers)}", Kind.INTEGER, changes.Initial.DEFAULT
        )
        if addition.model not in self.project.design.models:
            return
        theirs = self._copy(base)
        theirs.merge([addition])
        for path in theirs.get_migration_files() - base.get_migration_files():
            shutil.copy(theirs.folder / path, self.project.folder / path)
            addition.apply(self.project.design)
            self.project.write_models(self.project.design)
        self._run_with_syzygy("makemigrations", "--merge", "--noinput")
        self._run("migrate")

    def restore_dump(self) -> None:
        """Work with the copy of a database that is in the middle of a rollout."""
        self._run("migrate")
        self._start_branch()
        self._change_models()
        self._change_models()
        # The command may refuse, or fail on the rows.
        self._execute("migrate", "--pre-deploy", is_plain=False)
        self._run("migrate")

    def squash(self) -> None:
        """Squash the last migrations of an app."""
        self._run("migrate")
        self._start_branch()
        model = self.random.choice(list(APP_LABELS))
        self._merge([changes.Squash(model, count=self.random.randint(2, 5))])
        self._run("migrate")

    def fake(self) -> None:
        """Forget which migrations of an app are applied, and record them again."""
        self._run("migrate")
        self._run("migrate", self.random.choice(APPS), "zero", "--fake")
        self._run("migrate", "--fake")

    def flush(self) -> None:
        """Delete all rows."""
        self._run("migrate")
        self._run("flush", "--noinput")

    # The checkout.

    def _copy(self, project: Checkout) -> Checkout:
        return project.copy_to(self.folder / f"branch_{next(self.numbers)}")

    def _start_branch(self) -> None:
        self.branches.append(self.project)
        self.project = self._copy(self.project)

    def _change_models(self, *options: str, theme: Theme = EVERYDAY) -> None:
        """Invent a change, and write its migration with these options."""
        self.team.theme = theme
        self.team.design = deepcopy(self.project.design)
        [pull_request] = self.team.invent_release()
        self._merge(pull_request, *options)

    def _merge(self, pull_request: PullRequest, *options: str) -> None:
        self.project.merge(pull_request, *options)
        # runserver and test run the checks, too. This tag has only those of Syzygy.
        report = self._execute("check", "--tag", "migrations", is_plain=False)
        if report.status is not Status.SUCCEEDED:
            raise Stop(Outcome.COMMAND, f"check: {report.error}")

    def _revert_to(self, other: Checkout) -> None:
        """Revert the migrations that another branch doesn't have."""
        for app_label in APPS:
            names = self.project.get_migration_names(app_label)
            other_names = other.get_migration_names(app_label)
            shared = list(itertools.takewhile(other_names.__contains__, names))
            if shared != names:
                self._run("migrate", app_label, shared[-1] if shared else "zero")

    # The databases.

    def _empty_databases(self) -> None:
        self.database.reset()
        self.plain_database.reset()

    def _insert(
        self, database: Database, full_key: int, sparse_key: int, *, on_error: Outcome
    ) -> None:
        with closing(SimulatedRelease(self.project.design, database)) as release:
            try:
                release.write(full_key, full_key)
                release.insert_nulls(sparse_key, sparse_key)
            except DatabaseError as error:
                raise Stop(on_error, f"a row can't be inserted: {error}") from error

    def _run(self, *arguments: str) -> None:
        """Run a command on both databases, and compare them."""
        command_line = " ".join(arguments)
        self._require_plain_success(*arguments)
        report = self._execute(*arguments, is_plain=False)
        if report.status is not Status.SUCCEEDED:
            raise Stop(Outcome.COMMAND, f"{command_line}: {report.error}")
        schema = self.database.read_schema()
        compare_schemas(schema, self.plain_database.read_schema(), command_line)
        applied = self.database.read_applied_migrations()
        differing = applied ^ self.plain_database.read_applied_migrations()
        if differing:
            message = f"after {command_line}, only one database has applied {differing}"
            raise Stop(Outcome.SCHEMA, message)

    def _run_with_syzygy(self, *arguments: str) -> None:
        """Run a command that changes no database. Try Django's only if it fails."""
        report = self._execute(*arguments, is_plain=False)
        if report.status is not Status.SUCCEEDED:
            self._require_plain_success(*arguments)
            raise Stop(Outcome.COMMAND, f"{' '.join(arguments)}: {report.error}")

    def _require_plain_success(self, *arguments: str) -> None:
        report = self._execute(*arguments, is_plain=True)
        if report.status is not Status.SUCCEEDED:
            raise Stop(Outcome.IMPOSSIBLE, report.error)
        self.commands += 1

    def _execute(self, *arguments: str, is_plain: bool) -> Report:
        database = self.plain_database if is_plain else self.database
        folder = self.project.folder
        command = Command(
            folder, database, list(arguments), is_plain=is_plain, compares_plan=False
        )
        report = run_command(command)
        side = "Django" if is_plain else "Syzygy"
        logger.info("[%s, %s] $ %s", folder.name, side, " ".join(arguments))
        logger.info("%s%s", report.output, report.error)
        return report
