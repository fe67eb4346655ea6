"""The API that projects written for django-syzygy use.

Its operations and quorum are tested alongside Syzygy's own.
"""

from __future__ import annotations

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

ADD_NULLABLE_FIELD = migrations.AddField("book", "new", BooleanField(null=True))
REMOVE_FIELD = migrations.RemoveField("book", "old")
ALTER_FIELD = migrations.AlterField("book", "old", BooleanField())
ALTER_MODEL_OPTIONS = migrations.AlterModelOptions("book", {})
CREATE_MODEL = migrations.CreateModel("book", [])
DELETE_SAME_MODEL = migrations.DeleteModel("book")
DELETE_OTHER_MODEL = migrations.DeleteModel("other")


def make_migration(
    name: str, *operations: Operation, **attributes: Any
) -> migrations.Migration:
    """Return an in-memory migration for "tests", an app that isn't installed."""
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
    ],
)
def test_old_names_warn_and_are_documented(path: str) -> None:
    module, _, name = path.rpartition(".")

    with pytest.warns(DeprecationWarning, match="Switching from django-syzygy"):
        exec(f"from {module} import {name}")

    assert f".{name}" in (ROOT / "docs" / "api.rst").read_text()


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("name", ["AddField", "PostAddField", "PreRemoveField"])
def test_old_names_that_migration_files_import_do_not_warn(name: str) -> None:
    exec(f"from syzygy.operations import {name}")

    assert f".{name}" in (ROOT / "docs" / "api.rst").read_text()


def test_module_has_only_its_own_old_names() -> None:
    """This also tests the type hints, because mypy reports unused ignore comments."""
    from syzygy.operations import AddField

    assert AddField is syzygy.operations.AddField
    with pytest.raises(ImportError):
        from syzygy.operations import Backfil  # type: ignore[attr-defined] # noqa: F401
    with pytest.raises(AttributeError, match=r"syzygy\.exceptions"):
        _ = exceptions.AddField  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("operations", "attributes", "stage", "postponed", "postponed_backward"),
    [
        ([], {}, None, None, None),
        ([ALTER_MODEL_OPTIONS], {}, None, None, None),
        ([ADD_NULLABLE_FIELD, ALTER_MODEL_OPTIONS], {}, Stage.PRE_DEPLOY, False, True),
        ([REMOVE_FIELD], {}, Stage.POST_DEPLOY, True, False),
        ([REMOVE_FIELD], {"stage": Stage.PRE_DEPLOY}, Stage.PRE_DEPLOY, False, True),
        (
            [ADD_NULLABLE_FIELD, REMOVE_FIELD],
            {"stage": "post_deploy"},
            Stage.POST_DEPLOY,
            True,
            False,
        ),
    ],
)
def test_stage_of_a_migration_follows_its_operations_or_its_declaration(
    operations: list[Operation],
    attributes: dict[str, Any],
    stage: Stage | None,
    postponed: bool | None,
    postponed_backward: bool | None,
) -> None:
    """``postponed`` is whether the migration has to wait until after the rollout, and
    ``postponed_backward`` is the same for unapplying it. ``None`` means that it has no
    stage.
    """
    migration = make_migration("0001", *operations, **attributes)

    assert plan.get_migration_stage(migration) is stage
    assert plan.must_post_deploy_migration(migration) is postponed
    assert (
        plan.must_post_deploy_migration(migration, backward=True) is postponed_backward
    )


def test_stage_of_a_single_operation() -> None:
    assert plan.get_operation_stage(ALTER_MODEL_OPTIONS) is None
    assert plan.get_operation_stage(REMOVE_FIELD) is Stage.POST_DEPLOY


@pytest.mark.parametrize(
    ("operations", "attributes", "message"),
    [
        ([CREATE_MODEL, DELETE_SAME_MODEL], {}, "before the rollout"),
        ([ADD_NULLABLE_FIELD, REMOVE_FIELD], {}, "before the rollout"),
        ([migrations.RenameField("book", "old", "new")], {}, "no stage is safe"),
        ([], {"stage": "soon"}, "soon"),
    ],
)
def test_migration_without_a_valid_stage_is_ambiguous(
    operations: list[Operation], attributes: dict[str, Any], message: str
) -> None:
    migration = make_migration("0001", *operations, **attributes)

    with pytest.raises(exceptions.AmbiguousStage, match=message):
        plan.get_migration_stage(migration)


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
    assert (
        plan.get_migration_stage(
            make_migration("0001", ADD_NULLABLE_FIELD, REMOVE_FIELD)
        )
        is stage
    )


