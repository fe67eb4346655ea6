"""Which models and fields the Python code or SQL of a data migration mentions.

Nothing is run. Python code is read as it is compiled, so comments and the names of
local variables don't count. The two directions of an operation are read separately.
``analysis/dynamic_code.py`` recognizes those that may use more than they mention.
"""

import ast
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from types import FunctionType, ModuleType
from typing import cast

from django.db.migrations import RunPython
from django.db.migrations.state import ModelState
from django.db.migrations.utils import resolve_relation

from syzygy import conf
from syzygy.analysis import dynamic_code
from syzygy.analysis.code_text import (
    CodeReader,
    CodeText,
    get_names,
    is_library,
    read_nodes,
)
from syzygy.analysis.dynamic_code import Explanation, Reach
from syzygy.analysis.fields import (
    get_column,
    get_join_table,
    get_options,
    get_related_model,
    get_reverse_names,
    get_table,
)
from syzygy.analysis.operation_info import OperationInfo
from syzygy.analysis.sql.text import parse
from syzygy.analysis.states import ModelKey
from syzygy.stages.classifier import JudgedMigration
from syzygy.stages.drops import Drop
from syzygy.stages.releases.old_release import OldRelease
from syzygy.utils.provenance import get_package

Models = Mapping[ModelKey, ModelState]

# The columns in "SET a = 1, b = 2", "SET (a, b) = ..." and "INSERT INTO t (a, b)".
_ASSIGNED_COLUMNS = re.compile(
    r"(?:\bset\s|,)\s*([\w.\"`]+)\s*=|\b(?:set|into\s+[^\s(]+)\s*\(([^)]*)"
)
# The calls whose keyword arguments only select rows.
_FILTERS = {"Q", "When", "exclude", "filter", "get"}
_METHOD_TYPES = (FunctionType, cached_property, classmethod, property, staticmethod)


