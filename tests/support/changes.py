"""A catalog of typical model changes, and whether each one can be deployed.

Each case in ``CHANGES`` has an ID, the old release's models, and one step for each pull
request in the new release::

    change("replace-field", {"Product.a": char()},
           {"Product.a": None}, {"Product.b": char()})

The old release lists what it has in addition to ``BASE``, and a step lists what it
changes. Both are dictionaries with entries like these:

- ``"Product.size": field`` gives the model a field. ``None`` removes the field.
- ``"Product": {"ordering": ["name"]}`` sets ``Meta`` options. ``None`` deletes the
  model.
- ``"press.Article.title"`` refers to the "press" app. Keys without that prefix refer to
  "shop".

A step can also be a list of operations, which stands for a handwritten migration in
"shop".

If ``migrate --pre-deploy`` is expected to refuse a case, ``refused`` holds part of the
error message. Otherwise, the case is expected to deploy.

``develop(project, state, step)`` writes the migrations for a step and returns the
resulting project state. Call it with ``BASE | change.old`` first. By default it writes
the same migrations as plain Django. With ``disable_syzygy=False``, ``makemigrations``
refuses unsafe changes.
"""

import importlib
import uuid
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple
from unittest.mock import patch

from django.contrib.postgres.fields import ArrayField
from django.core.management import call_command
from django.db import connection, migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ModelState, ProjectState, StateApps
from django.db.models import (
    AutoField,
    BigAutoField,
    BigIntegerField,
    BinaryField,
    BooleanField,
    CharField,
    CheckConstraint,
    DateField,
    DateTimeField,
    DurationField,
    F,
    Field,
    FloatField,
    GeneratedField,
    Index,
    IntegerField,
    JSONField,
    ManyToManyField,
    OneToOneField,
    PositiveBigIntegerField,
    Q,
    SmallIntegerField,
    TextField,
    UniqueConstraint,
    UUIDField,
)
from django.db.models.functions import Now
from django.utils import timezone

from syzygy import Stage
from syzygy.analysis.column_types import find_common
from syzygy.operations import AlterField
from tests.support.fields import brand, char, money, refer

if TYPE_CHECKING:
    from tests.support.project import Project

Step = dict[str, Any] | list[Operation]


class ReleaseChange(NamedTuple):
    """An old release, the pull requests on top of it, and the expected error if any."""

    id: str
    old: dict[str, Any]
    steps: tuple[Step, ...]
    refused: str

    def accept_known_loss(self, project: Project) -> None:
        """Add the ignore comment that the change's migrations need, if any."""
        if self.id.startswith("swap-together"):
            # Both releases can only work while neither constraint is enforced.
            project.accept_gaps()
        for code, names in KNOWN_LOSSES.items():
            if self.id in names:
                project.ignore(code)


def change(
    name: str, old: dict[str, Any], *steps: Step, refused: str = ""
) -> ReleaseChange:
    return ReleaseChange(name, old, steps, refused)


def part(factor: int = 2) -> Field:
    """Return a generated field that divides Product.size by ``factor``."""
    return GeneratedField(
        expression=F("size") / factor, output_field=BigIntegerField(), db_persist=True
    )


def create_child(name: str) -> migrations.CreateModel:
    """Return an operation that creates a multi-table child of Product."""
    parent = refer("shop.Product", OneToOneField, parent_link=True, primary_key=True)
    return migrations.CreateModel(
        name, [("product_ptr", parent)], bases=("shop.product",)
    )


def make_text() -> str:
    """Return a different string each time, as a default for unique fields."""
    return str(uuid.uuid4())


def fill(apps: StateApps, editor: BaseDatabaseSchemaEditor) -> None:
    """Fill in the slug of every product that doesn't have one."""
    apps.get_model("shop", "Product").objects.filter(slug=None).update(slug=F("name"))


class Size(IntegerField):
    """A field that takes no arguments, like some third-party fields."""

    def __init__(self) -> None:
        super().__init__(default=3)

    def deconstruct(self) -> Any:
        return *super().deconstruct()[:3], {}


class Unit(CharField):
    def contribute_to_class(
        self, cls: Any, name: str, private_only: bool = False
    ) -> None:
        if name not in [field.name for field in cls._meta.fields]:
            super().contribute_to_class(cls, name, private_only)


class Amount(IntegerField):
    """A field that adds a second field to its model, as money fields do."""

    def contribute_to_class(
        self, cls: Any, name: str, private_only: bool = False
    ) -> None:
        cls.add_to_class(f"{name}_unit", Unit(max_length=20, default="EUR"))
        super().contribute_to_class(cls, name, private_only)


class Note(Operation):
    """A custom operation that has no effect on the models."""

    def state_forwards(self, app_label: str, state: ProjectState) -> None: ...

    def database_forwards(self, *args: Any) -> None: ...

    def database_backwards(self, *args: Any) -> None: ...


class Drop(Operation):
    """A custom operation that drops a column."""

    def __init__(self, model_name: str, name: str) -> None:
        self.state_operations = [migrations.RemoveField(model_name, name)]

    def state_forwards(self, *args: Any) -> None:
        self.state_operations[0].state_forwards(*args)

    def database_forwards(self, *args: Any) -> None:
        self.state_operations[0].database_forwards(*args)

    def database_backwards(self, *args: Any) -> None:
        self.state_operations[0].database_backwards(*args)


