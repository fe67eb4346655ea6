"""Decides which models an operation sees, and renders them before it runs.

After each operation, Django renders its model again, and the models that are connected
to it by any chain of relations. In a large project that is most of the time of
``migrate``, and it happens while the tables of earlier operations are locked.

Here, the whole state is advanced without rendering. Each of Django's schema operations
gets a *reduced state* with:

- its own model, and the bases of that model;
- an *outline* of each model that these refer to: no other fields than its keys;
- if the operation changes a key or the model's name, the models that refer to it.

That is all that Django's operations and schema editors read, which
``tests/django_suite/`` confirms for Django 5.2 and 6.1. Anything else gets the whole
state. Nothing is cached.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from copy import copy, deepcopy
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple, Self, TypeAlias

from django.apps import apps as global_apps
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.operations.models import ModelOperation
from django.db.migrations.state import ModelState, ProjectState, StateApps
from django.db.migrations.utils import resolve_relation
from django.db.models import Field, Model
from django.db.models.base import ModelBase

from syzygy.utils import internals
from syzygy.utils.code import (
    are_djangos,
    get_implementing_class,
    has_own_apply,
    is_djangos,
)

# The app label, and the model's name in lower case.
ModelKey: TypeAlias = tuple[str, str]

# The allow-list: Django's classes whose database_forwards() is known to read only a
# reduced state. They are named, because django.contrib.postgres needs psycopg.
_READ_ONE_MODEL = {
    "AddConstraint",
    "AddConstraintNotValid",
    "AddField",
    "AddIndex",
    "AddIndexConcurrently",
    "AlterConstraint",
    "AlterField",
    "AlterModelManagers",
    "AlterModelOptions",
    "AlterModelTable",
    "AlterModelTableComment",
    "AlterOrderWithRespectTo",
    "AlterTogetherOptionOperation",
    "CreateModel",
    "DeleteModel",
    "RemoveConstraint",
    "RemoveField",
    "RemoveIndex",
    "RemoveIndexConcurrently",
    "RenameField",
    "RenameIndex",
    "RenameModel",
    "ValidateConstraint",
}
_READ_NO_MODEL = {"CreateCollation", "CreateExtension", "RemoveCollation", "RunSQL"}
# These options name fields, which an outline may not have.
_OPTIONS_WITH_FIELDS = {"constraints", "indexes", "order_with_respect_to"}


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


# The whole state.


class State(ProjectState):
    """A state that may be advanced long before any of its models is rendered."""

    # The models that operations have deleted or renamed. Only a later operation may
    # remove a reference to such a model. Until then, Django uses its last class.
    deleted_models: dict[ModelKey, ModelState] = {}

    @cached_property
    def apps(self) -> StateApps:
        """The classes of all models."""
        deleted = self._find_deleted_targets()
        real_apps: Any = self.real_apps
        apps = StateApps(real_apps, {**self.models, **deleted})
        with apps.bulk_update():
            for app_label, model_name in deleted:
                apps.unregister_model(app_label, model_name)
        return apps

    def _find_deleted_targets(self) -> dict[ModelKey, ModelState]:
        if not self.deleted_models:
            return {}
        deleted = {}
        pending = [key for model in self.models.values() for key in _get_targets(model)]
        while pending:
            key = pending.pop()
            is_deleted = key in self.deleted_models and key not in self.models
            if is_deleted and key not in deleted:
                deleted[key] = self.deleted_models[key]
                pending += _get_targets(deleted[key])
        return deleted

    def discard_classes(self) -> None:
        """Forget the rendered models, so that operations don't render them again."""
        vars(self).pop("apps", None)
        self.is_delayed = False

    def clone(self) -> Self:
        """Return a copy of the same class."""
        clone = copy(self)
        vars(clone).update(vars(super().clone()))
        return clone

    def remove_model(self, app_label: str, model_name: str) -> None:
        """Remove a model, and add it to ``deleted_models``."""
        key = app_label, model_name
        self.deleted_models = {**self.deleted_models, key: self.models[key]}
        super().remove_model(app_label, model_name)

    def rename_field(self, *args: Any, **options: Any) -> None:
        """Rename a field, in this state alone.

        Django modifies the fields that name it, although earlier states and the
        migration files share these objects.
        """
        for model in self.models.values():
            for name, field in model.fields.items():
                may_name_fields = field.is_relation or field.primary_key
                if may_name_fields and _get_referenced_names(field):
                    model.fields[name] = deepcopy(field)
        super().rename_field(*args, **options)

    def alter_field(self, *args: Any, **options: Any) -> None:
        """Replace a field."""
        if "apps" in vars(self) or internals.has_resolved_relations(self):
            super().alter_field(*args, **options)
        else:
            # Django would search all models for references to the field, only to decide
            # which of them to render again.
            self.add_field(*args, **options)


