"""The advice on data migrations keeps the rows right while a client writes."""

import re
from typing import Any

import pytest
from django.core.management import call_command
from django.core.management.base import SystemCheckError
from django.db.models import CheckConstraint, IntegerField, Q

from tests.support.books import Books, column, execute, migrate, only_postgresql
from tests.support.sources import check_migrations, refusal, split_as_advised, write

ADD = 'm.AddField("book", "size", models.IntegerField(null=True))'
REQUIRE = 'm.AlterField("book", "size", models.IntegerField())'
DROP = 'm.RemoveField("book", "pages")'
RUN = "m.RunPython(code, m.RunPython.noop)"
LOOP = "for row in Book.objects.all(): row.size = len(row.title); row.save()"
CHECK = "models.CheckConstraint(condition=~models.Q(title=''), name='has_title')"


def define(body: str) -> str:
    return (
        "def store(row): row.save()\n"
        "def code(apps, editor):\n"
        f"    Book = apps.get_model('shop', 'Book')\n    {body}"
    )


@pytest.fixture
def shop(books: Books) -> Books:
    has_any = CheckConstraint(condition=~Q(title="", pages=None), name="has_any")
    rows = "'a', 1", "'b', 2", "'c', 3"
    books.deploy(
        *rows, pages=IntegerField(null=True), options={"constraints": [has_any]}
    )
    return books


def deploy_beside_client() -> None:
    assert "0 errors" in check_migrations()
    migrate("--pre-deploy")
    execute("UPDATE shop_book SET title = 'bb' WHERE id = 2")
    execute("DELETE FROM shop_book WHERE id = 3")
    execute("INSERT INTO shop_book (title, pages) VALUES ('', 4)")
    migrate()


@pytest.mark.parametrize(
    ("options", "later"),
    [
        ("null=True", ""),
        ("default=7", ""),
        ("null=True, default=7", ""),
        ("null=True", REQUIRE),
    ],
)
def test_new_field_gets_one_backfill_that_fills_all_rows(
    shop: Books, options: str, later: str
) -> None:
    add = ADD.replace("null=True", options)
    write(shop, 2, f"{add}, {RUN}, {later}", head=define(LOOP))
    report = check_migrations()
    [backfill] = re.findall(r"Backfill\(.*", report)
    assert ("where" in backfill) == ("default" in options)
    assert ("File 1" in report) == bool(later)
    assert "arrive after the rollout" in report

    write(shop, 2, add)
    backfill = backfill.replace("...", "lambda row: len(row.title)")
    write(shop, 3, backfill, "stage = Stage.POST_DEPLOY; atomic = False")
    write(shop, 4, later)
    deploy_beside_client()
    assert column("title") == ["a", "bb", ""]
    assert column("size") == [1, 2, 0]


@pytest.mark.parametrize("default", ["7", "os.getpid"])
def test_advised_backfill_keeps_what_the_new_release_sets(
    shop: Books, default: str
) -> None:
    add = ADD.replace("null=True", f"default={default}")
    write(shop, 2, f"{add}, {RUN}", head=f"import os\n{define(LOOP)}")
    report = check_migrations()
    [backfill] = re.findall(r"Backfill\(.*", report)
    write(shop, 2, ADD if "null=True and no default" in report else add)
    write(shop, 3, backfill.replace("...", "lambda row: 1"), "atomic = False")
    write(shop, 4, add.replace("AddField", "AlterField"), head="import os")
    migrate("--pre-deploy")
    execute("UPDATE shop_book SET size = 99 WHERE id = 2")
    execute("INSERT INTO shop_book (title) VALUES ('d')")
    migrate()
    assert column("size") == [1, 99, 1, 1]


def test_cleanup_does_not_hide_the_advice_on_a_new_field(shop: Books) -> None:
    cleanup = 'm.RunSQL("DELETE FROM shop_book WHERE pages < 0", "")'
    constraint = f'm.AddConstraint("book", {CHECK})'
    write(shop, 2, f"{ADD}, {RUN}, {cleanup}, {constraint}", head=define(LOOP))
    message = refusal()
    assert 'Backfill("book", "size"' in message
    assert re.search(r"POST_DEPLOY:\n +operation 2", message)