# The fields that every old release has.
BASE = {"Product.name": char(), "Brand.name": char()}
# Meta options for Product: a check on size, and two ways to make (name, size) unique.
POSITIVE = {"constraints": [CheckConstraint(condition=Q(size__gte=0), name="positive")]}
UNIQUE = {"constraints": [UniqueConstraint(fields=["name", "size"], name="only_one")]}
TOGETHER = {"unique_together": {("name", "size")}}
# A one-off default.
NOON = datetime(2020, 1, 1, 12, tzinfo=UTC)
# A collation other than the database's default.
C = {"sqlite": "nocase", "postgresql": "C", "mysql": "utf8mb4_bin"}[connection.vendor]
# Meta options for an index on Product.name.
INDEX = {"indexes": [Index(fields=["name"], name="by_name")]}
# A required integer field, which many old releases start with.
SIZE = {"Product.size": IntegerField()}
# Create Cheap, a proxy for Product.
CREATE_PROXY = migrations.CreateModel("Cheap", [], {"proxy": True}, ("shop.product",))
# A many-to-many field, and one that names the same join table explicitly.
BRANDS: dict[str, Field] = {"Product.brands": ManyToManyField("shop.Brand")}
SAME_BRANDS: Field = ManyToManyField("shop.Brand", db_table="shop_product_brands")
# Turn the join table of Product.brands into a model, without changing the database.
MODEL_FOR_LINKS: list[Operation] = [
    migrations.SeparateDatabaseAndState(
        state_operations=[
            migrations.CreateModel(
                "Link",
                [
                    ("id", BigAutoField(primary_key=True)),
                    ("product", refer("shop.Product")),
                    ("brand", brand()),
                ],
                {
                    "db_table": "shop_product_brands",
                    "unique_together": {("product", "brand")},
                },
            ),
            migrations.AlterField(
                "Product", "brands", ManyToManyField("shop.Brand", through="shop.Link")
            ),
        ]
    )
]
# Rename Product to Item, but keep its table.
KEEP_TABLE: list[Operation] = [
    migrations.AlterModelTable("Product", "shop_product"),
    migrations.RenameModel("Product", "Item"),
]
# A required field with a default for each common column type.
TYPES = {
    "Product.f_binary": BinaryField(default=b"it's 5 %, \\ \0 \xff"),
    "Product.f_boolean": BooleanField(default=True),
    "Product.f_date": DateField(default=timezone.now),
    "Product.f_datetime": DateTimeField(default=timezone.now),
    "Product.f_decimal": money(8, 2, default=1),
    "Product.f_duration": DurationField(default=timedelta),
    "Product.f_float": FloatField(default=1.5),
    "Product.f_json": JSONField(default=dict),
    "Product.f_small": SmallIntegerField(default=1),
    "Product.f_text": TextField(default="it's 5 %"),
    "Product.f_uuid": UUIDField(default=uuid.uuid4),
}

