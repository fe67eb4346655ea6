"""The advice on an unsafe operation that needs a change to existing files."""

from collections.abc import Sequence

from django.db.migrations import Migration

from syzygy import conf
from syzygy.stages.rules.verdicts import Trait, Verdict
from syzygy.utils.diagnostics import split_advice

# These refusals assume that the old release has the field or the model.
_CHANGED_BY_CODE = {
    "alter-generated": "field",
    "alter-join-table": "field",
    "alter-target": "field",
    "alter-type": "field",
    "primary-key": "model",
    "rename-column": "field",
    "rename-field": "field",
    "rename-model": "model",
    "rename-table": "model",
}
_KEEP_COPY = "Keep a copy of anything that was written by hand."
_REPLACE_FILES = (
    "A fix in models.py doesn't change a migration that exists. If the migration isn't "
    "deployed yet:\n"
    "  1. If your own database has applied it, revert all migrations whose files you "
    "delete.\n"
    f"  2. Delete its file, and those that depend on it. {_KEEP_COPY}\n"
    "  3. Run makemigrations."
)


def advise_on_file(
    verdict: Verdict,
    migration: Migration,
    similar: Sequence[Verdict] = (),
    options: str = "",
) -> str:
    """Return the fix for an unsafe operation that is already in a migration's file.

    The rules word most fixes for ``makemigrations``, which hasn't written a file yet.
    The steps include the edits for ``similar`` verdicts on the same file. ``options``
    select the database of a suggested command.
    """
    app_label = migration.app_label
    if conf.is_third_party(app_label):
        return verdict.fix
    if Trait.NAME_TAKEN in verdict.traits:
        # Its fixes are alternatives, and the removal may be in an earlier file.
        # Downtime is no way out, because the values would be lost anyway.
        return f"{verdict.fix}\n{_REPLACE_FILES}"
    fix = verdict.fix
    if Trait.FIXED_IN_FILE not in verdict.traits:
        fix = _describe_replacement(verdict, migration, similar, options)
    fix = with_undeployed_case(fix, verdict.code, app_label, options)
    return with_installed_case(fix, app_label, options)


def _describe_replacement(
    verdict: Verdict, migration: Migration, similar: Sequence[Verdict], options: str
) -> str:
    app_label = migration.app_label
    earlier = [name for label, name in migration.dependencies if label == app_label]
    command = f"migrate {app_label} {min(earlier, default='zero')}{options}"
    steps = [
        f'If your own database has applied it, run "{command}".',
        f"Delete its file, and those that depend on it. {_KEEP_COPY}",
    ]
    for fix in dict.fromkeys(each.fix for each in [*similar, verdict]):
        edit, _ = split_advice(fix)
        steps.append(edit)
    steps.append("Run makemigrations.")
    goal = "If this migration isn't deployed yet, replace it:"
    if verdict.renamed_tables:
        goal = f"Keep the name in the database. {goal}"
    lines = [goal]
    lines += [f"  {number}. {step}" for number, step in enumerate(steps, start=1)]
    _, notes = split_advice(verdict.fix)
    return "\n".join([*lines, *notes])


def with_undeployed_case(fix: str, code: str, app_label: str, options: str = "") -> str:
    """Return a fix whose first note is for a field or a model that isn't deployed.

    No file shows whether a migration is deployed, so only the reader can tell.
    """
    changed = _CHANGED_BY_CODE.get(code)
    if changed is None:
        return fix
    note = (
        f"If the {changed} isn't deployed yet, replace the migration that adds it "
        "instead:\n"
        f'  1. If your own database has applied that migration, run "migrate '
        f'{app_label} NAME{options}" with the name of the previous migration.\n'
        '  2. If it is the last migration of the app, run "makemigrations --update".\n'
        "  3. Otherwise delete its file and those that depend on it, and run "
        f"makemigrations. {_KEEP_COPY}"
    )
    action, notes = split_advice(fix)
    return "\n".join([action, note, *notes])


def with_installed_case(fix: str, app_label: str, options: str = "") -> str:
    """Return a fix that doesn't begin with an edit if the app's files are installed.

    An application that is installed with its settings counts as the project's own code.
    """
    if not conf.is_installed(app_label):
        return fix
    return (
        "Don't edit this file, because it is installed with its application. Stop the "
        f'old release, run "migrate{options}" without --pre-deploy, and start the new '
        "release.\n"
        f"If you maintain the application, you can fix its source instead. {fix}"
    )
