"""A new field gets a ``db_default``, which hides rows from its ``Backfill``.

Syzygy sets that default before the rollout, even if its migration follows the backfill,
because the new release relies on it.
The rows that the old release inserts then get the default instead of NULL, and the
backfill skips them.

Add the ``db_default`` in a later rollout, after a ``RequiredStop``.

Bad::

    operations = [
        migrations.AddField("product", "size", models.IntegerField(null=True)),
    ]

and in the next migration::

    atomic = False
    operations = [Backfill("product", "size", value=models.F("stock"))]

and in the next migration::

    operations = [
        migrations.AlterField("product", "size", models.IntegerField(db_default=0)),
    ]

Good, with the same three files, but without the ``db_default``::

    operations = [
        migrations.AddField("product", "size", models.IntegerField(null=True)),
    ]

and in the next migration::

    atomic = False
    operations = [Backfill("product", "size", value=models.F("stock"))]

and in the next migration::

    operations = [migrations.AlterField("product", "size", models.IntegerField())]

The same happens to a ``RunPython`` or a ``RunSQL`` that fills the NULLs, but the
check doesn't find these.
"""

from collections.abc import Iterator

from django.db.migrations import AlterField
from django.db.models import Q

from syzygy.analysis.operation_info import FieldOrModel
from syzygy.checks.base.findings import Finding
from syzygy.checks.base.operation import LintedOperation
from syzygy.constants import Stage
from syzygy.operations import Backfill
from syzygy.stages.recipes import EXPLAIN


def check_default_hides_rows(subject: LintedOperation) -> Iterator[Finding]:
    """Yield an error for each backfill that would skip rows due to a ``db_default``."""
    operation = subject.operation
    if not isinstance(operation, AlterField) or not operation.field.has_db_default():
        return
    model = subject.migration.app_label, operation.model_name_lower
    name = operation.name
    life = subject.find_life(FieldOrModel(model, name))
    # Only new fields are at risk. The old release includes existing columns in its
    # INSERTs, so the default never applies to them.
    if life.addition is None:
        return
    for other in subject.earlier:
        backfill = other.operation
        if not isinstance(backfill, Backfill) or other.stage is not Stage.POST_DEPLOY:
            continue
        if backfill.where == Q() or backfill.value == operation.field.db_default:
            continue  # The rows get the right value anyway.
        if other.may_backfill(life):
            yield Finding(
                reasons=(
                    "The rows that the old release inserts get the db_default instead "
                    f"of NULL. The Backfill in {other.migration} looks for NULL, so it "
                    "can miss them."
                ),
                advice=(
                    (
                        f"Remove the db_default of {name} from this operation and from "
                        "the model, and add it in a later release.",
                        "To make that release wait for this one, begin it with a "
                        f'RequiredStop: see "{EXPLAIN} required-stops".',
                    )
                ),
                is_error=True,
            )
