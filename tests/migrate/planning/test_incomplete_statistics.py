"""``migrate --wait`` warns if the Performance Schema can't show what clients use."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.core.checks import run_checks
from django.db import migrations
from django.db.migrations.state import ProjectState
from django.db.models import IntegerField

from syzygy.database.backends.mysql.digests import DIGESTS_TABLE
from tests.support.changes import develop
from tests.support.commands import migrate
from tests.support.diagnostics import find_warnings, refused_with
from tests.support.fields import brand, char
from tests.support.marks import only_mysql
from tests.support.own_server import own_server
from tests.support.project import Project
from tests.support.sql import execute

pytestmark = only_mysql

DIGEST_TABLE_SIZE = 300
REMOVE_BRAND_NOTE = migrations.RemoveField("Brand", "note")
ADD_PRODUCT_SIZE_WITH_DEFAULT = migrations.AddField(
    "Product", "size", IntegerField(default=1)
)
ADVICE_TO_RAISE_DIGEST_LENGTH = (
    "max_digest_length and performance_schema_max_digest_length both above 1024"
)


@pytest.fixture(scope="module")
def _server(_databases: None) -> Iterator[None]:
    with own_server(f"--performance-schema-digests-size={DIGEST_TABLE_SIZE}"):
        yield


@pytest.fixture(autouse=True)
def _few_apps(_server: None, settings: Any, database: None) -> None:
    settings.INSTALLED_APPS = ["syzygy", "tests.shop", "tests.press"]


def pre_deploy_with_50_column_product(project: Project, operation: Any) -> Any:
    """Pre-deploy an operation, and return the old release's ``Product`` manager."""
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


def migrate_and_find_cant_tell_warnings() -> list[str]:
    """Run the post-deploy stage, and return the warnings about the wait."""
    output = migrate("--wait", "0.1")
    assert migrate("--check") == ""
    return [text for text in find_warnings(output) if "can't tell" in text]


def select_products_with_brands(products: Any) -> None:
    list(products.select_related("brand"))


def filter_products_by_brand_note(products: Any) -> None:
    """Send a query whose digest includes FROM, but is truncated in the conditions."""
    conditions = {f"delivery_detail_{number}": 1 for number in range(30)}
    list(products.filter(**conditions).filter(brand__note="a").values("pk"))


def create_product(products: Any) -> None:
    products.create()


@pytest.mark.parametrize(
    ("operation", "send_query", "warning_count"),
    [
        (REMOVE_BRAND_NOTE, select_products_with_brands, 1),
        (REMOVE_BRAND_NOTE, filter_products_by_brand_note, 1),
        (ADD_PRODUCT_SIZE_WITH_DEFAULT, create_product, 1),
        # The INSERT is about another table, and a SELECT needs no default.
        (REMOVE_BRAND_NOTE, create_product, 0),
        (ADD_PRODUCT_SIZE_WITH_DEFAULT, select_products_with_brands, 0),
    ],
)
def test_truncated_query_gets_a_warning_if_it_may_hide_a_use(
    project: Project,
    operation: Any,
    send_query: Callable[[Any], None],
    warning_count: int,
) -> None:
    """With so many columns, each query is too long for MySQL's 1,024-byte digest.

    The old release sends the query after ``--pre-deploy``. If the part that's cut off
    could use what's about to be dropped, ``migrate --wait`` warns that it can't tell.
    """
    products = pre_deploy_with_50_column_product(project, operation)
    send_query(products)

    warnings = migrate_and_find_cant_tell_warnings()

    assert len(warnings) == warning_count
    assert all(ADVICE_TO_RAISE_DIGEST_LENGTH in line for line in warnings)


def test_long_query_that_fits_is_no_reason_to_warn(project: Project) -> None:
    products = pre_deploy_with_50_column_product(project, REMOVE_BRAND_NOTE)
    # Its digest has 1,010 of 1,024 bytes.
    execute("SELECT " + ", ".join(["id"] * 124) + " FROM shop_product")
    list(products.values(*(f"delivery_detail_{number}" for number in range(10))))

    assert migrate_and_find_cant_tell_warnings() == []


def test_full_table_of_digests_is_named_in_the_same_warning(project: Project) -> None:
    """The server keeps only 300 digests, so it can't record any further queries.

    One query is also truncated. A single warning gives the advice for both problems.
    """
    products = pre_deploy_with_50_column_product(project, REMOVE_BRAND_NOTE)
    select_products_with_brands(products)
    for number in range(DIGEST_TABLE_SIZE):
        execute(f"SELECT 1 AS name_{number}")

    [warning] = migrate_and_find_cant_tell_warnings()
    assert "the digest table is full" in warning
    assert "performance_schema_digests_size" in warning
    assert ADVICE_TO_RAISE_DIGEST_LENGTH in warning

    messages = run_checks(
        tags=["database"], include_deployment_checks=True, databases=["default"]
    )
    assert any("digest table is full" in message.msg for message in messages)


def test_with_longer_digests_the_wait_sees_the_column(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With 4,096 bytes, the digest of the long query includes ``shop_brand.note``.

    The old release repeats that query whenever ``migrate`` sleeps.
    """
    variables = ["max-digest-length", "performance-schema-max-digest-length"]
    with own_server(*(f"--{name}=4096" for name in variables)):
        products = pre_deploy_with_50_column_product(project, REMOVE_BRAND_NOTE)
        select_products_with_brands(products)
        monkeypatch.setattr(
            "time.sleep", lambda seconds: select_products_with_brands(products)
        )

        with refused_with("still-in-use") as refusal:
            migrate("--wait", "0.1")

    assert "shop_brand.note is still in use" in str(refusal.value)
