"""Follow each row of the table at the top of ``changes.rst``, with two releases.

Each test starts from the example shop in ``docs/examples/shop``. Its customers are Ada
Lovelace and Alan Turing, with the phones "100" and "200" and one order each. Its
products are a lamp for 20 and a chair for 60.
"""

import re
import shlex
from ast import literal_eval
from textwrap import dedent

import pytest
from docutils import nodes

from tests.settings import VENDOR
from tests.support import ROOT
from tests.support.diagnostics import find_codes
from tests.support.example_shop import Shop, succeed
from tests.support.listed_tests import find_missing_tests
from tests.support.pages import render
from tests.support.shop_releases import Releases, evaluate

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(VENDOR != "sqlite", reason="The shop uses SQLite."),
]

TESTS_BY_ROW = {
    "Add a field": ["test_add_a_field"],
    "Remove a field": ["test_remove_a_field"],
    "Rename a field": ["test_rename_a_field"],
    "Change a default": ["test_change_a_default"],
    "Change a db_default": ["test_change_a_db_default"],
    "Add a token or UUID": ["test_add_a_token_and_a_uuid"],
    "Add a choice": ["test_add_a_choice"],
    "Add an index": ["test_add_an_index"],
    "Add a unique constraint": ["test_add_a_unique_constraint"],
    "Add a unique constraint for an upsert": ["test_add_a_constraint_for_an_upsert"],
    "Add a foreign key": [
        "test_add_a_foreign_key",
        "docs/test_changes.py::test_old_release_deletes_rows_that_new_fields_refer_to",
    ],
    "Add a through model": [
        "docs/test_changes.py::test_renamed_model_shares_its_join_table",
        "autodetector/test_advice.py::test_through_model_takes_over_the_join_table",
    ],
    "Fill a new field": ["docs/test_changes.py::test_each_product_gets_its_own_slug"],
    "Repair rows": ["test_repair_rows"],
    "Upgrade a package": [
        "test_upgrade_a_package_that_passes_the_plan",
        "test_upgrade_a_refused_package_with_downtime",
        "test_upgrade_a_refused_package_by_accepting_the_loss",
    ],
}
PRICE = "price = models.IntegerField()"
UNIQUE_NAME = f"""{PRICE}

    class Meta:
        constraints = [models.UniqueConstraint(fields=["name"], name="one_name")]"""


def edit(release: Shop, old: str, new: str, name: str = "shop/models.py") -> None:
    path = release.folder / name
    source = path.read_text()
    assert source.count(old) == 1, source
    path.write_text(source.replace(old, new))


def deploy_earlier_change(releases: Releases, old: str, new: str) -> None:
    """Make an edit to the models that both releases have."""
    for release in (releases.old, releases.new):
        edit(release, old, new)
        succeed(release, "makemigrations --name earlier")
    succeed(releases.old, "migrate")


def declare_stage(release: Shop, migration: str, stage: str) -> None:
    name = f"shop/migrations/{migration}.py"
    edit(release, "from django.db", "from syzygy import Stage\nfrom django.db", name)
    edit(release, "    operations", f"    stage = {stage}\n    operations", name)


def pre_deploy(release: Shop) -> None:
    assert "no errors or warnings" in succeed(release, "check_migrations")
    succeed(release, "migrate --pre-deploy")


def read(release: Shop, model: str, field: str) -> list[object]:
    """Return a field's value in each row, as a release sees it."""
    rows = f"{model}.objects.order_by('pk')"
    return literal_eval(evaluate(release, f"[row.{field} for row in {rows}]"))


def violates_a_constraint(release: Shop, code: str) -> bool:
    output, _ = release.run(f"python manage.py shell --command {shlex.quote(code)}")
    return "IntegrityError" in output


def test_every_row_has_a_test() -> None:
    """If you add a row to the table, follow it in a test and list that above."""
    table = next(render(ROOT / "docs" / "changes.rst").findall(nodes.tbody))

    assert [row[0].astext() for row in table] == list(TESTS_BY_ROW)
    assert find_missing_tests(TESTS_BY_ROW, __file__) == []


