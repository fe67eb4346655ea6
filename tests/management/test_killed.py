"""``kill -9`` in the middle of each step, and then the same command again."""

from __future__ import annotations

from typing import Any

import django
import pytest
from django.core.management import CommandError
from django.db import IntegrityError, connections, migrations
from django.db.migrations import operations
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.state import ProjectState
from django.db.models import (
    AutoField,
    BigAutoField,
    BigIntegerField,
    CheckConstraint,
    Index,
    IntegerField,
    ManyToManyField,
    Q,
    UniqueConstraint,
)

from tests.settings import VENDOR
from tests.support.changes import BASE, Step, develop, part
from tests.support.commands import migrate_quietly
from tests.support.fields import brand, char, refer
from tests.support.kills import run_killed
from tests.support.project import Project
from tests.support.resuming import ResumeRefusal
from tests.support.rollbacks import old_release
from tests.support.schema import snapshot

pytestmark = [pytest.mark.usefixtures("without_auth"), pytest.mark.slow]

OLD = BASE | {
    "Product.note": char(null=True),
    "Product.old": char(),
    "Product.brand": brand(),
}
STEPS: list[Step] = [
    {"Product.old": None},
    {"Product.size": IntegerField(default=3)},
    {"Product.brand": None},
    {"Product.note": char(default="x")},
    {"Offer.name": char()},
]


def add_row(apps: Any, editor: Any) -> None:
    brands = apps.get_model("shop", "Brand").objects.using(editor.connection.alias)
    brands.create(name="by code")


KEY = ("id", BigAutoField(primary_key=True))
CHECK = CheckConstraint(condition=Q(size__gte=0), name="positive")
NOT_NEGATIVE = CheckConstraint(
    condition=Q(size__gte=0), name="positive", violation_error_message="no"
)
BEFORE = [
    migrations.CreateModel("Brand", [KEY, ("name", char())]),
    migrations.CreateModel(
        "Product",
        [
            KEY,
            ("name", char()),
            ("old", char(null=True, db_index=True)),
            ("size", IntegerField(null=True)),
            ("brand", brand(null=True)),
            ("similar", refer("shop.Product", null=True)),
        ],
    ),
    migrations.CreateModel("Note", [KEY, ("product", refer("shop.Product"))]),
]
# Each kind of operation.
KINDS = [
    migrations.CreateModel(
        "Label",
        [KEY, ("name", char(unique=True)), ("brand", brand())],
        {
            "unique_together": {("brand", "name")},
            "indexes": [Index(fields=["name"], name="n")],
        },
    ),
    migrations.AddField("Product", "label", refer("shop.Label", null=True)),
    migrations.AddField("Product", "labels", ManyToManyField("shop.Label")),
    migrations.AddField("Product", "half", part()),
    migrations.AlterField("Product", "brand", brand(default=1)),
    migrations.AlterField("Product", "size", IntegerField(default=3)),
    migrations.AlterUniqueTogether("Product", {("brand", "name")}),
    migrations.AlterUniqueTogether("Product", set()),
    migrations.AddIndex("Product", Index(fields=["brand", "name"], name="one")),
    migrations.RenameIndex("Product", "two", "one"),
    migrations.RemoveIndex("Product", "two"),
    migrations.AddConstraint("Product", CHECK),
    migrations.AlterConstraint("Product", "positive", NOT_NEGATIVE),
    migrations.RemoveConstraint("Product", "positive"),
    migrations.AddConstraint(
        "Product", UniqueConstraint(fields=["label", "size"], name="only_one")
    ),
    migrations.AlterOrderWithRespectTo("Note", "product"),
    migrations.SeparateDatabaseAndState(
        [migrations.RemoveField("Product", "old")],
        [migrations.RemoveField("Product", "old")],
    ),
    migrations.RemoveField("Product", "similar"),
    migrations.DeleteModel("Note"),
]
# On MySQL, only the user knows how far these have come.
# See tests/migrate/steps/resume/test_kills.py.
CODE = [
    migrations.RunPython(add_row, migrations.RunPython.noop),
    migrations.RunSQL(
        "INSERT INTO shop_brand (name) VALUES ('by SQL')", migrations.RunSQL.noop
    ),
    migrations.RunSQL(
        ["CREATE VIEW names AS SELECT 1", "DROP VIEW names"], migrations.RunSQL.noop
    ),
]
# In one migration with those above, plain Django would make a foreign key twice, and
# other names.
RENAMES = [
    migrations.AlterField("Brand", "id", AutoField(primary_key=True)),
    migrations.RenameField("Product", "name", "title"),
    migrations.RenameField("Product", "brand", "maker"),
    migrations.RenameModel("Product", "Item"),
    migrations.AlterModelTable("Item", "items"),
    migrations.AlterModelTableComment("Item", "It's new."),
    migrations.AlterModelOptions("Item", {"ordering": ["title"]}),
    migrations.AlterModelManagers("Item", []),
]
OLD_KINDS = {"AlterIndexTogether"}  # Only files from before Django 5.1 have them.


