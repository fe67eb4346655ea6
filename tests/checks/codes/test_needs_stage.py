"""``undeclared-stage`` tells the code that needs a stage from the code that doesn't."""

from textwrap import indent

import pytest
from django.db import migrations, models
from pytest_django.fixtures import Settings

from tests.support.books import Books
from tests.support.commands import migrate, run
from tests.support.diagnostics import find_codes, find_diagnostics
from tests.support.sources import write
from tests.support.sql import column, execute

CREATE_SHELF = """migrations.CreateModel(
    "Shelf", [("id", models.AutoField(primary_key=True)), ("name", models.TextField())]
)"""
RUN_PYTHON_CODE = "migrations.RunPython(code, migrations.RunPython.noop)"
ADD_UNIQUE_TITLE = """migrations.AddConstraint(
    "book", models.UniqueConstraint(fields=["title"], name="one_title")
)"""
SOURCE = """
import json
import logging
from pathlib import Path

from django.conf import settings
from django.db.models import F

logger = logging.getLogger()
PAGES = {{"Emma": 474}}

def load(model):
    return model.objects.all()

def code(apps, editor):
    Book = apps.get_model("shop", "Book")
{body}
"""


def write_code(books: Books, body: str, operations: str = RUN_PYTHON_CODE) -> None:
    """Deploy ``Book``, and write a new ``Shelf`` and a function without a stage.

    The function's ``body`` can use both models, and the names in ``SOURCE``.
    """
    books.deploy(pages=models.IntegerField(null=True))
    write(books, 2, CREATE_SHELF)
    if "Shelf" in body:
        body = f'Shelf = apps.get_model("shop.Shelf")\n{body}'
    write(books, 3, operations, head=SOURCE.format(body=indent(body, "    ")))


@pytest.mark.parametrize(
    "body",
    [
        # Changing existing rows.
        "Book.objects.update(pages=1)",
        "Book.objects.filter(pages=None).delete()",
        "Book.objects.first().delete()",
        "rows = Book.objects.all()\nrows = rows.filter(pages=1)\nrows.update(pages=2)",
        "load(model=Book).update(pages=1)",
        "name = 'Book'\napps.get_model('shop', name).objects.update(pages=1)",
        "row, _ = Book.objects.get_or_create(id=1)\nrow.pages += 1\nrow.save()",
        # Copying them.
        "Shelf.objects.create(name=Book.objects.first().title)",
        "book = Book.objects.get(pk=1)\nShelf.objects.create(name=book.title)",
        "Shelf.objects.create(name=Book.objects.all()[0].title)",
        "Shelf.objects.create(name=str(Book.objects.last()))",
        "Shelf.objects.create(name=getattr(Book.objects.last(), 'title'))",
        "Shelf.objects.create(name=Book.objects.count())",
        "for book in Book.objects.all()[:5]: Shelf.objects.create(id=book.pk)",
        "for book in load(Book): Shelf(id=book.pk).save()",
        "for (t,) in Book.objects.values_list('title'): Shelf.objects.create(name=t)",
        "Shelf.objects.bulk_create([Shelf(id=b.pk) for b in list(Book.objects.all())])",
        # Running SQL.
        "editor.execute('UPDATE shop_book SET pages = 1')",
        "editor.execute(f'UPDATE {Book._meta.db_table} SET pages = 1')",
        "editor.execute('UPDATE ' + Book._meta.db_table + ' SET pages = 1')",
        "sql = 'DELETE FROM shop_book'\nsql += ' WHERE id = 1'\neditor.execute(sql)",
        "editor.execute('SELECT id, fill(id) FROM shop_book')",
        "editor.execute(Path('fill.sql').read_text())",
        "editor.execute(open('fill.sql').read())",
    ],
)
def test_python_that_changes_or_copies_rows_needs_a_stage(
    books: Books, body: str
) -> None:
    write_code(books, body)

    assert "undeclared-stage" in find_codes(run("check_migrations", status=1), "error")


