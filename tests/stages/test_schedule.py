"""Which pending migrations a deployment's schedule postpones, and which it refuses.

These tests don't use a database. Their migrations are built in memory, starting at
0002, and follow a deployed migration 0001 that creates Shelf, Book and a proxy, Novel.
"""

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
from tests.support.third_party import set_third_party

ID_FIELD = "id", BigAutoField(primary_key=True)
BOOK_FIELDS = [
    ID_FIELD,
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
    migrations.CreateModel("Shelf", [ID_FIELD]),
    migrations.CreateModel("Book", BOOK_FIELDS, {"constraints": BOOK_CONSTRAINTS}),
    migrations.CreateModel("Novel", [], {"proxy": True}, ("shop.book",)),
]


# A migration's operations. If the list includes a stage, the migration declares it.
PendingMigration = list[Operation | Stage]


def graph_with_pending(*pending: PendingMigration) -> MigrationGraph:
    """Return a graph with the deployed migration 0001 and one more for each list."""
    graph = MigrationGraph()
    for number, items in enumerate([DEPLOYED, *pending], start=1):
        migration: Any = migrations.Migration(f"{number:04}", "shop")
        migration.operations = [item for item in items if isinstance(item, Operation)]
        migration.stage = next(
            (item for item in items if isinstance(item, Stage)), None
        )
        key = "shop", migration.name
        graph.add_node(key, migration)
        if number > 1:
            graph.add_dependency(migration, key, ("shop", f"{number - 1:04}"))
    return graph


def schedule_pending(*pending: PendingMigration, is_backward: bool = False) -> Schedule:
    """Return the schedule for pending migrations, each a list of operations."""
    graph = graph_with_pending(*pending)
    deployed, *others = [get_migration(graph, key) for key in graph.nodes]
    judged = judge_migrations(others, deployed.mutate_state(ProjectState()))
    return make_schedule(graph, judged, is_backward=is_backward)


def find_schedule_errors(*pending: PendingMigration) -> str:
    """Return the reasons why the pending migrations can't be deployed together."""
    return "\n".join(
        problem.error.reason for problem in schedule_pending(*pending).problems
    )


def get_required_stage(schedule: Schedule, operation: Operation) -> Stage | None:
    """Return the stage that an operation has to run in, or ``None`` if either works."""
    [verdict] = [
        other.verdict
        for judged in schedule.judged
        for other in judged.operations
        if other.operation is operation
    ]
    return verdict.required_stage


# Unique constraints that the old release may violate


class CustomUniqueConstraint(UniqueConstraint):
    """A subclass, which might generate different SQL."""


@pytest.mark.parametrize(
    ("earlier", "constraint"),
    [
        pytest.param(
            [migrations.AlterField("Book", "title", char(db_column="name"))],
            UniqueConstraint(fields=["title", "n"], name="new"),
            id="other-column",
        ),
        pytest.param(
            [], CustomUniqueConstraint(fields=["title", "n"], name="new"), id="subclass"
        ),
        pytest.param(
            [],
            UniqueConstraint(fields=["n"], name="one_n"),
            id="old-constraint-has-an-expression",
        ),
    ],
)
def test_unique_constraint_that_is_not_implied_needs_the_post_deploy_stage(
    earlier: PendingMigration, constraint: UniqueConstraint
) -> None:
    """The old release has unique constraints on "title" and on Lower("title").

    Neither one guarantees that it obeys the new constraint.

    Each list of operations is a pending migration for the deployed model Book(title, n,
    rank, shelf).
    """
    addition = migrations.AddConstraint("Book", constraint)
    schedule = schedule_pending(earlier, [addition])

    assert get_required_stage(schedule, addition) is Stage.POST_DEPLOY


def test_constraint_is_not_implied_by_one_from_the_same_deployment() -> None:
    """The old release never had "one_n", so it may violate the replacement too."""
    second = migrations.AddConstraint(
        "Book", UniqueConstraint(fields=["n"], name="again")
    )
    schedule = schedule_pending(
        [
            migrations.AddConstraint(
                "Book", UniqueConstraint(fields=["n"], name="one_n")
            )
        ],
        [migrations.RemoveConstraint("Book", "one_n"), second],
    )

    assert get_required_stage(schedule, second) is Stage.POST_DEPLOY


