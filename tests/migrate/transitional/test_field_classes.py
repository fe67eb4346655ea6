"""Temporary changes work for each of Django's field classes and relevant options.

A startup script waits until ``migrate --check --pre-deploy`` succeeds, so the
pre-deploy stage must leave nothing to do. The tests use one table with a field of each
class.
"""

import datetime as dt
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import pytest
from django.db import migrations, models
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.operations.base import Operation
from django.utils import timezone

from syzygy.operations import Backfill
from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.both_releases import BothReleases
from tests.support.commands import migrate, refusal, run
from tests.support.marks import is_mariadb
from tests.support.planned import recording_ddl
from tests.support.project import Project
from tests.support.rollbacks import old_release
from tests.support.schema import snapshot
from tests.support.sql import execute

pytestmark = [
    pytest.mark.usefixtures("database"),
    pytest.mark.slow,
]


@pytest.fixture(autouse=True)
def _few_apps(settings: Any) -> None:
    settings.INSTALLED_APPS = ["syzygy", "tests.shop", "tests.press"]


@dataclass(frozen=True)
class FieldSample:
    """A field class, with a valid value and the arguments that it requires."""

    field_class: type[models.Field]
    value: object
    arguments: dict[str, Any] = field(default_factory=dict)

    @property
    def name(self) -> str:
        flags = [name for name, value in self.arguments.items() if value is True]
        return "_".join([self.field_class.__name__.lower(), *flags])

    def make(self, **options: Any) -> models.Field:
        return self.field_class(**(self.arguments | options))


NOON = dt.datetime(2020, 1, 1, 12, tzinfo=dt.UTC)
TO_PRODUCT = {"to": "shop.Product", "related_name": "+"}
TEXT_SAMPLES = [
    FieldSample(models.CharField, "a", {"max_length": 20}),
    FieldSample(models.EmailField, "a@example.com"),
    FieldSample(models.FileField, "a.txt"),
    FieldSample(models.FilePathField, "a.txt"),
    FieldSample(models.ImageField, "a.png"),
    FieldSample(models.SlugField, "a"),
    FieldSample(models.URLField, "https://example.com"),
]
INTEGER_SAMPLES = [
    FieldSample(models.BigIntegerField, 1),
    FieldSample(models.IntegerField, 1),
    FieldSample(models.PositiveBigIntegerField, 1),
    FieldSample(models.PositiveIntegerField, 1),
    FieldSample(models.PositiveSmallIntegerField, 1),
    FieldSample(models.SmallIntegerField, 1),
]
DECIMAL = FieldSample(models.DecimalField, 1, {"max_digits": 5, "decimal_places": 2})
INDEXABLE = [
    *TEXT_SAMPLES,
    *INTEGER_SAMPLES,
    DECIMAL,
    FieldSample(models.BooleanField, True),
    FieldSample(models.DateField, NOON.date()),
    FieldSample(models.DateTimeField, NOON),
    FieldSample(models.DurationField, dt.timedelta(days=1)),
    FieldSample(models.FloatField, 1.5),
    FieldSample(models.GenericIPAddressField, "192.0.2.1"),
    FieldSample(models.TimeField, NOON.time()),
    FieldSample(models.UUIDField, uuid.UUID(int=1)),
]
# MySQL can't index these.
LARGE_OBJECTS = [
    FieldSample(models.BinaryField, b"a"),
    FieldSample(models.JSONField, {"a": 1}),
    FieldSample(models.TextField, "a"),
]
if VENDOR == "postgresql":
    from django.contrib.postgres import fields as postgres
    from django.contrib.postgres.search import SearchVectorField

    INDEXABLE += [
        FieldSample(postgres.ArrayField, ["a"], {"base_field": models.SlugField()}),
        FieldSample(postgres.DateRangeField, "[2020-01-01,2020-01-02)"),
        FieldSample(postgres.IntegerRangeField, (1, 2)),
        FieldSample(SearchVectorField, "a"),
    ]
