"""Check the table of operations at the top of ``stages.rst`` against the rules."""

import re

import pytest
from django.db import migrations
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ModelState, ProjectState
from django.db.models import (
    CASCADE,
    BigAutoField,
    BigIntegerField,
    CheckConstraint,
    DateField,
    Field,
    ForeignKey,
    Index,
    IntegerField,
    Manager,
    Q,
    SmallIntegerField,
    UniqueConstraint,
)
from docutils import nodes

from syzygy.stages.rules import judge
from tests.support import ROOT
from tests.support.fields import char
from tests.support.pages import render

UNIQUE = UniqueConstraint(fields=["name", "brand"], name="one")
REWORDED = UniqueConstraint(
    fields=["name", "brand"], name="one", violation_error_message="Already taken."
)

# Each key is a row's first cell, as it's rendered. Give an example of every case that
# the row mentions.
EXAMPLES: dict[str, list[Operation]] = {
    "CreateModel, AddField, AddIndex": [
        migrations.CreateModel("Review", []),
        migrations.AddField("Product", "new", char()),
        migrations.AddIndex("Product", Index(fields=["size"], name="by_size")),
    ],
    "RemoveConstraint, or AlterUniqueTogether that removes a constraint": [
        migrations.RemoveConstraint("Product", "one"),
        migrations.AlterUniqueTogether("Product", set()),
    ],
    "AlterField that allows NULL, removes unique, widens the column, or adds a "
    "db_default": [
        migrations.AlterField("Product", "name", char(null=True)),
        migrations.AlterField("Product", "sku", char()),
        migrations.AlterField("Product", "name", char(30)),
        migrations.AlterField("Product", "size", BigIntegerField()),
        migrations.AlterField("Product", "name", char(db_default="x")),
    ],
    "RunPython, most RunSQL": [
        migrations.RunPython(print),
        migrations.RunSQL("UPDATE shop_product SET size = 0"),
    ],
    "DeleteModel, RemoveField": [
        migrations.DeleteModel("Product"),
        migrations.RemoveField("Product", "note"),
    ],
    "AddConstraint, or AlterUniqueTogether that adds a constraint": [
        migrations.AddConstraint(
            "Product", CheckConstraint(condition=Q(size__gt=0), name="c")
        ),
        migrations.AddConstraint(
            "Product", UniqueConstraint(fields=["size"], name="u")
        ),
        migrations.AlterUniqueTogether(
            "Product", {("name", "size"), ("name", "color")}
        ),
    ],
    "AlterField that disallows NULL, adds unique, narrows the column, or removes a "
    "db_default": [
        migrations.AlterField("Product", "note", char()),
        migrations.AlterField("Product", "name", char(unique=True)),
        migrations.AlterField("Product", "name", char(10)),
        migrations.AlterField("Product", "size", SmallIntegerField()),
        migrations.AlterField("Product", "color", char()),
    ],
    "RenameIndex, AlterModelTableComment": [
        migrations.RenameIndex("Product", "new", "by_name"),
        migrations.AlterModelTableComment("Product", "For sale."),
    ],
    "RemoveIndex, AlterIndexTogether": [
        migrations.RemoveIndex("Product", "by_name"),
        migrations.AlterIndexTogether("Product", set()),
    ],
    "AlterModelOptions, AlterModelManagers, AlterConstraint": [
        migrations.AlterModelOptions("Product", {"ordering": ["name"]}),
        migrations.AlterModelManagers("Product", [("items", Manager())]),
        migrations.AlterConstraint("Product", "one", REWORDED),
    ],
    "RenameField, RenameModel, or AlterModelTable that renames a column or table": [
        migrations.RenameField("Product", "name", "title"),
        migrations.RenameModel("Product", "Item"),
        migrations.AlterModelTable("Product", "items"),
    ],
    "AlterField that switches to an incompatible type, or to another column, primary "
    "key, or foreign key target": [
        migrations.AlterField("Product", "size", DateField()),
        migrations.AlterField("Product", "name", char(db_column="title")),
        migrations.AlterField("Product", "sku", char(primary_key=True)),
        migrations.AlterField("Product", "brand", ForeignKey("shop.Photo", CASCADE)),
    ],
    "AlterOrderWithRespectTo that turns ordering on or off": [
        migrations.AlterOrderWithRespectTo("Product", "brand"),
        migrations.AlterOrderWithRespectTo("Photo", None),
    ],
}


def make_state() -> ProjectState:
    """Return the deployed models that the examples change."""
    key: dict[str, Field] = {"id": BigAutoField(primary_key=True)}
    product = {
        **key,
        "name": char(),
        "note": char(null=True),
        "sku": char(unique=True),
        "color": char(db_default="red"),
        "size": IntegerField(),
        "brand": ForeignKey("shop.Brand", CASCADE),
    }
    options = {
        "constraints": [UNIQUE],
        "indexes": [Index(fields=["name"], name="by_name")],
        "unique_together": {("name", "size")},
    }
    photo = {**key, "brand": ForeignKey("shop.Brand", CASCADE)}
    state = ProjectState()
    for model in (
        ModelState("shop", "Brand", key),
        ModelState("shop", "Product", product, options),
        ModelState("shop", "Photo", photo, {"order_with_respect_to": "brand"}),
    ):
        state.add_model(model)
    return state


def read_table_rows() -> list[list[str]]:
    """Return the text of the cells in the page's first table, without its header."""
    body = next(render(ROOT / "docs" / "stages.rst").findall(nodes.tbody))
    return [[" ".join(cell.astext().split()) for cell in row] for row in body]


def describe_stage(operation: Operation) -> str:
    """Return the verdict on an operation, in the words that the table uses."""
    verdict = judge(operation, "shop", make_state())
    if not verdict.safe:
        return "Unsafe"
    if verdict.stage is None:
        return "Either"
    if verdict.required:
        return str(verdict.stage).capitalize()
    return f"Either ({verdict.stage} by default)"


def test_each_row_of_the_table_has_examples() -> None:
    """``EXAMPLES`` maps the first cell of each row to the operations it describes."""
    assert sorted(operations for operations, _ in read_table_rows()) == sorted(EXAMPLES)


@pytest.mark.parametrize(("operations", "stage"), read_table_rows())
def test_table_gives_the_same_stage_as_the_rules(operations: str, stage: str) -> None:
    """The rules agree with a row such as "DeleteModel, RemoveField | Post-deploy".

    ``EXAMPLES`` has real operations for each row, covering every class that it names.
    """
    examples = EXAMPLES.get(operations)
    assert examples, "Add examples for this row to EXAMPLES."
    class_names = set(re.findall(r"\b(?:[A-Z][a-z]+)+[A-Z]\w+", operations))
    assert {type(example).__name__ for example in examples} == class_names

    for example in examples:
        assert describe_stage(example) == stage, example
