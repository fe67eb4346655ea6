"""A short sample of the test under load.

README.rst explains how to read a failure.
"""

import re
import subprocess
import sys

import pytest

from tests.settings import VENDOR
from tests.support import ROOT
from tests.support.plugin import require_module

pytestmark = pytest.mark.skipif(VENDOR == "sqlite", reason="It has only one writer.")


def run_under_load(arguments: str) -> subprocess.CompletedProcess[str]:
    """Run the command line, which sets up Django in its own way."""
    return subprocess.run(
        [sys.executable, "-m", "tests.load", "--verbose", *arguments.split()],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )


def test_no_write_is_lost_while_commands_are_disrupted() -> None:
    process = run_under_load(
        "--seeds 0 --rollouts 2 --backfill --disruption-rate 0.03 "
        "--changes add-unique-field,widen,convert,backfill,not-null,check,remove-field"
    )
    assert process.returncode == 0, process.stdout
    assert "disruptions: none" not in process.stdout


def test_disrupted_loop_changes_each_row_once() -> None:
    process = run_under_load(
        "--seeds 0 --rollouts 1 --no-backfill --disruption-rate 0.08 --changes loop"
    )

    assert process.returncode == 0, process.stdout
    assert "at: [batch " in process.stdout


@pytest.mark.skipif(VENDOR != "postgresql", reason="django-tenants needs PostgreSQL.")
def test_no_write_is_lost_in_an_app_that_is_shared_and_per_tenant() -> None:
    require_module("django_tenants")
    process = run_under_load(
        "--seeds 0 --rollouts 1 --no-backfill --disruption-rate 0.015 "
        "--changes convert --tenants --clients 1"
    )
    assert process.returncode == 0, process.stdout


def test_ledger_notices_a_sabotaged_trigger() -> None:
    process = run_under_load(
        "--seeds 0 --rollouts 1 --no-backfill --disruption-rate 0 "
        "--changes convert --sabotage"
    )
    assert process.returncode == 1, process.stdout
    wrong_read = r"FAULT: The \w+ release reads price = \d+ .* but the ledger has \d+"
    assert re.search(wrong_read, process.stdout), process.stdout
