"""Both releases use the database at every step of a deployment, and of the way back."""

from __future__ import annotations

import itertools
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

from tests.support.changes import BASE, CHANGES, PAIRS, ReleaseChange, develop
from tests.support.commands import migrate_quietly
from tests.support.project import Project
from tests.support.rollbacks import old_release
from tests.support.schema import snapshot


class ModelUser:
    """The models of a release, and what its code does with them."""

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
        """A new row: "full", with the "least" values, or with "extreme" ones."""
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

    def flaws(self) -> Iterator[tuple[Any, Any]]:
        """Yield each row and field that lacks a parent, or is NULL but required."""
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
    """Whether rows must not share a value of the field."""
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
    """The longest text or the least number: the same value for all rows."""
    match field.get_internal_type():
        case "CharField" | "TextField":
            return "x" * (field.max_length or 500)
        case "IntegerField" | "BigIntegerField" as kind:
            return connection.ops.integer_field_range(kind)[0]
        case _:
            return example(field, 1)


def exchange(one: ModelUser, other: ModelUser, mine: Any, kind: str) -> Any:
    """Have the other release read and update a row; return the row as it sees it."""
    mine.refresh_from_db()
    model = other.tables.get(mine._meta.db_table, type(mine))
    theirs = model._base_manager.get(pk=mine.pk)
    for field in mine._meta.concrete_fields:
        if twin := other.find(field):
            assert getattr(theirs, twin.attname) == getattr(mine, field.attname), field
    if kind != "extreme":  # Which may be more than the other release can write.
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


def live(*releases: ModelUser) -> None:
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
                theirs = exchange(one, other, mine, kind)
                if kind == "extreme":
                    one.refer(mine, other if is_newer else one)
                    theirs.delete()
                    if connection.features.can_defer_constraint_checks:
                        connection.check_constraints()
        for release in releases:
            lacking = {
                f for _, f in release.flaws() if not (f.related_model or is_distinct(f))
            }
            for field in lacking:  # Only where another release may write None.
                assert any((each.find(field) or field).null for each in releases), field


def snapshot_of_django(*targets: tuple[str, str | None]) -> list[str]:
    """Migrate the other database without Syzygy, and return its snapshot."""
    executor = MigrationExecutor(connections["other"])
    executor.migrate(targets or executor.loader.graph.leaf_nodes())
    return snapshot("other")


class PreparedDeployment:
    """The old release is deployed, and the migrations of the new one are written."""

    def __init__(self, change: ReleaseChange, project: Project) -> None:
        state = develop(project, ProjectState(), BASE | change.old)
        self.old = ModelUser(state)
        migrate_quietly()
        live(self.old)
        self.origin, self.release = snapshot(), old_release()
        leaves = dict(MigrationLoader(None).graph.leaf_nodes())
        self.targets = [
            (app_label, leaves.get(app_label)) for app_label in project.packages
        ]
        for step in change.steps:
            state = develop(project, state, step, disable_syzygy=bool(change.refused))
        if change.has_gap:
            project.accept_gaps()
        self.new = ModelUser(state)

    def roll_out(self) -> None:
        migrate_quietly("--pre-deploy")
        live(self.old, self.new)
        migrate_quietly()
        live(self.new)
        assert snapshot() == snapshot_of_django()

    def roll_back(self) -> None:
        target = "--rollback-to", self.release
        migrate_quietly("--pre-deploy", *target)
        live(self.old, self.new)
        migrate_quietly(*target)  # It gets through, whatever the rows are.
        with connection.constraint_checks_disabled(), transaction.atomic():
            for model in self.old.tables.values():
                model._base_manager.all()._raw_delete("default")
        migrate_quietly(*target)
        live(self.old)
        found = snapshot()
        # Django gives a few constraints another name when they come back.
        if found != self.origin:
            assert found == snapshot_of_django(*self.targets)


# There are many pairs, and most are alike.
CASES = CHANGES + PAIRS[::8]
if django.VERSION < (6, 1):
    # Django itself fails to apply this change.
    CASES = [change for change in CASES if change.id != "create-and-allow-pairs"]


@pytest.fixture(autouse=True)
def _few_apps(settings: Any) -> None:
    settings.INSTALLED_APPS = ["syzygy", "tests.shop", "tests.press"]


@pytest.mark.slow
@pytest.mark.parametrize("change", CASES, ids=attrgetter("id"))
def test_both_releases_work_during_a_rollout_and_its_rollback(
    change: ReleaseChange, project: Project, database: None
) -> None:
    deployment = PreparedDeployment(change, project)
    if change.refused:
        with pytest.raises(CommandError, match=change.refused):
            migrate_quietly("--pre-deploy")
        assert snapshot() == deployment.origin
    else:
        deployment.roll_out()
        deployment.roll_back()
