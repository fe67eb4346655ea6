"""The log of a step's statements doesn't grow with the number of rows it changes."""

import logging
from typing import Any

import pytest
from django.db import migrations

from syzygy import Stage
from syzygy.migrate.execution import reporting
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.sql import column


def test_long_log_counts_changes_to_rows_but_keeps_schema_changes(
    books: Books, caplog: pytest.LogCaptureFixture
) -> None:
    """The first statement fills the log, so the next two are only counted."""
    books.deploy()
    statements: list[Any] = [
        "INSERT INTO shop_book (title) VALUES ('Emma')",
        "INSERT INTO shop_book (title) VALUES ('Persuasion')",
        "UPDATE shop_book SET title = 'Sanditon' WHERE title = 'Emma'",
        "CREATE TABLE shop_archive (id integer PRIMARY KEY)",
    ]
    books.add(migrations.RunSQL(statements), atomic=False, stage=Stage.POST_DEPLOY)
    books.monkeypatch.setattr(reporting, "LOG_CHARACTERS", 40)

    with caplog.at_level(logging.INFO, "syzygy"):
        migrate()

    assert "VALUES ('Emma')" in caplog.text
    assert "CREATE TABLE shop_archive" in caplog.text
    assert "Persuasion" not in caplog.text
    assert "-- Changes to rows that aren't shown: 2" in caplog.text
    assert column("title") == ["Sanditon", "Persuasion"]
