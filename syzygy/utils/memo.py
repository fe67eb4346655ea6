"""Keeps what follows from the migration files alone, while many tenants are migrated.

Outside of :func:`remembering` nothing is kept, because tests change the files between
commands. All tenants get the same objects, so a caller must copy what it is going to
modify.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TypeVar, cast

from django.db.migrations import Migration

T = TypeVar("T")

# Limits the memory if the tenants are in many different states.
_CAPACITY = 50

_results: ContextVar[dict[Hashable, object] | None] = ContextVar(
    "results", default=None
)


@contextmanager
def remembering() -> Iterator[None]:
    """Make :func:`recall` keep its results during the block. Forks inherit them."""
    token = _results.set({})
    try:
        yield
    finally:
        _results.reset(token)


def recall(key: Hashable, compute: Callable[[], T]) -> T:
    """Return the result of ``compute``, or of an earlier call with an equal key.

    The key has to cover everything that the result depends on. Errors aren't
    remembered.
    """
    results = _results.get()
    if results is None:
        return compute()
    if key not in results:
        if len(results) >= _CAPACITY:
            results.clear()
        results[key] = compute()
    return cast("T", results[key])


def identify(migrations: Iterable[Migration]) -> Hashable:
    """Return a key for migrations.

    The name isn't enough, because a migration may be split, or may skip an operation.
    """
    return tuple((str(migration), *migration.operations) for migration in migrations)
