"""The API of Syzygy 1.x, in one package, so that 3.0 can delete it.

The modules that had these names import :func:`find` as their ``__getattr__``. Begin
with ``_NAMES``, which says whether ``plan.py``, ``operations.py`` or ``quorum.py`` has
a name.
"""

import warnings
from importlib import import_module
from typing import Any

# The names that each module of this package defines.
_NAMES = {
    "plan": {
        "STAGE_SPLIT",
        "get_migration_stage",
        "get_operation_stage",
        "get_pre_deploy_plan",
        "hash_plan",
        "must_post_deploy_migration",
        "partition_operations",
    },
    "operations": {
        "AddField",
        "PostAddField",
        "PreRemoveField",
        "field_db_default_supported",
        "get_post_add_field_operation",
        "get_pre_add_field_operation",
        "get_pre_remove_field_operation",
    },
    "quorum": {
        "QuorumBase",
        "QuorumDisolved",
        "join_quorum",
        "poll_quorum",
        "sever_quorum",
    },
}
# Existing migration files use these, and can't be changed, so they cause no warning.
_USED_IN_MIGRATIONS = {"AddField", "PostAddField", "PreRemoveField"}


def find(name: str) -> Any:
    """Return the object that had this name in 1.x, with a ``DeprecationWarning``.

    Raises ``AttributeError`` for other names.
    """
    for module_name, names in _NAMES.items():
        if name not in names:
            continue
        if name not in _USED_IN_MIGRATIONS:
            message = (
                f"Syzygy 3.0 removes {name}. "
                "The changelog of 2.0 says what to use instead."
            )
            warnings.warn(message, DeprecationWarning, stacklevel=2)
        module = import_module(f"{__name__}.{module_name}")
        return getattr(module, name)
    raise AttributeError(f"The module has no attribute {name!r}.")
