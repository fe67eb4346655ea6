"""What the schedule of a rollout postpones, and what it refuses."""

from __future__ import annotations

from typing import Any

import pytest
from django.db import migrations
from django.db.migrations.graph import MigrationGraph
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import (
    BigAutoField,
    CheckConstraint,
    DateTimeField,
    F,
    Field,
    GeneratedField,
    IntegerField,
    JSONField,
    Lookup,
    Q,
    UniqueConstraint,
)
from django.db.models.functions import Lower

from syzygy import Stage
from syzygy.analysis.graph import get_migration
from syzygy.operations import Backfill
from syzygy.stages.classifier import judge_migrations
from syzygy.stages.ordering.overtaking import find_blockers
from syzygy.stages.ordering.skipping import restore_skipped
from syzygy.stages.schedule import Schedule, make_schedule
from tests.support.fields import char, refer

ID = "id", BigAutoField(primary_key=True)
BOOK_FIELDS = [
    ID,
    ("title", char()),
    ("n", IntegerField(null=True, db_column="n")),
    ("rank", IntegerField(db_default=0)),
    ("shelf", refer("shop.Shelf", db_constraint=False)),
]
BOOK_CONSTRAINTS = [
    UniqueConstraint(fields=["title"], name="one_title"),
    UniqueConstraint(Lower("title"), name="any_case"),
]
DEPLOYED: list[Any] = [
    migrations.CreateModel("Shelf", [ID]),
    migrations.CreateModel("Book", BOOK_FIELDS, {"constraints": BOOK_CONSTRAINTS}),
    migrations.CreateModel("Novel", [], {"proxy": True}, ("shop.book",)),
]

UPDATE = migrations.RunSQL("UPDATE shop_book SET n = n", "")
CREATE_VIEW = migrations.RunSQL("CREATE VIEW one AS SELECT 1")
ADD_SIZE = migrations.AddField("Book", "size", IntegerField(null=True))
REMOVE_N = migrations.RemoveField("Book", "n")
REQUIRE_N = migrations.AlterField("Book", "n", IntegerField(default=0, db_column="n"))
ALLOW_NULL = migrations.AlterField("Book", "n", IntegerField(null=True, db_column="n"))
LONGER_TITLE = migrations.AlterField("Book", "title", char(30))
ONE_N = UniqueConstraint(fields=["n"], name="one_n")
ADD_ONE_N = migrations.AddConstraint("Book", ONE_N)
REMOVE_ONE_N = migrations.RemoveConstraint("Book", "one_n")
TOGETHER = migrations.AlterUniqueTogether("Book", {("n", "rank")})

# The operations of a migration. A stage among them is the one that it declares.
Step = list[Operation | Stage]


def make_graph(*steps: Step) -> MigrationGraph:
    """Return the deployed migration "0001", followed by one for each step."""
    graph = MigrationGraph()
    for number, step in enumerate([DEPLOYED, *steps], start=1):
        migration: Any = migrations.Migration(f"{number:04}", "shop")
        migration.operations = [item for item in step if isinstance(item, Operation)]
        migration.stage = next((item for item in step if isinstance(item, Stage)), None)
        key = "shop", migration.name
        graph.add_node(key, migration)
        if number > 1:
            graph.add_dependency(migration, key, ("shop", f"{number - 1:04}"))
    return graph


def schedule_steps(*steps: Step, is_backward: bool = False) -> Schedule:
    graph = make_graph(*steps)
    deployed, *pending = [get_migration(graph, key) for key in graph.nodes]
    judged = judge_migrations(pending, deployed.mutate_state(ProjectState()))
    return make_schedule(graph, judged, is_backward=is_backward)


def find_problems(*steps: Step) -> str:
    return "\n".join(
        problem.error.reason for problem in schedule_steps(*steps).problems
    )


def find_needed_stage(operation: Operation, *steps: Step) -> Stage | None:
    """Return the stage that one of the operations in the steps needs."""
    [verdict] = [
        other.verdict
        for judged in schedule_steps(*steps).judged
        for other in judged.operations
        if other.operation is operation
    ]
    return verdict.required_stage


