"""Find the models that one of Django's operations needs, and render only those.

The result is called a reduced state. ``__init__.py`` explains what it contains.
"""

import inspect
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from typing import Any

from django.apps import apps as global_apps
from django.core.exceptions import FieldDoesNotExist, FieldError, ImproperlyConfigured
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ModelState, ProjectState, StateApps
from django.db.models import Field, Model
from django.db.models.base import ModelBase

from syzygy.analysis.states import fallback
from syzygy.analysis.states.references import (
    ModelKey,
    affects_referrers,
    find_referenced_names,
    find_referrers,
    find_subclasses,
    get_bases,
    get_fields,
    get_own_key,
    get_related,
    get_targets,
    is_key,
)
from syzygy.analysis.states.state import Models, State, copy_models
from syzygy.utils import internals

# A note added to errors that may be caused by rendering only some of the models.
WAY_OUT = (
    "Syzygy rendered only some of the models here. If this error doesn't occur "
    "without Syzygy, set MIGRATION_REDUCED_STATES = False."
)
# Exceptions that rendering may raise if code relies on a model or field that's missing.
_ERRORS_OF_RENDERING = (
    AssertionError,
    AttributeError,
    FieldDoesNotExist,
    FieldError,
    ImproperlyConfigured,
    LookupError,
    StopIteration,
    TypeError,
    ValueError,
)
# Meta options that refer to fields. They're left out when a model is cut down to its
# key fields, since the fields they name may be gone.
_OPTIONS_WITH_FIELDS = {"constraints", "indexes", "order_with_respect_to"}


class CannotReduce(Exception):
    """Rendering only some of the models isn't safe here, so all must be rendered."""


def get_model(state: ProjectState, key: ModelKey) -> type[Model]:
    """Return a model class for passing to a router or inspecting fields and options.

    The class may be missing reverse relations, and its related models may have only
    their key fields. Use ``state.apps`` for queries, since the ordering or the manager
    may follow any relation. Raises ``LookupError`` if the state has no such model.
    """
    return _render_at_least(state, {key}).get_model(*key)


def get_models_by_key(
    state: ProjectState, keys: set[ModelKey]
) -> dict[ModelKey, type[Model]]:
    """Like :func:`get_model`, but render several models at once and map them by key."""
    if not keys:
        return {}
    apps = _render_at_least(state, keys)
    return {key: apps.get_model(*key) for key in keys}


def get_models(state: ProjectState, keys: Iterable[ModelKey]) -> list[type[Model]]:
    """Return the classes of the given models and their auto-created join tables.

    Missing and swapped models are skipped. As with :func:`get_model`, relations may be
    incomplete, so don't use these classes for queries.
    """
    existing = state.models.keys() & keys
    if not existing:
        return []
    models = []
    apps = _render_at_least(state, existing)
    for model in apps.get_models(include_auto_created=True):
        # Include an auto-created join table if the model with the many-to-many field
        # was requested. auto_created normally holds that model, but a migration may set
        # it to True. In that case, the through model itself must have been requested.
        creator: object = model._meta.auto_created
        owner: Any = creator if isinstance(creator, ModelBase) else model
        if (owner._meta.app_label, owner._meta.model_name) in existing:
            models.append(model)
    return models


def _render_at_least(state: ProjectState, keys: set[ModelKey]) -> StateApps:
    if fallback.may_reduce_states():
        with suppress(CannotReduce):
            return reduce_state(state, keys).apps
    # Fall back on rendering every model. state.apps is cached for the next call.
    with suppress(ValueError):
        return state.apps
    incomplete = copy_models(state)
    incomplete.render_leniently()
    return incomplete.apps


# The functions below find the models that an operation needs.


def find_needed_models(
    operation: Operation, app_label: str, state: ProjectState
) -> set[ModelKey]:
    """Return the models whose tables an operation may alter, given the prior state."""
    key = get_own_key(operation, app_label)
    keys = {key, *_find_custom_referrers(state, key)}
    if isinstance(operation, ops.RenameModel):
        keys.add((app_label, operation.new_name_lower))
    if affects_referrers(operation, app_label, state):
        keys.update(find_referrers(state, key))
    elif isinstance(operation, ops.AddField | ops.RenameField):
        # Include subclasses, so that rendering fails if the new name clashes with one
        # of their fields.
        keys.update(find_subclasses(state, key))
    return keys


def _find_custom_referrers(state: ProjectState, key: ModelKey) -> set[ModelKey]:
    """Return the models that point to model ``key`` through a custom relation field.

    Only fields that customize ``contribute_to_class()`` or
    ``contribute_to_related_class()`` count, since rendering such a field may add
    another field to the model it points to.
    """
    relations = [
        (referrer, field)
        for referrer, model in state.models.items()
        for field in model.fields.values()
        if field.is_relation
    ]
    custom_classes = fallback.select_custom_rendering(field for _, field in relations)
    return {
        referrer
        for referrer, field in relations
        if type(field) in custom_classes
        if key in get_related(state.models[referrer], field)
    }


# The code below renders a reduced state, which has only some of the project's models.


class _ReducedApps(StateApps):
    """The app registry of a state in which only some of the models are rendered."""

    # Cloning a relation field calls this method on the global registry, which searches
    # the installed models and caches the result. Django shares that cache between all
    # registries and clears it whenever one of them registers a model. Give this class
    # its own cache, so that rendering doesn't keep forcing the search to be repeated.
    get_swappable_settings_name = cache(
        inspect.unwrap(StateApps.get_swappable_settings_name)
    )


