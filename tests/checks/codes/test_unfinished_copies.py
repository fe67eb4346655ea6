"""Drops that follow an unfinished deployment's copy, or a copy of a bare table."""

from typing import Any

import pytest
from django.core.management import CommandError
from django.db import DatabaseError, migrations
from django.db.models import CheckConstraint, F, IntegerField, Q

from syzygy import Stage
from syzygy.operations import Backfill
from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import find_codes
from tests.support.sql import applied, column, execute
from tests.support.third_party import set_third_party

ADD_TOTAL = migrations.AddField("Book", "total", IntegerField(null=True))
COPY_PAGES = migrations.RunSQL("UPDATE shop_book SET total = pages", "")
REMOVE_PAGES = migrations.RemoveField("Book", "pages")
COPY_DRAFTS = migrations.RunSQL(
    "INSERT INTO shop_book (title) SELECT title FROM old_draft", ""
)
DROP_DRAFTS = migrations.RunSQL("DROP TABLE old_draft", "")


def copy_whole_rows(apps: Any, editor: Any) -> None:
    for book in apps.get_model("shop", "Book").objects.all():
        value = getattr(book, book._meta.fields[2].name)
        type(book).objects.filter(pk=book.pk).update(total=value)


def begin_copy(books: Books, copy: Any = COPY_PAGES, **attributes: Any) -> None:
    """Run the first stage of a deployment that copies ``pages`` to ``total``."""
    books.deploy("'Emma', 1", pages=IntegerField(null=True))
    books.add(ADD_TOTAL)
    books.add(copy, stage=Stage.PRE_DEPLOY, atomic=False, **attributes)
    migrate("--pre-deploy")


@pytest.mark.parametrize(
    "copy",
    [
        COPY_PAGES,
        Backfill("Book", "total", F("pages")),
        migrations.RunPython(copy_whole_rows, migrations.RunPython.noop),
    ],
    ids=["sql", "backfill", "unreadable"],
)
def test_drop_waits_until_the_copys_deployment_has_finished(
    books: Books, copy: Any
) -> None:
    begin_copy(books, copy)
    execute("INSERT INTO shop_book (title, pages) VALUES ('Old', 2)")
    books.add(REMOVE_PAGES)

    for output in (run("check_migrations", status=1), refusal()):
        assert find_codes(output, "error") == ["copy-then-drop"]
        assert "shop.0003_step may have copied shop.book.pages" in output

    # As advised, the earlier release finishes, and its missed row is fixed.
    books.delete("0004_step")
    execute("INSERT INTO shop_book (title, pages, total) VALUES ('New', 3, 3)")
    migrate()
    execute("UPDATE shop_book SET total = pages WHERE total IS NULL")
    books.add(REMOVE_PAGES)
    roll_out()
    assert column("total") == [1, 2, 3]


def test_drop_is_refused_after_another_unfinished_deployment(books: Books) -> None:
    """``pages`` itself comes from an unfinished deployment, whose release is live."""
    books.deploy("'Emma'")
    books.add(migrations.AddField("Book", "pages", IntegerField(default=1)))
    migrate("--pre-deploy")
    books.add(ADD_TOTAL, COPY_PAGES, stage=Stage.PRE_DEPLOY)
    migrate("--pre-deploy")
    books.add(migrations.AddField("Book", "year", IntegerField(null=True)))
    migrate("--pre-deploy")
    books.add(REMOVE_PAGES)

    assert find_codes(refusal(), "error") == ["copy-then-drop"]


def test_drop_is_refused_after_a_pre_deploy_that_failed(books: Books) -> None:
    books.deploy("'Emma', 1", pages=IntegerField(null=True))
    books.add(ADD_TOTAL, COPY_PAGES, stage=Stage.PRE_DEPLOY)
    books.add(migrations.RunSQL("INSERT INTO shop_book (typo) VALUES (1)", ""))
    with pytest.raises((CommandError, DatabaseError)):
        migrate("--pre-deploy")

    books.correct(REMOVE_PAGES)

    assert "shop.0002_step may have copied shop.book.pages" in refusal()


