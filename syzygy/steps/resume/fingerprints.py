"""Digests that show whether an operation or a statement was edited.

A fingerprint is the same in each process. So it has no addresses, doesn't depend on the
order of a set, and has the name of a callable default instead of its value.
"""

import datetime
import json
from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from functools import partial
from hashlib import sha256
from pathlib import PurePath
from types import CodeType
from typing import Any
from uuid import UUID

from django.db.migrations import CreateModel, RunPython, RunSQL
from django.db.migrations.operations import AlterModelOptions
from django.db.migrations.operations.base import Operation
from django.db.models import Field
from django.utils.functional import Promise

from syzygy.utils import code
from syzygy.utils.sql.text import parse

# Django lists these among the options that don't affect a column, but they affect the
# SQL that creates it.
_FIELD_OPTIONS_WITH_SQL = {"blank", "db_column", "on_delete"}
_MODEL_OPTIONS_WITHOUT_SQL = set(AlterModelOptions.ALTER_OPTION_KEYS) - {"managed"}
_PRINTABLE_TYPES = (
    bytes,
    datetime.date,
    datetime.time,
    datetime.timedelta,
    Decimal,
    Enum,
    Promise,
    PurePath,
    UUID,
)
_DIGEST_LENGTH = 32


def make_digest(*values: object) -> str:
    """Return a digest of values, which may be the arguments of an operation."""
    text = json.dumps(_simplify(values))
    return sha256(text.encode()).hexdigest()[:_DIGEST_LENGTH]


def add_statement(digest: str, sql: object, params: object) -> str:
    """Return the digest of a user's statements, given that of all but the last one."""
    return make_digest(digest, _simplify_sql(str(sql)), params)


def get_fingerprint(operation: Operation, *, is_backward: bool) -> str:
    """Return a digest of what an operation does to the database in one direction."""
    if code.is_custom(operation):
        # Take the arguments of its constructor. Its own deconstruct() may not work.
        _, args, options = Operation.deconstruct(operation)
    else:
        _, args, options = operation.deconstruct()
    if type(operation) is RunSQL:
        options = _describe_sql(operation, is_backward=is_backward)
    elif type(operation) is RunPython:
        function = operation.reverse_code if is_backward else operation.code
        options = {"code": _describe_function(function), "hints": operation.hints}
    elif type(operation) is CreateModel:
        model_options = {
            name: value
            for name, value in operation.options.items()
            if name not in _MODEL_OPTIONS_WITHOUT_SQL
        }
        options = {**options, "options": model_options, "managers": []}
    method = type(operation).database_forwards
    if is_backward:
        method = type(operation).database_backwards
    # The code of Django and of Syzygy is left out, so that they can be upgraded.
    is_custom = code.get_package(method) not in code.KNOWN_PACKAGES
    own_code = _describe_function(method) if is_custom else None
    return make_digest(type(operation).__name__, args, options, own_code)


def _describe_sql(operation: RunSQL, *, is_backward: bool) -> dict[str, object]:
    sql = operation.reverse_sql if is_backward else operation.sql
    items: Any = sql if isinstance(sql, (list, tuple)) else [sql]
    statements = []
    for item in items:
        if isinstance(item, (list, tuple)):
            statements += [*_simplify_sql(str(item[0])), *item[1:]]
        else:
            statements += _simplify_sql(str(item))
    return {
        "sql": statements,
        "hints": operation.hints,
        "state_operations": operation.state_operations,
    }


def _simplify_sql(sql: str) -> list[str]:
    """Return the statements of a script, without comments and layout."""
    return [statement.sql for statement in parse(sql, "mysql")]


def _describe_function(function: object) -> object:
    """Return a function with its bytecode, which comments and layout don't change."""
    if isinstance(function, partial):
        return [_describe_function(function.func), function.args, function.keywords]
    return [function, getattr(function, "__code__", None)]


def _simplify(value: Any) -> object:
    """Return a value as JSON can store it."""
    if value is None or isinstance(value, (str, int, float)):
        return value
    if isinstance(value, (list, tuple)):
        return [_simplify(item) for item in value]
    if isinstance(value, (set, frozenset)):
        return sorted(json.dumps(_simplify(item)) for item in value)
    if isinstance(value, Mapping):
        return sorted(json.dumps(_simplify(item)) for item in value.items())
    if isinstance(value, CodeType):
        return _simplify([value.co_code, value.co_consts, value.co_names])
    if isinstance(value, Field):
        return _simplify_field(value)
    if isinstance(value, _PRINTABLE_TYPES):
        return str(value)
    if isinstance(value, partial):
        return _simplify([value.func, value.args, value.keywords])
    if hasattr(value, "deconstruct") and not isinstance(value, type):
        # Django raises ValueError for an object that it can't write into a file.
        with suppress(ValueError):
            return _simplify(value.deconstruct())
    return getattr(value, "__name__", type(value).__name__)


def _simplify_field(field: Field) -> object:
    _, path, args, options = field.deconstruct()
    ignored = set(field.non_db_attrs) - _FIELD_OPTIONS_WITH_SQL
    relevant = {name: value for name, value in options.items() if name not in ignored}
    return _simplify([path, args, relevant])
