"""Compatibility with django-syzygy 1.x. The deprecated names will be removed in 3.0.

Each name can be imported from the same module as in django-syzygy, through a
module-level ``__getattr__`` created by :func:`make_getattr`. Type checkers assume that
a module with a ``__getattr__`` has every attribute, even a misspelled one. To keep
their names checked, modules that also define current names only set ``__getattr__``
when ``TYPE_CHECKING`` is false.
"""

import warnings
from collections.abc import Callable
from importlib import import_module
from typing import Any

# Maps each django-syzygy import path to the module in this package that defines it.
_SOURCES = {
    "syzygy.autodetector.STAGE_SPLIT": "plan",
    "syzygy.compat.field_db_default_supported": "operations",
    "syzygy.exceptions.QuorumDisolved": "quorum",
    "syzygy.operations.AddField": "operations",
    "syzygy.operations.PostAddField": "operations",
    "syzygy.operations.PreRemoveField": "operations",
    "syzygy.operations.get_post_add_field_operation": "operations",
    "syzygy.operations.get_pre_add_field_operation": "operations",
    "syzygy.operations.get_pre_remove_field_operation": "operations",
    "syzygy.plan.get_migration_stage": "plan",
    "syzygy.plan.get_operation_stage": "plan",
    "syzygy.plan.get_pre_deploy_plan": "plan",
    "syzygy.plan.hash_plan": "plan",
    "syzygy.plan.must_post_deploy_migration": "plan",
    "syzygy.plan.partition_operations": "plan",
    "syzygy.quorum.QuorumBase": "quorum",
    "syzygy.quorum.QuorumDisolved": "quorum",
    "syzygy.quorum.backends.base.QuorumBase": "quorum",
    "syzygy.quorum.exceptions.QuorumDisolved": "quorum",
    "syzygy.quorum.join_quorum": "quorum",
    "syzygy.quorum.poll_quorum": "quorum",
    "syzygy.quorum.sever_quorum": "quorum",
}
# These don't trigger a warning, since they're used by migrations that can't be changed.
_USED_IN_MIGRATIONS = {"AddField", "PostAddField", "PreRemoveField"}


def make_getattr(module_name: str) -> Callable[[str], Any]:
    """Return a ``__getattr__`` that serves a module's names from django-syzygy."""

    def find(name: str) -> Any:
        source = _SOURCES.get(f"{module_name}.{name}")
        if source is None:
            raise AttributeError(f"module {module_name!r} has no attribute {name!r}")
        if name not in _USED_IN_MIGRATIONS:
            message = (
                f"{name} will be removed in Syzygy 3.0. "
                'See "Switching from django-syzygy" in the documentation.'
            )
            warnings.warn(message, DeprecationWarning, stacklevel=2)
        module = import_module(f"{__name__}.{source}")
        return getattr(module, name)

    return find
