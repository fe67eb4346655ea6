"""Try every small change to a field or model, with Syzygy and with plain Django.

Set SYZYGY_TEST_DB to choose the server. The exit status is 1 if a case has a fault.
"""

import argparse
import functools
import gc
import logging
import math
import os
import re
import signal
import sys
import time
import traceback
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NoReturn

import django
import sqlparse
from django.conf import settings

from tests import settings as test_settings
from tests.generative.enumeration.cases import Case, Family, get_cases, scramble
from tests.generative.enumeration.databases import Database
from tests.generative.enumeration.expected import find_faults
from tests.generative.enumeration.pipelines import Setting, Tables, play
from tests.generative.enumeration.project import APPS, EnumeratedProject, create_apps
from tests.generative.enumeration.results import Finding, Kind, Result
from tests.generative.enumeration.summary import list_refusals, summarize
from tests.generative.enumeration.writers import Writers, answer_questions
from tests.support.clock import ascending_uuids, frozen_defaults
from tests.support.processes import say
from tests.support.sampling import read_sample
from tests.support.servers import database_server

TIMEOUT_SECONDS = 300


def parse_families(text: str) -> list[Family]:
    """Return the families for their names, separated by commas."""
    return [Family(name) for name in text.split(",")]


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.generative.enumeration", description=__doc__
    )
    parser.add_argument(
        "--only",
        type=re.compile,
        default=".*",
        metavar="PATTERN",
        help="a case's name, or a regular expression for whole names",
    )
    parser.add_argument(
        "--family",
        type=parse_families,
        default=list(Family),
        help=f"some of {','.join(Family)}",
    )
    parser.add_argument(
        "--shard", type=read_sample, default="1/1", metavar="K/N", help="such as 1/4"
    )
    parser.add_argument(
        "--tables",
        type=Tables,
        choices=list(Tables),
        default=Tables.MIXED,
        help="whether they count as large, on a server (default: in half of the runs)",
    )
    parser.add_argument(
        "--no-rollbacks",
        action="store_false",
        dest="has_rollbacks",
        help="leave out the pipelines rollback, abort and withdraw, to halve the time",
    )
    parser.add_argument(
        "--minutes", type=float, default=math.inf, help="begin no case after this time"
    )
    parser.add_argument(
        "--save",
        type=Path,
        metavar="FILE",
        help="append each result to this file, and skip the cases that it has",
    )
    parser.add_argument(
        "--failed",
        action="store_true",
        help="run only the cases that have a fault in the file of --save, once more",
    )
    parser.add_argument(
        "--refusals",
        action="store_true",
        help="list the refused cases in which both releases work with Django",
    )
    parser.add_argument(
        "--verbose",
        action="store_true",
        help="show the files and each command's output",
    )
    return parser


def select_cases(options: argparse.Namespace) -> list[Case]:
    """Return the cases that the command line asks for."""
    shard = options.shard
    return [
        case
        for case in get_cases()
        if case.family in options.family
        and options.only.fullmatch(case.name)
        and scramble(case.name) % shard.count == shard.number - 1
    ]


def read_results(path: Path | None, setting: str) -> dict[str, Result]:
    """Return the last saved result of each case, for this database and these tables."""
    lines = path.read_text().splitlines() if path and path.exists() else []
    results = map(Result.load, lines)
    return {result.name: result for result in results if result.setting == setting}


def set_up_project(stack: ExitStack) -> EnumeratedProject:
    """Set up Django with the apps and a new database, until the stack closes."""
    folder = Path(stack.enter_context(TemporaryDirectory(prefix="enumeration-")))
    create_apps(folder, test_settings.VENDOR)
    is_postgresql = test_settings.VENDOR == "postgresql"
    contrib = ["django.contrib.postgres"] if is_postgresql else []
    settings.configure(
        DATABASES={"default": test_settings.DATABASES["default"]},
        DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
        INSTALLED_APPS=["syzygy", *contrib, *APPS],
        SECRET_KEY=test_settings.SECRET_KEY,
        TIME_ZONE="UTC",
        USE_I18N=False,
    )
    django.setup()
    database = Database(f"enumeration_{os.getpid()}", folder)
    database.create()
    stack.callback(database.drop)
    stack.enter_context(frozen_defaults())
    stack.enter_context(ascending_uuids())
    answer_questions()
    use_small_batches()
    save_time()
    return EnumeratedProject(folder, database)


