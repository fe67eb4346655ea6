"""The ``rehearse`` command, which tries the next deployment in a scratch database."""

import sys
from contextlib import redirect_stdout
from typing import Any

from django.core.management.base import CommandParser, OutputWrapper
from django.db import connections

from syzygy.checks.codes.missing_migration import report_missing_migrations
from syzygy.checks.migrate.pre_deploy import find_refusal
from syzygy.management.base import InterruptibleCommand, ValidatingCommand
from syzygy.rehearsal.formats import as_github, as_text
from syzygy.rehearsal.releases import find_deployed
from syzygy.rehearsal.run import rehearse
from syzygy.utils.error_messages import explained
from syzygy.utils.output import erasing_progress, get_layout, printing_to


class Command(InterruptibleCommand, ValidatingCommand):
    """Rehearses the next deployment in a scratch database.

    Exits with status 1 if it finds a problem, or 2 if the ``--since`` commit doesn't
    exist.
    """

    help = (
        "Run the next deployment in a scratch database and report anything that breaks "
        "either release. Django's file storage, email and tasks are replaced with "
        "stand-ins, but calls to other services, such as Celery, are real. The values "
        "that data migrations write aren't checked."
    )
    requires_system_checks = ()
    own_options = ("since", "database", "format")

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the options that select the old release and the output format."""
        parser.add_argument(
            "--since",
            metavar="REF",
            help="Treat the migrations in this git commit as the old release. "
            "Defaults to the migrations that have been applied to the database.",
        )
        parser.add_argument(
            "--rollback",
            action="store_true",
            help="Also rehearse rolling the deployment back.",
        )
        parser.add_argument(
            "--database",
            choices=connections,
            default="default",
            help='The database to rehearse the deployment for (default: "default").',
        )
        parser.add_argument(
            "--format",
            choices=["text", "github"],
            default="text",
            help="The output format (default: text).",
        )

    @explained()
    def handle(self, *args: Any, **options: Any) -> None:
        """Run the rehearsal and print its report."""
        alias = options["database"]
        # Send progress and anything data migrations print to stderr, so that stdout
        # contains only the report.
        with (
            redirect_stdout(sys.stderr),
            printing_to(OutputWrapper(sys.stderr)),
            erasing_progress(),
        ):
            deployed = find_deployed(alias, options["since"])
            rehearsal = rehearse(alias, deployed, rollback=options["rollback"])
            if options["since"] is None:
                # Check the real database too. Unlike the scratch database, it may have
                # columns or policies that weren't created by a migration.
                rehearsal.add_refusal(find_refusal(connections[alias]))
            rehearsal.findings += report_missing_migrations()

        if options["format"] == "github":
            self.stdout.write(as_github(rehearsal))
        else:
            self.stdout.write(as_text(rehearsal, get_layout(self.stdout)))
        if rehearsal.findings:
            sys.exit(1)
