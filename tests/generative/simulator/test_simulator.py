"""Run the simulator with fixed seeds, and replay the histories that once found a fault.

README.rst explains how to read a failure.
"""

import json
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from django.core.exceptions import FieldDoesNotExist
from django.core.management import CommandError
from django.db import IntegrityError, ProgrammingError
from django.db.migrations import Migration

from syzygy.exceptions import StageError
from tests.generative.simulator.changes import (
    CHANGE_CLASSES,
    Change,
    CreateModel,
    RenameColumn,
)
from tests.generative.simulator.cli import parse_seeds
from tests.generative.simulator.commands import Status, classify
from tests.generative.simulator.generate import generate_history
from tests.generative.simulator.history import (
    History,
    Pipeline,
    dump_history,
    load_history,
)
from tests.generative.simulator.results import Outcome, Result
from tests.generative.simulator.shrink import Shrinker
from tests.settings import VENDOR
from tests.support import ROOT

REGRESSIONS = Path(__file__).with_name("regressions.jsonl")
# Between them, these seeds generate every type of change. In each batch, the first seed
# is quick, and the last one changes keys that other tables depend on.
SEED_BATCHES = ["1,18,84,255,1252", "94,39,61,305,2", "6,28,91,43,3877", "68,16,70,989"]
# These merge branches that edit the same field. Each has a fault if the branches run
# out of order: 127 leaves a column too small, and 187 fills the new release's NULLs.
BRANCH_SEEDS = "127,187,327"


def assert_simulator_finds_no_fault(*arguments: str) -> None:
    """Run the simulator in a new process, since it configures Django itself."""
    command = [sys.executable, "-m", "tests.generative.simulator", *arguments]
    process = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert process.returncode == 0, process.stdout + process.stderr
    # A history that plain Django can't play proves little.
    assert process.stdout.count(Outcome.IMPOSSIBLE.name) <= 2, process.stdout


def get_changes(history: History) -> list[Change]:
    """Return the changes in all of a history's deployments."""
    return [
        change
        for rollout in history.rollouts
        for pull_request in rollout.pull_requests
        for change in pull_request
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds", SEED_BATCHES, ids=["batch_1", "batch_2", "batch_3", "batch_4"]
)
def test_fixed_seeds_have_no_fault(seeds: str) -> None:
    """Each seed generates a series of deployments to compare with plain Django."""
    assert_simulator_finds_no_fault("--seeds", seeds)


@pytest.mark.slow
def test_fixed_seeds_have_no_fault_with_merged_branches() -> None:
    assert_simulator_finds_no_fault("--seeds", BRANCH_SEEDS)


@pytest.mark.slow
@pytest.mark.skipif(VENDOR != "postgresql", reason="It is about PostgreSQL.")
def test_fixed_seeds_have_no_fault_with_partitions() -> None:
    """Seeds 1 and 3 generate deployments, which run on partitioned tables."""
    assert_simulator_finds_no_fault("--seeds", "1,3", "--partitions")


@pytest.mark.slow
@pytest.mark.skipif(VENDOR != "postgresql", reason="It is about PostgreSQL.")
def test_fixed_seeds_have_no_fault_with_mixed_sizes() -> None:
    """Each seed widens the key of a small table that a large one references."""
    assert_simulator_finds_no_fault("--seeds", "10373,11002,11078")


@pytest.mark.slow
@pytest.mark.skipif(VENDOR != "postgresql", reason="It is about PostgreSQL.")
def test_scan_under_an_unreported_lock_is_a_fault() -> None:
    """Seed 10373 fails if a small table never gets a shadow column."""
    sabotaged_simulator = textwrap.dedent("""
        from syzygy.migrate.online.prebuild_planner import PrebuildPlanner
        from tests.generative.simulator.cli import main

        PrebuildPlanner._find_keys_from_large_tables = lambda self, table: []
        main()
    """)
    command = [sys.executable, "-c", sabotaged_simulator, "--seeds", "10373"]

    output = subprocess.check_output(command, cwd=ROOT, text=True)

    assert "LOCK: migrate locks and scans shop_product" in output


