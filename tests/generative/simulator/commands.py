"""Run each management command in a forked process.

Forking is much faster than starting a new interpreter, since Django and Syzygy are
already imported.
"""

import functools
import gc
import importlib
import io
import itertools
import os
import re
import signal
import sys
import traceback
from collections.abc import Callable, Sequence
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass
from enum import Enum, auto
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any, NoReturn
from unittest import mock

import sqlparse
from django.core.management import CommandError, call_command
from django.db import (
    DEFAULT_DB_ALIAS,
    DatabaseError,
    DataError,
    IntegrityError,
    connections,
)
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.questioner import MigrationQuestioner
from django.test import override_settings

from syzygy.exceptions import StageError
from syzygy.signals import post_step
from tests.generative.simulator import plain_operations
from tests.generative.simulator.databases import Database
from tests.generative.simulator.design import APPS
from tests.generative.simulator.results import Stop
from tests.settings import VENDOR
from tests.support.fork_server import CHECK_MODULES, stop_coverage
from tests.support.planned import migrate_as_planned
from tests.support.scans import LockedScan, recording_locked_scans

# The file in a release's folder that has the statement before which it was last killed.
KILLED_BEFORE = "killed_before.sql"
TIMEOUT_SECONDS = 120
# The exit code of makemigrations --noinput if a new required field has no default.
MAKEMIGRATIONS_NEEDS_ANSWER = 3
# The driver raises this error as an OperationalError.
MYSQL_INVALID_USE_OF_NULL = 1138
WRITING_STATEMENT = re.compile(r"\s*(ALTER|CREATE|DROP|UPDATE|INSERT|DELETE)\b")
PRELOADED_MODULES = [
    "django.contrib.staticfiles.finders",
    "django.contrib.staticfiles.storage",
    "django.core.cache.backends.locmem",
    "django.core.management.commands.check",
    "django.core.management.commands.squashmigrations",
    "django.db.models.sql.compiler",
    "django.middleware.csrf",
    "django.test.signals",
    "django.utils.translation.trans_null",
    "syzygy.apps",
    "syzygy.autodetector.announcing",
    "syzygy.autodetector.rewriting",
    "syzygy.checks.migrate.pre_deploy",
    "syzygy.checks.system.backfills",
    f"syzygy.database.backends.{VENDOR}.backend",
    "syzygy.management.commands.backfill",
    "syzygy.management.commands.check_migrations",
    "syzygy.management.commands.makemigrations",
    "syzygy.management.commands.migrate",
    "syzygy.management.migrate_handler",
    "syzygy.migrate.reports.status",
    "syzygy.operations",
    *CHECK_MODULES,
]


class Status(Enum):
    """How a command ended."""

    SUCCEEDED = auto()
    # It raised a CommandError on purpose, or makemigrations had to ask a question.
    DECLINED = auto()
    # The database rejected a statement because of the rows, or for another reason.
    ROWS_REJECTED = auto()
    STATEMENT_REJECTED = auto()
    # It raised any other exception, even if that was wrapped in a CommandError.
    CRASHED = auto()
    KILLED = auto()


@dataclass(frozen=True)
class Pause:
    """The step that a command has just run, and the command's output so far."""

    step: str
    output: str


@dataclass(frozen=True)
class Command:
    """A command line of ``manage.py``, and the circumstances in which it runs."""

    folder: Path
    database: Database
    arguments: list[str]
    # The project's own apps.
    app_labels: Sequence[str] = tuple(APPS)
    # Whether Syzygy is left out of INSTALLED_APPS.
    is_plain: bool = False
    # The PostgreSQL role that the connection assumes.
    role: str | None = None
    # The answer to "Was this field renamed?", and to the same question about a model.
    confirms_renames: bool = False
    # The number of the writing statement before which the process is killed.
    kill_at: int | None = None
    # Whether migrate may only send the DDL that --plan lists.
    compares_plan: bool = True
    # Whether to look for scans under a lock that --plan doesn't list, on PostgreSQL.
    watches_scans: bool = False
    # Is called in the simulator's process after each step, while the command waits.
    after_step: Callable[[Pause], None] | None = None


@dataclass(frozen=True)
class Report:
    """The result of a command."""

    status: Status
    error: str = ""
    output: str = ""
    unplanned_scans: Sequence[LockedScan] = ()


def preload() -> None:
    """Do once what each forked process would otherwise have to do."""
    stop_coverage()
    for module in PRELOADED_MODULES:
        importlib.import_module(module)
    # On SQLite, Django parses the definition of a table each time that it looks at it.
    sqlparse.parse = functools.cache(sqlparse.parse)
    sqlparse.parse("SELECT 1")  # It compiles the patterns of the lexer.
    # A garbage collection would copy all pages of memory that the processes share.
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000)


def run_command(command: Command) -> Report:
    """Run a command in a forked process, and wait for it."""
    pipe, child_pipe = Pipe()
    process_id = os.fork()
    if process_id == 0:
        _run_child(command, child_pipe)
    child_pipe.close()
    try:
        with pipe:
            report = _follow_child(command, pipe)
    except Stop:
        os.kill(process_id, signal.SIGKILL)
        os.waitpid(process_id, 0)
        raise
    _, wait_status = os.waitpid(process_id, 0)
    exit_code = os.waitstatus_to_exitcode(wait_status)
    if exit_code == -signal.SIGKILL and command.kill_at:
        return Report(Status.KILLED)
    if exit_code == -signal.SIGALRM:
        return Report(Status.CRASHED, f"Still running after {TIMEOUT_SECONDS} seconds.")
    if report is None:
        return Report(Status.CRASHED, f"The process ended with {exit_code}.")
    return report


