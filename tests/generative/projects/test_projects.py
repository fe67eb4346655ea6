"""Try a fixed sample of projects, and the ones that have found a fault.

README.rst explains how to read a failure.
"""

import subprocess
import sys
import textwrap

import pytest

from tests.support import ROOT

# Each of these seeds guards against the fault that it names.
REGRESSIONS = {
    34: "A new key's migration doesn't depend on the target's app.",
    48: "check rejects a new app's second migration.",
    125: "check rejects the second migration for a new model in an existing app.",
    277: "A new proxy is postponed with a removal, and another app needs it.",
    331: "A deleted proxy keeps its file from running ahead of another app's removal.",
    73: "A renamed field keeps its file from running ahead of another app's removal.",
}


def run_python(*arguments: str, status: int = 0) -> str:
    """Return the output of a new process, since the suite configures Django itself."""
    process = subprocess.run(
        [sys.executable, *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert process.returncode == status, process.stdout + process.stderr
    return process.stdout


def try_projects(*arguments: str) -> str:
    """Try projects, assert that none has a fault, and return the output."""
    return run_python("-m", "tests.generative.projects", *arguments)


@pytest.mark.parametrize(
    "options",
    [
        pytest.param(["--quick"], id="quick"),
        pytest.param([], id="database", marks=pytest.mark.slow),
    ],
)
def test_fixed_faults_stay_fixed(options: list[str]) -> None:
    """Every release has to pass. A refusal or a warning isn't enough."""
    seeds = ",".join(map(str, REGRESSIONS))

    output = try_projects("--seeds", seeds, *options)

    assert output == f"{len(REGRESSIONS)} projects: {len(REGRESSIONS)} ok\n"


@pytest.mark.parametrize(
    ("arguments", "most_ending_early"),
    [
        ("--seeds 0:15 --quick", 2),
        pytest.param("--seeds 15:280 --quick", 30, marks=pytest.mark.slow),
        pytest.param("--seeds 2:8", 2, marks=pytest.mark.slow),
    ],
)
def test_sample_has_no_fault(arguments: str, most_ending_early: int) -> None:
    """Each seed generates three releases of a project with two or three apps."""
    output = try_projects(*arguments.split())

    *ending_early, _ = output.splitlines()
    # A project that's refused, or that plain Django can't migrate, proves little.
    assert len(ending_early) <= most_ending_early, output
    assert output.count("TWO_RELEASES") <= 1, output


@pytest.mark.slow
def test_known_failure_is_reported_with_its_reason() -> None:
    output = try_projects("--seeds", "71075", "--quick")

    assert "71075, release 2: EXPECTED: A model is renamed and its proxy" in output


@pytest.mark.slow
def test_fault_is_printed_with_its_edits_models_and_files() -> None:
    """Here, makemigrations forgets every dependency on another app."""
    sabotaged_suite = textwrap.dedent("""
        from syzygy.autodetector import MigrationAutodetector
        from tests.generative.projects.cli import main

        def forget_other_apps(self, migrations, state):
            for app_label in migrations:
                for migration in migrations[app_label]:
                    keys = migration.dependencies
                    migration.dependencies = [k for k in keys if k[0] == app_label]
            return migrations

        MigrationAutodetector.revise_migrations = forget_other_apps
        raise SystemExit(main())
    """)

    output = run_python("-c", sabotaged_suite, "--seeds", "48", "--quick", status=1)

    assert output.startswith("seed 48, release 1: FAULT: ")
    assert "--- The edits\nStart the project\n" in output
    assert "--- shop/models.py\n" in output
    assert "--- shop/migrations/0001_initial.py\n" in output
