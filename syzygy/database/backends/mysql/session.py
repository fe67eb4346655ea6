"""Change a session variable, such as ``sql_mode``, for the duration of a block."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.encoding import force_str

from syzygy.database.backends.base import Backend
from syzygy.database.backends.mysql import server

# TRADITIONAL stands for the modes in both sets. The server lists those too, so it can
# simply be left out.
_STRICT_MODES = {"STRICT_ALL_TABLES", "STRICT_TRANS_TABLES", "TRADITIONAL"}
# In a strict mode, these make a copy of a table reject values that it already holds.
_LEGACY_CHECKS = {
    "ERROR_FOR_DIVISION_BY_ZERO",
    "NO_ZERO_DATE",
    "NO_ZERO_IN_DATE",
    "TRADITIONAL",
}
# Inside storing_strictly(), the connection's own mode if that isn't strict.
_lenient_mode: ContextVar[str | None] = ContextVar("lenient_mode", default=None)


@contextmanager
def changing(
    connection: BaseDatabaseWrapper, name: str, change: Callable[[str], str | int]
) -> Iterator[Any]:
    """Set a session variable to ``change(its value)``, and yield its original value."""
    backend = Backend(connection)
    set_sql = f"SET SESSION {name} = %s"
    original = backend.query_value(f"SELECT @@SESSION.{name}")
    backend.execute(set_sql, change(original))
    try:
        yield original
    finally:
        server.clean_up_session(connection, set_sql, [original])


@contextmanager
def storing_strictly(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Run the block in a strict mode."""
    with (
        changing(connection, "sql_mode", make_strict) as original,
        _lenient_mode.set(None if _is_strict(original) else original),
    ):
        yield


def show_create_table(backend: Backend, quoted_table: str) -> str:
    """Return a table's CREATE TABLE statement, without any bytes that aren't text.

    A binary column's default may have such bytes. A replacement character could make
    that default too long for its column.
    """
    connection = backend.connection
    as_bytes: AbstractContextManager[object] = nullcontext()
    if server.is_mariadb(connection):
        # MariaDB labels them as text, which the driver would fail to decode.
        as_bytes = changing(connection, "character_set_results", lambda _: "binary")
    with as_bytes:
        [row] = backend.query_rows(f"SHOW CREATE TABLE {quoted_table}")
    return force_str(row[1], errors="ignore")


def get_lenient_mode() -> str | None:
    """Return the connection's own mode if it's only strict for the current block."""
    return _lenient_mode.get()


def _is_strict(sql_mode: str) -> bool:
    return not _STRICT_MODES.isdisjoint(sql_mode.split(","))


def make_strict(sql_mode: str) -> str:
    """Return a mode that rejects a value rather than changing it to fit."""
    if not _is_strict(sql_mode):
        # These checks have only given warnings so far, so rows may well fail them.
        sql_mode = allow_legacy_values(sql_mode)
    # Without NO_AUTO_VALUE_ON_ZERO, making a key AUTO_INCREMENT would renumber row 0.
    return f"{sql_mode},STRICT_ALL_TABLES,NO_AUTO_VALUE_ON_ZERO".lstrip(",")


def make_lenient(sql_mode: str) -> str:
    """Return a mode without the strict modes."""
    return _remove(sql_mode, _STRICT_MODES)


def allow_legacy_values(sql_mode: str) -> str:
    """Return a mode that accepts zero dates, and generated columns that divide by 0."""
    return _remove(sql_mode, _LEGACY_CHECKS)


def _remove(sql_mode: str, modes: set[str]) -> str:
    return ",".join(mode for mode in sql_mode.split(",") if mode not in modes)
