"""Compare SQL that Python may have built from a set, whose order varies by process."""

import re

_STRING = r"'(?:[^'\\]|\\.|'')*+'"
_LITERAL = rf"(?:{_STRING}|[^\s,()'])++"
_IN_LIST = rf"(?<= IN \() ?{_LITERAL}(?:, +{_LITERAL})*+"
_RESULT = rf"(?:{_STRING}|(?!\b(?:CASE|ELSE|END|WHEN)\b)[^'])++"
_BRANCH = rf"WHEN {{}} = +{_LITERAL}\)? THEN {_RESULT}(?!CASE)"
# The order of a CASE's branches only matters if two of them can match the same row.
# They can't if each compares the same column with another literal.
_BRANCHES = _BRANCH.format(r"(?P<column>\S+)") + f"(?:{_BRANCH.format('(?P=column)')})+"


def contains(sql: str, expression: str) -> bool:
    """Return whether SQL contains an expression, whatever the order of its sets."""
    return expression in sql or _sort(expression) in _sort(sql)


def _sort(sql: str) -> str:
    def sort_items(match: re.Match[str]) -> str:
        return ", ".join(sorted(re.findall(_LITERAL, match[0])))

    def sort_branches(match: re.Match[str]) -> str:
        return "".join(sorted(re.findall(_BRANCH.format(r"\S+"), match[0])))

    return re.sub(_BRANCHES, sort_branches, re.sub(_IN_LIST, sort_items, sql))
