"""Check a list that says which tests follow each piece of advice on a page."""

from collections.abc import Iterable, Mapping

from tests.support import ROOT


def find_missing_tests(
    listed: Mapping[str, Iterable[str]], this_file: str
) -> list[str]:
    """Return the listed tests that don't exist.

    A test is given as "docs/test_ci.py::test_name", or just by its name if it's in
    ``this_file``.
    """
    missing = []
    for tests in listed.values():
        for test in tests:
            file, _, name = test.rpartition("::")
            path = ROOT / "tests" / (file or this_file)
            if f"def {name}(" not in path.read_text():
                missing.append(test)
    return missing
