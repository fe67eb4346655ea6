"""On MySQL, commands report which parts of a half-applied migration have run."""

from dataclasses import asdict

import pytest
from django.db import migrations
from django.db.models import IntegerField, UniqueConstraint

from tests.support.books import Books
from tests.support.commands import is_undeployed, migrate, read_status, run
from tests.support.diagnostics import refused_with
from tests.support.marks import only_mysql
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import execute

pytestmark = only_mysql

ADD_UNIQUE_TITLE = migrations.AddConstraint(
    "book", UniqueConstraint(fields=["title"], name="one_title")
)
ADD_UNIQUE_N = migrations.AddConstraint(
    "book", UniqueConstraint(fields=["n"], name="one_n")
)


def test_progress_saved_by_a_later_version_is_resumed(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A later version of Syzygy may save keys that this one doesn't know."""
    with monkeypatch.context() as patch:
        patch.setattr(
            "syzygy.migrate.steps.resume.progress.asdict",
            lambda progress: {**asdict(progress), "later": 1},
        )
        books.deploy(n=IntegerField())
        books.insert(title="a", n=1)
        books.insert(title="b", n=1)
        books.add(ADD_UNIQUE_TITLE, ADD_UNIQUE_N)
        migrate("--pre-deploy")
        assert "Duplicate" in run("migrate", status=1)

    books.execute_in_both("UPDATE shop_book SET n = id")
    migrate()

    books.assert_same_as_django()


def test_refusal_says_what_has_run_before_an_edit(books: Books) -> None:
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    books.insert(title="b", n=1)
    books.add(ADD_UNIQUE_TITLE, ADD_UNIQUE_N)
    migrate("--pre-deploy")
    assert "Duplicate" in run("migrate", status=1)

    books.correct(
        migrations.RunSQL("UPDATE shop_book SET n = id"), ADD_UNIQUE_TITLE, ADD_UNIQUE_N
    )
    with refused_with("not-resumed") as error:
        migrate()

    error.match("Finished: Create constraint one_title on model book\n.*Restore")


@pytest.mark.parametrize(
    "by_release", [False, True], ids=["by-migration", "by-release"]
)
def test_rollback_lists_what_has_to_be_reversed_by_hand(
    books: Books, by_release: bool
) -> None:
    """The first constraint is created and the second fails on the duplicate "n"."""
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    books.insert(title="b", n=1)
    books.add(ADD_UNIQUE_TITLE, ADD_UNIQUE_N)
    migrate("--pre-deploy")
    assert "Duplicate" in run("migrate", status=1)
    target = ["--rollback-to", old_release()] if by_release else ["shop", "0001"]

    for stage in (["--pre-deploy"], []):
        output = migrate(*stage, *target)
        assert "Finished: Create constraint one_title" in output
        assert "one_n" not in output
        assert "--resume-at shop.0002_step:1" in output

    execute("ALTER TABLE shop_book DROP INDEX one_title")
    output = migrate(*target, "--resume-at", "shop.0002_step:1")

    assert "Finished: Create constraint one_title" not in output
    assert schema() == schema("other")
    assert is_undeployed(read_status()["next"])


@pytest.mark.parametrize(
    "by_release", [False, True], ids=["by-migration", "by-release"]
)
def test_rollback_lists_what_a_deleted_migration_left_behind(
    books: Books, by_release: bool
) -> None:
    """The first constraint is created and the second fails on the duplicate "n"."""
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    books.insert(title="b", n=1)
    books.add(ADD_UNIQUE_TITLE, ADD_UNIQUE_N)
    migrate("--pre-deploy")
    assert "Duplicate" in run("migrate", status=1)
    target = ["--rollback-to", old_release()] if by_release else ["shop", "0001"]
    books.delete("0002_step")

    for stage in (["--pre-deploy"], []):
        output = migrate(*stage, *target)
        assert "Finished: Create constraint one_title" in output
        assert "one_n" not in output
        assert "--resume-at shop.0002_step:1" in output

    execute("ALTER TABLE shop_book DROP INDEX one_title")
    output = migrate(*target, "--resume-at", "shop.0002_step:1")

    assert "Finished: Create constraint one_title" not in output
    assert schema() == schema("other")
    assert read_status()["next"] == "Nothing."
