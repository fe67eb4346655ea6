"""Follow the recipes in ``changes.rst`` and ``data-migrations.rst`` with two releases.

Each test starts from the example shop in ``docs/examples/shop``, which has customers 1
and 2 and products 1 (a lamp) and 2 (a chair).
"""

import json
import re
import shlex
import subprocess
import sys
from ast import literal_eval
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from textwrap import dedent, indent

import django
import pytest

from tests.settings import VENDOR
from tests.support import ROOT
from tests.support.diagnostics import find_warnings
from tests.support.example_shop import (
    END_OF_RECIPE,
    Shop,
    find_blocks,
    follow_story,
    succeed,
)
from tests.support.processes import ForkServer
from tests.support.recipes import read_release
from tests.support.shop_releases import Releases, evaluate

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(VENDOR != "sqlite", reason="The shop uses SQLite."),
]

PAGE = "\n".join(
    (ROOT / "docs" / name).read_text()
    for name in ("changes.rst", "data-migrations.rst")
)
LATER_RELEASE = "In a later release, drop the column"


def read_page(start: str, end: str = "") -> str:
    """Return the text between two phrases, by default up to the end of the recipe."""
    position = PAGE.index(start)
    text, _ = re.split(re.escape(end) or END_OF_RECIPE, PAGE[position:], maxsplit=1)
    return f"{text}\n"


def test_old_release_deletes_a_row_that_a_new_model_refers_to(
    releases: Releases,
) -> None:
    """The recipe adds ``Review``, whose foreign key isn't enforced until the end.

    Its post-deploy migration deletes the reviews of customers who no longer exist.
    """
    old, new = releases.old, releases.new
    releases.follow_and_pre_deploy(read_page("Add a foreign key\n-"))

    evaluate(new, "[Review.objects.create(customer_id=pk) for pk in (1, 2)]")
    evaluate(old, "Customer.objects.get(pk=1).delete()")

    succeed(new, "migrate")

    assert evaluate(new, "Review.objects.get().customer_id") == "2"
    output, _ = new.run(
        'python manage.py shell -c "Review.objects.create(customer_id=1)"'
    )
    assert "IntegrityError" in output


def test_old_release_deletes_rows_that_new_fields_refer_to(releases: Releases) -> None:
    """The page's SQL cleans up orphaned references before the constraints are added.

    The shop starts with customers 1 and 2 and products 1 and 2.
    """
    old, new = releases.old, releases.new
    recipe = read_page("Add a foreign key\n-")
    blocks = list(find_blocks(recipe))
    queries = [text for language, _, text in blocks if language == "sql"]
    [(path, cleanup)] = [(path, text) for _, path, text in blocks if "RunSQL" in text]

    model = dedent("""
        class Product(models.Model):
            name = models.CharField(max_length=100)
            price = models.IntegerField()
            buyer = models.ForeignKey(
                Customer, models.SET_NULL, null=True, db_constraint=False
            )
            fans = models.ManyToManyField(
                Customer, related_name="likes", db_constraint=False
            )
    """)
    new.write("shop/models.py", model)
    succeed(new, "makemigrations --name review")
    # Run the SQL for both new fields in the recipe's post-deploy migration.
    new.write(path, cleanup.replace("(DELETE_ORPHANS", f"({queries}"))
    new.write("shop/models.py", model.replace(", db_constraint=False", ""))
    succeed(new, "makemigrations")

    assert "no errors or warnings" in succeed(new, "check_migrations")
    assert not find_warnings(succeed(new, "migrate --pre-deploy"))

    evaluate(new, "[Product.objects.create(price=1, buyer_id=pk) for pk in (1, 2)]")
    evaluate(new, "[product.fans.add(1, 2) for product in Product.objects.all()]")
    evaluate(old, "[each.objects.get(pk=1).delete() for each in (Customer, Product)]")

    succeed(new, "migrate")

    rows = "*Product.objects.order_by('pk').values_list('pk', 'buyer', 'fans')"
    assert evaluate(new, rows) == "(2, None, 2) (3, None, 2) (4, 2, 2)"
    for write in ("update(buyer_id=1)", "first().fans.add(1)"):
        output, _ = new.run(f'python manage.py shell -c "Product.objects.{write}"')
        assert "IntegrityError" in output


