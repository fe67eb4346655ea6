"""Read the commands that an error offers on lines of their own, and paste them."""

import re
import shlex

from tests.support.commands import run


def find_offered(output: str) -> list[str]:
    """Return each indented ``migrate`` command, exactly as it's printed."""
    return re.findall(r"^(?:\[.*?\])? +(migrate(?: .*)?)$", output, re.MULTILINE)


def run_pasted(*commands: str) -> None:
    """Run each command as if it were pasted after ``manage.py``."""
    assert commands
    for command in commands:
        run(*shlex.split(command))


def find_accepted_losses(error: str) -> list[str]:
    """Return the ``--accept-loss`` arguments that an error ends with, if any."""
    return re.findall(r"--accept-loss=\S+", error.replace("-loss ", "-loss="))