# Checks that the old release may violate


class CustomCheckConstraint(CheckConstraint):
    """A subclass, which might generate different SQL."""


class CustomAddField(migrations.AddField):
    """A subclass, which might fill in the column."""


class AddTrigger(Operation):
    model_name = "book"

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        state.models[app_label, self.model_name].options["triggers"] = ["fill_size"]


class CustomTypeField(IntegerField):
    def db_type(self, connection: Any) -> str:
        return "type_with_a_default"


class CustomLookupField(IntegerField):
    """A field with its own "gt" lookup, which might reject NULL."""


@CustomLookupField.register_lookup
class Above(Lookup):
    lookup_name = "gt"


def add_book_check(
    condition: Q, kind: type[CheckConstraint] = CheckConstraint
) -> migrations.AddConstraint:
    return migrations.AddConstraint("Book", kind(condition=condition, name="valid"))


def test_check_of_a_new_nullable_field_needs_no_stage() -> None:
    """The old release leaves the new column NULL, which satisfies the check."""
    check = add_book_check(Q(size__isnull=True))
    schedule = schedule_pending(
        [migrations.AddField("Book", "size", IntegerField(null=True))], [check]
    )

    assert get_required_stage(schedule, check) is None


@pytest.mark.parametrize(
    "addition",
    [
        pytest.param(
            migrations.AddField("Book", "size", IntegerField()), id="not-null"
        ),
        pytest.param(
            migrations.AddField("Book", "size", CustomTypeField(null=True)),
            id="custom-type",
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
        pytest.param(
            CustomAddField("Book", "size", IntegerField(null=True)), id="subclass"
        ),
        pytest.param(
            migrations.SeparateDatabaseAndState(
                [], [migrations.AddField("Book", "size", IntegerField(null=True))]
            ),
            id="existing-column",
        ),
    ],
)
def test_check_of_a_field_that_may_have_values_needs_the_post_deploy_stage(
    addition: Operation,
) -> None:
    """Each list of operations is a pending migration for the deployed model Book(title,
    n, rank, shelf). The check requires "size" to be NULL, but these additions may give
    the old release's rows a value.
    """
    check = add_book_check(Q(size__isnull=True))
    schedule = schedule_pending([addition], [check])

    assert get_required_stage(schedule, check) is Stage.POST_DEPLOY


def test_new_field_of_another_model_does_not_count_for_a_check() -> None:
    """The check is on Book.n, which the old release writes, and not on Shelf.n."""
    addition = migrations.AddField("Shelf", "n", IntegerField(null=True))
    check = add_book_check(Q(n__gt=0))
    schedule = schedule_pending([addition], [check])

    assert get_required_stage(schedule, check) is Stage.POST_DEPLOY


@pytest.mark.parametrize(
    "later",
    [
        [migrations.RunSQL("ALTER TABLE shop_book ALTER COLUMN size SET DEFAULT 0")],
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
            migrations.RunSQL("ALTER TABLE shop_book ALTER COLUMN size SET DEFAULT 0"),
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
    """Each list of operations is a pending migration for the deployed model Book(title,
    n, rank, shelf). The check requires "size" to be NULL, but ``later`` may give the
    old release's rows a value.
    """
    check = add_book_check(Q(size__isnull=True))
    schedule = schedule_pending(
        [migrations.AddField("Book", "size", IntegerField(null=True))], [check], later
    )

    assert get_required_stage(schedule, check) is Stage.POST_DEPLOY


@pytest.mark.parametrize(
    ("field", "check"),
    [
        (
            IntegerField(null=True),
            add_book_check(Q(size__isnull=True), CustomCheckConstraint),
        ),
        (IntegerField(null=True), add_book_check(Q())),
        (
            IntegerField(null=True),
            add_book_check(Q(size__isnull=True) ^ Q(size__isnull=True)),
        ),
        (CustomLookupField(null=True), add_book_check(Q(size__gt=0))),
        (JSONField(null=True), add_book_check(Q(size__has_key="width"))),
    ],
    ids=["subclass", "empty", "xor", "own-lookup", "no-comparison"],
)
def test_check_that_is_not_understood_needs_the_post_deploy_stage(
    field: Field, check: Operation
) -> None:
    """Syzygy can't tell whether the old release's NULLs satisfy these checks."""
    addition = migrations.AddField("Book", "size", field)
    schedule = schedule_pending([addition], [check])

    assert get_required_stage(schedule, check) is Stage.POST_DEPLOY


# Data migrations


@pytest.mark.parametrize(
    "restriction",
    [
        migrations.AddConstraint("Book", UniqueConstraint(fields=["n"], name="one_n")),
        migrations.RunSQL("CREATE UNIQUE INDEX i ON shop_book (n)"),
    ],
    ids=["constraint", "sql"],
)
def test_data_migration_is_postponed_with_a_restriction(restriction: Operation) -> None:
    """The data migration probably prepares the rows for the unique constraint."""
    update = migrations.RunSQL("UPDATE shop_book SET n = n", "")
    schedule = schedule_pending([update, restriction])

    assert get_required_stage(schedule, update) is Stage.POST_DEPLOY


@pytest.mark.parametrize(
    "restriction",
    [
        migrations.AddConstraint("Book", UniqueConstraint(fields=["n"], name="one_n")),
        migrations.RunSQL("CREATE UNIQUE INDEX i ON shop_book (n)"),
    ],
    ids=["constraint", "sql"],
)
def test_data_migration_between_a_new_field_and_a_restriction_needs_a_declared_stage(
    restriction: Operation,
) -> None:
    """It might fill in the new field or prepare the rows for the unique constraint.

    Each list of operations is a pending migration for the deployed model Book(title, n,
    rank, shelf).
    """
    assert "doesn't declare a stage" in find_schedule_errors(
        [migrations.AddField("Book", "size", IntegerField(null=True))],
        [migrations.RunSQL("UPDATE shop_book SET n = n", ""), restriction],
    )


@pytest.mark.parametrize("stage", [Stage.PRE_DEPLOY, Stage.POST_DEPLOY])
def test_new_field_becomes_required_in_the_stage_that_its_migration_declares(
    stage: Stage,
) -> None:
    """A single pending migration declares ``stage``. It adds a nullable "size", runs an
    UPDATE, and then makes the field NOT NULL.
    """
    required = migrations.AlterField("Book", "size", IntegerField(default=0))
    schedule = schedule_pending(
        [
            migrations.AddField("Book", "size", IntegerField(null=True)),
            stage,
            migrations.RunSQL("UPDATE shop_book SET n = n", ""),
            required,
        ]
    )

    assert get_required_stage(schedule, required) is stage


def test_field_that_neither_release_has_is_removed_before_the_rollout() -> None:
    """Each list of operations is a pending migration for the deployed model Book(title,
    n, rank, shelf).
    """
    schedule = schedule_pending(
        [migrations.AddField("Book", "size", IntegerField(null=True))],
        [migrations.RemoveField("Book", "size")],
    )

    assert not schedule.postponed


@pytest.mark.parametrize(
    "earlier", [[], [migrations.RemoveField("Book", "n")]], ids=["declared", "removed"]
)
def test_sql_that_drops_a_deployed_field_affects_the_old_release(
    earlier: PendingMigration,
) -> None:
    """Book.n is deployed, and 0003 drops its column with SQL. The old release uses it
    whether or not the pending 0002 (``earlier``) removes the field first.
    """
    drop = migrations.RunSQL("ALTER TABLE shop_book DROP COLUMN IF EXISTS n")

    verdict = schedule_pending(earlier, [drop]).verdicts["shop", "0003"]

    assert verdict.reason.startswith("The old release uses")


# Restrictions that neither release obeys


@pytest.mark.parametrize(
    "pending",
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
                [
                    migrations.AlterField(
                        "Book", "n", IntegerField(default=0, db_column="n")
                    )
                ],
                [migrations.RenameField("Book", "n", "k")],
                [migrations.RemoveField("Book", "k")],
            ],
            id="renamed-field",
        ),
        # Only a plain constraint is skipped, and only if a later command can tell.
        pytest.param(
            [
                [
                    migrations.AlterField(
                        "Book", "n", IntegerField(unique=True, db_column="n")
                    )
                ],
                [
                    migrations.AlterField(
                        "Book", "n", IntegerField(null=True, db_column="n")
                    )
                ],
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
                [migrations.AlterUniqueTogether("Book", {("n", "rank")})],
            ],
            id="lifted-in-part",
        ),
        pytest.param(
            [
                [migrations.AlterUniqueTogether("Book", {("n", "rank")})],
                [
                    migrations.RemoveConstraint("Book", "one_title"),
                    migrations.AlterUniqueTogether("Book", {("title",)}),
                ],
            ],
            id="replaced",
        ),
        pytest.param(
            [
                [
                    migrations.AddConstraint(
                        "Book", UniqueConstraint(fields=["n"], name="one_n")
                    )
                ],
                [
                    migrations.AlterConstraint(
                        "Book", "one_n", UniqueConstraint(fields=["n"], name="one_n")
                    )
                ],
                [migrations.RemoveConstraint("Book", "one_n")],
            ],
            id="needed-in-between",
        ),
    ],
)
def test_restriction_that_the_same_deployment_lifts_again_is_refused(
    pending: list[PendingMigration],
) -> None:
    """The first pending migration (0002) adds a restriction, and a later one lifts it.

    Only a plain constraint could be skipped instead.

    Each inner list is a migration, along with any stage that it declares. In the
    deployed Book, "title" is unique, "n" is nullable, "rank" has a db_default, and
    "shelf" is a foreign key without a constraint.
    """
    assert "lifts a restriction that shop.0002" in find_schedule_errors(*pending)


