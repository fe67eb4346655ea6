"""Read what an operation runs in one direction, however it reaches its helpers."""

from dataclasses import replace
from functools import cached_property
from weakref import WeakKeyDictionary

from django.db.migrations import RunPython, RunSQL
from django.db.migrations.operations.base import Operation

from syzygy.analysis.code.code_text import CodeText, is_library
from syzygy.analysis.code.dynamic_code import (
    computes_model_names,
    explain_python,
    explain_unfollowed,
)
from syzygy.analysis.code.layers import Layer
from syzygy.analysis.operation_info import OperationInfo
from syzygy.analysis.sql.text import parse
from syzygy.analysis.sql.writes import explain_sql

# Functions that let Python code run SQL, or drop or rename part of the schema.
_CHANGING_SCHEMA = {
    "alter_db_table",
    "alter_field",
    "call_command",
    "database_forwards",
    "delete_model",
    "execute",
    "remove_field",
}
# Python code that calls none of these is assumed to only read or delete rows.
_WRITING_METHODS = {
    "bulk_create",
    "create",
    "get_or_create",
    "bulk_update",
    "save",
    "update",
    "update_or_create",
    "add",
    "set",
    "execute",
    "executemany",
}
# An entry lasts as long as its OperationInfo, so a Reading mustn't refer to that.
_readings: WeakKeyDictionary[OperationInfo, dict[bool, Reading]] = WeakKeyDictionary()


def read_operation(info: OperationInfo, *, is_backward: bool = False) -> Reading:
    """Read an operation's code or its reverse. Don't modify the shared result."""
    known = _readings.setdefault(info, {})
    if is_backward not in known:
        known[is_backward] = Reading(info, is_backward=is_backward)
    return known[is_backward]


def read_words(info: OperationInfo) -> set[str]:
    """Return the lowercase words in an operation's arguments, in both directions."""
    backward = read_operation(info, is_backward=True)
    return read_operation(info).objects.text.words | backward.objects.text.words


class Reading:
    """An operation's code in one direction, in two layers that are read on demand.

    Neither layer can stand in for the other. A model's name may come from an object,
    such as a library's settings, but that object also brings in all of the library's
    calls, which the operation never makes.
    """

    def __init__(self, info: OperationInfo, *, is_backward: bool) -> None:
        self.operation = info.operation
        self.sql = info.reverse_sql if is_backward else info.sql
        self._app_label = info.app_label
        self._roots = _find_roots(info.operation, is_backward=is_backward)

    @cached_property
    def calls(self) -> Layer:
        """What the code calls."""
        return Layer(self._roots, self._app_label)

    @cached_property
    def objects(self) -> Layer:
        """What the code calls, plus everything in the objects that it uses."""
        return Layer(self._roots, self._app_label, self.calls)

    @cached_property
    def text(self) -> CodeText:
        """The SQL statements, or else the calls with the strings of both layers."""
        if not isinstance(self.operation, RunSQL):
            calls = self.calls.text
            return replace(calls, strings=calls.strings | self.objects.text.strings)
        text = CodeText()
        for statement in parse(self.sql):
            text.add_string(statement.sql)
        return text

    @cached_property
    def why_unfollowed(self) -> str:
        """Why the code runs other code that can't be read, or "" if it doesn't."""
        calls = self.calls
        functions = calls.text.functions
        return explain_unfollowed(f for f in functions if calls.is_own(f.__module__))

    @property
    def may_change_schema(self) -> bool:
        """Whether Python code may run SQL or edit the schema."""
        return not _CHANGING_SCHEMA.isdisjoint(self.objects.text.names)

    @property
    def may_store(self) -> bool:
        """Whether Python code may insert or update rows."""
        return not _WRITING_METHODS.isdisjoint(self.objects.text.names)

    @property
    def may_delete(self) -> bool:
        """Whether Python code may delete rows through their models."""
        return "delete" in self.objects.text.names

    @property
    def may_use_any_model(self) -> bool:
        """Whether the code, or any library's, may use a model without naming it."""
        text = self.objects.text
        explanation = explain_python(
            text.functions,
            is_own=lambda module: not is_library(module),
            field_names=(),
            lazy_imports=text.lazy_imports,
        )
        if explanation.reason or explain_sql(self.sql) or text.uses_model_class:
            return True
        # The model's name could come from a row or a setting.
        return computes_model_names(text.functions)


def _find_roots(operation: Operation, *, is_backward: bool) -> list[object]:
    """Return the arguments and the method that an operation runs in one direction."""
    skipped = ("code", "sql") if is_backward else ("reverse_code", "reverse_sql")
    roots = [
        value
        for name, value in vars(operation).items()
        # _constructor_args is Django's copy of all the arguments, for deconstruct().
        if name not in skipped and not name.startswith("_constructor")
    ]
    cls = type(operation)
    if cls is not RunPython:
        method = cls.database_backwards if is_backward else cls.database_forwards
        roots += [method, operation]
    return roots
