"""Find the data migrations that miss or overwrite what a release writes."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from django.db.migrations import AlterField
from django.db.migrations.state import ProjectState

from syzygy.analysis.description import FieldOrModel, Rename
from syzygy.analysis.fields import find_model
from syzygy.backends.base import Backend
from syzygy.constants import Stage
from syzygy.lint.operation import LintedOperation, get_subjects
from syzygy.lint.source import is_ignored
from syzygy.sql.actions import find_unique_indexes
from syzygy.stages.classifier import JudgedMigration
from syzygy.stages.drops import Drop
from syzygy.stages.recipes import EXPLAIN_RECIPES
from syzygy.stages.references import Mentions, read_mentions
from syzygy.stages.rules.verdicts import Trait
from syzygy.stages.schedule import Schedule
from syzygy.states import ModelKey
from syzygy.transitional.strategies.models import is_moved

COPY_THEN_DROP = "copy-then-drop"
WAYS_TO_MOVE = (
    "Postponing only the drop to a later release loses the same writes. Nothing is "
    'lost if the old release is stopped first, and "migrate" runs before the new one '
    "starts. Without downtime, there are three ways to move the values:\n"
    "  - ConvertFields takes one rollout, but needs sync triggers, and SQL on one row "
    "for both directions. It can't move a relation.\n"
    "  - Any move works in three releases, of which the first two write both forms. "
    "A RequiredStop keeps them apart.\n"
    "  - If no client changes the data during a rollout, copy it before the rollout, "
    f'with "# syzygy: ignore[{COPY_THEN_DROP}]". What is written meanwhile is lost.\n'
    f'"{EXPLAIN_RECIPES}" has their steps and conditions. If nothing is copied, the '
    "comment is enough."
)


class Use(NamedTuple):
    """A data migration that mentions a field or a model."""

    subject: LintedOperation
    # If the data migration only may use it: why Syzygy can't read the code.
    obstacle: str = ""


def find_lost_copies(subject: LintedOperation, drop: Drop) -> list[Use]:
    """Return the data migrations that may copy what an operation drops.

    Neither stage suits such a copy. Those with an ignore comment are left out.
    """
    if _is_moved(subject, drop):
        return []
    # The drop needn't depend on a copy in another app, and is postponed in any case.
    later = [
        other
        for other in subject.rollout[len(subject.earlier) :]
        if other.is_data_migration
        and other.migration.app_label != subject.migration.app_label
    ]
    uses = [
        use
        for use in _find_uses(subject, drop, later)
        if not is_ignored(COPY_THEN_DROP, use.subject.migration, use.subject.position)
    ]
    certain = [use for use in uses if not use.obstacle]
    # Otherwise each of them needs a decision.
    return certain[:1] or uses


def _is_moved(subject: LintedOperation, drop: Drop) -> bool:
    """Return whether a model leaves the state only because another app takes it."""
    written = subject.judged.operations[subject.position].description
    if drop.field or not written.is_separate:
        return False
    migrations = {other.migration for other in subject.rollout}
    return is_moved(drop.model, ProjectState(dict(subject.judged.models)), migrations)


def describe_lost_copies(subject: LintedOperation) -> Iterator[str]:
    """Yield which values each of an operation's drops may lose."""
    for drop in subject.drops:
        for copy, obstacle in find_lost_copies(subject, drop):
            if obstacle:
                fact = (
                    f"Syzygy can't tell whether {copy.migration} copies {drop}, "
                    f"because {obstacle}."
                )
            else:
                fact = f"{copy.migration} uses {drop}, which this rollout drops."
            yield (
                f"{fact}\nA copy before the rollout misses what the old release writes "
                "later. A copy after it overwrites what the new release has written."
            )


def describe_possible_copies(schedule: Schedule, backend: Backend) -> Iterator[str]:
    """Yield one line if a rollout has both a data migration and a drop.

    A copy that :func:`find_lost_copies` can't trace is easy to write, so its silence
    must not read as approval. Operations with an ignore comment are left out.
    """
    if schedule.is_backward:
        return
    migrations = set()
    drops = set()
    for subject in get_subjects(schedule.judged, schedule.verdicts, backend):
        is_data_migration = subject.description.is_about_rows
        dropped = _name_unreported_drops(subject)
        if not (is_data_migration or dropped):
            continue
        if not is_ignored(COPY_THEN_DROP, subject.migration, subject.position):
            drops.update(dropped)
            if is_data_migration:
                migrations.add(str(subject.migration))
    if migrations and drops:
        yield (
            f"This rollout has both a data migration ({', '.join(sorted(migrations))}) "
            f"and a drop ({', '.join(sorted(drops))}). A copy of the dropped data "
            f"would lose what is written during the rollout. [{COPY_THEN_DROP}]"
        )


