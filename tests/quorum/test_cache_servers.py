"""``CacheQuorum`` on clustered, replicated, and failing cache servers."""

import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from hashlib import sha256
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from django.db import migrations
from redis import Redis

from syzygy.quorum.backends.cache import CacheQuorum
from syzygy.quorum.membership import Party
from tests.support.books import Books
from tests.support.clusters import Clusters, server
from tests.support.commands import run
from tests.support.plugin import require_program
from tests.support.processes import wait_until
from tests.support.servers import free_port, is_listening
from tests.support.sql import applied

CACHE_QUORUM = "syzygy.quorum.backends.cache.CacheQuorum"
REDIS = "django.core.cache.backends.redis.RedisCache"
DJANGO_REDIS = "django_redis.cache.RedisCache"
MEMCACHED = "django.core.cache.backends.memcached.PyMemcacheCache"


class Memcached:
    """A Memcached server that a test can freeze or kill."""

    def __init__(self) -> None:
        port = free_port()
        self.address = f"127.0.0.1:{port}"
        options = "-u", "nobody", "-l", "127.0.0.1", "-p", str(port)
        self._process = subprocess.Popen([require_program("memcached"), *options])
        wait_until(lambda: is_listening(port))

    def freeze(self) -> None:
        """Stop answering, without closing any connections."""
        self._process.send_signal(signal.SIGSTOP)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()


@pytest.fixture
def memcached() -> Iterator[Memcached]:
    started = Memcached()
    yield started
    started.kill()


@pytest.fixture
def second_memcached() -> Iterator[Memcached]:
    started = Memcached()
    yield started
    started.kill()


@pytest.fixture
def start_redis(tmp_path: Path) -> Iterator[Callable[..., int]]:
    """Provide a function that starts Redis with some options and returns its port."""
    with ExitStack() as stack:

        def start(*options: str) -> int:
            port = free_port()
            address = "--bind", "127.0.0.1", "--port", str(port)
            files = "--dir", str(tmp_path), "--save", ""
            stack.enter_context(
                server(port, "redis-server", *address, *files, *options)
            )
            return port

        yield start


@pytest.fixture
def redis_in_cluster_mode(start_redis: Callable[..., int]) -> str:
    """Provide the URL of a server that rejects commands that span hash slots."""
    port = start_redis("--cluster-enabled", "yes", "--cluster-port", str(free_port()))
    with Redis("127.0.0.1", port) as client:
        client.execute_command("CLUSTER", "ADDSLOTS", *range(16384))
        wait_until(lambda: client.cluster("INFO")["cluster_state"] == "ok")
    return f"redis://127.0.0.1:{port}"


def use_cache(settings: Any, backend: str, location: object, **extra: object) -> None:
    settings.CACHES = {"default": {"BACKEND": backend, "LOCATION": location, **extra}}
    settings.MIGRATION_QUORUM_BACKEND = CACHE_QUORUM


def assert_two_clusters_meet() -> None:
    namespace = uuid4().hex
    parties = [Party(CacheQuorum(), namespace, "plan", size=2) for _ in range(2)]
    for party in parties * 3:
        party.check_in()
    assert all(party.has_quorum for party in parties), parties[0].status


@pytest.mark.parametrize("backend", [REDIS, DJANGO_REDIS])
def test_clusters_meet_on_redis_in_cluster_mode(
    backend: str, redis_in_cluster_mode: str, settings: Any
) -> None:
    use_cache(settings, backend, redis_in_cluster_mode)

    assert_two_clusters_meet()


@pytest.mark.parametrize("backend", [REDIS, DJANGO_REDIS])
def test_client_that_cannot_follow_a_redirection_is_refused_at_once(
    backend: str, books: Books, start_redis: Callable[..., int], settings: Any
) -> None:
    """Of three masters, the cache is set to one that doesn't have the keys."""
    buses = [free_port() for _ in range(3)]
    ports = [
        start_redis(
            *("--cluster-enabled", "yes", "--cluster-port", str(bus)),
            *("--cluster-config-file", f"{bus}.conf"),
        )
        for bus in buses
    ]
    for port, slots in zip(ports, [[0], [1], range(2, 16384)], strict=True):
        with Redis("127.0.0.1", port) as node:
            node.execute_command("CLUSTER", "ADDSLOTS", *slots)
            node.execute_command("CLUSTER", "MEET", "127.0.0.1", ports[0], buses[0])
    with Redis("127.0.0.1", ports[0]) as node:
        wait_until(lambda: node.cluster("INFO")["cluster_state"] == "ok")
    books.deploy()
    books.add(migrations.DeleteModel("Book"))
    use_cache(settings, backend, f"redis://127.0.0.1:{ports[0]}")

    output = run("migrate", "--quorum=2", "--quorum-timeout=0", status=1)

    assert "Use a cache backend that supports Redis Cluster" in output
    assert applied() == ["0001"]

    single = {"BACKEND": backend, "LOCATION": f"redis://127.0.0.1:{start_redis()}"}
    settings.CACHES = {**settings.CACHES, "single": single}
    settings.MIGRATION_QUORUM_BACKEND = {"backend": CACHE_QUORUM, "alias": "single"}

    assert run("migrate", "--quorum=2", "--quorum-timeout=0", status=3)


def hash_key(key: str, prefix: str, version: int) -> str:
    return sha256(key.encode()).hexdigest()


