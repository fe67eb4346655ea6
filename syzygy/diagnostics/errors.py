"""A ``CommandError`` that carries diagnostics, and helpers for creating one."""

from collections.abc import Iterable
from typing import Self

from django.core.management import CommandError
from django.db.migrations import Migration
from django.db.migrations.operations.base import Operation

from syzygy.diagnostics.layout import PLAIN, Layout, render
from syzygy.diagnostics.parts import Diagnostic, Level, Prose


class DiagnosedError(CommandError):
    """A ``CommandError`` whose message is built from diagnostics.

    The message consists of the ``summary``, the diagnostics, and the ``outcome``, which
    tells the user what state the database is in. If there's no summary, the diagnostics
    are printed without their "error:" label, since Django already starts the message
    with "CommandError:".
    """

    # The migration and operation that were rejected. Syzygy normally finds them in the
    # error's traceback, so these attributes are only set if they don't appear there.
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
        """Append notes to the message, since Django doesn't print exception notes."""
        self.notes += notes
        self.args = (self.format(),)

    def format(self, layout: Layout = PLAIN) -> str:
        """Return the full message, wrapping only the diagnostics to fit ``layout``."""
        texts = render(self.diagnostics, layout, has_labels=bool(self.summary))
        lines = ["\n\n".join(filter(None, [self.summary, *texts, self.outcome]))]
        for note in self.notes:
            if isinstance(note, DiagnosedNote):
                lines += render([note.diagnostic], layout)
            else:
                lines.append(note)
        return "\n".join(lines)


class DiagnosedNote(str):
    """A string that carries a diagnostic, since ``add_note()`` only accepts strings."""

    __slots__ = ("diagnostic",)
    diagnostic: Diagnostic

    @classmethod
    def of(cls, diagnostic: Diagnostic) -> Self:
        """Create a note from a diagnostic."""
        note = cls(*render([diagnostic]))
        note.diagnostic = diagnostic
        return note


class OutcomeNote(str):
    """An exception note that says what state the database is in."""

    __slots__ = ()


def make_error(
    name: str, headline: str, advice: Prose = (), *, reason: Prose = ()
) -> DiagnosedError:
    """Return a ``DiagnosedError`` containing a single error.

    The error is identified by ``name`` rather than by a code, because it can't be
    silenced with an ignore comment.
    """
    error = Diagnostic(Level.ERROR, headline, name=name, reason=reason, advice=advice)
    return DiagnosedError("", [error])


def make_refusal(diagnostic: Diagnostic, outcome: str = "") -> DiagnosedError:
    """Return an error that rejects the migration named in ``diagnostic.location``."""
    return DiagnosedError(f"{diagnostic.location} was rejected.", [diagnostic], outcome)
