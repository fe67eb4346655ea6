"""Download Django's tests and run them.

If you pass test labels, only those tests are run, and only with the reduced states.
"""

import os
import resource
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
# The tests that call "migrate" or "makemigrations".
COMMAND_LABELS = [
    "auth_tests.test_management",
    "contenttypes_tests.test_operations",
    "migrate_signals",
    "migrations.test_commands",
    "migrations.test_deprecated_fields",
    "multiple_database.tests.MigrateTestCase",
    "proxy_model_inheritance",
    "swappable_models",
]
# Django's tests repeat their answer to a question for ever, which fills the memory.
MEMORY_LIMIT_BYTES = 3_000_000_000
TIMEOUT_SECONDS = 900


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


def limit_memory() -> None:
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_LIMIT_BYTES, MEMORY_LIMIT_BYTES))


def run_tests(tests: Path, settings: str, labels: list[str]) -> int:
    """Run tests with a settings module of this package, and return the exit status."""
    options = [
        f"--settings=tests.external.django_suite.{settings}",
        "--parallel=1",
        "--noinput",
    ]
    process = subprocess.run(
        [sys.executable, "runtests.py", *options, *labels],
        cwd=tests,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        preexec_fn=limit_memory,
        timeout=TIMEOUT_SECONDS,
        check=False,
    )
    return process.returncode


def main() -> int:
    os.environ["DJANGO_SETTINGS_MODULE"] = "tests.settings"
    selection = os.environ.setdefault("SYZYGY_TEST_DB", "sqlite")
    labels = LABELS
    if selection.startswith("postgresql"):
        labels = LABELS + POSTGRESQL_LABELS
    with TemporaryDirectory() as folder, database_server():
        tests = download_tests(Path(folder))
        if sys.argv[1:]:
            return run_tests(tests, "settings", sys.argv[1:])
        states_status = run_tests(tests, "settings", labels)
        commands_status = run_tests(tests, "command_settings", COMMAND_LABELS)
    return states_status or commands_status


sys.exit(main())
