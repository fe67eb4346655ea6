"""``rehearse``: go through the next deployment in a scratch database."""

import sys
from contextlib import redirect_stdout
from typing import Any

from django.core.management.base import CommandParser
from django.db import connections

from syzygy.diagnosis import explained
from syzygy.executor import find_refusal
from syzygy.lint import reporters
from syzygy.lint.missing import find_missing_migrations
from syzygy.management import Interruptible
from syzygy.rehearsal.releases import find_deployed
from syzygy.rehearsal.run import Rehearsal, rehearse


def as_text(report: Rehearsal) -> str:
    """Return the report for people."""
    if not report.steps and not report.findings:
        return "There is nothing to rehearse: no migration is pending."
    count = len(report.findings)
    is_partial = any(note.startswith("Not tested: ") for note in report.notes)
    lines = ["Rehearsal:", *(f"  {step}" for step in report.steps), ""]
    lines += [f"{reporters.describe(each)}\n" for each in report.findings]
    lines += report.notes
    noun = "problem" if count == 1 else "problems"
    scope = " in the rest" if is_partial else ""
    lines.append(f"{count or 'No'} {noun} found{scope}.")
    return "\n".join(lines)


def as_github(report: Rehearsal) -> str:
    """Return GitHub's workflow commands, which annotate the lines of a pull request."""
    notices = [f"::notice::{line}" for line in report.notes]
    return "\n".join([reporters.github(report.findings, []), *notices]).strip()


FORMATS = {"text": as_text, "github": as_github}


class Command(Interruptible):
    """Reports what breaks for the running release, and for the new one."""

    help = "Try the next deployment in a scratch database, and report what breaks."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        """Add where the deployment starts, and how to report."""
        parser.add_argument(
            "--since",
            metavar="REF",
            help="Start from the migrations that a git commit has. "
            "Default: start from what is applied in the database.",
        )
        parser.add_argument("--revert", action="store_true", help="Roll back, too.")
        parser.add_argument(
            "--database", choices=connections, default="default", help="The database to deploy to."
        )
        parser.add_argument("--format", choices=FORMATS, default="text", help="Default: text.")

    @explained()
    def handle(self, *args: Any, **options: Any) -> None:
        """Rehearse. Exits with 1 if anything breaks, and with 2 for a start that isn't there."""
        # What the code of migrations prints is no part of the report.
        with redirect_stdout(sys.stderr):
            deployed = find_deployed(options["database"], options["since"])
            report = rehearse(options["database"], deployed, revert=options["revert"])
            if options["since"] is None:  # Only the real database has its triggers and policies.
                report.add_refusal(find_refusal(connections[options["database"]]))
            report.findings += find_missing_migrations()
        self.stdout.write(FORMATS[options["format"]](report))
        if report.findings:
            sys.exit(1)
