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
``tests/django_suite/`` confirms. Reduced states only save time: other code gets the
whole state, and so does any operation in case of doubt.

Begin with ``binding.py``, which gives each operation of a migration its states.

``fallback.py``
    Whether other code than Django's may read a model.
``reduced.py``
    Which models an operation needs, and how they are rendered.
``rendering.py``
    Renders whole states, and reuses the classes of the models that haven't changed.
``state.py``
    The state that is advanced without rendering.
``references.py``
    Which models and fields a model refers to.
"""

from syzygy.analysis.states.binding import (
    BoundMigration,
    bind,
    get_state_before,
    with_own_state,
)
from syzygy.analysis.states.reduced import get_model, get_models, get_models_by_key
from syzygy.analysis.states.references import ModelKey, model_key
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
    "get_model",
    "get_models",
    "get_models_by_key",
    "get_state_before",
    "model_key",
    "with_own_state",
]