def _name_unreported_drops(subject: LintedOperation) -> list[str]:
    """Return what an operation drops, unless it is converted, moved or reported."""
    if not subject.drops:
        # SQL may drop what has left the models earlier.
        actions = [action for action in subject.ddl_actions if action.is_drop]
        return [f"{each.table}.{each.column}".removesuffix(".") for each in actions]
    converted = set()
    for other in subject.earlier:
        if conversion := other.description.conversion:
            converted |= {(other.model, name) for name in conversion.backwards}
    return [
        str(drop)
        for drop in subject.drops
        if (drop.model, drop.name) not in converted
        and not _is_moved(subject, drop)
        and not find_lost_copies(subject, drop)
    ]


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
    backfill = backfills[0]
    migration = backfill.subject.migration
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
                f"{preparations[0].subject.migration} may prepare the rows of {table} "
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
    subject: LintedOperation, target: Drop, *, only_copies: bool = True
) -> list[Use]:
    """Return the pre-deploy uses, unless a post-deploy one sees the remaining rows."""
    pre_deploy = []
    for use in _find_uses(subject, target, only_copies=only_copies):
        if use.subject.stage is Stage.PRE_DEPLOY:
            pre_deploy.append(use)
        elif not use.obstacle:
            return []
    return pre_deploy


def _find_uses(
    subject: LintedOperation,
    target: Drop,
    later: Sequence[LintedOperation] = (),
    *,
    only_copies: bool = True,
) -> Iterator[Use]:
    """Yield the data migrations that may use a field or a model, the latest first.

    Of those that follow ``subject``, only ``later`` count. One that Syzygy can't read
    may use all that it can reach in its app, and the models that it mentions.
    """
    app_label, _ = target.model
    app_labels = {app_label, subject.migration.app_label}
    old_release = subject.judged.new_release.old_release
    is_converted = False
    for other in [*reversed(later), *_look_back(subject)]:
        conversion = other.description.conversion
        if other.description.renamed:
            target = _before_rename(target, other.description.renamed)
        elif conversion:
            if other.model != target.model or target.name not in conversion.backwards:
                continue
            if other.stage is Stage.POST_DEPLOY or other.migration is subject.migration:
                is_converted = True
            else:
                yield Use(other)  # It ends before the rollout, so it is only a copy.
        elif other.is_data_migration:
            mentions = read_mentions(
                other.description, other.judged, only_copies=only_copies
            )
            if is_converted and not _names_addition(mentions, other.judged):
                continue  # The conversion moves the values, which this may prepare.
            models = {**other.judged.models, **subject.judged.models}
            is_in_app = other.migration.app_label in app_labels
            is_in_reach = is_in_app or mentions.has_model(target.model, models)
            may_hide = other is not subject and is_in_reach
            if mentions.has_source(target, models, old_release):
                yield Use(other)
            elif may_hide and mentions.may_hide_use(target.model, models):
                yield Use(other, mentions.obstacle)


def _look_back(subject: LintedOperation) -> Iterator[LintedOperation]:
    # One script can copy a column and drop it, but no release writes to an archive.
    has_archive = any(each.is_copy for each in subject.description.sql_additions)
    if subject.description.sql_drops and not has_archive:
        yield subject
    yield from reversed(subject.earlier)


def _before_rename(target: Drop, rename: Rename) -> Drop:
    if rename.new == FieldOrModel(target.model):
        return target._replace(model=rename.old.model)
    if rename.new == FieldOrModel(target.model, target.name):
        return target._replace(name=rename.old.name)
    return target


def _names_addition(mentions: Mentions, judged: JudgedMigration) -> bool:
    """Return whether a data migration names a field or a model that is new."""
    new = judged.new_release
    for _, _, name in new.fields:
        if mentions.words & {name.lower(), f"{name.lower()}_id"}:
            return True
    return any(mentions.has_model(model, judged.models) for model in new.models)