# Each case lists its ID, the old release's models, and then one step per pull request.
CHANGES = [
    # Adding fields.
    change("add-null", {}, {"Product.note": char(null=True)}),
    change("add-null-default", {}, {"Product.note": char(null=True, default="x")}),
    change("add-default", {}, {"Product.size": IntegerField(default=3)}),
    change("add-decimal", {}, {"Product.price": money(6, 2, default=1)}),
    change("add-default-of-each-type", {}, TYPES),
    change("add-implicit-default", {}, {"Product.note": char(blank=True)}),
    change("add-auto-now", {}, {"Product.changed": DateTimeField(auto_now=True)}),
    change(
        "add-one-off-default",
        {},
        [
            migrations.AddField(
                "product", "size", IntegerField(default=3), preserve_default=False
            ),
            migrations.AddField(
                "product",
                "made",
                DateTimeField(auto_now_add=True, default=NOON),
                preserve_default=False,
            ),
        ],
    ),
    change("add-db-default", {}, {"Product.made": DateTimeField(db_default=Now())}),
    change("add-unique-null", {}, {"Product.sku": char(unique=True, null=True)}),
    change(
        "add-unique",
        {},
        {"Product.sku": UUIDField(unique=True, default=uuid.uuid4)},
    ),
    change(
        "add-unique-text",
        {},
        {"Product.sku": char(40, unique=True, default=make_text)},
    ),
    change(
        "add-unique-constant",
        {},
        {"Product.sku": char(unique=True, default="x")},
        refused="unique",
    ),
    change("add-foreign-key", {}, {"Product.brand": brand(null=True)}),
    change(
        "add-required-foreign-key",
        {},
        [
            migrations.AddField(
                "product", "brand", brand(default=1), preserve_default=False
            )
        ],
    ),
    change("add-one-to-one", {}, {"Product.brand": brand(OneToOneField, null=True)}),
    change("add-many-to-many", {}, {"Product.brands": ManyToManyField("shop.Brand")}),
    change("add-generated", SIZE, {"Product.part": part()}),
    change(
        "add-with-check",
        {},
        {"Product.size": IntegerField(default=3), "Product": POSITIVE},
    ),
    change(
        "add-with-unique-set",
        {},
        {"Product.size": IntegerField(default=3), "Product": UNIQUE},
    ),
    change(
        "add-with-together",
        {},
        {"Product.size": IntegerField(null=True), "Product": TOGETHER},
    ),
    # Removing fields.
    change("remove-null", {"Product.note": char(null=True)}, {"Product.note": None}),
    change("remove-text", {"Product.note": char()}, {"Product.note": None}),
    change("remove-number", SIZE, {"Product.size": None}),
    change("remove-each-type", TYPES, dict.fromkeys(TYPES)),
    change(
        "replace-without-options",
        {"Product.old": Size()},
        {"Product.old": None},
        {"Product.new": Size()},
    ),
    change(
        "remove-db-default",
        {"Product.size": IntegerField(db_default=7)},
        {"Product.size": None},
    ),
    change("remove-unique", {"Product.sku": char(unique=True)}, {"Product.sku": None}),
    change(
        "remove-with-unique-set",
        SIZE | {"Product": UNIQUE},
        {"Product.size": None, "Product": {"constraints": []}},
    ),
    change(
        "remove-with-together",
        SIZE | {"Product": TOGETHER},
        {"Product.size": None, "Product": {"unique_together": set()}},
    ),
    change(
        "remove-with-check",
        SIZE | {"Product": POSITIVE},
        {"Product.size": None, "Product": {"constraints": []}},
    ),
    change("remove-foreign-key", {"Product.brand": brand()}, {"Product.brand": None}),
    change(
        "remove-one-to-one",
        {"Product.brand": brand(OneToOneField)},
        {"Product.brand": None},
    ),
    change("remove-many-to-many", BRANDS, {"Product.brands": None}),
    change(
        "remove-many-to-many-through",
        {
            "Deal.product": refer("shop.Product"),
            "Deal.brand": brand(),
            "Product.brands": ManyToManyField("shop.Brand", through="shop.Deal"),
        },
        {"Product.brands": None},
    ),
    change("remove-generated", SIZE | {"Product.part": part()}, {"Product.part": None}),
    change(
        "remove-separately",
        SIZE,
        [
            migrations.SeparateDatabaseAndState(
                [migrations.RemoveField("product", "size")],
                [migrations.RemoveField("product", "size")],
            )
        ],
    ),
    change(
        "remove-by-own-operation",
        SIZE,
        [Drop("product", "size")],
        {"Product.note": char(default="x")},
    ),
    # Altering fields.
    change(
        "null-to-required",
        {"Product.note": char(null=True)},
        {"Product.note": char(default="x")},
    ),
    change(
        "required-to-null",
        {"Product.note": char()},
        {"Product.note": char(null=True)},
    ),
    change("widen-text", {"Product.note": char(10)}, {"Product.note": char(30)}),
    change("widen-to-text", {"Product.note": char(10)}, {"Product.note": TextField()}),
    change("widen-integer", SIZE, {"Product.size": BigIntegerField()}),
    change(
        "widen-decimal",
        {"Product.price": money(6, 2)},
        {"Product.price": money(9, 3)},
    ),
    change(
        "widen-key",
        {"Brand.id": AutoField(primary_key=True), "Product.brand": brand()},
        {"Brand.id": BigAutoField(primary_key=True)},
    ),
    change(
        "widen-and-tighten-text",
        {"Product.note": char(10, null=True)},
        {"Product.note": char(30, default="x")},
    ),
    change(
        "widen-and-tighten-separately",
        {"Product.note": char(10, null=True)},
        [
            migrations.SeparateDatabaseAndState(
                [migrations.AlterField("product", "note", char(30, default="x"))],
                [migrations.AlterField("product", "note", char(30, default="x"))],
            )
        ],
    ),
    change(
        "widen-then-tighten-text",
        {"Product.note": char(10, null=True)},
        {"Product.note": char(30, null=True)},
        {"Product.note": char(30, default="x")},
    ),
    change(
        "null-to-db-default",
        {"Product.size": IntegerField(null=True)},
        {"Product.size": IntegerField(db_default=7)},
    ),
    change("narrow-text", {"Product.note": char(30)}, {"Product.note": char(10)}),
    change("narrow-integer", {"Product.size": BigIntegerField()}, SIZE),
    change("other-type", SIZE, {"Product.size": char()}, refused="type"),
    change(
        "other-scale",
        {"Product.price": money(6, 2)},
        {"Product.price": money(6, 3)},
    ),
    change("other-sign", SIZE, {"Product.size": PositiveBigIntegerField()}),
    change(
        "other-collation",
        {"Product.note": char()},
        {"Product.note": char(db_collation=C)},
    ),
    change(
        "other-target",
        {"Product.brand": brand(null=True)},
        {"Product.brand": refer("shop.Product", null=True)},
        refused="new targets",
    ),
    change(
        "other-target-same-table",
        {"Product.brand": brand(null=True)},
        [
            migrations.CreateModel("Maker", [], {"proxy": True}, ("shop.brand",)),
            migrations.AlterField("product", "brand", refer("shop.Maker", null=True)),
        ],
    ),
    change(
        "other-column",
        {},
        {"Product.name": char(db_column="title")},
        refused="column",
    ),
    change(
        "other-expression",
        SIZE | {"Product.part": part()},
        {"Product.part": part(3)},
        refused="generated",
    ),
    change("unique-added", {"Product.sku": char()}, {"Product.sku": char(unique=True)}),
    change(
        "unique-removed",
        {"Product.sku": char(unique=True)},
        {"Product.sku": char()},
    ),
    change("db-default-added", SIZE, {"Product.size": IntegerField(db_default=7)}),
    change("db-default-removed", {"Product.size": IntegerField(db_default=7)}, SIZE),
    change(
        "db-default-changed",
        {"Product.size": IntegerField(db_default=7)},
        {"Product.size": IntegerField(db_default=8)},
    ),
    change("db-index-added", SIZE, {"Product.size": IntegerField(db_index=True)}),
    change("db-index-removed", {"Product.size": IntegerField(db_index=True)}, SIZE),
    change(
        "db-constraint-added",
        {"Product.brand": brand(db_constraint=False)},
        {"Product.brand": brand()},
    ),
    change(
        "db-constraint-removed",
        {"Product.brand": brand()},
        {"Product.brand": brand(db_constraint=False)},
    ),
    change(
        "only-python",
        SIZE,
        {
            "Product.size": IntegerField("size", default=5, help_text="cm"),
            "Product": {"ordering": ["name"]},
        },
    ),
    change(
        "comments",
        SIZE,
        {
            "Product.size": IntegerField(db_comment="cm"),
            "Product": {"db_table_comment": "for sale"},
        },
    ),
    # Creating, deleting and renaming models and their relations.
    change(
        "create-model",
        {},
        {"Offer.product": refer("shop.Product"), "Offer.note": char()},
    ),
    change("create-child-model", {}, [create_child("Book")]),
    change("create-proxy", {}, [CREATE_PROXY]),
    change(
        "delete-proxy",
        {},
        [CREATE_PROXY],
        [
            migrations.DeleteModel("Cheap"),
            migrations.AddField("product", "note", char(null=True)),
        ],
    ),
    change(
        "proxy-to-child",
        {},
        [CREATE_PROXY],
        [migrations.DeleteModel("Cheap"), create_child("Cheap")],
    ),
    change("delete-model", {"Offer.price": money(6, 2)}, {"Offer": None}),
    change(
        "alter-and-delete-model",
        {"Offer.price": money(6, 2)},
        [
            migrations.AlterField("offer", "price", char()),
            migrations.DeleteModel("Offer"),
        ],
    ),
    change(
        "delete-model-with-relations",
        {
            "Offer.product": refer("shop.Product"),
            "Offer.brands": ManyToManyField("shop.Brand"),
        },
        {"Offer": None},
    ),
    change(
        "delete-model-and-reference",
        {"Offer.note": char(), "Product.offer": refer("shop.Offer")},
        {"Offer": None, "Product.offer": None},
    ),
    change(
        "rename-model", {}, [migrations.RenameModel("Product", "Item")], refused="table"
    ),
    change("rename-model-keep-table", {}, KEEP_TABLE),
    change(
        "rename-field",
        {},
        [migrations.RenameField("Product", "name", "title")],
        refused="column",
    ),
    change(
        "rename-field-keep-column",
        {},
        [
            migrations.AlterField("Product", "name", char(db_column="name")),
            migrations.RenameField("Product", "name", "title"),
        ],
    ),
    change(
        "rename-many-to-many",
        BRANDS,
        [migrations.RenameField("Product", "brands", "makers")],
        refused="join table",
    ),
    change(
        "rename-many-to-many-keep-table",
        BRANDS,
        {"Product.brands": None, "Product.makers": SAME_BRANDS},
    ),
    change(
        "replace-many-to-many",
        BRANDS,
        [
            migrations.RemoveField("Product", "brands"),
            migrations.AddField("Product", "makers", SAME_BRANDS),
        ],
        refused="already exists",
    ),
    change(
        "join-table-to-model",
        BRANDS,
        MODEL_FOR_LINKS,
        {"Link.since": DateField(default=timezone.now)},
    ),
    change("name-join-table", BRANDS, {"Product.brands": SAME_BRANDS}),
    change("other-table", {}, {"Product": {"db_table": "items"}}, refused="table"),
    change(
        "ordered",
        {"Product.brand": brand()},
        {"Product": {"order_with_respect_to": "brand"}},
        refused="_order",
    ),
    change(
        "not-ordered",
        {"Product.brand": brand(), "Product": {"order_with_respect_to": "brand"}},
        {"Product": {"order_with_respect_to": None}},
        refused="_order",
    ),
    change(
        "create-ordered-model",
        {},
        {
            "Offer.brand": brand(),
            "Offer.other": brand(related_name="+"),
            "Offer": {"order_with_respect_to": "brand"},
        },
        {"Offer": {"order_with_respect_to": "other"}},
    ),
    # Indexes, constraints, and code.
    change("add-index", {}, {"Product": INDEX}),
    change("remove-index", {"Product": INDEX}, {"Product": {"indexes": []}}),
    change(
        "rename-index",
        {"Product": INDEX},
        [migrations.RenameIndex("Product", "by_title", "by_name")],
    ),
    change("add-unique-set", SIZE, {"Product": UNIQUE}),
    change(
        "remove-unique-set",
        SIZE | {"Product": UNIQUE},
        {"Product": {"constraints": []}},
    ),
    change("add-check", SIZE, {"Product": POSITIVE}),
    change(
        "remove-check",
        SIZE | {"Product": POSITIVE},
        {"Product": {"constraints": []}},
    ),
    change(
        "rename-check",
        SIZE | {"Product": POSITIVE},
        {
            "Product": {
                "constraints": [CheckConstraint(condition=Q(size__gte=0), name="zero")]
            }
        },
    ),
    change("add-together", SIZE, {"Product": TOGETHER}),
    change(
        "swap-together",
        SIZE | {"Product.note": char(), "Product": TOGETHER},
        {"Product": {"unique_together": {("name", "note")}}},
    ),
    change(
        "swap-together-and-remove",
        SIZE | {"Product.note": char(), "Product": TOGETHER},
        {"Product.size": None, "Product": {"unique_together": {("name", "note")}}},
    ),
    change(
        "swap-together-at-once",
        SIZE | {"Product.note": char(), "Product": TOGETHER},
        [migrations.AlterUniqueTogether("product", {("name", "note")})],
    ),
    change(
        "together-to-constraint",
        SIZE | {"Product": TOGETHER},
        {"Product": UNIQUE | {"unique_together": set()}},
    ),
    change(
        "run-sql",
        {},
        [
            migrations.RunSQL(
                "UPDATE shop_product SET name = 'x'", migrations.RunSQL.noop
            )
        ],
    ),
    change(
        "run-sql-drop",
        {"Product.note": char()},
        [
            migrations.RunSQL(
                "ALTER TABLE shop_product DROP COLUMN note",
                "ALTER TABLE shop_product "
                "ADD COLUMN note varchar(20) NOT NULL DEFAULT ''",
                [migrations.RemoveField("Product", "note")],
            )
        ],
        {"Product.size": IntegerField(default=3)},
    ),
    # Two or three pull requests that are deployed together. In the errors, "lifts"
    # means that a later one lifts a restriction that an earlier one adds.
    change(
        "required-after-required",
        {},
        {"Product.size": IntegerField(default=3)},
        {"Product.note": char(default="x")},
    ),
    change(
        "required-three-times",
        {},
        {"Product.size": IntegerField(default=3)},
        {"Brand.note": char(default="x")},
        {"Product.new": BooleanField(default=False)},
    ),
    change(
        "remove-then-add",
        SIZE,
        {"Product.size": None},
        {"Product.note": char(default="x")},
    ),
    change(
        "add-then-remove",
        SIZE,
        {"Product.note": char(default="x")},
        {"Product.size": None},
    ),
    change(
        "remove-then-add-then-remove",
        SIZE | {"Product.note": char()},
        {"Product.size": None},
        {"Product.brand": brand(null=True)},
        {"Product.note": None},
    ),
    change(
        "add-then-remove-it-and-another",
        SIZE,
        {"Product.made": DateTimeField(auto_now=True)},
        {"Product.made": None, "Product.size": None},
    ),
    change(
        "add-then-drop-its-default",
        {},
        {"Product.size": IntegerField(db_default=7)},
        {"Product.size": IntegerField(default=3)},
    ),
    change(
        "add-then-remove-it",
        {},
        {"Product.size": IntegerField(default=3)},
        {"Product.size": None},
    ),
    change(
        "add-then-remove-then-add-it",
        {},
        {"Product.size": IntegerField(default=3)},
        {"Product.size": None},
        {"Product.size": IntegerField(default=3)},
    ),
    change(
        "add-then-rename-it",
        {},
        {"Product.note": char(default="x")},
        [migrations.RenameField("Product", "note", "text")],
    ),
    change(
        "add-then-rename-model",
        {},
        {"Product.size": IntegerField(default=3)},
        KEEP_TABLE,
    ),
    change(
        "rename-model-and-remove",
        SIZE,
        [*KEEP_TABLE, migrations.RemoveField("Item", "size")],
    ),
    change(
        "tighten-then-rename-it",
        {"Product.note": char(10, null=True)},
        {"Product.note": char(30, default="x")},
        [
            migrations.AlterField(
                "Product", "note", char(30, default="x", db_column="note")
            ),
            migrations.RenameField("Product", "note", "text"),
        ],
    ),
    change(
        "create-then-rename-it",
        {},
        {"Offer.note": char(default="x")},
        [migrations.RenameModel("Offer", "Deal")],
        [migrations.AlterField("Deal", "note", IntegerField(default=1))],
    ),
    change("create-then-delete-it", {}, {"Offer.brand": brand()}, {"Offer": None}),
    change(
        "reference-to-number",
        {"Product.brand": brand()},
        {"Product.brand": None},
        {"Product.brand_id": IntegerField(default=1)},
        refused="you renamed",
    ),
    change(
        "remove-then-add-it",
        {"Product.note": char(null=True)},
        {"Product.note": None},
        {"Product.note": char(null=True)},
        refused="another name",
    ),
    change(
        "add-then-tighten-it",
        {},
        {"Product.size": IntegerField(null=True)},
        {"Product.size": IntegerField(default=3)},
    ),
    change(
        "add-then-loosen-it",
        {},
        {"Product.size": IntegerField(default=3)},
        {"Product.size": IntegerField(null=True)},
    ),
    change(
        "add-then-check-it",
        {},
        {"Product.size": IntegerField(default=3)},
        {"Product": POSITIVE},
    ),
    change(
        "add-then-fill-then-tighten-it",
        {},
        {"Product.slug": char(null=True)},
        [migrations.RunPython(fill, migrations.RunPython.noop)],
        {"Product.slug": char(default="")},
    ),
    change(
        "add-then-fill-then-make-it-unique",
        {},
        {"Product.slug": char(null=True, default="")},
        [migrations.RunPython(fill, migrations.RunPython.noop)],
        {"Product.slug": char(default="", unique=True)},
        refused="same default value",
    ),
    change(
        "tighten-then-add",
        {"Product.note": char(null=True)},
        {"Product.note": char(default="x")},
        {"Product.size": IntegerField(default=3)},
    ),
    change(
        "check-then-add",
        SIZE,
        {"Product": POSITIVE},
        {"Product.note": char(default="x")},
    ),
    change(
        "unique-then-add",
        {"Product.sku": char()},
        {"Product.sku": char(unique=True)},
        {"Product.brand": brand(null=True)},
    ),
    change(
        "unique-then-remove-it",
        {"Product.sku": char()},
        {"Product.sku": char(unique=True)},
        {"Product.sku": None},
        refused="lifts",
    ),
    change(
        "unique-then-longer",
        {"Product.sku": char()},
        {"Product.sku": char(unique=True)},
        {"Product.sku": char(30, unique=True)},
    ),
    change(
        "unique-then-null",
        {"Product.sku": char()},
        {"Product.sku": char(unique=True)},
        {"Product.sku": char(unique=True, null=True)},
    ),
    change(
        "unique-then-revert",
        {"Product.sku": char()},
        {"Product.sku": char(unique=True)},
        {"Product.sku": char(30)},
    ),
    change(
        "together-then-revert",
        SIZE,
        {"Product": TOGETHER},
        {"Product": {"unique_together": set()}},
    ),
    change(
        "check-then-remove-it-then-check",
        SIZE,
        {"Product": POSITIVE},
        {"Product": {"constraints": []}},
        {"Product": POSITIVE},
    ),
    change(
        "add-then-remove-its-default",
        {},
        {"Product.size": IntegerField(default=3)},
        SIZE,
    ),
    change(
        "add-then-remove-its-db-default",
        {},
        {"Product.size": IntegerField(db_default=3)},
        SIZE,
    ),
    change(
        "narrow-then-widen",
        {"Product.note": char(20)},
        {"Product.note": char(10)},
        {"Product.note": char(30)},
        refused="lifts",
    ),
    change(
        "tighten-then-revert",
        {"Product.note": char(null=True)},
        {"Product.note": char(default="x")},
        {"Product.note": char(null=True)},
        refused="lifts",
    ),
    change(
        "tighten-then-insist",
        {"Product.note": char(null=True)},
        {"Product.note": char(default="x")},
        [AlterField("product", "note", char(30), Stage.PRE_DEPLOY)],
        refused="depends on",
    ),
    change(
        "remove-then-widen",
        SIZE | {"Product.note": char(10)},
        {"Product.size": None},
        {"Product.note": char(30)},
    ),
    change("remove-then-index", SIZE, {"Product.size": None}, {"Product": INDEX}),
    change(
        "check-then-change-it",
        SIZE,
        {"Product": POSITIVE},
        {
            "Product": {
                "constraints": [
                    CheckConstraint(condition=Q(size__gt=-9), name="positive")
                ]
            }
        },
        refused="lifts",
    ),
    change(
        "check-then-remove-it-and-add",
        SIZE,
        {"Product": POSITIVE},
        {"Product": {"constraints": []}, "Product.note": char(default="x")},
    ),
    change(
        "describe-then-remove-it",
        SIZE | {"Product.note": char()},
        {"Product.size": None, "Product.note": char(help_text="x")},
        {"Product.note": None},
    ),
    change(
        "remove-check-then-field",
        SIZE | {"Product": POSITIVE},
        {"Product": {"constraints": []}},
        {"Product.size": None},
    ),
    change(
        "delete-then-create",
        {"Offer.brand": brand()},
        {"Offer": None},
        {"Deal.brand": brand()},
    ),
    change(
        "create-then-refer",
        SIZE,
        {"Product.size": None},
        {"Offer.price": money(6, 2)},
        {"Product.offer": refer("shop.Offer", null=True)},
    ),
    change(
        "detach-then-delete",
        {"Offer.note": char(), "Product.offer": refer("shop.Offer")},
        {"Product.offer": None},
        {"Offer": None},
        {"Product.note": char(default="x")},
    ),
    change(
        "remove-then-fill",
        SIZE | {"Product.slug": char(null=True)},
        {"Product.size": None},
        [migrations.RunPython(fill, migrations.RunPython.noop)],
    ),
    change(
        "rename-index-then-fill",
        {"Product": INDEX, "Product.slug": char(null=True)} | SIZE,
        {"Product.size": None},
        [migrations.RenameIndex("Product", "by_title", "by_name")],
        [migrations.RunPython(fill, migrations.RunPython.noop)],
    ),
    change(
        "tighten-then-fill",
        {"Product.slug": char(null=True)},
        {"Product.slug": char(default="x")},
        [migrations.RunPython(fill, migrations.RunPython.noop)],
        refused="depends on",
    ),
    change(
        "remove-then-run-sql",
        SIZE,
        {"Product.size": None},
        [
            migrations.RunSQL(
                "UPDATE shop_product SET name = 'x'", migrations.RunSQL.noop
            )
        ],
    ),
    change(
        "remove-then-run-list-of-sql",
        SIZE,
        {"Product.size": None},
        [
            migrations.RunSQL(
                ["UPDATE shop_product SET name = 'x'", "SELECT 1"],
                migrations.RunSQL.noop,
            )
        ],
    ),
    change(
        "remove-then-run-ddl",
        SIZE,
        {"Product.size": None},
        [
            migrations.RunSQL(
                "CREATE INDEX extra ON shop_product (name)", "DROP INDEX extra"
            )
        ],
        refused="depends on",
    ),
    change(
        "remove-with-own-operation-then-add",
        SIZE,
        [Note(), migrations.RemoveField("product", "size")],
        {"Product.note": char(default="x")},
    ),
    change(
        "two-apps",
        SIZE | {"press.Article.title": char()},
        {"Product.size": None},
        {"press.Article.product": refer("shop.Product", null=True)},
        {"Product.note": char(default="x")},
    ),
    change(
        "two-apps-rename",
        {"Product.note": char()},
        {
            "Product.name": None,
            "Product.title": char(db_column="name"),
            "Product.note": None,
            "press.Article.product": refer("shop.Product"),
        },
    ),
    change(
        "two-apps-remove",
        {"press.Article.product": refer("shop.Product")},
        {"press.Article.product": None, "press.Article.title": char(default="x")},
        {"press.Review.brand": brand()},
    ),
    change(
        "two-apps-one-new",
        {"Product.note": char()},
        {"Product.note": None},
        {"press.Article.brand": brand(), "Brand.size": IntegerField(default=3)},
    ),
    change(
        "together-then-another",
        SIZE | {"Product.note": char()},
        {"Product": TOGETHER},
        {"Product": {"unique_together": {("name", "note")}}},
        refused="lifts",
    ),
    change(
        "create-and-allow-pairs",
        {},
        [
            migrations.CreateModel(
                "Deal",
                [
                    ("id", BigAutoField(primary_key=True)),
                    ("size", IntegerField()),
                    ("note", char()),
                ],
                {"unique_together": {("size", "note")}},
            ),
            migrations.AlterUniqueTogether("Deal", set()),
        ],
    ),
]
if connection.vendor == "postgresql":
    CHANGES += [
        change(
            "describe-array",
            {"Product.words": ArrayField(char(9), default=list)},
            {"Product.words": ArrayField(char(9), default=list, blank=True)},
        ),
        change(
            "widen-array",
            {"Product.words": ArrayField(char(9, db_collation=C))},
            {"Product.words": ArrayField(char(30, db_collation=C), default=list)},
        ),
        change(
            "remove-array",
            {"Product.words": ArrayField(char(9))},
            {"Product.words": None},
        ),
    ]


