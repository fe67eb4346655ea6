"""Deploy random histories of a project and compare the result with plain Django's.

Set SYZYGY_TEST_DB to choose the server. The exit status is 1 if a history has a fault.
"""

import argparse
import itertools
import json
import logging
import os
import random
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp

import django
from django.conf import settings
from django.db import DEFAULT_DB_ALIAS

from tests import settings as test_settings
from tests.generative.simulator.commands import preload
from tests.generative.simulator.databases import Database
from tests.generative.simulator.generate import generate_history
from tests.generative.simulator.history import (
    History,
    Pipeline,
    dump_history,
    load_history,
)
from tests.generative.simulator.results import Outcome, Result
from tests.generative.simulator.shrink import Shrinker
from tests.generative.simulator.simulation import Simulation
from tests.support.processes import say
from tests.support.servers import database_server


def parse_seeds(text: str) -> list[int]:
    """Return the seeds for a text such as "3,10:20". A range excludes its end."""
    seeds: list[int] = []
    for part in text.split(","):
        if ":" in part:
            start, end = part.split(":")
            seeds += range(int(start), int(end))
        else:
            seeds.append(int(part))
    return seeds


def parse_pipelines(text: str) -> list[Pipeline]:
    """Return the pipelines for their names, separated by commas."""
    return [Pipeline(name) for name in text.split(",")]


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.generative.simulator", description=__doc__
    )
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument(
        "--seeds", type=parse_seeds, help='play these seeds, such as "3,10:20"'
    )
    source.add_argument("--minutes", type=float, help="play new seeds for this long")
    source.add_argument(
        "--replay", type=Path, help="play a file with one JSON history a line"
    )
    parser.add_argument(
        "--pipelines",
        type=parse_pipelines,
        default=list(Pipeline),
        help=f"generate only these pipelines, of {','.join(Pipeline)}",
    )
    parser.add_argument(
        "--skip-pipelines",
        type=parse_pipelines,
        default=[],
        help="don't generate these pipelines",
    )
    parser.add_argument(
        "--partitions",
        action="store_true",
        help="partition the tables (only on PostgreSQL)",
    )
    parser.add_argument(
        "--shrink", action="store_true", help="reduce each fault, and print it as JSON"
    )
    parser.add_argument(
        "--verbose",
        action="store_true",
        help="show the output of commands, and keep the files",
    )
    return parser


def get_histories(options: argparse.Namespace) -> Iterator[tuple[str, History]]:
    """Yield the histories that the command line asks for, each with a name."""
    if options.replay:
        for number, line in enumerate(options.replay.read_text().splitlines(), start=1):
            yield f"line {number}", load_history(json.loads(line))
        return
    pipelines = set(options.pipelines) - set(options.skip_pipelines)
    for seed in options.seeds or get_new_seeds(options.minutes):
        history = generate_history(seed, pipelines, has_partitions=options.partitions)
        yield f"seed {seed}", history


def get_new_seeds(minutes: float) -> Iterator[int]:
    """Yield consecutive seeds from a random start, until the time is up."""
    deadline = time.monotonic() + minutes * 60
    for seed in itertools.count(random.randrange(10**9)):
        if time.monotonic() >= deadline:
            return
        yield seed


def create_databases(stack: ExitStack) -> tuple[Database, Database]:
    """Return a database for Syzygy and one for plain Django, until the stack closes."""
    folder = Path(stack.enter_context(TemporaryDirectory(prefix="simulator-")))
    database = Database(f"simulator_{os.getpid()}", folder)
    plain_database = Database(f"simulator_{os.getpid()}_plain", folder)
    for each in (database, plain_database):
        each.create()
        stack.callback(each.drop)
    # In Django 5.2, fields ask the default connection for the features of the
    # server.
    plain_database.connect(DEFAULT_DB_ALIAS)
    return database, plain_database


class Simulator:
    """Plays histories in turn in the same two databases, and prints the results."""

    def __init__(self, stack: ExitStack, *, keeps_files: bool) -> None:
        """Create the databases. They are dropped when the stack is closed."""
        self.keeps_files = keeps_files
        self.database, self.plain_database = create_databases(stack)

    def play(self, history: History) -> Result:
        """Play a history in a new folder."""
        if self.keeps_files:
            folder = mkdtemp(prefix="history-")
            say(f"The files are in {folder}")
            return Simulation(
                history, Path(folder), self.database, self.plain_database
            ).run()
        with TemporaryDirectory(prefix="history-") as folder:
            return Simulation(
                history, Path(folder), self.database, self.plain_database
            ).run()

    def print_shrunk(self, history: History, result: Result) -> None:
        """Shrink a history and print it as JSON."""
        shrinker = Shrinker(history, result, self.play)
        shrinker.shrink()
        header = {
            "description": shrinker.result.message,
            "database": self.database.vendor,
        }
        say(json.dumps(header | dump_history(shrinker.history)))


def summarize(results: list[Result]) -> str:
    """Return the last line of the output."""
    rollouts = sum(result.rollouts for result in results)
    refusals = sum(result.refusals for result in results)
    outcomes = Counter(result.outcome for result in results)
    counts = ", ".join(
        f"{count} {outcome}" for outcome, count in outcomes.most_common()
    )
    return (
        f"{len(results)} histories, {rollouts} rollouts, {refusals} refused: {counts}"
    )


def set_up_django() -> None:
    """Set up Django without apps. Each forked process installs those that it needs."""
    settings.configure(
        DATABASES={"default": test_settings.DATABASES["default"]},
        DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
        SECRET_KEY=test_settings.SECRET_KEY,
        TIME_ZONE="UTC",
        USE_I18N=False,
    )
    django.setup()


def main() -> int:
    """Run the command line, and return the exit code."""
    options = make_parser().parse_args()
    if options.verbose:
        logging.basicConfig(level=logging.INFO, format="%(message)s", stream=sys.stdout)
    results = []
    with ExitStack() as stack:
        stack.enter_context(database_server())
        set_up_django()
        simulator = Simulator(stack, keeps_files=options.verbose)
        preload()
        for name, history in get_histories(options):
            result = simulator.play(history)
            results.append(result)
            if result.outcome is not Outcome.OK:
                played = history.rollouts[: result.rollouts]
                pipelines = ", ".join(rollout.pipeline for rollout in played)
                say(f"{name} [{pipelines}] {result.outcome.name}: {result.message}")
            if result.outcome.is_fault and options.shrink:
                simulator.print_shrunk(history, result)
    say(summarize(results))
    return 1 if any(result.outcome.is_fault for result in results) else 0
