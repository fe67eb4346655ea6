"""Translates between the transitional schema as a ``ProjectState``, and the rows of the journal.

:func:`find_differences` tells how the state of the database differs from the declared
models. :func:`build_parts` does the reverse, from what the journal has recorded.
Neither reads a database. Differences are named by table and column, so they outlive the
renaming of a field.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from django.db import connection, models
from django.db.backends.utils import truncate_name
from django.db.migrations import Migration, RenameField, RenameModel
from django.db.migrations.state import ModelState, ProjectState
from django.db.models import Field

from syzygy.journal import ChangeKey, Kind, TemporaryChange
from syzygy.stages.fields import ModelKey, can_hold, change, get_column, has_constraint
from syzygy.stages.ordering import flatten
from syzygy.stages.restrictions import get_unique_sets
from syzygy.transitional.defaults import Purpose, get_purpose, is_null_default
from syzygy.transitional.parts import PartKey, Parts, with_type

_SIZES = ("max_length", "max_digits", "decimal_places")


@dataclass(frozen=True)
class Difference:
    """One way in which the table of a model differs. ``definition`` holds its parameters."""

    model: ModelKey
    definition: dict[str, Any]


Differences = dict[ChangeKey, Difference]


def get_table_name(model: ModelState) -> str:
    """Return the name of a model's table, as its ``_meta.db_table`` has it."""
    default = f"{model.app_label}_{model.name_lower}"
    return model.options.get("db_table") or truncate_name(
        default, connection.ops.max_name_length()
    )


def find_differences(declared: ProjectState, actual: ProjectState) -> Differences:
    """Return the temporary changes that make ``actual`` out of ``declared``."""
    differences = {}
    for key, model in declared.models.items():
        if key in actual.models:
            for kind, column, definition in _compare_models(model, actual.models[key]):
                change_key = ChangeKey(kind, get_table_name(model), column)
                differences[change_key] = Difference(key, definition)
    return differences


def _compare_models(
    declared: ModelState, actual: ModelState
) -> Iterator[tuple[Kind, str, dict[str, Any]]]:
    for name, field in actual.fields.items():
        if name in declared.fields:
            if field is not declared.fields[name]:
                for kind, definition in _compare_fields(declared.fields[name], field):
                    yield kind, get_column(name, field), definition
        elif get_purpose(field) is Purpose.COPY:
            original = _find_original(name, field, actual)
            yield (
                Kind.SHADOW_COLUMN,
                get_column(name, field),
                {"field": name, "original": original},
            )
    enforced = {constraint.name for constraint in actual.options["constraints"]}
    for constraint in declared.options["constraints"]:
        if constraint.name not in enforced:
            yield Kind.DROPPED_CONSTRAINT, constraint.name, {}
    unique_sets = get_unique_sets(declared.options.get("unique_together"))
    for names in unique_sets - get_unique_sets(actual.options.get("unique_together")):
        yield Kind.DROPPED_UNIQUE_TOGETHER, _join_columns(declared, names), {}


def _compare_fields(
    declared: Field, actual: Field
) -> Iterator[tuple[Kind, dict[str, Any]]]:
    if actual.has_db_default() and not declared.has_db_default():
        purpose = get_purpose(actual) or Purpose.EARLY
        yield (
            Kind.TEMPORARY_DEFAULT,
            {"purpose": purpose.value, "is_null": is_null_default(actual)},
        )
    if actual.null and not declared.null:
        yield Kind.DROPPED_NOT_NULL, {}
    if declared.unique and not actual.unique:
        yield Kind.DROPPED_UNIQUE, {}
    if has_constraint(declared) and not has_constraint(actual):
        yield Kind.DROPPED_FOREIGN_KEY, {}
    if not declared.is_relation and not can_hold(declared, actual):
        yield Kind.WIDENED_COLUMN, _describe_type(actual)


def _find_original(copy_name: str, copy: Any, model: ModelState) -> str:
    """Return the column that a copy stands in for. The copy has the field's two names."""
    [name] = set(copy.both_names) - {copy_name}
    if name in model.fields:
        return get_column(name, model.fields[name])
    # The field has since been renamed.
    return get_column(name, change(copy, db_column=None))


def _join_columns(model: ModelState, names: Iterable[str]) -> str:
    # Django's state keeps the name of a removed field in unique_together.
    columns = []
    for name in dict.fromkeys(names):
        field = model.fields.get(name)
        columns.append(get_column(name, field) if field else name)
    return ", ".join(columns)


