"""Let something happen at one chosen statement of a command."""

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
    """Call ``act`` once, just before the server gets a statement that matches.

    That is after all execute wrappers. In the pattern, a dot stands for a quote.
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
    """Provide a cursor of another session, which has run these statements."""
    with closing(connection.copy()) as other, other.cursor() as cursor:
        other.inc_thread_sharing()
        for statement in statements:
            cursor.execute(statement)
        yield cursor