# The value of each Meta option when it isn't set.
UNSET: dict[str, Any] = {
    "constraints": [], "indexes": [], "unique_together": set(), "ordering": [],
    "db_table_comment": "", "order_with_respect_to": None,
}  # fmt: skip
# The cases in PAIRS that can't be deployed together, with part of the error message.
REFUSED = {
    "add-null-then-add-implicit-default": "NULL",
    "add-null-default-then-add-implicit-default": "NULL",
    "add-unique-null-then-add-unique-text": "NULL",
    "add-with-together-then-add-with-check": "Split the migration",
    "add-with-together-then-add-with-unique-set": "Split the migration",
    # The second pull request lifts a restriction that the first one added, and there's
    # more to that restriction than a constraint that could simply be skipped.
    "db-default-removed-and-back": "lifts",
    "db-default-removed-then-db-default-changed": "lifts",
    "db-default-removed-then-remove-db-default": "lifts",
    "narrow-integer-and-back": "lifts",
    "narrow-text-and-back": "lifts",
    "null-to-db-default-and-back": "lifts",
    "null-to-required-and-back": "lifts",
    "null-to-required-then-remove-null": "lifts",
    "other-scale-and-back": "lifts",
    "other-scale-then-widen-decimal": "lifts",
    "other-sign-and-back": "lifts",
    "other-sign-then-comments": "lifts",
    "other-sign-then-db-default-added": "lifts",
    "other-sign-then-db-index-added": "lifts",
    "other-sign-then-only-python": "lifts",
    "other-sign-then-widen-integer": "lifts",
    "swap-together-and-back": "lifts",
    "widen-and-tighten-text-and-back": "lifts",
}