def test_third_party_migrations_have_a_fallback(settings: Any) -> None:
    ambiguous = migrations.Migration("0100", "auth")
    ambiguous.operations = [ADD_NULLABLE_FIELD, REMOVE_FIELD]

    assert plan.get_migration_stage(ambiguous) is Stage.PRE_DEPLOY

    settings.MIGRATION_THIRD_PARTY_STAGES_FALLBACK = None
    with pytest.raises(exceptions.AmbiguousStage):
        plan.get_migration_stage(ambiguous)


def test_pre_deploy_plan_leaves_out_postponed_migrations() -> None:
    """A plan is a list of (migration, is_backward) pairs, as in Django."""
    add = make_migration("0001", ADD_NULLABLE_FIELD)
    remove = make_migration("0002", REMOVE_FIELD, dependencies=[("tests", "0001")])
    later = make_migration("0003", ADD_NULLABLE_FIELD, dependencies=[("tests", "0002")])
    sql = make_migration(
        "0003", migrations.RunSQL("CREATE VIEW a"), dependencies=[("tests", "0002")]
    )

    assert plan.get_pre_deploy_plan([]) == []

    # The later addition runs ahead of the postponed removal.
    steps = [(add, False), (remove, False), (later, False)]
    assert plan.get_pre_deploy_plan(steps) == [steps[0], steps[2]]
    assert plan.get_pre_deploy_plan([(remove, True), (add, True)]) == [(remove, True)]

    # A change to the same field has to wait.
    tighten = make_migration("0001", ALTER_FIELD, stage=Stage.POST_DEPLOY)
    describe = make_migration("0002", ALTER_FIELD, dependencies=[("tests", "0001")])
    assert plan.get_pre_deploy_plan([(tighten, False), (describe, False)]) == []

    # Arbitrary SQL can't run ahead of the removal.
    with pytest.raises(
        exceptions.AmbiguousPlan, match=r"tests\.0003 .*\n.*tests\.0002"
    ):
        plan.get_pre_deploy_plan([(remove, False), (sql, False)])


@pytest.mark.parametrize(
    ("operations", "pre_deploy", "post_deploy"),
    [
        ([], [], []),
        (
            [ADD_NULLABLE_FIELD, REMOVE_FIELD, ALTER_MODEL_OPTIONS],
            [ADD_NULLABLE_FIELD, ALTER_MODEL_OPTIONS],
            [REMOVE_FIELD],
        ),
        ([CREATE_MODEL, DELETE_SAME_MODEL], [CREATE_MODEL], [DELETE_SAME_MODEL]),
        ([DELETE_OTHER_MODEL, CREATE_MODEL], [CREATE_MODEL], [DELETE_OTHER_MODEL]),
    ],
)
def test_operations_are_partitioned_by_stage(
    operations: list[Operation],
    pre_deploy: list[Operation],
    post_deploy: list[Operation],
) -> None:
    assert plan.partition_operations(operations, "tests") == (pre_deploy, post_deploy)


@pytest.mark.parametrize(
    "operations",
    [[DELETE_SAME_MODEL, CREATE_MODEL], [migrations.RenameField("book", "old", "new")]],
    ids=["recreated-model", "rename"],
)
def test_operations_without_a_safe_order_cannot_be_partitioned(
    operations: list[Operation],
) -> None:
    with pytest.raises(exceptions.AmbiguousStage):
        plan.partition_operations(operations, "tests")


def test_plan_is_hashed_by_its_names_and_directions() -> None:
    steps = [(make_migration("0001"), False), (make_migration("0002"), True)]

    assert plan.hash_plan([]) == sha1(b"").hexdigest()
    assert (
        plan.hash_plan(steps) == sha1(b"tests.0001:False;tests.0002:True").hexdigest()
    )