# Unique constraints that the old release may violate


class OwnUnique(UniqueConstraint):
    """It may have SQL of its own."""


@pytest.mark.parametrize(
    ("earlier", "constraint"),
    [
        pytest.param(
            [migrations.AlterField("Book", "title", char(db_column="name"))],
            UniqueConstraint(fields=["title", "n"], name="new"),
            id="other-column",
        ),
        pytest.param([], OwnUnique(fields=["title", "n"], name="new"), id="subclass"),
        pytest.param([], ONE_N, id="old-constraint-has-an-expression"),
    ],
)
def test_unique_constraint_that_is_not_implied_needs_the_post_deploy_stage(
    earlier: Step, constraint: UniqueConstraint
) -> None:
    addition = migrations.AddConstraint("Book", constraint)
    assert find_needed_stage(addition, earlier, [addition]) is Stage.POST_DEPLOY


def test_constraint_of_the_same_rollout_is_not_obeyed_by_the_old_release() -> None:
    second = migrations.AddConstraint(
        "Book", UniqueConstraint(fields=["n"], name="again")
    )
    assert (
        find_needed_stage(second, [ADD_ONE_N], [REMOVE_ONE_N, second])
        is Stage.POST_DEPLOY
    )


# Checks that the old release may violate


class OwnCheck(CheckConstraint):
    """It may have SQL of its own."""


class AddFilledField(migrations.AddField):
    """It may give the column values."""


class AddTrigger(Operation):
    model_name = "book"

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        state.models[app_label, self.model_name].options["triggers"] = ["fill_size"]


class Domain(IntegerField):
    def db_type(self, connection: Any) -> str:
        return "type_with_a_default"


class Counter(IntegerField):
    """Its lookup "gt" may reject NULL."""


@Counter.register_lookup
class Above(Lookup):
    lookup_name = "gt"


NO_SIZE = Q(size__isnull=True)


def add_check_of_kind(
    condition: Q, kind: type[CheckConstraint] = CheckConstraint
) -> migrations.AddConstraint:
    return migrations.AddConstraint("Book", kind(condition=condition, name="valid"))


def test_check_of_a_new_nullable_field_needs_no_stage() -> None:
    check = add_check_of_kind(NO_SIZE)
    assert find_needed_stage(check, [ADD_SIZE], [check]) is None


@pytest.mark.parametrize(
    "addition",
    [
        pytest.param(
            migrations.AddField("Book", "size", IntegerField()), id="not-null"
        ),
        pytest.param(
            migrations.AddField("Book", "size", Domain(null=True)), id="custom-type"
        ),
        pytest.param(
            migrations.AddField(
                "Book", "size", DateTimeField(null=True, auto_now=True)
            ),
            id="timestamp",
        ),
        pytest.param(
            migrations.AddField(
                "Book",
                "size",
                GeneratedField(
                    expression=F("n") + 1,
                    output_field=IntegerField(),
                    db_persist=True,
                    null=True,
                ),
            ),
            id="generated",
        ),
        pytest.param(AddFilledField("Book", "size", ADD_SIZE.field), id="subclass"),
        pytest.param(
            migrations.SeparateDatabaseAndState([], [ADD_SIZE]), id="existing-column"
        ),
    ],
)
def test_check_of_a_field_that_may_have_values_needs_the_post_deploy_stage(
    addition: Operation,
) -> None:
    check = add_check_of_kind(NO_SIZE)
    assert find_needed_stage(check, [addition], [check]) is Stage.POST_DEPLOY


def test_new_field_of_another_model_does_not_count_for_a_check() -> None:
    addition = migrations.AddField("Shelf", "n", IntegerField(null=True))
    check = add_check_of_kind(Q(n__gt=0))
    assert find_needed_stage(check, [addition], [check]) is Stage.POST_DEPLOY


SET_DEFAULT = migrations.RunSQL("ALTER TABLE shop_book ALTER COLUMN size SET DEFAULT 0")


