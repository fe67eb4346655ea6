"""Whether other code than Django's may read the models of a reduced state.

Here, "the project" includes its third-party apps.
"""

import ast
import inspect
from collections.abc import Iterable, Iterator
from types import FunctionType, MethodType
from typing import Any

import django
from django.db import router
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ModelState, ProjectState, StateApps
from django.db.models import Field
from django.db.models.base import ModelBase
from django.db.models.options import Options
from django.db.models.signals import class_prepared

from syzygy import conf
from syzygy.analysis.code_text import read_nodes
from syzygy.analysis.states.references import affects_referrers, get_fields, get_own_key
from syzygy.utils import internals
from syzygy.utils.provenance import find_project_methods

# The methods of a field that Django calls while it renders a model.
_RENDERING_METHODS = ("contribute_to_class", "contribute_to_related_class")
# The methods of a field that Django calls while it writes the SQL for a column.
_COLUMN_METHODS = (
    "db_check",
    "db_parameters",
    "db_type",
    "db_type_parameters",
    "db_type_suffix",
    "get_internal_type",
    "rel_db_type",
)


# Doubts about the whole project.


def may_reduce_states() -> bool:
    """Return whether reduced states are on, and only known code creates their models.

    Raises ``ImproperlyConfigured`` if the setting is malformed.
    """
    if not conf.get("MIGRATION_REDUCED_STATES"):
        return False
    if django.VERSION[:2] > conf.NEWEST_TESTED_DJANGO:
        return False
    classes = [ProjectState, ModelState, StateApps, ModelBase]
    if any(find_project_methods(cls) for cls in classes):
        return False
    if find_project_methods(Options, "contribute_to_class"):
        return False
    return not any(map(_may_read_model_hint, router.routers))


def has_custom_editor(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the schema editor of a connection has methods of the project."""
    if find_project_methods(type(connection), "schema_editor"):
        return True
    return bool(find_project_methods(connection.SchemaEditorClass))


def _may_read_model_hint(database_router: object) -> bool:
    """Return whether ``allow_migrate()`` may use the argument with the model class.

    Most routers only look at the app label, and ignore their ``**hints``.
    """
    method = getattr(database_router, "allow_migrate", None)
    if method is None:
        return False
    function = method.__func__ if type(method) is MethodType else method
    if type(function) is not FunctionType:
        return True
    parameters = {"model", inspect.getargs(function.__code__).varkw} - {None}
    nodes = read_nodes(function)
    for node in nodes:
        match node:
            # A string may be a key of locals().
            case ast.Name(name) | ast.Constant(name) if name in parameters:
                return True
    return not nodes


# Doubts about one operation.


def needs_whole_state(
    operation: Operation, app_label: str, state: ProjectState
) -> bool:
    """Return whether one of Django's schema operations may read unforeseen models.

    ``state`` precedes the operation.
    """
    model = state.models.get(get_own_key(operation, app_label))
    if isinstance(operation, ops.CreateModel):
        fields = dict(operation.fields)
    else:
        fields = model.fields if model else {}
    for item in _get_indexes_and_constraints(operation, model):
        # A custom class writes its own SQL, for which it may look at any model.
        if find_project_methods(type(item)) or _follows_relation(item, fields):
            return True
    if affects_referrers(operation, app_label, state):
        # Custom code may add foreign keys, which only the rendered classes show.
        return _has_custom_rendering(state)
    return False


def _get_indexes_and_constraints(
    operation: Operation, model: ModelState | None
) -> list[object]:
    """Return those that an operation adds, and those that its model has already."""
    items: list[object] = []
    all_options = []
    if isinstance(operation, ops.AddIndex):
        items.append(operation.index)
    elif isinstance(operation, ops.AddConstraint | ops.AlterConstraint):
        items.append(operation.constraint)
    elif isinstance(operation, ops.CreateModel):
        all_options.append(operation.options)
    if model:
        all_options.append(model.options)
    for options in all_options:
        items += options.get("indexes", [])
        items += options.get("constraints", [])
    return items


def _follows_relation(item: object, fields: dict[str, Field]) -> bool:
    """Return whether an index or a constraint may name a field of another model."""
    for name, *lookups in _get_paths(getattr(item, "expressions", ())):
        field = fields.get(name) or fields.get(name.removesuffix("_id"))
        if field is None:
            # It may be a reverse relation.
            return True
        if field.is_relation and not set(lookups) <= set(field.get_lookups()):
            return True
    return False


def _get_paths(expressions: Iterable[Any]) -> Iterator[tuple[str, ...]]:
    for expression in expressions:
        # An exclusion constraint pairs each expression with an operator.
        is_pair = isinstance(expression, tuple | list)
        yield from internals.get_lookup_paths(expression[0] if is_pair else expression)


def _has_custom_rendering(state: ProjectState) -> bool:
    """Return whether code of the project runs while any model is rendered."""
    models = state.models.values()
    if any(has_custom_class(model) for model in models):
        return True
    fields = [field for model in models for field in get_fields(model)]
    return bool(select_custom_rendering(fields))


# Doubts about models and fields.


def has_custom_class(model: ModelState) -> bool:
    """Return whether code of the project takes part in creating a model's class."""
    if type(model) is not ModelState or class_prepared.has_listeners():
        return True
    for base in model.bases:
        if isinstance(base, str):
            continue
        if type(base) not in {type, ModelBase}:
            return True
        if find_project_methods(base, "__init_subclass__"):
            return True
    return False


def select_custom_rendering(fields: Iterable[Field]) -> set[type[Field]]:
    """Return the classes of those fields that add themselves to a model their own way.

    Such a field may add other fields, also to the model that it refers to.
    """
    classes = {type(field) for field in fields}
    return {cls for cls in classes if find_project_methods(cls, *_RENDERING_METHODS)}


def has_custom_relation(fields: Iterable[Field]) -> bool:
    """Return whether the class of any relation has methods of the project."""
    classes = {type(field) for field in fields if field.is_relation}
    return any(find_project_methods(cls) for cls in classes)


def has_custom_column(fields: Iterable[Field]) -> bool:
    """Return whether code that defines the column of any field may read a model."""
    for field_class in {type(field) for field in fields}:
        methods = find_project_methods(field_class, *_COLUMN_METHODS)
        if not all(_is_constant(method) for method in methods):
            return True
    return False


def _is_constant(method: object) -> bool:
    """Return whether a method reads neither an attribute nor an outer variable."""
    if type(method) is not FunctionType:
        return False
    code = method.__code__
    return not (code.co_names or code.co_freevars or code.co_cellvars)
