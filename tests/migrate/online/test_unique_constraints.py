"""Unique constraints with options that a concurrent build on PostgreSQL lacks."""

from __future__ import annotations

from typing import Any

import pytest
from django.db import migrations as m

from tests.support.books import Books, migrate, only_postgresql
from tests.support.fields import char
from tests.support.planned import migrate_as_planned

pytestmark = only_postgresql


@pytest.mark.parametrize("source", ["field", "model", "setting"])
def test_new_unique_field_gets_its_tablespace(
    books: Books, settings: Any, source: str
) -> None:
    tablespace = {"db_tablespace": "pg_default"}
    if source == "setting":
        settings.DEFAULT_INDEX_TABLESPACE = "pg_default"
    books.deploy("'a'", options=tablespace if source == "model" else {})
    books.count_as_large()
    options: dict[str, Any] = tablespace if source == "field" else {}
    books.add(m.AddField("Book", "isbn", char(null=True, unique=True, **options)))
    plan = migrate("--pre-deploy", "--plan", "-v", "2")
    assert 'UNIQUE USING INDEX TABLESPACE "pg_default"' in plan
    assert "shop_book is locked while" in plan
    migrate_as_planned("--pre-deploy")
    books.assert_same_as_django()
