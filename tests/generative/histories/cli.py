"""Play every short history of deployments and rollbacks.

Set SYZYGY_TEST_DB to choose the server. The exit status is 1 if a history has a fault.
"""

import argparse
import logging
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack

from tests.generative.enumeration.cases import scramble
from tests.generative.enumeration.cli import set_up_project
from tests.generative.histories.alphabet import (
    History,
    format_history,
    list_histories,
    parse_history,
)
from tests.generative.histories.player import Outcome, Player
from tests.settings import VENDOR
from tests.support.processes import say
from tests.support.sampling import read_sample
from tests.support.servers import database_server


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.generative.histories", description=__doc__
    )
    parser.add_argument(
        "histories",
        nargs="*",
        type=parse_history,
        metavar="HISTORY",
        help='play only these, such as "add:back add:rolled_back"',
    )
    parser.add_argument(
        "--length",
        type=int,
        nargs="+",
        choices=[1, 2, 3],
        default=[1, 2],
        help="how many deployments a history has (default: 1 2)",
    )
    parser.add_argument(
        "--shard", type=read_sample, default="1/1", metavar="K/N", help="such as 1/4"
    )
    parser.add_argument(
        "--verbose", action="store_true", help="show each command's output"
    )
    return parser


def select_histories(options: argparse.Namespace) -> Iterator[History]:
    """Yield the histories of the shard."""
    shard = options.shard
    for length in options.length:
        for history in list_histories(length):
            name = format_history(history)
            if VENDOR == "sqlite":
                # Those that differ only in their last fate share most of their steps.
                name, _, _ = name.rpartition(":")
            if scramble(name) % shard.count == shard.number - 1:
                yield history


def main() -> int:
    """Run the command line, and return the exit code."""
    parser = make_parser()
    options = parser.parse_args()
    histories = options.histories or list(select_histories(options))
    if not histories:
        parser.error("No history is selected.")
    if options.verbose:
        logger = logging.getLogger("tests.generative.enumeration")
        logger.setLevel(logging.INFO)
        logger.addHandler(logging.StreamHandler(sys.stdout))
    counts: Counter[Outcome] = Counter()
    with ExitStack() as stack:
        stack.enter_context(database_server())
        player = Player(set_up_project(stack))
        for history in histories:
            outcome, reason = player.play(history)
            counts[outcome] += 1
            if reason or options.histories:
                summary = " ".join(reason.split())[:200]
                say(f"{format_history(history)}: {outcome}. {summary}".rstrip())
    totals = ", ".join(f"{count} {outcome}" for outcome, count in counts.most_common())
    say(f"{len(histories)} histories: {totals}")
    return 1 if any(outcome.is_fault for outcome in counts) else 0