def _describe_type(field: Field) -> dict[str, Any]:
    definition: dict[str, Any] = {"type": field.get_internal_type()}
    definition |= {
        name: getattr(field, name) for name in _SIZES if hasattr(field, name)
    }
    if hasattr(field, "base_field"):
        definition["base_field"] = _describe_type(field.base_field)
    return definition


def build_type(declared: Any, definition: Mapping[str, Any]) -> Field:
    """Return a field with the type that the journal has recorded for a widened column."""
    sizes = {name: definition[name] for name in _SIZES if name in definition}
    if "base_field" in definition:
        return change(
            declared,
            base_field=build_type(declared.base_field, definition["base_field"]),
        )
    if definition["type"] == declared.get_internal_type():
        return change(declared, **sizes)
    return with_type(declared, getattr(models, definition["type"])(**sizes))


def locate(declared: ProjectState, key: ChangeKey) -> PartKey | None:
    """Return the field or constraint of a change, or ``None`` if no model declares it."""
    for model_key, model in declared.models.items():
        is_managed = model.options.get("managed", True) and not model.options.get(
            "proxy"
        )
        if not is_managed or get_table_name(model) != key.table:
            continue
        if (part := _locate_in_model(model, key)) is not None:
            return *model_key, part
    return None


def find_earlier_place(
    key: ChangeKey, migration: Migration, before: ProjectState, after: ProjectState
) -> ChangeKey:
    """Return the key of a change with the names of its table and column before a migration."""
    part = locate(after, key)
    if part is not None:
        app_label, model_name, name = part
    else:  # A shadow column has no field in the models.
        owners = [
            model_key
            for model_key, model_state in after.models.items()
            if get_table_name(model_state) == key.table
        ]
        app_label, model_name = owners[0]
        name = ""
    for operation in reversed(list(flatten(migration.operations))):
        if app_label != migration.app_label:
            break
        if (
            isinstance(operation, RenameModel)
            and operation.new_name_lower == model_name
        ):
            model_name = operation.old_name_lower
        elif (
            isinstance(operation, RenameField)
            and operation.model_name_lower == model_name
        ):
            name = operation.old_name if operation.new_name == name else name
    model = before.models.get((app_label, model_name))
    if model is None:
        return key
    is_renamed = part is not None and name != part[2] and name in model.fields
    column = get_column(name, model.fields[name]) if is_renamed else key.column
    return ChangeKey(key.kind, get_table_name(model), column)


def _locate_in_model(model: ModelState, key: ChangeKey) -> Any:
    parts: dict[str, Any]
    if key.kind is Kind.DROPPED_CONSTRAINT:
        parts = {
            constraint.name: (constraint.name,)
            for constraint in model.options["constraints"]
        }
    elif key.kind is Kind.DROPPED_UNIQUE_TOGETHER:
        unique_sets = get_unique_sets(model.options.get("unique_together"))
        parts = {_join_columns(model, names): names for names in unique_sets}
    else:
        parts = {get_column(name, field): name for name, field in model.fields.items()}
    return parts.get(key.column)


def build_parts(
    declared: ProjectState,
    changes: Iterable[tuple[PartKey, TemporaryChange]],
    get_default: Callable[[TemporaryChange, Field], object],
) -> Parts:
    """Return the fields and constraints as these changes leave them. Each comes with its part.

    ``get_default`` returns the expression of a temporary default, which the journal
    doesn't store.
    """
    parts: Parts = {}
    for key, temporary in changes:
        kind = temporary.key.kind
        if kind in {Kind.DROPPED_CONSTRAINT, Kind.DROPPED_UNIQUE_TOGETHER}:
            parts[key] = None
            continue
        app_label, model_name, name = key
        declared_field = declared.models[app_label, model_name].fields[name]
        field = parts.get(key, declared_field)
        if kind is Kind.TEMPORARY_DEFAULT and not field.has_db_default():
            field = change(field, db_default=get_default(temporary, field))
        elif kind is Kind.DROPPED_NOT_NULL:
            field = change(field, null=True)
        elif kind is Kind.DROPPED_UNIQUE:
            field = change(field, unique=False)
        elif kind is Kind.DROPPED_FOREIGN_KEY:
            field = change(field, db_constraint=False)
        elif kind is Kind.WIDENED_COLUMN:
            field = build_type(field, temporary.definition)
        parts[key] = field
    return parts