@pytest.mark.parametrize(
    "body",
    [
        # Seeds.
        "Book.objects.create(title='Emma')",
        "Book(title='Emma').save()",
        "Book.objects.bulk_create([Book(title=title) for title in ['Emma']])",
        "if not Book.objects.count(): Book.objects.create(title='Emma')",
        "if not Book.objects.filter(title='Emma'): Book.objects.create(title='Emma')",
        "row, _ = Book.objects.get_or_create(title='Emma')\nrow.pages = 1\nrow.save()",
        "Shelf.objects.create(name='a', id=Book.objects.create(title='Emma').pk)",
        "row = {'title': 'Emma'}\nrow.update(pages=1)\nBook.objects.create(**row)",
        "row = dict(title='Emma')\nrow.update({'pages': 1})\nBook(**row).save()",
        "row = {'title': editor}.copy()\nrow.update(pages=1)\nBook(**row).save()",
        "row = {k: 1 for k in ['pages']}\nrow.update(id=1)\nBook(**row).save()",
        "row = {'title': editor}\nBook.objects.create(title=row.get('title'))",
        "for pages in PAGES.values(): Book.objects.create(pages=pages)",
        "for row in json.loads('[]'): Book.objects.create(title=row.get('title'))",
        "for code, name in settings.LANGUAGES: Book.objects.create(title=name)",
        "Book.objects.create(title='Emma')\nlogger.info('%s', Book.objects.count())",
        "editor.execute(\"INSERT INTO shop_book (title) VALUES ('Emma')\")",
        # Only reading.
        "pass",
        "print(Book.objects.count())",
        "for book in Book.objects.all(): assert book.title",
        "editor.execute('SELECT count(*), max(pages) FROM shop_book')",
        # Only changing a new table.
        "Shelf.objects.update(name='a')\nBook.objects.create(title='Emma')",
        "for shelf in Shelf.objects.all(): Book.objects.create(title=shelf.name)",
    ],
)
def test_python_that_leaves_existing_rows_alone_needs_no_stage(
    books: Books, body: str
) -> None:
    write_code(books, body)

    assert not find_diagnostics(run("check_migrations"))


def test_seed_of_permissions_needs_no_stage(books: Books, settings: Settings) -> None:
    settings.INSTALLED_APPS += ["django.contrib.contenttypes", "django.contrib.auth"]
    books.deploy()
    head = """
def code(apps, editor):
    group, _ = apps.get_model("auth", "Group").objects.get_or_create(name="Editors")
    Permission = apps.get_model("auth", "Permission")
    for permission in Permission.objects.filter(codename="add_book"):
        group.permissions.add(permission)
"""
    write(books, 2, RUN_PYTHON_CODE, head=head)

    assert not find_diagnostics(run("check_migrations"))


@pytest.mark.parametrize(
    "sql",
    [
        "UPDATE shop_book SET pages = 1",
        "DELETE FROM shop_book WHERE pages IS NULL",
        "CALL fill()",
        "SELECT id, fill(id) FROM shop_book",
        "WITH gone AS (DELETE FROM shop_book RETURNING id) SELECT 1",
        "INSERT INTO shop_book (title) SELECT title FROM shop_book",
        "CREATE TABLE archive AS SELECT title FROM shop_book",
        "ALTER TABLE shop_book ALTER pages TYPE bigint USING pages * 2",
        "INSERT INTO shop_book (title) VALUES ('a'); UPDATE shop_book SET pages = 1",
    ],
)
def test_sql_that_changes_or_copies_rows_needs_a_stage(books: Books, sql: str) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.add(migrations.RunSQL(sql, ""))

    assert "undeclared-stage" in find_codes(run("check_migrations", status=1), "error")


@pytest.mark.parametrize(
    "sql",
    [
        "",
        "INSERT INTO shop_book (title) VALUES ('UPDATE me')",
        "INSERT INTO shop_book (title) SELECT 'a' "
        "WHERE NOT EXISTS (SELECT 1 FROM shop_book)",
        "SELECT count(*) FROM shop_book WHERE id IN (1, 2)",
        "SELECT setval('shop_book_id_seq', 100)",
        "CREATE VIEW titles AS SELECT title FROM shop_book",
    ],
)
def test_sql_that_leaves_existing_rows_alone_is_accepted(
    books: Books, sql: str
) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.add(migrations.RunSQL(sql, ""))

    assert "no errors" in run("check_migrations")


@pytest.mark.parametrize(
    "body",
    [
        "Book.objects.filter(title='').delete()",
        "Book.objects.filter(title='').update(title=F('id'))",
        # On MySQL, Django doesn't allow editor.execute() in an atomic RunPython.
        "editor.connection.cursor().execute("
        "\"UPDATE shop_book SET title = id WHERE title = ''\")",
    ],
)
def test_clean_up_in_the_file_of_its_constraint_needs_no_stage(
    books: Books, body: str
) -> None:
    write_code(books, body, f"{RUN_PYTHON_CODE}, {ADD_UNIQUE_TITLE}")

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES (''), (''), ('Emma')")
    migrate()

    assert "" not in column("title")
    assert "Emma" in column("title")


@pytest.mark.parametrize(
    "body",
    [
        "Book.objects.update(title=F('id'))",
        "Book.objects.filter(pages__gt=0).update(pages=F('pages') * 100)",
        "editor.execute('UPDATE shop_book SET pages = pages * 100 WHERE pages > 0')",
        "editor.execute(Path('clean.sql').read_text())",
        "Shelf.objects.create(name=Book.objects.filter(pages=1).first().title)",
    ],
)
def test_code_beside_a_constraint_needs_a_stage_if_it_is_not_a_clean_up(
    books: Books, body: str
) -> None:
    write_code(books, body, f"{RUN_PYTHON_CODE}, {ADD_UNIQUE_TITLE}")

    assert "undeclared-stage" in find_codes(run("check_migrations", status=1), "error")
