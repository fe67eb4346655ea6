"""``ConvertFields`` never overwrites a field that the new release keeps."""

from __future__ import annotations

from tests.support.books import Books
from tests.support.commands import check_migrations, migrate, refusal
from tests.support.diagnostics import refused_with
from tests.support.sources import write
from tests.support.sql import column

ADD = 'm.AddField("book", "label", models.CharField(max_length=50, null=True))'
CONVERT = (
    'ConvertFields("book", {"label": models.F("title")}, {"title": models.F("label")})'
)


def test_conversion_of_a_kept_field_is_refused(books: Books) -> None:
    books.deploy()
    books.insert(title="Emma")
    books.insert(title="Dune")
    write(books, 2, ADD)
    write(books, 3, CONVERT)
    advice = "--explain derive"
    assert advice in refusal()
    assert advice in check_migrations("--all")
    with refused_with("convert-fields"):
        migrate()


def test_later_migration_may_remove_the_old_field(books: Books) -> None:
    books.deploy()
    books.insert(title="Emma")
    write(books, 2, f"{ADD}, {CONVERT}")
    write(books, 3, 'm.RemoveField("book", "title")')
    assert "no errors" in check_migrations("--all")
    migrate("shop", "0002")
    migrate()
    assert column("label") == ["Emma"]
