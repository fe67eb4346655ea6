"""``--sample K/N`` selects every Nth test."""

from argparse import ArgumentTypeError

import pytest

from tests.support.sampling import read_sample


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
