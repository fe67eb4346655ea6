"""The wait says when the Performance Schema can't show what clients use."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.core.checks import run_checks
from django.core.management import CommandError
from django.db import migrations
from django.db.migrations.state import ProjectState
from django.db.models import IntegerField

from syzygy.database.backends.mysql.digests import DIGESTS_TABLE
from tests.support.changes import develop
from tests.support.commands import migrate
from tests.support.diagnostics import find_warnings
from tests.support.fields import brand, char
from tests.support.marks import only_mysql
from tests.support.own_server import own_server
from tests.support.project import Project
from tests.support.sql import execute

pytestmark = only_mysql

DIGESTS = 300
REMOVAL = migrations.RemoveField("Brand", "note")
ADDITION = migrations.AddField("Product", "size", IntegerField(default=1))
CUT_OFF = "max_digest_length and performance_schema_max_digest_length both above 1024"


@pytest.fixture(scope="module")
def _server(_databases: None) -> Iterator[None]:
    with own_server(f"--performance-schema-digests-size={DIGESTS}"):
        yield


@pytest.fixture(autouse=True)
def _few_apps(_server: None, settings: Any, database: None) -> None:
    settings.INSTALLED_APPS = ["syzygy", "tests.shop", "tests.press"]


def pre_deploy_wide_model(project: Project, operation: Any) -> Any:
    """Begin a rollout, and return the old release's manager of a wide model."""
    fields: dict[str, Any] = {
        f"Product.delivery_detail_{number}": IntegerField(null=True)
        for number in range(50)
    }
    fields |= {"Brand.note": char(), "Product.brand": brand(null=True)}
    old_state = develop(project, ProjectState(), fields)
    migrate()
    products = old_state.apps.get_model("shop", "Product")._base_manager
    develop(project, old_state, [operation])
    migrate("--pre-deploy")
    execute(f"TRUNCATE {DIGESTS_TABLE}")
    return products


def find_blind_spots() -> list[str]:
    """End the rollout, and return the warnings about the wait."""
    output = migrate("--wait", "0.1")
    assert migrate("--check") == ""
    return [text for text in find_warnings(output) if "can't tell" in text]


def read_joined(products: Any) -> None:
    list(products.select_related("brand"))


def filter_by_join(products: Any) -> None:
    """The text has FROM, and is cut off in the conditions."""
    conditions = {f"delivery_detail_{number}": 1 for number in range(30)}
    list(products.filter(**conditions).filter(brand__note="a").values("pk"))


def create_product(products: Any) -> None:
    products.create()


@pytest.mark.parametrize(
    ("operation", "serve", "is_blind"),
    [
        (REMOVAL, read_joined, True),
        (REMOVAL, filter_by_join, True),
        (ADDITION, create_product, True),
        # The INSERT is about another table, and a SELECT needs no default.
        (REMOVAL, create_product, False),
        (ADDITION, read_joined, False),
    ],
)
def test_query_that_is_cut_off_is_named_if_it_may_hide_a_use(
    project: Project, operation: Any, serve: Callable[[Any], None], is_blind: bool
) -> None:
    serve(pre_deploy_wide_model(project, operation))
    warnings = find_blind_spots()
    assert len(warnings) == int(is_blind)
    assert all(CUT_OFF in line for line in warnings)


def test_long_query_that_fits_is_no_reason_to_warn(project: Project) -> None:
    products = pre_deploy_wide_model(project, REMOVAL)
    # Its digest has 1,010 of 1,024 bytes.
    execute("SELECT " + ", ".join(["id"] * 124) + " FROM shop_product")
    list(products.values(*(f"delivery_detail_{number}" for number in range(10))))
    assert find_blind_spots() == []


def test_full_table_of_digests_is_named_in_the_same_warning(project: Project) -> None:
    read_joined(pre_deploy_wide_model(project, REMOVAL))
    for number in range(DIGESTS):
        execute(f"SELECT 1 AS name_{number}")
    [warning] = find_blind_spots()
    assert "the digest table is full" in warning
    assert "performance_schema_digests_size" in warning
    assert CUT_OFF in warning
    messages = run_checks(
        tags=["database"], include_deployment_checks=True, databases=["default"]
    )
    assert any("digest table is full" in message.msg for message in messages)


def test_with_longer_digests_the_wait_sees_the_column(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    variables = ["max-digest-length", "performance-schema-max-digest-length"]
    with own_server(*(f"--{name}=4096" for name in variables)):
        products = pre_deploy_wide_model(project, REMOVAL)
        read_joined(products)
        monkeypatch.setattr("time.sleep", lambda seconds: read_joined(products))
        with pytest.raises(CommandError, match=r"shop_brand\.note is still in use"):
            migrate("--wait", "0.1")
