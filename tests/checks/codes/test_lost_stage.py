"""``lost-stage`` refuses to run a package's post-deploy data migration early."""

from typing import Any

import pytest
from django.db import migrations, models

from syzygy import Stage
from syzygy.operations import Backfill
from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import find_codes
from tests.support.pasting import paste
from tests.support.rollbacks import without
from tests.support.sql import column
from tests.support.third_party import set_third_party

TRIM_TITLES = migrations.RunSQL("UPDATE shop_book SET title = TRIM(title)", "")
INSERT_SEED = migrations.RunSQL("INSERT INTO shop_book (title) VALUES ('seed')", "")


@pytest.fixture(autouse=True)
def deployed_package(books: Books) -> None:
    """Deploy "shop" as a third-party app, with one book titled " Emma"."""
    books.deploy()
    books.insert(title=" Emma")
    set_third_party(books.monkeypatch, lambda app: app == "shop")


@pytest.mark.parametrize(
    ("operation", "attributes"),
    [
        (TRIM_TITLES, {"stage": Stage.POST_DEPLOY}),
        (Backfill("Book", "title", "a", where=models.Q()), {"atomic": False}),
    ],
    ids=["declared", "backfill"],
)
def test_post_deploy_change_before_a_pre_deploy_one_is_refused(
    books: Books, operation: Any, attributes: dict[str, Any]
) -> None:
    books.add(operation, **attributes)
    books.add(INSERT_SEED, stage=Stage.PRE_DEPLOY)

    for output in (run("check_migrations", status=1), refusal()):
        assert find_codes(output, "error") == ["lost-stage"]


def test_post_deploy_seed_may_run_early(books: Books) -> None:
    books.add(INSERT_SEED, stage=Stage.POST_DEPLOY)
    books.add(INSERT_SEED, stage=Stage.PRE_DEPLOY)

    migrate("--pre-deploy")

    assert column("title") == [" Emma", "seed", "seed"]


def test_advised_earlier_release_misses_no_rows(books: Books) -> None:
    books.add(TRIM_TITLES, stage=Stage.POST_DEPLOY)
    books.add(INSERT_SEED, stage=Stage.PRE_DEPLOY, name="seed")
    assert "Deploy it in an earlier release" in refusal()

    with without(books, "shop.0003_seed"):
        migrate("--pre-deploy")
        books.insert(title=" old")
        books.insert(title="new")
        migrate()
    roll_out()

    assert column("title") == ["Emma", "old", "new", "seed"]


def test_advised_downtime_misses_no_rows(books: Books) -> None:
    books.add(TRIM_TITLES, stage=Stage.POST_DEPLOY)
    books.add(INSERT_SEED, stage=Stage.PRE_DEPLOY)
    assert 'stop the old release and run "migrate" without --pre-deploy' in refusal()

    books.insert(title=" old")
    migrate()

    assert column("title") == ["Emma", "old", "seed"]


def test_accepted_loss_misses_the_old_releases_rows(
    books: Books, settings: Any
) -> None:
    books.add(TRIM_TITLES, stage=Stage.POST_DEPLOY)
    books.add(INSERT_SEED, stage=Stage.PRE_DEPLOY)

    paste("MIGRATION_IGNORED_CHECKS", refusal(), settings)
    migrate("--pre-deploy")
    books.insert(title=" old")
    migrate()

    assert column("title") == ["Emma", "seed", " old"]
