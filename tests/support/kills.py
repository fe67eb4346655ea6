"""Kill ``migrate`` before each durable change, and rerun it until it finishes.

A durable change is a commit or a statement outside a transaction. There's no need to
send SIGKILL anywhere else: the server rolls back an open transaction, so dying partway
through one has the same effect as dying just before its commit.
"""

import os
import re
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import django
from django.conf import settings
from django.core.management import call_command
from django.db import connections
from django.db.migrations.loader import MigrationLoader

from tests.support.fork_server import stop_coverage

if TYPE_CHECKING:
    from tests.support.project import Project

# The keywords of statements that change tables and rows, respectively. MySQL commits
# table changes immediately.
TABLES = "ALTER", "COMMENT", "CREATE", "DROP", "RENAME"
ROWS = "DELETE", "INSERT", "REPLACE", "UPDATE"
# Ignore these when comparing statements: numbers, temporary names, and the digests and
# signatures that are stored in the journal on MySQL.
INCIDENTAL = re.compile(r'[0-9a-f]{12,}|\d|"signature": "[^"]*"')


@contextmanager
def before_each_change(see: Callable[[str], None]) -> Iterator[None]:
    """Call ``see`` with the SQL of each durable change, just before it takes effect.

    Numbers and temporary names are stripped from the SQL so that the same change always
    produces the same string.
    """
    connection = connections["default"]
    commit, rollback = connection.commit, connection.rollback
    statements: list[str] = []

    def run(execute: Callable[..., Any], sql: str, params: Any, *rest: Any) -> Any:
        if sql.startswith(TABLES + ROWS):
            whole = " ".join(map(str, [sql, *(params or ())]))
            statements.append(INCIDENTAL.sub("", whole))
            is_lasting = connection.vendor == "mysql" and sql.startswith(TABLES)
            if is_lasting or not connection.in_atomic_block:
                finish()
        return execute(sql, params, *rest)

    def finish() -> None:
        if statements:
            change = "\n".join(statements)
            statements.clear()
            see(change)

    def finish_and_commit() -> None:
        finish()
        commit()

    def forget_and_roll_back() -> None:
        statements.clear()
        rollback()

    with (
        connection.execute_wrapper(run),
        patch.object(connection, "commit", finish_and_commit),
        patch.object(connection, "rollback", forget_and_roll_back),
    ):
        yield


def run_killed(project: Project, *arguments: str) -> None:
    """Run ``migrate``, killing and restarting it before each durable change in turn."""
    done = project.run(*arguments, script=__file__)
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    assert done.stdout


def main(*arguments: str) -> None:
    """Run the kill-and-restart loop, printing the statement that each kill cut off."""
    stop_coverage()
    # Leaving out this app halves the running time.
    settings.INSTALLED_APPS.remove("django.contrib.auth")
    django.setup()
    MigrationLoader(None)  # Import the migrations once, before forking.
    seen: set[str] = set()

    def kill(change: str) -> None:
        if change not in seen:
            os.write(writer, change.encode())
            os.kill(os.getpid(), signal.SIGKILL)

    while True:
        reader, writer = os.pipe()
        if not (child := os.fork()):
            with before_each_change(kill):
                call_command("migrate", *arguments, verbosity=0)
            os._exit(0)
        os.close(writer)
        with open(reader) as file:
            change = file.read()
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if code != -signal.SIGKILL:
            sys.exit(code)
        print(change.splitlines()[-1], flush=True)  # noqa: T201
        seen.add(change)


if __name__ == "__main__":
    main(*sys.argv[1:])
