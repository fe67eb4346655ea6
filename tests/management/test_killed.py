"""Kill ``migrate`` with SIGKILL in the middle of each step, and then rerun it."""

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
from tests.support.changes import Step, develop, part
from tests.support.commands import migrate
from tests.support.fields import brand, char, refer
from tests.support.kills import run_killed
from tests.support.project import Project
from tests.support.resuming import ResumeRefusal
from tests.support.rollbacks import old_release
from tests.support.schema import snapshot
from tests.support.sql import execute

pytestmark = [pytest.mark.usefixtures("without_auth"), pytest.mark.slow]


def add_row(apps: Any, editor: Any) -> None:
    brands = apps.get_model("shop", "Brand").objects.using(editor.connection.alias)
    brands.create(name="by code")


PRIMARY_KEY = ("id", BigAutoField(primary_key=True))
POSITIVE_SIZE = CheckConstraint(condition=Q(size__gte=0), name="positive")
POSITIVE_SIZE_WITH_MESSAGE = CheckConstraint(
    condition=Q(size__gte=0), name="positive", violation_error_message="no"
)
CREATE_MODELS = [
    migrations.CreateModel("Brand", [PRIMARY_KEY, ("name", char())]),
    migrations.CreateModel(
        "Product",
        [
            PRIMARY_KEY,
            ("name", char()),
            ("old", char(null=True, db_index=True)),
            ("size", IntegerField(null=True)),
            ("brand", brand(null=True)),
            ("similar", refer("shop.Product", null=True)),
        ],
    ),
    migrations.CreateModel("Note", [PRIMARY_KEY, ("product", refer("shop.Product"))]),
]
SCHEMA_OPERATIONS = [
    migrations.CreateModel(
        "Label",
        [PRIMARY_KEY, ("name", char(unique=True)), ("brand", brand())],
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
    migrations.AddConstraint("Product", POSITIVE_SIZE),
    migrations.AlterConstraint("Product", "positive", POSITIVE_SIZE_WITH_MESSAGE),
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
# On MySQL, only the user can tell how far these got before a kill.
# See tests/migrate/steps/resume/test_kills.py.
PYTHON_AND_SQL_OPERATIONS = [
    migrations.RunPython(add_row, migrations.RunPython.noop),
    migrations.RunSQL(
        "INSERT INTO shop_brand (name) VALUES ('by SQL')", migrations.RunSQL.noop
    ),
    migrations.RunSQL(
        ["CREATE VIEW names AS SELECT 1", "DROP VIEW names"], migrations.RunSQL.noop
    ),
]
# These need their own migration. Combined with the operations above, plain Django would
# create a foreign key twice and choose different names.
RENAMING_OPERATIONS = [
    migrations.AlterField("Brand", "id", AutoField(primary_key=True)),
    migrations.RenameField("Product", "name", "title"),
    migrations.RenameField("Product", "brand", "maker"),
    migrations.RenameModel("Product", "Item"),
    migrations.AlterModelTable("Item", "items"),
    migrations.AlterModelTableComment("Item", "It's new."),
    migrations.AlterModelOptions("Item", {"ordering": ["title"]}),
    migrations.AlterModelManagers("Item", []),
]
OBSOLETE_OPERATIONS = {"AlterIndexTogether"}  # Deprecated before Django 5.1.


@pytest.mark.long_kill
def test_every_django_operation_survives_being_killed(
    project: Project, database: None
) -> None:
    """Apply and unapply every kind of operation, killing ``migrate`` before each write.

    The result must match the "other" database, which Django migrates undisturbed.
    """
    tested = [*SCHEMA_OPERATIONS, *PYTHON_AND_SQL_OPERATIONS, *RENAMING_OPERATIONS]
    tested_names = {type(operation).__name__ for operation in tested}
    assert tested_names >= {*operations.__all__} - OBSOLETE_OPERATIONS

    project.add("shop", "0001_initial", CREATE_MODELS)
    for alias in connections:
        migrate("--database", alias)
        execute("INSERT INTO shop_brand (name) VALUES ('first')", alias)
        execute("INSERT INTO shop_product (name) VALUES ('first')", alias)
    changes = list(SCHEMA_OPERATIONS)
    if django.VERSION < (6, 1):
        # Django can't list the SQL for renaming a model that has a many-to-many field.
        changes = [each for each in changes if getattr(each, "name", "") != "labels"]
    if VENDOR != "mysql":
        changes += PYTHON_AND_SQL_OPERATIONS
    project.add("shop", "0002_changes", changes)
    project.add("shop", "0003_renames", RENAMING_OPERATIONS)

    for target in ("0003_renames", "0001_initial"):
        run_killed(project, "shop", target)
        MigrationExecutor(connections["other"]).migrate([("shop", target)])
        assert snapshot() == snapshot("other")


@pytest.mark.parametrize(
    "field_class",
    [IntegerField, BigIntegerField],
    ids=["one-statement", "two-statements"],
)
def test_failed_statement_is_retried_although_the_table_has_changed(
    project: Project, database: None, field_class: Any
) -> None:
    """Duplicates make the migration fail. Someone deletes them and adds a column.

    That change must not be mistaken for the unique constraint having been created.

    ``develop()`` writes the migrations: first ``Product`` with an integer "number", and
    then the change that makes it unique. In the end, a duplicate is rejected.
    """
    state = develop(
        project, ProjectState(), {"Product.number": IntegerField(), "Product": {}}
    )
    migrate()
    rows = state.apps.get_model("shop", "Product")._base_manager
    rows.bulk_create([rows.model(number=1), rows.model(number=1)])
    develop(
        project,
        state,
        [migrations.AlterField("product", "number", field_class(unique=True))],
    )
    with pytest.raises(CommandError):
        migrate()
    rows.all().delete()
    execute("ALTER TABLE shop_product ADD COLUMN more integer")

    if VENDOR == "mysql" and field_class is BigIntegerField:
        # MySQL committed the first statement, so the user has to say where to resume.
        with pytest.raises(CommandError) as caught:
            migrate()
        refusal = ResumeRefusal(str(caught.value))
        migrate(*refusal.resume_at(refusal.next_place))
    migrate()

    rows.create(number=1)
    with pytest.raises(IntegrityError):
        rows.create(number=1)


def test_killed_migrate_resumes_at_every_statement(
    project: Project, database: None
) -> None:
    """Deploy and roll back in two stages each, killing ``migrate`` before each write.

    After each stage, the database must match "other", which is migrated undisturbed.
    """
    old_models = {
        "Product.name": char(),
        "Brand.name": char(),
        "Product.note": char(null=True),
        "Product.old": char(),
        "Product.brand": brand(),
    }
    state = develop(project, ProjectState(), old_models)
    for alias in connections:
        migrate("--database", alias)
    previous_release = old_release()
    # Run makemigrations after each change to the models. None removes a field.
    changes: list[Step] = [
        {"Product.old": None},
        {"Product.size": IntegerField(default=3)},
        {"Product.brand": None},
        {"Product.note": char(default="x")},
        {"Offer.name": char()},
    ]
    for change in changes:
        state = develop(project, state, change)

    for arguments in (
        ["shop", "--pre-deploy"],
        ["shop"],
        ["--rollback-to", previous_release, "--pre-deploy"],
        ["--rollback-to", previous_release],
    ):
        run_killed(project, *arguments)
        migrate(*arguments, "--database", "other")
        assert snapshot() == snapshot("other")
