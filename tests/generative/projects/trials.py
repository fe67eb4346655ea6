"""Write a release's migrations, and test them with or without a database."""

import importlib
import io
import logging
import re
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from dataclasses import replace
from enum import StrEnum, auto
from pathlib import Path
from unittest import mock

from django.core.management import call_command
from django.db.migrations.graph import MigrationGraph
from django.db.migrations.questioner import MigrationQuestioner
from django.db.migrations.state import ModelState, ProjectState

from syzygy.stages.classifier import judge_deployments
from syzygy.stages.ordering.split import get_key
from syzygy.stages.schedule import make_schedule
from tests.generative.projects.checkout import (
    Checkout,
    Key,
    load_graph,
    plan_each_order,
)
from tests.generative.projects.design import APPS
from tests.generative.projects.expected import find_reason
from tests.generative.projects.generate import Release
from tests.generative.simulator.commands import (
    Command,
    Report,
    Status,
    is_renamed,
    report_error,
    run_command,
)
from tests.generative.simulator.databases import Database, Schema

logger = logging.getLogger(__name__)


class Outcome(StrEnum):
    """How a project ended. README.rst explains each outcome."""

    OK = auto()
    REFUSED = auto()
    TWO_RELEASES = auto()
    UNDECIDED = auto()
    IMPOSSIBLE = auto()
    EXPECTED = auto()
    FAULT = auto()


class Stop(Exception):
    """Ends a project early. The message's first line is its summary."""

    def __init__(self, message: str, outcome: Outcome = Outcome.FAULT) -> None:
        super().__init__(message)
        self.outcome = outcome


class Trial(ABC):
    """Tests one release, in a checkout that has the earlier releases' migrations."""

    def __init__(self, release: Release, checkout: Checkout, scratch: Path) -> None:
        """``scratch`` is a folder for the files that Django writes on its own."""
        self.release = release
        self.checkout = checkout
        self.scratch = scratch
        self.old_migrations = set(checkout.find_migrations())

    def run(self) -> None:
        """Raise ``Stop`` unless the release passes.

        A fault only counts if Django's own files work for the same edits.
        """
        self.checkout.write_models(self.release)
        try:
            self.test_files()
        except Stop as stop:
            if stop.outcome is not Outcome.FAULT:
                raise
            with blaming_django():
                self.test_djangos_files()
            if reason := find_reason(self.release, str(stop)):
                raise Stop(f"{reason}\n{stop}", Outcome.EXPECTED) from stop
            raise

    @abstractmethod
    def test_files(self) -> None:
        """Write the migrations with Syzygy, and raise ``Stop`` unless they work."""

    @abstractmethod
    def test_djangos_files(self) -> None:
        """Raise ``Stop`` unless Django's own files apply to an empty database."""

    @abstractmethod
    def execute(self, checkout: Checkout, arguments: list[str]) -> Report:
        """Run a management command, and confirm the renames that were intended."""

    def manage(self, checkout: Checkout, *arguments: str) -> str:
        """Run a command that has to succeed, and return its output."""
        report = self.execute(checkout, list(arguments))
        command_line = " ".join(arguments)
        side = "Django" if checkout.is_plain else "Syzygy"
        logger.info("[%s] $ %s\n%s%s", side, command_line, report.output, report.error)
        if arguments[0] == "makemigrations" and report.error.startswith("Refused:"):
            codes = sorted(set(re.findall(r"error\[(.+?)\]", report.error)))
            raise Stop(f"{', '.join(codes)}\n{report.error}", Outcome.REFUSED)
        if report.status is not Status.SUCCEEDED:
            raise Stop(f"{command_line}: {report.error}\n{report.output}")
        return report.output

    def make_migrations(self, checkout: Checkout) -> str:
        """Run the release's makemigrations commands, and return their output."""
        output = ""
        for app_labels in self.release.runs:
            output += self.manage(checkout, "makemigrations", *app_labels, "--noinput")
            _, warning, details = output.partition("warning[ambiguous-plan]")
            if warning:
                raise Stop(" ".join((warning + details).split()), Outcome.TWO_RELEASES)
        return output

    def copy_for_django(self, name: str) -> Checkout:
        """Return a checkout that has this release's models but not its migrations."""
        folder = self.scratch / name
        return self.checkout.copy_without_syzygy(folder, kept=self.old_migrations)


@contextmanager
def blaming_django() -> Iterator[None]:
    """Treat a failure in this block as Django's, so that it isn't a fault."""
    try:
        yield
    except Stop as stop:
        raise Stop(str(stop), Outcome.IMPOSSIBLE) from stop


class QuickTrial(Trial):
    """Runs in this process, and applies the migrations to the project state only."""

    def test_files(self) -> None:
        with self.checkout.installed():
            self.make_migrations(self.checkout)
            self.manage(self.checkout, "check", "--tag", "migrations")
            graph = load_graph()
            self._apply_in_each_order(graph)
            self._deploy(graph)

    def test_djangos_files(self) -> None:
        checkout = self.copy_for_django("orders")
        with checkout.installed():
            self.make_migrations(checkout)
            self._apply_in_each_order(load_graph())

    def execute(self, checkout: Checkout, arguments: list[str]) -> Report:
        importlib.invalidate_caches()
        output = io.StringIO()
        confirming_renames = mock.patch.multiple(
            MigrationQuestioner,
            ask_rename=is_renamed,
            ask_rename_model=lambda *question: True,
        )
        try:
            with confirming_renames, redirect_stdout(output), redirect_stderr(output):
                call_command(*arguments)
        except (Exception, SystemExit) as error:  # noqa: BLE001 - it's in the report.
            return report_error(error, output)
        return Report(Status.SUCCEEDED, output=output.getvalue())

    def _apply_in_each_order(self, graph: MigrationGraph) -> None:
        for order, plan in plan_each_order(graph).items():
            apply_to_state(graph, plan, f"migrating {', '.join(order)} from scratch")

    def _deploy(self, graph: MigrationGraph) -> None:
        new_migrations = graph.nodes.keys() - self.old_migrations
        [judged] = judge_deployments(graph, new_migrations, each_alone=False)
        schedule = make_schedule(graph, judged)
        if schedule.problems:
            problem = " ".join(str(schedule.problems[0].error).split())
            raise Stop(f"migrate --pre-deploy: {problem}")
        full_plan = next(iter(plan_each_order(graph).values()), [])
        plan = [key for key in full_plan if key in self.old_migrations]
        plan += map(get_key, [*schedule.running, *schedule.postponed])
        apply_to_state(schedule.graph, plan, "deploying in two stages")


