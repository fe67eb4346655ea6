"""Download Django's tests and run them. Arguments replace the labels of the tests."""

import os
import subprocess
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

import django

from tests.support import ROOT
from tests.support.servers import database_server

LABELS = [
    "migrations.test_executor",
    "migrations.test_multidb",
    "migrations.test_operations",
]
POSTGRESQL_LABELS = ["postgres_tests.test_operations"]


def download_tests(folder: Path) -> Path:
    """Return the folder that has Django's ``runtests.py``."""
    pip = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps"]
    requirement = f"Django=={django.__version__}"
    options = ["--no-binary", "Django", "--dest", str(folder)]
    subprocess.run([*pip, *options, requirement], check=True)
    [archive] = folder.glob("*.tar.gz")
    with tarfile.open(archive) as source:
        source.extractall(folder, filter="data")
    [script] = folder.glob("*/tests/runtests.py")
    return script.parent


def main() -> int:
    os.environ["DJANGO_SETTINGS_MODULE"] = "tests.settings"
    selection = os.environ.setdefault("SYZYGY_TEST_DB", "sqlite")
    labels = LABELS
    if selection.startswith("postgresql"):
        labels = LABELS + POSTGRESQL_LABELS
    options = ["--settings=tests.django_suite.settings", "--parallel=1", "--noinput"]
    with TemporaryDirectory() as folder, database_server():
        tests = download_tests(Path(folder))
        command = [sys.executable, "runtests.py", *options, *(sys.argv[1:] or labels)]
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        return subprocess.run(
            command, cwd=tests, env=environment, check=False
        ).returncode


sys.exit(main())
