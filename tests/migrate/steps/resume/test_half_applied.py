"""Commands say what a half-applied migration has left on MySQL."""

from __future__ import annotations

from dataclasses import asdict

import pytest
from django.core.management import CommandError
from django.db import migrations
from django.db.models import IntegerField, UniqueConstraint

from tests.support.books import Books
from tests.support.commands import is_undeployed, migrate, read_status
from tests.support.marks import only_mysql
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import execute

pytestmark = only_mysql

OPERATIONS = [
    migrations.AddConstraint(
        "book", UniqueConstraint(fields=[name], name=f"one_{name}")
    )
    for name in ("title", "n")
]
HAS_RUN = "Finished: Create constraint one_title"


def stop_halfway(books: Books) -> None:
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    books.insert(title="b", n=1)
    books.add(*OPERATIONS)
    migrate("--pre-deploy")
    with pytest.raises(CommandError, match="Duplicate"):
        migrate()


def test_progress_of_a_later_version_is_resumed(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(
            "syzygy.migrate.steps.resume.progress.asdict",
            lambda progress: {**asdict(progress), "later": 1},
        )
        stop_halfway(books)
    books.execute_in_both("UPDATE shop_book SET n = id")
    migrate()
    books.assert_same_as_django()


def test_refusal_says_what_has_run_before_an_edit(books: Books) -> None:
    stop_halfway(books)
    books.correct(migrations.RunSQL("UPDATE shop_book SET n = id"), *OPERATIONS)
    with pytest.raises(CommandError, match=f"{HAS_RUN} on model book\n.*Restore"):
        migrate()


@pytest.mark.parametrize("has_file", [False, True])
@pytest.mark.parametrize("by_release", [False, True])
def test_rollback_names_what_stays(
    books: Books, by_release: bool, has_file: bool
) -> None:
    stop_halfway(books)
    target = ["--rollback-to", old_release()] if by_release else ["shop", "0001"]
    if not has_file:
        books.project.path("shop", "0002_step").unlink()
    for stage in (["--pre-deploy"], []):
        output = migrate(*stage, *target)
        assert HAS_RUN in output
        assert "one_n" not in output
        assert "--resume-at shop.0002_step:1" in output
    execute("ALTER TABLE shop_book DROP INDEX one_title")
    assert HAS_RUN not in migrate(*target, "--resume-at", "shop.0002_step:1")
    assert schema() == schema("other")
    next_step = read_status()["next"]
    assert is_undeployed(next_step) if has_file else next_step == "Nothing."
