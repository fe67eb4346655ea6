"""The stage and the reason that ``migrate --plan`` shows under each operation."""

import re

from django.db import migrations
from django.db.models import CheckConstraint, Index, IntegerField, Q

from syzygy import Stage
from tests.support.books import Books, rename_by_conversion
from tests.support.commands import migrate


def find_stage_labels(plan: str) -> list[str]:
    """Return the "stage: reason" line that a plan prints under each operation."""
    operations, _, _ = plan.partition("\nSteps:")
    return re.findall(r"^ {8}(\S.*)", operations, re.MULTILINE)


def test_each_operation_has_its_own_reason(books: Books) -> None:
    books.deploy(old=IntegerField(null=True), n=IntegerField(null=True))
    positive = CheckConstraint(condition=Q(n__gte=1), name="positive")
    books.add(
        migrations.RemoveField("Book", "old"),
        migrations.AddConstraint("Book", positive),
    )

    plan = migrate("--plan")

    removal, check = find_stage_labels(plan)
    assert re.match(r"post-deploy: The old release uses \w+ column", removal)
    assert re.match(r"post-deploy: .*violate", check)


def test_reasons_follow_their_operations_backwards(books: Books) -> None:
    books.deploy(old=IntegerField(null=True), n=IntegerField(null=True))
    positive = CheckConstraint(condition=Q(n__gte=1), name="positive")
    books.add(
        migrations.RemoveField("Book", "old"),
        migrations.AddConstraint("Book", positive),
    )
    migrate()

    plan = migrate("--plan", "shop", "0001", "--pre-deploy")

    removal, check = find_stage_labels(plan)
    assert re.match(r"reversed before the rollback: .*violate", check)
    assert re.match(r"reversed before the rollback: .* uses \w+ column", removal)


def test_flexible_operation_shows_when_it_really_runs(books: Books) -> None:
    """The first two operations suit either stage, but AddField is pre-deploy."""
    books.deploy(old=IntegerField(null=True), n=IntegerField(null=True))
    books.add(migrations.AddIndex("Book", Index(fields=["n"], name="by_n")))
    migrate()
    books.add(
        migrations.RemoveIndex("Book", "by_n"),
        migrations.AlterModelOptions("Book", {"ordering": ["n"]}),
        migrations.AddField("Book", "new", IntegerField(null=True)),
    )

    plan = migrate("--plan")

    *flexible, _ = find_stage_labels(plan)
    assert flexible == ["pre-deploy: It runs with the rest of its migration."] * 2


def test_migration_without_an_effect_suits_either_stage(books: Books) -> None:
    books.deploy(old=IntegerField(null=True), n=IntegerField(null=True))
    books.add(migrations.AlterModelOptions("Book", {"ordering": ["n"]}))

    plan = migrate("--plan")

    [label] = find_stage_labels(plan)
    assert label.startswith("either stage: ")


def test_declared_stage_explains_every_operation(books: Books) -> None:
    books.deploy(old=IntegerField(null=True), n=IntegerField(null=True))
    books.add(
        migrations.AddIndex("Book", Index(fields=["n"], name="by_n")),
        migrations.RunSQL("UPDATE shop_book SET n = 1"),
        stage=Stage.POST_DEPLOY,
    )

    plan = migrate("--plan")

    assert (
        find_stage_labels(plan)
        == ["post-deploy: The migration declares this stage."] * 2
    )


def test_postponed_dependency_is_the_reason(books: Books) -> None:
    """0002 disallows NULL, so it's postponed, and the index in 0003 waits for it."""
    books.deploy(old=IntegerField(null=True), n=IntegerField(null=True))
    books.add(migrations.AlterField("Book", "n", IntegerField(default=0)))
    books.add(
        migrations.AlterField("Book", "n", IntegerField(default=0, db_index=True))
    )

    plan = migrate("--plan")

    _, label = find_stage_labels(plan)
    assert label.startswith("post-deploy: It depends on shop.0002_step")


def test_migration_in_two_parts_shows_both_stages(books: Books) -> None:
    books.deploy(old=IntegerField(null=True), n=IntegerField(null=True))
    books.add(*rename_by_conversion("old", "new", IntegerField(null=True)))

    plan = migrate("--plan")

    addition, conversion, removal = find_stage_labels(plan)
    assert re.match(r"pre-deploy: The new release uses \w+ column", addition)
    assert "sync triggers" in conversion
    assert re.match(r"post-deploy: The old release uses \w+ column", removal)


def test_mixed_migration_has_a_plan_without_stages(books: Books) -> None:
    books.deploy(old=IntegerField(null=True), n=IntegerField(null=True))
    books.add(
        migrations.AddField("Book", "new", IntegerField(null=True)),
        migrations.RemoveField("Book", "old"),
    )

    plan = migrate("--plan")

    assert find_stage_labels(plan) == []
