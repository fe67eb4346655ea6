"""Put random projects through makemigrations, and test the files that it writes.

Set SYZYGY_TEST_DB to choose the server. The exit status is 1 if a project has a fault.
"""

import argparse
import logging
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from django.conf import settings

from tests.generative.projects.checkout import Checkout
from tests.generative.projects.design import USER_MODEL
from tests.generative.projects.generate import generate_releases
from tests.generative.projects.trials import (
    DatabaseTrial,
    Outcome,
    QuickTrial,
    Stop,
    Trial,
)
from tests.generative.simulator.cli import (
    create_databases,
    get_new_seeds,
    parse_seeds,
    set_up_django,
)
from tests.generative.simulator.commands import preload
from tests.generative.simulator.databases import Database
from tests.support.processes import say
from tests.support.servers import database_server


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.generative.projects", description=__doc__
    )
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument(
        "--seeds", type=parse_seeds, help='try these seeds, such as "3,10:20"'
    )
    source.add_argument("--minutes", type=float, help="try new seeds for this long")
    parser.add_argument(
        "--quick",
        action="store_true",
        help="apply the migrations to the project state instead of a database",
    )
    parser.add_argument(
        "--verbose",
        action="store_true",
        help="show each command's output, and the files of a project that ends early",
    )
    return parser


def try_project(
    seed: int,
    folder: Path,
    databases: tuple[Database, Database],
    options: argparse.Namespace,
) -> Outcome:
    """Test a project's releases in turn. If one doesn't pass, print why and stop."""
    checkout = Checkout(folder / "project")
    for database in databases:
        database.reset()
    for number, release in enumerate(generate_releases(seed), start=1):
        scratch = folder / f"django_{number}"
        trial: Trial
        if options.quick:
            trial = QuickTrial(release, checkout, scratch)
        else:
            trial = DatabaseTrial(release, checkout, scratch, databases)
        try:
            trial.run()
        except Stop as stop:
            headline, _, details = str(stop).partition("\n")
            say(f"seed {seed}, release {number}: {stop.outcome.name}: {headline}")
            if stop.outcome is Outcome.FAULT or options.verbose:
                say(details)
                print_release(trial)
            return stop.outcome
    return Outcome.OK


def print_release(trial: Trial) -> None:
    """Print a release's edits, its models, and the migrations written for it."""
    say(f"--- The edits\n{trial.release.describe()}")
    for app_label, source in trial.release.sources.items():
        say(f"--- {app_label}/models.py\n{source}")
    for key, path in trial.checkout.find_migrations().items():
        if key not in trial.old_migrations:
            say(f"--- {path.relative_to(trial.checkout.folder)}\n{path.read_text()}")


def main() -> int:
    """Run the command line, and return the exit code."""
    options = make_parser().parse_args()
    if options.verbose:
        logging.basicConfig(level=logging.INFO, format="%(message)s", stream=sys.stdout)
    outcomes: Counter[Outcome] = Counter()
    with ExitStack() as stack:
        stack.enter_context(database_server())
        set_up_django()
        settings.AUTH_USER_MODEL = USER_MODEL
        databases = create_databases(stack)
        preload()
        for seed in options.seeds or get_new_seeds(options.minutes):
            with TemporaryDirectory(prefix="project-") as folder:
                outcomes[try_project(seed, Path(folder), databases, options)] += 1
    counts = ", ".join(f"{count} {name}" for name, count in outcomes.most_common())
    say(f"{outcomes.total()} projects: {counts}")
    return 1 if outcomes[Outcome.FAULT] else 0
