"""Find the models and fields an operation or model refers to, without rendering."""

from collections.abc import Iterable, Iterator
from typing import Any

from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.operations.models import ModelOperation
from django.db.migrations.state import ModelState, ProjectState
from django.db.migrations.utils import resolve_relation
from django.db.models import Field

# The app label and the lowercase model name.
type ModelKey = tuple[str, str]


def model_key(operation: Operation, app_label: str) -> ModelKey | None:
    """Return the existing model that an operation changes, or ``None``."""
    model_name = getattr(operation, "model_name_lower", "")
    if model_name and isinstance(model_name, str):
        return app_label, model_name
    if isinstance(operation, ops.CreateModel):
        return None
    if isinstance(operation, ops.RenameModel):
        return app_label, operation.old_name_lower
    if isinstance(operation, ModelOperation):
        return app_label, operation.name_lower
    return None


def get_own_key(operation: Any, app_label: str) -> ModelKey:
    """Return the model that one of Django's schema operations creates or changes."""
    is_about_model = isinstance(operation, ModelOperation)
    name = operation.name if is_about_model else operation.model_name
    return app_label, name.lower()


def affects_referrers(
    operation: Operation, app_label: str, state: ProjectState
) -> bool:
    """Return whether an operation renames a model or alters one of its key fields.

    If so, it also alters the tables that refer to the model. ``state`` is the state
    before the operation.
    """
    if isinstance(operation, ops.AlterField):
        fields = [(operation.name, operation.field)]
    elif isinstance(operation, ops.RenameField):
        # The field also counts as a key if something like a to_field already uses its
        # new name. Only the name matters for that, so pair it with a dummy field. The
        # real field is added below, under its old name.
        fields = [(operation.new_name, Field())]
    else:
        return isinstance(operation, ops.RenameModel)
    model = state.models.get(get_own_key(operation, app_label))
    if model and operation.name in model.fields:
        fields.append((operation.name, model.fields[operation.name]))
    referenced_names = find_referenced_names(state.models.values())
    return any(is_key(name, field, referenced_names) for name, field in fields)


def find_subclasses(state: ProjectState, key: ModelKey) -> Iterator[ModelKey]:
    """Yield the models that inherit from a model, directly or not."""
    for other_key, model in state.models.items():
        if other_key != key and key in get_bases(model):
            yield other_key
            yield from find_subclasses(state, other_key)


def find_referrers(state: ProjectState, key: ModelKey) -> set[ModelKey]:
    """Return the models that refer to a model, directly or through a chain of keys.

    For example, if B's primary key is a ``OneToOneField`` to A, a model with a foreign
    key to B also refers to A.
    """
    referenced_names = find_referenced_names(state.models.values())
    referrers: set[ModelKey] = set()
    targets = {key}
    while targets:
        new_referrers = {
            other_key: model
            for other_key, model in state.models.items()
            if other_key not in referrers and targets.intersection(get_targets(model))
        }
        referrers.update(new_referrers)
        targets = {
            other_key
            for other_key, model in new_referrers.items()
            if _passes_on_key(model, referenced_names)
        }
    return referrers


def _passes_on_key(model: ModelState, referenced_names: set[str]) -> bool:
    """Return whether a foreign key to this model may really hold another model's key.

    This happens if ``model`` inherits from another model, or if one of its key fields
    is a relation, such as ``OneToOneField(primary_key=True)``.
    """
    if any(get_bases(model)):
        return True
    return any(
        field.is_relation and is_key(name, field, referenced_names)
        for name, field in model.fields.items()
    )


def is_key(name: str, field: Field, referenced_names: set[str]) -> bool:
    """Return whether a field is a key, meaning that a relation may point to it.

    Keys are primary keys, parent links, and the fields in ``referenced_names``, which
    holds the names used in any ``to_field`` or composite primary key.
    """
    if field.primary_key or getattr(field.remote_field, "parent_link", False):
        return True
    # to_field may also use a foreign key's attname, such as "author_id".
    return name in referenced_names or f"{name}_id" in referenced_names


def find_referenced_names(models: Iterable[ModelState]) -> set[str]:
    """Return the field names used in any ``to_field`` or composite primary key.

    Names from all models are pooled, so the result may match unrelated fields.
    """
    names: set[str] = set()
    for model in models:
        for field in model.fields.values():
            if field.is_relation or field.primary_key:
                names.update(get_referenced_names(field))
    return names


def get_referenced_names(field: Field) -> set[str]:
    """Return the field names that a relation or composite primary key refers to."""
    names = {
        *getattr(field, "field_names", ()),
        *getattr(field, "from_fields", ()),
        *getattr(field, "to_fields", ()),
    }
    # None stands for the primary key, and "self" for the foreign key itself.
    return names - {None, "self"}


def get_targets(model: ModelState) -> Iterator[ModelKey]:
    """Yield the models that a model inherits from, or that its fields refer to."""
    yield from get_bases(model)
    for field in get_fields(model):
        if field.remote_field:
            yield from get_related(model, field)


def get_fields(model: ModelState) -> Iterator[Field]:
    """Yield a model's fields, including those inherited from an abstract class."""
    yield from model.fields.values()
    for base in model.bases:
        options = getattr(base, "_meta", None)
        if options:
            yield from options.local_fields
            yield from options.local_many_to_many


def get_bases(model: ModelState) -> Iterator[ModelKey]:
    """Yield a model's direct bases that are themselves models in the state."""
    for base in model.bases:
        if isinstance(base, str):
            yield resolve_relation(base, model.app_label, model.name_lower)


def get_related(model: ModelState, field: Field) -> Iterator[ModelKey]:
    """Yield the model that a field refers to, and its ``through`` model."""
    for attribute in ("model", "through"):
        related = getattr(field.remote_field, attribute, None)
        if related:
            yield resolve_relation(related, model.app_label, model.name_lower)