# Constraints that are skipped, because an applied migration has removed them


def is_0002_skipped(graph: MigrationGraph, applied: list[tuple[str, str]]) -> bool:
    """Return whether 0002's operation is skipped, given what's applied besides 0001."""
    operations = get_migration(graph, ("shop", "0002")).operations
    graph = restore_skipped(graph, {("shop", "0001"), *applied})
    return get_migration(graph, ("shop", "0002")).operations != operations


def test_constraint_is_skipped_only_once_its_removal_is_applied() -> None:
    """0002 adds a constraint, and 0003, which can run ahead of it, removes it.

    ``is_0002_skipped()`` returns whether 0002's operation is left out when it finally
    runs, given the later migrations that are applied.
    """
    graph = graph_with_pending(
        [
            migrations.AddConstraint(
                "Book", UniqueConstraint(fields=["n"], name="one_n")
            )
        ],
        [migrations.RemoveConstraint("Book", "one_n")],
    )

    assert not is_0002_skipped(graph, applied=[])
    assert is_0002_skipped(graph, applied=[("shop", "0003")])


def test_foreign_key_is_skipped_only_if_its_constraint_is_removed() -> None:
    """0002 adds the constraint to a foreign key, and 0003 has run ahead of it.

    ``is_0002_skipped()`` returns whether 0002's operation is left out when it finally
    runs, given the later migrations that are applied.
    """
    constrain = migrations.AlterField("Book", "shelf", refer("shop.Shelf"))
    remove = migrations.AlterField(
        "Book", "shelf", refer("shop.Shelf", db_constraint=False)
    )
    keep = migrations.AlterField(
        "Book", "shelf", refer("shop.Shelf", db_constraint=True)
    )
    applied = [("shop", "0003")]

    assert is_0002_skipped(graph_with_pending([constrain], [remove]), applied)
    assert not is_0002_skipped(graph_with_pending([constrain], [keep]), applied)


