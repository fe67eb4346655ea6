"""The result of a case, including any faults that it found."""

import json
import re
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from typing import Self


class Kind(StrEnum):
    """A kind of finding. README.rst lists the oracles that produce them."""

    ROWS = "other rows than Django's"
    OLD_ROW = "the old release's row differs from Django's"
    KEY_ORDER = "the rows have Django's keys in another order"
    SCHEMA = "another schema than Django's"
    CHANGES_VALUES = "changes values where Django fails"
    STOPS = "stops, but Django succeeds"
    STOPS_WHERE_DJANGO_LOSES = "stops, and Django succeeds by changing values"
    BAD_FILES = "the files fail without rows, and Django's files don't"
    STOP_LOSES = "stops, and loses values that Django's failure keeps"
    CRASH = "crashes"
    ROLLBACK_LOSES = "a rollback loses values of the old release"
    ROLLBACK_LOSES_NEW = "a rollback loses values of the new release, unannounced"
    ROLLBACK_SCHEMA = "another schema after a rollback"
    ROLLBACK_STOPS = "a rollback stops, and Django doesn't"
    REDO_STOPS = "migrate stops after a rollback, and Django doesn't"
    OLD_RELEASE = "the old release can't insert"
    NEW_RELEASE = "the new release can't insert"
    OLD_ACTION = "the old release can't do what it could before"
    NEW_ACTION = "the new release can't do what it can with Django"
    LARGEST_IN_CONVERSION = "a release can't write its largest values in a conversion"
    NOT_PROVIDED = "the new release lacks a permission, an extension or a collation"
    DELETION_LOSES = "a deletion loses other rows"
    DANGLING_KEY = "a deletion leaves a dangling key"
    INVALID_ROW = "a forbidden row gets in"
    UNTRUE_WARNING = "a warning is untrue"
    RENAME_CHANGES_VERDICT = "a harmless rename changes a verdict"
    RENAME_CHANGES_TABLES = "a harmless rename changes the schema or the rows"
    UNDECLARED_SCHEMA = "another schema than the models declare"
    FAILS_WITHOUT_REFUSING = "fails instead of refusing"
    ADVICE_REFUSED = "refuses what Syzygy advises"
    BROKEN = "the enumeration itself has failed"
    # These are no faults, because Django's reverse stops at the same rows.
    ROLLBACK_STOPS_AT_NEW_ROWS = (
        "a rollback stops until the new release's rows are deleted"
    )
    ROLLBACK_STOPS_LIKE_DJANGO = "a rollback stops, even without the new release's rows"
    NOT_RESTORED = "a rollback says that it hasn't restored the schema"

    @property
    def is_fault(self) -> bool:
        """Whether such a finding fails the run, unless it is expected."""
        return self not in {
            Kind.ROLLBACK_STOPS_AT_NEW_ROWS,
            Kind.ROLLBACK_STOPS_LIKE_DJANGO,
            Kind.NOT_RESTORED,
        }


# A kind of finding, and its details. Without details, there is nothing to object to.
Objections = Iterator[tuple[Kind, list[str]]]


@dataclass(frozen=True)
class Finding:
    """Something that an oracle objects to."""

    pipeline: str
    kind: Kind
    # The lines of an error, or one line for each difference.
    details: list[str]
    has_large_tables: bool = False

    @property
    def place(self) -> str:
        """The pipeline, and whether its tables count as large."""
        return f"{self.pipeline} (large)" if self.has_large_tables else self.pipeline

    @property
    def shape(self) -> str:
        """What the details of similar findings have in common."""
        if self.details[0].startswith(("lacks ", "has ")):
            return ", ".join(sorted(set(map(_get_shape_of_schema, self.details))))
        if " of row " in self.details[0]:
            return ""
        text = " ".join(self.details[:2]).replace("CommandError: ", "")
        return re.sub(r"""\d+|"[^"]*"|'[^' ]*'|\bshop[_.]\S+""", "_", text)[:120]


def _get_shape_of_schema(difference: str) -> str:
    side, _table, line = difference.split(" ", maxsplit=2)
    if line.startswith(('"', "`")):
        return f"{side} column"
    return f"{side} {line.split()[0].lower()}"


@dataclass
class Result:
    """The outcome of a case."""

    name: str
    # The database and the size of its tables, such as "postgresql, mixed tables".
    setting: str
    seconds: float = 0
    # What happened that is only counted, such as "Django fails".
    events: list[str] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)
    # The error of --pre-deploy, if it refuses files that serve both releases in Django.
    refusal: str = ""

    def dump(self) -> str:
        """Return the result as one line of JSON."""
        return json.dumps(asdict(self))

    @classmethod
    def load(cls, line: str) -> Self:
        """Return the result that ``dump`` has written."""
        data = json.loads(line)
        findings = [
            Finding(**{**finding, "kind": Kind(finding["kind"])})
            for finding in data.pop("findings")
        ]
        return cls(**data, findings=findings)