def reduce_state(state: ProjectState, keys: set[ModelKey]) -> ProjectState:
    """Return a state in which only the models in ``keys`` are fully rendered.

    The models they refer to are rendered too, but usually with just their key fields.
    Keys that aren't in ``state`` are ignored.

    Raise ``CannotReduce`` if the project's code fails to find a model or field during
    rendering, or if a custom field may need one later. The caller should then retry
    with the full state, where a genuine error will occur again.
    """
    existing = [key for key in state.models if key in keys]
    models = _collect_models(state, existing)
    if fallback.has_custom_column(_get_used_fields(state, existing, models)):
        raise CannotReduce
    reduced = ProjectState({key: state.models[key].clone() for key in existing})
    # The StateApps constructor rejects relations to missing models, so create an empty
    # registry and add the models afterward. Django itself only checks for such
    # relations at the start and end of a command.
    reduced.apps = _ReducedApps([], {})
    try:
        reduced.apps.render_multiple(models)
    except _ERRORS_OF_RENDERING as error:
        raise CannotReduce from error
    except Exception as error:
        error.add_note(WAY_OUT)
        raise
    awaited_models = internals.get_awaited_models(reduced.apps)
    if any(_find_model(state, key) for key in awaited_models):
        raise CannotReduce
    return reduced


def _get_used_fields(
    state: ProjectState, keys: list[ModelKey], models: list[ModelState]
) -> Iterator[Field]:
    """Yield the fields whose column definitions a schema editor may need."""
    for model in _with_bases(state, keys).values():
        yield from get_fields(model)
    referenced_names = find_referenced_names(models)
    for model in models:
        yield from _get_keys(model, referenced_names).values()


def _collect_models(state: ProjectState, keys: list[ModelKey]) -> list[ModelState]:
    """Return the models in ``keys``, plus the related models needed to render them.

    Where possible, the related models are cut down to their key fields.
    """
    whole_models = _collect_whole_models(state, keys)
    referenced_names = find_referenced_names(whole_models.values())
    while True:
        models = _with_outlines(state, whole_models, referenced_names)
        # A related model's key may itself be a relation with a to_field, so repeat
        # until no more referenced fields turn up.
        all_names = find_referenced_names(models.values())
        if all_names == referenced_names:
            # Django pairs up the reverse relations in the old and new states by
            # position, so always return the models in the same order.
            return [models[key] for key in sorted(models)]
        referenced_names = all_names


def _with_outlines(
    state: ProjectState, whole_models: Models, referenced_names: set[str]
) -> Models:
    """Return ``whole_models``, plus key-only copies of the models they refer to."""
    models = dict(whole_models)
    pending = [key for model in models.values() for key in get_targets(model)]
    while pending:
        key = pending.pop()
        model = _find_model(state, key)
        if model and key not in models:
            models[key] = _make_outline(model, referenced_names)
            pending += get_targets(models[key])
    return models


def _collect_whole_models(state: ProjectState, keys: list[ModelKey]) -> Models:
    """Return the models that must be rendered with all of their fields.

    These are the models in ``keys`` and their bases. If one of them has a custom field
    that may read other models, also include the models it refers to and their bases.
    """
    models = _with_bases(state, keys)
    targets: list[ModelKey] = []
    for model in models.values():
        fields = list(get_fields(model))
        if fallback.has_custom_relation(fields) or fallback.select_custom_rendering(
            fields
        ):
            targets += get_targets(model)
    return models | _with_bases(state, targets)


def _with_bases(state: ProjectState, keys: list[ModelKey]) -> Models:
    models = {}
    pending = list(keys)
    while pending:
        key = pending.pop()
        model = _find_model(state, key)
        if model and key not in models:
            models[key] = model
            pending += get_bases(model)
    return models


def _find_model(state: ProjectState, key: ModelKey) -> ModelState | None:
    """Return a model's state, even if it was deleted or its app has no migrations."""
    model_state: ModelState | None = state.models.get(key)
    if model_state:
        return model_state
    app_label, model_name = key
    if app_label in state.real_apps:
        model = global_apps.all_models[app_label].get(model_name)
        # This is how Django's own states represent the models of unmigrated apps.
        return ModelState.from_model(model, exclude_rels=True) if model else None
    if isinstance(state, State):
        return state.deleted_models.get(key)
    return None


def _make_outline(model: ModelState, referenced_names: set[str]) -> ModelState:
    """Return a copy of a model with only its key fields.

    If custom code is involved in building the model, return the model unchanged.
    """
    # Custom code in a relation field affects the model it points to rather than this
    # one, so it's no reason to keep all of this model's fields. Besides, if a project
    # had such a field on most of its models, hardly any of them could be cut down.
    columns = [field for field in get_fields(model) if not field.is_relation]
    if fallback.has_custom_class(model) or fallback.select_custom_rendering(columns):
        return model
    if model.options.get("auto_created"):
        # This is a through model marked as auto-created. Django creates and drops its
        # table along with the many-to-many field, so it needs all of its fields.
        return model
    keys = list(_get_keys(model, referenced_names).items())
    options = {
        name: value
        for name, value in model.options.items()
        if name not in _OPTIONS_WITH_FIELDS
    }
    return ModelState(
        model.app_label, model.name, keys, options, model.bases, model.managers
    )


def _get_keys(model: ModelState, referenced_names: set[str]) -> dict[str, Field]:
    return {
        name: field
        for name, field in model.fields.items()
        if is_key(name, field, referenced_names)
    }
