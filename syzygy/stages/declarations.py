"""The stage that a project has declared for a migration."""

from django.db.migrations import Migration

from syzygy import conf
from syzygy.constants import Stage
from syzygy.stages.rules.verdicts import DECLARED, Verdict, refuse_unknown_stage


def find_declared(migration: Migration) -> Verdict | None:
    """Return the verdict if the settings, or else the migration, declare a stage."""
    override = conf.get_override(migration.app_label, migration.name)
    if override:
        return Verdict(DECLARED, override, "The settings declare this stage.")

    declaration = getattr(migration, "stage", None)
    if declaration is None:
        return None
    try:
        stage = Stage(declaration)
    except ValueError as error:
        return refuse_unknown_stage(error)
    return Verdict(DECLARED, stage, "The migration declares this stage.")


def is_declared_post_deploy(migration: Migration) -> bool:
    """Return whether the project has declared a migration to run after the rollout."""
    declared = find_declared(migration)
    return declared is not None and declared.stage is Stage.POST_DEPLOY
