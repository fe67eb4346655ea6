"""Lets tenants share the model classes of a state. Rendering them is half of a tenant's time.

Django renders a state once, and then replaces the classes that each operation affects.
That also modifies their neighbours, so such classes can't be shared. A
:class:`SharedState` instead gets a complete set of classes for each of its versions,
and never changes a set.
"""

from functools import cached_property
from typing import Any

from django.apps import apps
from django.db.migrations import operations as ops
from django.db.migrations.state import ModelState, ProjectState, StateApps
from django.db.models.signals import pre_migrate

from syzygy import memo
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
    """Return whether the pending migrations are few, and leave the model classes as they are."""
    # The receivers get the classes. The contenttypes receiver doesn't use them.
    if len(pre_migrate.receivers) > int(
        apps.is_installed("django.contrib.contenttypes")
    ):
        return False
    pending = [
        operation
        for migration in loader.get_unapplied()
        for operation in migration.operations
    ]
    for operation in pending:
        # Django writes a one-off default into the field of the class.
        has_one_off_default = not getattr(operation, "preserve_default", True)
        if type(operation) not in _READ_ONLY_OPERATIONS or has_one_off_default:
            return False
    # Each operation and its temporary change make a version. They all have to fit into
    # the memo.
    versions = 2 * len(pending) + 2
    return (
        memo.is_remembering() and versions * len(apps.get_models()) <= memo.CAPACITY / 2
    )


class SharedState(ProjectState):
    """A state whose ``apps`` are rendered on demand, and only once for all equal states."""

    @cached_property
    def apps(self) -> StateApps:
        """The model classes, which nothing may modify."""
        snapshot = copy_models(self)
        return memo.recall(_Models(snapshot), self._render, size=len(self.models))

    def _render(self) -> StateApps:
        real_apps: Any = self.real_apps
        return StateApps(real_apps, self.models)

    def clone(self) -> ProjectState:
        """Return a copy."""
        return copy_models(self)

    def clear_delayed_apps_cache(self) -> None:
        """Render classes for this state alone. Django calls this before ``post_migrate``."""
        vars(self)["apps"] = self._render()

    def reload_model(self, *args: Any, **options: Any) -> None:
        """Forget the classes, because a model has changed."""
        vars(self).pop("apps", None)

    reload_models = reload_model

    def remove_model(self, app_label: str, model_name: str) -> None:
        """Remove a model, and forget the classes."""
        vars(self).pop("apps", None)
        super().remove_model(app_label, model_name)


class _Models:
    """A key that is equal for states which Django renders alike."""

    def __init__(self, state: ProjectState) -> None:
        self.models = state.models

    def __hash__(self) -> int:
        names = [(key, *model.fields) for key, model in self.models.items()]
        return hash(tuple(names))

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, _Models) or list(self.models) != list(other.models):
            return False
        return all(map(_is_same_model, self.models.values(), other.models.values()))


def _is_same_model(first: ModelState, second: ModelState) -> bool:
    """Compare as ``ModelState`` does, but with the order of the fields, and much faster."""
    return (
        first.name == second.name
        and first.options == second.options
        and first.bases == second.bases
        and first.managers == second.managers
        and list(first.fields) == list(second.fields)
        and all(map(_is_same_field, first.fields.values(), second.fields.values()))
    )


def _is_same_field(first: Any, second: Any) -> bool:
    if first is second:  # True of all but the fields with temporary changes.
        return True
    return (
        get_class(first) is get_class(second)
        and first.deconstruct() == second.deconstruct()
    )
