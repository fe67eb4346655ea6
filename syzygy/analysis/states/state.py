"""The whole state, which is advanced without rendering its models."""

from collections.abc import Collection
from contextlib import suppress
from copy import copy, deepcopy
from functools import cached_property
from typing import Any, Self, TypeAlias

from django.db.migrations import Migration
from django.db.migrations.state import ModelState, ProjectState, StateApps

from syzygy.analysis.states.references import (
    ModelKey,
    get_referenced_names,
    get_targets,
)
from syzygy.utils import internals
from syzygy.utils.provenance import are_djangos, is_djangos

Models: TypeAlias = dict[ModelKey, ModelState]

# The attributes of a state that Django and Syzygy set. Any other is a third party's.
_OWN_ATTRIBUTES = {
    "_relations",
    "apps",
    "deleted_models",
    "former_targets",
    "is_delayed",
    "models",
    "real_apps",
}
# The same for the state of a model.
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
    """A state that may be advanced long before any of its models is rendered.

    Django's ``migrate`` keeps its state rendered, so what an operation sees there also
    depends on the earlier operations of the command. These attributes record that:

    ``is_delayed``
        Whether Django would have left outdated classes. From then on, it renders new
        classes for each ``RunPython``.
    ``deleted_models``
        The models that operations have deleted or renamed. Only a later operation may
        remove a reference to such a model. Until then, Django uses its last class.
    ``former_targets``
        For each model, those of its targets that were deleted and created again, as
        they were before. Django uses their classes until it renders the model again.
    """

    # Copies of a state share these dictionaries, so they are replaced, never modified.
    deleted_models: Models = {}
    former_targets: dict[ModelKey, Models] = {}

    @cached_property
    def apps(self) -> StateApps:
        """The classes of all models. Raises ``ValueError`` if a target is missing."""
        deleted = self._find_deleted_targets()
        complete = copy(self)
        complete.models = self.models | deleted
        apps = super(State, complete).apps
        _unregister(apps, deleted)
        return apps

    def render_leniently(self) -> None:
        """Set ``apps``, even if only a later operation creates a relation's target."""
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
        """Make this the state with which Django begins a command."""
        self.is_delayed = False
        self.former_targets = {}

    def clone(self) -> Self:
        """Return a copy of the same class, with the attributes of third-party apps."""
        clone = copy(self)
        vars(clone).update(_copy_extras(self, _OWN_ATTRIBUTES))
        djangos_clone = vars(super().clone())
        if is_djangos(super().clone):
            # Django's method gives a third party's attribute its initial value at best.
            for name in djangos_clone.keys() - _OWN_ATTRIBUTES:
                del djangos_clone[name]
        vars(clone).update(djangos_clone)
        for key, model in self.models.items():
            _keep_extras(model, clone.models[key])
        return clone

    def fork(self, keys: Collection[ModelKey]) -> Self:
        """Return a copy in which only these models may be changed. It is unrendered."""
        fork = copy(self)
        fork.models = dict(self.models)
        for key in self.models.keys() & keys:
            fork.models[key] = self.models[key].clone()
            _keep_extras(self.models[key], fork.models[key])
        return fork

    # What operations call.

    def add_model(self, model_state: ModelState) -> None:
        """Add a model."""
        self._note_former_target((model_state.app_label, model_state.name_lower))
        super().add_model(model_state)

    def rename_model(self, app_label: str, old_name: str, new_name: str) -> None:
        """Rename a model."""
        self._note_former_target((app_label, new_name.lower()))
        super().rename_model(app_label, old_name, new_name)

    def _note_former_target(self, key: ModelKey) -> None:
        """Update ``former_targets`` for a model that is about to be added."""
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
        """Rename a field, in this state alone.

        Django modifies the fields that name it, although earlier states and the
        migration files share these objects.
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
            # Django would search all models for references to the field, only to decide
            # which of them to render again.
            self.add_field(*args, **options)

    def reload_model(
        self, app_label: str, model_name: str, delay: bool = False
    ) -> None:
        """Render a model again if the state is rendered, and note that in any case."""
        self._note_reload([(app_label, model_name)], delay=delay)
        super().reload_model(app_label, model_name, delay)

    def reload_models(self, models: Any, delay: bool = True) -> None:
        """Do the same as :meth:`reload_model` for several models."""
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
    """Give a clone the attributes of third-party apps that it has lost."""
    if not _OWN_MODEL_ATTRIBUTES.issuperset(vars(model)):
        cloned_names = _OWN_MODEL_ATTRIBUTES.union(vars(clone))
        vars(clone).update(_copy_extras(model, cloned_names))


def _copy_extras(original: object, own_names: Collection[str]) -> dict[str, Any]:
    """Return copies of the other attributes of an object.

    Operations modify such a value in place, and Syzygy advances several copies of a
    state past the same operation.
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
    """Return an unrendered copy of a state. Operations change it quickly."""
    unrendered = State()
    vars(unrendered).update(vars(state))
    vars(unrendered).pop("apps", None)
    return unrendered.clone()


def advance(state: ProjectState, migration: Migration) -> ProjectState:
    """Return the state after a migration, unrendered. ``state`` stays as it is."""
    return migration.mutate_state(copy_models(state), preserve=False)