def copy_models(state: ProjectState) -> State:
    """Return an unrendered copy of a state. Operations change it quickly."""
    models = {key: model.clone() for key, model in state.models.items()}
    unrendered = State(models, real_apps=state.real_apps)
    if isinstance(state, State):
        unrendered.deleted_models = state.deleted_models
    return unrendered


def advance(state: ProjectState, migration: Migration) -> ProjectState:
    """Return the state after a migration, unrendered. ``state`` stays as it is."""
    return migration.mutate_state(copy_models(state), preserve=False)


def get_model(state: ProjectState, key: ModelKey) -> type[Model]:
    """Return the class of a model, for a router or to read its fields and options.

    The class may miss reverse relations, and its related models are outlines. So use
    ``state.apps`` for queries, whose ordering or manager may follow any relation.
    Raises ``LookupError`` if the state has no such model.
    """
    return _reduce(state, {key}).apps.get_model(*key)


def get_models(state: ProjectState, keys: Iterable[ModelKey]) -> list[type[Model]]:
    """Return those of the models that exist, and their automatic join tables.

    The classes are like those of :func:`get_model`. Swapped models are left out.
    """
    reduced = _reduce(state, set(keys))
    models = []
    for model in reduced.apps.get_models(include_auto_created=True):
        # For a join table, this is the model of the field. A migration may set True.
        creator: object = model._meta.auto_created
        owner: Any = creator if isinstance(creator, ModelBase) else model
        if (owner._meta.app_label, owner._meta.model_name) in reduced.models:
            models.append(model)
    return models


# Giving each operation its states.


class _States(NamedTuple):
    """The states without an operation, and with it."""

    before: ProjectState
    after: ProjectState


class BoundMigration(NamedTuple):
    """A migration that renders no model while it runs.

    Pass ``state`` to the ``apply()`` or ``unapply()`` of ``migration``, once. Usually
    it is empty, because the operations are bound to their own states.
    ``result`` is the whole state with the migration. It is ``None`` if the migration
    has an ``apply()`` of its own, which then returns that state.
    """

    migration: Migration
    state: ProjectState
    result: ProjectState | None


def bind(
    migration: Migration, state: ProjectState, *, renders_for_python: bool
) -> BoundMigration:
    """Render the models that the operations of a migration need, in either direction.

    ``state`` is the state without the migration, and stays as it is. Without
    ``renders_for_python``, a ``RunPython`` renders its models only if it runs.
    """
    working_state = state.clone() if isinstance(state, State) else copy_models(state)
    if has_own_apply(migration):
        # Its own methods may do anything with the state and the operations.
        _render(working_state)
        return BoundMigration(migration, working_state, result=None)
    binder = _Binder(migration.app_label, working_state, renders_for_python)
    bound = copy(migration)
    bound.operations = binder.bind_all(migration.operations)
    return BoundMigration(bound, ProjectState(), binder.state)


def get_state_before(operation: Operation) -> ProjectState | None:
    """Return the state that :func:`bind` has bound to an operation, if any."""
    return getattr(operation, "syzygy_state_before", None)


def with_own_state(operation: ops.RunPython, state: ProjectState) -> ops.RunPython:
    """Return a copy of a ``RunPython`` whose function gets the models of this state."""
    replacement = copy(operation)
    replacement.code = _FunctionWithState(operation.code, copy_models(state))
    return replacement


@dataclass(frozen=True)
class _FunctionWithState:
    function: Callable[..., object]
    state: ProjectState

    def __call__(self, apps: StateApps, editor: BaseDatabaseSchemaEditor) -> None:
        self.function(self.state.apps, editor)


