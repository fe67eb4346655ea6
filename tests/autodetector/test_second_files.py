"""Django may write a new model in two files, and the checks accept the second one.

It does that when two apps each gain a model that refers to the other app.
"""

from typing import Any

import pytest
from django.db import DatabaseError, migrations
from django.db.migrations.operations.base import Operation
from django.db.migrations.operations.models import IndexOperation
from django.db.migrations.state import ProjectState
from django.db.models import IntegerField, OneToOneField, UniqueConstraint

from tests.support.changes import changed
from tests.support.commands import migrate, refusal, run
from tests.support.fields import char, refer
from tests.support.interference import before_statement
from tests.support.makemigrations import make, read_operations_by_migration
from tests.support.project import Project
from tests.support.relations import create
from tests.support.sql import query

pytestmark = pytest.mark.usefixtures("database")


class AddTrigger(IndexOperation):
    """A stand-in for the operation that a third-party app adds for a new model."""

    def __init__(self, model_name: str) -> None:
        self.model_name = model_name

    def state_forwards(self, *args: Any) -> None: ...


def deploy_product_and_article(project: Project) -> ProjectState:
    """Deploy 0001_initial in "shop" and "press", and return the models."""
    fields = {"Product.name": char(), "press.Article.title": char()}
    state = changed(ProjectState(), fields)
    make(project, state)
    migrate()
    return state


@pytest.mark.parametrize(
    "episode",
    [
        pytest.param(
            {
                "press.Episode.series": refer("shop.Series"),
                "press.Episode": {"unique_together": {("series", "number")}},
            },
            id="unique-together",
        ),
        pytest.param(
            {"press.Episode.series": refer("shop.Series", OneToOneField)},
            id="one-to-one",
        ),
        pytest.param(
            {
                "press.Episode.series": refer("shop.Series", null=True),
                "press.Episode": {
                    "constraints": [UniqueConstraint(fields=["number"], name="once")]
                },
            },
            id="constraint-on-another-column",
        ),
        pytest.param(
            {
                "press.Episode.series": refer("shop.Series"),
                "press.Episode": {"order_with_respect_to": "series"},
            },
            id="order",
        ),
    ],
)
def test_second_file_passes_the_checks_and_runs_before_the_rollout(
    project: Project, episode: dict[str, Any]
) -> None:
    old = deploy_product_and_article(project)
    models = {
        "Series.article": refer("press.Article"),
        "press.Episode.number": IntegerField(),
    }

    make(project, changed(old, models | episode), "--name=next")

    files = read_operations_by_migration(project)
    assert files["press.0002_next"] == ["Create model Episode"]
    assert files["press.0003_next"][0] == "Add field series to episode"
    run("check")
    run("check_migrations", "--all")
    migrate("--pre-deploy")
    assert "[ ]" not in run("showmigrations")


def test_second_initial_file_passes_the_checks(project: Project) -> None:
    models = {
        "Series.pilot": refer("press.Episode"),
        "press.Episode.series": refer("shop.Series", OneToOneField),
    }

    make(project, changed(ProjectState(), models))

    assert "press.0002_initial" in read_operations_by_migration(project)
    run("check")
    run("check_migrations", "--all")


def test_post_deploy_file_may_come_between_the_two(project: Project) -> None:
    project.add("shop", "0001_initial", [create("Series")])
    project.add("press", "0001_initial", [create("Article", title=char())])
    project.add("press", "0002_episode", [create("Episode")])
    project.add("press", "0003_removal", [migrations.RemoveField("Article", "title")])
    project.add(
        "press",
        "0004_series",
        [
            migrations.AddField(
                "Episode", "series", refer("shop.Series", OneToOneField)
            ),
            AddTrigger("Episode"),
        ],
        dependencies=[("press", "0003_removal"), ("shop", "0001_initial")],
    )

    run("check")


def test_deployment_that_fails_between_the_two_files_can_be_rerun(
    project: Project,
) -> None:
    def fail() -> None:
        raise DatabaseError("The disk is full.")

    old = deploy_product_and_article(project)
    models = {
        "Series.article": refer("press.Article"),
        "press.Episode.series": refer("shop.Series", OneToOneField),
    }
    make(project, changed(old, models))
    with before_statement("CREATE TABLE .shop_series", fail):
        run("migrate", "--pre-deploy", status=1)
    assert query("SELECT id FROM press_episode") == []

    migrate("--pre-deploy")

    assert query("SELECT series_id FROM press_episode") == []


def add_series_and_episode(project: Project) -> None:
    """Write 0001_initial in both apps. An episode has a number, but no series yet."""
    project.add("shop", "0001_initial", [create("Series")])
    project.add("press", "0001_initial", [create("Episode", number=IntegerField())])


def test_file_that_only_looks_like_a_second_one_is_refused_in_a_deployment(
    project: Project,
) -> None:
    """The system check can't tell that Episode is already deployed."""
    add_series_and_episode(project)
    migrate()
    project.add(
        "press",
        "0002_series",
        [migrations.AddField("Episode", "series", refer("shop.Series", OneToOneField))],
        dependencies=[("press", "0001_initial"), ("shop", "0001_initial")],
    )

    run("check")
    assert "Add field series to Episode" in run("check_migrations", status=1)
    assert "press.0002_series" in refusal()


@pytest.mark.parametrize(
    "operation",
    [
        pytest.param(migrations.RemoveField("Episode", "number"), id="removal"),
        pytest.param(
            migrations.AddField("Episode", "title", char(unique=True)),
            id="ordinary-field",
        ),
        pytest.param(
            migrations.AddField(
                "Episode",
                "pilot_of",
                refer("shop.Series", OneToOneField, default=1, related_name="pilot"),
                preserve_default=False,
            ),
            id="one-off-default",
        ),
    ],
)
def test_file_that_does_more_to_the_model_is_still_rejected(
    project: Project, operation: Operation
) -> None:
    add_series_and_episode(project)
    series = migrations.AddField("Episode", "series", refer("shop.Series", null=True))
    project.add(
        "press",
        "0002_series",
        [series, operation],
        dependencies=[("press", "0001_initial"), ("shop", "0001_initial")],
    )

    assert "press.0002_series: (syzygy.E001)" in run("check", status=1)


def test_file_that_waits_for_no_other_app_is_still_rejected(project: Project) -> None:
    add_series_and_episode(project)
    sequel = refer("press.Episode", OneToOneField)
    project.add("press", "0002_next", [migrations.AddField("Episode", "next", sequel)])

    assert "press.0002_next: (syzygy.E001)" in run("check", status=1)


def test_model_from_before_an_ordinary_addition_does_not_count_as_new(
    project: Project,
) -> None:
    add_series_and_episode(project)
    title = migrations.AddField("Episode", "title", char(null=True))
    project.add("press", "0002_title", [title])
    project.add(
        "press",
        "0003_series",
        [migrations.AddField("Episode", "series", refer("shop.Series", OneToOneField))],
        dependencies=[("press", "0002_title"), ("shop", "0001_initial")],
    )

    assert "press.0003_series: (syzygy.E001)" in run("check", status=1)


def test_later_constraint_that_is_safe_by_itself_is_still_post_deploy(
    project: Project,
) -> None:
    add_series_and_episode(project)
    project.add(
        "press",
        "0002_unique",
        [migrations.AlterUniqueTogether("Episode", {("number",)})],
        dependencies=[("press", "0001_initial"), ("shop", "0001_initial")],
    )

    output = run("check_migrations", "--all", "--format=markdown")

    assert "| press.0002_unique | post-deploy |" in output
