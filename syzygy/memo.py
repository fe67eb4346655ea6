"""Keeps what follows from the migration files alone, while one command migrates many tenants.

Outside of :func:`remembering` nothing is kept, because tests change the files between
commands. All tenants get the same objects, so a caller must copy what it is going to
modify.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple, TypeVar

from django.db.migrations import Migration

T = TypeVar("T")

# Sizes are counted in model classes, of which 5,000 take about 100 MB. The limit
# matters because some results are never asked for again, such as a state with a random
# temporary default.
CAPACITY = 5000
_USUAL_SIZE = 100


class _Entry(NamedTuple):
    result: Any
    size: int


_entries: ContextVar[dict[Hashable, _Entry] | None] = ContextVar(
    "entries", default=None
)


@contextmanager
def remembering() -> Iterator[None]:
    """Make :func:`recall` keep its results until the end of the block. Forks inherit them."""
    token = _entries.set({})
    try:
        yield
    finally:
        _entries.reset(token)


def is_remembering() -> bool:
    """Return whether :func:`recall` keeps its results."""
    return _entries.get() is not None


def recall(key: Hashable, compute: Callable[[], T], size: int = _USUAL_SIZE) -> T:
    """Return the result of ``compute``, or of an earlier call with an equal key.

    The key has to cover everything that the result depends on. Errors aren't
    remembered.
    """
    entries = _entries.get()
    if entries is None:
        return compute()
    entry = entries.pop(key, None) or _Entry(compute(), size)
    entries[key] = entry  # The dictionary is in the order of the last use.
    while sum(kept.size for kept in entries.values()) > CAPACITY:
        del entries[next(iter(entries))]
    result: T = entry.result
    return result


def identify(migrations: Iterable[Migration]) -> Hashable:
    """Return a key for migrations. The name isn't enough: one may be split or skip an operation."""
    return tuple((str(migration), *migration.operations) for migration in migrations)
