"""The quorum backend that keeps its state in one of Django's caches."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from hashlib import sha256
from typing import Any

from django.core.cache import BaseCache, caches
from django.core.cache.backends.dummy import DummyCache
from django.core.cache.backends.locmem import LocMemCache
from django.core.management import CommandError

from syzygy.quorum.backends.tickets import QuorumBase

__all__ = ["CacheQuorum"]


class CacheQuorum(QuorumBase):
    """Keeps the state of a quorum in a cache that all parties can reach.

    ``alias`` is the name of the cache in ``CACHES``, and ``version`` the version of its
    keys. A counter expires ``timeout`` seconds after its first use. How long
    ``migrate`` waits is up to ``--quorum-timeout``.

    The constructor raises ``ImproperlyConfigured`` for an unknown alias. The methods
    raise ``CommandError`` if the cache is unavailable.
    """

    def __init__(
        self, alias: str = "default", version: int | None = None, timeout: int = 3600
    ) -> None:
        cache = caches[alias]
        super().__init__()
        self._alias = alias
        self._version = version
        self._timeout = timeout
        # The system check W004 reports this, and "migrate --quorum" refuses it.
        self.warning = ""
        if isinstance(cache, (DummyCache, LocMemCache)):
            self.warning = f'The cache "{alias}" isn\'t shared between processes.'

    def read(self, namespace: str, name: str) -> Any:
        """Return the value of an entry, or ``None``."""
        key = _make_key(namespace, name)
        with self._using_cache() as cache:
            return cache.get(key, version=self._version)

    def read_many(self, namespace: str, names: Iterable[int]) -> list[Any]:
        """Return the values of those entries that exist."""
        keys = [_make_key(namespace, name) for name in names]
        with self._using_cache() as cache:
            entries = cache.get_many(keys, version=self._version)
        return list(entries.values())

    def write(
        self, namespace: str, name: str | int, value: object, timeout: int
    ) -> None:
        """Set an entry, which expires after ``timeout`` seconds."""
        key = _make_key(namespace, name)
        with self._using_cache() as cache:
            cache.set(key, value, timeout, version=self._version)

    def increment(self, namespace: str, name: str, step: int = 1) -> int:
        """Add to a counter with the cache's atomic ``incr``, and return its value."""
        key = _make_key(namespace, name)
        with self._using_cache() as cache:
            cache.add(key, 0, self._timeout, version=self._version)
            value = cache.incr(key, step, version=self._version)
        return int(value)

    @contextmanager
    def _using_cache(self) -> Iterator[BaseCache]:
        cache = caches[self._alias]
        try:
            yield cache
        except Exception as error:
            # The client libraries have no exception class in common. A client avoids a
            # server that failed for up to a minute; a new client doesn't.
            del caches[self._alias]
            message = f'The cache "{self._alias}" can\'t be used: {error}'
            raise CommandError(message) from error


def _make_key(namespace: str, name: str | int) -> str:
    # Memcached limits the length of keys, and rejects spaces in them.
    digest = sha256(namespace.encode()).hexdigest()
    return f"syzygy:{digest}:{name}"
