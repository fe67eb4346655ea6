"""Play a developer's day with and without Syzygy, and compare the databases.

Set SYZYGY_TEST_DB to choose the server. The exit status is 1 if a day has a fault.
"""

import argparse
import logging
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp

from tests.generative.simulator.cli import (
    create_databases,
    get_new_seeds,
    parse_seeds,
    set_up_django,
)
from tests.generative.simulator.commands import preload
from tests.generative.simulator.results import Outcome, Stop
from tests.generative.workday.day import Day
from tests.support.processes import say
from tests.support.servers import database_server


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.generative.workday", description=__doc__
    )
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument(
        "--seeds", type=parse_seeds, help='play these seeds, such as "3,10:20"'
    )
    source.add_argument("--minutes", type=float, help="play new seeds for this long")
    parser.add_argument(
        "--activities", type=int, default=12, help="the length of a day (default: 12)"
    )
    parser.add_argument(
        "--verbose",
        action="store_true",
        help="show the output of commands, and keep the files",
    )
    return parser


def make_folder(stack: ExitStack, *, is_kept: bool) -> Path:
    """Return a new folder. Unless it is kept, it is deleted with the stack."""
    if not is_kept:
        return Path(stack.enter_context(TemporaryDirectory(prefix="workday-")))
    folder = mkdtemp(prefix="workday-")
    say(f"The files are in {folder}")
    return Path(folder)


def play_day(seed: int, day: Day, activity_count: int) -> Outcome:
    """Play a day, and print why it has ended early, if it has."""
    try:
        day.play(activity_count)
    except Stop as stop:
        say(f"seed {seed} {stop.outcome.name}: {stop}")
        return stop.outcome
    return Outcome.OK


def main() -> int:
    """Run the command line, and return the exit code."""
    options = make_parser().parse_args()
    if options.verbose:
        logging.basicConfig(level=logging.INFO, format="%(message)s", stream=sys.stdout)
    outcomes: Counter[Outcome] = Counter()
    commands = 0
    with ExitStack() as stack:
        stack.enter_context(database_server())
        set_up_django()
        database, plain_database = create_databases(stack)
        preload()
        for seed in options.seeds or get_new_seeds(options.minutes):
            with ExitStack() as files:
                folder = make_folder(files, is_kept=options.verbose)
                day = Day(seed, folder, database, plain_database)
                outcomes[play_day(seed, day, options.activities)] += 1
            commands += day.commands
    counts = ", ".join(f"{count} {outcome}" for outcome, count in outcomes.items())
    say(f"{outcomes.total()} days, {commands} commands compared: {counts}")
    return 1 if any(outcome.is_fault for outcome in outcomes) else 0


sys.exit(main())
