"""A ``Backfill`` can select no row, so ``migrate`` refuses it.

Without ``where``, it fills only NULLs, which a NOT NULL field doesn't have. Nor
does a new field with a default, ``auto_now`` or ``auto_now_add``: see
``check_migrations --explain recipes``. A field is new if the same rollout or the
previous file adds it. The field also needs a column, and the model can't be a proxy
or unmanaged.

Bad, because ``stock`` is required::

    atomic = False
    operations = [Backfill("product", "stock", 0)]

Good::

    atomic = False
    operations = [Backfill("product", "stock", 0, where=models.Q(stock__lt=0))]
"""

from collections.abc import Iterator, Sequence

from django.db.migrations.graph import MigrationGraph

from syzygy.checks.base.findings import Finding
from syzygy.checks.base.ignore_comments import add_locations
from syzygy.migrate.planning.guards.empty_backfills import find_empty_backfills
from syzygy.stages.classifier import JudgedMigration

EMPTY_BACKFILL = "empty-backfill"


def report_empty_backfills(
    graph: MigrationGraph, rollout: Sequence[JudgedMigration]
) -> Iterator[Finding]:
    """Yield an error for each ``Backfill`` that can select no row."""
    for error in find_empty_backfills(graph, [judged.key for judged in rollout]):
        finding = Finding.of(error.diagnostic)
        yield from add_locations([finding], error.migration, may_ignore=False)
