"""Your code may upsert on a unique constraint that isn't added until after the rollout.

Until then, ``bulk_create()`` with ``update_conflicts`` or ``ignore_conflicts`` inserts
duplicates or fails, and so does ``ON CONFLICT`` in SQL.

If the upsert needs the constraint, add it before the rollout. The old release then gets
an ``IntegrityError`` if it writes a duplicate. Any clean-up has to be pre-deploy too.

Bad, if the new release upserts products by name::

    operations = [migrations.AlterUniqueTogether("product", {("name",)})]

Good::

    stage = Stage.PRE_DEPLOY
    operations = [migrations.AlterUniqueTogether("product", {("name",)})]

The check searches your project's code, apart from tests and migrations. It misses an
upsert in a file that names neither the model nor its table. Unless ``unique_fields``
lists an existing constraint's fields, it can't tell which one an upsert relies on.
"""

from collections.abc import Iterator
from pathlib import Path

from syzygy.analysis.code import find_upsert
from syzygy.analysis.fields import find_model, get_table, is_subclass
from syzygy.analysis.operation_info import FieldOrModel
from syzygy.analysis.sql.actions import find_unique_indexes, get_plain_name
from syzygy.analysis.states import ModelKey
from syzygy.checks.base.check import Tag, operation_check
from syzygy.checks.base.findings import Finding, shorten_path
from syzygy.checks.base.inputs import CheckedOperation
from syzygy.constants import Stage
from syzygy.stages.recipes import IMPORT_STAGE
from syzygy.stages.rules.verdicts import ADD_UNIQUE, UNIQUE_BY_SQL, UNIQUE_OF_NEW_FIELD

HEADLINE = "An upsert may need a unique constraint that's added after the rollout."
_UNIQUE_CODES = {ADD_UNIQUE.code, UNIQUE_BY_SQL.code, UNIQUE_OF_NEW_FIELD.code}
_ADD_EARLY = (
    "If the upsert relies on this constraint, set stage = Stage.PRE_DEPLOY here and in "
    "any clean-up before it. The old release then gets an IntegrityError if it writes "
    f"a duplicate. {IMPORT_STAGE}"
)
_SPLIT_FIRST = "Move the file's drops to a later migration first."


@operation_check(Tag.KNOWN_LOSS)
def check_early_upsert(subject: CheckedOperation) -> Iterator[Finding]:
    """Yield a finding if a constraint is postponed on a model that the code upserts."""
    if subject.stage is Stage.POST_DEPLOY and (path := find_reliant_code(subject)):
        reason = (
            f"The upsert in {shorten_path(str(path))} may store duplicates or fail "
            'until "migrate" has run.'
        )
        advice = _ADD_EARLY
        if any(item.drops for item in subject.judged.operations):
            advice = f"{advice} {_SPLIT_FIRST}"
        yield Finding(reason, advice)


def find_reliant_code(subject: CheckedOperation) -> Path | None:
    """Return a file that may upsert on a unique constraint that an operation adds."""
    for model in _find_constrained_models(subject):
        # The new release's code has the names from the end of the deployment.
        last = subject.all_operations[-1]
        models = last.judged.models
        final = last.get_name(subject.track(FieldOrModel(model))).model
        names = [models[key].name for key in models if is_subclass(key, final, models)]
        if not names:
            continue  # The model is deleted.
        table = get_plain_name(get_table(final, models))
        if path := find_upsert(final[0], names, table, _find_old_keys(subject, model)):
            return path
    return None


def _find_old_keys(subject: CheckedOperation, model: ModelKey) -> list[set[str]]:
    """Return the ``unique_fields`` that an upsert can use before the deployment."""

    def is_new(name: str) -> bool:
        return subject.track(FieldOrModel(model, name)).addition is not None

    keys = subject.judged.new_release.old_release.find_keys(model)
    # A new field may have taken over the name of a unique one.
    return [{"pk"}, *(key for key in keys if not any(map(is_new, key)))]


def _find_constrained_models(subject: CheckedOperation) -> set[ModelKey]:
    if _UNIQUE_CODES.isdisjoint(change.code for change in subject.verdict.changes):
        return set()
    infos = subject.judged.operations[subject.position].info.flattened
    models = {info.model for info in infos}
    for index in find_unique_indexes(subject.info.sql):
        models.add(find_model(index.table, subject.judged.models))
    return {model for model in models if model}
