"""Render just the models that each operation needs, before the migration starts.

After each operation, Django re-renders the affected model and every model connected to
it by a chain of relations. In a large project, this accounts for most of the time
``migrate`` takes, and it happens while earlier operations are holding table locks.

Syzygy advances the full project state without rendering it. Each of Django's schema
operations is given a *reduced state* instead, which contains:

- The operation's model and its bases.
- An *outline* of each model that those refer to. An outline has only its key fields.
- The models that refer to the operation's model, if it's renamed or a key is changed.

Django's operations and schema editors don't read anything else, as
``tests/external/django_suite/`` confirms. Reduced states are purely an optimization:
all other code gets the full state, and so does any operation that might need more.

Start with ``binding.py``, which attaches states to each operation in a migration.

``fallback.py``
    Detects non-Django code that might read models missing from a reduced state.
``reduced.py``
    Finds the models that an operation needs and renders them.
``rendering.py``
    Renders full states, reusing the classes of models that haven't changed.
``state.py``
    Defines the project state that is advanced without rendering.
``references.py``
    Finds the models and fields that a model refers to.
"""

from syzygy.analysis.states.binding import (
    BoundMigration,
    bind,
    get_state_before,
    with_own_state,
)
from syzygy.analysis.states.fallback import may_reduce_on
from syzygy.analysis.states.reduced import get_model, get_models, get_models_by_key
from syzygy.analysis.states.references import ModelKey, get_bases, model_key
from syzygy.analysis.states.rendering import Renderer
from syzygy.analysis.states.state import State, advance, copy_models

__all__ = [
    "BoundMigration",
    "ModelKey",
    "Renderer",
    "State",
    "advance",
    "bind",
    "copy_models",
    "get_bases",
    "get_model",
    "get_models",
    "get_models_by_key",
    "get_state_before",
    "may_reduce_on",
    "model_key",
    "with_own_state",
]