def _follow_child(command: Command, pipe: Connection) -> Report | None:
    """Act whenever the process pauses. Return its report, or ``None`` if it dies."""
    while True:
        try:
            message: Report | Pause = pipe.recv()
        except EOFError:
            return None
        if isinstance(message, Report):
            return message
        if command.after_step:
            command.after_step(message)
        pipe.send("continue")


def _run_child(command: Command, pipe: Connection) -> NoReturn:
    try:
        gc.disable()
        signal.alarm(TIMEOUT_SECONDS)
        pipe.send(_execute(command, pipe))
    finally:
        # Skip all cleanup: the connections and files belong to the parent.
        os._exit(0)


def _execute(command: Command, pipe: Connection) -> Report:
    output = io.StringIO()
    unplanned_scans = []

    def pause(description: str, **arguments: object) -> None:
        pipe.send(Pause(description, output.getvalue()))
        pipe.recv()

    post_step.connect(pause)
    try:
        with redirect_stdout(output), redirect_stderr(output):
            _set_up_project(command)
            name, *arguments = command.arguments
            is_check = "--check" in arguments
            has_plan = not (command.is_plain or command.kill_at or is_check)
            if name == "migrate" and has_plan and command.compares_plan:
                if command.watches_scans:
                    unplanned_scans = _migrate_and_find_unplanned_scans(arguments)
                else:
                    migrate_as_planned(*arguments)
            else:
                call_command(name, *arguments)
            if command.arguments[0] == "squashmigrations":
                # Django may write a migration with circular dependencies or invalid
                # operations.
                importlib.invalidate_caches()
                MigrationLoader(None).project_state().apps.get_models()
    except (Exception, SystemExit) as error:  # noqa: BLE001 - the report has the error.
        return report_error(error, output)
    return Report(Status.SUCCEEDED, "", output.getvalue(), unplanned_scans)


def _migrate_and_find_unplanned_scans(arguments: list[str]) -> list[LockedScan]:
    """Run migrate, and return the scans under a lock that its plan didn't report."""
    with recording_locked_scans() as scans:
        steps = migrate_as_planned(*arguments)
    planned = {
        (step["migration"], effect["table"])
        for step in steps
        for effect in step["tables"]
        if effect["scans"] and effect["long_lock"]
    }
    return [scan for scan in scans if (scan.migration, scan.table) not in planned]


def report_error(error: BaseException, output: io.StringIO) -> Report:
    """Return the report for a command that has raised an exception."""
    status = classify(error)
    if status is not Status.DECLINED:
        traceback.print_exception(error, file=output)
    message = " ".join(f"{type(error).__name__}: {error}".split())
    return Report(status, message, output.getvalue())


def classify(error: BaseException) -> Status:
    """Return the status for an exception, which a CommandError may only wrap."""
    if isinstance(error, SystemExit) and error.code == MAKEMIGRATIONS_NEEDS_ANSWER:
        return Status.DECLINED
    if not isinstance(error, CommandError | DatabaseError):
        return Status.CRASHED
    while isinstance(error, CommandError) and error.__cause__ is not None:
        error = error.__cause__
    if isinstance(error, CommandError | StageError):
        return Status.DECLINED
    if isinstance(error, DatabaseError):
        return _classify_database_error(error)
    return Status.CRASHED


def _classify_database_error(error: DatabaseError) -> Status:
    if isinstance(error, IntegrityError | DataError):
        return Status.ROWS_REJECTED
    if error.args[:1] == (MYSQL_INVALID_USE_OF_NULL,):
        return Status.ROWS_REJECTED
    return Status.STATEMENT_REJECTED


def _set_up_project(command: Command) -> None:
    """Make this process one of the project, for the rest of its life."""
    sys.dont_write_bytecode = True
    sys.path.insert(0, str(command.folder))
    options = {"assume_role": command.role} if command.role else {}
    connection = command.database.connect(DEFAULT_DB_ALIAS, **options)
    connections.settings[DEFAULT_DB_ALIAS] = connection.settings_dict
    if command.kill_at:
        killer = _make_killer(command.kill_at, command.folder)
        connection.execute_wrappers.append(killer)
    if command.is_plain:
        override_settings(INSTALLED_APPS=command.app_labels).enable()
        mock.patch.multiple(
            "syzygy.operations",
            Backfill=plain_operations.Backfill,
            ConvertFields=plain_operations.ConvertFields,
            RenameField=plain_operations.RenameField,
            RenameModel=plain_operations.RenameModel,
        ).start()
    else:
        override_settings(INSTALLED_APPS=["syzygy", *command.app_labels]).enable()
    mock.patch.multiple(
        MigrationQuestioner,
        ask_rename=lambda *question: command.confirms_renames and is_renamed(*question),
        ask_rename_model=lambda *question: command.confirms_renames,
    ).start()


def is_renamed(*question: Any) -> bool:
    """Answer ``ask_rename()``: a generated rename always keeps its column or table."""
    *_, field = question
    return bool(field.db_column or getattr(field, "db_table", None))


def _make_killer(kill_at: int, folder: Path) -> Callable[..., Any]:
    """Return an execute wrapper that kills the process before a writing statement."""
    numbers = itertools.count(1)

    def execute_or_die(
        execute: Callable[..., Any], sql: object, *arguments: object
    ) -> Any:
        if WRITING_STATEMENT.match(str(sql)) and next(numbers) == kill_at:
            (folder / KILLED_BEFORE).write_text(str(sql))
            os.kill(os.getpid(), signal.SIGKILL)
        return execute(sql, *arguments)

    return execute_or_die
