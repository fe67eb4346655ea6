"""Helpers for *elements*, the parts of a model that can have temporary changes.

An element is a field, a constraint, or an item of ``unique_together``. It's *relaxed*
while it's less strict in the database than the model declares.
"""

from collections.abc import Collection
from typing import NamedTuple

from django.db.migrations.state import ModelState, ProjectState
from django.db.models import BaseConstraint, Field, Model, TextField

from syzygy.analysis.column_types import can_store
from syzygy.analysis.constraints import Constraint, find_constraints
from syzygy.analysis.field_copies import with_options, with_type
from syzygy.analysis.fields import has_constraint, has_db_default, has_db_index
from syzygy.analysis.restrictions import UniqueSets, get_unique_sets
from syzygy.analysis.states import ModelKey
from syzygy.database.rows.defaults import get_purpose
from syzygy.database.rows.fields import get_column_name, get_field
from syzygy.utils.provenance import are_djangos

# Identifies a field or constraint within its model. It is one of:
# - the name of a field;
# - a one-item tuple with the name of a constraint;
# - a tuple of field names, for an item of unique_together.
type ElementName = str | tuple[str, ...]
# A field, a constraint, or the field names in an item of unique_together.
type Element = Field | BaseConstraint | tuple[str, ...]


class ElementKey(NamedTuple):
    """Identifies a field, a constraint or an item of ``unique_together``."""

    app_label: str
    # Always lowercase.
    model_name: str
    name: ElementName

    @property
    def model(self) -> ModelKey:
        """The key of the element's model."""
        return self.app_label, self.model_name

    @property
    def is_field(self) -> bool:
        """Whether the element is a field."""
        return isinstance(self.name, str)

    @property
    def field_name(self) -> str:
        """The name of the field. Raises ``TypeError`` if the element isn't a field."""
        if not isinstance(self.name, str):
            raise TypeError(f"{self} isn't the key of a field.")
        return self.name


# A value of None means that the constraint or unique_together item is dropped.
type Elements = dict[ElementKey, Element | None]


def field_key(model: ModelKey, name: str) -> ElementKey:
    """Return the key of a model's field."""
    return ElementKey(*model, name)


def constraint_key(model: ModelKey, name: str) -> ElementKey:
    """Return the key of a constraint in a model's ``Meta.constraints``."""
    return ElementKey(*model, (name,))


def get_constraint_key(constraint: Constraint) -> ElementKey:
    """Return the key of the field or ``Meta`` item that a constraint comes from."""
    if isinstance(constraint.declaration, BaseConstraint):
        return constraint_key(constraint.model, constraint.name)
    return ElementKey(*constraint.model, constraint.declaration)


def locate_constraints(
    constraints: Collection[Constraint],
    keys: Collection[ElementKey],
    state: ProjectState,
) -> list[ElementKey]:
    """Return the keys of the fields and ``Meta`` items that declare ``constraints``.

    For example, a unique constraint may be declared by a field with ``unique=True``, an
    item of ``unique_together``, or an item of ``Meta.constraints``. The declarations
    are looked up in ``state``, and only those listed in ``keys`` are returned.
    """
    located = []
    for model in sorted({key.model for key in keys}):
        for declared in find_constraints(model, state):
            key = get_constraint_key(declared)
            if key in keys and any(map(declared.has_identity_of, constraints)):
                located.append(key)
    return located


def keep_constraints(
    relaxed: Elements, constraints: Collection[Constraint], state: ProjectState
) -> Elements:
    """Return a copy of ``relaxed`` in which ``constraints`` are still enforced.

    ``relaxed`` holds the less strict fields and the dropped constraints that a rollout
    would otherwise use.
    """
    elements = dict(relaxed)
    for key in locate_constraints(constraints, relaxed, state):
        element = relaxed[key]
        if isinstance(element, Field):
            elements[key] = with_options(element, unique=True)
        else:
            del elements[key]
    return elements


