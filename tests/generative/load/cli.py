"""Deploy changes while clients are writing and the commands are being disrupted.

Set SYZYGY_TEST_DB to choose the server. The exit status is 1 if a run has a fault.
"""

import argparse
import logging
import os
import sys
import time
from contextlib import ExitStack
from dataclasses import fields, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.generative.load.deployment import LoadedDeployment
from tests.generative.load.results import Fault, Statistics
from tests.generative.load.scenarios import (
    CHANGES,
    SMALLEST_ROW_COUNT,
    Scenario,
    generate_scenario,
)
from tests.generative.simulator.cli import get_new_seeds, parse_seeds, set_up_django
from tests.generative.simulator.databases import Database
from tests.settings import VENDOR
from tests.support.processes import fork_server, say
from tests.support.servers import database_server


def parse_changes(text: str) -> list[str]:
    """Return the names of changes, which are separated by commas."""
    names = text.split(",")
    if not set(names) <= set(CHANGES):
        raise argparse.ArgumentTypeError(f"choose from {','.join(CHANGES)}")
    return names


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.generative.load", description=__doc__
    )
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument(
        "--seeds", type=parse_seeds, help='play these seeds, such as "3,10:20"'
    )
    source.add_argument("--minutes", type=float, help="play new seeds for this long")
    parser.add_argument(
        "--verbose",
        action="store_true",
        help="show the output of each command, and where it was disrupted",
    )

    # These are stored under the names of the scenario's fields, and only if given.
    scenario = parser.add_argument_group(
        "options that override each seed's scenario", argument_default=argparse.SUPPRESS
    )
    scenario.add_argument(
        "--changes", type=parse_changes, help=f"some of {', '.join(CHANGES)}"
    )
    scenario.add_argument(
        "--rollouts",
        type=int,
        choices=[1, 2, 3],
        help="1 deploys, 2 then rolls back, and 3 then deploys again",
    )
    scenario.add_argument(
        "--backfill",
        dest="runs_backfill",
        action=argparse.BooleanOptionalAction,
        help="run the backfill command before the post-deploy stage",
    )
    scenario.add_argument(
        "--disruption-rate",
        type=float,
        help="the share of statements at which a command is disrupted, from 0 to 1",
    )
    scenario.add_argument(
        "--tenants",
        dest="has_tenants",
        action="store_true",
        help="use django-tenants, with an app that is both shared and per tenant",
    )
    scenario.add_argument(
        "--sabotage",
        dest="is_sabotaged",
        action="store_true",
        help="make sync triggers miss updates, so that a run with a conversion fails",
    )
    scenario.add_argument(
        "--clients", type=int, help=f"in each schema (default: {Scenario.clients})"
    )
    scenario.add_argument(
        "--rows", type=int, help=f"in each table (at least {SMALLEST_ROW_COUNT})"
    )
    return parser


def get_scenario(seed: int, options: argparse.Namespace) -> Scenario:
    """Return the scenario of a seed, with what the command line overrides."""
    names = [field.name for field in fields(Scenario) if field.name in options]
    overrides = {name: getattr(options, name) for name in names}
    return replace(generate_scenario(seed), **overrides)


def play(deployment: LoadedDeployment) -> Fault | None:
    """Run a deployment, print its result, and return its fault."""
    scenario = deployment.scenario
    title = f"seed {scenario.seed} [{','.join(scenario.changes)}]"
    start = time.monotonic()
    try:
        deployment.run()
    except Fault as fault:
        say(f"{title} FAULT: {fault}")
        say(f"  Commands so far: {'; '.join(deployment.site.commands)}")
        say(f"  {deployment.get_statistics()}")
        return fault
    seconds = time.monotonic() - start
    say(f"{title} OK in {seconds:.0f} s: {deployment.get_statistics()}")
    return None


def main() -> int:
    """Run the command line, and return the exit code."""
    parser = make_parser()
    options = parser.parse_args()
    if VENDOR == "sqlite":
        parser.error("Set SYZYGY_TEST_DB to a server. SQLite has only one writer.")
    if "has_tenants" in options and VENDOR != "postgresql":
        parser.error("--tenants needs PostgreSQL.")
    if options.verbose:
        logging.basicConfig(level=logging.INFO, format="%(message)s", stream=sys.stdout)

    run_count = fault_count = 0
    statistics = Statistics()
    with ExitStack() as stack:
        stack.enter_context(database_server())
        set_up_django()
        processes = stack.enter_context(fork_server())
        root = Path(stack.enter_context(TemporaryDirectory(prefix="load-")))
        database = Database(f"load_{os.getpid()}", root)
        database.create()
        stack.callback(database.drop)
        for seed in options.seeds or get_new_seeds(options.minutes):
            with TemporaryDirectory(dir=root) as folder:
                scenario = get_scenario(seed, options)
                deployment = LoadedDeployment(
                    scenario, Path(folder), database, processes
                )
                if play(deployment):
                    fault_count += 1
            run_count += 1
            statistics.add(deployment.get_statistics())
    say(f"{run_count} runs, {fault_count} with a fault: {statistics}")
    return 1 if fault_count else 0
