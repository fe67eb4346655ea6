"""Both releases can use the database at every step of a deployment and rollback."""

import itertools
import uuid
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from operator import attrgetter
from typing import Any

import django
import pytest
from django.core.exceptions import ValidationError
from django.core.management import CommandError
from django.db import connection, connections, transaction
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ProjectState

from syzygy.diagnostics import DiagnosedError
from tests.support.changes import BASE, CHANGES, PAIRS, ReleaseChange, develop
from tests.support.commands import migrate, read_status
from tests.support.project import Project
from tests.support.rollbacks import old_release
from tests.support.schema import snapshot


class ModelUser:
    """Stand in for a release's code by reading and writing through its models."""

    numbers = itertools.count(1)

    def __init__(self, state: ProjectState) -> None:
        models: Any = state.apps.get_models(include_auto_created=True)
        self.tables = {
            each._meta.db_table: each for each in models if not each._meta.proxy
        }
        self.models = [
            each for each in self.tables.values() if not each._meta.auto_created
        ]

    def find(self, field: Any) -> Any:
        """Return this release's field for the column of another field, or None."""
        model = self.tables.get(field.model._meta.db_table)
        fields = model._meta.local_concrete_fields if model else ()
        return next((each for each in fields if each.column == field.column), None)

    def create(self, model: Any, kind: str = "full", **values: Any) -> Any:
        """Create a row with all ("full"), required ("least") or "extreme" values."""
        number = next(self.numbers)
        for field in model._meta.concrete_fields:
            if (
                field.primary_key
                or field.generated
                or field.name in {"_order", *values}
            ):
                continue
            is_optional = (
                field.null
                or field.blank
                or field.has_default()
                or field.has_db_default()
            )
            if kind == "least" and is_optional:
                continue
            if field.remote_field:
                values[field.name] = self.create(field.related_model, "least")
            else:
                is_extreme = kind == "extreme" and not is_distinct(field)
                values[field.name] = (
                    extreme(field) if is_extreme else example(field, number)
                )
        row = model(**values)
        try:
            row.validate_constraints()
        except ValidationError:  # A release respects what it declares.
            return self.create(model)
        row.save(force_insert=True)
        return row

    def refer(self, row: Any, other: ModelUser) -> None:
        """Create rows that refer to this row, by the other release's relations."""
        for model in self.tables.values():
            for field in model._meta.local_concrete_fields:
                if field.related_model is type(row) and other.find(field):
                    self.create(model, **{field.name: row})

    def find_invalid_values(self) -> Iterator[tuple[Any, Any]]:
        """Yield the row and field for each dangling key or disallowed NULL."""
        rows = {
            model: list(model._base_manager.all()) for model in self.tables.values()
        }
        keys = {model: {row.pk for row in found} for model, found in rows.items()}
        for model, found in rows.items():
            for row, field in itertools.product(found, model._meta.concrete_fields):
                value = getattr(row, field.attname)
                if value is None:
                    if not field.null and not field.generated:
                        yield row, field
                elif (
                    field.remote_field
                    and value not in keys[field.related_model._meta.concrete_model]
                ):
                    yield row, field


def is_distinct(field: Any) -> bool:
    """Return whether the field is unique, alone or together with others."""
    options = field.model._meta
    sets = [
        *options.unique_together,
        *(getattr(c, "fields", ()) for c in options.constraints),
    ]
    return field.unique or any(field.name in names for names in sets)


def example(field: Any, number: int) -> Any:
    """Return a valid value for the field, if possible a new one for each number."""
    match field.get_internal_type():
        case "DateField" | "DateTimeField":
            return field.to_python(datetime(2000, 1, 1, tzinfo=UTC) + timedelta(number))
        case "BinaryField":
            return b"%d" % number
        case "BooleanField" | "DecimalField" | "DurationField":
            return field.to_python(str(number % 2))
        case "ArrayField":
            return [example(field.base_field, number)]
        case _:
            return field.to_python(number)


def extreme(field: Any) -> Any:
    """Return the longest text or the lowest number that the field allows."""
    match field.get_internal_type():
        case "CharField" | "TextField":
            return "x" * (field.max_length or 500)
        case "IntegerField" | "BigIntegerField" as kind:
            return connection.ops.integer_field_range(kind)[0]
        case _:
            return example(field, 1)


def share_row(one: ModelUser, other: ModelUser, mine: Any, kind: str) -> Any:
    """Have the other release read and update a row; return the row as it sees it."""
    mine.refresh_from_db()
    model = other.tables.get(mine._meta.db_table, type(mine))
    theirs = model._base_manager.get(pk=mine.pk)
    for field in mine._meta.concrete_fields:
        if twin := other.find(field):
            assert getattr(theirs, twin.attname) == getattr(mine, field.attname), field
    if kind != "extreme":  # The other release may be unable to write such values.
        theirs.save()
    for field in mine._meta.local_many_to_many:
        friend = one.create(field.related_model)
        getattr(mine, field.name).add(friend)
        if field.name in {each.name for each in model._meta.local_many_to_many}:
            assert [each.pk for each in getattr(theirs, field.name).all()] == [
                friend.pk
            ]
        getattr(mine, field.name).clear()
    return theirs


