"""Reach PostgreSQL without Django, for projects that have their own database."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psycopg

from tests import settings


def connect(database: str) -> psycopg.Connection[Any]:
    server = settings.DATABASES["default"]
    return psycopg.connect(
        host=server["HOST"],
        port=server["PORT"],
        user=server["USER"],
        password=server["PASSWORD"],
        dbname=database,
        autocommit=True,
    )


@contextmanager
def temporary_database(name: str, template: str = "template1") -> Iterator[None]:
    with connect("postgres") as connection:
        connection.execute(f"CREATE DATABASE {name} TEMPLATE {template}")
    try:
        yield
    finally:
        with connect("postgres") as connection:
            connection.execute(f"DROP DATABASE {name} WITH (FORCE)")