def apply_to_state(graph: MigrationGraph, plan: Iterable[Key], step: str) -> None:
    """Raise ``Stop`` if a migration fails or leaves a reference to a missing model."""
    state = ProjectState()
    for key in plan:
        migration = graph.nodes[key]
        assert migration
        try:
            migration.mutate_state(state, preserve=False)
        except Exception as error:
            raise Stop(f"{step}: {migration} raises {error!r}") from error
        for model in state.models.values():
            for label in find_references(model):
                if tuple(label.lower().split(".")) not in state.models:
                    problem = f"{model.name} refers to {label}, which doesn't exist"
                    raise Stop(f"{step}: after {migration}, {problem}")


def find_references(model: ModelState) -> list[str]:
    """Return the labels of a model's parents, related models and through models."""
    references: list[object] = list(model.bases)
    for field in model.fields.values():
        if relation := field.remote_field:
            references += [relation.model, getattr(relation, "through", None)]
    return [label for label in references if isinstance(label, str)]


class DatabaseTrial(Trial):
    """Runs each command in its own process, on a real database."""

    def __init__(
        self,
        release: Release,
        checkout: Checkout,
        scratch: Path,
        databases: tuple[Database, Database],
    ) -> None:
        """The first database has the previous release, and the second is Django's."""
        super().__init__(release, checkout, scratch)
        self.database, self.plain_database = databases

    def test_files(self) -> None:
        output = self.make_migrations(self.checkout)
        self.manage(self.checkout, "check")
        if undecided := re.search(r"^  undecided +(.+)", output, re.MULTILINE):
            raise Stop(undecided[1], Outcome.UNDECIDED)
        self.manage(self.checkout, "check_migrations")
        self.manage(self.checkout, "check_migrations", "--all")
        self._assert_nothing_is_left()
        expected = self._build_djangos_schema()
        self._deploy()
        self._compare(expected, "deploying in two stages")
        for step in self._apply_in_each_order(self.checkout):
            self._compare(expected, step)

    def test_djangos_files(self) -> None:
        self.plain_database.reset()
        checkout = self.copy_for_django("orders")
        self.make_migrations(checkout)
        for step in self._apply_in_each_order(checkout):
            logger.info("Django's own files work when %s.", step)

    def execute(self, checkout: Checkout, arguments: list[str]) -> Report:
        command = Command(
            checkout.folder,
            self._get_database(checkout),
            arguments,
            app_labels=APPS,
            is_plain=checkout.is_plain,
            confirms_renames=True,
            compares_plan=False,
        )
        return run_command(command)

    def _get_database(self, checkout: Checkout) -> Database:
        return self.plain_database if checkout.is_plain else self.database

    def _assert_nothing_is_left(self) -> None:
        # makemigrations rejects a database that has another checkout's migrations.
        self.plain_database.reset()
        for checkout in (self.checkout, replace(self.checkout, is_plain=True)):
            self.manage(checkout, "makemigrations", "--check", "--noinput")

    def _build_djangos_schema(self) -> Schema:
        checkout = self.copy_for_django("schema")
        with blaming_django():
            self.make_migrations(checkout)
            self.manage(checkout, "migrate")
        return self.plain_database.read_schema()

    def _deploy(self) -> None:
        """Run both stages, and check that both releases have their columns between."""
        needed = read_columns(self.database) | read_columns(self.plain_database)
        self.manage(self.checkout, "migrate", "--pre-deploy")
        if missing := needed - read_columns(self.database):
            raise Stop(f"columns are missing during the rollout: {sorted(missing)}")
        self.manage(self.checkout, "migrate", "--wait", "0")

    def _apply_in_each_order(self, checkout: Checkout) -> Iterator[str]:
        """Migrate an empty database in each order, and then yield its description."""
        with replace(checkout, is_plain=True).installed():
            orders = plan_each_order(load_graph())
        for order in orders:
            step = f"migrating {', '.join(order)} from scratch"
            self._get_database(checkout).reset()
            try:
                for app_label in order:
                    self.manage(checkout, "migrate", app_label)
            except Stop as stop:
                raise Stop(f"{step}: {stop}") from stop
            yield step

    def _compare(self, expected: Schema, step: str) -> None:
        actual = self.database.read_schema()
        if actual != expected:
            raise Stop(
                f"{step}: unlike Django's, the schema has {sorted(actual - expected)} "
                f"and doesn't have {sorted(expected - actual)}"
            )


def read_columns(database: Database) -> set[str]:
    introspection = database.connection.introspection
    with database.connection.cursor() as cursor:
        return {
            f"{table}.{column.name}"
            for table in database.get_tables()
            for column in introspection.get_table_description(cursor, table)
        }
