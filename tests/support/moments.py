"""Run code at the moment a command sends a particular statement."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any
from unittest.mock import patch

from django.db import connection, connections
from django.db.backends.utils import CursorWrapper


@contextmanager
def before(pattern: str, act: Callable[[], object]) -> Iterator[None]:
    """Call ``act`` once, just before a matching statement is sent to the server.

    By then, the statement has passed through all execute wrappers. ``pattern`` is a
    regular expression, so use a dot to match any database's quote character.
    """
    execute = CursorWrapper._execute  # type: ignore[attr-defined]
    has_acted = False

    def act_and_execute(cursor: CursorWrapper, sql: str, *args: Any) -> Any:
        nonlocal has_acted
        is_own = cursor.db is connections["default"]
        if is_own and not has_acted and re.match(pattern, str(sql)):
            has_acted = True
            act()
        return execute(cursor, sql, *args)

    with patch.object(CursorWrapper, "_execute", act_and_execute):
        yield
    assert has_acted, f"No statement has matched {pattern}"


@contextmanager
def client(*statements: str) -> Iterator[CursorWrapper]:
    """Run ``statements`` on a second connection and yield its cursor."""
    with closing(connection.copy()) as other, other.cursor() as cursor:
        other.inc_thread_sharing()
        for statement in statements:
            cursor.execute(statement)
        yield cursor