@pytest.mark.skipif(django.VERSION < (6, 1), reason="DB_CASCADE is new in Django 6.1.")
def test_database_cascades_for_the_old_release(releases: Releases) -> None:
    """The recipe adds ``Review``, with a DB_CASCADE foreign key to the customer."""
    old, new = releases.old, releases.new
    recipe = read_page("With Django 6.1, the database")
    follow_story(new, recipe)
    succeed(new, "makemigrations")
    succeed(new, "migrate --pre-deploy")

    evaluate(new, "[Review.objects.create(customer_id=pk) for pk in (1, 2)]")
    evaluate(old, "Customer.objects.get(pk=1).delete()")
    assert evaluate(new, "Review.objects.get().customer_id") == "2"
    succeed(new, "migrate")

    # As the page warns, the key can't point to a model that uses plain CASCADE.
    follow_story(new, recipe.replace("(Customer,", "(Order,"))
    output, _ = new.run("python manage.py check")
    assert "fields.E323" in output


def test_each_product_gets_its_own_slug(releases: Releases) -> None:
    """The recipe backfills each missing slug with the product's name and ID.

    The shop starts with two products, a lamp and a chair.
    """
    old, new = releases.old, releases.new
    releases.follow_and_pre_deploy(read_page("Add a unique slug\n"))

    evaluate(old, "[Product.objects.create(name='Lamp', price=n) for n in (1, 2)]")
    evaluate(new, "Product.objects.create(name='Desk', price=3, slug='desk')")
    slugs = "*Product.objects.order_by('pk').values_list('slug', flat=True)"
    assert evaluate(new, slugs) == "None None None None desk"

    succeed(new, "migrate")
    assert evaluate(new, slugs) == "lamp-1 chair-2 lamp-3 lamp-4 desk"


@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        # The text to replace in the recipe, its replacement, and pytest's output.
        pytest.param(("", ""), "1 passed", id="unchanged"),
        pytest.param((", where=Q()", ""), "AssertionError", id="no where"),
        pytest.param((', "cents"}', "}"), "AssertionError", id="no update_fields"),
        pytest.param(("def save", "def unused"), "AssertionError", id="no save"),
    ],
)
def test_example_test_catches_mistakes_in_the_derive_recipe(
    releases: Releases,
    monkeypatch: pytest.MonkeyPatch,
    edit: tuple[str, str],
    expected: str,
) -> None:
    """Run the test in the manual's section "Test a data migration" with pytest.

    The recipe derives ``cents`` from ``price``, with a ``save()`` method and a
    backfill. The manual's test passes for the recipe as written, and fails if either is
    broken.
    """
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)  # Those are for this suite.
    new = releases.new
    model = dedent("""
        class Product(models.Model):
            name = models.CharField(max_length=100)
            price = models.IntegerField()
            cents = models.IntegerField(null=True)
    """)
    model += indent(read_release("Derive").methods, "    ")
    backfill = read_page("How to read the examples\n", "``RunPython`` runs once")
    new.write("shop/models.py", model.replace(*edit))
    succeed(new, "makemigrations")
    follow_story(new, backfill.replace(*edit))
    follow_story(new, PAGE[PAGE.index("Test a data migration\n") :])

    command = [sys.executable, "-m", "pytest", "--ds=config.settings"]
    result = subprocess.run(
        command, cwd=new.folder, check=False, capture_output=True, text=True
    )

    assert expected in result.stdout


