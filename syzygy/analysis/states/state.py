"""A full project state that can be advanced without rendering its models."""

from collections.abc import Collection
from contextlib import suppress
from copy import copy, deepcopy
from functools import cached_property
from typing import Any, Self

from django.db.migrations import Migration
from django.db.migrations.state import ModelState, ProjectState, StateApps

from syzygy.analysis.states.references import (
    ModelKey,
    get_referenced_names,
    get_targets,
)
from syzygy.utils import internals
from syzygy.utils.provenance import are_djangos, is_djangos

type Models = dict[ModelKey, ModelState]

# The ProjectState attributes that Django and Syzygy set. Any others are third-party.
_OWN_ATTRIBUTES = {
    "_relations",
    "apps",
    "deleted_models",
    "former_targets",
    "is_delayed",
    "models",
    "real_apps",
}
# The ModelState attributes that Django sets. Any others are third-party.
_OWN_MODEL_ATTRIBUTES = {
    "app_label",
    "bases",
    "fields",
    "managers",
    "name",
    "name_lower",
    "options",
}


class State(ProjectState):
    """A project state that may be advanced long before its models are rendered.

    Django's ``migrate`` keeps its state rendered, so the classes an operation sees
    depend on the operations that ran before it. These attributes record enough history
    to reproduce that:

    ``is_delayed``
        Whether Django would have skipped re-rendering some models, leaving their
        classes stale. From then on, Django renders fresh classes for each
        ``RunPython``.
    ``deleted_models``
        The models that have been deleted or renamed. A reference to one may not be
        removed until a later operation, and Django keeps using its last class until
        then.
    ``former_targets``
        For each model, the old versions of any related models that were deleted and
        then recreated. Django uses their classes until it re-renders the model.
    """

    # Copies of a state share these dictionaries, so replace them instead of mutating.
    deleted_models: Models = {}
    former_targets: dict[ModelKey, Models] = {}

    @cached_property
    def apps(self) -> StateApps:
        """The app registry. Raises ``ValueError`` if a relation's target is missing."""
        deleted = self._find_deleted_targets()
        complete = copy(self)
        complete.models = self.models | deleted
        apps = super(State, complete).apps
        _unregister(apps, deleted)
        return apps

    def render_leniently(self) -> None:
        """Set ``apps``, even if a relation's target hasn't been created yet."""
        with suppress(ValueError):
            self.apps  # noqa: B018
            return
        deleted = self._find_deleted_targets()
        real_apps: Any = self.real_apps
        self.apps = StateApps(real_apps, {})
        self.apps.render_multiple([*self.models.values(), *deleted.values()])
        _unregister(self.apps, deleted)

    def _find_deleted_targets(self) -> Models:
        if not self.deleted_models:
            return {}
        deleted = {}
        pending = [key for model in self.models.values() for key in get_targets(model)]
        while pending:
            key = pending.pop()
            is_deleted = key in self.deleted_models and key not in self.models
            if is_deleted and key not in deleted:
                deleted[key] = self.deleted_models[key]
                pending += get_targets(deleted[key])
        return deleted

    def forget_history(self) -> None:
        """Reset the rendering history, as if Django were starting a new command."""
        self.is_delayed = False
        self.former_targets = {}

    def clone(self) -> Self:
        """Return a copy of the state, keeping its class and third-party attributes."""
        clone = copy(self)
        vars(clone).update(_copy_extras(self, _OWN_ATTRIBUTES))
        djangos_clone = vars(super().clone())
        if is_djangos(super().clone):
            # Django's clone() either drops third-party attributes or resets them to
            # their initial values, so keep the copies made above.
            for name in djangos_clone.keys() - _OWN_ATTRIBUTES:
                del djangos_clone[name]
        vars(clone).update(djangos_clone)
        for key, model in self.models.items():
            _keep_extras(model, clone.models[key])
        return clone

    def fork(self, keys: Collection[ModelKey]) -> Self:
        """Return a copy that shares all models except ``keys`` with this state.

        The copy is unrendered, and only the models in ``keys`` may be changed in it.
        """
        fork = copy(self)
        fork.models = dict(self.models)
        for key in self.models.keys() & keys:
            fork.models[key] = self.models[key].clone()
            _keep_extras(self.models[key], fork.models[key])
        return fork

    # Methods that operations call.

    def add_model(self, model_state: ModelState) -> None:
        """Add a model."""
        self._note_former_target((model_state.app_label, model_state.name_lower))
        super().add_model(model_state)

    def rename_model(self, app_label: str, old_name: str, new_name: str) -> None:
        """Rename a model."""
        self._note_former_target((app_label, new_name.lower()))
        super().rename_model(app_label, old_name, new_name)

    def _note_former_target(self, key: ModelKey) -> None:
        """Record which models still point to a deleted model that's being recreated.

        ``former_targets`` maps each of them to the deleted version of model ``key``.
        """
        if key in self.models or key not in self.deleted_models:
            return
        self.former_targets = dict(self.former_targets)
        for referrer, model in self.models.items():
            if key in get_targets(model):
                earlier = self.former_targets.get(referrer, {})
                self.former_targets[referrer] = {
                    key: self.deleted_models[key]
                } | earlier

    def remove_model(self, app_label: str, model_name: str) -> None:
        """Remove a model, and add it to ``deleted_models``."""
        key = app_label, model_name
        self.deleted_models = {**self.deleted_models, key: self.models[key]}
        super().remove_model(app_label, model_name)

    def rename_field(self, *args: Any, **options: Any) -> None:
        """Rename a field without affecting any other state.

        Django modifies the relation fields that refer to the old name in place. Those
        field objects are shared with earlier states and the migration files, so copy
        them first.
        """
        for model in self.models.values():
            for name, field in model.fields.items():
                may_name_fields = field.is_relation or field.primary_key
                if may_name_fields and get_referenced_names(field):
                    model.fields[name] = deepcopy(field)
        super().rename_field(*args, **options)

    def alter_field(self, *args: Any, **options: Any) -> None:
        """Replace a field."""
        is_resolved = "apps" in vars(self) or internals.has_resolved_relations(self)
        is_patched = not are_djangos(ProjectState, "add_field", "alter_field")
        if is_resolved or is_patched or not self.is_delayed:
            super().alter_field(*args, **options)
        else:
            # add_field() has the same effect here. alter_field() would search every
            # model for references to the field just to decide which ones to re-render.
            self.add_field(*args, **options)

    def reload_model(
        self, app_label: str, model_name: str, delay: bool = False
    ) -> None:
        """Record a model's reload, and update its class if the state is rendered."""
        self._note_reload([(app_label, model_name)], delay=delay)
        super().reload_model(app_label, model_name, delay)

    def reload_models(self, models: Any, delay: bool = True) -> None:
        """Like :meth:`reload_model`, but for several models."""
        keys = list(models)
        self._note_reload(keys, delay=delay)
        super().reload_models(keys, delay)

    def _note_reload(self, keys: list[ModelKey], *, delay: bool) -> None:
        if keys and delay:
            self.is_delayed = True
        self.former_targets = {
            key: targets
            for key, targets in self.former_targets.items()
            if key not in keys
        }


