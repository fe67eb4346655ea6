"""Read table definitions and check whether a statement explains a change in one.

A definition is the sorted list of lines from ``SHOW CREATE TABLE``, or an empty list if
the table doesn't exist. Only statements from Django's schema editor are understood.
"""

import re
from collections.abc import Collection
from typing import NamedTuple

from syzygy.analysis.sql.text import (
    NAME,
    QUALIFIED_NAME,
    ParsedStatement,
    parse,
    unquote,
)
from syzygy.database.backends.base import Backend

_ALTERS_TABLE = r"^((ALTER|CREATE|DROP|RENAME) TABLE|(CREATE|DROP) (\w+ )?INDEX)\b"
_RENAMES_TABLE = rf"^RENAME TABLE {QUALIFIED_NAME} TO ({QUALIFIED_NAME})"
_IS_IDEMPOTENT = r"^(MODIFY|ALTER COLUMN|COMMENT)\b"
_DROPS_OR_CHANGES = r"^(ALTER|CHANGE|DROP|MODIFY|RENAME)\b"
_ADDS_KEY = rf"^(?:ADD CONSTRAINT|CREATE (?:\w+ )?INDEX) ({NAME})"
_DROPS_KEY = rf"^DROP (?:INDEX|FOREIGN KEY|CHECK|CONSTRAINT(?: IF EXISTS)?) ({NAME})"

_NAMED_LINE = re.compile(r"(?P<key>(\w+ )?KEY |CONSTRAINT )?(?P<name>`[^`]+`)")
# Matches the index that the server adds and drops as needed for a foreign key. The
# index is named after the constraint, so look for Django's constraint name format.
_IMPLICIT_INDEX = re.compile(r"KEY `[^`]*_[0-9a-f]{7,8}_fk")
_REFERENCES = re.compile(r" REFERENCES `.*?`\)")
_AFTER_COLUMN_TYPE = re.compile(r" (DEFAULT|COMMENT|CHECK) .*")


class _DefinedObject(NamedTuple):
    """What one line of SHOW CREATE TABLE defines.

    This is a column, a key or constraint, or the table's options.
    """

    kind: str
    quoted_name: str = ""


_OPTIONS = _DefinedObject("options")
_PRIMARY_KEY = _DefinedObject("primary key")


def read_lines(backend: Backend, table: str) -> list[str]:
    """Return a table's definition, as the sorted lines of SHOW CREATE TABLE.

    REFERENCES clauses are left out, as are the indexes that the server creates for
    foreign keys. Return an empty list if the table doesn't exist.
    """
    # Normalize quotes to backticks, since the style depends on the session's sql_mode.
    definition = backend.catalog.read_definition(backend.quote(table)).replace('"', "`")
    lines = []
    # Skip the first line, which only contains the table name.
    for text in definition.splitlines()[1:]:
        # Strip REFERENCES clauses, which change when their target is renamed.
        line = _REFERENCES.sub("", text.strip().removesuffix(","))
        if not _IMPLICIT_INDEX.match(line):
            lines.append(line)
    return sorted(lines)


def find_altered_tables(sql: str) -> list[str]:
    """Return the tables whose definitions ``sql`` changes.

    If ``sql`` renames a table, the list has the old name followed by the new one.
    """
    tables = []
    for statement in parse(sql, "mysql"):
        if statement.search(_ALTERS_TABLE):
            tables.append(unquote(statement.table))
        if rename := statement.search(_RENAMES_TABLE):
            tables.append(unquote(statement.unmask(rename[1])))
    return tables


def is_idempotent(sql: str) -> bool:
    """Return whether a statement only sets a type, a default or a comment.

    The catalog doesn't show whether such a statement has run, but it's safe to repeat.
    """
    actions = _list_actions(sql)
    return all(action.search(_IS_IDEMPOTENT) for action in actions)


def may_remove_lines(sql: str) -> bool:
    """Return whether SQL may drop or change something in a table's definition."""
    if not find_altered_tables(sql):
        return False
    return any(action.search(_DROPS_OR_CHANGES) for action in _list_actions(sql))


def is_foreign_key(line: str) -> bool:
    """Return whether a line from SHOW CREATE TABLE defines a foreign key."""
    return line.startswith("CONSTRAINT ") and " FOREIGN KEY " in line


def is_foreign_key_missing(backend: Backend, sql: str) -> bool:
    """Return whether ``sql`` adds a foreign key to an existing column that has none."""
    for action in _list_actions(sql):
        if match := action.search(rf"^ADD CONSTRAINT {NAME} FOREIGN KEY \(({NAME})\)"):
            column = action.unmask(match[1])
            lines = read_lines(backend, find_altered_tables(sql)[0])
            has_column = any(line.startswith(column) for line in lines)
            has_key = any(f" FOREIGN KEY ({column})" in line for line in lines)
            return has_column and not has_key
    return False