@pytest.mark.parametrize(
    ("addition", "later"),
    [
        pytest.param(
            migrations.AddConstraint(
                "Book", UniqueConstraint(fields=["n"], name="one_n")
            ),
            migrations.RemoveConstraint("Shelf", "one_n"),
            id="other-model",
        ),
        pytest.param(
            migrations.AddConstraint(
                "Book", UniqueConstraint(fields=["n"], name="one_n")
            ),
            migrations.RemoveConstraint("Book", "one_title"),
            id="other-constraint",
        ),
        pytest.param(
            migrations.AlterUniqueTogether("Book", {("n", "rank")}),
            migrations.AlterUniqueTogether("Shelf", set()),
            id="together-on-another-model",
        ),
        pytest.param(
            migrations.AlterUniqueTogether("Book", {("n", "rank")}),
            migrations.AlterUniqueTogether("Book", {("n", "rank"), ("n", "title")}),
            id="together-kept",
        ),
        pytest.param(
            migrations.AlterField("Book", "n", IntegerField(unique=True)),
            migrations.AlterField("Book", "title", char(30)),
            id="other-field",
        ),
        pytest.param(
            migrations.AlterField("Book", "n", IntegerField(unique=True)),
            migrations.AlterField("Book", "n", IntegerField(unique=True, null=True)),
            id="still-unique",
        ),
    ],
)
def test_constraint_that_stays_is_not_skipped(
    addition: Operation, later: Operation
) -> None:
    """0002 adds a constraint, and 0003 has run ahead of it but doesn't remove it.

    ``is_0002_skipped()`` returns whether 0002's operation is left out when it finally
    runs, given the later migrations that are applied.
    """
    graph = graph_with_pending([addition], [later])

    assert not is_0002_skipped(graph, applied=[("shop", "0003")])


