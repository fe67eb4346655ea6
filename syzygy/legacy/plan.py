"""The functions of ``syzygy.plan`` in Syzygy 1.x.

These functions determine stages only from the operations and migrations that are passed
to them. They read neither migration files nor a database. They raise
:class:`AmbiguousStage` if no stage is safe, and :class:`AmbiguousPlan` if no order of
the migrations is safe.
"""

from collections.abc import Iterable
from hashlib import sha1

from django.db.migrations import Migration
from django.db.migrations.graph import MigrationGraph
from django.db.migrations.operations.base import Operation

from syzygy.constants import Stage
from syzygy.exceptions import AmbiguousStage
from syzygy.stages.decision import JudgedMigration, find_first_part, judge_migrations
from syzygy.stages.schedule import Plan, make_schedule

STAGE_SPLIT = "__stage__"  # Unused since 2.0.


def hash_plan(plan: Plan) -> str:
    """Return the SHA-1 of the names and directions of the migrations in a plan, in hexadecimal."""
    names = ";".join(f"{migration}:{backward}" for migration, backward in plan)
    return sha1(names.encode(), usedforsecurity=False).hexdigest()


def get_operation_stage(operation: Operation) -> Stage | None:
    """Return the stage of an operation, or ``None`` if it changes nothing in the database."""
    return get_migration_stage(_make_migration([operation], app_label=""))


def get_migration_stage(migration: Migration) -> Stage | None:
    """Return the stage of a migration, or ``None`` if it changes nothing in the database."""
    verdict = _judge_alone(migration).verdict
    if not verdict.safe:
        raise AmbiguousStage(migration, verdict.reason, verdict.fix)
    return verdict.stage


def must_post_deploy_migration(
    migration: Migration, backward: bool = False
) -> bool | None:
    """Return whether a migration has to run after the rollout.

    With ``backward``, the answer is for reverting the migration. Return ``None`` if the
    migration changes nothing in the database.
    """
    stage = get_migration_stage(migration)
    if stage is None:
        return None
    if backward:
        return stage is Stage.PRE_DEPLOY
    return stage is Stage.POST_DEPLOY


def get_pre_deploy_plan(plan: Plan) -> Plan:
    """Return the part of a plan that runs before the rollout."""
    is_backward = any(backward for _, backward in plan)
    migrations = [migration for migration, _ in plan]
    if is_backward:
        migrations.reverse()

    judged_migrations = []
    for judged in judge_migrations(migrations, None):
        # Keep two behaviors of 1.x. Clearing "first" prevents a migration from being
        # split across the stages. Clearing the rule's identifier, "code", hides data
        # migrations from make_schedule(), which would otherwise revert them before the
        # rollout.
        verdict = judged.verdict._replace(code="")
        judged_migrations.append(judged._replace(first=[], verdict=verdict))

    graph = MigrationGraph()
    for judged in judged_migrations:
        graph.add_node(judged.key, judged.migration)
        for dependency in judged.migration.dependencies:
            if dependency in graph.nodes:
                graph.add_dependency(judged.migration, judged.key, dependency)
    return make_schedule(graph, judged_migrations, is_backward=is_backward).plan


def partition_operations(
    operations: Iterable[Operation], app_label: str
) -> tuple[list[Operation], list[Operation]]:
    """Return the operations that run before the rollout, and those that run after it."""
    migration = _make_migration(operations, app_label)
    judged_operations = _judge_alone(migration).operations
    pre_deploy_positions = find_first_part(judged_operations, app_label)
    is_safe = all(verdict.safe for _, verdict in judged_operations)
    if pre_deploy_positions is None or not is_safe:
        reason = (
            "The operations can't be divided into a pre-deploy and a post-deploy stage."
        )
        raise AmbiguousStage(migration, reason, "Deploy them in two rollouts.")

    pre_deploy = []
    post_deploy = []
    for position, operation in enumerate(migration.operations):
        if position in pre_deploy_positions:
            pre_deploy.append(operation)
        else:
            post_deploy.append(operation)
    return pre_deploy, post_deploy


def _judge_alone(migration: Migration) -> JudgedMigration:
    return next(judge_migrations([migration], None))


def _make_migration(operations: Iterable[Operation], app_label: str) -> Migration:
    migration = Migration("operations", app_label)
    migration.operations = list(operations)
    return migration
