"""What the system checks have in common."""

from syzygy.utils.codes import get_headline

TAGS = ("syzygy", "migrations")


def format_message(code: str, reason: str) -> str:
    """Return a finding as the message of a system check."""
    return align(f"{get_headline(code)} [{code}]\n{reason}")


def align(text: str) -> str:
    """Return a text whose further lines are indented like Django's "HINT:"."""
    return text.replace("\n", "\n\t")
