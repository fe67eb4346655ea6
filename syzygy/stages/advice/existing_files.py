"""Advice for an unsafe operation that's already been written to a migration file."""

from collections.abc import Sequence

from django.db.migrations import Migration

from syzygy import conf
from syzygy.diagnostics import Paragraph, Prose
from syzygy.diagnostics.parts import get_paragraphs, introduce
from syzygy.stages.rules.verdicts import Trait, Verdict

# Verdicts with these codes assume that the field or model is already deployed. The
# value says which of the two the operation changes.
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
_DELETE_FILES = f"Delete its file, and those that depend on it. {_KEEP_COPY}"
_REPLACE_FILES = Paragraph(
    "A fix in models.py doesn't change a migration that exists. If the migration isn't "
    "deployed yet:",
    steps=(
        "If your own database has applied it, revert all migrations whose files you "
        "delete.",
        _DELETE_FILES,
        "Run makemigrations.",
    ),
)


def advise_on_file(
    verdict: Verdict,
    migration: Migration,
    similar: Sequence[Verdict] = (),
    options: str = "",
) -> Prose:
    """Return the fix for an unsafe operation in an existing migration file.

    Most rules word their advice for ``makemigrations``, before any file exists, so add
    the steps for replacing the file. These include the edits for any ``similar``
    verdicts in the same file. ``options`` is appended to suggested commands to select
    the database.
    """
    app_label = migration.app_label
    if conf.is_third_party(app_label):
        return verdict.advice
    if Trait.NAME_TAKEN in verdict.traits:
        # This advice lists alternatives rather than steps, and the removal may be in an
        # earlier file. Don't suggest downtime, since the data would be lost anyway.
        return verdict.advice, _REPLACE_FILES
    fix = verdict.advice
    if Trait.FIXED_IN_FILE not in verdict.traits:
        fix = _describe_replacement(verdict, migration, similar, options)
    fix = with_undeployed_case(fix, verdict.code, app_label, options)
    return with_installed_case(fix, app_label, options)


def _describe_replacement(
    verdict: Verdict, migration: Migration, similar: Sequence[Verdict], options: str
) -> Prose:
    app_label = migration.app_label
    earlier = [name for label, name in migration.dependencies if label == app_label]
    command = f"migrate {app_label} {min(earlier, default='zero')}{options}"
    edits = [get_paragraphs(other.advice)[:1] for other in [*similar, verdict]]
    steps: Prose = (
        f'If your own database has applied it, run "{command}".',
        _DELETE_FILES,
        *dict.fromkeys(edits),  # Without duplicates.
        "Run makemigrations.",
    )
    goal = "If this migration isn't deployed yet, replace it:"
    if verdict.renamed_tables:
        goal = f"Keep the name in the database. {goal}"
    _, *notes = get_paragraphs(verdict.advice)
    return Paragraph(goal, steps=steps), *notes


def with_undeployed_case(
    fix: Prose, code: str, app_label: str, options: str = ""
) -> Prose:
    """Add a note to ``fix`` on what to do if the field or model isn't deployed yet.

    The files don't show whether a migration is deployed, so only the user can tell.
    """
    changed = _CHANGED_BY_CODE.get(code)
    if changed is None:
        return fix
    note = Paragraph(
        f"If the {changed} isn't deployed yet, replace the migration that adds it "
        "instead:",
        steps=(
            'If your own database has applied that migration, run "migrate '
            f'{app_label} NAME{options}" with the name of the previous migration.',
            'If it is the last migration of the app, run "makemigrations --update".',
            "Otherwise delete its file and those that depend on it, and run "
            f"makemigrations. {_KEEP_COPY}",
        ),
    )
    action, *notes = get_paragraphs(fix)
    return action, note, *notes


def with_installed_case(fix: Prose, app_label: str, options: str = "") -> Prose:
    """If the app is an installed package, lead with a fix that doesn't edit its files.

    This comes up when an application is installed along with its settings module, since
    its apps then count as the project's own rather than as third-party.
    """
    if not conf.is_installed(app_label):
        return fix
    return (
        "Don't edit this file, because it is installed with its application. Stop the "
        f'old release, run "migrate{options}" without --pre-deploy, and start the new '
        "release.",
        introduce(
            "If you maintain the application, you can fix its source instead.", fix
        ),
    )