def keep_temporary_changes(declared: Field, actual: Field, altered: Field) -> Field:
    """Return an ``AlterField``'s field with the column's temporary changes reapplied.

    ``declared`` is the field according to the applied migrations, ``actual`` is the
    same field with its temporary changes, and ``altered`` is the operation's field. A
    temporary change is kept as long as the operation doesn't change that property of
    the column. Defaults are left to the caller.
    """
    field = altered

    is_widened = can_store(actual, altered) and not can_store(altered, actual)
    if is_widened and can_store(altered, declared):
        field = with_type(altered, actual)

    is_not_null_dropped = actual.null and not declared.null
    if is_not_null_dropped and not altered.null:
        field = with_options(field, null=True)

    is_unique_dropped = declared.unique and not actual.unique
    if is_unique_dropped and altered.unique:
        field = with_options(field, unique=False)

    is_foreign_key_dropped = has_constraint(declared) and not has_constraint(actual)
    if is_foreign_key_dropped and has_constraint(altered):
        field = with_options(field, db_constraint=False)
    return field


def combine_changes(declared: Field, actual: Field, needed: Field) -> Field:
    """Return ``needed`` with the column's existing temporary changes added to it.

    All three arguments are versions of one field. ``needed`` is the version that the
    rollout requires, ``declared`` is the one in the models, and ``actual`` is the one
    in the database. The existing changes are the differences between the last two.
    """
    field = keep_temporary_changes(declared, actual, needed)
    has_temporary_default = has_db_default(actual) and not has_db_default(declared)
    needs_own_default = field.has_db_default() and get_purpose(field)
    if has_temporary_default and not needs_own_default:
        return with_options(field, db_default=actual.db_default)
    return field


def get_element(state: ProjectState, key: ElementKey) -> Element | None:
    """Return a field, a constraint or an item of ``unique_together``.

    Return ``None`` if the model has no such element. Raise ``KeyError`` if the state
    has no such model.
    """
    model_state: ModelState = state.models[key.model]
    name = key.name
    if isinstance(name, str):
        return model_state.fields.get(name)
    constraints: list[BaseConstraint] = model_state.options["constraints"]
    for constraint in constraints:
        if name == (constraint.name,):
            return constraint
    if name in get_unique_together(state, key.model):
        return name
    return None


def get_state_field(state: ProjectState, key: ElementKey) -> Field:
    """Return the field for a key. Raise ``KeyError`` if it isn't in the state."""
    model_state: ModelState = state.models[key.model]
    return model_state.fields[key.field_name]


def is_indexed_as_text(
    state: ProjectState, key: ElementKey, relaxed: Element | None
) -> bool:
    """Return whether widening a field would make an indexed column a ``TextField``.

    MySQL doesn't allow that, because it can't put an ordinary index on such a column.
    ``relaxed`` is the less strict version of the field to use during the rollout.
    """
    if not isinstance(relaxed, TextField):
        return False
    declared = get_state_field(state, key)
    if can_store(declared, relaxed):
        return False
    if has_db_index(declared):
        return True
    for index in state.models[key.model].options["indexes"]:
        # Skip indexes that override create_sql(). They may be FULLTEXT or prefix
        # indexes, which MySQL does allow on a text column.
        if key.name in dict(index.fields_orders) and are_djangos(index, "create_sql"):
            return True
    return False


def get_relaxed_field(elements: Elements, key: ElementKey, declared: Field) -> Field:
    """Return a field with its temporary changes, if ``elements`` has such a version.

    Otherwise, return ``declared``, the field as the model declares it.
    """
    relaxed = elements.get(key)
    if isinstance(relaxed, Field):
        return relaxed
    return declared


def get_unique_together(state: ProjectState, model: ModelKey) -> UniqueSets:
    """Return the tuples of field names in the ``unique_together`` of a model."""
    options = state.models[model].options
    return get_unique_sets(options.get("unique_together"))


def get_model_column(model: type[Model], name: str) -> str:
    """Return the column name for one of a model class's concrete fields."""
    return get_column_name(get_field(model, name))
