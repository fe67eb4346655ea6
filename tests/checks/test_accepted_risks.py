"""What ``migrate --pre-deploy`` warns of before its first step, and doesn't refuse."""

from __future__ import annotations

import re
from typing import Any

import pytest
from django.db.models import DateField, Field, IntegerField

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import check, check_migrations, migrate, refusal
from tests.support.diagnostics import find_diagnostics, find_warnings, read_warnings
from tests.support.fields import money
from tests.support.rollbacks import old_release
from tests.support.sources import write
from tests.support.sql import applied, column, execute, query

ADD = 'm.AddField("book", "total", models.IntegerField(null=True))'
DROP = 'm.RemoveField("book", "pages")'
RETYPE = 'm.AlterField("book", "pages", models.CharField(max_length=20, null=True))'
CENTS = "models.DecimalField(max_digits=8, decimal_places=2)"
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

def refill_in_loop(apps, editor):
    for book in apps.get_model("shop", "Book").objects.all():
        book.pages = book.total
        book.save()

def refill_from_shelf(apps, editor):
    for shelf in apps.get_model("shop", "Shelf").objects.all():
        apps.get_model("shop", "Book").objects.update(pages=shelf.id)

def reset(apps, editor):
    apps.get_model("shop", "Book").objects.filter(total=5).update(pages=0)

def unseed(apps, editor):
    books = apps.get_model("shop", "Book").objects
    for seed in books.filter(total=5):
        books.filter(pages=seed.pk).update(pages=seed.pages)
        seed.delete()

def clear(apps, editor):
    apps.get_model("shop", "Book").objects.filter(pages=7).update(total=None)
