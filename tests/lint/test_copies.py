"""A copy before the rollout, and a drop after it."""

from __future__ import annotations

from typing import Any

import pytest
from django.db.models import IntegerField

from tests.support.books import Books, column, execute, migrate, query
from tests.support.sources import check_migrations, refusal, write

PRE = "stage = Stage.PRE_DEPLOY"
POST = "stage = Stage.POST_DEPLOY"
ADD = 'm.AddField("book", "total", models.IntegerField(null=True))'
DROP = 'm.RemoveField("book", "pages")'
COPY = 'm.RunSQL("UPDATE shop_book SET total = pages", "")'
CREATE_NOTE = """m.CreateModel("Note", [
    ("id", models.BigAutoField(primary_key=True)),
    ("item", models.ForeignKey("shop.book", models.CASCADE, related_name="notes")),
    ("size", models.IntegerField(null=True)),
])"""
FUNCTIONS = '''
from functools import partial
from django.db import transaction

FIELD = "pages"

def books(apps):
    return apps.get_model("shop", "Book").objects.all()

def copy(apps, editor):
    for book in books(apps).filter(notes=None):
        book.notes.create(size=book.pages)

@transaction.atomic
def by_constant(apps, editor):
    books(apps).values(FIELD)

def by_relation(apps, editor):
    apps.get_model("shop.Note").objects.values("item__pages")

def by_arguments(model, name, apps, editor):
    apps.get_model("shop", model).objects.values(name)

def other_field(apps, editor):
    """It leaves the pages alone."""
    pages = books(apps)  # Not the pages.
    pages.update(title="")

def other_model(apps, editor):
    apps.get_model("shop", "Note").objects.annotate(pages=models.F("size"))
'''


@pytest.fixture
def shop(books: Books) -> Books:
    books.deploy("'a', 1", pages=IntegerField(null=True))
    return books


@pytest.mark.parametrize(
    ("copy", "drop"),
    [
        ("m.RunPython(copy)", DROP),
        ("m.RunPython(by_constant)", DROP),
        ("m.RunPython(by_relation)", DROP),
        ("m.RunPython(partial(by_arguments, 'book', 'pages'))", DROP),
        ("m.RunPython(lambda *args: copy(*args))", DROP),
        ("m.RunPython(other_field)", "m.DeleteModel('Note'), m.DeleteModel('Book')"),
        ("Backfill('book', 'title', models.F('pages'), stage='pre_deploy')", DROP),
        (f"m.SeparateDatabaseAndState([{COPY}])", DROP),
        (COPY, "m.RunSQL('ALTER TABLE shop_book DROP COLUMN pages')"),
        (COPY, f"m.SeparateDatabaseAndState(state_operations=[{DROP}])"),
    ],
)
def test_drop_after_a_copy_is_refused(shop: Books, copy: str, drop: str) -> None:
    write(shop, 2, f"{CREATE_NOTE}, {copy}", PRE, FUNCTIONS)
    write(shop, 3, drop)
    for message in (check_migrations(), refusal()):
        assert "error[copy-then-drop]" in message
        assert "misses the old release's updates" in message
        assert "Don't run the first copy again" in message


@pytest.mark.parametrize(
    "operation",
    [
        "m.RunPython(other_field, copy)",
        "m.RunPython(other_model)",
        "m.RunSQL('UPDATE shop_book SET title = title -- pages', 'SELECT pages')",
    ],
)
@pytest.mark.parametrize("stage", ["", PRE])
def test_unrelated_data_migration_is_not_refused(
    shop: Books, operation: str, stage: str
) -> None:
    write(shop, 2, f"{CREATE_NOTE}, {operation}", stage, FUNCTIONS)
    write(shop, 3, DROP)
    assert "0 errors" in check_migrations()
    assert "WARNING" not in migrate("--pre-deploy")


@pytest.mark.parametrize("stage", ["", PRE])
def test_second_copy_saves_the_rows_of_the_old_release(shop: Books, stage: str) -> None:
    write(shop, 2, f"{CREATE_NOTE}, m.RunPython(copy)", stage, FUNCTIONS)
    write(shop, 3, "m.RunPython(other_model)", stage, FUNCTIONS)
    write(shop, 4, DROP)
    message = refusal()
    assert "Add a migration with stage = Stage.POST_DEPLOY before the drop" in message
    assert "ConvertFields" not in message
    write(shop, 3, "m.RunPython(other_model)", POST, FUNCTIONS)
    assert "copy-then-drop" in refusal()

    write(shop, 3, "m.RunPython(copy)", POST, FUNCTIONS)
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('b', 2)")
    execute("UPDATE shop_note SET size = 10")
    migrate()
    assert query("SELECT size FROM shop_note ORDER BY item_id") == [(10,), (2,)]


def test_undeclared_copy_leads_to_a_conversion(shop: Books) -> None:
    write(shop, 2, f"{ADD}, {COPY}")
    write(shop, 3, DROP)
    message = refusal()
    advice = 'ConvertFields("book", forwards={"total": ...}, backwards={"pages": ...})'
    assert "error[undeclared-stage]" in message
    assert message.count(advice) == 2
    assert "set Stage.POST_DEPLOY" not in message

    conversion = advice.replace("...", "models.F('pages')", 1)
    conversion = conversion.replace("...", "models.F('total')")
    write(shop, 2, ADD)
    write(shop, 3, f"{conversion}, {DROP}")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('b', 2)")
    migrate()
    assert column("total") == [1, 2]


@pytest.mark.parametrize("place", [2, 3])
def test_only_a_comment_accepts_the_loss(
    shop: Books, settings: Any, place: int
) -> None:
    settings.MIGRATION_STAGES_OVERRIDE = {
        "shop.0002_step": "pre_deploy",
        "shop.0003_step": "post_deploy",
    }
    operations = {2: f"{ADD}, {COPY}", 3: DROP}
    for number, text in operations.items():
        write(shop, number, text)
    assert "error[copy-then-drop]" in refusal()
    write(shop, place, operations[place], "# syzygy: ignore[copy-then-drop]")
    assert "WARNING" not in migrate("--pre-deploy")


def test_third_party_app_gets_a_warning_of_the_drop(
    shop: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syzygy.conf.is_third_party", lambda app_label: True)
    write(shop, 2, f"{ADD}, {COPY}, {DROP}")
    for option in ("--plan", "--verbosity=0"):
        output = migrate("--pre-deploy", option)
        assert "shop.0002_step uses shop.book.pages before the rollout" in output
        assert 'Before you run "migrate", copy only the rows that have no' in output


def test_third_party_app_gets_a_warning_of_the_required_field(
    shop: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syzygy.conf.is_third_party", lambda app_label: True)
    require = 'm.AlterField("book", "total", models.IntegerField())'
    write(shop, 2, f"{ADD}, {COPY}, {require}")
    output = migrate("--pre-deploy")
    assert "backfill only the rows in which the column is NULL" in output
    execute("INSERT INTO shop_book (title, pages) VALUES ('b', 2)")
    execute("UPDATE shop_book SET total = pages WHERE total IS NULL")
    migrate()
    assert column("total") == [1, 2]
