"""Use Syzygy with third-party packages, set up as the documentation describes.

The packages are in the ``packages`` dependency group. If one is missing, its test is
skipped locally but fails in CI.
"""

import json
from pathlib import Path
from textwrap import dedent

import pytest
from django.conf import settings
from django.db import migrations
from django.db.models import IntegerField

from tests.support import ROOT
from tests.support.books import Books
from tests.support.databases import empty_database
from tests.support.example_shop import Shop, read_part, succeed, write_files
from tests.support.marks import only_postgresql
from tests.support.plugin import require_module
from tests.support.processes import ForkServer
from tests.support.relations import create, link_to, print_models
from tests.support.schema import schema
from tests.support.sql import query

# Most of the packages only support PostgreSQL.
pytestmark = only_postgresql

# The new release's version of the example shop's customer.
CUSTOMER_WITH_EMAIL_INSTEAD_OF_PHONE = """
class Customer(models.Model):
    name = models.CharField(max_length=100)
    email = models.EmailField(default="")
"""


def test_django_linear_migrations_records_the_last_of_the_split_migrations(
    tmp_path: Path, processes: ForkServer
) -> None:
    require_module("django_linear_migrations")
    shop = Shop(ROOT / "docs" / "examples" / "shop", tmp_path, processes)
    apps = "INSTALLED_APPS = ['shop', 'syzygy', 'django_linear_migrations']"
    shop.write("config/settings.py", apps)
    succeed(shop, "create_max_migration_files")
    assert "syzygy.W001" in succeed(shop, "check")

    # Combine the two commands, as the manual describes.
    write_files(shop, read_part("django_linear_migrations"))
    shop.write("shop/models.py", CUSTOMER_WITH_EMAIL_INSTEAD_OF_PHONE)
    succeed(shop, "makemigrations")

    succeed(shop, "check --fail-level WARNING")
    last = shop.folder / "shop/migrations/max_migration.txt"
    assert last.read_text() == "0003_remove_customer_phone\n"


def test_django_activity_stream_does_not_notice_the_journal(
    tmp_path: Path, processes: ForkServer, database: None
) -> None:
    """The package listens for deletions from every model, including the journal's."""
    require_module("actstream")
    shop = Shop(ROOT / "docs" / "examples" / "shop", tmp_path, processes)
    server = settings.DATABASES["default"]
    apps = ["django.contrib.contenttypes", "django.contrib.auth", "actstream"]
    shop.write(
        "config/settings.py",
        f"DATABASES = {{'default': {server!r}}}\nINSTALLED_APPS += {apps}",
    )
    succeed(shop, "migrate")

    shop.write("shop/models.py", CUSTOMER_WITH_EMAIL_INSTEAD_OF_PHONE)
    succeed(shop, "makemigrations shop")
    succeed(shop, "migrate --pre-deploy")
    succeed(shop, "migrate --wait 0")

    assert query("SELECT 1 FROM django_content_type WHERE app_label = 'syzygy'") == []


@pytest.mark.parametrize(
    "apps", [["syzygy", "django_pgviews"], ["django_pgviews", "syzygy"]]
)
def test_django_pgviews_redux_sees_its_views_as_applied(
    tmp_path: Path, processes: ForkServer, database: None, apps: list[str]
) -> None:
    require_module("django_pgviews")
    shop = Shop(ROOT / "docs" / "examples" / "shop", tmp_path, processes)
    server = settings.DATABASES["default"]
    shop.write(
        "config/settings.py",
        f"DATABASES = {{'default': {server!r}}}\nINSTALLED_APPS = {['shop', *apps]}",
    )
    succeed(shop, "migrate")
    models = shop.folder / "shop" / "models.py"
    without_view = models.read_text()

    view = dedent("""
        from django.db import models
        from django_pgviews import view

        class CustomerName(view.View):
            sql = "SELECT id, name FROM shop_customer"
            name = models.CharField(max_length=100)

            class Meta:
                managed = False
    """)
    models.write_text(without_view + view)
    assert "Register view CustomerName" in succeed(shop, "makemigrations")
    succeed(shop, "makemigrations --check")
    succeed(shop, "check_migrations")
    succeed(shop, "migrate --pre-deploy")
    assert query("SELECT name FROM shop_customername") == []
    assert "not yet reflected" not in succeed(shop, "migrate")

    models.write_text(without_view)
    assert "Delete view CustomerName" in succeed(shop, "makemigrations")
    succeed(shop, "makemigrations --check")
    succeed(shop, "migrate")
    assert query("SELECT to_regclass('shop_customername')") == [(None,)]


