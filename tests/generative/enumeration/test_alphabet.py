"""Check that the alphabet keeps up with Django, and the manual with ``expected.py``."""

import inspect
import re
from collections import Counter
from collections.abc import Iterable

import pytest
from django.db import models
from django.db.migrations import operations

from tests.generative.enumeration import excluded
from tests.generative.enumeration.cases import Family, get_cases
from tests.generative.enumeration.design import render
from tests.generative.enumeration.examples import (
    EXAMPLES_OF_OPERATIONS,
    read_regressions,
)
from tests.generative.enumeration.expected import (
    EXPECTED,
    INDEX_NAMED_AFTER_KEY,
    KNOWN_FAULTS,
)
from tests.generative.enumeration.results import Kind
from tests.settings import VENDOR
from tests.support import ROOT

FIELD_CLASSES = [
    each
    for each in vars(models).values()
    if isinstance(each, type) and issubclass(each, models.Field)
]


@pytest.fixture(scope="module")
def case_names() -> list[str]:
    return [case.name for case in get_cases()]


@pytest.fixture(scope="module")
def models_source() -> str:
    """The source code of every field and option that some case's models have."""
    designs = [design for case in get_cases() for design in case.designs]
    parts = {part for design in designs for part in design.values()}
    return "\n".join(render({"any": part}) for part in parts)


def assert_each_is_tried_or_excluded(
    names: Iterable[str], included: Iterable[str], reasons: dict[str, str]
) -> None:
    """Assert that each name is either in the alphabet or excluded for a reason."""
    left_out = " ".join(reasons.values()).split()
    assert set(names) - set(included) == set(left_out)


def test_each_operation_is_tried_or_excluded() -> None:
    """Each of Django's operations has a case, or ``excluded.py`` says why not."""
    assert_each_is_tried_or_excluded(
        operations.__all__, EXAMPLES_OF_OPERATIONS, excluded.OPERATIONS
    )


def test_each_field_class_is_tried_or_excluded(models_source: str) -> None:
    """Each of Django's fields is in a case, or ``excluded.py`` says why it isn't."""
    classes = [each.__name__ for each in FIELD_CLASSES]
    assert_each_is_tried_or_excluded(
        classes, re.findall(r" = (\w+)\(", models_source), excluded.FIELD_CLASSES
    )


def test_each_field_option_is_tried_or_excluded(models_source: str) -> None:
    """Each argument of a field is in a case, or ``excluded.py`` says why it isn't."""
    options = [
        parameter.name
        for each in FIELD_CLASSES
        for parameter in inspect.signature(each).parameters.values()
        if parameter.kind not in {parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD}
    ]
    fields = "\n".join(re.findall(r"\w+ = \w+\(.*", models_source))
    assert_each_is_tried_or_excluded(
        options, re.findall(r"(\w+)=", fields), excluded.FIELD_OPTIONS
    )


def test_each_case_has_its_own_name(case_names: list[str]) -> None:
    """Names are unique, and can be passed to ``--only`` as regular expressions."""
    assert len(set(case_names)) == len(case_names)
    assert all(re.fullmatch(name, name) for name in case_names[:100])


def test_first_cases_are_a_fair_sample(case_names: list[str]) -> None:
    """The first tenth of the cases includes about a tenth of each family."""
    everywhere = Counter(name.partition("/")[0] for name in case_names)
    at_first = Counter(
        name.partition("/")[0] for name in case_names[: len(case_names) // 10]
    )
    for family in Family:
        assert at_first[family] == pytest.approx(everywhere[family] / 10, rel=0.3)


def test_each_name_in_the_regressions_file_is_a_case(case_names: list[str]) -> None:
    """Each case that ``regressions.txt`` lists is still one that gets generated."""
    regressions = {name for name, _ in read_regressions()}
    # Only PostgreSQL has arrays, extensions and CreateCollation.
    if VENDOR != "postgresql":
        pattern = re.compile(r".*(_array|/add_extension|/add_collation)")
        regressions = {name for name in regressions if not pattern.fullmatch(name)}
    # Only Django 6.1 and later have DB_CASCADE and DB_SET_NULL.
    if not hasattr(models, "DB_CASCADE"):
        regressions = {
            name for name in regressions if not re.search("db_(cascade|set_null)", name)
        }
    assert regressions <= set(case_names)


@pytest.mark.parametrize("reason", dict.fromkeys(each.reason for each in EXPECTED))
def test_expected_difference_is_in_the_manual(reason: str) -> None:
    """Each allowed difference from Django quotes a sentence that's in the manual.

    One without a sentence has to be a known fault that only makes a command fail or
    affects an index's name.
    """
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
    """None of the allowed differences from Django involves losing data."""
    losses = {
        Kind.ROWS,
        Kind.CHANGES_VALUES,
        Kind.STOP_LOSES,
        Kind.ROLLBACK_LOSES,
        Kind.ROLLBACK_LOSES_NEW,
    }
    assert not any(expected.kinds & losses for expected in EXPECTED)