def test_renamed_model_shares_its_join_table(releases: Releases) -> None:
    """``Customer``, which has many favorite products, is renamed to ``Client``.

    A plain rename is rejected. With the recipe, both releases see the same favorites.
    """
    old, new = releases.old, releases.new
    recipe = "Give the join table a ``through`` model"
    history = read_page("Add a through model\n", recipe)
    follow_story(old, history)
    follow_story(new, history)
    evaluate(old, "Customer.objects.get(pk=1).favorites.add(1)")

    models = (new.folder / "shop/models.py").read_text()
    new.write("shop/models.py", models.replace("Customer", "Client"))
    output, _ = new.run("python manage.py makemigrations --noinput")
    assert "--explain alter-join-table" in output

    new.write("shop/models.py", models)
    releases.follow_and_pre_deploy(read_page(recipe))
    evaluate(old, "Customer.objects.get(pk=2).favorites.add(1)")
    evaluate(new, "Client.objects.get(pk=2).favorites.add(2)")
    pairs = "sorted({}.objects.values_list('pk', 'favorites'))"
    assert evaluate(old, pairs.format("Customer")) == "[(1, 1), (2, 1), (2, 2)]"

    succeed(new, "migrate")
    assert evaluate(new, pairs.format("Client")) == "[(1, 1), (2, 1), (2, 2)]"


def deploy_tag_on_a_customer(releases: Releases) -> None:
    """Give both releases a ``Tag`` model with a generic key, and tag customer 1."""
    apps = 'INSTALLED_APPS += ["django.contrib.contenttypes", "tags"]'
    model = dedent("""
        from django.contrib.contenttypes.fields import GenericForeignKey
        from django.db import models

        class Tag(models.Model):
            content_type = models.ForeignKey("contenttypes.ContentType", models.CASCADE)
            object_id = models.IntegerField()
            target = GenericForeignKey()
    """)
    for release in (releases.old, releases.new):
        release.write("config/settings.py", apps)
        release.write("tags/models.py", model)
        succeed(release, "makemigrations tags")
    succeed(releases.old, "migrate")
    evaluate(releases.old, "Tag.objects.create(target=Customer.objects.get(pk=1))")


def test_move_to_another_app_is_rejected_because_it_loses_generic_relations(
    releases: Releases,
) -> None:
    new = releases.new
    deploy_tag_on_a_customer(releases)
    follow_story(new, read_page("Move a model to another app\n-"))
    # The page's settings replace the list of apps.
    apps = 'INSTALLED_APPS += ["django.contrib.contenttypes", "tags"]'
    new.write("config/settings.py", apps)

    output, status = new.run("python manage.py migrate --pre-deploy")

    assert status == 1
    assert "error[rename-content-type]" in output

    path = new.folder / "shop/migrations/0002_move_customer.py"
    comment = "    # syzygy: ignore[rename-content-type]\n    operations = ["
    path.write_text(path.read_text().replace("    operations = [", comment, 1))
    succeed(new, "migrate --pre-deploy")
    succeed(new, "migrate")

    assert evaluate(new, "Tag.objects.get().content_type.model_class()") == "None"

    succeed(new, "remove_stale_contenttypes --noinput")

    assert evaluate(new, "Tag.objects.count()") == "0"


def test_moved_class_that_keeps_its_app_label_keeps_its_generic_relations(
    releases: Releases,
) -> None:
    old, new = releases.old, releases.new
    deploy_tag_on_a_customer(releases)
    customer = dedent("""
        class Customer(models.Model):
            name = models.CharField(max_length=100)
            phone = models.CharField(max_length=20)
    """)
    meta = '    class Meta:\n        app_label = "shop"\n'
    new.write("people/models.py", f"from django.db import models\n{customer}{meta}")
    source = (new.folder / "shop" / "models.py").read_text()
    source = source.replace(customer, "from people.models import Customer\n")
    new.write("shop/models.py", source)
    new.write("config/settings.py", 'INSTALLED_APPS += ["people"]')

    assert "No changes detected" in succeed(new, "makemigrations shop people")

    succeed(new, "migrate --pre-deploy")
    evaluate(old, "Tag.objects.create(target=Customer.objects.get(pk=2))")
    evaluate(new, "Tag.objects.create(target=Customer.objects.get(pk=2))")
    succeed(new, "migrate")
    succeed(new, "remove_stale_contenttypes --noinput")

    assert evaluate(new, "Customer.__module__") == "people.models"
    assert evaluate(new, "[tag.target.pk for tag in Tag.objects.all()]") == "[1, 2, 2]"


