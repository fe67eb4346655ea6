"""The items of an ``ArrayField`` get longer, and the old release truncates them.

When the old release saves a row, Django casts the array to the old type, such as
``varchar(10)[]``. That also rounds decimals.

Deploy the migration with code that still writes short items, and ignore the finding.
Write longer items only in a later release.

Bad, if the new release writes longer tags::

    tags = ArrayField(models.CharField(max_length=50))
    operations = [migrations.AlterField("product", "tags", tags)]

Good::

    # syzygy: ignore[longer-array-items] Only a later release writes them.
    tags = ArrayField(models.CharField(max_length=50))
    operations = [migrations.AlterField("product", "tags", tags)]

Nothing enforces the order of the two releases, unless you add a ``RequiredStop``.
"""

from collections.abc import Iterator

from syzygy.analysis.column_types import can_store, find_common, get_kind, may_round
from syzygy.checks.base.findings import Finding
from syzygy.checks.base.operation import LintedOperation
from syzygy.stages.recipes import KEEP_RELEASES_APART


def check_longer_array_items(subject: LintedOperation) -> Iterator[Finding]:
    """Yield a warning if the old release truncates the items of an array."""
    for column in subject.altered_columns:
        old, new = column.old, column.new
        is_array = hasattr(old, "base_field") and find_common(old, new) is not None
        if not is_array or not subject.is_old_field(column.name):
            continue
        is_longer = get_kind(old).endswith("text") and not can_store(old, new)
        if is_longer or may_round(old, new):
            yield Finding(
                reasons="The old release truncates longer items when it saves a row.",
                advice=(
                    (
                        "In the release that has this migration, keep writing items "
                        "that fit the old size. Use the new size only in a later "
                        "release.",
                        KEEP_RELEASES_APART,
                    )
                ),
            )