# The cases that "migrate --pre-deploy" refuses until a comment ignores a code.
KNOWN_LOSSES = {
    "constraint-gap": {
        "db-constraint-removed-and-back",
        "remove-check-and-back",
        "remove-unique-set-and-back",
        "required-to-null-and-back",
        "required-to-null-then-other-collation",
        "unique-removed-and-back",
        "widen-array-and-back",
        "widen-decimal-and-back",
        "widen-decimal-then-other-scale",
        "widen-integer-and-back",
        "widen-integer-then-comments",
        "widen-integer-then-db-default-added",
        "widen-integer-then-db-index-added",
        "widen-integer-then-only-python",
        "widen-integer-then-other-sign",
        "widen-key-and-back",
        "widen-text-and-back",
        "widen-to-text-and-back",
        "widen-to-text-then-widen-text",
    },
    "longer-array-items": {"widen-array", "widen-array-and-back"},
    "one-column": {"db-default-changed"},
    "shared-default": {"add-default-of-each-type"},
    "undeclared-stage": {
        "add-then-fill-then-tighten-it",
        "remove-then-fill",
        "remove-then-run-list-of-sql",
        "remove-then-run-sql",
        "rename-index-then-fill",
        "run-sql",
    },
}


def follow_ups(first: ReleaseChange) -> Iterator[tuple[str, Step]]:
    """Yield an ID suffix and a step for each pull request that could follow ``first``.

    One of these steps reverses the change. The others come from the cases that start
    from the same models and change the same field or model.
    """
    old, step = BASE | first.old, first.steps[0]
    if (
        len(first.steps) > 1
        or isinstance(step, list)
        or None in step.values()
        or first.refused
    ):
        return
    back = {
        key: {name: old.get(key, {}).get(name, UNSET[name]) for name in value}
        if isinstance(value, dict)
        else old.get(key)
        for key, value in step.items()
    }
    yield "and-back", back
    for other in CHANGES:
        second = other.steps[0]
        if (
            other is not first
            and not (len(other.steps) > 1 or isinstance(second, list) or other.refused)
            and second.keys() & step.keys()
            and describe_models(other.old) == describe_models(first.old)
            and all(
                map(may_follow, map(step.get, second), second.values(), strict=True)
            )
            # Don't remove a field that a constraint needs, or one that was just made
            # nullable, which docs/limits.rst advises against.
            and not (
                None in second.values()
                and ("Product" in step or first.id == "required-to-null")
            )
        ):
            yield f"then-{other.id}", second


