"""Lists the places that have a problem, and prints each piece of advice once."""

from collections import Counter
from collections.abc import Iterable
from itertools import chain, groupby
from textwrap import dedent, indent, shorten
from typing import NamedTuple

_DETAILS_INDENT = "    "
# How many characters are quoted to refer to a passage that was printed before.
_QUOTE_WIDTH = 40


class Occurrence(NamedTuple):
    """A line that says where a problem is, and the text that belongs below it."""

    heading: str
    reason: str = ""
    advice: str = ""


def group_places(places: Iterable[Occurrence]) -> list[list[str]]:
    """Return the text of each place, in groups of places with common details.

    The first details of a group are complete, and the others omit what is common. Equal
    details are printed once, below the last of their headings.
    """
    headings: dict[tuple[str, ...], list[str]] = {}
    for place in dict.fromkeys(places):  # Without duplicates.
        details = (*_split(place.reason), *_split(place.advice))
        headings.setdefault(details, []).append(place.heading)
    bare_headings = headings.pop((), [])

    counts = Counter(chain.from_iterable(headings))
    printed: set[str] = set()
    groups: dict[tuple[str, ...], list[str]] = {}
    for details, texts in headings.items():
        common = tuple(passage for passage in details if counts[passage] > 1)
        if common in groups:
            passages = [passage for passage in details if passage not in common]
            passages.append("Otherwise as above.")
        else:
            passages = [_abbreviate(passage, printed) for passage in details]
        printed.update(details)
        texts[-1] += f"\n{_join(passages)}"
        groups.setdefault(common or details, []).extend(texts)
    # These come last, or the details of the next place would seem to be theirs.
    if bare_headings:
        groups[()] = bare_headings
    return list(groups.values())


def describe_places(places: Iterable[Occurrence]) -> list[str]:
    """Return the texts of :func:`group_places` in one list."""
    return [text for group in group_places(places) for text in group]


def _split(text: str) -> list[str]:
    """Return the passages of a text: its lines, and its blocks of indented lines."""
    passages: list[str] = []
    lines = text.splitlines()
    for is_indented, group in groupby(lines, key=lambda line: line.startswith(" ")):
        if is_indented:
            passages.append("\n".join(group))
        else:
            passages.extend(group)
    return passages


def _abbreviate(passage: str, printed: set[str]) -> str:
    """Shorten a passage that was printed before, if its first words identify it."""
    quote = shorten(passage, _QUOTE_WIDTH, placeholder="")
    matches = [earlier for earlier in printed if earlier.startswith(quote)]
    if matches == [passage] and quote != passage:
        return f"{quote} ... (see above)"
    return passage


def _join(passages: Iterable[str]) -> str:
    lines = []
    is_introduced = False
    for passage in passages:
        lines.append(passage if is_introduced else dedent(passage))
        is_introduced = passage.endswith(":")
    return indent("\n".join(lines), _DETAILS_INDENT)
