"""Oracle 9: a case with a harmless rename ends up the same as its twin without one."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from tests.generative.enumeration.comparisons import compare_rows, compare_schemas
from tests.generative.enumeration.databases import Snapshot
from tests.generative.enumeration.deployment import Deployment
from tests.generative.enumeration.renames import RENAME
from tests.generative.enumeration.results import Kind, Objections
from tests.generative.enumeration.rows import ALL_ROWS, FIRST_ROWS, Row
from tests.generative.simulator.commands import Report
from tests.support.diagnostics import find_diagnostics


@dataclass(frozen=True)
class Outcome:
    """How a command has ended, in terms that don't depend on any model's name."""

    command: str
    verdict: dict[str, str]
    snapshot: Snapshot


def take_check(deployment: Deployment) -> Iterator[Outcome]:
    """Run ``check_migrations``."""
    deployment.begin(ALL_ROWS)
    yield _describe(deployment, "check_migrations", deployment.check_migrations())


def take_plain(deployment: Deployment) -> Iterator[Outcome]:
    """Run ``migrate`` alone."""
    deployment.begin(ALL_ROWS)
    yield _describe(deployment, "migrate", deployment.migrate().report)


def take_staged(deployment: Deployment, *, has_rollback: bool) -> Iterator[Outcome]:
    """Run both stages and their rollback, until one fails. Both releases insert."""
    deployment.begin(FIRST_ROWS)
    option = deployment.rollout.rollback_option
    rollback = [["--pre-deploy", option], [option]] if has_rollback else []
    for arguments in [["--pre-deploy"], [], *rollback]:
        run = deployment.migrate(*arguments)
        # The twins have different fingerprints.
        command, _, _ = " ".join(["migrate", *arguments]).partition("=")
        yield _describe(deployment, command, run.report)
        if not run.has_succeeded:
            return
        if arguments == ["--pre-deploy"]:
            deployment.insert(Row.OLD)
            deployment.insert(Row.NEW)


def _describe(deployment: Deployment, command: str, report: Report) -> Outcome:
    text = f"{report.output}\n{report.error}"
    applied = deployment.database.read_applied_migrations()
    changes = {name.partition("_")[2] for _, name in applied} - {"step", RENAME}
    verdict = {
        "the status": report.status.name.lower(),
        "the errors": _join(_find_codes(text, "error")),
        "the warnings": _join(_find_codes(text, "warning")),
        "the applied files": _join(changes),
    }
    return Outcome(command, verdict, deployment.snapshot)


def _find_codes(output: str, level: str) -> Iterator[str]:
    for diagnostic in find_diagnostics(output, level):
        match = re.match(r" *\w+\[(.+?)\]", diagnostic)
        yield match[1] if match else "one without a code"


def _join(names: Iterable[str]) -> str:
    return ", ".join(sorted(set(names))) or "none"


def judge_twins(twin: Iterable[Outcome], renamed: Iterable[Outcome]) -> Objections:
    """Yield the first difference of a pipeline, from which the others follow."""
    for expected, actual in zip(twin, renamed, strict=False):
        verdicts = [
            f"{actual.command}, {aspect}: {actual.verdict[aspect]} instead of {value}"
            for aspect, value in expected.verdict.items()
            if actual.verdict[aspect] != value
        ]
        tables = [
            *compare_schemas(expected.snapshot, actual.snapshot),
            *compare_rows(expected.snapshot, actual.snapshot).values(),
        ]
        if verdicts:
            yield Kind.RENAME_CHANGES_VERDICT, verdicts
            return
        if tables:
            yield Kind.RENAME_CHANGES_TABLES, [f"After {actual.command}:", *tables]
            return