def test_add_a_field(releases: Releases) -> None:
    old, new = releases.old, releases.new
    edit(new, PRICE, f"{PRICE}\n    stock = models.IntegerField(default=5)")
    succeed(new, "makemigrations")

    pre_deploy(new)
    evaluate(old, "Product.objects.create(price=1)")
    evaluate(new, "Product.objects.create(price=2, stock=9)")
    succeed(new, "migrate")

    assert read(new, "Product", "stock") == [5, 5, 5, 9]


def test_remove_a_field(releases: Releases) -> None:
    old, new = releases.old, releases.new
    edit(new, "phone = models.CharField(max_length=20)", "")
    succeed(new, "makemigrations")

    pre_deploy(new)
    evaluate(old, "Customer.objects.create(name='Old', phone='300')")
    evaluate(new, "Customer.objects.create(name='New')")
    assert read(old, "Customer", "phone") == ["100", "200", "300", ""]
    succeed(new, "migrate")

    assert read(new, "Customer", "name")[2:] == ["Old", "New"]
    output, _ = old.run('python manage.py shell --command "Customer.objects.first()"')
    assert "no such column: shop_customer.phone" in output


def test_rename_a_field(releases: Releases) -> None:
    old, new = releases.old, releases.new
    edit(new, PRICE, 'cost = models.IntegerField(db_column="price")')
    succeed(new, "makemigrations --noinput")

    pre_deploy(new)
    evaluate(old, "Product.objects.create(price=1)")
    evaluate(new, "Product.objects.create(cost=2)")
    assert read(old, "Product", "price") == [20, 60, 1, 2]
    succeed(new, "migrate")

    assert read(new, "Product", "cost") == [20, 60, 1, 2]


def test_change_a_default(releases: Releases) -> None:
    old, new = releases.old, releases.new
    edit(new, "IntegerField(default=1)", "IntegerField(default=6)")
    succeed(new, "makemigrations")

    pre_deploy(new)
    evaluate(old, "Order.objects.create(customer_id=1, product_id=1)")
    evaluate(new, "Order.objects.create(customer_id=1, product_id=1)")
    succeed(new, "migrate")

    assert read(new, "Order", "quantity") == [2, 0, 1, 6]


def test_change_a_db_default(releases: Releases) -> None:
    old, new = releases.old, releases.new
    deploy_earlier_change(releases, PRICE, "price = models.IntegerField(db_default=5)")
    edit(new, "db_default=5", "db_default=9, default=9")
    succeed(new, "makemigrations")

    pre_deploy(new)
    evaluate(old, "Product.objects.create()")
    evaluate(new, "Product.objects.create()")
    succeed(new, "migrate")
    # Use SQL to see the column's default. On SQLite, Django 5.2 inserts the model's.
    insert = "INSERT INTO shop_product (name) VALUES ('Desk')"
    code = f"from django.db import connection; connection.cursor().execute({insert!r})"
    succeed(new, f"shell --command {shlex.quote(code)}")

    assert read(new, "Product", "price") == [20, 60, 5, 9, 9]


def test_add_a_token_and_a_uuid(releases: Releases) -> None:
    old, new = releases.old, releases.new
    product = """
        from secrets import token_hex
        from uuid import uuid4

        class Product(models.Model):
            name = models.CharField(max_length=100)
            price = models.IntegerField()
            token = models.CharField(max_length=64, default=token_hex, unique=True)
            uuid = models.UUIDField(default=uuid4, unique=True)
    """
    new.write("shop/models.py", dedent(product))
    succeed(new, "makemigrations --noinput")

    pre_deploy(new)
    evaluate(old, "[Product.objects.create(price=price) for price in (1, 2)]")
    evaluate(new, "Product.objects.create(price=3, token='new')")
    assert read(new, "Product", "token")[2:] == [None, None, "new"]
    succeed(new, "migrate")

    tokens, uuids = read(new, "Product", "token"), read(new, "Product", "uuid.hex")
    assert tokens[-1] == "new"
    assert len(set(tokens) - {None}) == len(set(uuids)) == 5


