"""``ConvertFields`` never overwrites a field that the new release keeps."""

from django.db import migrations
from django.db.models import F

from syzygy.operations import ConvertFields
from tests.support.books import Books
from tests.support.commands import migrate, run
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.sql import applied, column


def test_conversion_of_a_kept_field_is_refused(books: Books) -> None:
    """No migration removes "title", so the advice points to the "derive" recipe."""
    books.deploy()
    books.insert(title="Emma")
    books.insert(title="Dune")
    books.add(migrations.AddField("book", "label", char(50, null=True)))
    books.add(ConvertFields("book", {"label": F("title")}, {"title": F("label")}))

    assert "--explain derive" in run("migrate", "--pre-deploy", status=1)
    assert applied() == ["0001"]
    assert "--explain derive" in run("check_migrations", "--all", status=1)
    with refused_with("convert-fields"):
        migrate()


def test_later_migration_may_remove_the_old_field(books: Books) -> None:
    books.deploy()
    books.insert(title="Emma")
    books.add(
        migrations.AddField("book", "label", char(50, null=True)),
        ConvertFields("book", {"label": F("title")}, {"title": F("label")}),
    )
    books.add(migrations.RemoveField("book", "title"))

    output = run("check_migrations", "--all")
    migrate("shop", "0002")
    migrate()

    assert "no errors" in output
    assert column("label") == ["Emma"]
