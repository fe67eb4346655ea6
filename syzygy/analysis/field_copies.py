"""Copy a field with other options, even if its constructor would reject them."""

from collections.abc import Sequence
from copy import deepcopy
from typing import Any

from django.db.models import Field, Model

from syzygy.utils import internals

# The options of a field that affect its column, apart from the column's type.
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
    unbound: "_WithOptions | None" = None

    def clone(self) -> "_WithOptions":
        """Return an unbound copy.

        Django's method calls the constructor, which may lose options.
        """
        copy = deepcopy(self.unbound or self)
        # In a state, Django caches the label of the related model, and not its class.
        vars(copy).pop("related_model", None)
        copy.creation_counter = Field().creation_counter
        return copy

    def deconstruct(self) -> tuple[str, str, Sequence[Any], dict[str, Any]]:
        """Include the options that the class omits.

        Otherwise Django sees no change to apply.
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
        """Add the field to a model, replacing a namesake that another field added."""
        if self.unbound is None:
            self.unbound = deepcopy(self)
        internals.remove_model_field(cls, name)
        super().contribute_to_class(cls, name, *args, **kwargs)


def with_options(field: Field, **options: object) -> Field:
    """Return a copy of a field with other options.

    This also works for options that the constructor of the field rejects.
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
    """Return a field with the options of ``field``, and the type of ``other``."""
    options = {name: getattr(field, name, None) for name in _OPTIONS_BESIDE_TYPE}
    return with_options(other, **options)


def _make_subclass(field_class: type[Field]) -> type[Field]:
    """Return a subclass of a field class that has the mixin :class:`_WithOptions`."""
    bases = (_WithOptions, field_class)
    # Keep the import path of the class, which Django compares to detect a new type.
    attributes = {
        "__module__": field_class.__module__,
        "__qualname__": field_class.__qualname__,
    }
    return type(field_class.__name__, bases, attributes)


def get_class(field: Field) -> type:
    """Return the class that a field had before :func:`with_options`."""
    if isinstance(field, _WithOptions):
        _, original_class = type(field).__bases__
        return original_class
    return type(field)


def restore_classes(model: type[Model]) -> None:
    """Give the fields of a model the classes that they had before :func:`with_options`.

    Django's expressions compare the classes of fields.
    """
    for field in model._meta.local_concrete_fields:
        field.__class__ = get_class(field)
