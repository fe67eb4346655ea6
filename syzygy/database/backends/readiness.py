"""Check that the server and database user have what a deployment needs.

These checks run as part of ``check --deploy`` and never write to the database.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from django.db import DatabaseError
from django.db.models import Model

from syzygy.database.backends.base import Backend, Remedy
from syzygy.database.backends.errors import get_reason


class ReadinessWarning(NamedTuple):
    """The ID of a system check, its message, and its hint."""

    code: str
    message: str
    hint: str


def find_shortcomings(
    backend: Backend, models: Sequence[type[Model]]
) -> Iterator[ReadinessWarning]:
    """Yield a warning for each missing privilege or setting that a deployment needs.

    Each shortcoming would either stop a deployment of ``models`` or deprive it of
    information that it relies on, such as query statistics.
    """
    try:
        yield from _examine_statistics(backend, models)
        yield from _examine_triggers(backend, models)
        yield from _examine_probes(backend)
    except DatabaseError as error:
        yield ReadinessWarning(
            code="syzygy.W013",
            message=f"Couldn't check the database server: {get_reason(error)}",
            hint="Run this check from a machine that can reach the database.",
        )


def _examine_statistics(
    backend: Backend, models: Sequence[type[Model]]
) -> Iterator[ReadinessWarning]:
    remedies = list(backend.statistics.advise_on_missing())
    if remedies:
        yield ReadinessWarning(
            code="syzygy.W009",
            message=(
                'This user can\'t read query statistics, so "migrate" will drop '
                "columns without waiting for clients to stop using them."
            ),
            hint=_format_hint(remedies),
        )
    for cause, remedies in backend.statistics.find_omissions(models):
        yield ReadinessWarning(
            code="syzygy.W010",
            message=f'{cause} As a result, "migrate" may drop a column still in use.',
            hint=_format_hint(remedies),
        )


def _examine_triggers(
    backend: Backend, models: Sequence[type[Model]]
) -> Iterator[ReadinessWarning]:
    remedies: list[Remedy] = []
    for model in models:
        remedies += backend.triggers.advise(model._meta.db_table)
    if not remedies:
        return
    loss = '"migrate --pre-deploy" will refuse to run ConvertFields'
    if backend.features.builds_online:
        loss += " and column types can't be changed online"
    yield ReadinessWarning(
        code="syzygy.W011",
        message=f"This user can't create triggers, so {loss}.",
        hint=_format_hint(remedies),
    )


def _examine_probes(backend: Backend) -> Iterator[ReadinessWarning]:
    remedies = backend.analyzer.advise_on_probes()
    if not remedies:
        return
    yield ReadinessWarning(
        code="syzygy.W012",
        message=(
            "This user can't test statements on a scratch table, so the plan has to "
            "estimate their locks and conversions aren't tested in advance."
        ),
        hint=_format_hint(remedies),
    )


def _format_hint(remedies: Iterable[Remedy]) -> str:
    """Return a hint with the instructions followed by the SQL, without duplicates."""
    distinct = list(dict.fromkeys(remedies))
    lines = [remedy.instruction for remedy in distinct if remedy.instruction]
    statements = [f"{remedy.sql};" for remedy in distinct if remedy.sql]
    if statements:
        lines += ["Ask an administrator to run this in the database:", *statements]
    return "\n".join(lines)
