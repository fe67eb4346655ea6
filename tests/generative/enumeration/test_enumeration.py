"""Run a fixed sample of the enumeration, and every case that once found a fault.

README.rst explains the cases' names and how to read a failure.
"""

import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.generative.enumeration.examples import (
    EXAMPLES_OF_OPERATIONS,
    read_regressions,
)
from tests.generative.enumeration.results import Finding, Kind, Result
from tests.settings import VENDOR
from tests.support import ROOT

pytestmark = pytest.mark.slow

# How many shards to divide the cases into, so that one takes about twenty seconds.
SHARDS = {"sqlite": 500, "postgresql": 1500, "mysql": 4000}
# The same for the families that only test the rollout itself, which are much quicker.
LIMITS_SHARDS = {"sqlite": 2, "postgresql": 10, "mysql": 10}
POSTPONED_SHARDS = {"sqlite": 15, "postgresql": 70, "mysql": 80}


only_on_sqlite = pytest.mark.skipif(VENDOR != "sqlite", reason="It needs no server.")
# Any skipif mark puts a test among each server's own, which CI runs more often.
on_each_database = pytest.mark.skipif(False, reason="It runs on each database.")


def run_enumeration(*arguments: str, status: int = 0) -> str:
    """Run the enumeration, assert its exit status, and return its output.

    The status is 1 if a case has a fault. It runs in a new process because it
    configures Django itself.
    """
    command = [sys.executable, "-m", "tests.generative.enumeration", *arguments]
    process = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert process.returncode == status, process.stdout + process.stderr
    return process.stdout


def select_cases(names: Iterable[str]) -> str:
    return f"--only={'|'.join(names)}"


@on_each_database
@pytest.mark.parametrize(
    "tables", ["small"] if VENDOR == "sqlite" else ["large", "small"]
)
def test_fixed_faults_stay_fixed(tables: str) -> None:
    """Rerun the cases in ``regressions.txt``. A fault would make the command fail.

    A case is a small change to a model, which is deployed to populated tables and
    compared with plain Django. ``run_enumeration()`` asserts that the exit status is 0.
    """
    names = [
        name for name, vendors in read_regressions() if not vendors or VENDOR in vendors
    ]

    run_enumeration(select_cases(names), f"--tables={tables}")


@on_each_database
@pytest.mark.parametrize("shard", [1, 2])
def test_sample_has_no_fault(shard: int) -> None:
    """Deploy one shard of all the cases. A fault would make the command fail.

    A case is a small change to a model, which is deployed to populated tables and
    compared with plain Django. ``run_enumeration()`` asserts that the exit status is 0.
    """
    run_enumeration(f"--shard={shard}/{SHARDS[VENDOR]}")


@on_each_database
def test_each_release_can_write_its_limits_and_delete_its_rows() -> None:
    """Deploy a sample of the changes to a column's size or a key's ``on_delete``.

    ``regressions.txt`` has the cases of this family that once found a fault.
    """
    run_enumeration("--family=limits", f"--shard=1/{LIMITS_SHARDS[VENDOR]}")


@on_each_database
def test_change_works_next_to_a_postponed_removal() -> None:
    """Deploy a sample of the changes together with an unrelated removal, or after it.

    ``regressions.txt`` has the cases of these families that once found a fault.
    """
    run_enumeration("--family=beside,behind", f"--shard=1/{POSTPONED_SHARDS[VENDOR]}")


@on_each_database
def test_handwritten_examples_have_no_fault() -> None:
    """Deploy three cases with handwritten migrations, comparing with plain Django.

    The names select generated cases. A fault is a lost value, a broken release, or an
    unexpected difference from Django.
    """
    names = [
        # Remove an integer from the state, and drop its column a release later.
        "handwritten/django/int>forget_later_drop>alone",
        # Move the Review model to another app, and add a field in the next file.
        "handwritten/django/review>move>add_in_next",
        # Rename a model but not its table, and give a nullable integer a default.
        "renamed/django/int_null>rename_model>int_default",
    ]

    output = run_enumeration(select_cases(names))

    assert f"0 of {len(names)} cases have a fault" in output
    assert "Django can't apply" not in output


