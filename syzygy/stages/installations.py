"""Run a newly installed package's migrations before the rollout, despite its stops."""

from collections.abc import Sequence

from django.db.migrations.graph import MigrationGraph

from syzygy import third_party
from syzygy.analysis.graph import MigrationKey, get_ancestry
from syzygy.analysis.operation_info import OperationInfo
from syzygy.constants import Stage
from syzygy.stages.advice.required_stops import has_stop
from syzygy.stages.classifier import JudgedMigration
from syzygy.stages.data_migrations.mentions import read_mentions
from syzygy.stages.rules.verdicts import (
    INSTALLATION,
)


def advance_installations(
    graph: MigrationGraph, migrations: Sequence[JudgedMigration]
) -> list[JudgedMigration]:
    """Keep required stops from blocking the installation of a third-party app.

    A ``RequiredStop`` normally makes you deploy the earlier migrations first. But a
    newly installed app brings along the stops from all its past releases, and the
    project has no earlier commit it could deploy first. Mark everything up to the app's
    last stop as pre-deploy, so those migrations run in order before the rollout.
    """
    advanced: set[MigrationKey] = set()
    for app_label in {judged.migration.app_label for judged in migrations}:
        if third_party.is_third_party(app_label):
            advanced |= _find_installation(graph, migrations, app_label)
    revised = []
    for judged in migrations:
        if judged.key in advanced:
            revised.append(judged._replace(verdict=INSTALLATION, first_part=[]))
        else:
            revised.append(judged)
    return revised


def _find_installation(
    graph: MigrationGraph, migrations: Sequence[JudgedMigration], app_label: str
) -> set[MigrationKey]:
    """Return a newly installed app's migrations, up to its last required stop.

    The result is empty if the app isn't new or its migrations affect the old release.
    """
    in_app = [
        judged for judged in migrations if judged.migration.app_label == app_label
    ]
    keys = {judged.key for judged in in_app}
    stops = [judged.key for judged in in_app if has_stop(judged.migration)]
    if not stops or not keys.issuperset(graph.root_nodes(app_label)):
        return set()
    if any(_concerns_old_release(judged) for judged in in_app):
        return set()
    return keys.intersection(get_ancestry(graph, stops))


def _concerns_old_release(judged: JudgedMigration) -> bool:
    """Return whether a migration changes an existing table or may use rows in one."""
    for item in judged.operations:
        if item.drops or not item.verdict.safe:
            return True
        is_post_deploy = Stage.POST_DEPLOY in {item.verdict.stage, judged.verdict.stage}
        if is_post_deploy and _mentions_old_model(item.info, judged):
            # If it ran early, it would miss rows that the old release writes later.
            return True
    models = {info.model for info in judged.flattened if info.model}
    return not models.issubset(judged.new_release.models)


def _mentions_old_model(info: OperationInfo, judged: JudgedMigration) -> bool:
    if not info.may_write_rows:
        return False
    mentions = read_mentions(info, judged)
    if mentions.why_unreadable:
        return True  # Code that can't be analyzed might use any model.
    old_models = judged.models.keys() - judged.new_release.models
    return any(mentions.has_model(model, judged.models) for model in old_models)
