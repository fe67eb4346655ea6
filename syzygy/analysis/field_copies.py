"""Copy a field with different options, even if its constructor would reject them."""

from collections.abc import Sequence
from copy import deepcopy
from typing import Any

from django.db.models import Field, Model

from syzygy.utils import internals, memo

# Field options that affect the column but aren't part of its type.
_OPTIONS_BESIDE_TYPE = (
    "blank",
    "db_collation",
    "db_column",
    "db_comment",
    "db_default",
    "db_index",
    "default",
    "null",
    "unique",
)


class _WithOptions(Field):
    """A mixin for a field whose options were set without calling its constructor."""

    # A copy of the field from before it was added to a model.
    unbound: _WithOptions | None = None

    def clone(self) -> _WithOptions:
        """Return a copy that isn't attached to a model.

        Unlike Django's ``clone()``, don't call the constructor, which may lose options.
        """
        copy = deepcopy(self.unbound or self)
        # Clear the cached related_model. If the field came from a model state, the
        # cached value is a label rather than a class.
        vars(copy).pop("related_model", None)
        copy.creation_counter = Field().creation_counter
        return copy

    def deconstruct(self) -> tuple[str, str, Sequence[Any], dict[str, Any]]:
        """Include the options that the field's own ``deconstruct()`` leaves out.

        Otherwise, Django wouldn't notice when one of those options changes.
        """
        name, path, args, options = super().deconstruct()
        if self.one_to_one and not self.unique:
            options["unique"] = False
        if self.is_relation:
            return name, path, args, options
        _, _, _, common_options = Field.deconstruct(self)
        return name, path, args, {**common_options, **options}

    def contribute_to_class(
        self, cls: type[Model], name: str, *args: Any, **kwargs: Any
    ) -> None:
        """Add the field to a model, replacing any existing field with the same name.

        Some custom fields add a second field to their model automatically, e.g. a
        ``price`` field whose ``contribute_to_class()`` adds ``price_currency``. If this
        is a copy of that second field, the model may already have the original.
        """
        if self.unbound is None:
            self.unbound = deepcopy(self)
        internals.remove_model_field(cls, name)
        super().contribute_to_class(cls, name, *args, **kwargs)


def with_options(field: Field, **options: object) -> Field:
    """Return a copy of a field with the given options changed.

    This works even for options that the field's constructor rejects.
    """
    copy = field.clone()
    if not isinstance(field, _WithOptions):
        copy.__class__ = _make_subclass(type(field))
    internals.set_field_options(copy, options)
    if copy.remote_field:
        # A relation keeps some of its options, such as on_delete, in remote_field.
        relation_options = vars(copy.remote_field)
        for name, value in options.items():
            if name in relation_options:
                relation_options[name] = value
    return copy


def with_type(field: Field, other: Field) -> Field:
    """Return a field with the options of ``field`` and the type of ``other``."""
    options = {name: getattr(field, name, None) for name in _OPTIONS_BESIDE_TYPE}
    return with_options(other, **options)


@memo.by_identity
def _make_subclass(field_class: type[Field]) -> type[Field]:
    """Return a subclass of ``field_class`` with :class:`_WithOptions` mixed in."""
    bases = (_WithOptions, field_class)
    # Keep the original import path. Django compares it to detect a change of type.
    attributes = {
        "__module__": field_class.__module__,
        "__qualname__": field_class.__qualname__,
    }
    return type(field_class.__name__, bases, attributes)


def get_class(field: Field) -> type:
    """Return a field's original class, which :func:`with_options` may have replaced."""
    if isinstance(field, _WithOptions):
        _, original_class = type(field).__bases__
        return original_class
    return type(field)


def restore_classes(model: type[Model]) -> None:
    """Restore the original class of any field that :func:`with_options` created.

    :func:`with_options` gives each copy a subclass. Django compares field classes
    to work out an expression's output type, so it could treat a copied ``CharField``
    and an ordinary one as mixed types.
    """
    for field in model._meta.local_concrete_fields:
        field.__class__ = get_class(field)
