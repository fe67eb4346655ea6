"""Post-deploy code may copy a dropped field without naming it."""

from typing import Any

from django.db import migrations, models
from django.db.models import F

from syzygy import Stage
from syzygy.operations import ConvertFields
from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import find_diagnostics
from tests.support.sql import column, execute

ADD_NULLABLE_TOTAL = migrations.AddField(
    "Book", "total", models.IntegerField(null=True)
)
# "amounts" stands for a view that has the books' pages under another name.
FILL_TOTAL_FROM_VIEW = migrations.RunSQL(
    "UPDATE shop_book SET total = (SELECT max(amount) FROM amounts)", ""
)
FILL_TOTAL_WITH_ZERO = migrations.RunSQL(
    "UPDATE shop_book SET total = 0 WHERE total IS NULL", ""
)
REMOVE_PAGES = migrations.RemoveField("Book", "pages")


def test_fill_of_a_new_field_before_a_drop_is_refused(books: Books) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.add(ADD_NULLABLE_TOTAL)
    books.add(FILL_TOTAL_FROM_VIEW, stage=Stage.POST_DEPLOY)
    books.add(REMOVE_PAGES)

    for output in (run("check_migrations", status=1), refusal()):
        [error] = find_diagnostics(output, "error", "copy-then-drop")
        assert "It may copy shop.book.pages, which this deployment drops" in error


def test_conversion_keeps_the_writes_of_both_releases(books: Books) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="early", pages=1)
    books.add(ADD_NULLABLE_TOTAL)
    books.add(FILL_TOTAL_FROM_VIEW, stage=Stage.POST_DEPLOY)
    books.add(REMOVE_PAGES)
    assert "--explain" in refusal()

    books.delete("0002_step", "0003_step", "0004_step")
    conversion = ConvertFields("Book", {"total": F("pages")}, {"pages": F("total")})
    books.add(ADD_NULLABLE_TOTAL, conversion, REMOVE_PAGES)
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('old', 2)")
    execute("INSERT INTO shop_book (title, total) VALUES ('new', 3)")
    migrate()

    assert column("total") == [1, 2, 3]


def test_comment_accepts_a_fill_that_copies_nothing(books: Books) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="early", pages=1)
    books.add(ADD_NULLABLE_TOTAL)
    books.add(FILL_TOTAL_WITH_ZERO, stage=Stage.POST_DEPLOY, ignore="copy-then-drop")
    books.add(REMOVE_PAGES)

    roll_out()

    assert column("total") == [0]


def test_override_accepts_the_fill(books: Books, settings: Any) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="early", pages=1)
    books.add(ADD_NULLABLE_TOTAL)
    books.add(FILL_TOTAL_WITH_ZERO, name="fill")
    books.add(REMOVE_PAGES)
    settings.MIGRATION_STAGES_OVERRIDE = {"shop.0003_fill": Stage.POST_DEPLOY}

    roll_out()

    assert column("total") == [0]


def test_update_of_an_old_field_before_a_drop_is_accepted(books: Books) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.insert(title="", pages=1)
    books.add(
        migrations.RunSQL("UPDATE shop_book SET title = 'None' WHERE title = ''", ""),
        stage=Stage.POST_DEPLOY,
    )
    books.add(REMOVE_PAGES)

    roll_out()

    assert column("title") == ["None"]
