"""Run ``migrate`` and check that it only sends the DDL that ``--plan`` listed."""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from io import StringIO
from itertools import zip_longest
from typing import Any

from django.core.management import CommandError, call_command
from django.db import connection

_DDL = re.compile(
    r"\s*(ALTER|COMMENT|CREATE|DROP|GRANT|RENAME|REVOKE)\b", re.IGNORECASE
)
# Match the statements that Syzygy runs on temporary tables to find out what the real
# statement would do.
_PROBE = re.compile(r"syzygy_probe|pg_temp\.")

Step = dict[str, Any]


def _migrate(*arguments: str, **options: Any) -> None:
    call_command("migrate", *arguments, short_errors=True, **options)


def read_plan(*arguments: str) -> list[Step]:
    """Return the steps that ``migrate`` plans."""
    return read_document(*arguments)["steps"]


def read_long_locks(*arguments: str) -> list[dict[str, Any]]:
    """Return the long-lock warnings that ``migrate --plan`` reports."""
    diagnostics = read_document(*arguments)["diagnostics"]
    return [each for each in diagnostics if each["code"] == "long-lock"]


def read_document(*arguments: str) -> dict[str, list[dict[str, Any]]]:
    """Return the plan as parsed JSON, asserting that planning didn't send any DDL."""
    output = StringIO()
    with recording_ddl() as sent:
        _migrate(*arguments, "--plan", "--format", "json", stdout=output)
    assert not sent, f"--plan has sent {sent[0]}"
    return dict(json.loads(output.getvalue()))


@contextmanager
def recording_ddl() -> Iterator[list[str]]:
    """Yield a list that collects each DDL statement that succeeds within the block."""
    sent = []

    def record(execute: Callable[..., Any], sql: str, params: Any, *rest: Any) -> Any:
        result = execute(sql, params, *rest)
        if _DDL.match(sql) and not _PROBE.search(sql):
            quote = connection.schema_editor().quote_value
            sent.append(sql if params is None else sql % tuple(map(quote, params)))
        return result

    with connection.execute_wrapper(record):
        yield sent


def migrate_as_planned(*arguments: str, **options: Any) -> list[Step]:
    """Run ``migrate``, assert that it follows its plan, and return the plan's steps."""
    try:
        steps = read_plan(*arguments)
    except CommandError as refusal:
        _migrate(*arguments, **options)
        raise AssertionError(f"Only --plan has refused it: {refusal}") from None
    with recording_ddl() as sent:
        _migrate(*arguments, **options)
    _compare(steps, [_normalize(sql) for sql in sent])
    return steps


def _compare(steps: list[Step], sent: list[str]) -> None:
    planned = [_normalize(sql) for step in steps for sql in step["sql"]]
    uncertain = [step for step in steps if step["unknown"]]
    for sql in sent:
        is_excused = any(_may_send(step, sql) for step in uncertain)
        assert sql in planned or is_excused, f"The plan lacks: {sql}"
    if any(_rebuilds_several_tables(step) for step in steps):
        planned, sent = sorted(planned), sorted(sent)
    if not uncertain:
        for expected, actual in zip_longest(filter(_DDL.match, planned), sent):
            assert actual == expected, (
                f"The plan has {expected} where migrate has sent {actual}"
            )


def _rebuilds_several_tables(step: Step) -> bool:
    """Return whether a step rebuilds more than one SQLite table.

    Django rebuilds the tables that refer to a changed key in an unpredictable order.
    """
    tables = re.findall(r'CREATE TABLE "new__(\w+)"', " ".join(step["sql"]))
    return len(set(tables)) > 1


def _may_send(step: Step, sql: str) -> bool:
    """Return whether ``sql`` could come from a step whose SQL can't be predicted."""
    reasons = " ".join(step["unknown"])
    tables = [effect["table"] for effect in step["tables"]]
    tables += re.findall(r"constraints of (\S+)", reasons)
    names_no_table = sql.startswith(
        ("DROP INDEX", "ALTER INDEX", "DROP TRIGGER", "DROP FUNCTION")
    )
    return (
        not tables
        or "Python" in reasons
        or names_no_table
        or any(t in sql for t in tables)
    )


def _normalize(sql: str) -> str:
    return " ".join(sql.split()).removesuffix(";")
