"""Find the data migrations that miss the rows which the old release writes later."""

from collections.abc import Iterator
from difflib import get_close_matches
from typing import NamedTuple

from django.db.migrations import AlterField

from syzygy.analysis.column_types import can_compute
from syzygy.analysis.fields import find_model
from syzygy.constants import Stage
from syzygy.lint.operation import LintedOperation
from syzygy.lint.source import is_ignored
from syzygy.sql.actions import find_unique_indexes
from syzygy.stages.drops import Drop
from syzygy.stages.references import read_mentions
from syzygy.stages.rules.verdicts import Trait
from syzygy.states import ModelKey

COPY_THEN_DROP = "copy-then-drop"


_SECOND_COPY = (
    "copy only the rows that have no copy yet. That misses the old release's updates "
    "to the other rows. Don't run the first copy again: it would overwrite what the "
    "new release has written."
)


class LostCopy(NamedTuple):
    """A pre-deploy data migration, and the drop of something that it mentions."""

    copy: LintedOperation
    dropping: LintedOperation
    drop: Drop
    # If the data migration only may use what is dropped: why Syzygy can't read it.
    obstacle: str = ""

    @property
    def reason(self) -> str:
        """Which values are lost."""
        if self.obstacle:
            return (
                f"Syzygy can't tell whether {self.copy.migration} copies {self.drop} "
                f"before the rollout, because {self.obstacle}. A copy misses what the "
                "old release writes afterwards, and the drop destroys these values."
            )
        return (
            f"{self.copy.migration} uses {self.drop} before the rollout, so it misses "
            "what the old release writes afterwards. The drop destroys these values."
        )

    @property
    def warning(self) -> str:
        """The reason, and what a project can do that can't edit the migrations."""
        if self.dropping.stage is Stage.PRE_DEPLOY:
            return self.reason
        when = "If it is a copy, then before" if self.obstacle else "Before"
        return f'{self.reason}\n{when} you run "migrate", {_SECOND_COPY}'

    @property
    def fix(self) -> str:
        """What to write instead."""
        return self._describe_fix(self.copy.migration.name, str(self.drop))

    @property
    def general_fix(self) -> str:
        """The fix, in words that also suit other lost copies."""
        return self._describe_fix("the data migration", "what is dropped")

    def _describe_fix(self, copy: str, dropped: str) -> str:
        second_copy = (
            "a migration with stage = Stage.POST_DEPLOY before the drop, and there "
            f"{_SECOND_COPY} That migration has to name {dropped} in code that "
            "Syzygy can read."
        )
        if self.obstacle:
            return (
                f"If {copy} copies {dropped}, add {second_copy}\n"
                f'If it doesn\'t, write "# syzygy: ignore[{COPY_THEN_DROP}]" in it.'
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
        words = read_mentions(self.copy.description, self.copy.judged).words
        # A later migration may have altered or removed a new field.
        fields = self.dropping.judged.models[self.drop.model].fields
        candidates = []
        for other in self.copy.earlier:
            added = other.description.added
            if added is None or added.model != self.drop.model:
                continue
            if added.name not in fields or added.name.lower() not in words:
                continue
            if can_compute(old_field, fields[added.name]):
                candidates.append(added.name)
        # A data migration may copy several fields, usually to similar names.
        closest = get_close_matches(self.drop.name, candidates, n=1, cutoff=0)
        return closest[0] if closest else ""


def find_lost_copies(subject: LintedOperation) -> Iterator[LostCopy]:
    """Yield the lost copies of what an operation drops, except for ignored ones."""
    for drop in subject.drops:
        lost_copies = [
            lost
            for lost in _find_unrepeated(subject, drop)
            if not is_ignored(COPY_THEN_DROP, lost.copy.migration, lost.copy.position)
        ]
        certain = [lost for lost in lost_copies if not lost.obstacle]
        if certain:
            yield certain[-1]
        else:
            # Each of them needs a decision.
            yield from lost_copies


def describe_missed_rows(subject: LintedOperation) -> str | None:
    """Return a warning if rows are prepared in pre-deploy for a later restriction."""
    if subject.stage is not Stage.POST_DEPLOY:
        return None
    if subject.verdict.needs is not Stage.POST_DEPLOY:
        return None
    verdict = subject.verdict
    if verdict.has(Trait.FORBIDS_NULL) and not verdict.has(Trait.FILLS_NULLS):
        return _describe_missed_nulls(subject)
    for change in verdict.changes:
        is_about_nulls = change.traits & (Trait.FORBIDS_NULL | Trait.FILLS_NULLS)
        if Trait.RESTRICTS in change.traits and not is_about_nulls:
            return _describe_missed_violations(subject)
    return None


def _describe_missed_nulls(subject: LintedOperation) -> str | None:
    operation = subject.operation
    if not isinstance(operation, AlterField) or subject.model is None:
        return None
    field = Drop(subject.model, operation.name, operation.field)
    backfills = _find_unrepeated(subject, field)
    if not backfills or not subject.table:
        return None
    backfill = backfills[-1]
    migration = backfill.copy.migration
    verb = "may backfill" if backfill.obstacle else "backfills"
    return (
        f"{migration} {verb} {field} before the rollout, so it misses the "
        'rows that the old release writes afterwards. "migrate" fails on these rows.\n'
        'Before you run "migrate", backfill only the rows in which the column is NULL.'
    )


def _describe_missed_violations(subject: LintedOperation) -> str | None:
    for model in _find_restricted_models(subject):
        table = Drop(model)
        preparations = _find_unrepeated(subject, table, only_copies=False)
        if preparations:
            return (
                f"{preparations[-1].copy.migration} may prepare the rows of {table} "
                "before the rollout, so it misses the rows that the old release writes "
                'afterwards. "migrate" fails if they violate this restriction.\n'
                'Before you run "migrate", correct these rows.'
            )
    return None


def _find_restricted_models(subject: LintedOperation) -> Iterator[ModelKey]:
    """Yield the model that an operation alters, or those that its SQL makes unique."""
    if subject.model and subject.table:
        yield subject.model
    for index in find_unique_indexes(subject.description.sql):
        model = find_model(index.table, subject.judged.models)
        if model:
            yield model


def _find_unrepeated(
    subject: LintedOperation, drop: Drop, *, only_copies: bool = True
) -> list[LostCopy]:
    """Return the earlier pre-deploy data migrations that may use a field or a model.

    Return none if a post-deploy operation takes care of the remaining rows. A data
    migration that Syzygy can't read may use all that it can reach in its app, and never
    counts as that operation.
    """
    app_label, _ = drop.model
    app_labels = {app_label, subject.migration.app_label}
    models = subject.judged.models
    copies = []
    for other in subject.earlier:
        conversion = other.description.conversion
        if conversion:
            if other.model != drop.model or drop.name not in conversion.backwards:
                continue
            if other.stage is Stage.POST_DEPLOY or other.migration is subject.migration:
                return []
            # A conversion that ends before the rollout is only a copy.
            copies.append(LostCopy(other, subject, drop))
        elif other.is_data_migration:
            mentions = read_mentions(
                other.description, other.judged, only_copies=only_copies
            )
            has_drop = mentions.has_drop(drop, models)
            may_have_drop = mentions.may_hide_use(drop.model, models)
            if other.stage is Stage.POST_DEPLOY:
                if has_drop and not mentions.obstacle:
                    return []
            elif has_drop:
                copies.append(LostCopy(other, subject, drop))
            elif may_have_drop and other.migration.app_label in app_labels:
                copies.append(LostCopy(other, subject, drop, mentions.obstacle))
    return copies
