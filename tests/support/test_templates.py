"""A test can't tell whether ``books.deploy()`` migrated a database or copied it."""

import os
from typing import Any

import pytest
from django.db import connection, models
from django.db.migrations.recorder import MigrationRecorder
from django.db.models.signals import post_migrate
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from tests.settings import VENDOR
from tests.support import transcripts
from tests.support.books import Books
from tests.support.databases import empty_database
from tests.support.schema import snapshot
from tests.support.sql import column
from tests.support.templates import can_copy

pytestmark = pytest.mark.skipif(VENDOR != "sqlite", reason="Only files are copied.")


def start_over(books: Books) -> None:
    books.delete("0001_step")
    empty_database("default")
    empty_database("other")


def test_copy_has_the_same_schema_no_rows_and_a_new_time(books: Books) -> None:
    books.deploy(pages=models.IntegerField())
    books.insert(title="Emma", pages=1)
    original = snapshot()
    start_over(books)
    start = timezone.now()

    books.deploy(pages=models.IntegerField())

    assert snapshot() == snapshot("other") == original
    assert column("title") == []
    assert MigrationRecorder(connection).migration_qs.get().applied >= start


def test_first_deployment_creates_no_table_with_other_timestamps(books: Books) -> None:
    """A copy would have stale times in the journal, which it doesn't update."""
    books.deploy()

    assert connection.introspection.table_names() == ["django_migrations", "shop_book"]


def test_nothing_is_copied_while_a_receiver_is_connected(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    def receive(**arguments: Any) -> None:
        pass

    post_migrate.connect(receive)
    try:
        assert not can_copy(monkeypatch)
    finally:
        post_migrate.disconnect(receive)


def test_nothing_is_copied_while_queries_are_captured(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    with CaptureQueriesContext(connection):
        assert not can_copy(monkeypatch)


def test_nothing_is_copied_after_a_setting_is_changed(
    books: Books, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert can_copy(monkeypatch) or transcripts.FILE in os.environ

    settings.MIGRATION_RELEASE = "v1"

    assert not can_copy(monkeypatch)


def test_nothing_is_copied_after_a_patch(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    books.count_as_large()

    assert not can_copy(monkeypatch)
