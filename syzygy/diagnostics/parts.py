"""What a diagnostic consists of."""

from collections.abc import Iterator
from dataclasses import KW_ONLY, dataclass, replace
from enum import StrEnum
from textwrap import indent
from typing import TypeAlias

from syzygy.diagnostics.codes import get_headline


class Level(StrEnum):
    """How serious a diagnostic is. Only an error makes a command fail."""

    ERROR = "error"
    WARNING = "warning"
    NOTE = "note"


@dataclass(frozen=True)
class Paragraph:
    """Some sentences, and the list or the code that they introduce."""

    text: str = ""
    _: KW_ONLY
    # These are printed with dashes, and the steps with numbers.
    items: "Prose" = ()
    steps: "Prose" = ()
    # It is never wrapped.
    code: str = ""

    def get_entries(self) -> Iterator[tuple[str, "Paragraph"]]:
        """Yield the items and the steps, each with its dash or its number."""
        for item in get_paragraphs(self.items):
            yield "- ", item
        for number, step in enumerate(get_paragraphs(self.steps), start=1):
            yield f"{number}. ", step


# Any number of paragraphs. A string is a plain paragraph, or none if it is empty.
Prose: TypeAlias = str | Paragraph | tuple["Prose", ...]


def get_paragraphs(prose: Prose) -> tuple[Paragraph, ...]:
    """Return the paragraphs of some prose, in their order."""
    if isinstance(prose, Paragraph):
        return (prose,)
    if isinstance(prose, str):
        return (Paragraph(prose),) if prose else ()
    return tuple(each for part in prose for each in get_paragraphs(part))


def introduce(sentence: str, prose: Prose) -> Prose:
    """Return some prose whose first paragraph begins with one more sentence."""
    first, *others = get_paragraphs(prose)
    return replace(first, text=f"{sentence} {first.text}"), *others


def join_prose(prose: Prose) -> str:
    """Return a line for each paragraph, for a format that has only plain text."""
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
    """What a command says about one place."""

    level: Level
    # By default, that of the code.
    headline: str = ""
    _: KW_ONLY
    # The identifier for "--explain" and for ignore comments, if there is one.
    code: str = ""
    # The identifier of a diagnostic that has no code. It isn't printed.
    name: str = ""
    # "path:line", or the name of a migration.
    location: str = ""
    operation: str = ""
    reason: Prose = ()
    # The first paragraph is the safest action, and each other one is a note.
    advice: Prose = ()

    @property
    def title(self) -> str:
        """What is wrong, in one sentence."""
        return self.headline or get_headline(self.code)

    @property
    def label(self) -> str:
        """The level and the code, such as "error[long-lock]"."""
        return f"{self.level}[{self.code}]" if self.code else self.level

    @property
    def place(self) -> str:
        """The location and the operation, as far as they are known."""
        return ": ".join(filter(None, [self.location, self.operation]))

    @property
    def help(self) -> Prose:
        """The safest action, if there is any advice."""
        return get_paragraphs(self.advice)[:1]

    @property
    def notes(self) -> tuple[Paragraph, ...]:
        """The rest of the advice."""
        return get_paragraphs(self.advice)[1:]
