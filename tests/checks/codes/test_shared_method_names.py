"""A model's method isn't read just because other code happens to use its name."""

import re

import pytest
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.sources import write
from tests.support.sql import column

SHELVES = """
from django.db import models

class Rows(models.Manager):
    def get_for_model(self, model):
        self.first().save()

class Volume(models.Model):
    title = models.TextField()
    pages = models.IntegerField()
    objects = Rows()

    class Meta:
        app_label, db_table, managed = "press", "shop_book", False

    def set(self, pages):
        self.pages = pages
        self.save()

    # sqlparse's consume() calls itertools.islice().
    islice = set
"""
CODE = """
import shelves
from django.apps import apps as registry
from django.contrib.contenttypes.models import ContentType
from sqlparse.utils import consume

def code(apps, editor):
    rows = registry.get_model("press", "Volume").objects.all()
    for row in rows:
        rows.filter(pk=row.pk).update(pages=2)
        {statement}
"""


@pytest.mark.parametrize(
    ("statement", "errors", "pages"),
    [
        ("row.set(3)", ["stale-save"], 1),
        ("set(row.title)", [], 2),
        ("consume(iter([]), 1)", [], 2),
        ("ContentType.objects.get_for_model(row)", [], 2),
    ],
    ids=["method", "built-in", "library", "content-type"],
)
def test_only_a_call_of_the_method_is_refused(
    books: Books, statement: str, errors: list[str], pages: int
) -> None:
    books.deploy("'Emma', 1", pages=IntegerField(null=True))
    (books.project.folder / "shelves.py").write_text(SHELVES)
    code = CODE.format(statement=statement)
    write(books, 2, "migrations.RunPython(code)", "stage = Stage.POST_DEPLOY", code)

    done = books.project.run("migrate", "--pre-deploy")
    if not done.returncode:
        books.project.run("migrate")

    assert re.findall(r"error\[(.+?)\]", done.stderr) == errors
    assert column("pages") == [pages]