"""
COPY_BY_SQL = (
    'm.RunSQL("UPDATE shop_book SET total = pages", '
    '"UPDATE shop_book SET pages = total")'
)


@pytest.mark.parametrize(
    ("operations", "code"), [(f"{ADD}, {DROP}", "wrong-stage"), (RETYPE, "alter-type")]
)
def test_declared_stage_decides(books: Books, operations: str, code: str) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=7)

    comment = f"# syzygy: ignore[{code}]"
    write(books, 2, operations, f"stage = Stage.PRE_DEPLOY  {comment}")
    assert "no issues" in check()
    assert "no errors" in check_migrations()
    assert code not in migrate("--pre-deploy", "--plan")

    write(books, 2, operations, "stage = Stage.PRE_DEPLOY")
    assert "syzygy.W014" in check()
    assert comment in check()
    assert find_diagnostics(check_migrations(), "error", code)
    output = migrate("--pre-deploy")
    assert output.index("The old release may fail") < output.index("Applying")
    assert applied() == ["0001", "0002"]


@pytest.mark.parametrize("operation", [RETYPE, 'm.RenameField("book", "pages", "n")'])
def test_unsafe_migration_of_a_dependency_is_announced(
    books: Books, monkeypatch: pytest.MonkeyPatch, operation: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=7)

    monkeypatch.setattr("syzygy.conf.is_third_party", lambda app_label: True)
    write(books, 2, ADD)
    write(books, 3, operation)
    report = check_migrations()
    assert "0003_step" in read_warnings(report, "third-party")
    assert "no errors, 1 warning." in report
    output = migrate("--pre-deploy")
    assert "shop.0003_step" in read_warnings(output[: output.index("Applying")])


@pytest.mark.parametrize(
    ("reverse", "is_doubtful"),
    [("empty", False), ("empty_by_pages", True), ("unreadable", True)],
)
def test_new_release_keeps_its_rows_until_the_rollback_is_over(
    books: Books, reverse: str, is_doubtful: bool
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=7)

    write(books, 2, CREATE)
    write(books, 3, f"m.RunPython(seed, {reverse})", head=FUNCTIONS)
    write(books, 4, DROP)
    migrate("--pre-deploy")
    migrate()
    output = migrate("--pre-deploy", "--rollback-to", old_release())
    assert ("shop.0003_step" in read_warnings(output)) == is_doubtful
    assert query("SELECT id FROM shop_shelf") == [(1,)]
    assert applied() == ["0001", "0002", "0003"]
    migrate("--rollback-to", old_release())
    assert applied() == ["0001"]


@pytest.mark.parametrize("copy", ["m.RunPython(copy, refill)", COPY_BY_SQL])
def test_restored_column_is_refilled_before_the_old_release_starts(
    books: Books, copy: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=7)

    write(books, 2, ADD)
    write(books, 3, copy, head=FUNCTIONS)
    write(books, 4, DROP, ACCEPTED)
    migrate("--pre-deploy")
    migrate()
    assert "It refills shop.book.pages" in migrate(
        "--pre-deploy", "--rollback-to", old_release()
    )
    assert column("pages") == [7]


def test_restored_model_is_refilled_although_its_relation_was_removed_first(
    books: Books,
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=7)

    key = "models.ForeignKey('shop.book', models.CASCADE, related_name='places')"
    write(books, 2, f"{CREATE}, m.AddField('shelf', 'book', {key})")
    migrate()
    places = "apps.get_model('shop.Book').objects.get().places"
    refill = f"m.RunPython(m.RunPython.noop, lambda apps, _: {places}.create())"
    write(books, 3, refill, "stage = Stage.PRE_DEPLOY")
    write(books, 4, "m.RemoveField('shelf', 'book'), m.DeleteModel('Shelf')")
    migrate("--pre-deploy")
    migrate()
    migrate("--pre-deploy", "--rollback-to", old_release())
    assert query("SELECT book_id FROM shop_shelf") == [(1,)]


def test_declared_refill_does_not_overwrite_the_old_release(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=7)

    write(books, 2, ADD)
    write(books, 3, COPY_BY_SQL, "stage = Stage.PRE_DEPLOY")
    write(books, 4, DROP, ACCEPTED)
    migrate()
    migrate("--pre-deploy", "--rollback-to", old_release())
    execute("UPDATE shop_book SET pages = pages + 1")
    migrate("--rollback-to", old_release())
    assert column("pages") == [8]


@pytest.mark.parametrize(
    ("operation", "is_copy"),
    [
        (COPY_BY_SQL, True),
        ("m.RunPython(copy, refill)", True),
        ("m.RunPython(m.RunPython.noop, refill_in_loop)", True),
        ("m.RunPython(seed, refill_from_shelf)", True),
        ("m.RunPython(copy, clear)", False),
        ("m.RunPython(copy, reset)", False),
        ("m.RunPython(copy, unseed)", False),
        ('m.RunSQL("", "UPDATE shop_book SET total = NULL WHERE pages = 7")', False),
    ],
)
def test_only_a_copy_into_a_kept_column_is_reverted_first(
    books: Books, operation: str, is_copy: bool
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=7)

    write(books, 2, f"{ADD}, {CREATE}")
    write(books, 3, operation, head=FUNCTIONS)
    migrate("--pre-deploy")
    execute("UPDATE shop_book SET total = 1")
    when = "in this command" if is_copy else "after the rollback"
    assert f"runs {when} and may overwrite" in migrate(
        "--pre-deploy", "--rollback-to", old_release()
    )
    assert query("SELECT pages, total FROM shop_book") == [(1 if is_copy else 7, 1)]
    execute("UPDATE shop_book SET pages = 9")
    output = migrate("--rollback-to", old_release())
    assert ("may overwrite" in output.partition("Unapplying shop")[0]) != is_copy
    assert column("pages") == [9]


@pytest.mark.parametrize("by_release", [True, False])
@pytest.mark.parametrize("has_stages", [False, True])
@pytest.mark.parametrize(
    ("forwards", "reverse"),
    [
        ("m.RunPython(copy", "reverse_code=refill"),
        (
            'm.RunSQL("UPDATE shop_book SET total = pages"',
            'reverse_sql="UPDATE shop_book SET pages = total"',
        ),
    ],
)
def test_reverse_is_skipped_as_advised(
    books: Books, by_release: bool, has_stages: bool, forwards: str, reverse: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=7)

    head = f"from django.db import migrations\n{FUNCTIONS}"
    write(books, 2, f"{ADD}, {forwards}, {reverse})", head=head)
    write(books, 3, DROP, ACCEPTED)
    migrate("--pre-deploy")
    assert "may overwrite" not in migrate("shop", "0001", "--fake", "--plan")
    target = ["--rollback-to", old_release()] if by_release else ["shop", "0001"]
    output = migrate(*target, "--pre-deploy" if has_stages else "--plan")
    execute("UPDATE shop_book SET pages = 9")
    keyword, _, _ = reverse.partition("=")
    [advised] = re.findall(rf"{keyword}=\S+", output)
    write(books, 2, f"{ADD}, {forwards}, {advised})", head=head)
    assert not find_warnings(migrate(*target))
    assert (applied(), column("pages")) == (["0001"], [9])


@pytest.mark.parametrize(
    ("operation", "offers_skipping"),
    [
        (COPY_BY_SQL, True),
        ("m.RunPython(m.RunPython.noop, refill)", False),
        ('m.RunSQL("", "UPDATE shop_book SET pages = total")', False),
    ],
)
def test_help_keeps_the_values_that_a_reverse_copies_back(
    books: Books, operation: str, offers_skipping: bool
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=7)

    write(books, 2, ADD)
    write(books, 3, operation, "stage = Stage.POST_DEPLOY", head=FUNCTIONS)
    write(books, 4, DROP, ACCEPTED)
    migrate("--pre-deploy")
    execute("UPDATE shop_book SET total = 7")
    migrate()
    warning = read_warnings(
        migrate("--pre-deploy", "--rollback-to", old_release(), "--plan")
    )
    action, _, notes = warning.partition("help:")[2].partition("note:")
    assert "let the reverse run" in action
    assert bool(re.search("will be lost.*noop", notes)) == offers_skipping
    migrate("--pre-deploy", "--rollback-to", old_release())
    migrate("--rollback-to", old_release())
    assert column("pages") == [7]


def test_old_release_gets_a_late_copy_if_the_rollback_is_finished(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=7)

    write(books, 2, f"{ADD}, {COPY_BY_SQL}")
    migrate("--pre-deploy")
    assert "finish the rollback before" in migrate(
        "--pre-deploy", "--rollback-to", old_release()
    )
    execute("UPDATE shop_book SET total = 9")
    migrate("--rollback-to", old_release())
    assert column("pages") == [9]


@pytest.mark.parametrize(
    ("operation", "table"),
    [
        ("m.RunPython(seed, empty)", "shop_book"),
        ('m.RunSQL("", "DELETE FROM without_model")', "any table"),
    ],
)
def test_indirect_writes_of_a_reverse_are_announced(
    books: Books, operation: str, table: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=7)

    key = 'models.ForeignKey("shop.Shelf", models.CASCADE, null=True)'
    write(books, 2, f'{CREATE}, m.AddField("book", "shelf", {key})')
    write(books, 3, operation, head=FUNCTIONS)
    migrate()
    assert f"to {table} by then." in migrate("--rollback-to", old_release(), "--plan")


def test_data_migration_is_no_reason_to_refuse_a_rollback(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=7)

    write(books, 2, CREATE)
    write(books, 3, 'm.AlterField("book", "pages", models.IntegerField(default=0))')
    write(books, 4, "m.RunPython(seed, empty)", head=FUNCTIONS)
    migrate()
    assert "shop.0004_step" in read_warnings(
        migrate("--pre-deploy", "--rollback-to", old_release())
    )
    assert applied() == ["0001", "0002"]


@pytest.mark.parametrize("comment", ["", "# syzygy: ignore[wrong-stage]"])
def test_declared_stage_does_not_end_a_conversion_early(
    books: Books, comment: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=7)

    sides = '{"total": models.F("pages")}, {"pages": models.F("total")}'
    stage = f"stage = Stage.PRE_DEPLOY  {comment}"
    write(books, 2, f'{ADD}, ConvertFields("book", {sides})', stage)
    write(books, 3, DROP)
    assert find_diagnostics(refusal(), "error", "copy-then-drop")


@pytest.mark.parametrize(
    ("operation", "stage", "failure"),
    [
        (DROP, "PRE", "The old release may fail until the rollback finishes."),
        (ADD, "POST", "The new release may fail until it's shut down."),
        (DROP, "POST", ""),
    ],
)
def test_rollback_warns_of_a_wrong_stage(
    books: Books, operation: str, stage: str, failure: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=7)

    write(books, 2, operation, f"stage = Stage.{stage}_DEPLOY")
    migrate()
    output = migrate("--pre-deploy", "--rollback-to", old_release())
    assert failure in output
    assert bool(find_warnings(output)) == bool(failure)


@pytest.mark.parametrize(
    ("old", "new", "stage"),
    [
        (IntegerField(), CENTS, "POST"),
        (money(8, 2), "models.FloatField()", "POST"),
        (DateField(), "models.DateTimeField()", "POST"),
        (money(8, 2), "models.IntegerField()", "PRE"),
        (money(10, 4), CENTS, "PRE"),
    ],
)
def test_declared_stage_does_not_round_values(
    books: Books, old: Field, new: str, stage: str
) -> None:
    books.deploy(n=old)
    declaration = f"stage = Stage.{stage}_DEPLOY"
    head = "from syzygy.operations import AlterField"
    write(books, 2, f'AlterField("book", "n", {new}, {declaration})', head=head)
    assert "shop_book.n may silently round" in refusal()
    operation = f'm.AlterField("book", "n", {new})'
    write(books, 2, operation, declaration)
    message = refusal()
    assert "shop_book.n may silently round" in message
    assert "To accept" not in message
    write(books, 2, operation, f"{declaration}  # syzygy: ignore[alter-type]")
    migrate("--pre-deploy")


def test_only_the_operation_vouches_for_texts_in_a_number_column(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=7)

    write(books, 2, RETYPE, "stage = Stage.POST_DEPLOY")
    assert "may silently round" in refusal()
    field = "models.TextField(null=True)"
    head = "from syzygy.operations import AlterField"
    write(
        books, 2, f'AlterField("book", "pages", {field}, Stage.POST_DEPLOY)', head=head
    )
    migrate("--pre-deploy")


def test_override_that_rounds_values_is_announced(books: Books, settings: Any) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=7)

    settings.MIGRATION_STAGES_OVERRIDE = {"shop.0002_step": Stage.POST_DEPLOY}
    write(books, 2, f'm.AlterField("book", "pages", {CENTS})')
    assert "may silently round" in migrate("--pre-deploy")
    migrate()
    assert "may silently round" in migrate(
        "--pre-deploy", "--rollback-to", old_release()
    )


@pytest.mark.parametrize("form", ["{}", "m.SeparateDatabaseAndState([{0}], [{0}])"])
def test_postponed_decimal_places_are_not_rounded(books: Books, form: str) -> None:
    books.deploy(n=money(6, 0))
    operation = form.format(f'm.AlterField("book", "n", {CENTS})')
    write(books, 2, operation, "stage = Stage.POST_DEPLOY")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, n) VALUES ('a', 9.49)")
    migrate()
    assert [str(value) for value in column("n")] == ["9.49"]