class _Binder:
    """Advances ``state`` past operations, and binds each operation to its states.

    The state before an operation is always rendered first, as in Django: on SQLite, the
    order in which fields are created decides the order of a table's columns.
    """

    def __init__(self, app_label: str, state: State, renders_for_python: bool) -> None:
        self.app_label = app_label
        self.state = state
        self.renders_for_python = renders_for_python

    def bind_all(self, operations: Iterable[Operation]) -> list[Operation]:
        return [self._bind(operation) for operation in operations]

    def _bind(self, operation: Operation) -> Operation:
        class_name = get_implementing_class(operation)
        if class_name == "SeparateDatabaseAndState":
            return self._bind_separate(operation)
        if class_name == "RunPython":
            states = self._get_states_for_python(operation)
        elif class_name in _READ_NO_MODEL:
            states = self._advance_reduced(operation, keys=set())
        elif class_name in _READ_ONE_MODEL and not self._has_custom_objects(operation):
            keys = _find_needed_models(operation, self.app_label, self.state)
            states = self._advance_reduced(operation, keys)
        else:
            states = self._advance_whole(operation)
        return _with_states(operation, states)

    def _bind_separate(self, operation: Any) -> Operation:
        separate: ops.SeparateDatabaseAndState = copy(operation)
        # As in Django, the database operations have a state of their own.
        inner = _Binder(self.app_label, self.state.clone(), self.renders_for_python)
        separate.database_operations = inner.bind_all(operation.database_operations)
        separate.state_operations = []
        self.state.discard_classes()
        operation.state_forwards(self.app_label, self.state)
        return separate

    def _get_states_for_python(self, operation: Any) -> _States:
        no_models = _States(ProjectState(), ProjectState())
        functions = [operation.code, operation.reverse_code]
        if all(function in (ops.RunPython.noop, None) for function in functions):
            return no_models
        if isinstance(operation.code, _FunctionWithState):
            if self.renders_for_python:
                _render(operation.code.state)
            return no_models
        # The function gets classes of its own, because it may modify them.
        state = copy_models(self.state)
        if self.renders_for_python:
            _render(state)
        return _States(state, state)

    def _advance_reduced(self, operation: Operation, keys: set[ModelKey]) -> _States:
        self.state.discard_classes()
        before = _reduce(self.state, keys)
        operation.state_forwards(self.app_label, self.state)
        self._forget_deleted_targets(operation)
        after = _reduce(self.state, keys)
        return _States(before, after)

    def _forget_deleted_targets(self, operation: Operation) -> None:
        """Let a new relation to a deleted model fail, as it does in Django."""
        if isinstance(operation, ops.CreateModel):
            new_fields = [field for _, field in operation.fields]
        elif isinstance(operation, ops.AddField | ops.AlterField):
            new_fields = [operation.field]
        else:
            return
        model = self.state.models[_get_model_key(operation, self.app_label)]
        targets = {key for field in new_fields for key in _get_related(model, field)}
        self.state.deleted_models = {
            key: deleted
            for key, deleted in self.state.deleted_models.items()
            if key not in targets
        }

    def _advance_whole(self, operation: Operation) -> _States:
        """Do as Django does. The next such operation continues with these classes."""
        before = self.state
        if isinstance(operation, ops.RunPython):
            # Django's RunPython would render stale classes again, under a lock.
            before = copy_models(before)
        _render(before)
        after = before.clone()
        operation.state_forwards(self.app_label, after)
        self.state = after.clone()
        return _States(before, after)

    def _has_custom_objects(self, operation: Operation) -> bool:
        """Return whether an operation may use a custom index or constraint.

        These write their own SQL, for which they may look at any model.
        """
        objects = [getattr(operation, name, None) for name in ("index", "constraint")]
        all_options = [getattr(operation, "options", {})]
        model = self.state.models.get(_get_model_key(operation, self.app_label))
        if model:
            all_options.append(model.options)
        for options in all_options:
            objects += options.get("indexes", [])
            objects += options.get("constraints", [])
        return any(item and not is_djangos(type(item)) for item in objects)


def _with_states(operation: Operation, states: _States) -> Operation:
    """Return a copy of an operation that uses these states, whichever it is given."""
    before, after = states

    def forwards(app_label: str, editor: Any, *unused_states: object) -> None:
        operation.database_forwards(app_label, editor, before, after)

    def backwards(app_label: str, editor: Any, *unused_states: object) -> None:
        # A rename exchanges its two names meanwhile, and leaves them so if it fails.
        disposable = copy(operation)
        disposable.database_backwards(app_label, editor, after, before)

    bound = copy(operation)
    vars(bound).update(
        database_forwards=forwards,
        database_backwards=backwards,
        state_forwards=lambda app_label, state: None,
        syzygy_state_before=before,
    )
    return bound


