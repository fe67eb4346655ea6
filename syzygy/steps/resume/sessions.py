"""What the statements that a resumed migration skips have left in their session.

The next command has a new session, in which MySQL reads an unknown variable as NULL,
without an error.
"""

import re
from typing import TypeAlias

from syzygy.backends.editor import Params
from syzygy.utils.sql.text import ParsedStatement, parse

# The text and the parameters of each statement that a RunSQL sends.
Script: TypeAlias = list[tuple[str, Params]]

_VARIABLE = r"(?<![\w@?])@[\w$]+"
_ASSIGNED = re.compile(rf"(?:^SET|\bINTO) ({_VARIABLE})", re.IGNORECASE)
_MAY_ASSIGN = r"^(SET|CALL)\b|:=|\bINTO @"
# Without parentheses, it has neither a query nor a function.
_SETTING = r"^SET [^(]*$"
_NO_SETTING = (
    r"^SET (STATEMENT|TRANSACTION)\b"
    r"|\b(AUTOCOMMIT|GLOBAL|INSERT_ID|PASSWORD|PERSIST\w*)\b"
)
_INSERTS = r"^(INSERT|REPLACE)\b"
_LAST_INSERT_ID = "LAST_INSERT_ID()"


class Session:
    """The session in which the ``skipped`` statements have run.

    ``settings`` has the skipped statements that only set variables, and can run again.
    """

    def __init__(self, skipped: Script) -> None:
        self.settings: Script = []
        self._lost: set[str] = set()
        for sql, params in skipped:
            statements = parse(sql, "mysql")
            if statements and all(map(self._is_setting, statements)):
                self.settings.append((sql, params))
                continue
            for statement in statements:
                if statement.search(_MAY_ASSIGN):
                    self._lost |= _find_variables(statement.masked)
                if statement.search(_INSERTS):
                    self._lost.add(_LAST_INSERT_ID)

    def _is_setting(self, statement: ParsedStatement) -> bool:
        if not statement.search(_SETTING) or statement.search(_NO_SETTING):
            return False
        return self._lost.isdisjoint(_find_variables(statement.masked))

    def find_lost_value(self, remaining: Script) -> str | None:
        """Return a value that ``remaining`` reads, and ``settings`` don't restore."""
        lost = set(self._lost)
        for statement in parse(remaining, "mysql"):
            read = _find_variables(_ASSIGNED.sub("", statement.masked))
            if statement.search(r"\bLAST_INSERT_ID ?\( ?\)"):
                read.add(_LAST_INSERT_ID)
            if read & lost:
                return min(read & lost)
            lost -= {name.lower() for name in _ASSIGNED.findall(statement.masked)}
            if statement.search(_INSERTS):
                lost.discard(_LAST_INSERT_ID)
        return None


def _find_variables(text: str) -> set[str]:
    return set(re.findall(_VARIABLE, text.lower()))