def _unregister(apps: StateApps, models: Models) -> None:
    with apps.bulk_update():
        for app_label, model_name in models:
            apps.unregister_model(app_label, model_name)


def _keep_extras(model: ModelState, clone: ModelState) -> None:
    """Copy over any third-party attributes that were lost in cloning a model state."""
    if not _OWN_MODEL_ATTRIBUTES.issuperset(vars(model)):
        cloned_names = _OWN_MODEL_ATTRIBUTES.union(vars(clone))
        vars(clone).update(_copy_extras(model, cloned_names))


def _copy_extras(original: object, own_names: Collection[str]) -> dict[str, Any]:
    """Return deep copies of an object's attributes, except for ``own_names``.

    They can't be shared, because operations modify them in place and Syzygy applies the
    same operation to several copies of a state.
    """
    extras = {}
    for name, value in vars(original).items():
        if name in own_names:
            continue
        try:
            extras[name] = deepcopy(value)
        except TypeError:  # It contains something like a lock or a module.
            extras[name] = value
    return extras


def copy_models(state: ProjectState) -> State:
    """Return an unrendered copy of a state, which operations can update quickly."""
    unrendered = State()
    vars(unrendered).update(vars(state))
    vars(unrendered).pop("apps", None)
    return unrendered.clone()


def advance(state: ProjectState, migration: Migration) -> ProjectState:
    """Return the unrendered state after a migration, leaving ``state`` unchanged."""
    return migration.mutate_state(copy_models(state), preserve=False)
