"""Capture what a command prints when its output is a terminal."""

from io import StringIO

from django.core.management import call_command


class Terminal(StringIO):
    """A stream that claims to be a terminal."""

    def isatty(self) -> bool:
        return True


def run_in_terminal(command: str, *arguments: str, status: int = 0) -> str:
    """Run a command, assert its exit ``status``, and return its standard output."""
    terminal = Terminal()
    actual_status: object = 0
    try:
        call_command(command, *arguments, stdout=terminal)
    except SystemExit as error:
        actual_status = error.code
    assert actual_status == status, terminal.getvalue()
    return terminal.getvalue()
