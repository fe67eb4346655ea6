"""Prints messages from deep inside a step to the output of the running command."""

import shlex
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from django.core.management.base import OutputWrapper
from django.db import DEFAULT_DB_ALIAS, connections

# Seconds between two reports of a step's progress: at a terminal, and in a log.
SHOW_PROGRESS_EVERY = 0.5
LOG_PROGRESS_EVERY = 10
_BYTES_PER_UNIT = {"TB": 10**12, "GB": 10**9, "MB": 10**6}
_ERASE_LINE = "\r\x1b[K"


@dataclass
class _Output:
    """``is_in_step`` is true while a step runs, and ``is_line_open`` while its line has no end.

    ``has_progress_line`` tells that the last line of a terminal is one to be
    overwritten.
    """

    stream: OutputWrapper
    is_in_step: bool = False
    is_line_open: bool = False
    has_progress_line: bool = False
    last_progress: float = field(default_factory=time.monotonic)

    def begin_line(self) -> None:
        """Move to the beginning of an empty line."""
        self.erase_progress()
        if self.is_line_open:
            self.stream.write("")
            self.is_line_open = False

    def erase_progress(self) -> None:
        if self.has_progress_line:
            self.stream.write(_ERASE_LINE, ending="")
            self.has_progress_line = False


_current: ContextVar[_Output | None] = ContextVar("output", default=None)


@contextmanager
def printing_to(stream: OutputWrapper) -> Iterator[None]:
    """Make :func:`say` print to a command's ``stdout``. Outside of the block it prints nothing."""
    token = _current.set(_Output(stream))
    try:
        yield
    finally:
        _current.reset(token)


@contextmanager
def below_open_line() -> Iterator[None]:
    """Indent messages below a line such as "Applying shop.0002...", which has no end yet.

    If the block fails, that line is ended, so that the error begins on a line of its
    own.
    """
    output = _current.get()
    if output is None:
        yield
        return
    output.is_in_step = output.is_line_open = True
    output.last_progress = time.monotonic()
    try:
        yield
    except BaseException:
        output.begin_line()
        raise
    finally:
        output.erase_progress()
        output.is_in_step = output.is_line_open = False


def say(message: str) -> None:
    """Print a message at once, at any verbosity."""
    output = _current.get()
    if output is None:
        return
    output.begin_line()
    output.stream.write(f"    {message}" if output.is_in_step else message)
    output.stream.flush()


def show_progress(message: str) -> None:
    """Show how far a step has come: on one line of a terminal, and now and then in a log."""
    output = _current.get()
    if output is None:
        return
    is_terminal = output.stream.isatty()
    interval = SHOW_PROGRESS_EVERY if is_terminal else LOG_PROGRESS_EVERY
    if time.monotonic() - output.last_progress < interval:
        return
    output.last_progress = time.monotonic()
    if not is_terminal:
        say(message)
        return
    output.begin_line()
    # A line that wraps couldn't be erased.
    width = shutil.get_terminal_size().columns - 1
    output.stream.write(f"    {message}"[:width], ending="")
    output.stream.flush()
    output.has_progress_line = True


def name_database(alias: str) -> str:
    """Return the options with which a command uses this database, if it needs any."""
    options = "" if alias == DEFAULT_DB_ALIAS else f" --database {alias}"
    # With django-tenants, advice for one schema must not be applied to all.
    schema = getattr(connections[alias], "schema_name", None)
    return f"{options} --schema {shlex.quote(schema)}" if schema else options


def format_time(moment: datetime) -> str:
    """Return a time as ``--undo`` takes it."""
    return moment.astimezone().isoformat(" ", "seconds")


def format_duration(seconds: float) -> str:
    """Return a duration such as "0:03:27"."""
    return str(timedelta(seconds=round(seconds)))


def format_bytes(size: int) -> str:
    """Return a size in its largest unit, such as "1.5 GB"."""
    for unit, factor in _BYTES_PER_UNIT.items():
        if size >= factor:
            return f"{size / factor:.1f} {unit}"
    return f"{round(size / 1000)} kB"