def write_release(release: Shop, heading: str, block: int = 0) -> dict[str, str]:
    """Add the migrations of a block in ``data-migrations.rst`` to a release.

    Return the code that the block adds to each model, by the model's name.
    """
    _, _, code = list(find_blocks(PAGE[PAGE.index(f"\n{heading}\n") :]))[block]
    _, *parts = re.split(r"^# (\w+)\n", code, flags=re.MULTILINE)
    additions = {}
    for name, text in zip(parts[::2], parts[1::2], strict=True):
        if name == "Migration":
            add_migration(release, text)
        else:
            additions[name] = indent(text, "    ")
    return additions


def add_migration(release: Shop, body: str) -> None:
    last = max(release.folder.glob("shop/migrations/0*.py")).stem
    path = f"shop/migrations/{int(last[:4]) + 1:04}_step.py"
    release.write(path, f'dependencies = [("shop", "{last}")]\n{body}')


def pre_deploy_without_warnings(release: Shop) -> None:
    succeed(release, "makemigrations --check")
    assert "no errors or warnings" in succeed(release, "check_migrations")
    succeed(release, "migrate --pre-deploy")


def test_only_the_old_releases_rows_are_discarded(releases: Releases) -> None:
    """``Login.token`` replaces ``code``, while both releases create logins."""
    old, new = releases.old, releases.new
    model = "class Login(models.Model):\n    {} = models.CharField(max_length=32)"
    for release in (old, new):
        release.write("shop/models.py", model.format("code"))
        succeed(release, "makemigrations")
    succeed(old, "migrate")
    evaluate(old, "Login.objects.create(code='before')")
    new.write("shop/models.py", model.format("token"))
    write_release(new, "Discard a table's rows")

    pre_deploy_without_warnings(new)
    evaluate(new, "Login.objects.create(token='first')")
    evaluate(old, "Login.objects.create(code='during')")
    evaluate(old, "[login.save() for login in Login.objects.all()]")
    evaluate(new, "Login.objects.create(token='second')")
    codes = "[login.code for login in Login.objects.order_by('pk')]"
    assert evaluate(old, codes) == "['before', '', 'during', '']"
    succeed(new, "migrate")

    assert evaluate(new, codes.replace("code", "token")) == "['first', 'second']"


GENERIC_MODELS = """
from django.contrib.contenttypes.fields import GenericForeignKey, GenericRelation
from django.db import models

class Customer(models.Model):
    name = models.CharField(max_length=100)
    phone = models.CharField(max_length=20)

class Product(models.Model):
    name = models.CharField(max_length=100)
    price = models.IntegerField()
{Product}
class Order(models.Model):
    customer = models.ForeignKey(Customer, models.CASCADE)
    quantity = models.IntegerField(default=1)
    item_type = models.ForeignKey("contenttypes.ContentType", models.PROTECT, null=True)
    item_id = models.BigIntegerField(null=True)
    {key}
{Order}
"""


@dataclass
class OrderWriter:
    """Write orders with each release, and record the product that each should have."""

    products: dict[int, int]

    def take_turn(self, release: Shop, field: str) -> None:
        """Switch the existing orders to the other product, and create an order.

        Odd orders are saved whole, and even ones with ``update_fields``. A third
        product is created with an order and then deleted, which has to cascade.
        """
        columns = ["item_type", "item_id"] if field == "item" else [field]
        script = dedent(f"""
            for pk, product in {self.products}.items():
                order = Order.objects.get(pk=pk)
                order.{field} = Product.objects.get(pk=3 - product)
                order.save(update_fields=None if pk % 2 else {columns})
            product = Product.objects.create(price=1)
            Order.objects.create(customer_id=1, {field}=product)
            product.delete()
            product = Product.objects.get(pk=1)
            print(Order.objects.create(customer_id=1, {field}=product).pk)
        """)
        output = succeed(release, f"shell --command {shlex.quote(script)}")
        self.products = {pk: 3 - product for pk, product in self.products.items()}
        self.products[int(output.splitlines()[-1])] = 1

    def check(self, release: Shop, field: str) -> None:
        found = f"{{order.pk: order.{field}.pk for order in Order.objects.all()}}"
        assert literal_eval(evaluate(release, found)) == self.products