@on_each_database
def test_replaced_field_keeps_its_constraint_if_the_advice_is_followed() -> None:
    """A new field takes over the name of one that has a unique constraint.

    The summary counts the cases with each outcome, so "In 2" means both.

    ``run_enumeration()`` generates each named case, deploys it to populated tables, and
    fails if the result lacks a constraint that the models declare.
    """
    names = [
        # Convert a unique integer to text.
        "replaced/django/convert>unique>as_advised",
        # Change the expression of a generated field that's unique with another field.
        "replaced/django/regenerate>pair_unique>as_advised",
    ]

    output = run_enumeration(select_cases(names))

    assert "In 2: --pre-deploy accepts." in output


@on_each_database
def test_replacement_that_would_lose_a_constraint_is_refused() -> None:
    """A new field takes over the name of one that has a constraint or an index.

    The summary counts the cases with each outcome, so "In 3" means three of the four.

    ``run_enumeration()`` generates each named case and tries to deploy it. Dropping the
    old column would also drop the constraint or index, so each has to be stopped.
    """
    names = [
        # Convert an integer to text, and leave its two-field unique constraint alone.
        "replaced/django/convert>pair_unique>keep",
        # Convert it, removing its unique constraint midway and adding it at the end.
        "replaced/django/convert>unique>remove_midway",
        # Change a generated field's expression, and leave its index alone.
        "replaced/django/regenerate>index>keep",
        # Convert an integer to text, and leave unique_together alone.
        "replaced/django/convert>together>keep",
    ]

    output = run_enumeration(select_cases(names))

    assert "In 3: --pre-deploy refuses." in output
    assert "In 1: check_migrations reports a missing migration." in output


@only_on_sqlite
def test_refusal_is_listed_if_both_releases_work_with_django() -> None:
    """Syzygy refuses both cases, but ``--refusals`` only lists the needless refusal.

    Each name selects a generated case, whose handwritten migrations add one field and
    remove a nullable integer.
    """
    # The field leaves the state first, and SQL drops its column a release later.
    safe = "handwritten/django/int_null>forget_later_drop>add_before"
    # SQL drops the column at once, while the old release still uses it.
    unsafe = "handwritten/django/int_null>drop_with_state>add_before"

    output = run_enumeration(
        select_cases([safe, unsafe]), "--refusals", "--no-rollbacks"
    )

    assert "In 2: --pre-deploy refuses." in output
    assert safe in output
    assert unsafe not in output


@only_on_sqlite
def test_examples_have_their_operations() -> None:
    """Each case listed as an example of an operation has it in its migration files.

    ``EXAMPLES_OF_OPERATIONS`` maps a name such as "AddField" to a generated case, and
    ``--verbose`` prints that case's files.
    """
    output = run_enumeration(
        select_cases(EXAMPLES_OF_OPERATIONS.values()), "--verbose", "--no-rollbacks"
    )

    for operation in EXAMPLES_OF_OPERATIONS:
        assert f"migrations.{operation}(" in output


@only_on_sqlite
def test_run_resumes_from_saved_results_and_can_retry_their_faults(
    tmp_path: Path,
) -> None:
    """The results file starts with a made-up fault for the first of two cases.

    A run resumes with the second case, and ``--failed`` then retries the first.

    The cases add and remove an integer column's comment, and neither has a real fault.
    Each run appends its results to the file.
    """
    names = ["pair/django/int>int_comment", "pair/django/int_comment>int"]
    fault = Finding("plain", Kind.ROWS, ["shop_book.f of row 105 is NULL, not 5"])
    saved = Result(names[0], "SQLite, small tables", findings=[fault])
    file = tmp_path / "results.jsonl"
    file.write_text(f"{saved.dump()}\n")

    output = run_enumeration(select_cases(names), f"--save={file}", status=1)
    assert "1 of 2 cases have a fault" in output

    output = run_enumeration(select_cases(names), f"--save={file}", "--failed")
    assert "0 of 2 cases have a fault" in output

    results = map(Result.load, file.read_text().splitlines())
    assert [result.name for result in results] == [*names, names[0]]
