"""The alphabet has all that Django has, and the manual has all that is expected."""

import inspect
import re
from collections import Counter
from collections.abc import Iterable

import pytest
from django.db import models
from django.db.migrations import operations

from tests.enumeration import excluded
from tests.enumeration.cases import Family, get_cases
from tests.enumeration.design import render
from tests.enumeration.expected import EXPECTED, INDEX_NAMED_AFTER_KEY, KNOWN_FAULTS
from tests.enumeration.results import Kind
from tests.enumeration.test_enumeration import EXAMPLES_OF_OPERATIONS, read_regressions
from tests.support import ROOT

FIELD_CLASSES = [
    each
    for each in vars(models).values()
    if isinstance(each, type) and issubclass(each, models.Field)
]


@pytest.fixture(scope="module")
def names() -> list[str]:
    return [case.name for case in get_cases()]


@pytest.fixture(scope="module")
def source() -> str:
    """All that stands in the models of any case."""
    designs = [design for case in get_cases() for design in case.designs]
    parts = {part for design in designs for part in design.values()}
    return "\n".join(render({"any": part}) for part in parts)


def assert_divided(
    names: Iterable[str], included: Iterable[str], reasons: dict[str, str]
) -> None:
    """Assert that each name is either in the alphabet or excluded for a reason."""
    left_out = " ".join(reasons.values()).split()
    assert set(names) - set(included) == set(left_out)


def test_each_operation_is_tried_or_excluded() -> None:
    assert_divided(operations.__all__, EXAMPLES_OF_OPERATIONS, excluded.OPERATIONS)


def test_each_field_class_is_tried_or_excluded(source: str) -> None:
    classes = [each.__name__ for each in FIELD_CLASSES]
    assert_divided(classes, re.findall(r" = (\w+)\(", source), excluded.FIELD_CLASSES)


def test_each_field_option_is_tried_or_excluded(source: str) -> None:
    options = [
        parameter.name
        for each in FIELD_CLASSES
        for parameter in inspect.signature(each).parameters.values()
        if parameter.kind not in {parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD}
    ]
    fields = "\n".join(re.findall(r"\w+ = \w+\(.*", source))
    assert_divided(options, re.findall(r"(\w+)=", fields), excluded.FIELD_OPTIONS)


def test_each_case_has_a_name_of_its_own(names: list[str]) -> None:
    assert len(set(names)) == len(names)
    assert all(re.fullmatch(name, name) for name in names[:100])


def test_first_cases_are_a_fair_sample(names: list[str]) -> None:
    everywhere = Counter(name.partition("/")[0] for name in names)
    at_first = Counter(name.partition("/")[0] for name in names[: len(names) // 10])
    for family in Family:
        assert at_first[family] == pytest.approx(everywhere[family] / 10, rel=0.3)


def test_regressions_are_cases(names: list[str]) -> None:
    regressions = {name for name, _ in read_regressions()}
    # Only Django 6.1 and later have DB_CASCADE.
    if not hasattr(models, "DB_CASCADE"):
        regressions = {name for name in regressions if "db_cascade" not in name}
    assert regressions <= set(names)


@pytest.mark.parametrize("reason", dict.fromkeys(each.reason for each in EXPECTED))
def test_expected_difference_is_in_the_manual(reason: str) -> None:
    expected = next(each for each in EXPECTED if each.reason == reason)
    if not expected.sentence:
        assert expected in KNOWN_FAULTS
        only_stops = expected.kinds <= {
            Kind.STOPS,
            Kind.ROLLBACK_STOPS,
            Kind.REDO_STOPS,
            Kind.FAILS_WITHOUT_REFUSING,
        }
        assert only_stops or expected.details == INDEX_NAMED_AFTER_KEY
        return
    page = (ROOT / "docs" / expected.page).read_text()
    assert expected.sentence in " ".join(page.split())


def test_no_lost_value_is_expected() -> None:
    losses = {
        Kind.ROWS,
        Kind.CHANGES_VALUES,
        Kind.STOP_LOSES,
        Kind.ROLLBACK_LOSES,
        Kind.ROLLBACK_LOSES_NEW,
    }
    assert not any(expected.kinds & losses for expected in EXPECTED)