def test_constraint_is_not_skipped_for_its_namesake_in_another_app() -> None:
    """The applied removal is in "press", so it's about a different Book model."""
    graph = graph_with_pending(
        [migrations.AddConstraint("Book", UniqueConstraint(fields=["n"], name="one_n"))]
    )
    key = "press", "0001"
    removal = migrations.Migration("0001", "press")
    removal.operations = [migrations.RemoveConstraint("Book", "one_n")]
    graph.add_node(key, removal)
    graph.add_dependency(removal, key, ("shop", "0002"))

    assert not is_0002_skipped(graph, applied=[key])


# Dependencies on a postponed migration


def test_longer_column_is_postponed_with_its_dependency() -> None:
    """Widening "title" from 20 characters can wait for a post-deploy migration.

    Each list of operations is a pending migration for the deployed model Book(title, n,
    rank, shelf).
    """
    schedule = schedule_pending(
        [Stage.POST_DEPLOY, migrations.RunSQL("UPDATE shop_book SET n = n", "")],
        [migrations.AlterField("Book", "title", char(30))],
    )

    assert not schedule.problems
    assert not schedule.running


@pytest.mark.parametrize(
    "pending",
    [
        pytest.param(
            [
                [
                    Stage.POST_DEPLOY,
                    migrations.RunSQL("UPDATE shop_book SET n = n", ""),
                ],
                [Stage.PRE_DEPLOY, migrations.AlterField("Book", "title", char(30))],
            ],
            id="declared",
        ),
        pytest.param(
            [
                [
                    Stage.POST_DEPLOY,
                    migrations.AlterField(
                        "Book", "n", IntegerField(default=0, db_column="n")
                    ),
                ],
                [
                    migrations.AlterField(
                        "Book", "n", IntegerField(null=True, db_column="n")
                    )
                ],
            ],
            id="lifts-a-restriction",
        ),
        pytest.param(
            [
                [
                    Stage.POST_DEPLOY,
                    migrations.RunSQL("UPDATE shop_book SET n = n", ""),
                ],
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
                [
                    Stage.POST_DEPLOY,
                    migrations.RunSQL("UPDATE shop_book SET n = n", ""),
                ],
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
                [
                    migrations.AlterField(
                        "Book", "n", IntegerField(default=0, db_column="n")
                    )
                ],
                [
                    migrations.AlterField(
                        "Book", "n", IntegerField(default=0, db_column="n")
                    ),
                    migrations.AlterField("Book", "title", char(help_text="Short")),
                ],
                [Stage.PRE_DEPLOY, migrations.AlterField("Book", "title", char(30))],
            ],
            id="indirect",
        ),
    ],
)
def test_migration_that_the_new_release_needs_is_refused_rather_than_postponed(
    pending: list[PendingMigration],
) -> None:
    """The last migration has to run before the rollout, but 0002 has to run after.

    Each inner list is a migration, along with any stage that it declares. In the
    deployed Book, "title" is unique, "n" is nullable, "rank" has a db_default, and
    "shelf" is a foreign key without a constraint.
    """
    assert "It depends on shop.0002" in find_schedule_errors(*pending)


