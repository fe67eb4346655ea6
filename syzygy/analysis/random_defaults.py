"""Tell whether a field's default is meant to be random, without calling it."""

import re
from collections.abc import Iterator
from functools import partial
from inspect import getattr_static
from types import BuiltinFunctionType, FunctionType
from typing import cast

from django.db.models import Model
from django.utils.functional import LazyObject

from syzygy.analysis.code_text import CodeReader, CodeText, is_library
from syzygy.analysis.deferred_imports import ImportFollower

# The names of functions and modules that generate random values.
_RANDOM = re.compile(
    r"random|randbits|^rand(int|range|bytes)|^secrets$|^token_(hex|bytes|urlsafe)"
    r"|uuid[14678]|shortuuid|ulid|nanoid"
    r"|(generate|make|new)_?(\w+_)?(key|secret|token)(?!s)",
    re.IGNORECASE,
)


def is_random(default: object) -> bool:
    """Return whether a field's default is a function that looks meant to be random."""
    return callable(default) and any(map(_RANDOM.search, _find_names(default)))


def _find_names(default: object) -> Iterator[str]:
    """Yield the names that a default and its helpers use, whatever their aliases."""
    function = default.func if isinstance(default, partial) else default
    yield getattr(function, "__name__", "")
    package, _, _ = str(getattr(function, "__module__", "")).partition(".")
    reader = CodeReader(CodeText(), reads_objects=False)
    reader.read(default)
    imports = ImportFollower(reader, package)
    # Each helper or method may lead to more of them.
    count = 0
    while count < len(reader.values):
        count = len(reader.values)
        imports.follow()
        _read_used_attributes(reader)
    yield from reader.text.names
    # A library's code isn't read, so only its origin shows that a function is random,
    # as with "from secrets import choice".
    for path in imports.foreign_paths:
        yield from path.split(".")
    for value in reader.values:
        # Use type(), because isinstance() would evaluate a lazy object.
        if type(value) is BuiltinFunctionType:
            yield value.__name__
        elif type(value) is FunctionType and is_library(value.__module__):
            yield from (value.__module__, value.__name__)


def _read_used_attributes(reader: CodeReader) -> None:
    """Read the attributes that the code names, in the classes and objects that it uses.

    An object's other methods may well be random, without affecting the default.
    """
    names = {"__call__", "__init__", "__new__", *reader.text.names}
    for value in list(reader.values):
        cls = cast("type", value) if issubclass(type(value), type) else type(value)
        if not (is_library(cls.__module__) or issubclass(cls, LazyObject | Model)):
            for name in names:
                reader.read(getattr_static(value, name, None))