def test_drop_is_refused_after_the_first_part_of_a_packages_migration(
    books: Books, settings: Any
) -> None:
    books.deploy("'Emma', 1", pages=IntegerField(null=True))
    set_third_party(books.monkeypatch, lambda app: app == "shop")
    settings.MIGRATION_STAGES_FALLBACK = {"shop": Stage.PRE_DEPLOY}
    has_title = CheckConstraint(condition=~Q(title=""), name="has_title")
    books.add(ADD_TOTAL, COPY_PAGES, migrations.AddConstraint("Book", has_title))
    migrate("--pre-deploy")
    assert (applied(), column("total")) == (["0001"], [1])

    books.add(REMOVE_PAGES)

    assert "may have copied shop.book.pages" in refusal()


def test_copy_that_is_accepted_does_not_hold_up_the_drop(books: Books) -> None:
    begin_copy(books, ignore="copy-then-drop")
    books.add(REMOVE_PAGES)

    roll_out()

    assert column("total") == [1]


def test_copys_target_may_be_dropped(books: Books) -> None:
    begin_copy(books)
    books.add(migrations.RemoveField("Book", "total"))

    roll_out()

    books.assert_same_as_django()


def test_seed_does_not_hold_up_the_drop(books: Books) -> None:
    seed = "INSERT INTO shop_book (title, pages, total) VALUES ('Seed', 2, 2)"
    begin_copy(books, migrations.RunSQL(seed, ""))
    books.add(REMOVE_PAGES)

    roll_out()

    books.assert_same_as_django()


# A table without a model, such as one from a package that the new release uninstalls.


def deploy_with_drafts(books: Books) -> None:
    books.deploy()
    execute("CREATE TABLE old_draft (title varchar(9))")
    execute("INSERT INTO old_draft VALUES ('Emma')")


def test_copied_table_is_dropped_with_downtime(books: Books) -> None:
    deploy_with_drafts(books)
    books.add(COPY_DRAFTS, stage=Stage.PRE_DEPLOY)
    books.add(DROP_DRAFTS)

    for output in (run("check_migrations", status=1), refusal()):
        assert find_codes(output, "error") == ["copy-then-drop"]
        assert 'stop the old release and run "migrate"' in output

    execute("INSERT INTO old_draft VALUES ('Kim')")
    migrate()
    assert column("title") == ["Emma", "Kim"]


def test_table_that_an_unfinished_deployment_copied_is_kept(books: Books) -> None:
    deploy_with_drafts(books)
    books.add(COPY_DRAFTS, stage=Stage.PRE_DEPLOY)
    migrate("--pre-deploy")
    books.add(DROP_DRAFTS)

    assert "shop.0002_step may have copied old_draft" in refusal()


def test_table_that_is_copied_after_the_rollout_may_be_dropped(books: Books) -> None:
    deploy_with_drafts(books)
    books.add(COPY_DRAFTS, stage=Stage.POST_DEPLOY)
    books.add(DROP_DRAFTS)

    migrate("--pre-deploy")
    execute("INSERT INTO old_draft VALUES ('Kim')")
    migrate()

    assert column("title") == ["Emma", "Kim"]


def test_comment_on_the_drop_accepts_a_copied_table(books: Books) -> None:
    deploy_with_drafts(books)
    books.add(COPY_DRAFTS, stage=Stage.PRE_DEPLOY)
    books.add(DROP_DRAFTS, ignore="copy-then-drop")

    roll_out()

    assert column("title") == ["Emma"]


def test_scratch_table_may_be_copied_and_dropped(books: Books) -> None:
    books.deploy()
    create = migrations.RunSQL("CREATE TABLE old_draft AS SELECT 'Emma' AS title", "")
    books.add(create, COPY_DRAFTS, stage=Stage.PRE_DEPLOY, atomic=False)
    books.add(DROP_DRAFTS)

    roll_out()

    assert column("title") == ["Emma"]
