"""The one shape in which the commands print errors, warnings and notes.

::

    level[code]: What is wrong, in one sentence.
      --> path:line: The operation
        Why, with the names.
        help: The safest action.
                Code or SQL, on lines of its own.
        note: Anything else.

The text has whole lines and no colors, as a log needs it. ``layout.py`` adapts it to a
terminal.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import KW_ONLY, dataclass
from enum import StrEnum
from textwrap import dedent, indent

from django.core.management import CommandError

from syzygy.exceptions import AmbiguousStage, StageError
from syzygy.utils.codes import get_headline

# That of the reason and of the advice, relative to the headline.
DETAILS_INDENT = "    "


class Level(StrEnum):
    """How serious a diagnostic is. Only an error makes a command fail."""

    ERROR = "error"
    WARNING = "warning"
    NOTE = "note"


@dataclass(frozen=True)
class Diagnostic:
    """What a command says about one place.

    In ``reason`` and ``advice``, each line is a paragraph. An indented line belongs to
    the paragraph above it, and is either an item ("- " or "1. ") or code. The first
    paragraph of ``advice`` is the safest action, and each other one becomes a note.
    """

    level: Level
    # By default, that of the code.
    headline: str = ""
    _: KW_ONLY
    # The identifier for "--explain" and for ignore comments, if there is one.
    code: str = ""
    # "path:line", or the name of a migration.
    location: str = ""
    operation: str = ""
    reason: str = ""
    advice: str = ""

    @property
    def heading(self) -> str:
        """The first line: the level, the code and the headline."""
        label = f"{self.level}[{self.code}]" if self.code else self.level
        return f"{label}: {self.headline or get_headline(self.code)}"

    @property
    def place(self) -> str:
        """The location and the operation, as far as they are known."""
        return ": ".join(filter(None, [self.location, self.operation]))

    def __str__(self) -> str:
        """Return the text of this diagnostic alone."""
        [text] = render([self])
        return text


def render(diagnostics: Iterable[Diagnostic]) -> list[str]:
    """Return a text for each cause, with all its places.

    Diagnostics have one cause if they have the same first line and the same action.
    Causes with the same first line don't repeat each other's notes.
    """
    causes: dict[tuple[str, str], list[Diagnostic]] = {}
    for diagnostic in diagnostics:
        action, _ = split_advice(diagnostic.advice)
        causes.setdefault((diagnostic.heading, action), []).append(diagnostic)
    texts = []
    printed_notes = set()
    for (heading, action), related in causes.items():
        lines = [heading, *_format_places(related)]
        if action:
            lines.append(_format_advice("help", action))
        for diagnostic in related:
            _, notes = split_advice(diagnostic.advice)
            for note in notes:
                if (heading, note) not in printed_notes:
                    printed_notes.add((heading, note))
                    lines.append(_format_advice("note", note))
        texts.append("\n".join(lines))
    return texts


def count_diagnostics(diagnostics: Iterable[Diagnostic], level: Level) -> int:
    """Return how many texts of a level :func:`render` returns."""
    return len(render(each for each in diagnostics if each.level is level))


def split_advice(advice: str) -> tuple[str, list[str]]:
    """Return the action, or "" if there is no advice, and the notes."""
    action, *notes = _split_paragraphs(advice) or [""]
    return action, notes


def as_code(code: str) -> str:
    """Return code or SQL for the lines below a paragraph, where it isn't wrapped."""
    return indent(code, "  ")


def _split_paragraphs(text: str) -> list[str]:
    return [each for each in re.split(r"\n(?! )", text) if each]


def _format_places(related: Sequence[Diagnostic]) -> Iterator[str]:
    """Yield the places with their reasons. What all reasons say comes once, last."""
    reasons = [_split_paragraphs(diagnostic.reason) for diagnostic in related]
    common = [each for each in reasons[0] if all(each in other for other in reasons)]
    own_reasons: dict[str, list[str]] = {}
    for diagnostic, paragraphs in zip(related, reasons, strict=True):
        own = own_reasons.setdefault(diagnostic.place, [])
        text = "\n".join(each for each in paragraphs if each not in common)
        if text and text not in own:
            own.append(text)
    places_by_reason: dict[str, list[str]] = {}
    for place, own in own_reasons.items():
        places_by_reason.setdefault("\n".join(own), []).append(place)
    # These come last, or the reason of the next place would seem to be theirs.
    places_by_reason["\n".join(common)] = places_by_reason.pop("", [])
    for reason, places in places_by_reason.items():
        for place in filter(None, places):
            yield f"  --> {place}"
        if reason:
            yield indent(reason, DETAILS_INDENT)


def _format_advice(label: str, paragraph: str) -> str:
    prefix = f"{DETAILS_INDENT}{label}: "
    sentences, newline, lines = paragraph.partition("\n")
    if lines.lstrip().startswith(("- ", "1. ")):
        lines = dedent(lines)  # Only code needs its indentation to stand out.
    return prefix + sentences + newline + indent(lines, " " * len(prefix))


def make_error(headline: str, advice: str, *, reason: str = "") -> CommandError:
    """Return an error that has no code.

    Django prints "CommandError:" before the headline, in the place of the level.
    """
    diagnostic = Diagnostic(Level.ERROR, headline, reason=reason, advice=advice)
    return CommandError(str(diagnostic).removeprefix(f"{Level.ERROR}: "))


def make_refusal(diagnostic: Diagnostic, outcome: str) -> CommandError:
    """Return the error for a diagnostic whose location is the refused migration.

    ``outcome`` says in which state the database is.
    """
    return CommandError(
        f"{diagnostic.location} is refused.\n\n{diagnostic}\n\n{outcome}"
    )


def diagnose_stage_error(error: StageError, code: str = "") -> Diagnostic:
    """Return an error as a diagnostic. By default, its class decides on the code."""
    default = (
        "ambiguous-stage" if isinstance(error, AmbiguousStage) else "ambiguous-plan"
    )
    return Diagnostic(
        Level.ERROR,
        code=code or default,
        location=str(error.migration),
        reason=error.reason,
        advice=error.fix,
    )
