"""Split a ``Backfill`` into primary key ranges for background workers to process."""

import json
import math
from itertools import pairwise

from django.core.management import CommandError
from django.core.serializers.json import DjangoJSONEncoder
from django.db import connections

from syzygy.database.backends import get_backend
from syzygy.database.rows import batches
from syzygy.database.rows.batches import KeyRange
from syzygy.database.rows.fields import Rows

# Each range becomes a task that has to load every migration, so using more ranges than
# this wouldn't be any faster.
MAX_RANGES = 200


def divide(rows: Rows) -> list[KeyRange]:
    """Split the table into primary key ranges, each with a similar number of ``rows``.

    Together, the ranges cover every possible key. Their bounds are JSON values. Raise
    ``CommandError`` if the keys can't be serialized.
    """
    total = batches.count_rows(rows)
    rows = batches.without_indexes(rows)
    backend = get_backend(connections[rows.db])
    range_size = math.ceil(total / MAX_RANGES)
    range_size = max(range_size, batches.SMALLEST_BATCH)
    range_count = math.ceil(total / range_size)
    bounds: list[object] = []
    for _ in range(range_count - 1):
        remaining_rows = rows
        if bounds:
            remaining_rows = rows.filter(pk__gt=bounds[-1])
        with backend.rows.reading_all_rows():
            bound = batches.find_nth_key(remaining_rows, range_size)
        # Too few rows may be left if other connections deleted some after the count.
        if bound is not None:
            bounds.append(bound)
    # Tasks receive their arguments as JSON, so convert the bounds to JSON values. For
    # example, a UUID becomes a string.
    try:
        serialized = json.dumps(bounds, cls=DjangoJSONEncoder)
    except TypeError as error:
        table = batches.get_db_table(rows)
        raise CommandError(
            f"The primary keys of {table} can't be passed to a task: {error}. "
            'Run "backfill" without --enqueue.'
        ) from error
    bounds = json.loads(serialized)
    return [KeyRange(after, last) for after, last in pairwise([None, *bounds, None])]
