"""A quorum backend that keeps JSON in Redis."""

import json

import redis
from django.core.management import CommandError

from syzygy.quorum.backends.base import QuorumBackend


class RedisQuorum(QuorumBackend):
    def __init__(self, url):
        # The client connects on first use.
        self.client = redis.Redis.from_url(url, socket_timeout=5)

    def read_many(self, namespace, names):
        try:
            values = self.client.mget([f"{namespace}:{name}" for name in names])
        except redis.RedisError as error:
            raise CommandError(f"Redis is unavailable: {error}") from error
        return [json.loads(value) for value in values if value is not None]

    def write(self, namespace, name, value, timeout):
        key = f"{namespace}:{name}"
        try:
            if timeout == 0:
                self.client.delete(key)
            else:
                self.client.set(key, json.dumps(value), ex=timeout)
        except redis.RedisError as error:
            raise CommandError(f"Redis is unavailable: {error}") from error
