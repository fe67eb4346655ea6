"""``emptied-table`` refuses post-deploy code that deletes all of a table's rows."""

from textwrap import indent

import pytest
from django.db import migrations, models

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import find_codes, find_diagnostics
from tests.support.sources import write
from tests.support.sql import column, execute


def write_post_deploy_code(books: Books, body: str) -> None:
    """Write a function whose ``body`` can use ``Book`` and the schema ``editor``."""
    start = "def code(apps, editor):\n    Book = apps.get_model('shop', 'Book')\n"
    operation = "migrations.RunPython(code, migrations.RunPython.noop)"
    head = start + indent(body, "    ")
    write(books, 2, operation, "stage = Stage.POST_DEPLOY; atomic = False", head)


@pytest.mark.parametrize(
    "sql",
    [
        "DELETE FROM shop_book",
        'delete from "shop_book" where 1=1;',
        "TRUNCATE TABLE shop_book",
        "SELECT 1; DELETE FROM shop_book",
    ],
)
def test_sql_that_deletes_every_row_is_refused(books: Books, sql: str) -> None:
    books.deploy()
    books.add(migrations.RunSQL(sql, ""), stage=Stage.POST_DEPLOY)

    [error] = find_diagnostics(refusal(), "error", "emptied-table")

    assert "It deletes every row of shop_book after the rollout." in error


@pytest.mark.parametrize(
    "body",
    [
        "Book.objects.all().delete()",
        "Book.objects.using(editor.connection.alias).filter().delete()",
        "rows = Book._base_manager.order_by('id')\nrows.delete()",
        "for book in Book.objects.iterator(): book.delete()",
        "for name in ['Book']: apps.get_model('shop', name).objects.all().delete()",
        "editor.execute('DELETE FROM shop_book')",
        "editor.execute(f'DELETE FROM {Book._meta.db_table}')",
        "editor.execute('DELETE FROM %s' % Book._meta.db_table)",
    ],
)
def test_python_that_deletes_every_row_is_refused(books: Books, body: str) -> None:
    books.deploy()
    write_post_deploy_code(books, body)

    assert find_codes(refusal(), "error") == ["emptied-table"]


@pytest.mark.parametrize(
    "body",
    [
        "Book.objects.filter(title='').delete()",
        "rows = Book.objects.all()\nrows = rows.filter(title='')\nrows.delete()",
        "for book in Book.objects.all():\n    if not book.title: book.delete()",
        "for book in Book.objects.all():\n"
        "    if book.title: continue\n"
        "    book.delete()",
        "where = ' WHERE id = 1'\neditor.execute('DELETE FROM shop_book' + where)",
        "sql = 'DELETE FROM shop_book'\nsql += ' WHERE id = 1'\neditor.execute(sql)",
        "editor.execute(f'DELETE FROM {Book._meta.db_table} WHERE id = 1')",
    ],
)
def test_python_that_selects_rows_only_deletes_those(books: Books, body: str) -> None:
    books.deploy()
    books.insert(title="")
    write_post_deploy_code(books, body)

    migrate("--pre-deploy")
    books.insert(title="Emma")
    migrate()

    assert column("title") == ["Emma"]


def test_table_can_be_emptied_before_the_rollout(books: Books) -> None:
    books.deploy()
    books.insert(title="old")
    books.add(migrations.RunSQL("DELETE FROM shop_book", ""), stage=Stage.PRE_DEPLOY)

    migrate("--pre-deploy")
    books.insert(title="new")
    migrate()

    assert column("title") == ["new"]


def test_table_of_a_deleted_model_can_be_emptied(books: Books) -> None:
    books.deploy()
    books.add(migrations.RunSQL("DELETE FROM shop_book", ""), stage=Stage.POST_DEPLOY)
    books.add(migrations.DeleteModel("Book"))

    roll_out()


def test_advised_marker_keeps_the_new_releases_rows(books: Books) -> None:
    books.deploy()
    books.insert(title="early")
    books.add(migrations.RunSQL("DELETE FROM shop_book", ""), stage=Stage.POST_DEPLOY)
    assert "first add a nullable field without a default" in refusal()

    books.correct(
        migrations.AddField("Book", "version", models.IntegerField(null=True))
    )
    books.add(
        migrations.RunSQL("DELETE FROM shop_book WHERE version IS NULL", ""),
        stage=Stage.POST_DEPLOY,
    )
    assert "no errors or warnings" in run("check_migrations")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old')")
    execute("INSERT INTO shop_book (title, version) VALUES ('new', 2)")
    migrate()

    assert column("title") == ["new"]


def test_reverse_lambda_on_the_same_line_may_empty_the_table(books: Books) -> None:
    books.deploy()
    rows = "lambda apps, editor: apps.get_model('shop', 'Book').objects"
    seed = f"migrations.RunPython({rows}.create(title='a'), {rows}.all().delete())"
    write(books, 2, seed, "stage = Stage.POST_DEPLOY")

    roll_out()

    assert column("title") == ["a"]
