"""Prints messages from deep inside a step to the output of the running command."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from django.core.management.base import OutputWrapper
from django.db import DEFAULT_DB_ALIAS


@dataclass
class _Output:
    """``is_in_step`` is true while a step runs, and ``is_line_open`` while its line has no end."""

    stream: OutputWrapper
    is_in_step: bool = False
    is_line_open: bool = False


_current: ContextVar[_Output | None] = ContextVar("output", default=None)


@contextmanager
def printing_to(stream: OutputWrapper) -> Iterator[None]:
    """Let :func:`say` print to a command's ``stdout``. Outside of the block it prints nothing."""
    token = _current.set(_Output(stream))
    try:
        yield
    finally:
        _current.reset(token)


@contextmanager
def below_open_line() -> Iterator[None]:
    """Indent messages below a line such as "Applying shop.0002...", which has no end yet.

    If the block fails, that line is ended, so that the error begins on a line of its own.
    """
    output = _current.get()
    if output is None:
        yield
        return
    output.is_in_step = output.is_line_open = True
    try:
        yield
    except BaseException:
        if output.is_line_open:
            output.stream.write("")
        raise
    finally:
        output.is_in_step = output.is_line_open = False


def say(message: str) -> None:
    """Print a message at once, at any verbosity."""
    output = _current.get()
    if output is None:
        return
    if output.is_line_open:
        output.stream.write("")
        output.is_line_open = False
    output.stream.write(f"    {message}" if output.is_in_step else message)
    output.stream.flush()


def name_database(alias: str) -> str:
    """Return the option with which a command uses this database, if it needs one."""
    return "" if alias == DEFAULT_DB_ALIAS else f" --database {alias}"


def format_bytes(size: int) -> str:
    """Return a size in its largest unit, such as "1.5 GB"."""
    for unit, factor in (("TB", 10**12), ("GB", 10**9), ("MB", 10**6)):
        if size >= factor:
            return f"{size / factor:.1f} {unit}"
    return f"{round(size / 1000)} kB"