def use_small_batches() -> None:
    """Make the few rows of a table take more than one batch."""
    from syzygy.database.rows import batches

    batches.SMALLEST_BATCH = 2
    batches.BATCH_SECONDS = 1e-6


def save_time() -> None:
    """Avoid work that has no effect on what a command does."""
    # On SQLite, Django parses the definition of a table each time that it looks at it.
    sqlparse.parse = functools.cache(sqlparse.parse)
    # Without both, argparse asks the terminal once for each option of each command.
    os.environ.update(COLUMNS="80", LINES="24")
    # Each command makes model classes, which only the garbage collector frees.
    gc.set_threshold(50_000)
    gc.freeze()


def play_safely(case: Case, writers: Writers, setting: Setting) -> Result:
    """Return the result of a case, even if it hangs or the enumeration fails."""

    def give_up(*arguments: object) -> NoReturn:
        raise TimeoutError(f"Still running after {TIMEOUT_SECONDS} seconds.")

    result = Result(case.name, str(setting))
    start = time.monotonic()
    signal.signal(signal.SIGALRM, give_up)
    signal.alarm(TIMEOUT_SECONDS)
    try:
        play(case, writers, setting, result)
    except Exception as error:  # noqa: BLE001 - it is reported as a fault.
        details = [repr(error), *traceback.format_exc().splitlines()]
        result.findings.append(Finding("any", Kind.BROKEN, details))
        writers.project.database.reconnect()
    signal.alarm(0)
    result.seconds = round(time.monotonic() - start, 3)
    return result


def describe(result: Result, *, is_verbose: bool) -> Iterator[str]:
    """Yield a line for each fault, or all that is known about each finding."""
    for finding in result.findings if is_verbose else find_faults(result):
        heading = f"{result.name}, {finding.place}: {finding.kind}"
        if is_verbose:
            yield "\n    ".join([f"\n{heading}", *finding.details])
        else:
            yield f"{heading}: {' | '.join(finding.details)[:200]}"


def main() -> int:
    """Run the command line, and return the exit code."""
    parser = make_parser()
    options = parser.parse_args()
    if options.failed and not options.save:
        parser.error("--failed needs --save.")
    cases = select_cases(options)
    if not cases:
        parser.error("No case is selected.")
    if options.verbose:
        logger = logging.getLogger("tests.generative.enumeration")
        logger.setLevel(logging.INFO)
        logger.addHandler(logging.StreamHandler(sys.stdout))
    deadline = time.monotonic() + options.minutes * 60
    with ExitStack() as stack:
        stack.enter_context(database_server())
        writers = Writers(set_up_project(stack))
        database = writers.project.database
        tables = Tables.SMALL if database.vendor == "sqlite" else options.tables
        setting = Setting(
            database.connection.display_name, tables, options.has_rollbacks
        )
        results = read_results(options.save, str(setting))
        if options.failed:
            failed = {name for name, result in results.items() if find_faults(result)}
            pending = [case for case in cases if case.name in failed]
        else:
            pending = [case for case in cases if case.name not in results]
        for case in pending:
            if time.monotonic() > deadline:
                break
            result = results[case.name] = play_safely(case, writers, setting)
            for line in describe(result, is_verbose=options.verbose):
                say(line)
            if options.save:
                with options.save.open("a") as file:
                    file.write(f"{result.dump()}\n")
    selected = [results[case.name] for case in cases if case.name in results]
    if options.refusals:
        say("\n".join(list_refusals(selected)))
    say("\n".join(summarize(cases, selected)))
    return 1 if any(map(find_faults, selected)) else 0