def explains(sql: str, before: list[str], after: dict[str, list[str]]) -> bool:
    """Return whether a statement accounts for every change in its table's definition.

    ``before`` holds the table's SHOW CREATE TABLE lines from before ``sql`` was sent.
    ``after`` maps the table's name to its current lines. If ``sql`` renames the table,
    ``after`` has two items: one for the old name, then one for the new name.
    """
    table, *new_names = after
    if new_names:
        [new_name] = new_names
        # Renaming a table also renames its automatically named check constraints.
        lines = _replace(before, f"`{table}_chk_", f"`{new_name}_chk_")
        return not after[table] and lines == set(after[new_name])
    if sql.startswith("CREATE TABLE"):
        return not before
    if sql.startswith("DROP TABLE"):
        return not after[table]
    old, new = set(before), set(after[table])
    actions = _list_actions(sql)
    created = {_find_objects(action)[0] for action in actions} - {None}
    dropped = {_find_objects(action)[1] for action in actions} - {None}
    had, has = _list_objects(before), _list_objects(after[table])
    # An index is both dropped and created if its replacement has the same name.
    if not created <= has or (created - dropped) & had or (dropped - created) & has:
        return False
    for action in actions:
        old, new = _remove_effect(action, old, new)
    return old == new


def _list_actions(sql: str) -> list[ParsedStatement]:
    """Split an ALTER TABLE into its actions. Any other statement is a single action."""
    actions = []
    for statement in parse(sql, "mysql"):
        actions += statement.get_actions() or [statement]
    return actions


def _find_objects(
    action: ParsedStatement,
) -> tuple[_DefinedObject | None, _DefinedObject | None]:
    """Return the column or key that a DDL action creates, and the one that it drops."""
    if action.search(rf"^ADD CONSTRAINT {NAME} PRIMARY KEY\b"):
        return _PRIMARY_KEY, None
    if action.search(r"^DROP PRIMARY KEY\b"):
        return None, _PRIMARY_KEY
    if match := action.search(_ADDS_KEY):
        return _DefinedObject("key", action.unmask(match[1])), None
    if match := action.search(_DROPS_KEY):
        return None, _DefinedObject("key", action.unmask(match[1]))
    if match := action.search(rf"^ADD COLUMN ({NAME})"):
        return _DefinedObject("column", action.unmask(match[1])), None
    if match := action.search(rf"^DROP COLUMN ({NAME})"):
        return None, _DefinedObject("column", action.unmask(match[1]))
    if match := action.search(rf"^RENAME (COLUMN|INDEX) ({NAME}) TO ({NAME})"):
        kind = "column" if match[1] == "COLUMN" else "key"
        old_name, new_name = action.unmask(match[2]), action.unmask(match[3])
        return _DefinedObject(kind, new_name), _DefinedObject(kind, old_name)
    return None, None


def _remove_effect(
    action: ParsedStatement, old: set[str], new: set[str]
) -> tuple[set[str], set[str]]:
    """Return ``old`` and ``new`` without the differences that ``action`` could cause.

    ``old`` and ``new`` are a table's SHOW CREATE TABLE lines before and after the DDL
    action. If the returned sets still differ, something else has changed the table.
    """
    created, dropped = _find_objects(action)
    if created and dropped:
        names = dropped.quoted_name, created.quoted_name
        return _replace(old, *names), _replace(new, *names)
    if match := action.search(rf"^ALTER COLUMN ({NAME})"):
        column = action.unmask(match[1])
        return _without_default(old, column), _without_default(new, column)
    affected = set()
    if defined := created or dropped:
        affected.add(defined)
        if defined.kind == "column":
            users = [line for line in old | new if defined.quoted_name in line]
            affected |= _list_objects(users)
    elif match := action.search(rf"^MODIFY ({NAME})"):
        affected.add(_DefinedObject("column", action.unmask(match[1])))
    elif action.search(r"^COMMENT\b"):
        affected.add(_OPTIONS)
    return _omit(old, affected), _omit(new, affected)


def _get_object(line: str) -> _DefinedObject:
    if match := _NAMED_LINE.match(line):
        return _DefinedObject("key" if match["key"] else "column", match["name"])
    if line.startswith("PRIMARY KEY"):
        return _PRIMARY_KEY
    return _OPTIONS


def _list_objects(lines: Collection[str]) -> set[_DefinedObject]:
    return {_get_object(line) for line in lines}


def _omit(lines: set[str], objects: set[_DefinedObject]) -> set[str]:
    return {line for line in lines if _get_object(line) not in objects}


def _replace(lines: Collection[str], old: str, new: str) -> set[str]:
    return {line.replace(old, new) for line in lines}


def _without_default(lines: set[str], column: str) -> set[str]:
    return {
        _AFTER_COLUMN_TYPE.sub("", line) if line.startswith(column) else line
        for line in lines
    }
