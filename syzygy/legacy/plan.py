"""The functions that ``syzygy.plan`` provides in django-syzygy.

They determine stages purely from the operations and migrations passed to them, without
reading migration files or the database. They raise :class:`AmbiguousStage` if no stage
is safe and :class:`AmbiguousPlan` if the migrations can't be put in a safe order.
"""

from collections.abc import Iterable
from hashlib import sha1

from django.db.migrations import Migration
from django.db.migrations.graph import MigrationGraph
from django.db.migrations.operations.base import Operation

from syzygy.constants import Stage
from syzygy.exceptions import AmbiguousStage
from syzygy.stages.classifier import JudgedMigration, judge_migrations
from syzygy.stages.ordering.first_part import find_first_part
from syzygy.stages.schedule import MigrationPlan, make_schedule

STAGE_SPLIT = "__stage__"  # Syzygy itself doesn't use this.


def hash_plan(plan: MigrationPlan) -> str:
    """Return the hexadecimal SHA-1 of the names and directions in ``plan``."""
    entries = [f"{migration}:{backward}" for migration, backward in plan]
    text = ";".join(entries)
    return sha1(text.encode(), usedforsecurity=False).hexdigest()


def get_operation_stage(operation: Operation) -> Stage | None:
    """Return the stage of an operation, or ``None`` if the database doesn't change."""
    migration = _make_migration([operation], app_label="")
    return get_migration_stage(migration)


def get_migration_stage(migration: Migration) -> Stage | None:
    """Return the stage of a migration, or ``None`` if the database doesn't change."""
    verdict = _judge_alone(migration).verdict
    if not verdict.safe:
        raise AmbiguousStage(migration, verdict.reason, verdict.advice)
    return verdict.stage


def must_post_deploy_migration(
    migration: Migration, backward: bool = False
) -> bool | None:
    """Return whether a migration has to run after the rollout.

    If ``backward`` is true, the answer applies to unapplying the migration. Return
    ``None`` if the migration doesn't change the database.
    """
    stage = get_migration_stage(migration)
    if stage is None:
        return None
    if backward:
        return stage is Stage.PRE_DEPLOY
    return stage is Stage.POST_DEPLOY


def get_pre_deploy_plan(plan: MigrationPlan) -> MigrationPlan:
    """Return the entries of a migration plan that run before the rollout."""
    is_backward = any(backward for _, backward in plan)
    migrations = [migration for migration, _ in plan]
    if is_backward:
        migrations.reverse()

    judged_migrations = []
    for judged in judge_migrations(migrations, None):
        # Turn off two features of make_schedule() that django-syzygy 1.x doesn't have:
        # - Splitting a migration across both stages. Clear first_part, which lists the
        #   operations that may run ahead of the rest of their migration.
        # - Unapplying a data migration before the rollout. Clear the verdict's code,
        #   which is how make_schedule() recognizes a data migration.
        verdict = judged.verdict._replace(code="")
        judged_migrations.append(judged._replace(first_part=[], verdict=verdict))

    graph = _make_graph(migrations)
    schedule = make_schedule(graph, judged_migrations, is_backward=is_backward)
    if schedule.problems:
        raise schedule.problems[0].error
    return schedule.migration_plan


def _make_graph(migrations: Iterable[Migration]) -> MigrationGraph:
    """Return a graph of the migrations, keeping only dependencies on earlier ones."""
    graph = MigrationGraph()
    for migration in migrations:
        key = (migration.app_label, migration.name)
        graph.add_node(key, migration)
        for dependency in migration.dependencies:
            if dependency in graph.nodes:
                graph.add_dependency(migration, key, dependency)
    return graph


def partition_operations(
    operations: Iterable[Operation], app_label: str
) -> tuple[list[Operation], list[Operation]]:
    """Split operations into a pre-deploy list and a post-deploy list."""
    migration = _make_migration(operations, app_label)
    judged_operations = _judge_alone(migration).operations
    pre_deploy_positions = find_first_part(judged_operations)
    is_safe = all(judged.verdict.safe for judged in judged_operations)
    if pre_deploy_positions is None or not is_safe:
        raise AmbiguousStage(
            migration,
            reason=(
                "These operations can't be split into pre-deploy and post-deploy "
                "stages."
            ),
            fix="Spread them across two deployments.",
        )

    pre_deploy = []
    post_deploy = []
    for position, operation in enumerate(migration.operations):
        if position in pre_deploy_positions:
            pre_deploy.append(operation)
        else:
            post_deploy.append(operation)
    return pre_deploy, post_deploy


def _judge_alone(migration: Migration) -> JudgedMigration:
    [judged] = judge_migrations([migration], None)
    return judged


def _make_migration(operations: Iterable[Operation], app_label: str) -> Migration:
    migration = Migration("operations", app_label)
    migration.operations = list(operations)
    return migration
