"""The parts of a model that a temporary change can be about: its fields and its constraints."""

from typing import Any, TypeAlias

from django.db.migrations.state import ProjectState
from django.db.models import Field

from syzygy.stages.fields import ModelKey, can_hold, change, has_constraint
from syzygy.stages.restrictions import UniqueSets, get_unique_sets

# The app label, the model's name in lower case, and one of:
# - the name of a field;
# - a tuple that only has the name of a constraint;
# - a tuple of field names, for an entry of unique_together.
PartKey: TypeAlias = tuple[str, str, Any]
# The field, the constraint or the entry of unique_together for each key. None if it is
# absent.
Parts: TypeAlias = dict[PartKey, Any]

# The options of a field that affect its column, apart from the column's type.
_OPTIONS_BESIDE_TYPE = (
    "blank",
    "db_collation",
    "db_column",
    "db_comment",
    "db_default",
    "db_index",
    "default",
    "null",
    "unique",
)


def keep_relaxations(declared: Field, actual: Field, altered: Field) -> Field:
    """Return the field of an ``AlterField``, with the temporary changes that have to outlast it.

    ``declared`` is the field as the applied migrations declare it, ``actual`` is the
    field with its temporary changes, and ``altered`` is the field of the operation. A
    temporary change is kept if the operation doesn't change that property of the
    column. The caller handles defaults.
    """
    field = altered
    is_widened = can_hold(actual, altered) and not can_hold(altered, actual)
    if is_widened and can_hold(altered, declared):
        field = with_type(altered, actual)
    if actual.null and not declared.null and not altered.null:
        field = change(field, null=True)
    if declared.unique and altered.unique and not actual.unique:
        field = change(field, unique=False)
    if (
        has_constraint(declared)
        and has_constraint(altered)
        and not has_constraint(actual)
    ):
        field = change(field, db_constraint=False)
    return field


def with_type(field: Field, other: Field) -> Field:
    """Return a field with the options of ``field``, and the type of ``other``."""
    options = {name: getattr(field, name, None) for name in _OPTIONS_BESIDE_TYPE}
    return change(other, **options)


def get_part(state: ProjectState, key: PartKey) -> Any:
    """Return the field, the constraint or the entry of ``unique_together``, or ``None``."""
    app_label, model_name, name = key
    model_state = state.models[app_label, model_name]
    if name in model_state.fields:
        return model_state.fields[name]
    for constraint in model_state.options["constraints"]:
        if name == (constraint.name,):
            return constraint
    if name in get_together(state, (app_label, model_name)):
        return name
    return None


def get_together(state: ProjectState, model: ModelKey) -> UniqueSets:
    """Return the tuples of field names in the ``unique_together`` of a model."""
    options = state.models[model].options
    return get_unique_sets(options.get("unique_together"))


def copy_models(state: ProjectState) -> ProjectState:
    """Return a copy of a state without rendered models, so that operations needn't render any."""
    models = {key: model.clone() for key, model in state.models.items()}
    return type(state)(models, real_apps=state.real_apps)
