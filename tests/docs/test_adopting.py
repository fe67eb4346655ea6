"""Follow the instructions in ``docs/adopting.rst``."""

from pathlib import Path
from textwrap import dedent

import pytest
from django.db import connection, migrations
from django.db.migrations.executor import MigrationExecutor
from django.db.models import IntegerField

from syzygy.operations import Backfill
from tests.settings import VENDOR
from tests.support import ROOT
from tests.support.books import Books, rename_by_conversion
from tests.support.commands import migrate, read_status
from tests.support.example_shop import Shop, find_blocks, succeed
from tests.support.fields import char
from tests.support.processes import ForkServer
from tests.support.sql import applied, execute, find_sync_triggers


@pytest.mark.skipif(VENDOR != "sqlite", reason="The shop uses SQLite.")
def test_old_release_passes_its_tests_with_the_transitional_schema(
    tmp_path: Path, processes: ForkServer
) -> None:
    """The new release adds "sku" to the example shop's product and removes "price"."""
    old = Shop(ROOT / "docs" / "examples" / "shop", tmp_path / "old", processes)
    name = str(tmp_path / "test_shop")
    old.write(
        "config/settings.py",
        f"DATABASES['default'].update(NAME={name!r}, TEST={{'NAME': {name!r}}})",
    )
    old_tests = dedent("""
        from django.db import connection
        from django.test import TestCase

        from shop.models import Product


        class ProductTests(TestCase):
            def test_create(self):
                Product.objects.create(name="Lamp", price=5)
                with connection.cursor() as cursor:
                    cursor.execute("SELECT price, sku FROM shop_product")
                    self.assertEqual(cursor.fetchall(), [(5, "none")])
    """)
    old.write("shop/tests.py", old_tests)
    new = Shop(old.folder, tmp_path / "new", processes)
    new_model = dedent("""
        class Product(models.Model):
            name = models.CharField(max_length=100)
            sku = models.CharField(max_length=20, default="none")
    """)
    new.write("shop/models.py", new_model)
    succeed(new, "makemigrations")

    succeed(old, "migrate")
    succeed(new, "migrate --pre-deploy")
    assert "Ran 1 test" in succeed(old, "test --keepdb")

    # The removal is still pending, so a startup check only passes with --pre-deploy.
    assert new.run("python manage.py migrate --check") == ("", 1)
    assert "[ ] 0003" in succeed(new, "showmigrations")
    succeed(new, "migrate --check --pre-deploy")


def test_uninstalling_syzygy_leaves_the_same_database_as_plain_django(
    books: Books,
) -> None:
    """Finish the deployment, and then run the page's SQL for uninstalling Syzygy."""
    books.deploy(shelf=char())
    books.insert(title="Emma", shelf="x")
    books.add(migrations.RemoveField("Book", "shelf"), name="remove_shelf")
    books.add(*rename_by_conversion("title", "name", char(default="")))
    books.add(migrations.AddField("Book", "pages", IntegerField(null=True)))
    books.add(Backfill("Book", "pages", 1), atomic=False)
    migrate("--pre-deploy")
    assert "0002" not in applied()  # 0002_remove_shelf is postponed.
    assert read_status()["next"] != "Nothing."

    migrate()
    migrate("--quorum", "2")  # This has nothing to wait for, but creates its table.
    assert read_status()["next"] == "Nothing."
    page = (ROOT / "docs" / "adopting.rst").read_text()
    [script] = [text for language, _, text in find_blocks(page) if language == "sql"]
    for statement in script.splitlines():
        execute(statement)

    tables = connection.introspection.table_names()
    assert sorted(tables) == ["django_migrations", "shop_book"]
    assert find_sync_triggers() == []
    executor = MigrationExecutor(connection)
    executor.loader.check_consistent_history(connection)
    assert executor.migration_plan(executor.loader.graph.leaf_nodes()) == []
    books.assert_same_as_django()