def _render(state: ProjectState) -> None:
    # A relation may miss its model between two operations. The error is raised again in
    # an operation that uses the models.
    with suppress(ValueError):
        state.apps  # noqa: B018


# Which models one of Django's operations needs.


def _get_model_key(operation: Any, app_label: str) -> ModelKey:
    is_about_model = isinstance(operation, ModelOperation)
    name = operation.name if is_about_model else operation.model_name
    return app_label, name.lower()


def _find_needed_models(
    operation: Operation, app_label: str, state: ProjectState
) -> set[ModelKey]:
    """Return the models whose tables an operation may alter. ``state`` precedes it."""
    key = _get_model_key(operation, app_label)
    if isinstance(operation, ops.RenameModel):
        new_key = app_label, operation.new_name_lower
        return {key, new_key, *_find_referrers(state, key)}
    if _changes_key(operation, state.models.get(key), state):
        return {key, *_find_referrers(state, key)}
    if isinstance(operation, ops.AddField | ops.RenameField):
        # Rendering fails if the new name clashes with a field of a subclass.
        return {key, *_find_subclasses(state, key)}
    return {key}


def _find_subclasses(state: ProjectState, key: ModelKey) -> Iterator[ModelKey]:
    for other_key, model in state.models.items():
        if other_key != key and key in _get_bases(model):
            yield other_key
            yield from _find_subclasses(state, other_key)


def _changes_key(
    operation: Operation, model: ModelState | None, state: ProjectState
) -> bool:
    """Return whether an operation alters a field that foreign keys may refer to."""
    if isinstance(operation, ops.AlterField):
        fields = [(operation.name, operation.field)]
    elif isinstance(operation, ops.RenameField):
        # Only the new name matters.
        fields = [(operation.new_name, Field())]
    else:
        return False
    if model and operation.name in model.fields:
        fields.append((operation.name, model.fields[operation.name]))
    referenced_names = _find_referenced_names(state.models.values())
    return any(_is_key(name, field, referenced_names) for name, field in fields)


def _find_referrers(state: ProjectState, key: ModelKey) -> set[ModelKey]:
    """Return the models that refer to a model, directly or through a chain of keys."""
    referenced_names = _find_referenced_names(state.models.values())
    referrers: set[ModelKey] = set()
    targets = {key}
    while targets:
        new_referrers = {
            other_key: model
            for other_key, model in state.models.items()
            if other_key not in referrers and targets.intersection(_get_targets(model))
        }
        referrers.update(new_referrers)
        targets = {
            other_key
            for other_key, model in new_referrers.items()
            if _passes_on_key(model, referenced_names)
        }
    return referrers


def _passes_on_key(model: ModelState, referenced_names: set[str]) -> bool:
    """Return whether a relation to a model may end at the key of another model."""
    if any(_get_bases(model)):
        return True
    return any(
        field.is_relation and _is_key(name, field, referenced_names)
        for name, field in model.fields.items()
    )


def _is_key(name: str, field: Field, referenced_names: set[str]) -> bool:
    """Return whether a relation may use a field. See :func:`_find_referenced_names`."""
    if field.primary_key or getattr(field.remote_field, "parent_link", False):
        return True
    # to_field may also have the attname of a foreign key.
    return name in referenced_names or f"{name}_id" in referenced_names


def _find_referenced_names(models: Iterable[ModelState]) -> set[str]:
    """Return the names that any ``to_field`` or composite primary key has.

    The result doesn't tell the models apart, so it may include too many fields.
    """
    names: set[str] = set()
    for model in models:
        for field in model.fields.values():
            if field.is_relation or field.primary_key:
                names.update(_get_referenced_names(field))
    return names


def _get_referenced_names(field: Field) -> set[str]:
    """Return the fields that a relation or a composite primary key names."""
    names = {
        *getattr(field, "field_names", ()),
        *getattr(field, "from_fields", ()),
        *getattr(field, "to_fields", ()),
    }
    # These two stand for the primary key, and for the foreign key itself.
    return names - {None, "self"}


def _get_targets(model: ModelState) -> Iterator[ModelKey]:
    yield from _get_bases(model)
    for field in _get_fields(model):
        yield from _get_related(model, field)


def _get_fields(model: ModelState) -> Iterator[Field]:
    """Yield the fields of a model, and those that it gets from an abstract class."""
    yield from model.fields.values()
    for base in model.bases:
        options = getattr(base, "_meta", None)
        if options:
            yield from options.local_fields
            yield from options.local_many_to_many


