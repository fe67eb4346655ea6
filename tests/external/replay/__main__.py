"""Set up a real project with an empty database and replay its migrations."""

import sys
from argparse import ArgumentParser
from contextlib import chdir
from datetime import date
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.external.replay.project import PROJECTS, set_up_project
from tests.settings import VENDOR
from tests.support.databases import create_database, drop_database
from tests.support.servers import database_server


def main() -> int:
    parser = ArgumentParser(prog="python -m tests.external.replay")
    parser.add_argument("project", choices=PROJECTS)
    parser.add_argument("--since", type=date.fromisoformat, default="2023-01-01")
    options = parser.parse_args()
    if VENDOR != "postgresql":
        parser.error("Set SYZYGY_TEST_DB to postgresql.")
    with database_server(), TemporaryDirectory() as folder, chdir(folder):
        set_up_project(options.project, Path(folder))
        # This module can't be imported until Django is set up.
        from tests.external.replay.rollouts import replay

        create_database("default")
        try:
            outcomes = replay(options.since)
        finally:
            drop_database("default")
    return 1 if outcomes["broken"] else 0


sys.exit(main())