def test_add_a_choice(releases: Releases) -> None:
    old, new = releases.old, releases.new
    size = 'size = models.CharField(max_length=1, default="S", choices={"S": "Small"})'
    deploy_earlier_change(releases, PRICE, f"{PRICE}\n    {size}")
    edit(new, '"Small"', '"Small", "L": "Large"')
    succeed(new, "makemigrations")

    pre_deploy(new)
    evaluate(old, "Product.objects.create(price=1)")
    evaluate(new, "Product.objects.create(price=2, size='L')")
    assert read(old, "Product", "get_size_display()")[2:] == ["Small", "L"]
    succeed(new, "migrate")

    assert read(new, "Product", "size") == ["S", "S", "S", "L"]


def test_add_an_index(releases: Releases) -> None:
    old, new = releases.old, releases.new
    meta = (
        'class Meta:\n        indexes = [models.Index(fields=["price"], name="cost")]'
    )
    edit(new, PRICE, f"{PRICE}\n\n    {meta}")
    succeed(new, "makemigrations")

    pre_deploy(new)
    evaluate(old, "Product.objects.create(price=1)")
    evaluate(new, "Product.objects.create(price=2)")
    assert "INDEX cost" in evaluate(new, "Product.objects.filter(price=1).explain()")
    succeed(new, "migrate")

    assert read(new, "Product", "price") == [20, 60, 1, 2]


def test_add_a_unique_constraint(releases: Releases) -> None:
    old, new = releases.old, releases.new
    edit(new, PRICE, UNIQUE_NAME)
    succeed(new, "makemigrations")

    pre_deploy(new)
    evaluate(old, "Product.objects.create(name='Lamp', price=1)")
    evaluate(new, "Product.objects.create(name='Desk', price=2)")
    _, status = new.run("python manage.py migrate")
    assert status == 1  # There are two lamps.
    evaluate(new, "Product.objects.filter(price=1).update(name='Torch')")
    succeed(new, "migrate")

    assert read(new, "Product", "name") == ["Lamp", "Chair", "Torch", "Desk"]
    assert violates_a_constraint(new, "Product.objects.create(name='Lamp', price=1)")


def test_add_a_constraint_for_an_upsert(releases: Releases) -> None:
    old, new = releases.old, releases.new
    upsert = """

    @staticmethod
    def offer(name, price):
        Product.objects.bulk_create(
            [Product(name=name, price=price)],
            update_conflicts=True,
            unique_fields=["name"],
            update_fields=["price"],
        )"""
    edit(new, PRICE, UNIQUE_NAME + upsert)
    succeed(new, "makemigrations --name one_name")
    declare_stage(new, "0002_one_name", "Stage.PRE_DEPLOY")

    pre_deploy(new)
    evaluate(old, "Product.objects.create(name='Desk', price=1)")
    assert violates_a_constraint(old, "Product.objects.create(name='Lamp', price=1)")
    evaluate(new, "Product.offer('Lamp', 25), Product.offer('Sofa', 2)")
    succeed(new, "migrate")

    assert read(new, "Product", "price") == [25, 60, 1, 2]


def test_add_a_foreign_key(releases: Releases) -> None:
    old, new = releases.old, releases.new
    key = "buyer = models.ForeignKey(Customer, models.SET_NULL, null=True)"
    edit(new, PRICE, f"{PRICE}\n    {key}")
    succeed(new, "makemigrations")

    pre_deploy(new)
    evaluate(old, "Product.objects.create(price=1)")
    evaluate(new, "Product.objects.create(price=2, buyer_id=2)")
    assert violates_a_constraint(old, "Customer.objects.get(pk=2).delete()")
    succeed(new, "migrate")

    assert read(new, "Product", "buyer_id") == [None, None, None, 2]


