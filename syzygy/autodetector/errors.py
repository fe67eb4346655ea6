"""Build the error that ``makemigrations`` raises when it refuses to write a change."""

from collections.abc import Iterable

from django.db.migrations.operations.base import Operation

from syzygy.diagnostics import Diagnostic, Level
from syzygy.diagnostics.codes import get_rule_headline
from syzygy.exceptions import Refused
from syzygy.stages.advice.existing_files import with_undeployed_case
from syzygy.stages.rules.verdicts import Verdict


def diagnose_unsafe(
    operation: Operation, verdict: Verdict, app_label: str
) -> Diagnostic:
    """Return the error for a detected operation that isn't safe in either stage."""
    return Diagnostic(
        Level.ERROR,
        get_rule_headline(verdict.code),
        code=verdict.code,
        operation=operation.describe(),
        reason=verdict.reason,
        advice=with_undeployed_case(verdict.advice, verdict.code, app_label),
    )


def refuse_changes(errors: Iterable[Diagnostic]) -> Refused:
    """Return the exception that aborts ``makemigrations`` with the given errors."""
    outcome = "No migrations were written. Fix the error and rerun makemigrations."
    return Refused("These changes aren't safe to deploy.", errors, outcome)
