"""Set up a real project with an empty database, and replay its migrations."""

import os
import sys
from argparse import ArgumentParser
from contextlib import chdir
from datetime import date
from pathlib import Path
from tempfile import TemporaryDirectory

import django

from tests.settings import DATABASES, VENDOR
from tests.support import real_projects
from tests.support.databases import create_database, drop_database
from tests.support.servers import database_server

PROJECTS = {
    "pretalx": real_projects.PRETALX_SETTINGS,
    "wagtail": real_projects.WAGTAIL_SETTINGS,
}
SYZYGY_SETTINGS = """
INSTALLED_APPS = ["syzygy", *INSTALLED_APPS]
LOGGING = {}
MIGRATION_THIRD_PARTY_STAGES_FALLBACK = None
"""


def set_up_project(name: str, folder: Path) -> None:
    databases = {"default": DATABASES["default"]}
    parts = [
        real_projects.COMMON_SETTINGS,
        PROJECTS[name],
        SYZYGY_SETTINGS,
        f"DATABASES = {databases!r}",
    ]
    (folder / "replay_settings.py").write_text("\n".join(parts))
    sys.path.insert(0, str(folder))
    os.environ["DJANGO_SETTINGS_MODULE"] = "replay_settings"
    django.setup()


def main() -> int:
    parser = ArgumentParser(prog="python -m tests.replay")
    parser.add_argument("project", choices=PROJECTS)
    parser.add_argument("--since", type=date.fromisoformat, default="2023-01-01")
    options = parser.parse_args()
    if VENDOR != "postgresql":
        parser.error("Set SYZYGY_TEST_DB to postgresql.")
    with database_server(), TemporaryDirectory() as folder, chdir(folder):
        set_up_project(options.project, Path(folder))
        from tests.replay.rollouts import replay  # It needs Django to be set up.

        create_database("default")
        try:
            outcomes = replay(options.since)
        finally:
            drop_database("default")
    return 1 if outcomes["broken"] else 0


sys.exit(main())