def test_repair_rows(releases: Releases) -> None:
    """The old release has a bug that stores orders with a quantity of 0."""
    old, new = releases.old, releases.new
    succeed(new, "makemigrations shop --empty --name repair")
    repair = "UPDATE shop_order SET quantity = 1 WHERE quantity = 0"
    operations = f"operations = [migrations.RunSQL({repair!r}, '')"
    edit(new, "operations = [", operations, "shop/migrations/0002_repair.py")
    declare_stage(new, "0002_repair", "Stage.POST_DEPLOY")

    pre_deploy(new)
    evaluate(old, "Order.objects.create(customer_id=1, product_id=1, quantity=0)")
    evaluate(new, "Order.objects.create(customer_id=1, product_id=1, quantity=3)")
    succeed(new, "migrate")

    assert read(new, "Order", "quantity") == [2, 1, 1, 3]


def install_blog(releases: Releases) -> None:
    """Deploy a third-party app in both releases, with a post whose title is " Hi"."""
    settings = """
        import sys

        sys.path.append(str(Path("site-packages").resolve()))
        INSTALLED_APPS.append("blog")
    """
    models = """
        from django.db import models

        class Post(models.Model):
            title = models.TextField()
            views = models.IntegerField(default=0)
    """
    for release in (releases.old, releases.new):
        release.write("config/settings.py", dedent(settings))
        release.write("site-packages/blog/models.py", dedent(models))
        succeed(release, "makemigrations blog")
    succeed(releases.old, "migrate")
    evaluate(releases.old, "Post.objects.create(title=' Hi')")


def upgrade_to_a_blog_that_trims_titles(releases: Releases) -> str:
    """Add a data migration to the package, and return the plan's refusal."""
    install_blog(releases)
    migration = """
        dependencies = [("blog", "0001_initial")]
        operations = [RunSQL("UPDATE blog_post SET title = trim(title)", "")]
    """
    releases.new.write("site-packages/blog/migrations/0002_trim.py", dedent(migration))
    output, status = releases.new.run("python manage.py migrate --pre-deploy --plan")
    assert (status, find_codes(output, "error")) == (1, ["undeclared-stage"])
    return output


def test_upgrade_a_package_that_passes_the_plan(releases: Releases) -> None:
    """The package's authors don't use Syzygy, so one file needs both stages."""
    old, new = releases.old, releases.new
    install_blog(releases)
    views = "views = models.IntegerField(default=0)"
    language = 'language = models.TextField(default="en")'
    edit(new, views, language, "site-packages/blog/models.py")
    succeed(new, "makemigrations blog --disable-syzygy")

    succeed(new, "migrate --pre-deploy --plan")
    succeed(new, "migrate --pre-deploy")
    evaluate(old, "Post.objects.create(views=3)")
    evaluate(new, "Post.objects.create(language='de')")
    assert read(old, "Post", "views") == [0, 3, 0]
    succeed(new, "migrate")

    assert read(new, "Post", "language") == ["en", "en", "de"]


def test_upgrade_a_refused_package_with_downtime(releases: Releases) -> None:
    old, new = releases.old, releases.new
    upgrade_to_a_blog_that_trims_titles(releases)

    evaluate(old, "Post.objects.create(title=' Old')")
    succeed(new, "migrate")  # Neither release is running.
    evaluate(new, "Post.objects.create(title='New')")

    assert read(new, "Post", "title") == ["Hi", "Old", "New"]


def test_upgrade_a_refused_package_by_accepting_the_loss(releases: Releases) -> None:
    old, new = releases.old, releases.new
    refusal = upgrade_to_a_blog_that_trims_titles(releases)
    [setting] = re.findall(r"MIGRATION_IGNORED_CHECKS = \{[^}]*\}", refusal)
    new.write("config/settings.py", setting)

    succeed(new, "migrate --pre-deploy")
    evaluate(old, "Post.objects.create(title=' Old')")
    evaluate(new, "Post.objects.create(title='New')")
    succeed(new, "migrate")

    assert read(new, "Post", "title") == ["Hi", " Old", "New"]
