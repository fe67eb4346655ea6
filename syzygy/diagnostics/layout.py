"""Turns diagnostics into whole lines for a log, text for a terminal, or JSON."""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from textwrap import indent

from django.core.management.color import Style, no_style

from syzygy.diagnostics.parts import (
    Diagnostic,
    Level,
    Paragraph,
    get_paragraphs,
    join_prose,
)

# Longer lines are hard to read, even on a wide terminal.
MAX_WIDTH = 100
# That of the reason and of the advice, relative to the headline.
DETAILS_INDENT = 4
# Django's name for the color of each label.
_ROLES = {
    "error": "ERROR",
    "warning": "WARNING",
    "help": "SUCCESS",
    "note": "MIGRATE_HEADING",
}
# No line ends within a short quotation, such as a command, an assignment or "-v 2".
_WORD = re.compile(r'(?:"[^"]{0,65}"| = |-v \d|\S)+')


@dataclass(frozen=True)
class Layout:
    """The ``width`` of a stream in columns, if it is limited, and its colors."""

    width: int | None = None
    style: Style = field(default_factory=no_style)

    def wrap(self, text: str, prefix: str = "", hanging: int = 0) -> str:
        """Return a text after a ``prefix``, with ``hanging`` spaces before other lines.

        An indented line may be code, so it stays whole.
        """
        lines: list[str] = []
        for line in text.split("\n"):
            if self.width and not line.startswith(" "):
                lines += _wrap_line(prefix + line, self.width, hanging)
            else:
                lines.append(prefix + line if line else "")
            prefix = " " * hanging
        return "\n".join(lines)

    def colorize(self, kind: str, text: str) -> str:
        """Return a text in the color of a level, or of "help"."""
        return str(getattr(self.style, _ROLES[kind])(text))


# That of a log.
PLAIN = Layout()


def _wrap_line(line: str, width: int, hanging: int) -> Iterator[str]:
    """Yield the pieces of a line. All but the first get ``hanging`` spaces."""
    prefix = ""
    start = end = 0
    for word in _WORD.finditer(line):
        if end and len(prefix) + word.end() - start > width:
            yield prefix + line[start:end]
            prefix = " " * hanging
            start = word.start()
        end = word.end()
    yield prefix + line[start:]


def group_by_cause(diagnostics: Iterable[Diagnostic]) -> list[list[Diagnostic]]:
    """Return the diagnostics that have the same first line and the same action."""
    causes: dict[object, list[Diagnostic]] = {}
    for each in diagnostics:
        causes.setdefault((each.label, each.title, each.help), []).append(each)
    return list(causes.values())


def count_diagnostics(diagnostics: Iterable[Diagnostic], level: Level) -> int:
    """Return how many texts of a level :func:`render` returns."""
    return len(group_by_cause(each for each in diagnostics if each.level is level))


def diagnostics_as_json(diagnostics: Iterable[Diagnostic]) -> list[dict[str, object]]:
    """Return an object for each distinct diagnostic, for ``json.dumps()``."""
    return [
        {
            "level": each.level.value,
            "code": each.code or None,
            "message": each.title,
            "location": each.location or None,
            "operation": each.operation or None,
            "reason": join_prose(each.reason) or None,
            "help": join_prose(each.help) or None,
            "notes": [join_prose(note) for note in each.notes],
        }
        for each in dict.fromkeys(diagnostics)
    ]


def render(
    diagnostics: Iterable[Diagnostic],
    layout: Layout = PLAIN,
    *,
    margin: int = 0,
    has_labels: bool = True,
) -> list[str]:
    """Return a text for each cause, with all its places, after ``margin`` spaces.

    Causes with the same first line don't repeat each other's notes. Without
    ``has_labels``, the first line is the bare headline, which the caller wraps.
    """
    printer = _Printer(layout, margin)
    texts = []
    printed_notes = set()
    for related in group_by_cause(diagnostics):
        first = related[0]
        lines = [printer.format_heading(first) if has_labels else first.title]
        lines += printer.format_places(related)
        for paragraph in get_paragraphs(first.help):
            lines += printer.format_details(paragraph, "help")
        for diagnostic in related:
            for note in diagnostic.notes:
                if (first.label, first.title, note) not in printed_notes:
                    printed_notes.add((first.label, first.title, note))
                    lines += printer.format_details(note, "note")
        texts.append("\n".join(lines))
    return texts


@dataclass(frozen=True)
class _Printer:
    """Formats the parts of diagnostics that begin after ``margin`` spaces."""

    layout: Layout
    margin: int

    def format_heading(self, diagnostic: Diagnostic) -> str:
        label = f"{diagnostic.label}:"
        prefix = f"{' ' * self.margin}{label} "
        text = self.layout.wrap(diagnostic.title, prefix, self.margin + DETAILS_INDENT)
        return self._color_label(text, diagnostic.level, label)

    def format_places(self, related: Sequence[Diagnostic]) -> Iterator[str]:
        """Yield the places with their reasons. What all say comes once, and last."""
        reasons = [get_paragraphs(diagnostic.reason) for diagnostic in related]
        common = tuple(
            each for each in reasons[0] if all(each in other for other in reasons)
        )
        own_reasons: dict[str, dict[tuple[Paragraph, ...], None]] = {}
        for diagnostic, paragraphs in zip(related, reasons, strict=True):
            own = tuple(each for each in paragraphs if each not in common)
            own_reasons.setdefault(diagnostic.place, {})[own] = None
        places_by_reason: dict[tuple[Paragraph, ...], list[str]] = {}
        for place, distinct in own_reasons.items():
            reason = get_paragraphs(tuple(distinct))
            places_by_reason.setdefault(reason, []).append(place)
        # These come last, or the reason of the next place would seem to be theirs.
        places_by_reason[common] = places_by_reason.pop((), [])
        for reason, places in places_by_reason.items():
            for place in filter(None, places):
                yield f"{' ' * self.margin}  --> {place}"
            for paragraph in reason:
                yield from self.format_details(paragraph)

    def format_details(self, paragraph: Paragraph, kind: str = "") -> list[str]:
        """Return a paragraph of the reason, or one of a ``kind`` of advice."""
        prefix = " " * (self.margin + DETAILS_INDENT)
        if not kind:
            return list(self._format_paragraph(paragraph, prefix))
        first, *others = self._format_paragraph(paragraph, f"{prefix}{kind}: ")
        return [self._color_label(first, kind, f"{kind}:"), *others]

    def _format_paragraph(self, paragraph: Paragraph, prefix: str) -> Iterator[str]:
        spaces = " " * len(prefix)
        if paragraph.text:
            yield self.layout.wrap(paragraph.text, prefix, len(prefix))
        for mark, entry in paragraph.get_entries():
            yield from self._format_paragraph(entry, spaces + mark)
        if paragraph.code:
            yield indent(paragraph.code, f"{spaces}  ")

    def _color_label(self, text: str, kind: str, label: str) -> str:
        # The label is colored last, because its escape codes take no columns.
        return text.replace(label, self.layout.colorize(kind, label), 1)
