"""A model change without a migration fails ``check_migrations`` and ``rehearse``."""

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


def customer_model(*, extra_line: str, phone: str = "max_length=20") -> str:
    """Return the source of the example's ``Customer``, with one more line in it.

    ``phone`` holds the options for that field. The default leaves it unchanged.
    """
    return f"""\
class Customer(models.Model):
    name = models.CharField(max_length=100)
    phone = models.CharField({phone})
    {extra_line}
"""


def model_with_custom_field(*, size: int) -> str:
    return f"""\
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
    code = Sized({size})
"""


def model_with_meta(options: str) -> str:
    return f"class Note(models.Model):\n    class Meta: {options}"


@pytest.fixture
def example_project(tmp_path: Path, processes: ForkServer) -> Shop:
    """A copy of the documentation's example, which has ``Customer`` and ``Order``."""
    return Shop(ROOT / "docs" / "examples" / "shop", tmp_path, processes)


@pytest.mark.parametrize(
    "command", ["check_migrations", "check_migrations --all", "rehearse"]
)
def test_command_fails_until_the_migration_is_written(
    example_project: Shop, command: str
) -> None:
    """In the manual's example project, ``Customer`` gets a new field, ``age``."""
    example_project.run("python manage.py migrate")
    example_project.write(
        "shop/models.py", customer_model(extra_line="age = models.IntegerField()")
    )

    output, status = example_project.run(f"python manage.py {command}")
    assert (
        "models.py:6: Add field age to customer"
        in find_places(output, "error", "missing-migration")[0]
    )
    assert status == 1
    if command.startswith("check_migrations"):
        document, _ = example_project.run(f"python manage.py {command} --format json")
        assert_same_diagnostics(output, document)

    example_project.write(
        "shop/models.py",
        customer_model(extra_line="age = models.IntegerField(null=True)"),
    )
    example_project.run("python manage.py makemigrations")

    output, status = example_project.run(f"python manage.py {command}")
    assert status == 0, output


def test_deleted_model_is_reported(example_project: Shop) -> None:
    """``Order``, the last model in the file, is deleted without a migration."""
    path = example_project.folder / "shop" / "models.py"
    path.write_text(path.read_text().partition("class Order")[0])

    output, _ = example_project.run("python manage.py check_migrations --all")

    assert (
        "models.py:1: Delete model Order"
        in find_places(output, "error", "missing-migration")[0]
    )


def test_comment_in_the_model_silences_the_error(example_project: Shop) -> None:
    field = "age = models.IntegerField(  # syzygy: ignore[missing-migration]\n    )"
    example_project.write("shop/models.py", customer_model(extra_line=field))

    output, status = example_project.run("python manage.py check_migrations --all")

    assert status == 0, output


def test_translated_text_is_not_a_change(example_project: Shop) -> None:
    example_project.write("config/settings.py", 'LANGUAGE_CODE = "de"')
    example_project.write(
        "shop/models.py", "from django.utils.translation import gettext_lazy"
    )
    field = 'city = models.TextField(gettext_lazy("Email address"), null=True)'
    example_project.write("shop/models.py", customer_model(extra_line=field))
    example_project.run("python manage.py makemigrations")

    output, status = example_project.run("python manage.py check_migrations --all")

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
    example_project: Shop, options: str, is_reported: bool
) -> None:
    """``Customer.phone`` gets these options, and the model an ordering.

    There's no migration for either, which is one error if the column changes, and none
    otherwise.
    """
    customer = customer_model(
        phone=f"max_length=20, {options}", extra_line="class Meta: ordering = ['name']"
    )
    example_project.write("shop/models.py", customer)

    output, _ = example_project.run("python manage.py check_migrations --all")

    assert output.count("error[missing-migration]") == is_reported


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (
            model_with_meta("pass"),
            model_with_meta("permissions = [('pin', 'Can pin')]"),
        ),
        (model_with_meta("managed = False"), model_with_meta("pass")),
        ("", "class Guest(Customer):\n    class Meta: proxy = True"),
        # Python would keep the bytecode of a file with the same size and second.
        (model_with_custom_field(size=5), model_with_custom_field(size=50)),
    ],
    ids=["permission", "managed", "proxy", "custom field"],
)
def test_change_that_needs_no_stage_is_reported(
    example_project: Shop, old: str, new: str
) -> None:
    """The model changes from ``old`` to ``new`` without a migration."""
    example_project.write("shop/models.py", old)
    example_project.run("python manage.py makemigrations")
    assert (
        "no errors" in example_project.run("python manage.py check_migrations --all")[0]
    )

    example_project.write("shop/models.py", new)
    output, _ = example_project.run("python manage.py check_migrations --all")

    assert find_diagnostics(output, "error", "missing-migration")


def test_mixed_migration_is_regenerated_as_check_migrations_advises(
    example_project: Shop,
) -> None:
    """Django's own ``makemigrations`` adds ``age`` and removes ``phone`` in one file.

    ``succeed()`` runs a command in the manual's example project, and expects status 0.
    """
    succeed(example_project, "migrate")
    customer = customer_model(extra_line="age = models.IntegerField(null=True)")
    example_project.write("shop/models.py", customer.replace("phone =", "# phone ="))
    succeed(example_project, "makemigrations --disable-syzygy --name mixed")

    output, _ = example_project.run("python manage.py check_migrations")
    assert "delete it and let makemigrations do the split" in output

    (example_project.folder / "shop/migrations/0002_mixed.py").unlink()
    succeed(example_project, "makemigrations")
    assert not find_diagnostics(succeed(example_project, "check_migrations"))
    assert "Remove field phone" in succeed(example_project, "migrate --pre-deploy")
    succeed(example_project, "migrate")
