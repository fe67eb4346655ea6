"""Lets tenants share the model classes of a state, which take long to render.

Django renders a state once, and then replaces the classes that each operation affects.
That also modifies their neighbours, so such classes can't be shared. A
:class:`SharedState` instead gets a complete set of classes for each of its versions,
and never changes a set.
"""

from functools import cached_property
from typing import Any

from django.apps import apps
from django.contrib.contenttypes.models import ContentTypeManager
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ModelState, ProjectState, StateApps
from django.db.models import Field
from django.db.models.signals import post_migrate, pre_migrate

from syzygy import memo
from syzygy.internals import has_project_receivers
from syzygy.loader import Loader
from syzygy.stages.fields import get_class
from syzygy.transitional.parts import copy_models

# These only read the classes. Renames are missing, because they modify the fields of
# other models.
_READ_ONLY_OPERATIONS = {
    ops.AddConstraint,
    ops.AddField,
    ops.AddIndex,
    ops.AlterField,
    ops.AlterModelOptions,
    ops.AlterUniqueTogether,
    ops.CreateModel,
    ops.DeleteModel,
    ops.RemoveConstraint,
    ops.RemoveField,
    ops.RemoveIndex,
}


def can_share_models(loader: Loader) -> bool:
    """Return whether the pending migrations are few, and don't modify the classes."""
    # The receivers get the classes. Those of Django don't modify them.
    if not memo.is_remembering() or has_project_receivers(pre_migrate):
        return False
    pending: list[Operation] = []
    for migration in loader.get_unapplied():
        pending += migration.operations
    if not all(_is_read_only(operation) for operation in pending):
        return False
    # Each operation and its temporary change make a version, and so do the first and
    # the last state. They all have to fit into the memo.
    versions = 2 * len(pending) + 2
    size = versions * len(apps.get_models())
    return size <= memo.CAPACITY / 2


def _is_read_only(operation: Operation) -> bool:
    if type(operation) not in _READ_ONLY_OPERATIONS:
        return False
    # Django writes a one-off default into the field of the class.
    return getattr(operation, "preserve_default", True)


class SharedState(ProjectState):
    """A state whose ``apps`` are rendered on demand, once for all equal states."""

    @cached_property
    def apps(self) -> StateApps:
        """The model classes, which nothing may modify."""
        return self._recall_apps("operations")

    def _recall_apps(self, purpose: str) -> StateApps:
        snapshot = _Models(copy_models(self))
        return memo.recall((purpose, snapshot), self._render, size=len(self.models))

    def _render(self) -> StateApps:
        real_apps: Any = self.real_apps
        return StateApps(real_apps, self.models)

    def clone(self) -> ProjectState:
        """Return a copy."""
        return copy_models(self)

    def clear_delayed_apps_cache(self) -> None:
        """Switch to the classes for ``post_migrate``, as Django is about to send it.

        The receivers query these classes, so nothing that one tenant's queries have
        cached may reach the next tenant.
        """
        if self._has_unmigrated_models() or has_project_receivers(post_migrate):
            # Django replaces the classes of unmigrated models, and a project's receiver
            # may have a cache.
            vars(self)["apps"] = self._render()
            return
        shared_apps = self._recall_apps("post_migrate")
        _clear_content_types(shared_apps)
        vars(self)["apps"] = shared_apps

    def _has_unmigrated_models(self) -> bool:
        return any(apps.get_app_config(label).models for label in self.real_apps)

    def reload_model(self, *args: Any, **options: Any) -> None:
        """Forget the classes, because a model has changed."""
        vars(self).pop("apps", None)

    reload_models = reload_model

    def remove_model(self, app_label: str, model_name: str) -> None:
        """Remove a model, and forget the classes."""
        vars(self).pop("apps", None)
        super().remove_model(app_label, model_name)


def _clear_content_types(state_apps: StateApps) -> None:
    """Empty the cache of content types, whose ids differ from tenant to tenant."""
    for model in state_apps.get_models():
        for manager in model._meta.managers:
            if isinstance(manager, ContentTypeManager):
                manager.clear_cache()


class _Models:
    """A key that is equal for states which Django renders alike."""

    def __init__(self, state: ProjectState) -> None:
        self.models = state.models

    def __hash__(self) -> int:
        names = [(key, *model.fields) for key, model in self.models.items()]
        return hash(tuple(names))

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, _Models):
            return False
        if list(self.models) != list(other.models):
            return False
        return all(
            _is_same_model(model, other.models[key])
            for key, model in self.models.items()
        )


def _is_same_model(first: ModelState, second: ModelState) -> bool:
    """Compare as ``ModelState`` does, but faster, and with the order of the fields."""
    return (
        first.name == second.name
        and first.options == second.options
        and first.bases == second.bases
        and first.managers == second.managers
        and list(first.fields) == list(second.fields)
        and all(
            _is_same_field(field, second.fields[name])
            for name, field in first.fields.items()
        )
    )


def _is_same_field(first: Field, second: Field) -> bool:
    if first is second:
        # True of all fields but those with temporary changes.
        return True
    if get_class(first) is not get_class(second):
        return False
    return first.deconstruct() == second.deconstruct()
