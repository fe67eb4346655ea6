"""Advice for an unsafe operation that's already been written to a migration file."""

from collections.abc import Sequence

from django.db.migrations import Migration

from syzygy import third_party
from syzygy.diagnostics import Paragraph, Prose
from syzygy.diagnostics.parts import get_paragraphs, introduce
from syzygy.stages.recipes import REPLACE_BY_RECIPE
from syzygy.stages.rules.verdicts import Trait, Verdict

# Errors with these codes only matter if the field or model is already deployed. Each
# code maps to what the operation changes, "field" or "model", for use in the advice.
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
_KEEP_COPY = "Save any handwritten code first."
_DELETE_FILES = f"Delete the migration and any that depend on it. {_KEEP_COPY}"
_REPLACE_FILES = Paragraph(
    "Editing models.py won't change an existing migration. If the migration hasn't "
    "been deployed yet:",
    steps=(
        "If you've applied it locally, unapply every migration you're going to delete.",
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
    the steps for replacing the file. ``similar`` holds the verdicts on other operations
    in the file with the same error code, whose edits are included in those steps.
    ``options`` is appended to suggested commands to select the database.
    """
    app_label = migration.app_label
    if third_party.is_third_party(app_label):
        return verdict.advice
    if verdict.advice == REPLACE_BY_RECIPE:
        return with_installed_case(verdict.advice, app_label, options)
    if Trait.NAME_TAKEN in verdict.traits:
        # The operation reuses the name of something that was removed, possibly in an
        # earlier file. Normally, the verdict's advice becomes one step in a list such
        # as "delete the migration, edit the model, run makemigrations". Here it offers
        # a choice of fixes, which doesn't fit in one step, so show it before the list.
        # Also skip with_installed_case(), which suggests deploying with downtime. That
        # wouldn't save the data in the removed column or table.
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
        f'If you\'ve applied it locally, run "{command}".',
        _DELETE_FILES,
        *dict.fromkeys(edits),  # Without duplicates.
        "Run makemigrations.",
    )
    goal = "If this migration hasn't been deployed yet, replace it:"
    if verdict.renamed_tables:
        goal = f"Keep the current name in the database. {goal}"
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
        f"If the {changed} hasn't been deployed yet, replace the migration that added "
        "it instead:",
        steps=(
            "If you've applied that migration locally, run "
            f'"migrate {app_label} NAME{options}", where NAME is the one before it.',
            "If it's the app's latest migration, run \"makemigrations --update\".",
            "Otherwise, save any handwritten code, delete the migration and any that "
            "depend on it, and rerun makemigrations.",
        ),
    )
    action, *notes = get_paragraphs(fix)
    return action, note, *notes


def advise_on_update(verdict: Verdict, app_label: str) -> Prose:
    """Return how to fold a change into undeployed files when ``--update`` can't.

    Return no advice unless ``makemigrations`` would refuse the change in a new file.
    """
    changed = _CHANGED_BY_CODE.get(verdict.code)
    if changed is None or verdict.safe:
        return ()
    replacement = Paragraph(
        f"If the {changed} hasn't been deployed yet, replace the migration that added "
        "it:",
        steps=(
            f"If you've applied that migration locally, run \"migrate {app_label} "
            'NAME", where NAME is the one before it.',
            _DELETE_FILES,
            "Run makemigrations without --update.",
        ),
    )
    return replacement, introduce("If it has, don't use --update.", verdict.advice)


def with_installed_case(fix: Prose, app_label: str, options: str = "") -> Prose:
    """If the app is an installed package, lead with a fix that doesn't edit its files.

    A project can itself be installed in ``site-packages``, with its settings module and
    apps in one distribution. Syzygy treats those apps as the project's own rather than
    third-party, so ``fix`` may tell the user to edit a file in ``site-packages``.
    """
    if not third_party.is_installed(app_label):
        return fix
    return (
        "This file is part of an installed application, so don't edit it. Stop the old "
        f'release, run "migrate{options}" without --pre-deploy, and start the new one.',
        introduce(
            "If you maintain the application, you can fix its source instead.", fix
        ),
    )
