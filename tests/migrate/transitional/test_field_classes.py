"""Each of Django's field classes, with each option that a temporary change concerns.

A start script waits until ``migrate --check --pre-deploy`` succeeds, so the pre-deploy
stage has to leave nothing to do. One table has a field of each class.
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
from tests.support.commands import check_migrations, migrate_quietly, refusal
from tests.support.marks import is_mariadb
from tests.support.planned import recording_ddl
from tests.support.project import Project
from tests.support.rollbacks import old_release
from tests.support.sampling import Examples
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
TEXTS = [
    FieldSample(models.CharField, "a", {"max_length": 20}),
    FieldSample(models.EmailField, "a@example.com"),
    FieldSample(models.FileField, "a.txt"),
    FieldSample(models.FilePathField, "a.txt"),
    FieldSample(models.ImageField, "a.png"),
    FieldSample(models.SlugField, "a"),
    FieldSample(models.URLField, "https://example.com"),
]
NUMBERS = [
    FieldSample(models.BigIntegerField, 1),
    FieldSample(models.IntegerField, 1),
    FieldSample(models.PositiveBigIntegerField, 1),
    FieldSample(models.PositiveIntegerField, 1),
    FieldSample(models.PositiveSmallIntegerField, 1),
    FieldSample(models.SmallIntegerField, 1),
]
DECIMAL = FieldSample(models.DecimalField, 1, {"max_digits": 5, "decimal_places": 2})
INDEXABLE = [
    *TEXTS,
    *NUMBERS,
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
VALUES = [*INDEXABLE, *LARGE_OBJECTS]
# On MySQL, Django can't give a db_default to an existing text or binary column.
WITH_DB_DEFAULT = INDEXABLE if VENDOR == "mysql" else VALUES
if VENDOR == "mysql":
    # On MariaDB, Django itself fails to make such a column required.
    WITH_DB_DEFAULT = [s for s in INDEXABLE if s.field_class is not models.UUIDField]
TIMESTAMPS = [
    FieldSample(field_class, None, {option: True})
    for field_class in (models.DateField, models.DateTimeField, models.TimeField)
    for option in ("auto_now", "auto_now_add")
]
FOREIGN_KEYS = [
    FieldSample(models.ForeignKey, None, {**TO_PRODUCT, "on_delete": models.CASCADE}),
    FieldSample(
        models.OneToOneField, None, {**TO_PRODUCT, "on_delete": models.CASCADE}
    ),
]
COLUMNS = [*VALUES, *TIMESTAMPS, *FOREIGN_KEYS]
UNIQUE = [*INDEXABLE, *TIMESTAMPS, FOREIGN_KEYS[0]]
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

# Returns the field of one release, or None if the release has none.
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


# The classes, their field in the old release, and their field in the new release.
CHANGES: dict[str, tuple[list[FieldSample], MakeField, MakeField]] = {
    "added": (VALUES, absent, having_value_as("default")),
    "timestamp-added": (TIMESTAMPS, absent, having(default=timezone.now)),
    "removed": ([*COLUMNS, MANY_TO_MANY, GENERATED], having(), absent),
    "removed-with-default": (VALUES, having_value_as("default"), absent),
    "removed-unique": (UNIQUE, having(unique=True), absent),
    "unique": (UNIQUE, having(), having(unique=True)),
    "required": (COLUMNS, having(null=True), having()),
    "required-with-duplicates": (INDEXABLE, having(null=True, unique=True), having()),
    "unique-with-null": (INDEXABLE, having(), having(null=True, unique=True)),
    "required-with-db-default": (
        WITH_DB_DEFAULT,
        having(null=True),
        having_value_as("db_default"),
    ),
    "unique-with-null-as-db-default": (
        TEXTS,
        having(null=True),
        having(null=True, unique=True, db_default=None),
    ),
    "without-db-default": (WITH_DB_DEFAULT, having_value_as("db_default"), having()),
    "foreign-key-constraint": (FOREIGN_KEYS, having(db_constraint=False), having()),
    "shorter": (TEXTS, having(), having(max_length=19)),
    "longer-and-unique": (
        TEXTS,
        having(help_text="Before"),
        having(max_length=255, unique=True, help_text="After", db_comment="After"),
    ),
    "from-a-shorter-class": (TEXTS, short_text, having()),
    "from-a-smaller-class": (NUMBERS, small_number, having()),
    "to-a-longer-class": (TEXTS, having(null=True, db_index=False), text),
    "other-digits": ([DECIMAL], having(), having(max_digits=6, decimal_places=1)),
}


def get_operations(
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


def pre_deploy(*arguments: str) -> None:
    """Run the pre-deploy stage, and expect that it leaves nothing to do."""
    migrate_quietly("--pre-deploy", *arguments)
    migrate_quietly("--check", "--pre-deploy", *arguments)
    with recording_ddl() as statements:
        migrate_quietly("--pre-deploy", *arguments)
    assert statements == []


def test_each_class_has_a_sample() -> None:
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
    sampled = {sample.field_class for sample in [*COLUMNS, MANY_TO_MANY, GENERATED]}
    assert field_classes - others <= sampled


@pytest.mark.parametrize("change", CHANGES)
def test_pre_deploy_leaves_nothing_to_do(
    project: Project, examples: Examples, change: str
) -> None:
    samples, make_old, make_new = CHANGES[change]
    if change == "unique-with-null" and is_mariadb():
        # Django loses the check of such a column, and a temporary change keeps it.
        samples = [each for each in samples if not each.name.startswith("positive")]
    # On SQLite, the time grows with the square of the number of fields.
    samples = examples.choose(samples, count=6)
    old_fields = {sample.name: make_old(sample) for sample in samples}
    rollout = BothReleases(project, old_fields, rows=[])
    rollout.develop(*get_operations(samples, make_old, make_new))
    pre_deploy()
    rollout.end()
    pre_deploy("--rollback-to", old_release())


@pytest.mark.parametrize(
    ("forwards", "backwards"),
    [
        (["shop"], ["shop", "0001"]),
        (["shop", "0003"], ["--rollback-to", "OLD"]),
        (["shop", "0003"], ["shop", "zero"]),
    ],
    ids=["app-and-back-to-target", "target-and-rollback", "target-and-back-to-zero"],
)
def test_pre_deploy_with_arguments_leaves_nothing_to_do(
    project: Project, forwards: list[str], backwards: list[str]
) -> None:
    old_fields = {"slug": models.SlugField(), "key": models.UUIDField(unique=True)}
    rollout = BothReleases(project, old_fields, rows=[])
    rollout.develop(migrations.AlterField("product", "key", models.UUIDField()))
    rollout.develop(
        migrations.AlterField("product", "slug", models.SlugField(unique=True))
    )
    pre_deploy(*forwards)
    rollout.end()
    pre_deploy(*(old_release(1) if each == "OLD" else each for each in backwards))


def test_postponed_constraint_stays_postponed(project: Project) -> None:
    """Once the new field is applied, its uniqueness seems to imply the constraint."""
    rollout = BothReleases(project, {"name": models.SlugField()}, rows=[])
    code = models.IntegerField(null=True, unique=True)
    rollout.develop(migrations.AddField("product", "code", code))
    constraint = models.UniqueConstraint(fields=["code", "name"], name="once")
    rollout.develop(migrations.AddConstraint("product", constraint))
    pre_deploy()
    rollout.end()


def test_abandoned_rollout_leaves_no_other_option(project: Project) -> None:
    """Only what the journal records may change before a postponed migration runs."""
    rollout = BothReleases(project, {"slug": models.SlugField()}, rows=[])
    longer = models.SlugField(max_length=99, unique=True, db_comment="Unique")
    rollout.develop(migrations.AlterField("product", "slug", longer))
    rollout.begin()
    rollout.end_rollback()


def test_backfill_fills_a_new_field_of_each_class(books: Books) -> None:
    books.deploy()
    books.insert(title="before")
    key = {"to": "shop.Book", "related_name": "+", "on_delete": models.CASCADE}
    keys = [FieldSample(each.field_class, models.F("id"), key) for each in FOREIGN_KEYS]
    samples = [*VALUES, *keys]
    fields = {each.name: each.make(null=True, blank=True) for each in samples}
    books.add(*(migrations.AddField("Book", *item) for item in fields.items()))
    books.add(*(Backfill("Book", s.name, s.value) for s in samples), atomic=False)
    migrate_quietly("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('during')")
    rows = MigrationLoader(None).project_state().apps.get_model("shop.Book").objects
    assert rows.filter(**{f"{name}__isnull": True for name in fields}).count() == 2
    migrate_quietly()
    assert rows.filter(**{f"{name}__isnull": False for name in fields}).count() == 2


def test_backfill_of_a_new_field_without_nulls_is_refused(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    fields = [
        *(sample.make(null=True) for sample in TIMESTAMPS),
        *(sample.make(null=True, default=sample.value) for sample in VALUES),
        *(sample.make(null=True, db_default=sample.value) for sample in VALUES),
        *(sample.make(blank=True) for sample in TEXTS),
    ]
    by_name = {f"field_{number}": each for number, each in enumerate(fields)}
    books.add(*(migrations.AddField("Book", *item) for item in by_name.items()))
    books.add()
    books.add(*(Backfill("Book", name, None) for name in by_name), atomic=False)
    assert "Existing rows get the current time." in refusal()
    report = check_migrations()
    for name in by_name:
        assert f"{name} on Book: no rows can match" in report
