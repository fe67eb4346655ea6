"""Prints each piece of advice once, below the places that it concerns."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, zip_longest
from textwrap import dedent, indent
from typing import NamedTuple

_DETAILS_INDENT = "    "


class Place(NamedTuple):
    """A line that says where a problem is, and the text that belongs below it."""

    heading: str
    reason: str = ""
    advice: str = ""


class _Entry(NamedTuple):
    """A place with the passages of its details that still have to be printed.

    A passage is a line, or a block of indented lines.
    """

    heading: str
    passages: list[str]
    # The passages that are advice, including those that are printed elsewhere.
    advice: list[str]


def group_places(places: Iterable[Place]) -> list[list[str]]:
    """Return the text of each place, in groups of places with common details.

    A text begins with the heading, and has the details that only this place has. What
    several places have in common follows the last of them.
    """
    entries = []
    for place in dict.fromkeys(places):  # Without duplicates.
        advice = _split(place.advice)
        entries.append(_Entry(place.heading, _split(place.reason) + advice, advice))
    return [_describe_group(group) for group in _partition(entries)]


def describe_places(places: Iterable[Place]) -> list[str]:
    """Return the texts of :func:`group_places` in one list."""
    return [text for group in group_places(places) for text in group]


def _split(text: str) -> list[str]:
    passages: list[str] = []
    lines = text.splitlines()
    for is_indented, group in groupby(lines, key=lambda line: line.startswith(" ")):
        if is_indented:
            passages.append("\n".join(group))
        else:
            passages.extend(group)
    return passages


def _partition(entries: Sequence[_Entry]) -> Iterator[list[_Entry]]:
    """Yield groups of entries, each with a passage that all of them have."""
    remaining = [entry for entry in entries if entry.passages]
    while remaining:
        shared = _find_shared_passage(remaining)
        yield [entry for entry in remaining if shared in entry.passages]
        remaining = [entry for entry in remaining if shared not in entry.passages]
    # These come last, or the details of the next place would seem to be theirs.
    bare = [entry for entry in entries if not entry.passages]
    if bare:
        yield bare


def _find_shared_passage(entries: Sequence[_Entry]) -> str:
    """Return the advice that repeats most often, or else any passage that does."""
    counts: Counter[str] = Counter()
    advice = set()
    for entry in entries:
        counts.update(dict.fromkeys(entry.passages, 1))
        advice.update(entry.advice)
    by_frequency = counts.most_common()
    for passage, count in by_frequency:
        if count > 1 and passage in advice:
            return passage
    passage, _ = by_frequency[0]
    return passage


def _describe_group(entries: Sequence[_Entry]) -> list[str]:
    first, *others = entries
    if all(other.passages == first.passages for other in others):
        texts = [entry.heading for entry in entries]
        if first.passages:
            texts[-1] += f"\n{_join(first.passages)}"
        return texts

    common = [
        passage
        for passage in first.passages
        if all(passage in other.passages for other in others)
    ]
    reduced = []
    for entry in entries:
        own = [passage for passage in entry.passages if passage not in common]
        reduced.append(entry._replace(passages=own))
    texts = [text for group in _partition(reduced) for text in _describe_group(group)]
    details = _join(_refer_to_places(common, first))
    texts[-1] += f"\n  In the {len(entries)} places above:\n{details}"
    return texts


def _refer_to_places(common: Sequence[str], entry: _Entry) -> Iterator[str]:
    """Yield common passages. One that introduces each place's own passage says so."""
    for passage, following in zip_longest(entry.passages, entry.passages[1:]):
        if passage not in common:
            continue
        if passage.endswith(":") and following not in common:
            yield f"{passage.removesuffix(':')} (see above)."
        else:
            yield passage


def _join(passages: Iterable[str]) -> str:
    lines = []
    is_introduced = False
    for passage in passages:
        lines.append(passage if is_introduced else dedent(passage))
        is_introduced = passage.endswith(":")
    return indent("\n".join(lines), _DETAILS_INDENT)
