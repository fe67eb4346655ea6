"""The differences from Django that the manual allows. None is a lost value."""

import re
from dataclasses import dataclass

from tests.enumeration.alphabet import FIELDS
from tests.enumeration.results import Finding, Kind, Result


@dataclass(frozen=True)
class Expected:
    """A difference, and the sentence of the manual that allows it."""

    reason: str
    page: str
    sentence: str
    kinds: set[Kind]
    # Regular expressions for the whole name of the case, and of the database.
    cases: str
    databases: str = ".*"
    # A regular expression for all the details of the finding, each on its own line.
    details: str = "(?s:.*)"

    def covers(self, result: Result, finding: Finding) -> bool:
        """Return whether a finding is this difference, and nothing else."""
        database, _, _ = result.setting.partition(",")
        return bool(
            finding.kind in self.kinds
            and re.fullmatch(self.cases, result.name)
            and re.fullmatch(self.databases, database)
            and re.fullmatch(self.details, "\n".join(finding.details))
        )


# The value of the changed field in the row that the old release inserts.
OLD_VALUE = r"shop_book\.(f|f_\w+|g|other) of row 108"
THIS_CENTURY = r"'?20(?!01)\d\d-\d\d-\d\d[ \d:.+]*'?"
NULLABLE = "|".join(name for name, field in FIELDS.items() if "null=True" in field)

EXPECTED = [
    Expected(
        reason="The old release doesn't know the field, and its row gets a default.",
        page="rare-cases.rst",
        sentence=(
            "If one rollout adds a field and then alters it, a row that the old "
            "release inserts in the meantime can get the default of the altered field."
        ),
        kinds={Kind.OLD_ROW},
        cases="add/.*",
        details=rf"{OLD_VALUE} is (?!missing).*, not (?!missing).*",
    ),
    Expected(
        reason="The old release's row gets the time of the server.",
        page="limits.rst",
        sentence=(
            "each row that the old release inserts gets the database's current time."
        ),
        kinds={Kind.OLD_ROW},
        cases=r"\w+/\w+/\w+>datetime",
        details=rf"{OLD_VALUE} is {THIS_CENTURY}, not '?2001-02-03 .*",
    ),
    Expected(
        reason="A conversion to a required field stops at an existing NULL.",
        page="converting.rst",
        sentence=(
            "If only the old field or only the new field allows NULL, your expression "
            "must replace NULL with a value"
        ),
        kinds={Kind.STOPS, Kind.STOPS_WHERE_DJANGO_LOSES},
        # A field that is added with a default has no NULLs.
        cases=rf"(?!add/syzygy/\w+default>)\w+/syzygy/({NULLABLE})>\w+",
        details=(
            r"(?s).*(the conversion gives NULL for|NOT NULL constraint failed"
            r"|violates not-null constraint|cannot be null).*"
        ),
    ),
    Expected(
        reason="Syzygy stops where Django would truncate a value.",
        page="rare-cases.rst",
        sentence="Syzygy stops instead, also when it reverts the opposite change.",
        kinds={Kind.STOPS, Kind.STOPS_WHERE_DJANGO_LOSES, Kind.UNDO_STOPS},
        cases=r"\w+/\w+/((uuid\w*|datetime)>char\w+|char\w+>(?!char)\w+)",
        databases="PostgreSQL",
        details=r"(?s).*value too long for type character varying.*",
    ),
]


def find_reason(result: Result, finding: Finding) -> str | None:
    """Return why a finding is expected, if it is."""
    for expected in EXPECTED:
        if expected.covers(result, finding):
            return expected.reason
    return None


def find_faults(result: Result) -> list[Finding]:
    """Return the findings of a case that must not be."""
    return [
        finding
        for finding in result.findings
        if finding.kind.is_fault and not find_reason(result, finding)
    ]