PLAIN_SAMPLES = [*INDEXABLE, *LARGE_OBJECTS]
# On MySQL, Django can't give a db_default to an existing text or binary column.
WITH_DB_DEFAULT = INDEXABLE if VENDOR == "mysql" else PLAIN_SAMPLES
if VENDOR == "mysql":
    # On MariaDB, Django itself fails to make such a column required.
    WITH_DB_DEFAULT = [s for s in INDEXABLE if s.field_class is not models.UUIDField]
AUTO_NOW_SAMPLES = [
    FieldSample(field_class, None, {option: True})
    for field_class in (models.DateField, models.DateTimeField, models.TimeField)
    for option in ("auto_now", "auto_now_add")
]
FOREIGN_KEY_SAMPLES = [
    FieldSample(models.ForeignKey, None, {**TO_PRODUCT, "on_delete": models.CASCADE}),
    FieldSample(
        models.OneToOneField, None, {**TO_PRODUCT, "on_delete": models.CASCADE}
    ),
]
COLUMN_SAMPLES = [*PLAIN_SAMPLES, *AUTO_NOW_SAMPLES, *FOREIGN_KEY_SAMPLES]
CAN_BE_UNIQUE = [*INDEXABLE, *AUTO_NOW_SAMPLES, FOREIGN_KEY_SAMPLES[0]]
MANY_TO_MANY = FieldSample(models.ManyToManyField, None, TO_PRODUCT)
GENERATED = FieldSample(
    models.GeneratedField,
    None,
    {
        "expression": models.Value(1),
        "output_field": models.IntegerField(),
        "db_persist": True,
    },
)

# Returns the field of one release, or None if that release doesn't have it.
MakeField = Callable[[FieldSample], models.Field | None]


def absent(sample: FieldSample) -> None:
    return None


def having(**options: Any) -> MakeField:
    return lambda sample: sample.make(**options)


def having_value_as(option: str, **options: Any) -> MakeField:
    return lambda sample: sample.make(**{option: sample.value}, **options)


def short_text(sample: FieldSample) -> models.Field:
    return models.CharField(max_length=15, null=True)


def small_number(sample: FieldSample) -> models.Field:
    return models.PositiveSmallIntegerField(null=True)


def text(sample: FieldSample) -> models.Field:
    return models.TextField()


# Each change lists the field classes that it applies to, the old release's field, and
# the new release's field.
FIELD_CHANGES: dict[str, tuple[list[FieldSample], MakeField, MakeField]] = {
    "added": (PLAIN_SAMPLES, absent, having_value_as("default")),
    "timestamp-added": (AUTO_NOW_SAMPLES, absent, having(default=timezone.now)),
    "removed": ([*COLUMN_SAMPLES, MANY_TO_MANY, GENERATED], having(), absent),
    "removed-with-default": (PLAIN_SAMPLES, having_value_as("default"), absent),
    "removed-unique": (CAN_BE_UNIQUE, having(unique=True), absent),
    "unique": (CAN_BE_UNIQUE, having(), having(unique=True)),
    "required": (COLUMN_SAMPLES, having(null=True), having()),
    "required-with-duplicates": (INDEXABLE, having(null=True, unique=True), having()),
    "unique-with-null": (INDEXABLE, having(), having(null=True, unique=True)),
    "required-with-db-default": (
        WITH_DB_DEFAULT,
        having(null=True),
        having_value_as("db_default"),
    ),
    "unique-with-null-as-db-default": (
        TEXT_SAMPLES,
        having(null=True),
        having(null=True, unique=True, db_default=None),
    ),
    "without-db-default": (WITH_DB_DEFAULT, having_value_as("db_default"), having()),
    "foreign-key-constraint": (
        FOREIGN_KEY_SAMPLES,
        having(db_constraint=False),
        having(),
    ),
    "shorter": (TEXT_SAMPLES, having(), having(max_length=19)),
    "longer-and-unique": (
        TEXT_SAMPLES,
        having(help_text="Before"),
        having(max_length=255, unique=True, help_text="After", db_comment="After"),
    ),
    "from-a-shorter-class": (TEXT_SAMPLES, short_text, having()),
    "from-a-smaller-class": (INTEGER_SAMPLES, small_number, having()),
    "to-a-longer-class": (TEXT_SAMPLES, having(null=True, db_index=False), text),
    "other-digits": ([DECIMAL], having(), having(max_digits=6, decimal_places=1)),
}