def test_keys_that_are_scattered_across_hash_slots_are_refused_at_once(
    books: Books, redis_in_cluster_mode: str, settings: Any
) -> None:
    books.deploy()
    books.add(migrations.DeleteModel("Book"))
    use_cache(settings, REDIS, redis_in_cluster_mode, KEY_FUNCTION=hash_key)

    output = run("migrate", "--quorum=2", "--quorum-timeout=0", status=1)

    assert "don't hash to the same slot" in output
    assert applied() == ["0001"]


@pytest.mark.parametrize("backend", [REDIS, DJANGO_REDIS])
@pytest.mark.parametrize("join", [list, ",".join], ids=["list", "string"])
def test_redis_replica_is_not_read(
    backend: str, join: Any, start_redis: Callable[..., int], settings: Any
) -> None:
    """The second server gets none of the writes, like a replica that's cut off."""
    primary, replica = (f"redis://127.0.0.1:{start_redis()}" for _ in range(2))
    use_cache(settings, backend, join([primary, replica]))

    assert_two_clusters_meet()


def test_replica_behind_a_sentinel_is_not_read(
    start_redis: Callable[..., int], settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sentinel names a replica that gets none of the primary's writes."""
    primary, replica = (("127.0.0.1", start_redis()) for _ in range(2))
    monkeypatch.setattr("redis.Sentinel.discover_master", lambda *_: primary)
    monkeypatch.setattr("redis.Sentinel.discover_slaves", lambda *_: [replica])
    options = {
        "CLIENT_CLASS": "django_redis.client.SentinelClient",
        "CONNECTION_FACTORY": "django_redis.pool.SentinelConnectionFactory",
        "SENTINELS": [primary],
    }
    use_cache(settings, DJANGO_REDIS, f"redis://{uuid4().hex}/0", OPTIONS=options)

    assert_two_clusters_meet()


# django-redis warns about its own calls.
@pytest.mark.filterwarnings("ignore:.* on sharded client should not specify client")
def test_clusters_meet_on_sharded_redis(
    start_redis: Callable[..., int], settings: Any
) -> None:
    shards = [f"redis://127.0.0.1:{start_redis()}" for _ in range(2)]
    options = {"CLIENT_CLASS": "django_redis.client.ShardClient"}
    use_cache(settings, DJANGO_REDIS, shards, OPTIONS=options)

    assert_two_clusters_meet()


def test_cache_without_incr_is_refused_at_once(
    books: Books, redis_port: int, settings: Any
) -> None:
    books.deploy()
    books.add(migrations.DeleteModel("Book"))
    options = {"CLIENT_CLASS": "django_redis.client.HerdClient"}
    use_cache(
        settings, DJANGO_REDIS, f"redis://127.0.0.1:{redis_port}", OPTIONS=options
    )

    output = run("migrate", "--quorum=2", "--quorum-timeout=0", status=1)

    assert 'The cache "default" has no incr()' in output
    assert applied() == ["0001"]


@pytest.mark.parametrize("fail", [Memcached.kill, Memcached.freeze])
def test_clusters_meet_without_one_of_two_memcached_servers(
    fail: Any, memcached: Memcached, second_memcached: Memcached, settings: Any
) -> None:
    use_cache(settings, MEMCACHED, [memcached.address, second_memcached.address])
    fail(memcached)

    assert_two_clusters_meet()


def test_memcached_is_refused_at_once_if_all_servers_are_down(
    books: Books, memcached: Memcached, second_memcached: Memcached, settings: Any
) -> None:
    books.deploy()
    books.add(migrations.DeleteModel("Book"))
    use_cache(settings, MEMCACHED, [memcached.address, second_memcached.address])
    memcached.kill()
    second_memcached.kill()

    output = run("migrate", "--quorum=2", "--quorum-timeout=0", status=1)

    assert 'The cache "default" can\'t be used' in output


@pytest.mark.slow
def test_silent_cache_does_not_outlast_the_timeout(
    clusters: Clusters, memcached: Memcached
) -> None:
    process = clusters.start(
        "--quorum=2",
        "--quorum-timeout=4",
        CACHES={"default": {"BACKEND": MEMCACHED, "LOCATION": memcached.address}},
        MIGRATION_QUORUM_BACKEND=CACHE_QUORUM,
    )
    process.says("Waiting for a quorum of 2.")

    memcached.freeze()

    assert process.end(30) == 3
    assert "It didn't answer within 5 seconds." in process.output
    assert not clusters.runs


@pytest.mark.slow
def test_silent_cache_does_not_hang_the_holder_of_the_lock(
    clusters: Clusters, memcached: Memcached
) -> None:
    """The cache stops answering while one of two clusters runs the migration."""
    settings = {
        "CACHES": {"default": {"BACKEND": MEMCACHED, "LOCATION": memcached.address}},
        "MIGRATION_QUORUM_BACKEND": CACHE_QUORUM,
    }
    hold = clusters.mark("hold")
    processes = [clusters.start("--quorum=2", **settings) for _ in range(2)]
    wait_until(lambda: clusters.runs)
    wait_until(
        lambda: any("Another process" in process.output for process in processes)
    )

    memcached.freeze()
    hold.unlink()

    assert [process.end(60) for process in processes] == [0, 0]
    assert len(clusters.runs) == 1
