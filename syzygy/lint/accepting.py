"""Say what a project has to write to deploy a rollout despite its errors."""

from collections.abc import Iterator, Sequence

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration
from django.db.migrations.graph import MigrationGraph
from django.db.migrations.loader import MigrationLoader

from syzygy import conf
from syzygy.constants import Stage
from syzygy.lint.checks import ATOMIC_BACKFILL
from syzygy.lint.copies import COPY_THEN_DROP
from syzygy.lint.findings import group_by_migration, shorten
from syzygy.lint.linter import lint, select_own
from syzygy.lint.source import get_path
from syzygy.stages.graph import MigrationKey
from syzygy.stages.ordering import find_blockers
from syzygy.stages.rules.verdicts import DECLARED, Verdict
from syzygy.stages.schedule import Schedule
from syzygy.stages.split import get_whole_key

_PRE_DEPLOY = Verdict(DECLARED, Stage.PRE_DEPLOY, "The migration declares this stage.")


def describe_acceptance(
    loader: MigrationLoader, schedule: Schedule, connection: BaseDatabaseWrapper
) -> str:
    """Return all stages, comments and settings that accept the errors of a schedule.

    The migrations in question then run before the rollout, like a plain ``migrate``.
    That includes the errors which only these stages cause. Return "" if nothing can be
    accepted.
    """
    pre_deploy = _find_migrations_to_declare(loader.graph, schedule)
    own_migrations = []
    for judged in select_own(loader, schedule.judged):
        if judged.key in pre_deploy:
            own_migrations.append(judged._replace(verdict=_PRE_DEPLOY, first_part=[]))
        else:
            own_migrations.append(judged)
    verdicts = schedule.verdicts | dict.fromkeys(pre_deploy, _PRE_DEPLOY)
    findings = lint(own_migrations, verdicts, connection)
    errors = group_by_migration(
        finding
        for finding in findings
        if finding.is_error and finding.code != ATOMIC_BACKFILL
    )

    own_keys = {judged.key for judged in own_migrations}
    lines: list[str] = []
    overrides = []
    for judged in schedule.judged:
        migration = judged.migration
        codes = sorted({finding.code for finding in errors.get(str(migration), [])})
        needs_stage = judged.key in pre_deploy
        # A stage in the file would have no effect next to an override.
        is_editable = judged.key in own_keys and not conf.get_override(*judged.key)
        if needs_stage and not is_editable:
            overrides.append(f'    "{migration}": Stage.PRE_DEPLOY,')
            needs_stage = False
            codes = [code for code in codes if code == COPY_THEN_DROP]
        if codes or needs_stage:
            lines += _describe_edit(migration, codes, needs_stage=needs_stage)
    if overrides:
        lines += ["In MIGRATION_STAGES_OVERRIDE, in the settings:", *overrides]
    if pre_deploy:
        lines.append('Stage needs "from syzygy import Stage".')
    if not lines:
        return ""
    return "\n".join(["To accept these risks instead, write the following.", *lines])


def _find_migrations_to_declare(
    graph: MigrationGraph, schedule: Schedule
) -> set[MigrationKey]:
    """Return the migrations that solve all problems if they are pre-deploy."""
    verdicts = schedule.verdicts
    pre_deploy = set()
    for problem in schedule.problems:
        migration = problem.migration
        pre_deploy.add(problem.cause or (migration.app_label, migration.name))
    # These migrations take along the dependencies that they can't overtake.
    moved = set(pre_deploy)
    for key in reversed(verdicts):
        if key not in moved and get_whole_key(key) not in pre_deploy:
            continue
        for blocker in find_blockers(graph, key, verdicts):
            moved.add(blocker)
            if verdicts[blocker].needs is Stage.POST_DEPLOY:
                pre_deploy.add(blocker)
    return pre_deploy


def _describe_edit(
    migration: Migration, codes: Sequence[str], *, needs_stage: bool
) -> Iterator[str]:
    path = shorten(get_path(migration.__module__))
    yield f"In the class Migration of {path}:"
    if codes:
        yield f"    # syzygy: ignore[{', '.join(codes)}] Your reason."
    if needs_stage:
        yield "    stage = Stage.PRE_DEPLOY"
