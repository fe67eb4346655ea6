"""Cache results that depend only on the migration files.

:func:`recall` is for migrating many tenants. It caches nothing outside a
:func:`remembering` block, because tests change the files between commands. Every caller
gets the same objects, so copy a result before modifying it.
"""

from collections.abc import Callable, Hashable, Iterable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from functools import wraps
from typing import cast

from django.db.migrations import Migration

# Caps memory use when the tenants are in many different states.
_CAPACITY = 50
_CAPACITY_BY_IDENTITY = 10_000

_results: ContextVar[dict[Hashable, object] | None] = ContextVar(
    "results", default=None
)


def remembering() -> AbstractContextManager[object]:
    """Enable the :func:`recall` cache within the block. Forked processes inherit it."""
    return _results.set({})


def recall[T](key: Hashable, compute: Callable[[], T]) -> T:
    """Return the cached result for ``key``, calling ``compute`` if there isn't one.

    The key must cover everything that the result depends on. Exceptions aren't cached.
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
    """Return a cache key for a sequence of migrations.

    The key includes their operations, because names aren't enough: Syzygy may run only
    some of a migration's operations, if it splits the migration between the two stages
    or skips an operation.
    """
    return tuple((str(migration), *migration.operations) for migration in migrations)


def by_identity[*Ts, T](function: Callable[[*Ts], T]) -> Callable[[*Ts], T]:
    """Cache a function of objects that never change, such as the fields of a state.

    ``functools.cache`` won't do, because a field is equal to its altered copies.
    """
    # Holding on to the arguments keeps their IDs from being reused.
    results: dict[tuple[int, ...], tuple[T, object]] = {}

    @wraps(function)
    def call(*arguments: *Ts) -> T:
        key = tuple(map(id, arguments))
        cached = results.get(key)
        if cached is None:
            if len(results) >= _CAPACITY_BY_IDENTITY:
                results.clear()
            cached = results[key] = function(*arguments), arguments
        return cached[0]

    return call
