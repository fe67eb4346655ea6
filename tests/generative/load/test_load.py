"""Run a few short deployments under load.

Clients write throughout and keep a ledger of their writes. The command exits with
status 1 if the database disagrees with it. README.rst explains how to read a failure.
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
    """Run the load test in a new process, since it configures Django itself."""
    return subprocess.run(
        [
            sys.executable,
            "-m",
            "tests.generative.load",
            "--verbose",
            *arguments.split(),
        ],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )


def test_no_write_is_lost_while_commands_are_disrupted() -> None:
    """Clients write during two deployments, and a lost write would fail the command."""
    process = run_under_load(
        "--seeds 0 --rollouts 2 --backfill --disruption-rate 0.03 "
        "--changes add-unique-field,widen,convert,backfill,not-null,check,remove-field"
    )

    assert process.returncode == 0, process.stdout
    assert "disruptions: none" not in process.stdout


def test_disrupted_loop_changes_each_row_once() -> None:
    """A ``for_each_batch()`` loop is disrupted mid-batch while clients write."""
    process = run_under_load(
        "--seeds 0 --rollouts 1 --no-backfill --disruption-rate 0.08 --changes loop"
    )

    assert process.returncode == 0, process.stdout
    assert "at: [batch " in process.stdout


@pytest.mark.skipif(VENDOR != "postgresql", reason="django-tenants needs PostgreSQL.")
def test_no_write_is_lost_in_an_app_that_is_shared_and_per_tenant() -> None:
    """Clients write during a conversion, and a lost write would fail the command."""
    require_module("django_tenants")

    process = run_under_load(
        "--seeds 0 --rollouts 1 --no-backfill --disruption-rate 0.015 "
        "--changes convert --tenants --clients 1"
    )

    assert process.returncode == 0, process.stdout


def test_ledger_notices_a_sabotaged_trigger() -> None:
    """If a sync trigger is broken on purpose, the load test reports a wrong value."""
    process = run_under_load(
        "--seeds 0 --rollouts 1 --no-backfill --disruption-rate 0 "
        "--changes convert --sabotage"
    )

    assert process.returncode == 1, process.stdout
    wrong_read = r"FAULT: The \w+ release reads price = \d+ .* but the ledger has \d+"
    assert re.search(wrong_read, process.stdout), process.stdout
