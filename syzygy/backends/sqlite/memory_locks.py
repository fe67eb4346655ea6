"""The lock of a database in memory, which only the threads of one process can use."""

from collections.abc import Generator
from threading import Lock

# By the alias of the database.
_locks: dict[str, Lock] = {}


def attempt_in_memory(alias: str) -> Generator[bool, None, None]:
    """See ``Backend.attempt_migration_lock()``."""
    lock = _locks.setdefault(alias, Lock())
    while not lock.acquire(blocking=False):
        yield False
    try:
        while True:
            yield True
    finally:
        lock.release()