# The old release's models. The new release replaces "old" with "fresh" throughout.
THIRD_PARTY_MODELS = """
import pghistory
from django.db import models
from djmoney.models.fields import MoneyField
from model_utils.fields import MonitorField
from mptt.models import MPTTModel, TreeForeignKey
from simple_history.models import HistoricalRecords
from taggit.managers import TaggableManager
from taggit.models import GenericTaggedItemBase, TagBase

class Encrypted(models.IntegerField):
    validators = ()
    def get_internal_type(self): return "TextField"
    def get_db_prep_save(self, value, connection): return f"x{int(value)}"
    def from_db_value(self, value, *rest): return value and int(value[1:])

class Secret(models.Model):
    old_code = Encrypted(default=5, help_text="old")
    if "old" == "old":
        pin = Encrypted()

CURRENCY = {"old": "EUR", "fresh": "USD"}["old"]

class Price(models.Model):
    old_price = MoneyField(
        max_digits=8, decimal_places=2, default=1, default_currency=CURRENCY
    )

class Page(models.Model):
    name = models.TextField()
    old_time = MonitorField(monitor="name", help_text="old")

class Label(TagBase): pass

class Link_old(GenericTaggedItemBase):
    tag = models.ForeignKey(Label, models.CASCADE, related_name="+")
    old = models.TextField(null=True)

class Article(models.Model):
    tags = TaggableManager(through=Link_old)

@pghistory.track()
class Event(models.Model):
    old_text = models.TextField(default="old")

class Draft(models.Model):
    old_text = models.TextField(default="old")
    history = HistoricalRecords()

class Node(MPTTModel):
    parent = TreeForeignKey("self", models.CASCADE, null=True)
    old_text = models.TextField(default="old")
"""
# A script that writes and checks a row of each model, with the same replacement.
WRITE_AND_READ_EACH_MODEL = """
from shop.models import *
Secret.objects.create(**{"pin": 3} if "old" == "old" else {})
assert {row.old_code for row in Secret.objects.all()} == {5}
Price.objects.create()
assert {str(row.old_price.currency) for row in Price.objects.all()} == {CURRENCY}
Page.objects.create(name="a")
assert all(row.old_time for row in Page.objects.all())
article = Article.objects.create()
article.tags.add("x")
assert article.tags.count() == 1
def count():
    return Event.pgh_event_model.objects.count(), Draft.history.count()

events, drafts = count()
for row in (Event.objects.create(), Draft.objects.create()):
    row.old_text = "y"
    row.save()
assert count() == (events + 2, drafts + 2)
top = Node.objects.create()
Node.objects.create(parent=top)
assert Node.objects.get(pk=top.pk).get_descendant_count() == 1
"""
THIRD_PARTY_APPS = [
    "djmoney",
    "model_utils",
    "mptt",
    "pgtrigger",
    "pghistory",
    "simple_history",
    "taggit",
]


