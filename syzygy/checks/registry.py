"""The list of all checks of ``check_migrations``.

The docstring of a check is its documentation, which ``--explain`` also prints. The
examples in it are bodies of a ``Migration`` class. The tests verify that the check
reports the bad example and accepts the good one.
"""

import inspect
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

_Function = TypeVar("_Function", bound=Callable[..., Any])


class Check(NamedTuple):
    """A function that :func:`check` has registered, and its documentation."""

    function: Callable[..., Any]
    explanation: str
    per_operation: bool


CHECKS: dict[str, Check] = {}


def check(code: str, *, per_operation: bool = True) -> Callable[[_Function], _Function]:
    """Register a check under the ``code`` that reports and ignore comments use.

    The linter calls the function with each ``LintedOperation``, and it yields findings.
    Without ``per_operation``, it examines files or a rollout, and is called by name.
    """

    def register(function: _Function) -> _Function:
        CHECKS[code] = Check(function, inspect.getdoc(function) or "", per_operation)
        return function

    return register
