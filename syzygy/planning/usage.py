"""The step that waits until no client relies on the columns and defaults that ``migrate`` drops.

The servers count the queries of all their clients: PostgreSQL in pg_stat_statements,
MySQL and MariaDB in the Performance Schema. A query is in use if its count grows
between two readings. Each replica has statistics of its own.
"""

import re
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from typing import NamedTuple, TypeAlias

from django.core.management import CommandError
from django.db import DatabaseError
from django.db.migrations.state import ProjectState
from django.db.models import Field

from syzygy import replicas
from syzygy.backends.base import Backend
from syzygy.backends.errors import ACCESS_DENIED, get_code, get_reason
from syzygy.backends.queries import parse_query
from syzygy.output import say
from syzygy.planning.steps import Database, Step, StepKind, Steps
from syzygy.transitional.parts import Parts
from syzygy.transitional.schema import TransitionalSchema

# Seconds without a query that needs a column, after which the column counts as unused.
QUIET_SECONDS = 5
# Seconds between two readings of the statistics.
POLL_SECONDS = 0.5
# How many characters of a query a message quotes.
EXCERPT_LENGTH = 200
_TEN_YEARS = 10 * 365 * 86_400  # In seconds: since the server began to count.

# A table and a column. For the whole table, the column is "".
Name: TypeAlias = tuple[str, str]
Names: TypeAlias = set[Name]


class Losses(NamedTuple):
    """The tables and columns that are ``dropped``, and the columns that lose their ``defaults``."""

    dropped: Names
    defaults: Names


def find_losses(
    schema: TransitionalSchema, parts: Parts, after: ProjectState
) -> Losses:
    """Return what clients lose when the models become as in ``after``.

    ``parts`` has the columns that become as strict as they are declared. A column that
    no longer allows NULL also loses its default. This changes ``schema``, so pass a
    copy.
    """
    columns_before = _find_columns(schema.state)
    required_before = _find_required_columns(schema.state)
    schema.assume(parts)
    newly_required = _find_required_columns(schema.state) - required_before
    columns_after = _find_columns(after)
    tables_after = {table for table, _ in columns_after}
    dropped = {
        (table, column if table in tables_after else "")
        for table, column in columns_before.keys() - columns_after.keys()
    }
    return Losses(
        dropped, newly_required & columns_before.keys() & columns_after.keys()
    )


def _find_columns(state: ProjectState) -> dict[Name, Field]:
    return {
        (model._meta.db_table, str(field.column)): field
        for model in state.apps.get_models(include_auto_created=True)
        for field in model._meta.local_concrete_fields
        if model._meta.managed
    }


def find_names(state: ProjectState) -> Names:
    """Return the tables and the columns of the models."""
    columns = set(_find_columns(state))
    return columns | {(table, "") for table, _ in columns}


def _find_required_columns(state: ProjectState) -> Names:
    """Return the columns that an INSERT can't omit."""
    columns = _find_columns(state)
    return {
        name
        for name, field in columns.items()
        if not (field.null or field.has_db_default())
    }


def find_used_names(query: str, names: Iterable[Name]) -> Names:
    """Return those of the tables and columns that the text of a query reads or writes."""
    parsed = parse_query(query)
    return {name for name in names if parsed.uses(*name)}


def find_used_defaults(query: str, columns: Iterable[Name]) -> Names:
    """Return those of the columns that the text of an INSERT omits."""
    parsed = parse_query(query)
    return {name for name in columns if parsed.omits(*name)}


class Use(NamedTuple):
    """A query that uses a column or a table. ``id`` stands for its text and its database alias."""

    id: str
    calls: int
    excerpt: str


def read_uses(backend: Backend, name: Name) -> list[Use]:
    """Return each query that has used a name, on the primary and on its replicas.

    The list is empty if the servers keep no statistics, or if this user may not read
    them.
    """
    table, column = name

    def read(server: Backend) -> dict[str, int]:
        try:
            return server.read_query_statistics(re.escape(table), _TEN_YEARS) or {}
        except DatabaseError as error:
            if get_code(error) not in ACCESS_DENIED:
                raise
            return {}

    readings = {"": read(backend)}
    for alias in replicas.find_replicas(backend.connection):
        with suppress(replicas.Unavailable):  # It has printed a warning.
            readings[alias] = replicas.query(alias, read)
    uses = []
    for alias, calls_by_query in readings.items():
        for query, calls in calls_by_query.items():
            parsed = parse_query(query)
            # That is "migrate" itself.
            if parsed.uses(*name) and not parsed.reads_all_columns:
                identity = f"{alias} {query}".encode()
                digest = sha256(identity).hexdigest()[:12]
                uses.append(
                    Use(digest, int(calls), _get_excerpt(query, column or table))
                )
    return uses


def wait_until_unused(
    database: Database, dropped: Names, defaults: Names, limit: float
) -> Steps:
    """Yield the step that waits until no client relies on these, if a server keeps statistics.

    The step raises ``CommandError`` if a client still does after ``limit`` seconds.
    """
    if not (dropped or defaults):
        return
    watcher = _Watcher(database.backend, Losses(dropped, defaults))
    if watcher.find_statistics():
        names = ", ".join(sorted(map(format_name, dropped | defaults)))
        run = partial(watcher.wait, limit)
        yield Step(StepKind.CHECK, f"Wait until no client relies on {names}", run)


@dataclass(frozen=True)
class _Reading:
    """How often each query has run on a server. ``replica`` is its alias, or "" for the primary."""

    replica: str
    server_id: str
    calls: dict[str, int]


