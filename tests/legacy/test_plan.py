"""The API that projects written for 1.x use.

The operations and the quorum of 1.x are tested beside the current ones.
"""

from __future__ import annotations

from contextlib import nullcontext
from hashlib import sha1
from typing import Any

import pytest
from django.db import migrations
from django.db.migrations.operations.base import Operation
from django.db.models import BooleanField

import syzygy.operations
from syzygy import Stage, constants, exceptions
from syzygy.legacy import plan
from tests.support import ROOT

ADD, REMOVE = (
    migrations.AddField("m", "new", BooleanField(null=True)),
    migrations.RemoveField("m", "old"),
)
ALTER, OPTIONS = (
    migrations.AlterField("m", "old", BooleanField()),
    migrations.AlterModelOptions("m", {}),
)
CREATE, DELETE = migrations.CreateModel("m", []), migrations.DeleteModel("m")


def migration(
    name: str, *operations: Operation, **attributes: Any
) -> migrations.Migration:
    """A migration that no file has, of an app that isn't installed."""
    made = migrations.Migration(name, "tests")
    made.operations = list(operations)
    for attribute, value in attributes.items():
        setattr(made, attribute, value)
    return made


def test_stage_and_exceptions_keep_their_import_paths() -> None:
    assert constants.Stage is Stage
    assert issubclass(exceptions.AmbiguousStage, ValueError)
    assert issubclass(exceptions.AmbiguousPlan, ValueError)


@pytest.mark.parametrize(
    "path",
    [
        "syzygy.plan.get_migration_stage",
        "syzygy.plan.get_operation_stage",
        "syzygy.plan.must_post_deploy_migration",
        "syzygy.plan.get_pre_deploy_plan",
        "syzygy.plan.partition_operations",
        "syzygy.plan.hash_plan",
        "syzygy.autodetector.STAGE_SPLIT",
        "syzygy.compat.field_db_default_supported",
        "syzygy.operations.get_pre_add_field_operation",
        "syzygy.operations.get_post_add_field_operation",
        "syzygy.operations.get_pre_remove_field_operation",
        "syzygy.exceptions.QuorumDisolved",
        "syzygy.quorum.QuorumBase",
        "syzygy.quorum.QuorumDisolved",
        "syzygy.quorum.exceptions.QuorumDisolved",
        "syzygy.quorum.join_quorum",
        "syzygy.quorum.poll_quorum",
        "syzygy.quorum.sever_quorum",
        "syzygy.quorum.backends.base.QuorumBase",
        # Migration files import these.
        "syzygy.operations.AddField",
        "syzygy.operations.PostAddField",
        "syzygy.operations.PreRemoveField",
    ],
)
def test_old_names_warn(path: str) -> None:
    module, _, name = path.rpartition(".")
    is_silent = name.endswith("Field")
    with (
        nullcontext()
        if is_silent
        else pytest.warns(DeprecationWarning, match="Upgrading")
    ):
        exec(f"from {module} import {name}")
    assert f".{name}" in (ROOT / "docs" / "api.rst").read_text()


def test_module_has_only_its_own_old_names() -> None:
    """This is a test for mypy too, which reports an ignore comment that is unused."""
    from syzygy.operations import AddField

    assert AddField is syzygy.operations.AddField
    with pytest.raises(ImportError):
        from syzygy.operations import Backfil  # type: ignore[attr-defined] # noqa: F401
    with pytest.raises(AttributeError, match=r"syzygy\.exceptions"):
        _ = exceptions.AddField  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("operations", "attributes", "stage"),
    [
        ([], {}, None),
        ([OPTIONS], {}, None),
        ([ADD, OPTIONS], {}, Stage.PRE_DEPLOY),
        ([REMOVE], {}, Stage.POST_DEPLOY),
        ([REMOVE], {"stage": Stage.PRE_DEPLOY}, Stage.PRE_DEPLOY),
        ([ADD, REMOVE], {"stage": "post_deploy"}, Stage.POST_DEPLOY),
        ([CREATE, DELETE], {}, "before the rollout"),
        ([ADD, REMOVE], {}, "before the rollout"),
        ([migrations.RenameField("m", "old", "new")], {}, "no stage is safe"),
        ([], {"stage": "soon"}, "soon"),
    ],
)
def test_stage_of_a_migration_follows_its_operations_or_its_declaration(
    operations: list[Operation], attributes: dict[str, Any], stage: Stage | str | None
) -> None:
    given = migration("0001", *operations, **attributes)
    if isinstance(stage, str):
        with pytest.raises(exceptions.AmbiguousStage, match=stage):
            plan.get_migration_stage(given)
        return
    assert plan.get_migration_stage(given) is stage
    assert plan.must_post_deploy_migration(given) is (
        stage and stage is Stage.POST_DEPLOY
    )
    assert plan.must_post_deploy_migration(given, backward=True) is (
        stage and stage is Stage.PRE_DEPLOY
    )
    if len(operations) == 1 and not attributes:
        assert plan.get_operation_stage(operations[0]) is stage