@dataclass
class Mentions(CodeText):
    """The text of a data migration, and the models that it refers to."""

    # Why the data migration may use more than it mentions, or "" if it is readable.
    why_unreadable: str = ""
    # The models that the unreadable code may use.
    reach: Reach = Reach.ALL_MODELS

    def has_drop(self, drop: Drop, models: Models) -> bool:
        """Return whether a dropped model is mentioned, or a field and its model."""
        if drop.field is None:
            return self.has_model(drop.model, models)
        if self._has_word(get_join_table(drop.name, drop.field, drop.model, models)):
            return True
        _, model_name = drop.model
        if drop.field.many_to_many and self._has_word(f"{model_name}_{drop.name}"):
            return True  # The model of its join table.
        column = get_column(drop.name, drop.field)
        names = [drop.name, column, f"get_{drop.name}_display"]
        if drop.field.remote_field:
            names.append(f"{drop.name}_id")
            reverse_names = get_reverse_names(drop.model, drop.field, models)
            target = get_related_model(drop.field, drop.model)
            if self._has_word(*reverse_names) and self.has_model(target, models):
                return True
        return self._has_word(*names) and self.has_model(drop.model, models)

    def has_source(self, drop: Drop, models: Models, old_release: OldRelease) -> bool:
        """Return whether a drop is mentioned, also by way of a removed relation."""
        old_models = {**models, **old_release.shrinking_models}
        return self.has_drop(drop, models) or self.has_drop(drop, old_models)

    def has_model(self, model: ModelKey, models: Models) -> bool:
        """Return whether a model is named, or is reached from a model that is named."""
        visited = set()
        pending = {model}
        while pending:
            current = pending.pop()
            if self._names_model(current, models):
                return True
            visited.add(current)
            pending |= set(self._find_origins(current, models)) - visited
        return False

    def has_full_name(self, model: ModelKey, models: Models) -> bool:
        """Return whether a model is named with its app, or by its table."""
        has_label = ".".join(model) in self.strings or self.strings.issuperset(model)
        return has_label or self._has_word(get_table(model, models))

    def may_hide_use(self, model: ModelKey, models: Models) -> bool:
        """Return whether the code may use a model's fields without mentioning them."""
        if self.reach is Reach.ALL_MODELS:
            return bool(self.why_unreadable)
        if not any(self._names_model(other, models) for other in models):
            return True  # It gets its models in a way that Syzygy doesn't know.
        # A computed name may also be that of a relation.
        neighbors = {model}
        for owner, model_state in models.items():
            for relation in model_state.fields.values():
                if relation.remote_field:
                    ends = {owner, get_related_model(relation, owner)}
                    if model in ends:
                        neighbors |= ends
        return any(self.has_model(neighbor, models) for neighbor in neighbors)

    def find_assigned(self) -> set[str]:
        """Return the names that evidently get a value, in lower case."""
        names = []
        for text in self.strings:
            for column, columns in _ASSIGNED_COLUMNS.findall(text):
                names += re.findall(r"\w+", column or columns)
        for function in self.functions:
            names += _find_assigned(function)
        return {name.lower() for name in names}

    def _find_origins(self, model: ModelKey, models: Models) -> Iterator[ModelKey]:
        """Yield the models from which the code may get to the rows of a model.

        These are its subclasses, the base of a proxy, and the other ends of the
        mentioned relations. A many-to-many field also leads to its ``through`` model.
        """
        is_proxy = get_options(model, models).get("proxy")
        proxied = models[model].bases if is_proxy else ()
        for owner, model_state in models.items():
            if ".".join(model) in model_state.bases or ".".join(owner) in proxied:
                yield owner
            for name, relation in model_state.fields.items():
                if not relation.remote_field:
                    continue
                target = get_related_model(relation, owner)
                through = getattr(relation.remote_field, "through", None)
                is_through = through and resolve_relation(through, *owner) == model
                if (target == model or is_through) and self._has_word(name):
                    yield owner
                if owner == model or is_through:
                    reverse_names = get_reverse_names(owner, relation, models)
                    if self._has_word(*reverse_names):
                        yield target

    def _names_model(self, model: ModelKey, models: Models) -> bool:
        app_label, name = model
        if self._has_word(get_table(model, models)):
            return True
        if f"{app_label}.{name}" in self.strings:
            return True
        is_imported = model in models and models[model].name in self.names
        if name not in self.strings and not is_imported:
            return False
        # Several apps may have a model of this name.
        labels = {label for label, other_name in models if other_name == name}
        return app_label in self.strings or self.strings.isdisjoint(labels)

    def _has_word(self, *words: str) -> bool:
        return any(word.lower() in self.words for word in words)


def _find_assigned(function: FunctionType) -> Iterator[str]:
    """Yield the attributes, keyword arguments and keys that may get a copied value."""
    for node in read_nodes(function):
        match node:
            case ast.Attribute(ctx=ast.Store()):
                yield node.attr
            case ast.Call() if ast.unparse(node.func).split(".")[-1] not in _FILTERS:
                yield from (
                    keyword.arg
                    for keyword in node.keywords
                    if keyword.arg and not isinstance(keyword.value, ast.Constant)
                )
            case ast.Dict(keys=keys):
                yield from (str(k.value) for k in keys if isinstance(k, ast.Constant))