@pytest.mark.parametrize(
    "later",
    [
        [SET_DEFAULT],
        [
            migrations.RenameField("Book", "size", "pages"),
            migrations.AlterField(
                "Book", "pages", IntegerField(null=True, db_default=0)
            ),
        ],
        [
            migrations.RenameModel("Book", "Volume"),
            migrations.AlterField(
                "Volume", "size", IntegerField(null=True, db_default=0)
            ),
        ],
        [
            migrations.AlterField(
                "Book", "size", IntegerField(null=True, db_column="size")
            ),
            migrations.RenameField("Book", "size", "pages"),
            SET_DEFAULT,
        ],
        [
            migrations.RenameField("Book", "size", "pages"),
            migrations.RenameField("Book", "n", "size"),
        ],
        [AddTrigger()],
    ],
    ids=["default", "rename-field", "rename-model", "pinned", "name-taken", "trigger"],
)
def test_check_needs_the_post_deploy_stage_if_its_field_may_get_values_later(
    later: list[Operation | Stage],
) -> None:
    check = add_check_of_kind(NO_SIZE)
    assert find_needed_stage(check, [ADD_SIZE], [check], later) is Stage.POST_DEPLOY


@pytest.mark.parametrize(
    ("field", "check"),
    [
        (IntegerField(null=True), add_check_of_kind(NO_SIZE, OwnCheck)),
        (IntegerField(null=True), add_check_of_kind(Q())),
        (IntegerField(null=True), add_check_of_kind(NO_SIZE ^ Q(size__isnull=True))),
        (Counter(null=True), add_check_of_kind(Q(size__gt=0))),
        (JSONField(null=True), add_check_of_kind(Q(size__has_key="width"))),
    ],
    ids=["subclass", "empty", "xor", "own-lookup", "no-comparison"],
)
def test_check_that_is_not_understood_needs_the_post_deploy_stage(
    field: Field, check: Operation
) -> None:
    addition = migrations.AddField("Book", "size", field)
    assert find_needed_stage(check, [addition], [check]) is Stage.POST_DEPLOY


# Data migrations

before_restriction = pytest.mark.parametrize(
    "restriction",
    [ADD_ONE_N, migrations.RunSQL("CREATE UNIQUE INDEX i ON shop_book (n)")],
    ids=["constraint", "sql"],
)


@before_restriction
def test_data_migration_is_postponed_with_a_restriction(restriction: Operation) -> None:
    assert find_needed_stage(UPDATE, [UPDATE, restriction]) is Stage.POST_DEPLOY


@before_restriction
def test_data_migration_that_may_backfill_a_new_field_is_not_postponed(
    restriction: Operation,
) -> None:
    assert "doesn't declare a stage" in find_problems([ADD_SIZE], [UPDATE, restriction])


@pytest.mark.parametrize("stage", [Stage.PRE_DEPLOY, Stage.POST_DEPLOY])
def test_new_field_becomes_required_in_the_stage_of_its_fill(stage: Stage) -> None:
    required = migrations.AlterField("Book", "size", IntegerField(default=0))
    assert find_needed_stage(required, [ADD_SIZE, stage, UPDATE, required]) is stage


def test_field_that_neither_release_has_is_removed_before_the_rollout() -> None:
    assert not schedule_steps(
        [ADD_SIZE], [migrations.RemoveField("Book", "size")]
    ).postponed


@pytest.mark.parametrize("earlier", [[], [REMOVE_N]], ids=["declared", "removed"])
def test_drop_by_sql_of_a_field_concerns_the_old_release(earlier: Step) -> None:
    drop = migrations.RunSQL("ALTER TABLE shop_book DROP COLUMN IF EXISTS n")
    verdict = schedule_steps(earlier, [drop]).verdicts["shop", "0003"]
    assert verdict.reason.startswith("The old release uses")


# Restrictions that neither release obeys


