"""Keeps what follows from the migration files alone, while many tenants are migrated.

Outside of :func:`remembering` nothing is kept, because tests change the files between
commands. All tenants get the same objects, so a caller must copy what it is going to
modify.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple, TypeVar, cast

from django.db.migrations import Migration

T = TypeVar("T")

# Sizes are counted in model classes, of which 5,000 take about 100 MB. The limit
# matters because some results are never asked for again, such as a state with a random
# temporary default.
CAPACITY = 5000
_USUAL_SIZE = 100


class _Entry(NamedTuple):
    result: object
    size: int


# In the order of their last use.
_entries: ContextVar[dict[Hashable, _Entry] | None] = ContextVar(
    "entries", default=None
)


@contextmanager
def remembering() -> Iterator[None]:
    """Make :func:`recall` keep its results during the block. Forks inherit them."""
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

    The key has to cover everything that the result depends on. ``size`` is the memory
    that the result takes, counted in model classes. Errors aren't remembered.
    """
    entries = _entries.get()
    if entries is None:
        return compute()
    entry = entries.pop(key, None)
    if entry is None:
        entry = _Entry(compute(), size)
    entries[key] = entry
    _evict(entries)
    return cast("T", entry.result)


def _evict(entries: dict[Hashable, _Entry]) -> None:
    """Remove the least recently used entries that exceed the capacity."""
    total = sum(entry.size for entry in entries.values())
    while total > CAPACITY:
        oldest = next(iter(entries))
        total -= entries.pop(oldest).size


def identify(migrations: Iterable[Migration]) -> Hashable:
    """Return a key for migrations.

    The name isn't enough, because a migration may be split, or may skip an operation.
    """
    return tuple((str(migration), *migration.operations) for migration in migrations)
