"""The ``Diagnostic`` class and the building blocks for its text."""

from collections.abc import Iterator
from dataclasses import KW_ONLY, dataclass, replace
from enum import StrEnum
from textwrap import indent

from syzygy.diagnostics.codes import HEADLINES, get_rule_headline


class Level(StrEnum):
    """How serious a diagnostic is. Only an error makes a command fail."""

    ERROR = "error"
    WARNING = "warning"
    NOTE = "note"


@dataclass(frozen=True)
class Paragraph:
    """A paragraph of text, optionally followed by a list or a code sample."""

    text: str = ""
    _: KW_ONLY
    # Items are printed as a bulleted list, and steps as a numbered list.
    items: Prose = ()
    steps: Prose = ()
    # Code is never wrapped.
    code: str = ""

    def get_entries(self) -> Iterator[tuple[str, Paragraph]]:
        """Yield a (bullet or number, paragraph) pair for each item and step."""
        for item in get_paragraphs(self.items):
            yield "- ", item
        for number, step in enumerate(get_paragraphs(self.steps), start=1):
            yield f"{number}. ", step


# Any number of paragraphs. A string counts as one plain paragraph unless it's empty.
type Prose = str | Paragraph | tuple["Prose", ...]


def get_paragraphs(prose: Prose) -> tuple[Paragraph, ...]:
    """Flatten ``prose`` into a tuple of paragraphs."""
    if isinstance(prose, Paragraph):
        return (prose,)
    if isinstance(prose, str):
        return (Paragraph(prose),) if prose else ()
    return tuple(paragraph for part in prose for paragraph in get_paragraphs(part))


def introduce(sentence: str, prose: Prose) -> Prose:
    """Return ``prose`` with ``sentence`` added to the start of its first paragraph."""
    first, *others = get_paragraphs(prose)
    return replace(first, text=f"{sentence} {first.text}"), *others


def join_prose(prose: Prose) -> str:
    """Convert ``prose`` to plain text, starting each paragraph on a new line."""
    lines = []
    for paragraph in get_paragraphs(prose):
        lines.append(paragraph.text)
        for mark, entry in paragraph.get_entries():
            lines.append(f"  {mark}{entry.text}")
            lines.append(indent(entry.code, " " * (len(mark) + 4)))
        lines.append(indent(paragraph.code, "  "))
    return "\n".join(filter(None, lines))


@dataclass(frozen=True)
class Diagnostic:
    """A single error, warning, or note reported by a command."""

    level: Level
    # This is optional if the code has a standard headline in codes.py.
    headline: str = ""
    _: KW_ONLY
    # A code such as "long-lock", if there is one. Users can pass it to "--explain" or
    # put it in an ignore comment.
    code: str = ""
    # An internal identifier for diagnostics that have no code. It's never printed.
    name: str = ""
    # "path:line", or the name of a migration.
    location: str = ""
    operation: str = ""
    reason: Prose = ()
    # The first paragraph, printed as "help:", should be the safest thing to do. Each of
    # the others is printed as a "note:".
    advice: Prose = ()

    def __post_init__(self) -> None:
        """Raise ``ValueError`` if the headline is missing and can't be looked up."""
        if self.code and not self.headline and self.code not in HEADLINES:
            raise ValueError(
                f'A Diagnostic with the code "{self.code}" needs a headline. Pass the '
                "HEADLINE from its check's module."
            )

    @property
    def title(self) -> str:
        """What is wrong, in one sentence."""
        return self.headline or get_rule_headline(self.code)

    @property
    def label(self) -> str:
        """The level and the code, such as "error[long-lock]"."""
        return f"{self.level}[{self.code}]" if self.code else self.level

    @property
    def place(self) -> str:
        """The location and the operation, leaving out whichever isn't known."""
        return ": ".join(filter(None, [self.location, self.operation]))

    @property
    def help(self) -> Prose:
        """The first paragraph of the advice, if any, which gives the safest fix."""
        return get_paragraphs(self.advice)[:1]

    @property
    def notes(self) -> tuple[Paragraph, ...]:
        """The paragraphs of the advice after the first, each printed as a "note:"."""
        return get_paragraphs(self.advice)[1:]