@pytest.mark.parametrize(
    ("settings_", "stage"),
    [
        (
            {"MIGRATION_STAGES_OVERRIDE": {"tests": Stage.POST_DEPLOY}},
            Stage.POST_DEPLOY,
        ),
        (
            {
                "MIGRATION_STAGES_OVERRIDE": {
                    "tests": Stage.POST_DEPLOY,
                    "tests.0001": "pre_deploy",
                }
            },
            Stage.PRE_DEPLOY,
        ),
        (
            {"MIGRATION_STAGES_FALLBACK": {"tests.0001": Stage.POST_DEPLOY}},
            Stage.POST_DEPLOY,
        ),
    ],
)
def test_settings_decide_the_stage_of_a_mixed_migration(
    settings: Any, settings_: dict[str, Any], stage: Stage
) -> None:
    for name, value in settings_.items():
        setattr(settings, name, value)
    assert plan.get_migration_stage(migration("0001", ADD, REMOVE)) is stage


def test_third_party_migrations_have_a_fallback(settings: Any) -> None:
    ambiguous = migrations.Migration("0100", "auth")
    ambiguous.operations = [ADD, REMOVE]
    assert plan.get_migration_stage(ambiguous) is Stage.PRE_DEPLOY
    settings.MIGRATION_THIRD_PARTY_STAGES_FALLBACK = None
    with pytest.raises(exceptions.AmbiguousStage):
        plan.get_migration_stage(ambiguous)


def test_pre_deploy_plan_leaves_out_postponed_migrations() -> None:
    add = migration("0001", ADD)
    remove = migration("0002", REMOVE, dependencies=[("tests", "0001")])
    later = migration("0003", ADD, dependencies=[("tests", "0002")])
    sql = migration(
        "0003", migrations.RunSQL("CREATE VIEW a"), dependencies=[("tests", "0002")]
    )
    assert plan.get_pre_deploy_plan([]) == []
    steps = [(add, False), (remove, False), (later, False)]
    assert plan.get_pre_deploy_plan(steps) == [steps[0], steps[2]]
    assert plan.get_pre_deploy_plan([(remove, True), (add, True)]) == [(remove, True)]
    tighten = migration("0001", ALTER, stage=Stage.POST_DEPLOY)
    describe = migration("0002", ALTER, dependencies=[("tests", "0001")])
    assert plan.get_pre_deploy_plan([(tighten, False), (describe, False)]) == []
    with pytest.raises(
        exceptions.AmbiguousPlan, match=r"tests\.0003 .*\n.*tests\.0002"
    ):
        plan.get_pre_deploy_plan([(remove, False), (sql, False)])


@pytest.mark.parametrize(
    ("operations", "first"),
    [
        ([], []),
        ([ADD, REMOVE, OPTIONS], [ADD, OPTIONS]),
        ([CREATE, DELETE], [CREATE]),
        ([migrations.DeleteModel("other"), CREATE], [CREATE]),
        ([DELETE, CREATE], None),
        ([migrations.RenameField("m", "old", "new")], None),
    ],
)
def test_operations_are_partitioned_by_stage(
    operations: list[Operation], first: list[Operation] | None
) -> None:
    if first is None:
        with pytest.raises(exceptions.AmbiguousStage):
            plan.partition_operations(operations, "tests")
        return
    rest = [each for each in operations if each not in first]
    assert plan.partition_operations(operations, "tests") == (first, rest)


def test_plan_is_hashed_by_its_names_and_directions() -> None:
    steps = [(migration("0001"), False), (migration("0002"), True)]
    assert plan.hash_plan([]) == sha1(b"").hexdigest()
    assert (
        plan.hash_plan(steps) == sha1(b"tests.0001:False;tests.0002:True").hexdigest()
    )
