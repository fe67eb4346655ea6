"""The parts of a model that a temporary change can be about: its fields and its constraints."""

from typing import Any, TypeAlias

from django.db.migrations.state import ProjectState
from django.db.models.options import normalize_together

from syzygy.stages.fields import change, has_constraint, has_room

# App label, name of the model, and name of a field, or a tuple for what is unique or checked: the
# name of a constraint, or the fields in ``unique_together``.
PartKey: TypeAlias = tuple[str, str, Any]
# The field or constraint for each key; ``None`` if there is none.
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


def keep_relaxations(declared: Any, actual: Any, altered: Any) -> Any:
    """Return an altered field, as relaxed as the actual one in all that it doesn't change.

    ``declared`` is the field before the alteration. Defaults are left to the caller.
    """
    field = altered
    is_widened = has_room(actual, altered) and not has_room(altered, actual)
    if is_widened and has_room(altered, declared):
        field = with_type(altered, actual)
    if actual.null and not declared.null and not altered.null:
        field = change(field, null=True)
    if declared.unique and altered.unique and not actual.unique:
        field = change(field, unique=False)
    if has_constraint(declared) and has_constraint(altered) and not has_constraint(actual):
        field = change(field, db_constraint=False)
    return field


def with_type(field: Any, other: Any) -> Any:
    """Return a field with the options of one, and the type of another."""
    return change(other, **{name: getattr(field, name, None) for name in _OPTIONS_BESIDE_TYPE})


def get_part(state: ProjectState, key: PartKey) -> Any:
    """Return the field or the constraint that a model has; ``None`` if there is none."""
    model = state.models[key[:2]]
    parts = {(each.name,): each for each in model.options["constraints"]} | model.fields
    return parts.get(key[2]) or (key[2] if key[2] in get_together(state, key[:2]) else None)


def get_together(state: ProjectState, model: tuple[str, str]) -> set[Any]:
    """Return the sets of fields in ``unique_together``."""
    return set(normalize_together(state.models[model].options.get("unique_together") or ()))


def copy_models(state: ProjectState) -> ProjectState:
    """Return a copy of a state without its rendered models, which operations change quickly."""
    models = {key: model.clone() for key, model in state.models.items()}
    return ProjectState(models, real_apps=state.real_apps)
