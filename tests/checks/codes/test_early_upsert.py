"""A unique constraint can't be postponed if the new release upserts on it."""

from pathlib import Path
from typing import Any

import pytest
from django.db import IntegrityError, connection, migrations
from django.db.migrations.loader import MigrationLoader
from django.db.models import (
    BaseConstraint,
    Deferrable,
    IntegerField,
    Q,
    UniqueConstraint,
)

from syzygy import Stage
from syzygy.analysis.code import find_upsert
from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.commands import migrate, refusal, run
from tests.support.diagnostics import find_codes, find_diagnostics
from tests.support.fields import char
from tests.support.pasting import paste_into_migration
from tests.support.project import Project
from tests.support.source_tree import write_source
from tests.support.sql import column, execute
from tests.support.third_party import set_third_party

UPSERT = b"Book.objects.bulk_create(books, ignore_conflicts=True)\n"
ADD_ONCE = migrations.AddConstraint(
    "Book", UniqueConstraint(fields=["title"], name="once")
)
CREATE_INDEX = "CREATE UNIQUE INDEX once ON shop_book (title)"
DELETE_DUPLICATE = migrations.RunSQL("DELETE FROM shop_book WHERE id = 2", "")


def deploy_with_upsert(books: Books, *rows: str, source: bytes = UPSERT) -> None:
    books.deploy(*rows, pages=IntegerField(null=True))
    write_source(books.project, books.monkeypatch, "shop/stock.py", source)


def upsert(title: str, **values: Any) -> None:
    """Upsert a book, as the new release does."""
    model = MigrationLoader(connection).project_state().apps.get_model("shop", "Book")
    model.objects.bulk_create([model(title=title, **values)], ignore_conflicts=True)


@pytest.mark.parametrize(
    "operations",
    [
        [ADD_ONCE],
        [migrations.AlterUniqueTogether("Book", {("title",)})],
        [migrations.AlterField("Book", "title", char(unique=True))],
        [migrations.RunSQL(CREATE_INDEX, "")],
        [migrations.RunSQL(CREATE_INDEX, "", [ADD_ONCE])],
        [DELETE_DUPLICATE, ADD_ONCE],
    ],
    ids=["constraint", "together", "field", "sql", "sql with state", "clean-up"],
)
def test_constraint_is_refused_until_it_is_pre_deploy(
    books: Books, operations: list[Any]
) -> None:
    deploy_with_upsert(books, "'Emma', 1")
    books.add(*operations)

    for output in (run("check_migrations", status=1), refusal()):
        [error] = find_diagnostics(output, "error")
        assert "[early-upsert]" in error
        assert "shop/stock.py may store duplicates" in error

    # No command objects to the advised stage.
    paste_into_migration(books, "0002_step", "stage = Stage.PRE_DEPLOY")
    assert "no issues" in run("check", "--tag=syzygy")
    assert "wrong-stage" not in run("check_migrations") + migrate("--pre-deploy")
    upsert("Emma")
    upsert("Kim")
    upsert("Kim")
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title) VALUES ('Kim')")  # The old release.
    migrate()
    assert sorted(column("title")) == ["Emma", "Kim"]


def test_constraint_that_is_postponed_with_a_drop_has_to_leave_it(books: Books) -> None:
    deploy_with_upsert(books, "'Emma', 1")
    remove_pages = migrations.RemoveField("Book", "pages")
    books.add(ADD_ONCE, remove_pages)
    assert "Move the file's drops to a later migration" in refusal()

    books.correct(ADD_ONCE, stage=Stage.PRE_DEPLOY)
    books.add(remove_pages)
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('Kim', 2)")
    upsert("Kim")
    migrate()

    assert sorted(column("title")) == ["Emma", "Kim"]


def test_postponed_constraint_on_a_new_field_is_refused(books: Books) -> None:
    deploy_with_upsert(books)
    books.add(migrations.AddField("Book", "isbn", IntegerField(null=True)))
    unique = IntegerField(null=True, unique=True)
    books.add(migrations.AlterField("Book", "isbn", unique), stage=Stage.POST_DEPLOY)

    assert find_codes(refusal(), "error") == ["early-upsert"]


