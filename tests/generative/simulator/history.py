"""A project's history as plain data, and its JSON form."""

from dataclasses import asdict, dataclass, field, fields
from enum import EnumType, StrEnum
from typing import Any

from tests.generative.simulator.changes import CHANGE_CLASSES, Change

PullRequest = list[Change]


class Pipeline(StrEnum):
    """How a release is deployed."""

    # migrate --pre-deploy, the rollout, migrate.
    NORMAL = "normal"
    # Each command runs twice, and a pod of the old release runs migrate when it
    # restarts.
    REPEATED = "repeated"
    # migrate isn't run after the rollout. A later deployment applies the postponed
    # migrations.
    FORGOTTEN = "forgotten"
    # The rollout fails, and the old release goes on. The next release has the same
    # migrations.
    ABANDONED = "abandoned"
    # The old release stops, migrate applies everything, and the new release starts.
    DOWNTIME = "downtime"
    # As before, but the schema is changed by hand, and migrate --fake records the
    # migrations.
    FAKED = "faked"
    # Each command is first killed at one of its statements, while a release goes on
    # serving.
    KILLED = "killed"
    # A whole deployment, and both stages of migrate APP NAME.
    APP_ROLLBACK = "app-rollback"
    # A whole deployment, and both stages of migrate --rollback-to.
    ROLLBACK = "rollback"
    # A whole deployment. migrate --pre-deploy --rollback-to is killed, the new release
    # stops, and migrate --rollback-to finishes the rollback.
    KILLED_ROLLBACK = "killed-rollback"
    # The rollout fails, and migrate --rollback-to reverts the pre-deploy stage.
    ABANDONED_ROLLBACK = "abandoned-rollback"


class Extra(StrEnum):
    """What the tables have on PostgreSQL that Django doesn't know."""

    NONE = "none"
    ROW_SECURITY = "row-security"
    RULE = "rule"
    TRIGGER = "trigger"
    VIEW = "view"


@dataclass(frozen=True)
class Rollout:
    """The pull requests of a release, and how it is deployed."""

    pipeline: Pipeline
    pull_requests: list[PullRequest]
    # For the pipelines with kills: the number of the writing statement before which
    # each stage is killed.
    kill_pre_deploy_at: int = 0
    kill_post_deploy_at: int = 0
    # Whether backfill runs before the deployment, while both releases serve, and
    # afterwards.
    runs_backfill: bool = False


@dataclass(frozen=True)
class History:
    """A first release, and the rollouts that follow it."""

    first_release: PullRequest
    rollouts: list[Rollout]
    # These three only have an effect on PostgreSQL.
    has_large_tables: bool = False
    extra: Extra = Extra.NONE
    has_partitions: bool = False
    # The settings TIME_ZONE and USE_TZ.
    time_zone: str = "UTC"
    use_tz: bool = True
    # The models whose tables stay small despite has_large_tables.
    small_models: list[str] = field(default_factory=list)


def dump_history(history: History) -> dict[str, Any]:
    """Return the JSON form of a history."""
    return {
        "has_large_tables": history.has_large_tables,
        "small_models": history.small_models,
        "extra": history.extra,
        "has_partitions": history.has_partitions,
        "time_zone": history.time_zone,
        "use_tz": history.use_tz,
        "first_release": _dump_changes(history.first_release),
        "rollouts": [_dump_rollout(rollout) for rollout in history.rollouts],
    }


def _dump_rollout(rollout: Rollout) -> dict[str, Any]:
    data: dict[str, Any] = {
        "pipeline": rollout.pipeline,
        "pull_requests": [_dump_changes(changes) for changes in rollout.pull_requests],
    }
    if rollout.kill_pre_deploy_at or rollout.kill_post_deploy_at:
        data["kill_pre_deploy_at"] = rollout.kill_pre_deploy_at
        data["kill_post_deploy_at"] = rollout.kill_post_deploy_at
    if rollout.runs_backfill:
        data["runs_backfill"] = True
    return data


def _dump_changes(changes: PullRequest) -> list[dict[str, Any]]:
    return [{"change": type(change).__name__, **asdict(change)} for change in changes]


def load_history(data: dict[str, Any]) -> History:
    """Return the history for a JSON form. Other keys (a description) are ignored."""
    return History(
        first_release=[_load_change(change) for change in data["first_release"]],
        rollouts=[_load_rollout(rollout) for rollout in data["rollouts"]],
        has_large_tables=data["has_large_tables"],
        extra=Extra(data["extra"]),
        has_partitions=data.get("has_partitions", False),
        time_zone=data.get("time_zone", "UTC"),
        use_tz=data.get("use_tz", True),
        small_models=data.get("small_models", []),
    )


def _load_rollout(data: dict[str, Any]) -> Rollout:
    return Rollout(
        pipeline=Pipeline(data["pipeline"]),
        pull_requests=[
            list(map(_load_change, changes)) for changes in data["pull_requests"]
        ],
        kill_pre_deploy_at=data.get("kill_pre_deploy_at", 0),
        kill_post_deploy_at=data.get("kill_post_deploy_at", 0),
        runs_backfill=data.get("runs_backfill", False),
    )


def _load_change(data: dict[str, Any]) -> Change:
    classes = {change_class.__name__: change_class for change_class in CHANGE_CLASSES}
    change_class = classes[data["change"]]
    arguments = {}
    for parameter in fields(change_class):
        value = data.get(parameter.name, parameter.default)
        if isinstance(parameter.type, EnumType):
            value = parameter.type(value)
        arguments[parameter.name] = value
    return change_class(**arguments)