def read_mentions(
    info: OperationInfo,
    judged: JudgedMigration,
    *,
    only_copies: bool = False,
    is_backward: bool = False,
    reads_objects: bool = True,
) -> Mentions:
    """Return the text of a ``RunSQL``, a ``RunPython`` or a custom operation.

    ``judged`` is its migration. With ``only_copies``, leave out the SQL statements that
    can't copy a value. With ``is_backward``, read what reverts the operation.
    Without ``reads_objects``, leave out the classes and instances that the code uses.
    """
    operation = info.operation
    if info.is_sql:
        sql = info.reverse_sql if is_backward else info.sql
        mentions = Mentions(why_unreadable=dynamic_code.explain_sql(sql))
        for statement in parse(sql):
            if not only_copies or statement.search(dynamic_code.COPIES):
                mentions.add_string(statement.sql)
        return mentions
    reader = _Reader(get_package(type(judged.migration)), reads_objects=reads_objects)
    other_direction = "code" if is_backward else "reverse_code"
    for name, value in vars(operation).items():
        # Django keeps all arguments once more, for deconstruct().
        if name != other_direction and not name.startswith("_constructor"):
            reader.read(value)
    cls = type(operation)
    if cls is not RunPython:
        reader.read(cls.database_backwards if is_backward else cls.database_forwards)
        reader.read(operation)
    explanation = reader.explain_unreadable(judged)
    # A Backfill may have the path of its function.
    from_row = getattr(operation, "from_row", None)
    if isinstance(from_row, str):
        explanation = Explanation(f"it imports {from_row} when it runs")
    reader.mentions.why_unreadable, reader.mentions.reach = explanation
    return reader.mentions


def _get_field_names(judged: JudgedMigration) -> set[str]:
    """Return the names of all fields in the app of a migration."""
    names: set[str] = set()
    for (app_label, _), model_state in judged.models.items():
        if app_label == judged.migration.app_label:
            names.update(model_state.fields)
    return names


class _Reader(CodeReader):
    """Also finds the code of the project that the reading has skipped.

    ``package`` is the top-level package of the migration. It counts as the project's
    code even if it is installed.
    """

    def __init__(self, package: str, *, reads_objects: bool = True) -> None:
        self.package = package
        self.mentions = Mentions()
        super().__init__(self.mentions, reads_objects=reads_objects)

    def explain_unreadable(self, judged: JudgedMigration) -> Explanation:
        """Return why the project's code that was read may use more than it mentions."""
        seen = [value for value in self._seen.values() if type(value) is FunctionType]
        functions = [function for function in seen if self._is_own(function.__module__)]
        for name in self._find_all_unread(judged.models, get_names(functions)):
            return Explanation(f"it uses {name}, which Syzygy doesn't read")
        field_names = _get_field_names(judged)
        return dynamic_code.explain_python(functions, self._is_own, field_names)

    def _find_all_unread(self, models: Models, used_names: set[str]) -> Iterator[str]:
        """Yield the unread code of the values, and of the used models' managers."""
        for value in self._seen.values():
            yield from self._find_unread(value, used_names)
        for model, model_state in models.items():
            for _, manager in model_state.managers:
                names = list(self._find_unread(manager, used_names))
                # has_model() searches all relations, so it is asked last.
                if names and self.mentions.has_model(model, models):
                    yield from names

    def _find_unread(self, value: object, used_names: set[str]) -> Iterator[str]:
        """Yield the names of the project's code in a value that :meth:`read` skips."""
        kind = type(value)
        if kind is ModuleType:
            name = cast("ModuleType", value).__name__
            if self._is_own(name):
                yield name
        elif kind.__module__ == "functools" and hasattr(value, "__wrapped__"):
            # A cached function.
            if self._is_own(value.__wrapped__.__module__):
                yield value.__wrapped__.__name__
        else:
            # The methods of models, managers, operations, and the bases of helpers.
            cls = cast("type", value) if issubclass(kind, type) else kind
            for base in cls.__mro__:
                for name in used_names.intersection(vars(base)):
                    method = vars(base)[name]
                    is_method = isinstance(method, _METHOD_TYPES)
                    is_unread = is_method and id(method) not in self._seen
                    if is_unread and self._is_own(base.__module__):
                        yield f"{base.__name__}.{name}"

    def _is_own(self, module_name: str | None) -> bool:
        """Return whether a module is the project's, or is unknown."""
        if is_library(module_name):
            return False
        package, _, _ = str(module_name).partition(".")
        return package == self.package or not conf.is_third_party_package(package)
