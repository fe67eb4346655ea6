"""Tell whether a field's default is meant to be random, without calling it."""

import re
from collections.abc import Iterable, Iterator
from functools import partial
from types import BuiltinFunctionType, FunctionType

from django.utils.functional import LazyObject

from syzygy.analysis.code.code_text import CodeReader, CodeText, is_library
from syzygy.analysis.code.deferred_imports import ImportFollower
from syzygy.utils.provenance import get_package

# The names of functions and modules that generate random values.
_RANDOM = re.compile(
    r"random|randbits|^rand(int|range|bytes)|^secrets$|^token_(hex|bytes|urlsafe)"
    r"|uuid[14678]|shortuuid|ulid|nanoid|^hexdigest$"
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
    reader = _Reader(CodeText())
    reader.read(default)
    # An imported object has many methods that the default doesn't call.
    reader.reads_objects = False
    imports = ImportFollower(reader, get_package(function))
    imports.follow()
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


class _Reader(CodeReader):
    """A reader that skips lazy objects, such as settings that are stored in Redis."""

    def _visit(self, value: object) -> Iterable[object]:
        return [] if issubclass(type(value), LazyObject) else super()._visit(value)