@pytest.mark.parametrize("stage", ["PRE_DEPLOY", "POST_DEPLOY"])
def test_only_a_plain_save_of_a_loaded_row_is_reported(shop: Books, stage: str) -> None:
    is_reported = {
        LOOP: True,
        "[store(row) for row in Book.objects.iterator()]": True,
        "Book(title='x').save(); row = Book.objects.get(pk=1); row.save()": True,
        LOOP.replace("save()", "save(update_fields=['size'])"): False,
        LOOP.replace("all()", "select_for_update().all()"): False,
        "store(Book(title='x'))": False,
        "if not Book.objects.filter(pk=1): row = Book(); row.save()": False,
    }
    write(shop, 2, ADD)
    for body, expected in is_reported.items():
        write(shop, 3, RUN, f"stage = Stage.{stage}", define(body))
        report = check_migrations()
        assert ("[stale-save]" in report) == expected, body
        assert ('Backfill("book", "size"' in report) == (body == LOOP)


@only_postgresql
def test_code_under_the_lock_of_a_small_table_is_reported(shop: Books) -> None:
    write(shop, 2, f"{ADD}, {RUN}", head=define("pass"))
    report = check_migrations()
    assert "lock shop_book for a long time if the code is slow" in report
    assert "miss or overwrite their changes" in report
    assert "POST_DEPLOY" not in report


@only_postgresql
def test_refused_lock_gets_the_same_backfill(shop: Books, settings: Any) -> None:
    shop.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    write(shop, 2, f"{ADD}, {RUN}", head=define(LOOP))
    for message in (check_migrations(), refusal()):
        assert message.count('Backfill("book", "size", from_row=...)') == 1
        assert "File 1" not in message


def test_plan_does_not_rule_out_the_locks_of_code(shop: Books) -> None:
    write(shop, 2, ADD)
    assert "for long: no" in migrate("--pre-deploy", "--plan")
    for stage in ("PRE_DEPLOY", "POST_DEPLOY"):
        write(shop, 3, RUN, f"stage = Stage.{stage}", define("pass"))
        assert "for long:\n    unknown" in migrate("--pre-deploy", "--plan")


def test_cleanup_goes_with_its_constraint_in_its_own_file(shop: Books) -> None:
    head = define("Book.objects.filter(title='').delete()")
    remove = 'm.RemoveConstraint("book", "has_any")'
    operations = [ADD, remove, RUN, DROP, f'm.AddConstraint("book", {CHECK})']
    write(shop, 2, ", ".join(operations), head=head)
    message = refusal()
    assert re.search(r"POST_DEPLOY:\n +operation 3: .*\n +File", message)
    assert "holds until after the rollout" in message
    split_as_advised(shop, message, operations, head)
    deploy_beside_client()
    assert column("title") == ["a", "bb"]


def test_split_of_the_system_check_has_the_second_copy(books: Books) -> None:
    books.deploy("'a', 1", "'b', 2", "'c', 3", pages=IntegerField(null=True))
    head = define("Book.objects.filter(size=None).update(size=models.F('pages'))")
    operations = [ADD, RUN, DROP]
    write(books, 2, ", ".join(operations), head=head)
    with pytest.raises(SystemCheckError, match="a second copy") as error:
        call_command("check", tags=["syzygy"])
    split_as_advised(books, str(error.value), operations, head, new=RUN)
    deploy_beside_client()
    assert column("size") == [1, 2, 4]


def test_working_field_of_a_deleted_model_fits_one_rollout(shop: Books) -> None:
    operations = [ADD, RUN, 'm.DeleteModel("book")']
    head = "def code(apps, editor): pass"
    write(shop, 2, ", ".join(operations), head=head)
    split_as_advised(shop, refusal(), operations, head)
    deploy_beside_client()
