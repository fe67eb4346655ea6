"""Find the data migrations that miss the rows which the old release writes later."""

from collections.abc import Iterator
from typing import NamedTuple

from django.db.migrations import AddField, AlterField

from syzygy.constants import Stage
from syzygy.lint.mentions import read_mentions
from syzygy.lint.source import is_ignored
from syzygy.lint.subject import Subject
from syzygy.operations import ConvertFields
from syzygy.stages.column_types import can_compute
from syzygy.stages.drops import Drop

COPY_THEN_DROP = "copy-then-drop"

_SECOND_COPY = (
    "copy only the rows that have no copy yet. That misses the old release's updates "
    "to the other rows. Don't run the first copy again: it would overwrite what the "
    "new release has written."
)


class LostCopy(NamedTuple):
    """A pre-deploy data migration, and the drop of something that it mentions."""

    copy: Subject
    dropping: Subject
    drop: Drop

    @property
    def reason(self) -> str:
        """Which values are lost."""
        return (
            f"{self.copy.migration} uses {self.drop} before the rollout, so it misses "
            "what the old release writes afterwards. The drop destroys these values."
        )

    @property
    def warning(self) -> str:
        """The reason, and what a project can do that can't edit the migrations."""
        if self.dropping.stage is Stage.PRE_DEPLOY:
            return self.reason
        return f'{self.reason}\nBefore you run "migrate", {_SECOND_COPY}'

    @property
    def fix(self) -> str:
        """What to write instead."""
        second_copy = (
            "a migration with stage = Stage.POST_DEPLOY before the drop, and there "
            f"{_SECOND_COPY}"
        )
        new_name = self._find_new_field()
        if not new_name:
            return f"Add {second_copy}"
        _, model_name = self.drop.model
        return (
            "Remove the data migration, and put this from syzygy.operations before the "
            "drop, with an expression for each direction:\n"
            f'ConvertFields("{model_name}", forwards={{"{new_name}": ...}}, '
            f'backwards={{"{self.drop.name}": ...}})\n'
            f"If SQL can't compute the values, add {second_copy}"
        )

    def _find_new_field(self) -> str:
        """Return a new field of the same model to which the copy may write, or ""."""
        old_field = self.drop.field
        if old_field is None:
            return ""
        words = read_mentions(self.copy.operation).words
        for other in self.copy.earlier:
            operation = other.operation
            if not isinstance(operation, AddField) or other.model != self.drop.model:
                continue
            is_mentioned = operation.name_lower in words
            if is_mentioned and can_compute(old_field, operation.field):
                return operation.name
        return ""


def find_lost_copies(subject: Subject) -> Iterator[LostCopy]:
    """Yield a lost copy for each drop of an operation that has one."""
    for drop in subject.drops:
        copy = _find_unrepeated(subject, drop)
        if copy and not is_ignored(COPY_THEN_DROP, copy.migration, copy.position):
            yield LostCopy(copy, subject, drop)


def describe_missed_rows(subject: Subject) -> str | None:
    """Return a warning if a field is backfilled in pre-deploy, and required later."""
    operation = subject.operation
    if not isinstance(operation, AlterField) or subject.model is None:
        return None
    codes = subject.verdict.codes
    rejects_nulls = "fill-nulls" not in codes and codes & {"leaves-null", "not-null"}
    if not rejects_nulls or subject.stage is not Stage.POST_DEPLOY:
        return None
    if not subject.table or subject.verdict.needs is not Stage.POST_DEPLOY:
        return None
    field = Drop(subject.model, operation.name, operation.field)
    backfill = _find_unrepeated(subject, field)
    if backfill is None:
        return None
    return (
        f"{backfill.migration} backfills {field} before the rollout, so it misses the "
        'rows that the old release writes afterwards. "migrate" fails on these rows.\n'
        'Before you run "migrate", backfill only the rows in which the column is NULL.'
    )


def _find_unrepeated(subject: Subject, drop: Drop) -> Subject | None:
    """Return the last earlier pre-deploy data migration that mentions a drop.

    Return ``None`` if a post-deploy operation takes care of the remaining rows.
    """
    models = subject.judged.models
    last_copy = None
    for other in subject.earlier:
        operation = other.operation
        if isinstance(operation, ConvertFields):
            if other.model == drop.model and drop.name in operation.backwards:
                return None
        elif other.is_data_migration:
            mentions = read_mentions(operation, only_copies=True)
            has_drop = mentions.has_drop(drop, models)
            if other.stage is Stage.POST_DEPLOY:
                if has_drop or mentions.has_model(drop.model, models):
                    return None
            elif has_drop:
                last_copy = other
    return last_copy