def _get_bases(model: ModelState) -> Iterator[ModelKey]:
    for base in model.bases:
        if isinstance(base, str):
            yield resolve_relation(base, model.app_label, model.name_lower)


def _get_related(model: ModelState, field: Field) -> Iterator[ModelKey]:
    """Yield the model that a field refers to, and its ``through`` model."""
    for attribute in ("model", "through"):
        related = getattr(field.remote_field, attribute, None)
        if related:
            yield resolve_relation(related, model.app_label, model.name_lower)


# Rendering a reduced state.


def _reduce(state: ProjectState, keys: set[ModelKey]) -> ProjectState:
    """Return a rendered state with those of the models that exist, and outlines."""
    existing = [key for key in state.models if key in keys]
    reduced = ProjectState({key: state.models[key].clone() for key in existing})
    # The constructor would reject a relation whose model is missing. Django only does
    # that at the beginning and at the end of a command.
    reduced.apps = StateApps([], {})
    reduced.apps.render_multiple(_collect_models(state, existing))
    return reduced


def _collect_models(state: ProjectState, keys: list[ModelKey]) -> list[ModelState]:
    """Return these models, and as much of other models as their classes need."""
    whole_models = _collect_whole_models(state, keys)
    referenced_names = _find_referenced_names(whole_models.values())
    while True:
        models = _with_outlines(state, whole_models, referenced_names)
        # The key of an outline may in turn name a field of another outline.
        all_names = _find_referenced_names(models.values())
        if all_names == referenced_names:
            # Django pairs the reverse relations of two states by their order.
            return [models[key] for key in sorted(models)]
        referenced_names = all_names


def _with_outlines(
    state: ProjectState,
    whole_models: dict[ModelKey, ModelState],
    referenced_names: set[str],
) -> dict[ModelKey, ModelState]:
    """Return these models, and the outlines without which they can't be rendered."""
    models = dict(whole_models)
    pending = [key for model in models.values() for key in _get_targets(model)]
    while pending:
        key = pending.pop()
        model = _find_model(state, key)
        if model and key not in models:
            models[key] = _make_outline(model, referenced_names)
            pending += _get_targets(models[key])
    return models


def _collect_whole_models(
    state: ProjectState, keys: list[ModelKey]
) -> dict[ModelKey, ModelState]:
    """Return these models and their bases, and what their custom fields may read."""
    models = _with_bases(state, keys)
    targets: list[ModelKey] = []
    for model in models.values():
        if any(_has_custom_column(field) for field in model.fields.values()):
            targets += _get_targets(model)
    return models | _with_bases(state, targets)


def _has_custom_column(field: Field) -> bool:
    """Return whether custom code defines a field's column, or its relation."""
    if field.is_relation:
        return not is_djangos(type(field))
    return not are_djangos(field, "db_check", "db_parameters", "db_type")


def _with_bases(
    state: ProjectState, keys: list[ModelKey]
) -> dict[ModelKey, ModelState]:
    models = {}
    pending = list(keys)
    while pending:
        key = pending.pop()
        model = _find_model(state, key)
        if model and key not in models:
            models[key] = model
            pending += _get_bases(model)
    return models


def _find_model(state: ProjectState, key: ModelKey) -> ModelState | None:
    """Return the target of a relation. It may be deleted, or have no migrations."""
    model_state: ModelState | None = state.models.get(key)
    if model_state:
        return model_state
    app_label, model_name = key
    if app_label in state.real_apps:
        model = global_apps.all_models[app_label].get(model_name)
        # This is how Django's own states have the models of such an app.
        return ModelState.from_model(model, exclude_rels=True) if model else None
    if isinstance(state, State):
        return state.deleted_models.get(key)
    return None


def _make_outline(model: ModelState, referenced_names: set[str]) -> ModelState:
    """Return a model whose only fields are its keys, unless custom code builds it."""
    metaclasses = {type(base) for base in model.bases if not isinstance(base, str)}
    if type(model) is not ModelState or not metaclasses <= {type, ModelBase}:
        return model
    if model.options.get("auto_created"):
        # Django creates and drops the table of such a through model with its field.
        return model
    keys = [
        (name, field)
        for name, field in model.fields.items()
        if _is_key(name, field, referenced_names)
    ]
    options = {
        name: value
        for name, value in model.options.items()
        if name not in _OPTIONS_WITH_FIELDS
    }
    return ModelState(
        model.app_label, model.name, keys, options, model.bases, model.managers
    )