def get_operations_between(
    samples: list[FieldSample], make_old: MakeField, make_new: MakeField
) -> Iterator[Operation]:
    for sample in samples:
        old_field, new_field = make_old(sample), make_new(sample)
        if new_field is None:
            yield migrations.RemoveField("product", sample.name)
        elif old_field is None:
            yield migrations.AddField("product", sample.name, new_field)
        else:
            yield migrations.AlterField("product", sample.name, new_field)


def assert_pre_deploy_finishes_in_one_run(*arguments: str) -> None:
    """Run ``migrate --pre-deploy``, then check that a second run has nothing to do."""
    migrate("--pre-deploy", *arguments)
    migrate("--check", "--pre-deploy", *arguments)
    with recording_ddl() as statements:
        migrate("--pre-deploy", *arguments)
    assert statements == []


def test_each_class_has_a_sample() -> None:
    """Fail if Django has a field class that this module doesn't test."""
    exported = [getattr(models, name) for name in models.__all__]
    field_classes = {
        exported_class
        for exported_class in exported
        if isinstance(exported_class, type) and issubclass(exported_class, models.Field)
    }
    # These are primary keys, internal, or only remain for old migrations.
    others = {
        *(models.AutoField, models.BigAutoField, models.SmallAutoField),
        *(models.CompositePrimaryKey, models.Field, models.ForeignObject),
        *(models.CommaSeparatedIntegerField, models.IPAddressField),
        *(models.NullBooleanField, models.OrderWrt),
    }
    sampled = {
        sample.field_class for sample in [*COLUMN_SAMPLES, MANY_TO_MANY, GENERATED]
    }

    assert field_classes - others <= sampled


@pytest.mark.parametrize("change", FIELD_CHANGES)
def test_pre_deploy_leaves_nothing_to_do(project: Project, change: str) -> None:
    """Make one change, such as "required", to a field of each class that allows it.

    ``make_old`` and ``make_new`` build each release's field of Product: for "required",
    with and without null=True. After one --pre-deploy, in either direction, --check
    must pass and a second run must send no DDL.
    """
    samples, make_old, make_new = FIELD_CHANGES[change]
    if change == "unique-with-null" and is_mariadb():
        # Django loses these columns' CHECK, whereas a temporary change keeps it.
        samples = [each for each in samples if not each.name.startswith("positive")]
    old_fields = {sample.name: make_old(sample) for sample in samples}
    both = BothReleases(project, old_fields, rows=[])
    both.develop(*get_operations_between(samples, make_old, make_new))

    assert_pre_deploy_finishes_in_one_run()
    migrate()
    both.assert_same_as_django()

    assert_pre_deploy_finishes_in_one_run("--rollback-to", old_release())


@pytest.mark.parametrize(
    ("forwards", "backwards"),
    [(["shop"], ["shop", "0001"]), (["shop", "0003"], ["shop", "zero"])],
    ids=["app-and-back-to-target", "target-and-back-to-zero"],
)
def test_pre_deploy_with_arguments_leaves_nothing_to_do(
    project: Project, forwards: list[str], backwards: list[str]
) -> None:
    """Product.key stops being unique, and Product.slug becomes unique.

    ``forwards`` and ``backwards`` are migrate's arguments. After one --pre-deploy with
    either, --check must pass and a second run must send no DDL.
    """
    old_fields = {"slug": models.SlugField(), "key": models.UUIDField(unique=True)}
    both = BothReleases(project, old_fields, rows=[])
    both.develop(migrations.AlterField("product", "key", models.UUIDField()))  # 0002
    unique_slug = models.SlugField(unique=True)
    both.develop(migrations.AlterField("product", "slug", unique_slug))  # 0003

    assert_pre_deploy_finishes_in_one_run(*forwards)
    migrate()
    both.assert_same_as_django()

    assert_pre_deploy_finishes_in_one_run(*backwards)