def test_model_is_found_under_its_new_name_and_its_proxies(books: Books) -> None:
    deploy_with_upsert(books, source=UPSERT.replace(b"Book", b"Novel"))
    books.add(migrations.AlterModelTable("Book", "shop_book"))
    books.add(migrations.RenameModel("Book", "Volume"))
    books.add(migrations.CreateModel("Novel", [], {"proxy": True}, ("shop.volume",)))
    books.add(migrations.AlterUniqueTogether("Volume", {("title",)}))

    assert find_codes(refusal(), "error") == ["early-upsert"]


def test_package_that_upserts_is_upgraded_with_downtime(books: Books) -> None:
    deploy_with_upsert(books, "'Emma', 1")
    set_third_party(books.monkeypatch, lambda app: app == "shop")
    books.add(ADD_ONCE)
    assert 'stop the old release and run "migrate"' in refusal()

    migrate()
    upsert("Emma")

    assert column("title") == ["Emma"]


def test_constraint_without_an_upsert_is_postponed(books: Books) -> None:
    deploy_with_upsert(books, "'Emma', 1", source=b"Book.objects.bulk_create(books)")
    books.add(ADD_ONCE)

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('Emma')")

    assert column("title") == ["Emma", "Emma"]


def test_pre_deploy_constraint_without_an_upsert_gets_a_warning(books: Books) -> None:
    deploy_with_upsert(books, source=b"")
    books.add(ADD_ONCE, stage=Stage.PRE_DEPLOY)

    assert "keep the stage" in run("check_migrations")
    assert "warning[wrong-stage]" in migrate("--pre-deploy", "--plan")

    paste_into_migration(books, "0002_step", "# syzygy: ignore[wrong-stage]")
    assert "wrong-stage" not in run("check_migrations") + migrate("--pre-deploy")


# An upsert that names its constraint.

UPDATE_PAGES = """
def store(Book, **values):
    Book.objects.bulk_create(
        [Book(**values)], update_conflicts=True, update_fields=["pages"], {}
    )
"""


def deploy_with_key(books: Books, arguments: str, **key: Any) -> bytes:
    """Deploy a unique constraint on ``isbn``, and write an upsert. Return its code."""
    books.deploy("'Emma', 1, 7", pages=IntegerField(), isbn=IntegerField(null=True))
    constraint = UniqueConstraint(fields=["isbn"], name="key", **key)
    books.add(migrations.AddConstraint("Book", constraint))
    migrate()
    source = UPDATE_PAGES.format(arguments).encode()
    write_source(books.project, books.monkeypatch, "shop/stock.py", source)
    return source


@pytest.mark.skipif(VENDOR == "mysql", reason="MySQL doesn't take unique_fields.")
@pytest.mark.parametrize("fields", ["['isbn']", "('isbn',)", "['id']", "{'pk'}"])
def test_upsert_on_a_deployed_key_does_not_need_the_new_constraint(
    books: Books, fields: str
) -> None:
    namespace: dict[str, Any] = {}
    exec(deploy_with_key(books, f"unique_fields={fields}"), namespace)
    books.add(ADD_ONCE)

    assert find_codes(run("check_migrations"), "error") == []
    migrate("--pre-deploy")
    model = MigrationLoader(connection).project_state().apps.get_model("shop", "Book")
    execute("INSERT INTO shop_book (id, title, pages) VALUES (2, 'Kim', 2)")
    namespace["store"](model, id=1, isbn=7, title="Emma", pages=9)
    migrate()

    assert column("pages") == [9, 2]


@pytest.mark.parametrize(
    ("arguments", "key"),
    [
        ("unique_fields=['title']", {}),
        ("unique_fields=['isbn', 'title']", {}),
        ("unique_fields=['isbn', *MORE]", {}),
        ("unique_fields=FIELDS", {}),
        ("unique_fields=None", {}),
        ("unique_fields=['isbn'], ignore_conflicts=IGNORES", {}),
        ("unique_fields=['isbn']", {"condition": Q(pages=1)}),
        ("unique_fields=['isbn']", {"deferrable": Deferrable.DEFERRED}),
    ],
)
def test_upsert_that_may_have_no_deployed_key_is_refused(
    books: Books, arguments: str, key: dict[str, Any]
) -> None:
    deploy_with_key(books, arguments, **key)
    books.add(ADD_ONCE)

    assert find_codes(refusal(), "error") == ["early-upsert"]