@pytest.mark.parametrize(
    "steps",
    [
        pytest.param(
            [
                [migrations.AlterField("Book", "shelf", refer("shop.Shelf"))],
                [migrations.DeleteModel("Novel"), migrations.DeleteModel("Book")],
            ],
            id="foreign-key-of-a-deleted-model",
        ),
        pytest.param(
            [
                [migrations.AlterField("Book", "rank", IntegerField())],
                [migrations.RemoveField("Book", "rank")],
            ],
            id="no-default-of-a-removed-field",
        ),
        pytest.param(
            [
                [REQUIRE_N],
                [migrations.RenameField("Book", "n", "k")],
                [migrations.RemoveField("Book", "k")],
            ],
            id="renamed-field",
        ),
        # Only a mere constraint is skipped, and only if a later command can tell.
        pytest.param(
            [
                [
                    migrations.AlterField(
                        "Book", "n", IntegerField(unique=True, db_column="n")
                    )
                ],
                [ALLOW_NULL],
            ],
            id="more-than-a-constraint",
        ),
        pytest.param(
            [
                [
                    migrations.AlterUniqueTogether(
                        "Book", {("n", "rank"), ("n", "shelf")}
                    )
                ],
                [TOGETHER],
            ],
            id="lifted-in-part",
        ),
        pytest.param(
            [
                [TOGETHER],
                [
                    migrations.RemoveConstraint("Book", "one_title"),
                    migrations.AlterUniqueTogether("Book", {("title",)}),
                ],
            ],
            id="replaced",
        ),
        pytest.param(
            [
                [ADD_ONE_N],
                [migrations.AlterConstraint("Book", "one_n", ONE_N)],
                [REMOVE_ONE_N],
            ],
            id="needed-in-between",
        ),
    ],
)
def test_restriction_that_the_rollout_lifts_again_is_refused(steps: list[Step]) -> None:
    assert "lifts a restriction that shop.0002" in find_problems(*steps)


# Constraints that are skipped, because an applied migration has removed them

UNIQUE_N = migrations.AlterField("Book", "n", IntegerField(unique=True))


def is_skipped(graph: MigrationGraph, *applied: tuple[str, str]) -> bool:
    """Return whether a later command skips the operation of the migration "0002"."""
    operations = get_migration(graph, ("shop", "0002")).operations
    graph = restore_skipped(graph, {("shop", "0001"), *applied})
    return get_migration(graph, ("shop", "0002")).operations != operations


def test_constraint_is_skipped_only_once_its_removal_is_applied() -> None:
    graph = make_graph([ADD_ONE_N], [REMOVE_ONE_N])
    assert not is_skipped(graph)
    assert is_skipped(graph, ("shop", "0003"))


def test_foreign_key_is_skipped_only_if_its_constraint_is_removed() -> None:
    addition = migrations.AlterField("Book", "shelf", refer("shop.Shelf"))
    for stays in (False, True):
        later = migrations.AlterField(
            "Book", "shelf", refer("shop.Shelf", db_constraint=stays)
        )
        assert is_skipped(make_graph([addition], [later]), ("shop", "0003")) != stays


@pytest.mark.parametrize(
    ("addition", "later"),
    [
        (ADD_ONE_N, migrations.RemoveConstraint("Shelf", "one_n")),
        (ADD_ONE_N, migrations.RemoveConstraint("Book", "one_title")),
        (TOGETHER, migrations.AlterUniqueTogether("Shelf", set())),
        (
            TOGETHER,
            migrations.AlterUniqueTogether("Book", {("n", "rank"), ("n", "title")}),
        ),
        (UNIQUE_N, LONGER_TITLE),
        (
            UNIQUE_N,
            migrations.AlterField("Book", "n", IntegerField(unique=True, null=True)),
        ),
    ],
)
def test_constraint_that_stays_is_not_skipped(
    addition: Operation, later: Operation
) -> None:
    assert not is_skipped(make_graph([addition], [later]), ("shop", "0003"))


def test_constraint_is_not_skipped_for_its_namesake_in_another_app() -> None:
    graph = make_graph([ADD_ONE_N])
    key = "press", "0001"
    removal = migrations.Migration("0001", "press")
    removal.operations = [REMOVE_ONE_N]
    graph.add_node(key, removal)
    graph.add_dependency(removal, key, ("shop", "0002"))
    assert not is_skipped(graph, key)