class _Watcher:
    """Reads the query statistics of a database and of its replicas."""

    def __init__(self, backend: Backend, losses: Losses) -> None:
        self.backend = backend
        self.losses = losses
        tables = {table for table, _ in losses.dropped | losses.defaults}
        self.pattern = "|".join(map(re.escape, sorted(tables)))
        self.reads_primary = False
        self.replicas = replicas.find_replicas(backend.connection)
        # By server, because a load balancer may lead one alias to several servers.
        self.last_readings: dict[str, _Reading] = {}

    def find_statistics(self) -> bool:
        """Return whether the primary or a replica keeps statistics that this user may read."""
        try:
            self.reads_primary = self._read(self.backend) is not None
        except DatabaseError as error:
            if get_code(error) not in ACCESS_DENIED:
                raise
            say(
                f"Not waiting for running queries, as they can't be read: {get_reason(error)}"
            )
        return self.reads_primary or bool(self._read_replicas())

    def wait(self, limit: float) -> None:
        """Return when no query has relied on the losses for ``QUIET_SECONDS``."""
        self._poll()
        start = last_used = time.monotonic()
        is_announced = False
        while time.monotonic() < last_used + min(QUIET_SECONDS, limit):
            if self._is_known_to_be_quiet():
                break
            time.sleep(POLL_SECONDS)
            uses = self._poll()
            if not uses:
                continue
            if time.monotonic() > start + limit:
                raise CommandError(
                    f"{uses[0]}\nNothing was applied. Stop the program that runs this query, and "
                    'run the command again. To apply it anyway, add "--wait 0".'
                )
            if not is_announced:
                say(f"{uses[0]}\nWaiting until no client runs this query any more.")
                is_announced = True
            last_used = time.monotonic()
        self._warn_of_truncated_query()

    def _poll(self) -> list[str]:
        """Take new readings, and describe each use of the losses since the previous readings."""
        primary = self._read(self.backend) if self.reads_primary else None
        readings = [primary] if primary else []
        readings += self._read_replicas()
        uses = []
        for reading in readings:
            previous = self.last_readings.get(reading.server_id, reading)
            self.last_readings[reading.server_id] = reading
            for query, calls in reading.calls.items():
                has_run = calls != previous.calls.get(query)
                if has_run and (use := self._describe_use(query, reading.replica)):
                    uses.append(use)
        return uses

    def _read(self, backend: Backend, replica: str = "") -> _Reading | None:
        calls = backend.read_query_statistics(self.pattern, QUIET_SECONDS)
        return (
            None
            if calls is None
            else _Reading(replica, backend.read_server_id(), calls)
        )

    def _read_replicas(self) -> list[_Reading]:
        readings = []
        for alias in list(self.replicas):
            try:
                reading = replicas.query(alias, partial(self._read, replica=alias))
            except replicas.Unavailable:
                continue
            if reading:
                readings.append(reading)
                continue
            self.replicas.remove(alias)
            # Don't warn if the primary has no statistics either: the project doesn't
            # use them.
            if self.reads_primary:
                say(
                    f'WARNING: The replica "{alias}" keeps no query statistics, so it is ignored.'
                )
        return readings

    def _get_listed_queries(self) -> list[str]:
        return [
            query for reading in self.last_readings.values() for query in reading.calls
        ]

    def _is_known_to_be_quiet(self) -> bool:
        """Return whether the statistics themselves tell that no recent query needs the losses."""
        if not self.backend.has_recent_query_statistics:
            return False
        return not any(map(self._describe_use, self._get_listed_queries()))

    def _describe_use(self, query: str, replica: str = "") -> str | None:
        """Return how a query relies on the losses, or ``None`` if it doesn't."""
        place = f' on the replica "{replica}"' if replica else ""
        if names := find_used_names(query, self.losses.dropped):
            table, column = min(names)
            excerpt = _get_excerpt(query, column or table)
            return f"{format_name((table, column))} is still in use{place}: {excerpt}"
        if names := find_used_defaults(query, self.losses.defaults):
            return (
                f"The default of {format_name(min(names))} is still in use{place}, because this "
                f"INSERT omits the column: {_get_excerpt(query)}"
            )
        return None

    def _warn_of_truncated_query(self) -> None:
        """Only warn: the new release may have sent that query, so that waiting wouldn't help."""
        if not self.losses.dropped:
            return
        for query in self._get_listed_queries():
            advice = self.backend.advise_on_truncated_query(query)
            if advice and not self._describe_use(query):
                say(
                    "The server truncated this query, so Syzygy can't tell whether it uses a "
                    "column or table that is about to be dropped: "
                    f"{_get_excerpt(query)}\n{advice}"
                )
                return


def format_name(name: Name) -> str:
    """Return "table.column", or the name of a table."""
    table, column = name
    return f"{table}.{column}" if column else table


def _get_excerpt(query: str, word: str = "") -> str:
    """Return the beginning of a query, and the place where it has a word if that comes later."""
    text = " ".join(query.split())
    if len(text) <= EXCERPT_LENGTH:
        return text
    match = re.search(rf"\b{re.escape(word)}\b", text)
    if not match or match.end() <= EXCERPT_LENGTH:
        return f"{text[:EXCERPT_LENGTH]} ..."
    half = EXCERPT_LENGTH // 2
    end = match.end() + 1  # With the closing quote.
    around_match = text[end - half : end]
    return f"{text[:half]} ... {around_match} ..."
