"""A model change without a migration fails ``check_migrations`` and ``rehearse``."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.diagnostics import (
    assert_same_diagnostics,
    find_diagnostics,
    find_places,
)
from tests.support.example_shop import Shop, succeed
from tests.support.processes import ForkServer

CUSTOMER = """\
class Customer(models.Model):
    name = models.CharField(max_length=100)
    phone = models.CharField(max_length=20)
    {}
"""


@pytest.fixture
def shop(tmp_path: Path, processes: ForkServer) -> Shop:
    return Shop(ROOT / "docs" / "examples" / "shop", tmp_path, processes)


@pytest.mark.parametrize(
    "command", ["check_migrations", "check_migrations --all", "rehearse"]
)
def test_command_fails_until_the_migration_is_written(shop: Shop, command: str) -> None:
    shop.run("python manage.py migrate")
    shop.write("shop/models.py", CUSTOMER.format("age = models.IntegerField()"))
    output, status = shop.run(f"python manage.py {command}")
    assert (
        "models.py:6: Add field age to customer"
        in find_places(output, "error", "missing-migration")[0]
    )
    assert status == 1
    if command.startswith("check_migrations"):
        document, _ = shop.run(f"python manage.py {command} --format json")
        assert_same_diagnostics(output, document)

    shop.write(
        "shop/models.py", CUSTOMER.format("age = models.IntegerField(null=True)")
    )
    shop.run("python manage.py makemigrations")
    output, status = shop.run(f"python manage.py {command}")
    assert status == 0, output


def test_deleted_model_is_reported(shop: Shop) -> None:
    path = shop.folder / "shop" / "models.py"
    path.write_text(path.read_text().partition("class Order")[0])
    output, _ = shop.run("python manage.py check_migrations --all")
    assert (
        "models.py:1: Delete model Order"
        in find_places(output, "error", "missing-migration")[0]
    )


def test_comment_in_the_model_ignores_the_finding(shop: Shop) -> None:
    field = "age = models.IntegerField(  # syzygy: ignore[missing-migration]\n    )"
    shop.write("shop/models.py", CUSTOMER.format(field))
    output, status = shop.run("python manage.py check_migrations --all")
    assert status == 0, output


def test_translated_text_is_not_a_change(shop: Shop) -> None:
    shop.write("config/settings.py", 'LANGUAGE_CODE = "de"')
    shop.write("shop/models.py", "from django.utils.translation import gettext_lazy")
    field = 'city = models.TextField(gettext_lazy("Email address"), null=True)'
    shop.write("shop/models.py", CUSTOMER.format(field))
    shop.run("python manage.py makemigrations")
    output, status = shop.run("python manage.py check_migrations --all")
    assert status == 0, output


@pytest.mark.parametrize(
    ("options", "is_reported"),
    [
        ("help_text='Mobile', blank=True", False),
        ("choices=[('1', 'One')], default='1', validators=[len]", False),
        ("db_column='mobile'", True),
        ("help_text='Mobile', null=True", True),
        ("db_comment='Mobile'", True),
    ],
)
def test_only_a_change_to_the_database_is_reported(
    shop: Shop, options: str, is_reported: bool
) -> None:
    customer = CUSTOMER.format("class Meta: ordering = ['name']")
    shop.write("shop/models.py", customer.replace("=20", f"=20, {options}"))
    output, _ = shop.run("python manage.py check_migrations --all")
    assert output.count("error[missing-migration]") == is_reported


SIZED = """\
class Sized(models.Field):
    def __init__(self, size, **options):
        self.size = size
        super().__init__(**options)

    def deconstruct(self):
        name, path, args, options = super().deconstruct()
        return name, path, args, options | dict(size=self.size)

    def db_type(self, connection):
        return "char(%d)" % self.size

class Note(models.Model):
    code = Sized({})
"""
NOTE = "class Note(models.Model):\n    class Meta: {}"


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (NOTE.format("pass"), NOTE.format("permissions = [('pin', 'Can pin')]")),
        (NOTE.format("managed = False"), NOTE.format("pass")),
        ("", "class Guest(Customer):\n    class Meta: proxy = True"),
        # Python would keep the bytecode of a file with the same size and second.
        (SIZED.format(5), SIZED.format(50)),
    ],
    ids=["permission", "managed", "proxy", "custom field"],
)
def test_change_that_needs_no_stage_is_reported(shop: Shop, old: str, new: str) -> None:
    shop.write("shop/models.py", old)
    shop.run("python manage.py makemigrations")
    assert "no errors" in shop.run("python manage.py check_migrations --all")[0]
    shop.write("shop/models.py", new)
    output, _ = shop.run("python manage.py check_migrations --all")
    assert find_diagnostics(output, "error", "missing-migration")


def test_generated_file_is_split_as_the_review_advises(shop: Shop) -> None:
    succeed(shop, "migrate")
    customer = CUSTOMER.format("age = models.IntegerField(null=True)")
    shop.write("shop/models.py", customer.replace("phone =", "# phone ="))
    succeed(shop, "makemigrations --disable-syzygy --name mixed")
    output, _ = shop.run("python manage.py check_migrations")
    assert "delete it and let makemigrations do the split" in output
    (shop.folder / "shop/migrations/0002_mixed.py").unlink()
    succeed(shop, "makemigrations")
    assert not find_diagnostics(succeed(shop, "check_migrations"))
    assert "Remove field phone" in succeed(shop, "migrate --pre-deploy")
    succeed(shop, "migrate")