# Dependencies on a postponed migration


def test_longer_column_is_postponed_with_its_dependency() -> None:
    schedule = schedule_steps([Stage.POST_DEPLOY, UPDATE], [LONGER_TITLE])
    assert not schedule.problems
    assert not schedule.running


@pytest.mark.parametrize(
    "steps",
    [
        pytest.param(
            [[Stage.POST_DEPLOY, UPDATE], [Stage.PRE_DEPLOY, LONGER_TITLE]],
            id="declared",
        ),
        pytest.param(
            [[Stage.POST_DEPLOY, REQUIRE_N], [ALLOW_NULL]], id="lifts-a-restriction"
        ),
        pytest.param(
            [
                [Stage.POST_DEPLOY, UPDATE],
                [
                    migrations.AlterField(
                        "Book", "id", BigAutoField(primary_key=True, db_default=1)
                    )
                ],
            ],
            id="primary-key",
        ),
        pytest.param(
            [
                [Stage.POST_DEPLOY, UPDATE],
                [
                    migrations.AlterField(
                        "Book",
                        "shelf",
                        refer("shop.Shelf", db_constraint=False, db_default=1),
                    )
                ],
            ],
            id="default-of-a-relation",
        ),
        pytest.param(
            [
                [REQUIRE_N],
                [
                    REQUIRE_N,
                    migrations.AlterField("Book", "title", char(help_text="Short")),
                ],
                [Stage.PRE_DEPLOY, LONGER_TITLE],
            ],
            id="indirect",
        ),
    ],
)
def test_migration_that_the_new_release_needs_is_refused_rather_than_postponed(
    steps: list[Step],
) -> None:
    assert "It depends on shop.0002" in find_problems(*steps)


@pytest.mark.parametrize(
    ("is_third_party", "fallback"),
    [(False, Stage.PRE_DEPLOY), (True, Stage.POST_DEPLOY)],
)
def test_drop_runs_early_only_by_the_pre_deploy_fallback_of_a_third_party_app(
    settings: Any,
    monkeypatch: pytest.MonkeyPatch,
    is_third_party: bool,
    fallback: Stage,
) -> None:
    monkeypatch.setattr("syzygy.conf.is_third_party", lambda label: is_third_party)
    settings.MIGRATION_STAGES_FALLBACK = {"shop": fallback}
    assert "It depends on shop.0002" in find_problems([REMOVE_N], [CREATE_VIEW])


