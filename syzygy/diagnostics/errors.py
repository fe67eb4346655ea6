"""The exception that carries diagnostics to the place where they are printed."""

from collections.abc import Iterable
from typing import Self

from django.core.management import CommandError
from django.db.migrations import Migration
from django.db.migrations.operations.base import Operation

from syzygy.diagnostics.layout import PLAIN, Layout, render
from syzygy.diagnostics.parts import Diagnostic, Level, Prose


class DiagnosedError(CommandError):
    """An error whose message consists of diagnostics.

    They stand between a ``summary`` and an ``outcome``, which says in which state the
    database is. Without a summary, their "error:" is omitted, because Django prints
    "CommandError:" there.
    """

    # What is refused, if the traceback doesn't show it.
    migration: Migration | None = None
    operation: Operation | None = None

    def __init__(
        self,
        summary: str,
        diagnostics: Iterable[Diagnostic] = (),
        outcome: str = "",
        *,
        returncode: int = 1,
    ) -> None:
        self.summary = summary
        self.diagnostics = list(diagnostics)
        self.outcome = outcome
        self.notes: list[str] = []
        super().__init__(self.format(), returncode=returncode)

    def append_notes(self, notes: Iterable[str]) -> None:
        """Add lines to the message, because Django prints no notes of an error."""
        self.notes += notes
        self.args = (self.format(),)

    def format(self, layout: Layout = PLAIN) -> str:
        """Return the message. Only its diagnostics are wrapped here."""
        texts = render(self.diagnostics, layout, has_labels=bool(self.summary))
        lines = ["\n\n".join(filter(None, [self.summary, *texts, self.outcome]))]
        for note in self.notes:
            if isinstance(note, DiagnosedNote):
                lines += render([note.diagnostic], layout)
            else:
                lines.append(note)
        return "\n".join(lines)


class DiagnosedNote(str):
    """A diagnostic for ``add_note()`` of any error, which accepts only strings."""

    __slots__ = ("diagnostic",)
    diagnostic: Diagnostic

    @classmethod
    def of(cls, diagnostic: Diagnostic) -> Self:
        """Return the note for a diagnostic."""
        note = cls(*render([diagnostic]))
        note.diagnostic = diagnostic
        return note


def make_error(
    name: str, headline: str, advice: Prose = (), *, reason: Prose = ()
) -> DiagnosedError:
    """Return an error that no comment can ignore, so it has a ``name`` and no code."""
    error = Diagnostic(Level.ERROR, headline, name=name, reason=reason, advice=advice)
    return DiagnosedError("", [error])


def make_refusal(diagnostic: Diagnostic, outcome: str = "") -> DiagnosedError:
    """Return the error for a diagnostic whose location is the refused migration."""
    return DiagnosedError(f"{diagnostic.location} is refused.", [diagnostic], outcome)
