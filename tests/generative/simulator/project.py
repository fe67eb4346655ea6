"""Write each release's files and merge pull requests into them."""

import logging
import shutil
from copy import deepcopy
from dataclasses import dataclass, replace
from pathlib import Path

from tests.generative.simulator import changes, source
from tests.generative.simulator.changes import Change
from tests.generative.simulator.commands import Command, Status, run_command
from tests.generative.simulator.databases import Database
from tests.generative.simulator.design import APP_LABELS, APPS, Design
from tests.generative.simulator.history import PullRequest
from tests.generative.simulator.results import Outcome, Stop

logger = logging.getLogger(__name__)


@dataclass
class Checkout:
    """The source of one release. makemigrations checks the history of ``database``."""

    folder: Path
    design: Design
    database: Database
    # Whether Django's makemigrations writes the files, rather than Syzygy's.
    is_plain: bool = False

    @classmethod
    def start(cls, folder: Path, database: Database) -> Checkout:
        """Write a project that has no models."""
        for app_label in APPS:
            (folder / app_label / "migrations").mkdir(parents=True)
            (folder / app_label / "__init__.py").touch()
            (folder / app_label / "migrations" / "__init__.py").touch()
        (folder / "data_migrations.py").write_text(source.DATA_MIGRATIONS)
        return cls(folder, Design(), database)

    def copy_to(self, folder: Path) -> Checkout:
        """Return a copy, which becomes the next release."""
        shutil.copytree(self.folder, folder, copy_function=shutil.copyfile)
        return replace(self, folder=folder)

    def get_migration_files(self) -> set[Path]:
        """Return the migration files of all apps, relative to the folder."""
        return {
            path.relative_to(self.folder)
            for path in self.folder.glob("*/migrations/0*.py")
        }

    def get_migration_names(self, app_label: str) -> list[str]:
        """Return the migrations of an app in order, without the squashed ones."""
        paths = (self.folder / app_label / "migrations").glob("0*.py")
        return sorted(path.stem for path in paths if "_squashed_" not in path.stem)

    def merge(self, pull_request: PullRequest, *options: str) -> None:
        """Apply a pull request's possible changes, unless makemigrations refuses.

        ``options`` are for makemigrations.
        """
        if pull_request and isinstance(pull_request[-1], changes.WriteOneFile):
            self._merge_in_one_file(pull_request[:-1])
            return
        for change in pull_request:
            if isinstance(change, changes.StartSecondBranch):
                self._merge_branches(change, pull_request)
                return
        design = deepcopy(self.design)
        design.removed.clear()
        possible_changes = changes.apply_possible(pull_request, design)
        if not possible_changes:
            return
        logger.info("Pull request: %s", possible_changes)
        self.write_models(design)
        old_files = self.get_migration_files()
        first, last = possible_changes[0], possible_changes[-1]
        if isinstance(first, changes.Squash):
            self._squash(APP_LABELS[first.model], first.count)
        elif isinstance(
            first, changes.HandWritten | changes.RenameModel | changes.SaveAllRows
        ):
            self._write_migration(first)
        elif self._make_migrations(first, *options) is Status.DECLINED:
            self.write_models(self.design)
            return
        if isinstance(last, changes.DecideReplacement):
            for file in self.get_migration_files() - old_files:
                path = self.folder / file
                path.write_text(source.add_decision(path.read_text(), last.stage))
        self.design = design

    def _merge_in_one_file(self, pull_request: PullRequest) -> None:
        """Make migrations for each change, and join them. They must be of one app."""
        old_files = self.get_migration_files()
        for change in pull_request:
            self.merge([change])
        new_files = sorted(self.get_migration_files() - old_files)
        if not new_files:
            return
        paths = [self.folder / file for file in new_files]
        joined = source.join_migrations([path.read_text() for path in paths])
        for path in paths:
            path.unlink()
        paths[0].write_text(joined)

    def _merge_branches(
        self, fork: changes.StartSecondBranch, pull_request: PullRequest
    ) -> None:
        """Make migrations in two branches and merge them, unless that's refused."""
        first, second, merged = fork.divide(pull_request)
        base, old_files = self.design, self.get_migration_files()
        sources = {}
        for name, branch in [("one", first), ("another", second)]:
            self.merge(branch, "--name", name)
            for file in self.get_migration_files() - old_files:
                sources[file] = (self.folder / file).read_text()
            self._reset(base, old_files)
        for file, text in sources.items():
            (self.folder / file).write_text(text)

        self.design = deepcopy(base)
        self.design.removed.clear()
        changes.apply_possible(merged, self.design)
        self.write_models(self.design)
        if self._make_migrations(fork, "--merge") is not Status.SUCCEEDED:
            raise Stop(Outcome.COMMAND, "makemigrations --merge refuses")
        if self._make_migrations(fork) is Status.DECLINED:
            self._reset(base, old_files)

    def _reset(self, design: Design, files: set[Path]) -> None:
        """Go back to a commit that has these models and migration files."""
        for file in self.get_migration_files() - files:
            (self.folder / file).unlink()
        self.design = design
        self.write_models(design)

    def write_models(self, design: Design) -> None:
        """Write the models.py of each app."""
        for app_label in APPS:
            models = source.render_models(design, app_label)
            (self.folder / app_label / "models.py").write_text(models)

    def _write_migration(self, change: Change) -> None:
        app_label = APP_LABELS[change.model]
        last_name = self.get_migration_names(app_label)[-1]
        number = int(last_name[:4]) + 1
        name = f"{number:04}_{type(change).__name__.lower()}"
        dependencies = [(app_label, last_name)]
        if self._renames_target(change):
            # The migrations of the other app may refer to the old name.
            [other_app] = set(APPS) - {app_label}
            other_names = self.get_migration_names(other_app)
            if other_names:
                dependencies.append((other_app, other_names[-1]))
        migration = source.render_migration(change, self.design, dependencies)
        (self.folder / app_label / "migrations" / f"{name}.py").write_text(migration)

    def _renames_target(self, change: Change) -> bool:
        """Return whether a change renames something that a relation can name."""
        if isinstance(change, changes.RenameColumn):
            return change.get_field(self.design).is_key
        return isinstance(change, changes.RenameModel)

    def _make_migrations(self, change: Change, *options: str) -> Status:
        """Run makemigrations. Raises ``Stop`` unless it succeeds or cleanly refuses."""
        files = self.get_migration_files()
        command = Command(
            self.folder,
            self.database,
            ["makemigrations", *APPS, "--noinput", *options],
            is_plain=self.is_plain,
            confirms_renames=isinstance(change, changes.RenameKeepingColumn),
        )
        report = run_command(command)
        logger.info("$ makemigrations\n%s%s", report.output, report.error)
        if report.status is Status.SUCCEEDED:
            return report.status
        if self.get_migration_files() != files:
            raise Stop(
                Outcome.COMMAND,
                f"makemigrations fails, but leaves files: {report.error}",
            )
        if report.status is Status.DECLINED:
            return report.status
        plain_report = run_command(replace(command, is_plain=True))
        if plain_report.status is Status.CRASHED and plain_report.error in report.error:
            raise Stop(Outcome.IMPOSSIBLE, f"makemigrations: {plain_report.error}")
        raise Stop(Outcome.COMMAND, f"makemigrations: {report.error}")

    def _squash(self, app_label: str, count: int) -> None:
        """Squash the last migrations of an app, unless Django can't."""
        files = self.get_migration_files()
        names = self.get_migration_names(app_label)[-count:]
        # Before Django 6.0, a squashed migration can't be squashed again.
        is_squashed = any(path.match(f"{app_label}/*/*_squashed_*") for path in files)
        if is_squashed or len(names) < 2:
            return
        arguments = ["squashmigrations", app_label, names[0], names[-1], "--noinput"]
        report = run_command(Command(self.folder, self.database, arguments))
        logger.info("$ %s\n%s%s", " ".join(arguments), report.output, report.error)
        if report.status is not Status.SUCCEEDED:
            for path in self.get_migration_files() - files:
                (self.folder / path).unlink()