def test_move_to_a_generic_relation_keeps_every_write(
    releases: Releases, tmp_path: Path, processes: ForkServer
) -> None:
    """Each of the three releases is rolled out while the one before it still writes.

    Then they're rolled back, one at a time.
    """
    heading = "Move to a generic relation"
    original = releases.old
    original.write(
        "config/settings.py", 'INSTALLED_APPS += ["django.contrib.contenttypes"]'
    )
    succeed(original, "migrate")
    evaluate(original, "Order.objects.all().delete()")

    first = Shop(original.folder, tmp_path / "first", processes)
    code = write_release(first, heading)
    key = "product = models.ForeignKey(Product, models.CASCADE)"
    first.write("shop/models.py", GENERIC_MODELS.format(key=key, Product="", **code))
    item, _, _ = code["Order"].partition("\n")

    second = Shop(first.folder, tmp_path / "second", processes)
    code = write_release(second, heading, block=1)
    key = f"{key.replace('CASCADE', 'SET_NULL, null=True')}\n{item}"
    second.write("shop/models.py", GENERIC_MODELS.format(key=key, **code))

    third = Shop(second.folder, tmp_path / "third", processes)
    for body in read_release("Move in three releases", 1).files:
        add_migration(third, body.replace('"product", "price"', '"order", "product"'))
    code["Order"] = item
    third.write("shop/models.py", GENERIC_MODELS.format(key="", **code))

    orders = OrderWriter({})
    fields = [(original, "product"), (first, "product"), (second, "item")]
    rollouts = list(pairwise([*fields, (third, "item")]))
    for old, new in rollouts:
        orders.take_turn(*old)
        pre_deploy_without_warnings(new[0])
        for writer, reader in ((new, old), (old, new)):
            orders.take_turn(*writer)
            orders.check(*reader)
        succeed(new[0], "migrate")
        orders.check(new[0], "item")

    for old, new in reversed(rollouts):
        status = json.loads(succeed(old[0], "migrate --status --format json"))
        rollback = f"migrate --rollback-to {status['release']['name']}"
        orders.take_turn(*new)
        succeed(new[0], f"{rollback} --pre-deploy")
        orders.check(*old)
        succeed(new[0], rollback)
    orders.check(original, "product")


def test_removed_unique_field_keeps_its_data(releases: Releases) -> None:
    """The recipe removes ``phone`` from the state only, so its two values survive."""
    old, new = releases.old, releases.new
    # The page's field isn't unique, so an earlier deployment makes it so.
    history = read_page("Keep the data of a removed field\n", "Then delete the field")
    history = history.replace('db_default=""', "unique=True")
    history = history.replace("optional_phone", "unique_phone")
    follow_story(old, history)
    follow_story(new, history)
    succeed(old, "migrate")

    # That deployment used the number 0002, so renumber the recipe's migrations.
    recipe = read_page("Keep the data of a removed field\n", LATER_RELEASE)
    recipe = recipe.replace("0003_", "0004_").replace("0002_", "0003_")
    releases.follow_and_pre_deploy(
        recipe.replace('db_default=""', "unique=True, null=True")
    )

    evaluate(new, "[Customer.objects.create(name=name) for name in 'ab']")
    succeed(new, "migrate")
    evaluate(new, "[Customer.objects.create(name=name) for name in 'cd']")
    assert evaluate(old, "Customer.objects.filter(phone__isnull=False).count()") == "2"


def test_kept_column_is_not_dropped_in_the_same_deployment(releases: Releases) -> None:
    """The recipe's two releases are deployed at once, despite the required stop."""
    follow_story(
        releases.new, read_page("Keep the data of a removed field\n", LATER_RELEASE)
    )
    follow_story(releases.new, read_page(LATER_RELEASE))

    output, code = releases.new.run("python manage.py migrate --pre-deploy")

    assert code == 1
    assert "waiting for the post-deploy migration shop.0003_forget_phone" in output
