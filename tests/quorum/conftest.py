from collections.abc import Iterator

import pytest

from tests.support.clusters import server
from tests.support.servers import free_port


@pytest.fixture(scope="package")
def redis_port() -> Iterator[int]:
    port = free_port()
    with server(port, "redis-server", "--save", "", "--port", str(port)):
        yield port