@pytest.mark.parametrize(
    ("is_third_party", "fallback"),
    [(False, Stage.PRE_DEPLOY), (True, Stage.POST_DEPLOY)],
)
def test_other_fallbacks_do_not_make_a_drop_run_before_the_rollout(
    settings: Any,
    monkeypatch: pytest.MonkeyPatch,
    is_third_party: bool,
    fallback: Stage,
) -> None:
    """Only a third-party app's pre-deploy fallback would, so the SQL is blocked."""
    set_third_party(monkeypatch, lambda label: is_third_party)
    settings.MIGRATION_STAGES_FALLBACK = {"shop": fallback}

    assert "It depends on shop.0002" in find_schedule_errors(
        [migrations.RemoveField("Book", "n")],
        [migrations.RunSQL("CREATE VIEW one AS SELECT 1")],
    )


def test_deletion_in_a_split_migration_does_not_count_as_declared_pre_deploy(
    settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Syzygy splits the mixed third-party migration between the stages.

    Its deletion can't run ahead of 0002, as it could if the file declared that stage.
    """
    set_third_party(monkeypatch, lambda label: True)
    settings.MIGRATION_THIRD_PARTY_STAGES_FALLBACK = None
    mixed: PendingMigration = [
        migrations.DeleteModel("Novel"),
        migrations.AddField("Book", "size", IntegerField(null=True)),
        migrations.RemoveField("Book", "rank"),
    ]

    assert "It depends on shop.0002" in find_schedule_errors(
        [migrations.RemoveField("Book", "n")], mixed
    )


# Names that the old release still uses


@pytest.mark.parametrize(
    ("earlier", "later", "reason"),
    [
        (
            migrations.DeleteModel("Shelf"),
            migrations.CreateModel("Rack", [ID_FIELD], {"db_table": "shop_shelf"}),
            "already exists",
        ),
        (
            migrations.SeparateDatabaseAndState([], [migrations.DeleteModel("Shelf")]),
            migrations.CreateModel("Rack", [ID_FIELD], {"db_table": "shop_shelf"}),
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
def test_table_or_column_name_of_the_old_release_cannot_be_reused(
    earlier: Operation, later: Operation, reason: str
) -> None:
    """Shelf and Book.rank are deployed. One pending migration gives up the table's or
    column's name and the next one takes it, while the old release is still using it.
    """
    assert reason in find_schedule_errors([earlier], [later])


# Deleted models


@pytest.mark.parametrize(
    ("removal", "stage", "overtakes"),
    [
        (migrations.RemoveField("Book", "n"), Stage.PRE_DEPLOY, True),
        (migrations.RemoveField("Book", "n"), Stage.POST_DEPLOY, False),
        (migrations.RemoveField("Book", "shelf"), Stage.PRE_DEPLOY, False),
        (migrations.RemoveField("Shelf", "id"), Stage.PRE_DEPLOY, False),
        (migrations.RemoveField("Book", "unknown"), Stage.PRE_DEPLOY, False),
    ],
)
def test_early_deletion_overtakes_only_the_removal_of_an_unrelated_field(
    removal: Operation, stage: Stage, overtakes: bool
) -> None:
    """0002 removes a field, and 0003 deletes Shelf, which Book.shelf refers to.

    ``stage`` is what 0003 declares. It overtakes the postponed 0002 if
    ``find_blockers()`` finds nothing in its way.
    """
    graph = graph_with_pending([removal], [stage, migrations.DeleteModel("Shelf")])

    blockers = find_blockers(graph, ("shop", "0003"), {("shop", "0002")})

    can_run_first = not blockers
    assert can_run_first == overtakes


@pytest.mark.parametrize(("model", "overtakes"), [("Book", False), ("Shelf", True)])
def test_parent_is_not_renamed_before_its_child_is_deleted(
    model: str, overtakes: bool
) -> None:
    """Novel is a proxy of Book, and its deletion in 0002 is postponed.

    0003 can rename Shelf ahead of it, since ``find_blockers()`` finds nothing in the
    way, but it can't rename Book.
    """
    graph = graph_with_pending(
        [migrations.DeleteModel("Novel")], [migrations.RenameModel(model, "Other")]
    )

    blockers = find_blockers(graph, ("shop", "0003"), {("shop", "0002")})

    can_run_first = not blockers
    assert can_run_first == overtakes


# Constraints that Django drops with the index of their column


def add_unique_where_size_is_1(*keys: Any, **options: Any) -> Operation:
    unique = UniqueConstraint(*keys, name="new", condition=Q(size=1), **options)
    return migrations.AddConstraint("Book", unique)


@pytest.mark.parametrize(
    "others", [[], [migrations.RemoveField("Book", "n")]], ids=["preferred", "required"]
)
@pytest.mark.parametrize(
    ("addition", "is_refused"),
    [
        (add_unique_where_size_is_1(fields=["shelf"]), True),
        (add_unique_where_size_is_1(F("shelf_id").desc()), True),
        (add_unique_where_size_is_1(F("shelf") + 1), False),
        (add_unique_where_size_is_1(fields=["shelf", "rank"]), False),
        (migrations.AlterUniqueTogether("Book", {("shelf",)}), False),
    ],
)
def test_early_constraint_is_refused_if_a_postponed_removal_would_drop_it(
    others: PendingMigration, addition: Operation, is_refused: bool
) -> None:
    """Removing db_index makes Django drop every index on just that column.

    That includes a constraint that ran ahead of the removal.

    Each list is a pending migration. ``addition`` makes Book unique on the given fields
    or expressions, and it's only refused if that's a partial constraint on "shelf"
    alone.
    """
    add_size = migrations.AddField("Book", "size", IntegerField(null=True))
    remove_index = migrations.AlterField(
        "Book", "shelf", refer("shop.Shelf", db_constraint=False, db_index=False)
    )
    errors = find_schedule_errors([add_size], [remove_index, *others], [addition])
    assert ("removes db_index" in errors) == is_refused

    # There's no conflict if the index is removed before the rollout too.
    assert not find_schedule_errors(
        [add_size], [Stage.PRE_DEPLOY, remove_index], [addition]
    )
    assert not find_schedule_errors(
        [remove_index],
        [migrations.RunSQL("CREATE VIEW one AS SELECT 1")],
        [add_size],
        [addition],
    )


# Third-party apps


@pytest.fixture
def third_party_without_fallback(
    settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Treat every app as third-party, with no fallback stage."""
    set_third_party(monkeypatch, lambda label: True)
    settings.MIGRATION_THIRD_PARTY_STAGES_FALLBACK = None


def test_mixed_file_is_split_without_a_fallback(
    third_party_without_fallback: None,
) -> None:
    """The first part, which runs before the rollout, is the AddField at index 1."""
    schedule = schedule_pending(
        [
            migrations.RemoveField("Book", "n"),
            migrations.AddField("Book", "size", IntegerField(null=True)),
        ]
    )

    assert not schedule.problems
    assert schedule.first_parts == {("shop", "0002"): [1]}


def test_file_is_split_although_the_next_one_restores_its_constraint(
    third_party_without_fallback: None,
) -> None:
    """The constraint's removal, at index 0, is the part that runs pre-deploy."""
    schedule = schedule_pending(
        [
            migrations.RemoveConstraint("Book", "one_title"),
            migrations.RemoveField("Book", "n"),
        ],
        [
            migrations.AddField("Book", "size", IntegerField(null=True)),
            migrations.AddConstraint(
                "Book", UniqueConstraint(fields=["title"], name="one_title")
            ),
        ],
    )
    assert schedule.judged[0].first_part == [0]


def test_file_is_not_split_between_a_removal_and_its_restoration(
    third_party_without_fallback: None,
) -> None:
    """The removal (index 1) and the addition (index 3) run in the same stage."""
    backfill = Backfill("Book", "n", 1)

    schedule = schedule_pending(
        [
            migrations.AddField("Book", "size", IntegerField(null=True)),
            migrations.RemoveConstraint("Book", "one_title"),
            backfill,
            migrations.AddConstraint(
                "Book", UniqueConstraint(fields=["title"], name="one_title")
            ),
        ]
    )

    [judged] = schedule.judged
    assert (1 in judged.first_part) == (3 in judged.first_part)