def test_key_of_a_renamed_field_does_not_count_for_its_successor(books: Books) -> None:
    source = UPDATE_PAGES.format("unique_fields=['isbn']").encode()
    books.deploy("'Emma', 7", isbn=IntegerField(null=True, unique=True))
    write_source(books.project, books.monkeypatch, "shop/stock.py", source)
    old = IntegerField(null=True, unique=True, db_column="isbn")
    books.add(
        migrations.AlterField("Book", "isbn", old),
        migrations.RenameField("Book", "isbn", "before"),
        migrations.AddField("Book", "isbn", IntegerField(null=True, db_column="new")),
    )
    unique = IntegerField(null=True, unique=True, db_column="new")
    books.add(migrations.AlterField("Book", "isbn", unique), stage=Stage.POST_DEPLOY)

    assert find_codes(refusal(), "error") == ["early-upsert"]


@pytest.mark.parametrize("name", ["shelf", "shelf_id"])
def test_foreign_key_in_unique_fields_may_have_its_suffix(
    project: Project, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    source = UPDATE_PAGES.format(f"unique_fields=['{name}', 'external_id']").encode()
    path = write_source(project, monkeypatch, "shop/stock.py", source)

    assert not find_upsert("shop", ["Book"], "shop_book", [{"shelf", "external_id"}])
    assert find_upsert("shop", ["Book"], "shop_book", [{"shelf"}]) == path


class Policy(BaseConstraint):
    """A project's own kind of constraint, which names no fields."""

    def constraint_sql(self, model: Any, schema_editor: Any) -> None:
        return None

    create_sql = remove_sql = constraint_sql


def test_custom_constraint_is_not_a_key(books: Books) -> None:
    deploy_with_upsert(books, source=UPDATE_PAGES.format("unique_fields=KEY").encode())
    books.add(migrations.AddConstraint("Book", Policy(name="policy")))
    migrate()
    books.add(ADD_ONCE)

    assert find_codes(refusal(), "error") == ["early-upsert"]


def test_upsert_on_a_deployed_key_does_not_hide_another(books: Books) -> None:
    source = deploy_with_key(books, "unique_fields=['isbn']")
    write_source(books.project, books.monkeypatch, "shop/stock.py", source + UPSERT)
    books.add(ADD_ONCE)

    assert find_codes(refusal(), "error") == ["early-upsert"]


def test_upsert_that_needs_no_constraint_is_deployed_with_a_comment(
    books: Books,
) -> None:
    """The upsert relies on the primary key, but doesn't say so."""
    deploy_with_upsert(books, "'Emma', 1")
    books.add(ADD_ONCE)
    paste_into_migration(books, "0002_step", "# syzygy: ignore[early-upsert]")

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (id, title) VALUES (2, 'Kim')")  # The old release.
    upsert("Kim", id=2)
    migrate()

    assert column("title") == ["Emma", "Kim"]


# What counts as an upsert.

ON_CONFLICT = b"(title) VALUES (%s) ON CONFLICT DO NOTHING"


@pytest.mark.parametrize(
    "source",
    [
        UPSERT,
        b"await Book.objects.abulk_create(books, update_conflicts=True)",
        b"def store(m): m.objects.bulk_create([], ignore_conflicts=True)\nstore(Book)",
        b"shelf.books.bulk_create([Book()], ignore_conflicts=True)",
        b"Shelf.objects.get().books.bulk_create([Book()], ignore_conflicts=True)",
        b"from .models import Book as Item\n" + UPSERT.replace(b"Book", b"Item"),
        b"class BookManager:\n def add(self): self.bulk_create(ignore_conflicts=True)",
        b"'INSERT INTO shop_book ' '" + ON_CONFLICT + b"'",
        b'\'INSERT INTO "public"."shop_book" ' + ON_CONFLICT + b"'",
        b"table = Book._meta.db_table\nf'INSERT INTO {table} " + ON_CONFLICT + b"'",
        b"'insert into `shop_book` values (1) on duplicate key update pages = 1'",
        b"'INSERT IGNORE INTO shop_book VALUES (1)'",
        b"'INSERT OR REPLACE INTO shop_book VALUES (1)'",
        b"\xef\xbb\xbf" + UPSERT,
        b"# coding: latin-1\nname = 'Zo\xeb'\n" + UPSERT,
        b"pattern = '\\d'\r\n" + UPSERT,
    ],
)
def test_upsert_is_found(
    project: Project, monkeypatch: pytest.MonkeyPatch, source: bytes
) -> None:
    path = write_source(project, monkeypatch, "shop/stock.py", source)

    assert find_upsert("shop", ["Book"], "shop_book") == path


@pytest.mark.parametrize(
    "source",
    [
        UPSERT.replace(b"True", b"False"),
        b"# " + UPSERT,
        b"Tag.objects.bulk_create(tag(Book.objects.all()), ignore_conflicts=True)",
        b"Book.tags.through.objects.bulk_create(links, ignore_conflicts=True)",
        b"'INSERT INTO shop_book_tags " + ON_CONFLICT + b"'",
        b"'INSERT INTO shop_book VALUES (1); INSERT INTO tag " + ON_CONFLICT + b"'",
        b"def broken(:\n" + UPSERT,
        b"# coding: unknown\n" + UPSERT,
        b"name = 'Zo\xeb'\n" + UPSERT,
        b"\0" + UPSERT,
    ],
)
def test_other_code_and_broken_files_are_passed_over(
    project: Project, monkeypatch: pytest.MonkeyPatch, source: bytes
) -> None:
    write_source(project, monkeypatch, "shop/stock.py", source)

    assert find_upsert("shop", ["Book"], "shop_book") is None


@pytest.mark.parametrize(
    ("name", "is_searched"),
    [
        ("shop/management/commands/load.py", True),
        ("shop/testimonials.py", True),
        ("services/__init__.py", True),
        ("tasks.py", True),
        ("shop/tests.py", False),
        ("shop/tests/helpers.py", False),
        ("shop/test_stock.py", False),
        ("shop/migrations/0002_seed.py", False),
        ("shop/.venv/lib/other.py", False),
        ("tests/__init__.py", False),
    ],
)
def test_which_files_are_searched(
    project: Project, monkeypatch: pytest.MonkeyPatch, name: str, is_searched: bool
) -> None:
    write_source(project, monkeypatch, name, UPSERT)

    assert bool(find_upsert("shop", ["Book"], "shop_book")) is is_searched


def test_link_to_a_missing_file_is_passed_over(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = write_source(project, monkeypatch, "shop/stock.py", UPSERT)
    path.with_name("local.py").symlink_to("missing.py")

    assert find_upsert("shop", ["Book"], "shop_book") == path


# What the search costs.


def record_reads(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that gets the name of each file that the search reads."""
    names = []
    read_bytes = Path.read_bytes

    def record(path: Path) -> bytes:
        names.append(path.name)
        return read_bytes(path)

    monkeypatch.setattr(Path, "read_bytes", record)
    return names


def test_check_never_searches_and_other_commands_read_a_file_once(books: Books) -> None:
    deploy_with_upsert(books)
    books.add(migrations.RunSQL(CREATE_INDEX, ""), stage=Stage.PRE_DEPLOY)
    together = migrations.AlterUniqueTogether("Book", {("pages",)})
    books.add(DELETE_DUPLICATE, together, stage=Stage.PRE_DEPLOY)
    reads = record_reads(books.monkeypatch)

    run("check", "--tag=syzygy")
    assert reads.count("stock.py") == 0

    run("check_migrations")
    assert reads.count("stock.py") == 1


def test_plain_migrate_and_other_changes_do_not_search(books: Books) -> None:
    deploy_with_upsert(books)
    books.add(ADD_ONCE)
    reads = record_reads(books.monkeypatch)
    migrate()
    books.add(migrations.RemoveField("Book", "pages"))

    run("check_migrations")
    migrate("--pre-deploy")

    assert "stock.py" not in reads
