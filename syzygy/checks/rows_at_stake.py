"""The warnings that can cost rows, so that a deployment's log has to repeat them."""

from collections.abc import Iterator, Sequence

from syzygy import conf
from syzygy.checks.operation import LintedOperation
from syzygy.checks.per_operation.data import UNDECLARED_STAGE, lacks_stage
from syzygy.checks.per_operation.limits import (
    RENAME_CONTENT_TYPE,
    check_rename_content_type,
)
from syzygy.checks.source import is_ignored
from syzygy.constants import Stage
from syzygy.stages.recipes import CHOOSE_RECIPE
from syzygy.stages.references import read_mentions
from syzygy.utils.grouping import Occurrence, describe_places
from syzygy.utils.output import format_names

_CONSEQUENCES = {
    Stage.PRE_DEPLOY: "These run now, and miss what the old release writes later",
    Stage.POST_DEPLOY: "These run later, so the new release starts on uncorrected rows",
}


def describe_own_data_migrations(subjects: Sequence[LintedOperation]) -> Iterator[str]:
    """Yield one warning for the project's data migrations that declare no stage."""
    undeclared = _find_undeclared(subjects, of_third_party=False)
    if not undeclared:
        return
    lines = [
        f"Data migrations without a stage may leave wrong rows. [{UNDECLARED_STAGE}]"
    ]
    for stage, consequence in _CONSEQUENCES.items():
        names = [name for name in undeclared if undeclared[name] is stage]
        if names:
            lines.append(f"{consequence}: {', '.join(names)}")
    yield "\n    ".join([*lines, CHOOSE_RECIPE])


def describe_third_party_data_migrations(
    subjects: Sequence[LintedOperation],
) -> Iterator[str]:
    """Yield one note for those of third-party apps, which the project can't edit."""
    undeclared = _find_undeclared(subjects, of_third_party=True)
    if undeclared:
        yield (
            "Data migrations of third-party apps may miss or overwrite what clients "
            f"write during the rollout: {format_names(undeclared)}. "
            f"[{UNDECLARED_STAGE}]"
        )


def _find_undeclared(
    subjects: Sequence[LintedOperation], *, of_third_party: bool
) -> dict[str, Stage]:
    """Return the stage that each such migration gets, by its name."""
    stages: dict[str, Stage] = {}
    for subject in subjects:
        migration = subject.migration
        if not subject.description.is_about_rows or not lacks_stage(subject):
            continue
        if conf.is_third_party(migration.app_label) != of_third_party:
            continue
        # "check_migrations" reports a file once, at its first Python code or SQL.
        places = [*subject.earlier_in_migration, subject]
        if any(
            is_ignored(UNDECLARED_STAGE, migration, each.position) for each in places
        ):
            continue
        if _may_use_old_tables(subject):
            stages.setdefault(str(migration), subject.stage)
    return stages


def _may_use_old_tables(subject: LintedOperation) -> bool:
    judged = subject.judged
    mentions = read_mentions(subject.description, judged)
    used = {
        model for model in judged.models if mentions.has_model(model, judged.models)
    }
    old_models = judged.models.keys() - judged.new_release.models
    if used & old_models:
        return True
    # Code that Syzygy can't read may use any table of its app.
    is_unknown = bool(mentions.obstacle) or not used
    old_app_labels = {app_label for app_label, _ in old_models}
    return is_unknown and subject.migration.app_label in old_app_labels


def describe_renamed_models(subjects: Sequence[LintedOperation]) -> list[str]:
    """Return a warning for each model whose content type is renamed."""
    places = []
    for subject in subjects:
        for finding in check_rename_content_type(subject):
            if not is_ignored(RENAME_CONTENT_TYPE, subject.migration, subject.position):
                operation = subject.operation.describe()
                heading = f"{subject.migration}: {operation}. [{RENAME_CONTENT_TYPE}]"
                is_own = not conf.is_third_party(subject.migration.app_label)
                advice = finding.fix if is_own else ""
                places.append(Occurrence(heading, finding.reason, advice))
    return describe_places(places)