def test_deletion_in_a_first_part_does_not_count_as_declared(
    settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syzygy.conf.is_third_party", lambda label: True)
    settings.MIGRATION_THIRD_PARTY_STAGES_FALLBACK = None
    mixed: Step = [
        migrations.DeleteModel("Novel"),
        ADD_SIZE,
        migrations.RemoveField("Book", "rank"),
    ]
    assert "It depends on shop.0002" in find_problems([REMOVE_N], mixed)


# Names that the old release still uses

DELETE_SHELF = migrations.DeleteModel("Shelf")
REUSE_TABLE = migrations.CreateModel("Rack", [ID], {"db_table": "shop_shelf"})


@pytest.mark.parametrize(
    ("earlier", "later", "reason"),
    [
        (DELETE_SHELF, REUSE_TABLE, "already exists"),
        (
            migrations.SeparateDatabaseAndState([], [DELETE_SHELF]),
            REUSE_TABLE,
            "already exists",
        ),
        (
            migrations.RenameField("Book", "rank", "place"),
            migrations.AddField("Book", "rank", char(null=True)),
            "removes or renames a field",
        ),
    ],
    ids=["deleted", "deleted-from-the-state", "renamed"],
)
def test_name_of_the_old_release_is_not_used_again(
    earlier: Operation, later: Operation, reason: str
) -> None:
    assert reason in find_problems([earlier], [later])


# Deleted models


@pytest.mark.parametrize(
    ("removal", "stage", "overtakes"),
    [
        (REMOVE_N, Stage.PRE_DEPLOY, True),
        (REMOVE_N, Stage.POST_DEPLOY, False),
        (migrations.RemoveField("Book", "shelf"), Stage.PRE_DEPLOY, False),
        (migrations.RemoveField("Shelf", "id"), Stage.PRE_DEPLOY, False),
        (migrations.RemoveField("Book", "unknown"), Stage.PRE_DEPLOY, False),
    ],
)
def test_early_deletion_overtakes_only_the_removal_of_an_unrelated_field(
    removal: Operation, stage: Stage, overtakes: bool
) -> None:
    graph = make_graph([removal], [stage, DELETE_SHELF])
    assert bool(find_blockers(graph, ("shop", "0003"), {("shop", "0002")})) != overtakes


@pytest.mark.parametrize(("model", "overtakes"), [("Book", False), ("Shelf", True)])
def test_parent_is_not_renamed_before_its_child_is_deleted(
    model: str, overtakes: bool
) -> None:
    graph = make_graph(
        [migrations.DeleteModel("Novel")], [migrations.RenameModel(model, "Other")]
    )
    assert bool(find_blockers(graph, ("shop", "0003"), {("shop", "0002")})) != overtakes


# Constraints that Django drops with the index of their column

UNINDEX = migrations.AlterField(
    "Book", "shelf", refer("shop.Shelf", db_constraint=False, db_index=False)
)


def add_unique_with_size(*keys: Any, **options: Any) -> Operation:
    unique = UniqueConstraint(*keys, name="new", condition=Q(size=1), **options)
    return migrations.AddConstraint("Book", unique)


@pytest.mark.parametrize("others", [[], [REMOVE_N]], ids=["preferred", "required"])
@pytest.mark.parametrize(
    ("addition", "is_refused"),
    [
        (add_unique_with_size(fields=["shelf"]), True),
        (add_unique_with_size(F("shelf_id").desc()), True),
        (add_unique_with_size(F("shelf") + 1), False),
        (add_unique_with_size(fields=["shelf", "rank"]), False),
        (migrations.AlterUniqueTogether("Book", {("shelf",)}), False),
    ],
)
def test_early_constraint_is_refused_if_a_postponed_removal_would_drop_it(
    others: Step, addition: Operation, is_refused: bool
) -> None:
    problems = find_problems([ADD_SIZE], [UNINDEX, *others], [addition])
    assert ("removes db_index" in problems) == is_refused
    assert not find_problems([ADD_SIZE], [Stage.PRE_DEPLOY, UNINDEX], [addition])
    assert not find_problems([UNINDEX], [CREATE_VIEW], [ADD_SIZE], [addition])


# Third-party apps

REMOVE_ONE_TITLE = migrations.RemoveConstraint("Book", "one_title")
RESTORE_ONE_TITLE = migrations.AddConstraint("Book", BOOK_CONSTRAINTS[0])


@pytest.fixture
def third_party(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("syzygy.conf.is_third_party", lambda label: True)
    settings.MIGRATION_THIRD_PARTY_STAGES_FALLBACK = None


def test_mixed_file_is_split_without_a_fallback(third_party: None) -> None:
    schedule = schedule_steps([REMOVE_N, ADD_SIZE])
    assert not schedule.problems
    assert schedule.first_parts == {("shop", "0002"): [1]}


def test_file_is_split_although_the_next_one_restores_its_constraint(
    third_party: None,
) -> None:
    schedule = schedule_steps(
        [REMOVE_ONE_TITLE, REMOVE_N], [ADD_SIZE, RESTORE_ONE_TITLE]
    )
    assert schedule.judged[0].first_part == [0]


def test_file_is_not_split_between_a_removal_and_its_restoration(
    third_party: None,
) -> None:
    late = Backfill("Book", "n", 1)
    [judged] = schedule_steps(
        [ADD_SIZE, REMOVE_ONE_TITLE, late, RESTORE_ONE_TITLE]
    ).judged
    assert (1 in judged.first_part) == (3 in judged.first_part)
