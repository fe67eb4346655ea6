"""Refuse a late job in each of a project's tenants, and offer one command for them all.

The project is the example shop in ``docs/examples/shop``, with two tenants.
"""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from django.conf import settings

from tests.support import ROOT
from tests.support.example_shop import Shop, read_part, succeed, write_files
from tests.support.marks import only_postgresql
from tests.support.offered_commands import find_offered
from tests.support.plugin import require_module
from tests.support.postgresql import connect, temporary_database
from tests.support.processes import ForkServer

pytestmark = only_postgresql

DATABASE = f"syzygy_late_tenants_{os.getpid()}"
SETTINGS = """
DATABASES = {{"default": {server!r}}}
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
SHARED_APPS = ["tenants", "django_tenants", "syzygy", "django.contrib.contenttypes"]
TENANT_APPS = ["shop"]
INSTALLED_APPS = SHARED_APPS + TENANT_APPS
TENANT_MODEL = "tenants.Tenant"
TENANT_DOMAIN_MODEL = "tenants.Domain"
MIGRATION_RELEASE = "v1"
"""
TENANT_MODELS = """
from django_tenants.models import DomainMixin, TenantMixin

class Tenant(TenantMixin): pass

class Domain(DomainMixin): pass
"""
CREATE_TENANTS = """
from django.core.management import call_command
from tenants.models import Tenant

call_command("makemigrations", "tenants")
call_command("migrate")
Tenant.objects.bulk_create(Tenant(schema_name=name) for name in ["acme", "globex"])
call_command("migrate")
"""
REMOVE_PHONE = """
from django.db import migrations

class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]
    operations = [migrations.RemoveField("customer", "phone")]
"""
STOCK = """
from django.db import migrations, models

REQUIRED, OPTIONAL = models.IntegerField(default=0), models.IntegerField(null=True)

class Migration(migrations.Migration):
    dependencies = [("shop", "{}")]
    operations = [migrations.{}]
"""
ACCEPT = "--accept-loss shop.0002_remove_phone"


@pytest.fixture(scope="module")
def template_folder(
    tmp_path_factory: pytest.TempPathFactory, processes: ForkServer
) -> Iterator[Path]:
    """Return the folder of a shop whose database is kept as a template."""
    require_module("django_tenants")
    folder = tmp_path_factory.mktemp("late_tenants")
    shop = Shop(ROOT / "docs" / "examples" / "shop", folder, processes)
    engine = "django_tenants.postgresql_backend"
    server = {**settings.DATABASES["default"], "ENGINE": engine, "NAME": DATABASE}
    shop.write("config/settings.py", SETTINGS.format(server=server))
    shop.write("tenants/models.py", TENANT_MODELS)
    (shop.folder / "prepare.py").write_text(CREATE_TENANTS)
    write_files(shop, read_part("TENANT_BASE_SCHEMA"))
    with temporary_database(DATABASE):
        with connect(DATABASE) as cursor:
            cursor.execute("CREATE SCHEMA acme; CREATE SCHEMA globex")
        succeed(shop, "shell -c 'import prepare'")
        shop.write("config/settings.py", 'MIGRATION_RELEASE = "v2"')
        shop.write("shop/migrations/0002_remove_phone.py", REMOVE_PHONE)
        succeed(shop, "migrate --pre-deploy")
        succeed(shop, "migrate --pre-deploy --rollback-to v1")
        with connect("postgres") as cursor:
            cursor.execute(f"CREATE DATABASE {DATABASE}_original TEMPLATE {DATABASE}")
    yield shop.folder
    with connect("postgres") as cursor:
        cursor.execute(f"DROP DATABASE {DATABASE}_original")


@pytest.fixture
def called_off_removal(
    template_folder: Path, tmp_path: Path, processes: ForkServer
) -> Iterator[Shop]:
    """A shop whose removal of the phone was postponed, and then rolled back."""
    with temporary_database(DATABASE, template=f"{DATABASE}_original"):
        yield Shop(template_folder, tmp_path, processes)


