"""The query statistics of the Performance Schema, and what is missing from them.

The server counts queries by their *digest*, which has their tokens without literals. It
keeps only the first bytes of a digest, and only a fixed number of digests. See
"Performance Schema Statement Digests and Sampling" in the manual of MySQL.
"""

import re
from collections.abc import Iterator

from syzygy.backends.base import Backend
from syzygy.backends.query_statistics import BlindSpot

DIGESTS_TABLE = "performance_schema.events_statements_summary_by_digest"

_FIND_QUERIES = f"""
    SELECT digest_text, count_star FROM {DIGESTS_TABLE}
    WHERE last_seen > now() - INTERVAL %s SECOND
    AND schema_name = database() AND digest_text REGEXP %s
"""
# When the table is full, the server counts all other queries in a row without a digest.
_FIND_OVERFLOW = f"""
    SELECT 1 FROM {DIGESTS_TABLE}
    WHERE last_seen > now() - INTERVAL %s SECOND AND digest IS NULL
"""
# A server may be built without the Performance Schema, and then lacks its variables.
_FIND_VARIABLES = """
    SHOW GLOBAL VARIABLES WHERE variable_name IN (
        'max_digest_length',
        'performance_schema',
        'performance_schema_digests_size',
        'performance_schema_max_digest_length'
    )
"""

# A name in quotes, a word, or any other character.
_TOKEN = re.compile(r"`(?P<name>[^`]*)`|\w+|\.\.\.|[<>!=]+|\S")
# A digest has 2 bytes for each token. For a name, it also has the name and its length.
_TOKEN_BYTES = 2
_NAME_OVERHEAD_BYTES = 4
_LONGEST_NAME_BYTES = 64
# The tokens with which the ORM ends a query.
_LAST_TOKEN = re.compile(r"(`|\?|\)|\b(ASC|DESC|NULL|FOR UPDATE|NOWAIT|LOCKED))\s*$")


def read_max_length(backend: Backend) -> int:
    """Return how many bytes of a digest the server keeps, or 0 if it keeps none."""
    variables = dict(backend.query_rows(_FIND_VARIABLES))
    if variables.get("performance_schema") != "ON":
        return 0
    if variables["performance_schema_digests_size"] == "0":
        return 0
    return min(
        int(variables["max_digest_length"]),
        int(variables["performance_schema_max_digest_length"]),
    )


def read_calls(backend: Backend, pattern: str, seconds: int) -> dict[str, int] | None:
    """See :meth:`Backend.read_query_statistics`."""
    if not read_max_length(backend):
        return None
    return dict(backend.query_rows(_FIND_QUERIES, seconds, pattern))


def find_blind_spots(backend: Backend, seconds: int) -> Iterator[BlindSpot]:
    """See :meth:`Backend.find_blind_spots`."""
    if backend.query_rows(_FIND_OVERFLOW, seconds):
        yield BlindSpot(
            cause="the table of digests is full",
            remedy="start the server with a larger performance_schema_digests_size",
        )
    max_length = read_max_length(backend)
    for query, _ in backend.query_rows(_FIND_QUERIES, seconds, "^."):
        if _is_cut_off(query, max_length):
            yield BlindSpot(
                cause="the digest of a running query is cut off",
                remedy=(
                    "start the server with max_digest_length and "
                    f"performance_schema_max_digest_length both above {max_length}"
                ),
                query=query,
            )


def measure(sql: str) -> int:
    """Return how many bytes the digest of a query needs, or a few more."""
    length = 0
    for token in _TOKEN.finditer(sql):
        name = token["name"]
        if name is None:
            length += _TOKEN_BYTES
        else:
            length += _NAME_OVERHEAD_BYTES + len(name.encode())
    return length


def _is_cut_off(digest_text: str, max_length: int) -> bool:
    """Return whether a digest may have had no room for the next token of its query.

    The server doesn't mark such a digest.
    """
    room = max_length - measure(digest_text)
    if _LAST_TOKEN.search(digest_text):
        # No longer name follows such a token than an alias of the ORM.
        return room < measure("`T10`")
    return room < _NAME_OVERHEAD_BYTES + _LONGEST_NAME_BYTES