def may_follow(one: Any, other: Any) -> bool:
    """Return whether ``one`` can change into ``other``.

    That's always the case unless they're fields that hold different kinds of values.
    """
    both_fields = isinstance(one, Field) and isinstance(other, Field)
    return not both_fields or find_common(one, other) is not None


def describe_models(models: dict[str, Any]) -> str:
    """Return a string for comparing models by their fields' definitions."""
    fields = {
        k: v.deconstruct()[1:] if isinstance(v, Field) else v for k, v in models.items()
    }
    return repr(fields)


PAIRS = [
    change(
        name := f"{each.id}-{end}",
        each.old,
        *each.steps,
        step,
        refused=REFUSED.get(name, ""),
    )
    for each in CHANGES
    for end, step in follow_ups(each)
]


def changed(state: ProjectState, step: dict[str, Any]) -> ProjectState:
    """Return the project state that results from applying ``step`` to ``state``."""
    state = ProjectState({key: model.clone() for key, model in state.models.items()})
    for key, value in step.items():
        app_label, path = (
            ("press", key[6:]) if key.startswith("press.") else ("shop", key)
        )
        name, _, field = path.partition(".")
        model = state.models.get((app_label, name.lower())) or ModelState(
            app_label, name, []
        )
        state.models[app_label, name.lower()] = model
        if field:
            model.fields[field] = value
            if value is None:
                del model.fields[field]
        elif value is None:
            del state.models[app_label, name.lower()]
        else:
            model.options.update(value)
    # Rebuild the state from model classes, as Django does for those in models.py.
    return ProjectState.from_apps(state.apps)


def develop(
    project: Project, state: ProjectState, step: Step, disable_syzygy: bool = True
) -> ProjectState:
    """Write a pull request's migrations and return the resulting project state."""
    if isinstance(step, list):
        number = len(list(project.path("shop", "").parent.glob("0*.py"))) + 1
        project.add("shop", f"{number:04}_by_hand", step)
        state = state.clone()
        for operation in step:
            operation.state_forwards("shop", state)
        return state
    state = changed(state, step)
    options = {"disable_syzygy": disable_syzygy, "interactive": False, "verbosity": 0}
    with patch.object(ProjectState, "from_apps", return_value=state.clone()):
        call_command("makemigrations", "shop", "press", **options)
    importlib.invalidate_caches()
    return state
