"""Refuse a rollback, or a command that runs against one, if it may lose data.

Unlike the losses in ``checks/known_losses.py``, these follow from the order of the
commands rather than from a file. So they're accepted for one command, with
``--accept-loss``.
"""

from collections.abc import Iterable
from typing import NamedTuple, Protocol

from syzygy.analysis.graph import MigrationKey
from syzygy.constants import Stage
from syzygy.diagnostics import DiagnosedError, Diagnostic, Level, Paragraph, Prose
from syzygy.utils.output import format_migration


class FormatCommand(Protocol):
    """Formats the running command as it would be typed, without ``--accept-loss``."""

    def __call__(self, stage: Stage, *, rollback_to: str = "") -> str:
        """Return the command for a stage, with another target if one is given."""


class Loss(NamedTuple):
    """Something that a command may lose because of one migration."""

    key: MigrationKey
    # Each code has a section in codes.rst, unless it's also a check's.
    code: str
    headline: str
    advice: Prose
    reason: Prose = ()


def make_refusal(losses: Iterable[Loss], command: str) -> DiagnosedError:
    """Return an error that lists losses and ends with the command that accepts them."""
    diagnostics = [
        Diagnostic(
            Level.ERROR,
            loss.headline,
            code=loss.code,
            reason=loss.reason,
            location=format_migration(loss.key),
            advice=loss.advice,
        )
        for loss in losses
    ]
    outcome = (
        f"Nothing was changed. To go ahead and accept the loss, run:\n    {command}"
    )
    return DiagnosedError("This command may lose data.", diagnostics, outcome)


def offer_both_commands(text: str, format_command: FormatCommand) -> Paragraph:
    """Return advice to start over, followed by the command for each stage."""
    stages = Stage.PRE_DEPLOY, Stage.POST_DEPLOY
    return Paragraph(text, code="\n".join(map(format_command, stages)))
