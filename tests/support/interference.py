"""Lets a client act at a chosen statement of a command that runs in this process."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import pytest
from django.core.management import call_command
from django.db import OperationalError, connection


@contextmanager
def before_statement(pattern: str, action: Callable[[], object]) -> Iterator[None]:
    """Do something once, before the first statement that begins with this pattern."""
    actions = [action]

    def wrap(run: Any, sql: str, *args: Any) -> Any:
        if actions and re.match(pattern, sql):
            actions.pop()()
        return run(sql, *args)

    with connection.execute_wrapper(wrap):
        yield
    assert not actions, f"No statement has matched {pattern}"


@contextmanager
def after_each_statement(pattern: str, action: Callable[[], object]) -> Iterator[None]:
    """Do something after each statement outside a transaction that has this pattern."""

    def wrap(run: Any, sql: str, *args: Any) -> Any:
        result = run(sql, *args)
        if re.match(pattern, sql) and not connection.in_atomic_block:
            action()
        return result

    with connection.execute_wrapper(wrap):
        yield


def leave_prebuilt_objects() -> None:
    """End ``migrate`` on PostgreSQL before the first migration's own transaction.

    As after a kill, it doesn't clean up.
    """
    with (
        before_statement("LOCK TABLE .*django_migrations", sys.exit),
        pytest.raises(SystemExit),
    ):
        call_command("migrate", verbosity=0)


def press_ctrl_c() -> None:
    raise KeyboardInterrupt


@contextmanager
def other_session() -> Iterator[Callable[[str], list[Any]]]:
    """Provide a function that runs SQL in a second connection, from any thread."""
    with closing(connection.copy()) as other:
        other.inc_thread_sharing()

        def run(sql: str) -> list[Any]:
            with other.cursor() as cursor:
                cursor.execute(sql)
                return list(cursor.fetchall()) if cursor.description else []

        yield run


def cancel() -> None:
    raise OperationalError(1317, "Query execution was interrupted")


class Killed(BaseException):
    """Stands for a kill: nothing handles it, and the server rolls back."""
