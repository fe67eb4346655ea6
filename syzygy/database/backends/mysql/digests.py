"""Read query statistics from the Performance Schema, and detect gaps in them.

The server groups queries by *digest*, which is the query with its literals removed. It
truncates long digests and only keeps a fixed number of them, so some uses of a column
may not show up. See "Performance Schema Statement Digests and Sampling" in the MySQL
manual.
"""

import math
import re
from collections.abc import Iterator, Sequence

from django.db.models import Model

from syzygy.database.backends import errors
from syzygy.database.backends.base import Remedy, Statistics, StatisticsGap
from syzygy.database.backends.mysql import privileges
from syzygy.database.backends.query_statistics import BlindSpot, CountedQuery

DIGESTS_TABLE = "performance_schema.events_statements_summary_by_digest"

_FIND_QUERIES = f"""
    SELECT digest_text, count_star FROM {DIGESTS_TABLE}
    WHERE last_seen > now() - INTERVAL %s SECOND
    AND schema_name = database() AND digest_text REGEXP %s
"""
# Once the table is full, the server counts all new queries in one row whose digest is
# NULL.
_FIND_ANY_OVERFLOW = f"SELECT 1 FROM {DIGESTS_TABLE} WHERE digest IS NULL"
_FIND_OVERFLOW = f"{_FIND_ANY_OVERFLOW} AND last_seen > now() - INTERVAL %s SECOND"
_COUNT_ALL_QUERIES = f"SELECT sum(count_star) FROM {DIGESTS_TABLE}"
_ENABLE_CONSUMERS = (
    "UPDATE performance_schema.setup_consumers SET enabled = 'YES' WHERE name IN "
    "('global_instrumentation', 'thread_instrumentation', 'statements_digest')"
)
# Read the settings that control digests. Some of them are missing from the result if
# the server was built without the Performance Schema.
_FIND_VARIABLES = """
    SHOW GLOBAL VARIABLES WHERE variable_name IN (
        'max_digest_length',
        'performance_schema',
        'performance_schema_digests_size',
        'performance_schema_max_digest_length'
    )
"""

# Matches a quoted name, a word, or any other symbol.
_TOKEN = re.compile(r"`(?P<name>[^`]*)`|\w+|\.\.\.|[<>!=]+|\S")
# Each token takes up 2 bytes in a digest. A name also stores its length and its text.
_TOKEN_BYTES = 2
_NAME_OVERHEAD_BYTES = 4
_LONGEST_NAME_BYTES = 64
# The tokens that an ORM query can end with.
_LAST_TOKEN = re.compile(r"(`|\?|\)|\b(ASC|DESC|NULL|FOR UPDATE|NOWAIT|LOCKED))\s*$")


