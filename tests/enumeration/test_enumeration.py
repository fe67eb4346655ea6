"""A fixed sample of the enumeration, and each case that has ever had a fault.

README.rst explains how to read a failure.
"""

import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.enumeration.results import Finding, Kind, Result
from tests.settings import VENDOR
from tests.support import ROOT

pytestmark = pytest.mark.slow

REGRESSIONS = ROOT / "tests" / "enumeration" / "regressions.txt"
# A sample is one of so many shards, and takes about twenty seconds.
SHARDS = {"sqlite": 500, "postgresql": 1500, "mysql": 4000}
# Without --all-examples, only so many cases run.
FEW = 3
HANDWRITTEN_EXAMPLES = [
    "handwritten/django/int>forget_later_drop>alone",
    "handwritten/django/review>move>add_in_next",
    "renamed/django/int_null>rename_model>int_default",
]

EXAMPLES_OF_OPERATIONS = {
    "AddConstraint": "model/django/together_to_unique",
    "AddField": "pair/django/absent>int",
    "AddIndex": "model/django/add_index",
    "AlterConstraint": "model/django/unique_message",
    "AlterField": "pair/django/int>int_null",
    "AlterModelManagers": "model/django/manager",
    "AlterModelOptions": "model/django/ordering",
    "AlterModelTable": "model/django/add_db_table",
    "AlterModelTableComment": "model/django/add_table_comment",
    "AlterOrderWithRespectTo": "model/django/add_order",
    "AlterUniqueTogether": "model/django/together_to_unique",
    "CreateModel": "model/django/create",
    "DeleteModel": "model/django/delete",
    "RemoveConstraint": "model/django/remove_check",
    "RemoveField": "pair/django/int>absent",
    "RemoveIndex": "model/django/remove_index",
    "RenameField": "model/django/rename_many",
    "RenameIndex": "model/django/rename_index",
    "RenameModel": "model/django/rename",
    "RunSQL": "handwritten/django/index>create_with_state>alone",
    "SeparateDatabaseAndState": "state/django/int>int_comment",
}

only_on_sqlite = pytest.mark.skipif(VENDOR != "sqlite", reason="It needs no server.")
# A test with this mark is written for the server, and so no sample thins it out.
on_each_database = pytest.mark.skipif(False, reason="It runs on each database.")


def enumerate_cases(*arguments: str, status: int = 0) -> str:
    """Run the enumeration, which sets up Django in its own way. Return its output."""
    command = [sys.executable, "-m", "tests.enumeration", *arguments]
    process = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert process.returncode == status, process.stdout + process.stderr
    return process.stdout


def only(names: Iterable[str]) -> str:
    return f"--only={'|'.join(names)}"


def read_regressions() -> list[tuple[str, list[str]]]:
    """Return the name of each case, and the vendors to which it is restricted."""
    lines = [line.partition("#")[0] for line in REGRESSIONS.read_text().splitlines()]
    return [(name, vendors) for name, *vendors in filter(None, map(str.split, lines))]


@pytest.fixture
def all_examples(pytestconfig: pytest.Config) -> bool:
    return bool(pytestconfig.getoption("all_examples"))


@on_each_database
@pytest.mark.parametrize(
    "tables", ["small"] if VENDOR == "sqlite" else ["large", "small"]
)
def test_fixed_faults_stay_fixed(tables: str, all_examples: bool) -> None:
    names = [
        name for name, vendors in read_regressions() if not vendors or VENDOR in vendors
    ]
    enumerate_cases(only(names if all_examples else names[:FEW]), f"--tables={tables}")


@on_each_database
@pytest.mark.parametrize("shard", [1, 2])
def test_sample_has_no_fault(shard: int, all_examples: bool) -> None:
    count = SHARDS[VENDOR] if all_examples else 20_000 // FEW
    enumerate_cases(f"--shard={shard}/{count}")


@on_each_database
def test_handwritten_examples_have_no_fault(all_examples: bool) -> None:
    names = HANDWRITTEN_EXAMPLES if all_examples else HANDWRITTEN_EXAMPLES[:1]
    output = enumerate_cases(only(names))
    assert f"0 of {len(names)} cases have a fault" in output
    assert "Django can't apply" not in output


@on_each_database
def test_replaced_field_keeps_its_constraint_if_the_advice_is_followed() -> None:
    names = [
        "replaced/django/convert>unique>as_advised",
        "replaced/django/regenerate>pair_unique>as_advised",
    ]

    output = enumerate_cases(only(names))

    assert "In 2: --pre-deploy accepts." in output


@on_each_database
def test_replacement_that_would_lose_a_constraint_is_refused() -> None:
    names = [
        "replaced/django/convert>pair_unique>keep",
        "replaced/django/convert>unique>remove_midway",
        "replaced/django/regenerate>index>keep",
        "replaced/django/convert>together>keep",
    ]

    output = enumerate_cases(only(names))

    assert "In 3: --pre-deploy refuses." in output
    assert "In 1: check_migrations reports a missing migration." in output


@only_on_sqlite
def test_refusal_is_listed_if_both_releases_work_with_django() -> None:
    safe = "handwritten/django/int_null>forget_later_drop>add_before"
    unsafe = "handwritten/django/int_null>drop_with_state>add_before"
    output = enumerate_cases(only([safe, unsafe]), "--refusals", "--no-rollbacks")
    assert "In 2: --pre-deploy refuses." in output
    assert safe in output
    assert unsafe not in output


@only_on_sqlite
def test_examples_have_their_operations(all_examples: bool) -> None:
    examples = list(EXAMPLES_OF_OPERATIONS.items())
    chosen = dict(examples if all_examples else examples[:1])
    output = enumerate_cases(only(chosen.values()), "--verbose", "--no-rollbacks")
    for operation in chosen:
        assert f"migrations.{operation}(" in output


@only_on_sqlite
def test_run_resumes_and_repeats_its_faults(tmp_path: Path) -> None:
    names = ["pair/django/int>int_comment", "pair/django/int_comment>int"]
    fault = Finding("plain", Kind.ROWS, ["shop_book.f of row 105 is NULL, not 5"])
    saved = Result(names[0], "SQLite, small tables", findings=[fault])
    file = tmp_path / "results.jsonl"
    file.write_text(f"{saved.dump()}\n")

    output = enumerate_cases(only(names), f"--save={file}", status=1)
    assert "1 of 2 cases have a fault" in output
    output = enumerate_cases(only(names), f"--save={file}", "--failed")
    assert "0 of 2 cases have a fault" in output
    results = map(Result.load, file.read_text().splitlines())
    assert [result.name for result in results] == [*names, names[0]]