def test_third_party_fields_and_triggers_survive_a_deployment_and_its_rollback(
    tmp_path: Path, processes: ForkServer, database: None
) -> None:
    """The new release replaces each field named "old_..." with a "fresh_..." one.

    The models use packages such as django-money and django-pghistory. After each
    command, every release that could be running writes and reads all of them.
    """
    for app in THIRD_PARTY_APPS:
        require_module(app)
    shop = Shop(ROOT / "docs" / "examples" / "shop", tmp_path, processes)
    apps = [
        "syzygy",
        "django.contrib.contenttypes",
        "django.contrib.auth",
        *THIRD_PARTY_APPS,
        "shop",
    ]
    server = settings.DATABASES["default"]
    shop.write(
        "config/settings.py",
        f"DATABASES = {{'default': {server!r}}}\nINSTALLED_APPS = {apps}",
    )

    def assert_releases_work(*releases: str) -> None:
        for release in releases:
            shop.write("shop/models.py", THIRD_PARTY_MODELS.replace("old", release))
            (shop.folder / "use.py").write_text(
                WRITE_AND_READ_EACH_MODEL.replace("old", release)
            )
            succeed(shop, "shell -c 'import use'")

    def develop(release: str) -> None:
        shop.write("shop/models.py", THIRD_PARTY_MODELS.replace("old", release))
        # Answer that none of the similar fields was renamed.
        (shop.folder / f"make_{release}.py").write_text(
            "import builtins\n"
            "from django.core.management import call_command\n"
            "builtins.input = lambda *prompt: 'n'\n"
            "call_command('makemigrations', 'shop')\n"
        )
        succeed(shop, f"shell -c 'import make_{release}'")

    develop("old")
    succeed(shop, "migrate")
    assert_releases_work("old")
    old = json.loads(succeed(shop, "migrate --status --format json"))["release"]["name"]

    develop("fresh")
    # Each release's tags are in a table of its own, so the other one misses them.
    [addition] = shop.folder.glob("shop/migrations/*_link_fresh_*.py")
    addition.write_text(f"{addition.read_text()}# syzygy: ignore[one-column]\n")
    succeed(shop, "rehearse")
    succeed(shop, "migrate --pre-deploy")
    assert_releases_work("old", "fresh")
    succeed(shop, "migrate")
    assert_releases_work("fresh")

    succeed(shop, f"migrate --pre-deploy --rollback-to {old}")
    assert_releases_work("fresh", "old")
    succeed(shop, f"migrate --rollback-to {old}")
    assert_releases_work("old")


# A script that runs the code in its first argument, and then creates a database: either
# "default" with Syzygy, or "other" with plain Django. Its last line of output is the
# number of models that were rendered.
LOAD_PACKAGE_AND_MIGRATE = """
import sys
import django
from django.core.management import call_command
django.setup()
from tests.support.books import migrate_with_django
from tests.support.relations import count_rendered_models

def migrate_with_syzygy():
    call_command("migrate", verbosity=0)

_, loading_code, migrator = sys.argv
exec(loading_code)
migrate = {"syzygy": migrate_with_syzygy, "django": migrate_with_django}[migrator]
print(count_rendered_models(migrate))
"""


def migrate_in_new_process(
    books: Books, loading_code: str, migrator: str
) -> tuple[list[str], int]:
    """Return the lines that the migrations print, and how many models are rendered."""
    script = books.project.folder / "load_package_and_migrate.py"
    script.write_text(LOAD_PACKAGE_AND_MIGRATE)
    result = books.project.run(
        loading_code, migrator, script=str(script), SYZYGY_TEST_APPS="syzygy tests.shop"
    )
    assert result.returncode == 0, result.stderr
    *lines, count = result.stdout.splitlines()
    return lines, int(count)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("package", "loading_code"),
    [
        ("django_stubs_ext", "import django_stubs_ext; django_stubs_ext.monkeypatch()"),
        ("django_tasks", "import django_tasks"),
        ("model_utils", "import model_utils.models"),
        ("djmoney", "import djmoney.models.fields"),
    ],
    ids=["django-stubs-ext", "django-tasks", "django-model-utils", "django-money"],
)
def test_unused_package_does_not_make_migrate_render_more_models(
    books: Books, package: str, loading_code: str
) -> None:
    """Loading each package patches ``Field`` or connects to ``class_prepared``.

    That affects the whole process, so each command gets its own.
    """
    require_module(package)
    books.add(
        create("Author"),
        create("Book", author=link_to("Author")),
        create("Review", book=link_to("Book")),
        create("Prize", author=link_to("Author")),
        create("Shelf", book=link_to("Book")),
    )
    # This only needs Review and Book's key. All of Book would need Author too.
    books.add(migrations.AddField("Review", "stars", IntegerField(null=True)))
    books.add(migrations.RunPython(print_models))
    _, usual_count = migrate_in_new_process(books, "", "syzygy")
    empty_database("default")

    models, count = migrate_in_new_process(books, loading_code, "syzygy")

    assert count == usual_count > 0
    djangos_models, _ = migrate_in_new_process(books, loading_code, "django")
    assert "shop.Review ['book', 'id', 'stars'] ['Manager']" in models
    assert models == djangos_models
    assert schema() == schema("other")
