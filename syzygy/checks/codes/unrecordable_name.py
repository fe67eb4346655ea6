r"""A name has a control character, such as a newline, so the journal can't store it.

The journal records each temporary change under the name of its table, column, or
constraint. It rejects control characters, which could forge lines in a message.

You can't ignore this error, so choose another name. If this one is already deployed,
stop the running release and use a plain ``migrate``, preferably to rename it.

Bad::

    price = models.IntegerField(default=0, db_column="Unit\nprice")
    operations = [migrations.AddField("product", "price", price)]

Good::

    price = models.IntegerField(default=0, db_column="Unit price")
    operations = [migrations.AddField("product", "price", price)]
"""

from collections.abc import Iterator

from syzygy.checks.base.check import Tag, deployment_check
from syzygy.checks.base.findings import Finding
from syzygy.checks.base.ignore_comments import add_locations
from syzygy.checks.base.inputs import CheckedDeployment
from syzygy.migrate.planning.guards.odd_names import diagnose_names, find_names

# The headline is in diagnostics/codes.py, because lower layers print it too.


# "migrate --pre-deploy" rejects these in a guard, which also covers rollbacks.
@deployment_check(Tag.CHECK_MIGRATIONS)
def report_unrecordable_names(deployment: CheckedDeployment) -> Iterator[Finding]:
    """Yield an error for each migration that changes something with such a name."""
    for judged in deployment.checked:
        names = list(find_names(judged.migration, judged.models))
        # The models no longer have the fields that the migration removes.
        for operation in judged.operations:
            fields = [drop.field for drop in operation.drops if drop.field]
            names += [field.db_column for field in fields if field.db_column]
        if error := diagnose_names(judged.migration, names):
            finding = Finding.of(error)
            yield from add_locations([finding], judged.migration, may_ignore=False)