class MySQLStatistics(Statistics):
    """Query statistics from the Performance Schema's digest table."""

    are_recent = True

    def read_calls(self, pattern: str, seconds: int) -> dict[CountedQuery, int] | None:
        if not self._read_max_length():
            return None
        rows = self.backend.query_rows(_FIND_QUERIES, seconds, pattern)
        return {CountedQuery(text): calls for text, calls in rows}

    def find_blind_spots(self, seconds: int) -> Iterator[BlindSpot]:
        if self.backend.query_rows(_FIND_OVERFLOW, seconds):
            yield BlindSpot(
                cause="the digest table is full",
                remedy="start the server with a larger performance_schema_digests_size",
            )
        max_length = self._read_max_length()
        for query, _ in self.backend.query_rows(_FIND_QUERIES, seconds, "^."):
            if _is_cut_off(query, max_length):
                yield BlindSpot(
                    cause="the digest of a running query is truncated",
                    remedy=(
                        "start the server with max_digest_length and "
                        f"performance_schema_max_digest_length both above {max_length}"
                    ),
                    query=query,
                )

    def advise_on_missing(self) -> Iterator[Remedy]:
        is_enabled = self._read_max_length() > 0
        if not is_enabled:
            yield Remedy(
                instruction=(
                    "Start the server with performance_schema = ON, and make sure "
                    "neither the number nor the length of digests is limited to 0."
                )
            )
        try:
            with self.backend.optional():
                count = self.backend.query_value(_COUNT_ALL_QUERIES)
        except errors.Declined:
            account = privileges.read_account(self.backend)
            yield Remedy(f"GRANT SELECT ON {DIGESTS_TABLE} TO {account}")
            return
        # Read the total again to see whether the server is counting queries. If it is,
        # the query above was counted too, so the total will have gone up.
        if is_enabled and self.backend.query_value(_COUNT_ALL_QUERIES) == count:
            instruction = "Don't disable these consumers in the server's configuration."
            yield Remedy(_ENABLE_CONSUMERS, instruction)

    def find_omissions(self, models: Sequence[type[Model]]) -> Iterator[StatisticsGap]:
        max_length = self._read_max_length()
        if not max_length:
            return
        lengths = {model._meta.label: _measure(_get_query(model)) for model in models}
        cut_off = [label for label in sorted(lengths) if lengths[label] > max_length]
        if cut_off:
            # Suggest twice the length of the longest query, to leave room for
            # select_related(). Round up to a whole number of kilobytes.
            needed = math.ceil(2 * max(lengths.values()) / 1024) * 1024
            instruction = (
                f"Start the server with max_digest_length = {needed} and "
                f"performance_schema_max_digest_length = {needed}."
            )
            yield StatisticsGap(
                f"The Performance Schema keeps only {max_length} bytes of a query, "
                f"which truncates the queries for {', '.join(cut_off)}.",
                [Remedy(instruction=instruction)],
            )
        # If this user may not read the table, advise_on_missing() reports that.
        if self.backend.query_if_permitted(_FIND_ANY_OVERFLOW):
            advice = "Start the server with a larger performance_schema_digests_size."
            yield StatisticsGap(
                "The Performance Schema's digest table is full.",
                [Remedy(instruction=advice)],
            )

    def _read_max_length(self) -> int:
        """Return how many bytes of a digest the server keeps, or 0 if it keeps none."""
        variables = dict(self.backend.query_rows(_FIND_VARIABLES))
        if variables.get("performance_schema") != "ON":
            return 0
        if variables["performance_schema_digests_size"] == "0":
            return 0
        return min(
            int(variables["max_digest_length"]),
            int(variables["performance_schema_max_digest_length"]),
        )


def _get_query(model: type[Model]) -> str:
    """Return the query that the ORM uses to fetch a single row, ignoring joins."""
    options = model._meta
    columns = [
        f"`{field.model._meta.db_table}`.`{field.column}`"
        for field in options.concrete_fields
    ]
    return (
        f"SELECT {', '.join(columns)} FROM `{options.db_table}` "
        f"WHERE {columns[0]} = ? LIMIT ?"
    )


def _measure(sql: str) -> int:
    """Return the size of a query's digest in bytes, or a slight overestimate."""
    length = 0
    for token in _TOKEN.finditer(sql):
        name = token["name"]
        if name is None:
            length += _TOKEN_BYTES
        else:
            length += _NAME_OVERHEAD_BYTES + len(name.encode())
    return length


def _is_cut_off(digest_text: str, max_length: int) -> bool:
    """Return whether a digest may have been truncated.

    The server doesn't mark truncated digests, so check whether there was room for
    another token.
    """
    room = max_length - _measure(digest_text)
    if _LAST_TOKEN.search(digest_text):
        # The text ends where an ORM query could end, such as after a table name. At
        # such a point, the ORM never continues with a long name, only with a keyword, a
        # symbol or a table alias like T10. The alias takes the most room in a digest.
        return room < _measure("`T10`")
    return room < _NAME_OVERHEAD_BYTES + _LONGEST_NAME_BYTES
