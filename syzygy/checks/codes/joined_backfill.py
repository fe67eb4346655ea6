"""A ``Backfill`` expression reads another table, which would make ``migrate`` fail.

Like ``update()``, a ``Backfill`` can't follow a relation in its ``value``. It only
fails if there are rows to fill, so your tests probably won't notice.

Pass a function as ``from_row`` instead.

Bad::

    atomic = False
    operations = [Backfill("product", "sku", models.F("brand__code"))]

Good::

    def get_brand_code(product):
        return product.brand.code

    atomic = False
    operations = [Backfill("product", "sku", from_row=get_brand_code)]

A ``where`` can follow relations.
"""

from collections.abc import Iterator

from django.db.migrations import Migration
from django.db.migrations.loader import MigrationLoader

from syzygy.analysis.operation_info import flatten
from syzygy.analysis.states import get_models_by_key
from syzygy.checks.base.check import Tag, deployment_check
from syzygy.checks.base.findings import Finding
from syzygy.checks.base.ignore_comments import add_locations
from syzygy.checks.base.inputs import CheckedDeployment
from syzygy.database.rows.backfills import FIX_JOINED_VALUE, needs_join
from syzygy.operations import Backfill

HEADLINE = "This Backfill will fail if there are any rows to fill."


# Neither "check" nor "migrate --pre-deploy" runs this. The migration succeeds wherever
# there's nothing to fill, so it may be deployed already, or be run on a new database.
@deployment_check(Tag.CHECK_MIGRATIONS)
def report_joined_backfills(deployment: CheckedDeployment) -> Iterator[Finding]:
    """Yield an error for each ``Backfill`` whose ``value`` follows a relation."""
    for judged in deployment.checked:
        migration = judged.migration
        for position, operation in enumerate(migration.operations):
            for nested in flatten([operation]):
                if not isinstance(nested, Backfill):
                    continue
                if _is_joined(nested, migration, position, deployment.loader):
                    reason = "Its value needs a join, which an UPDATE can't have."
                    finding = Finding(
                        reason, FIX_JOINED_VALUE, is_error=True, code="joined-backfill"
                    )
                    yield from add_locations([finding], migration, position)


def _is_joined(
    backfill: Backfill, migration: Migration, position: int, loader: MigrationLoader
) -> bool:
    """Return whether the backfill at a position in a migration needs a join."""
    if not hasattr(backfill.value, "resolve_expression"):
        return False
    app_label = migration.app_label
    state = loader.project_state((app_label, migration.name), at_end=False)
    for earlier in migration.operations[:position]:
        earlier.state_forwards(app_label, state)
    # Render every model, since the value may follow any relation.
    models = get_models_by_key(state, set(state.models))
    model = models.get((app_label, backfill.model_name.lower()))
    return model is not None and needs_join(model, backfill.name, backfill.value)
