"""Reads what a command advises for a rollback, as somebody on call would."""

import re
import shlex
from collections.abc import Callable

_CONDITION = re.compile(r"^[\s#-]*If that release ((?:has|lacks) .*)", re.MULTILINE)


def find_commands(text: str) -> list[list[str]]:
    """Return the arguments of each ``--undo`` command that has a line of its own."""
    lines = re.findall(r"^ +migrate (.*--undo .*)", text, re.MULTILINE)
    return [shlex.split(line) for line in lines]


def has_conditions(text: str) -> bool:
    """Return whether the advice depends on the release that you return to."""
    return _CONDITION.search(text) is not None


def any_condition_holds(text: str, has: Callable[[str], bool]) -> bool:
    """Return whether a release meets a condition. See :func:`choose` for ``has``."""
    return any(_holds(condition, has) for condition in _CONDITION.findall(text))


def choose(text: str, has: Callable[[str], bool]) -> list[list[str]]:
    """Return the commands that lead back to a release. It may need none.

    ``has`` says whether that release has a migration, such as "shop.0002_size". Raises
    ``LookupError`` if there are conditions, and not exactly one of them holds.
    """
    _, *parts = _CONDITION.split(text)
    if not parts:
        return find_commands(text)
    choices = [
        find_commands(commands)
        for condition, commands in zip(parts[::2], parts[1::2], strict=True)
        if _holds(condition, has)
    ]
    if len(choices) != 1:
        raise LookupError(f"{len(choices)} conditions hold.")
    return choices[0]


def _holds(condition: str, has: Callable[[str], bool]) -> bool:
    required, _, forbidden = condition.partition("lacks ")
    present = re.findall(r"\w+\.\w+", required)
    absent = re.findall(r"\w+\.\w+", forbidden)
    return all(map(has, present)) and not any(map(has, absent))
