"""What ``migrate --pre-deploy`` warns of before its first step, and doesn't refuse."""

from __future__ import annotations

from io import StringIO

import pytest
from django.core.management import call_command
from django.db.models import IntegerField

from tests.support.books import Books, applied, column, execute, migrate, query
from tests.support.sources import check_migrations, refusal, write

ADD = 'm.AddField("book", "total", models.IntegerField(null=True))'
DROP = 'm.RemoveField("book", "pages")'
RETYPE = 'm.AlterField("book", "pages", models.CharField(max_length=20, null=True))'
CREATE = 'm.CreateModel("Shelf", [("id", models.BigAutoField(primary_key=True))])'
ACCEPTED = "# syzygy: ignore[copy-then-drop, undeclared-stage]"
FUNCTIONS = """
def seed(apps, editor):
    apps.get_model("shop", "Shelf").objects.create(id=1)

def empty(apps, editor):
    apps.get_model("shop", "Shelf").objects.all().delete()

def empty_by_pages(apps, editor):
    if apps.get_model("shop", "Book").objects.filter(pages=None):
        empty(apps, editor)

def unreadable(apps, editor):
    from tests.support import fields
    empty(apps, editor)

def copy(apps, editor):
    apps.get_model("shop", "Book").objects.update(total=models.F("pages"))

def refill(apps, editor):
    apps.get_model("shop", "Book").objects.update(pages=models.F("total"))
"""
COPY_BY_SQL = (
    'm.RunSQL("UPDATE shop_book SET total = pages", '
    '"UPDATE shop_book SET pages = total")'
)


@pytest.fixture
def shop(books: Books) -> Books:
    books.deploy("'a', 7", pages=IntegerField(null=True))
    return books


def check() -> str:
    output = StringIO()
    call_command("check", tags=["syzygy"], stdout=output, stderr=output)
    return output.getvalue()


@pytest.mark.parametrize(
    ("operations", "code"), [(f"{ADD}, {DROP}", "wrong-stage"), (RETYPE, "alter-type")]
)
def test_declared_stage_decides(shop: Books, operations: str, code: str) -> None:
    comment = f"# syzygy: ignore[{code}]"
    write(shop, 2, operations, f"stage = Stage.PRE_DEPLOY  {comment}")
    assert "no issues" in check()
    assert "0 errors" in check_migrations()
    assert code not in migrate("--pre-deploy", "--plan")

    write(shop, 2, operations, "stage = Stage.PRE_DEPLOY")
    assert "syzygy.W014" in check()
    assert comment in check()
    assert f"error[{code}]" in check_migrations()
    output = migrate("--pre-deploy")
    assert output.index("The old release may fail") < output.index("Applying")
    assert applied() == ["0001", "0002"]


@pytest.mark.parametrize("operation", [RETYPE, 'm.RenameField("book", "pages", "n")'])
def test_unsafe_migration_of_a_dependency_is_announced(
    shop: Books, monkeypatch: pytest.MonkeyPatch, operation: str
) -> None:
    monkeypatch.setattr("syzygy.conf.is_third_party", lambda app_label: True)
    write(shop, 2, ADD)
    write(shop, 3, operation)
    report = check_migrations()
    assert "warning[third-party] Migration shop.0003_step" in report
    assert "0 errors, 1 warning." in report
    output = migrate("--pre-deploy")
    assert output.index("WARNING: shop.0003_step") < output.index("Applying")


@pytest.mark.parametrize(
    ("reverse", "is_doubtful"),
    [("empty", False), ("empty_by_pages", True), ("unreadable", True)],
)
def test_new_release_keeps_its_rows_until_the_rollback_is_over(
    shop: Books, reverse: str, is_doubtful: bool
) -> None:
    write(shop, 2, CREATE)
    write(shop, 3, f"m.RunPython(seed, {reverse})", head=FUNCTIONS)
    write(shop, 4, DROP)
    migrate("--pre-deploy")
    migrate()
    output = migrate("--pre-deploy", "--undo")
    assert ("WARNING: shop.0003_step" in output) == is_doubtful
    assert query("SELECT id FROM shop_shelf") == [(1,)]
    assert applied() == ["0001", "0002", "0003"]
    migrate("--undo")
    assert applied() == ["0001"]


@pytest.mark.parametrize("copy", ["m.RunPython(copy, refill)", COPY_BY_SQL])
def test_restored_column_is_refilled_before_the_old_release_starts(
    shop: Books, copy: str
) -> None:
    write(shop, 2, ADD)
    write(shop, 3, copy, head=FUNCTIONS)
    write(shop, 4, DROP, ACCEPTED)
    migrate("--pre-deploy")
    migrate()
    assert "It refills shop.book.pages" in migrate("--pre-deploy", "--undo")
    assert column("pages") == [7]


def test_declared_refill_does_not_overwrite_the_old_release(shop: Books) -> None:
    write(shop, 2, ADD)
    write(shop, 3, COPY_BY_SQL, "stage = Stage.PRE_DEPLOY")
    write(shop, 4, DROP, ACCEPTED)
    migrate()
    migrate("--pre-deploy", "--undo")
    execute("UPDATE shop_book SET pages = pages + 1")
    migrate("--undo")
    assert column("pages") == [8]


def test_data_migration_is_no_reason_to_refuse_a_rollback(shop: Books) -> None:
    write(shop, 2, CREATE)
    write(shop, 3, 'm.AlterField("book", "pages", models.IntegerField(default=0))')
    write(shop, 4, "m.RunPython(seed, empty)", head=FUNCTIONS)
    migrate()
    assert "WARNING: shop.0004_step" in migrate("--pre-deploy", "--undo")
    assert applied() == ["0001", "0002"]


@pytest.mark.parametrize("comment", ["", "# syzygy: ignore[wrong-stage]"])
def test_declared_stage_does_not_end_a_conversion_early(
    shop: Books, comment: str
) -> None:
    sides = '{"total": models.F("pages")}, {"pages": models.F("total")}'
    stage = f"stage = Stage.PRE_DEPLOY  {comment}"
    write(shop, 2, f'{ADD}, ConvertFields("book", {sides})', stage)
    write(shop, 3, DROP)
    assert "error[copy-then-drop]" in refusal()
