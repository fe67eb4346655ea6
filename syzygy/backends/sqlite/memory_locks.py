"""The locks of a database in memory, which only the threads of one process can use."""

from collections.abc import Generator, Sequence
from threading import Lock

# The alias and the name of each lock that is taken.
_taken: set[tuple[str, str]] = set()
_changing = Lock()


def attempt_in_memory(alias: str, names: Sequence[str]) -> Generator[bool, None, None]:
    """See ``Backend.attempt_work_locks()``."""
    wanted = {(alias, name) for name in names}
    while not _take(wanted):
        yield False
    try:
        while True:
            yield True
    finally:
        with _changing:
            _taken.difference_update(wanted)


def _take(wanted: set[tuple[str, str]]) -> bool:
    with _changing:
        if _taken & wanted:
            return False
        _taken.update(wanted)
        return True
