"""What the system checks have in common."""

from syzygy.diagnostics import Prose
from syzygy.diagnostics.codes import get_headline
from syzygy.diagnostics.parts import join_prose

TAGS = ("syzygy", "migrations")


def format_message(code: str, reason: Prose) -> str:
    """Return a finding as the message of a system check."""
    return align((f"{get_headline(code)} [{code}]", reason))


def align(prose: Prose) -> str:
    """Return a text whose further lines are indented like Django's "HINT:"."""
    return join_prose(prose).replace("\n", "\n\t")
