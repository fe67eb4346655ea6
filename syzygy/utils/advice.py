"""Prints each piece of advice once, below the places that it concerns."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest
from textwrap import dedent, indent
from typing import NamedTuple

_DETAILS_INDENT = "    "
_SENTENCES = re.compile(r'[\w"].*[.?:]')


class Place(NamedTuple):
    """A line that says where a problem is, and the text that belongs below it."""

    heading: str
    reason: str = ""
    advice: str = ""


class _Passage(NamedTuple):
    """A line of prose, or a block: code, a list, or whatever else follows a colon."""

    text: str
    is_block: bool

    @property
    def is_introduction(self) -> bool:
        return not self.is_block and self.text.endswith(":")


class _Entry(NamedTuple):
    """A place with the passages of its details that still have to be printed."""

    heading: str
    passages: list[_Passage]
    # The passages that are advice, including those that are printed elsewhere.
    advice: list[_Passage]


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


def _split(text: str) -> list[_Passage]:
    passages: list[_Passage] = []
    previous = _Passage("", is_block=False)
    for line in text.splitlines():
        is_block = previous.is_introduction or not _SENTENCES.fullmatch(line)
        if is_block and previous.is_block:
            passages[-1] = _Passage(f"{previous.text}\n{line}", is_block=True)
        else:
            passages.append(_Passage(line, is_block))
        previous = passages[-1]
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


def _find_shared_passage(entries: Sequence[_Entry]) -> _Passage:
    """Return the advice that repeats most often, or else any passage that does."""
    counts: Counter[_Passage] = Counter()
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
    details = _join(_refer_to_blocks(common))
    texts[-1] += f"\n  In the {len(entries)} places above:\n{details}"
    return texts


def _refer_to_blocks(common: Sequence[_Passage]) -> Iterator[_Passage]:
    """Yield common passages. One that introduces each place's own block says so."""
    for passage, following in zip_longest(common, common[1:]):
        if passage.is_introduction and not (following and following.is_block):
            sentence = passage.text.removesuffix(":")
            yield _Passage(f"{sentence} (see above).", is_block=False)
        else:
            yield passage


def _join(passages: Iterable[_Passage]) -> str:
    lines = []
    is_introduced = False
    for passage in passages:
        lines.append(passage.text if is_introduced else dedent(passage.text))
        is_introduced = passage.is_introduction
    return indent("\n".join(lines), _DETAILS_INDENT)