def test_each_kind_of_operation_is_completed(project: Project, database: None) -> None:
    kinds = {type(each).__name__ for each in [*KINDS, *CODE, *RENAMES]}
    assert kinds >= {*operations.__all__} - OLD_KINDS
    project.add("shop", "0001_initial", BEFORE)
    for alias in connections:
        migrate_quietly("--database", alias)
        with connections[alias].cursor() as cursor:
            cursor.execute("INSERT INTO shop_brand (name) VALUES ('first')")
            cursor.execute("INSERT INTO shop_product (name) VALUES ('first')")
    # Before 6.1, Django can't tell its statements for a renamed model with a join
    # table.
    known = (
        KINDS
        if django.VERSION >= (6, 1)
        else [e for e in KINDS if getattr(e, "name", "") != "labels"]
    )
    code = [] if VENDOR == "mysql" else CODE
    project.add("shop", "0002_kinds", [*known, *code])
    project.add("shop", "0003_renames", RENAMES)
    for target in ("0003_renames", "0001_initial"):
        run_killed(project, "shop", target)
        executor = MigrationExecutor(connections["other"])
        executor.migrate([("shop", target)])
        assert snapshot() == snapshot("other")


# One statement, and two.
@pytest.mark.parametrize("kind", [IntegerField, BigIntegerField])
def test_failed_statement_is_retried_although_the_table_has_changed(
    project: Project, database: None, kind: Any
) -> None:
    """A refused statement doesn't count as done, even if the table changes later."""
    state = develop(
        project, ProjectState(), {"Product.number": IntegerField(), "Product": {}}
    )
    migrate_quietly()
    rows = state.apps.get_model("shop", "Product")._base_manager
    rows.bulk_create([rows.model(number=1), rows.model(number=1)])
    develop(
        project, state, [migrations.AlterField("product", "number", kind(unique=True))]
    )
    with pytest.raises(CommandError):
        migrate_quietly()
    rows.all().delete()
    with connections["default"].cursor() as cursor:
        cursor.execute("ALTER TABLE shop_product ADD COLUMN more integer")
    if VENDOR == "mysql" and kind is BigIntegerField:
        with pytest.raises(CommandError) as caught:
            migrate_quietly()
        refusal = ResumeRefusal(str(caught.value))
        migrate_quietly(*refusal.resume_at(refusal.next_place))
    migrate_quietly()
    rows.create(number=1)
    with pytest.raises(IntegrityError):
        rows.create(number=1)


def test_killed_migrate_resumes_at_every_statement(
    project: Project, database: None
) -> None:
    state = develop(project, ProjectState(), OLD)
    for alias in connections:
        migrate_quietly("--database", alias)
    old = old_release()
    for step in STEPS:
        state = develop(project, state, step)
    for goal in (["shop"], ["--rollback-to", old]):
        for stage in (["--pre-deploy"], []):
            run_killed(project, *goal, *stage)
            migrate_quietly(*goal, *stage, "--database", "other")
            assert snapshot() == snapshot("other")
