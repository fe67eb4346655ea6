"""``--sample K/N`` selects every Nth test."""

from argparse import ArgumentTypeError
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.support.sampling import omit_passed, read_sample, select_samples


@pytest.mark.parametrize(
    ("sample", "expected"),
    [
        ("1/3", ["a", "d"]),
        ("2/3", ["b", "e"]),
        ("3/3", ["c"]),
        ("4/3", ["a", "d"]),
        ("0/3", ["c"]),
        ("7/1", ["a", "b", "c", "d", "e"]),
    ],
)
def test_sample_has_every_nth_test(sample: str, expected: list[str]) -> None:
    assert read_sample(sample).select(["a", "b", "c", "d", "e"]) == expected


@pytest.mark.parametrize("sample", ["1/0", "-1/3", "3", "one/three"])
def test_invalid_sample_is_rejected(sample: str) -> None:
    with pytest.raises(ArgumentTypeError, match="isn't a sample such as 1/2"):
        read_sample(sample)


def test_specific_tests_have_their_own_sample() -> None:
    """The capital letters stand for the tests that are marked specific."""
    tests = [
        Mock(nodeid=name, get_closest_marker={"specific": name.isupper()}.get)
        for name in "aBcDeFgH"
    ]

    selected = select_samples(tests, read_sample("1/3"), read_sample("2/2"))

    assert [test.nodeid for test in selected] == ["a", "D", "g", "H"]


def test_only_tests_that_have_passed_are_omitted(tmp_path: Path) -> None:
    report = tmp_path / "report.xml"
    report.write_text("""<testsuite>
        <testcase classname="tests.test_a.TestB" name="test_passed[x/y]"/>
        <testcase classname="tests.test_a" name="test_failed"><failure/></testcase>
        <testcase classname="tests.test_a" name="test_skipped"><skipped/></testcase>
    </testsuite>""")
    names = ["TestB::test_passed[x/y]", "test_failed", "test_skipped", "test_new"]
    tests = [SimpleNamespace(nodeid=f"tests/test_a.py::{name}") for name in names]

    assert omit_passed(tests, report) == tests[1:]
