"""Compare how long pretalx's weekly deployments take with Syzygy and with plain Django.

    tox run -e benchmark-rollouts

Syzygy's two commands are compared with one plain ``migrate``, on copies of the same
database. All tables are treated as large. The figures are CPU seconds, excluding
startup and system checks. The exit status is 1 if their ratio exceeds the limit.
"""

import os
import sys
from collections.abc import Callable
from contextlib import chdir, redirect_stderr, redirect_stdout, suppress
from datetime import date
from io import StringIO
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock

from django.core.management import CommandError, call_command
from django.core.management.base import BaseCommand
from django.core.management.commands import migrate as django_migrate
from django.db import connection

from tests.external.replay.history import find_rollouts, hiding
from tests.external.replay.project import set_up_project
from tests.settings import DATABASES, VENDOR
from tests.support.postgresql import temporary_database
from tests.support.servers import database_server

SINCE = date(2023, 1, 1)
# The ratio is about 3.1, so a noisy run fails. A wider margin would hide a regression.
LIMIT = 3.1
STAGED_DATABASE = DATABASES["default"]["NAME"]
PLAIN_DATABASE = f"{STAGED_DATABASE}_plain"


def run_silently(command: BaseCommand | str, *arguments: str) -> None:
    output = StringIO()
    with redirect_stdout(output), redirect_stderr(output):
        call_command(command, *arguments, interactive=False, stdout=output)


def migrate_plainly() -> None:
    connection.settings_dict["NAME"] = PLAIN_DATABASE
    run_silently(django_migrate.Command())


def migrate_before_rollout() -> None:
    # A rollout that is refused goes out with "migrate" alone.
    with suppress(CommandError):
        migrate_large_tables("--pre-deploy")


def migrate_large_tables(*arguments: str) -> None:
    with mock.patch("syzygy.database.backends.base.LARGE_TABLE_BYTES", -1):
        run_silently("migrate", *arguments)


def measure_in_process(command: Callable[[], None]) -> float:
    """Run a command in a process of its own, and return its seconds of CPU."""
    before = os.times()
    process = get_context("fork").Process(target=command)
    process.start()
    process.join()
    after = os.times()
    if process.exitcode:
        sys.exit(f"{command.__name__}() has failed.")
    user_seconds = after.children_user - before.children_user
    return user_seconds + after.children_system - before.children_system


def compare() -> float:
    """Deploy each rollout to both databases. Print the ratio, and return it."""
    rollouts = find_rollouts(SINCE)
    hidden = {key for keys in rollouts.values() for key in keys}
    with hiding(hidden):
        measure_in_process(lambda: run_silently("migrate"))
    plain_seconds = own_seconds = 0.0
    with temporary_database(PLAIN_DATABASE, template=STAGED_DATABASE):
        for keys in rollouts.values():
            hidden -= keys
            with hiding(hidden):
                plain_seconds += measure_in_process(migrate_plainly)
                own_seconds += measure_in_process(migrate_before_rollout)
                own_seconds += measure_in_process(migrate_large_tables)
    ratio = own_seconds / plain_seconds
    sys.stdout.write(
        f"{len(rollouts)} rollouts: {own_seconds:.1f} s / {plain_seconds:.1f} s = "
        f"{ratio:.2f} (limit {LIMIT})\n"
    )
    return ratio


def main() -> int:
    if VENDOR != "postgresql":
        sys.exit("Set SYZYGY_TEST_DB to postgresql.")
    with (
        database_server(),
        temporary_database(STAGED_DATABASE),
        TemporaryDirectory() as folder,
        chdir(folder),
    ):
        set_up_project("pretalx", Path(folder))
        return 1 if compare() > LIMIT else 0


if __name__ == "__main__":
    sys.exit(main())
