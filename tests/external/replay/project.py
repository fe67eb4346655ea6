"""Set up Django with a real project's settings, plus Syzygy."""

import os
import sys
from pathlib import Path

import django

from tests.settings import DATABASES
from tests.support import real_projects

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