@pytest.mark.slow
@pytest.mark.parametrize(
    "vendor",
    [
        pytest.param(
            vendor,
            marks=pytest.mark.skipif(vendor != VENDOR, reason="Another database."),
        )
        for vendor in ("sqlite", "postgresql", "mysql")
    ],
)
def test_fixed_faults_stay_fixed(tmp_path: Path, vendor: str) -> None:
    """Replay each history that once found a fault, on the database where it did."""
    lines = REGRESSIONS.read_text().splitlines()
    own_lines = [line for line in lines if json.loads(line)["database"] == vendor]
    histories = tmp_path / "histories.jsonl"
    histories.write_text("\n".join(own_lines))

    assert_simulator_finds_no_fault("--replay", str(histories))


@pytest.mark.slow
def test_files_that_only_syzygy_gets_wrong_are_a_fault() -> None:
    """If Django's own files work, a history isn't excused as impossible."""
    sabotaged_simulator = textwrap.dedent("""
        from django.db.migrations import RunSQL
        from syzygy.autodetector import MigrationAutodetector
        from tests.generative.simulator.cli import main

        def add_bad_sql(self, migrations, state):
            migrations["shop"][-1].operations.append(RunSQL("SELECT * FROM missing"))
            return migrations

        MigrationAutodetector.revise_migrations = add_bad_sql
        main()
    """)
    command = [sys.executable, "-c", sabotaged_simulator, "--seeds", "1"]

    output = subprocess.check_output(command, cwd=ROOT, text=True)

    assert "COMMAND: Django can apply its own files, but not Syzygy's" in output


def test_fixed_seeds_have_every_type_of_change() -> None:
    """Between them, the seeds that CI runs generate each kind of change to a model."""
    histories = [
        generate_history(seed, list(Pipeline))
        for seed in parse_seeds(",".join([*SEED_BATCHES, BRANCH_SEEDS]))
    ]

    generated = {
        type(change) for history in histories for change in get_changes(history)
    }
    assert generated == set(CHANGE_CLASSES)


def test_history_survives_json() -> None:
    """A history, a random series of deployments, is the same when saved and loaded."""
    for seed in [*range(20), 10373]:
        history = generate_history(seed, list(Pipeline))
        assert load_history(json.loads(json.dumps(dump_history(history)))) == history


@pytest.mark.parametrize(
    ("cause", "status"),
    [
        (None, Status.DECLINED),
        (
            StageError(Migration("0002_name", "shop"), "reason", "fix"),
            Status.DECLINED,
        ),
        (KeyError("name"), Status.CRASHED),
        (FieldDoesNotExist(), Status.CRASHED),
        (IntegrityError(), Status.ROWS_REJECTED),
        (ProgrammingError(), Status.STATEMENT_REJECTED),
    ],
)
def test_command_error_is_classified_by_its_cause(
    cause: Exception | None, status: Status
) -> None:
    """The simulator tells a deliberate refusal from a crash or a database error."""
    error = CommandError("Nothing was applied.")
    error.__cause__ = cause

    assert classify(error) is status


@pytest.mark.slow
def test_shrinking_leaves_only_what_the_fault_needs() -> None:
    """With a fake fault in every column rename, a history shrinks to one rename."""

    def play(history: History) -> Result:
        for number, rollout in enumerate(history.rollouts, start=1):
            for pull_request in rollout.pull_requests:
                if isinstance(pull_request[0], RenameColumn):
                    return Result(
                        Outcome.DATA, "a value is lost", rollouts=number, refusals=0
                    )
        return Result(Outcome.OK, "", rollouts=len(history.rollouts), refusals=0)

    histories = (generate_history(seed, list(Pipeline)) for seed in range(100))
    history = next(history for history in histories if play(history).outcome.is_fault)

    shrinker = Shrinker(history, play(history), play)
    shrinker.shrink()

    assert [type(change) for change in shrinker.history.first_release] == [CreateModel]
    assert [type(change) for change in get_changes(shrinker.history)] == [RenameColumn]
    assert [rollout.pipeline for rollout in shrinker.history.rollouts] == [
        Pipeline.NORMAL
    ]