def read_and_write_with(*releases: ModelUser) -> None:
    """Let each release create, read, update and delete its own and others' rows.

    The newest one comes last. An older one can't delete rows to which new tables refer.
    """
    pairs: list[Any] = list(itertools.permutations(releases, 2)) or [releases * 2]
    with transaction.atomic():
        for one, other in pairs:
            is_newer = releases.index(one) > releases.index(other)
            for model, kind in itertools.product(
                one.models, ("least", "full", "extreme")
            ):
                mine = one.create(model, kind)
                theirs = share_row(one, other, mine, kind)
                if kind == "extreme":
                    one.refer(mine, other if is_newer else one)
                    theirs.delete()
                    if connection.features.can_defer_constraint_checks:
                        connection.check_constraints()
        for release in releases:
            lacking = {
                f
                for _, f in release.find_invalid_values()
                # A removed field is NULL if rows can't share its default.
                if not (f.related_model or is_distinct(f) or f.default is uuid.uuid4)
            }
            for field in lacking:  # Only where another release may write None.
                assert any((each.find(field) or field).null for each in releases), field


def snapshot_of_django(*targets: tuple[str, str | None]) -> list[str]:
    """Migrate the other database without Syzygy, and return its snapshot."""
    executor = MigrationExecutor(connections["other"])
    executor.migrate(targets or executor.loader.graph.leaf_nodes())
    return snapshot("other")


class PreparedDeployment:
    """Deploy the old release with some rows, and write the new one's migrations."""

    def __init__(self, change: ReleaseChange, project: Project) -> None:
        state = develop(project, ProjectState(), BASE | change.old)
        self.old = ModelUser(state)
        migrate()
        read_and_write_with(self.old)
        self.old_schema, self.old_release = snapshot(), old_release()
        leaves = dict(MigrationLoader(None).graph.leaf_nodes())
        self.old_targets = [
            (app_label, leaves.get(app_label)) for app_label in project.packages
        ]
        for step in change.steps:
            state = develop(project, state, step, disable_syzygy=bool(change.refused))
        change.accept_known_loss(project)
        self.new = ModelUser(state)


# There are many pairs, and most are alike.
CASES = CHANGES + PAIRS[::8]
if django.VERSION < (6, 1):
    # Django itself fails to apply this change.
    CASES = [change for change in CASES if change.id != "create-and-allow-pairs"]


@pytest.fixture(autouse=True)
def _few_apps(settings: Any) -> None:
    settings.INSTALLED_APPS = ["syzygy", "tests.shop", "tests.press"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "change", [case for case in CASES if not case.refused], ids=attrgetter("id")
)
def test_both_releases_work_during_a_rollout_and_its_rollback(
    change: ReleaseChange, project: Project, database: None
) -> None:
    """Each case is a model change from support/changes.py, such as adding a field.

    ``PreparedDeployment`` deploys the old models and writes the new ones' migrations.
    ``read_and_write_with()`` has those releases create, read, update and delete each
    other's rows, and fails if they can't. ``snapshot()`` describes the schema.
    """
    deployment = PreparedDeployment(change, project)
    rollback = "--rollback-to", deployment.old_release

    migrate("--pre-deploy")
    read_and_write_with(deployment.old, deployment.new)
    migrate()
    read_and_write_with(deployment.new)
    assert snapshot() == snapshot_of_django()

    migrate("--pre-deploy", *rollback)
    read_and_write_with(deployment.old, deployment.new)
    try:
        migrate(*rollback)
    except DiagnosedError as error:  # Rows violate a restored constraint.
        names = [diagnostic.name for diagnostic in error.diagnostics]
    else:
        names = []
    assert names == ["schema-not-restored"] * bool(read_status()["temporary"])

    # Without those rows, running it again restores the remaining constraints.
    with connection.constraint_checks_disabled(), transaction.atomic():
        for model in deployment.old.tables.values():
            model._base_manager.all()._raw_delete("default")
    migrate(*rollback)
    read_and_write_with(deployment.old)
    restored = snapshot()
    # Django gives a few constraints a different name when it restores them.
    if restored != deployment.old_schema:
        assert restored == snapshot_of_django(*deployment.old_targets)


@pytest.mark.slow
@pytest.mark.parametrize(
    "change", [case for case in CASES if case.refused], ids=attrgetter("id")
)
def test_unsafe_change_is_refused_before_the_schema_changes(
    change: ReleaseChange, project: Project, database: None
) -> None:
    """Each case is a model change from support/changes.py, such as renaming a column.

    ``change.refused`` is part of the expected error message.
    """
    deployment = PreparedDeployment(change, project)

    with pytest.raises(CommandError, match=change.refused):
        migrate("--pre-deploy")

    assert snapshot() == deployment.old_schema