def find_tenants_with_phone() -> list[str]:
    with connect(DATABASE) as cursor:
        cursor.execute(
            "SELECT table_schema FROM information_schema.columns "
            "WHERE column_name = 'phone' ORDER BY table_schema"
        )
        return [name for (name,) in cursor.fetchall()]


def read_offer(shop: Shop, command: str) -> list[str]:
    """Assert that a command is refused, and return the last three that it offers."""
    output, status = shop.run(f"python manage.py {command}")
    assert status == 1, output
    assert "This release was rolled back or replaced" in output
    return find_offered(output)[-3:]


def test_offered_commands_deploy_every_tenant_again(called_off_removal: Shop) -> None:
    first, second, _ = read_offer(called_off_removal, "migrate")

    assert (first, second) == ("migrate --pre-deploy", "migrate")
    assert find_tenants_with_phone() == ["acme", "globex"]
    succeed(called_off_removal, first)
    succeed(called_off_removal, second)
    assert find_tenants_with_phone() == []


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("migrate", f"migrate {ACCEPT}"),
        ("migrate --tenant", f"migrate --tenant {ACCEPT}"),
        ("migrate --tenant --executor multiprocessing", f"migrate --tenant {ACCEPT}"),
    ],
    ids=["all", "tenants", "multiprocessing"],
)
def test_one_command_accepts_the_loss_in_every_tenant(
    called_off_removal: Shop, command: str, expected: str
) -> None:
    *_, last = read_offer(called_off_removal, command)

    assert last == expected
    assert find_tenants_with_phone() == ["acme", "globex"]
    succeed(called_off_removal, last)
    assert find_tenants_with_phone() == []


def test_command_for_one_schema_leaves_the_others(called_off_removal: Shop) -> None:
    *_, last = read_offer(called_off_removal, "migrate --schema acme")

    succeed(called_off_removal, last)

    assert find_tenants_with_phone() == ["globex"]


def test_plan_accepts_the_loss_and_changes_nothing(called_off_removal: Shop) -> None:
    *_, last = read_offer(called_off_removal, "migrate --plan")

    succeed(called_off_removal, last)

    assert last == f"migrate {ACCEPT} --plan"
    assert find_tenants_with_phone() == ["acme", "globex"]


def test_offered_command_keeps_the_quorum(
    called_off_removal: Shop, tmp_path: Path, processes: ForkServer
) -> None:
    other_cluster = Shop(called_off_removal.folder, tmp_path / "other", processes)
    clusters = [called_off_removal, other_cluster]

    with ThreadPoolExecutor() as pool:
        command = "migrate --quorum 2 --quorum-timeout 60"
        outputs = pool.map(
            lambda shop: shop.run(f"python manage.py {command}"), clusters
        )
        offered = [line for output, _ in outputs for line in find_offered(output)]
        assert offered[-1] == f"migrate --quorum 2 {ACCEPT}"
        list(pool.map(lambda shop: succeed(shop, offered[-1]), clusters))

    assert find_tenants_with_phone() == []


def test_rollback_is_refused_before_it_changes_any_schema(
    called_off_removal: Shop,
) -> None:
    """Only the second tenant has a NULL that the old default would replace."""
    shop = called_off_removal
    for name, before, field in [
        ("0003_stock", "0002_remove_phone", "AddField('product', 'stock', REQUIRED)"),
        ("0004_optional", "0003_stock", "AlterField('product', 'stock', OPTIONAL)"),
    ]:
        shop.write(f"shop/migrations/{name}.py", STOCK.format(before, field))
        shop.write("config/settings.py", f'MIGRATION_RELEASE = "{name}"')
        succeed(shop, "migrate --pre-deploy")
        succeed(shop, "migrate")
    with connect(DATABASE) as cursor:
        cursor.execute("INSERT INTO globex.shop_product (name, price) VALUES ('a', 1)")

    output, status = shop.run("python manage.py migrate --rollback-to 0003_stock")

    assert status == 1
    assert "In globex: The NULLs in shop_product.stock" in output
    assert "Unapplying" not in output
    succeed(shop, find_offered(output)[-1])