def test_pre_deploy_with_a_target_and_its_rollback_leave_nothing_to_do(
    project: Project,
) -> None:
    """Product.key stops being unique, and Product.slug becomes unique.

    After "--pre-deploy shop 0003", --check must pass and a second run must send no DDL.
    The same goes for the first stage of the rollback to 0001.
    """
    old_fields = {"slug": models.SlugField(), "key": models.UUIDField(unique=True)}
    both = BothReleases(project, old_fields, rows=[])
    both.develop(migrations.AlterField("product", "key", models.UUIDField()))  # 0002
    unique_slug = models.SlugField(unique=True)
    both.develop(migrations.AlterField("product", "slug", unique_slug))  # 0003

    assert_pre_deploy_finishes_in_one_run("shop", "0003")
    migrate()
    both.assert_same_as_django()

    assert_pre_deploy_finishes_in_one_run("--rollback-to", old_release(1))


def test_postponed_constraint_stays_postponed(project: Project) -> None:
    """Once the new field is applied, its uniqueness seems to imply the constraint.

    A second --pre-deploy must not conclude that it can now add the constraint to
    Product.
    """
    both = BothReleases(project, {"name": models.SlugField()}, rows=[])
    code = models.IntegerField(null=True, unique=True)
    both.develop(migrations.AddField("product", "code", code))
    constraint = models.UniqueConstraint(fields=["code", "name"], name="once")
    both.develop(migrations.AddConstraint("product", constraint))

    assert_pre_deploy_finishes_in_one_run()
    migrate()

    both.assert_same_as_django()


def test_rollback_after_pre_deploy_leaves_no_option_of_a_postponed_field(
    project: Project,
) -> None:
    """Temporarily widening slug must not also make it unique or add the comment.

    The journal wouldn't record those changes, so a rollback would leave them behind.
    """
    both = BothReleases(project, {"slug": models.SlugField()}, rows=[])
    longer = models.SlugField(max_length=99, unique=True, db_comment="Unique")
    both.develop(migrations.AlterField("product", "slug", longer))

    migrate("--pre-deploy")
    migrate("--rollback-to", old_release(1))

    assert snapshot() == both.before


def test_backfill_fills_a_new_field_of_each_class(books: Books) -> None:
    """Add a nullable field of each class, and backfill it with a valid value.

    For example, an EmailField gets "a@example.com", and a foreign key gets the row's
    own ID. Both rows are all NULL during the rollout, and have no NULLs after it.
    """
    books.deploy()
    books.insert(title="before")
    key = {"to": "shop.Book", "related_name": "+", "on_delete": models.CASCADE}
    keys = [
        FieldSample(each.field_class, models.F("id"), key)
        for each in FOREIGN_KEY_SAMPLES
    ]
    samples = [*PLAIN_SAMPLES, *keys]
    fields = {each.name: each.make(null=True, blank=True) for each in samples}
    books.add(*(migrations.AddField("Book", *item) for item in fields.items()))
    books.add(
        *(Backfill("Book", each.name, each.value) for each in samples), atomic=False
    )

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('during')")
    rows = MigrationLoader(None).project_state().apps.get_model("shop.Book").objects
    assert rows.filter(**{f"{name}__isnull": True for name in fields}).count() == 2

    migrate()
    assert rows.filter(**{f"{name}__isnull": False for name in fields}).count() == 2


def test_backfill_of_a_new_field_without_nulls_is_refused(books: Books) -> None:
    """Adding any of these fields fills existing rows, leaving no NULLs to backfill.

    Each sample is a field class with a valid value. The fields get their values from
    auto_now, auto_now_add, default, db_default or blank=True.
    """
    books.deploy()
    books.insert(title="a")
    fields = [
        *(sample.make(null=True) for sample in AUTO_NOW_SAMPLES),
        *(sample.make(null=True, default=sample.value) for sample in PLAIN_SAMPLES),
        *(sample.make(null=True, db_default=sample.value) for sample in PLAIN_SAMPLES),
        *(sample.make(blank=True) for sample in TEXT_SAMPLES),
    ]
    by_name = {f"field_{number}": each for number, each in enumerate(fields)}
    books.add(*(migrations.AddField("Book", *item) for item in by_name.items()))
    books.add()
    books.add(*(Backfill("Book", name, None) for name in by_name), atomic=False)

    assert "Existing rows get the current time." in refusal()

    report = run("check_migrations", status=1)
    for name in by_name:
        assert f"{name} on Book: no rows can match" in report
