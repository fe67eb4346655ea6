"""Renaming columns and tables, in a declared stage or with a conversion."""

from typing import Any

import pytest
from django.core.management import CommandError
from django.db import connection, migrations
from django.db.models import (
    BigAutoField,
    F,
    IntegerField,
    JSONField,
    ManyToManyField,
)

from syzygy.constants import Stage
from syzygy.database.journal.tables import Journal
from syzygy.operations import AlterField, ConvertFields, RenameField, RenameModel
from tests.support.books import Books
from tests.support.both_releases import BothReleases, values
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.kills import run_killed
from tests.support.project import Project
from tests.support.rollbacks import old_release
from tests.support.schema import schema, snapshot
from tests.support.sql import applied, column, execute
from tests.support.third_party import set_third_party


@pytest.fixture(autouse=True)
def _few_apps(settings: Any, database: None) -> None:
    settings.INSTALLED_APPS = ["syzygy", "tests.shop", "tests.press"]


@pytest.fixture
def as_third_party_app(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat every app as a third-party app."""
    set_third_party(monkeypatch, lambda app_label: True)


def assert_no_temporary_changes() -> None:
    assert not Journal(connection).get_entries()


def test_pre_deploy_rename_runs_before_the_rollout_and_is_unapplied_last(
    books: Books,
) -> None:
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    before = schema()
    books.add(RenameField("Book", "n", "size", Stage.PRE_DEPLOY))
    output = migrate("--pre-deploy", "--plan")
    assert "The old release fails on shop_book until it's shut down." in output
    output = migrate("--pre-deploy")
    assert "The old release fails on shop_book until it's shut down." in output
    assert_no_temporary_changes()
    books.assert_same_as_django()
    migrate()

    assert "old release fails on shop_book until the rollback" in migrate(
        "--pre-deploy", "--rollback-to", old_release()
    )
    assert books.column_names() == {"id", "title", "size"}
    migrate("--rollback-to", old_release())
    assert schema() == before
    assert column("n") == [1]


def test_post_deploy_rename_runs_after_the_rollout_and_is_unapplied_first(
    books: Books,
) -> None:
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    before = schema()
    books.add(RenameField("Book", "n", "size", Stage.POST_DEPLOY))
    output = migrate("--pre-deploy")
    assert 'The new release fails on shop_book until "migrate" has run.' in output
    assert schema() == before
    migrate()
    books.assert_same_as_django()

    output = migrate("--pre-deploy", "--rollback-to", old_release())
    assert "The new release fails on shop_book until it's shut down." in output
    assert schema() == before


def test_old_release_is_told_how_to_roll_back_a_rename(books: Books) -> None:
    books.deploy(n=IntegerField())
    books.add(RenameField("Book", "n", "size", Stage.PRE_DEPLOY), name="rename")
    migrate("--pre-deploy")
    books.delete("0002_rename")  # Check out the old release.

    with refused_with("unusable-table") as error:
        migrate("--pre-deploy")

    error.match(r"(?s)n was dropped or renamed.*migrate --rollback-to")


@pytest.mark.usefixtures("as_third_party_app")
def test_third_party_rename_runs_in_the_fallback_stage(
    books: Books, settings: Any
) -> None:
    books.deploy(n=IntegerField())
    books.insert(title="a", n=1)
    books.add(migrations.RenameField("Book", "n", "size"))
    settings.MIGRATION_THIRD_PARTY_STAGES_FALLBACK = None

    with pytest.raises(CommandError, match="no stage is safe"):
        migrate("--pre-deploy")

    settings.MIGRATION_THIRD_PARTY_STAGES_FALLBACK = Stage.POST_DEPLOY
    output = migrate("--pre-deploy")
    assert 'The new release fails on shop_book until "migrate" has run.' in output
    assert books.column_names() == {"id", "title", "n"}

    del settings.MIGRATION_THIRD_PARTY_STAGES_FALLBACK
    output = migrate("--pre-deploy")
    assert "runs pre-deploy, the fallback stage" in output
    assert "The old release fails on shop_book until it's shut down." in output
    books.assert_same_as_django()


@pytest.mark.usefixtures("as_third_party_app")
def test_third_party_rename_is_not_split_off_without_a_fallback(
    books: Books, settings: Any
) -> None:
    """The other two operations need both stages, but that doesn't excuse the rename."""
    settings.MIGRATION_THIRD_PARTY_STAGES_FALLBACK = None
    books.deploy(n=IntegerField(), code=char())
    books.add(
        migrations.AddField("Book", "pages", IntegerField(null=True)),
        migrations.RenameField("Book", "n", "size"),
        migrations.RemoveField("Book", "code"),
    )

    with pytest.raises(CommandError, match="no stage is safe"):
        migrate("--pre-deploy")

    assert books.column_names() == {"id", "title", "n", "code"}


@pytest.mark.usefixtures("as_third_party_app")
def test_third_party_rename_does_not_advance_a_removal(books: Books) -> None:
    books.deploy(n=IntegerField(), code=char())
    books.insert(title="a", n=1, code="x")
    books.add(
        migrations.RenameField("Book", "n", "size"),
        migrations.RemoveField("Book", "code"),
    )

    output = migrate("--pre-deploy")
    assert "The old release fails on shop_book until it's shut down." in output
    assert books.column_names() == {"id", "title", "size", "code"}

    books.execute_in_both("DELETE FROM shop_book")
    migrate()
    books.assert_same_as_django()


@pytest.mark.usefixtures("as_third_party_app")
@pytest.mark.parametrize(
    ("operation", "tables"),
    [
        (migrations.RenameField("Book", "tags", "labels"), "shop_book_tags"),
        (migrations.RenameModel("Tag", "Label"), "shop_tag, shop_book_tags"),
        (migrations.AlterModelTable("Tag", "tags"), "shop_tag"),
    ],
    ids=["join-table", "model", "table"],
)
def test_warning_names_the_renamed_tables(
    books: Books, operation: Any, tables: str
) -> None:
    books.deploy()
    books.add(
        migrations.CreateModel("Tag", [("id", BigAutoField(primary_key=True))]),
        migrations.AddField("Book", "tags", ManyToManyField("shop.Tag")),
    )
    migrate()
    books.add(operation)

    assert f"The old release fails on {tables} until it's shut down." in migrate(
        "--pre-deploy"
    )


@pytest.mark.parametrize(
    ("rename", "table", "column_name"),
    [
        (RenameField("Book", "n", "size", Stage.PRE_DEPLOY), "shop_book", "size"),
        (RenameModel("Book", "Novel", Stage.PRE_DEPLOY), "shop_novel", "n"),
        (
            AlterField(
                "Book", "n", IntegerField(default=3, db_column="size"), Stage.PRE_DEPLOY
            ),
            "shop_book",
            "size",
        ),
    ],
    ids=["field", "model", "db_column"],
)
def test_temporary_default_follows_a_rename(
    books: Books, rename: Any, table: str, column_name: str
) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(default=3)))
    migrate("--pre-deploy")
    books.add(rename, name="rename")
    migrate("--pre-deploy")
    execute(f"INSERT INTO {table} (title) VALUES ('b')")
    [change] = Journal(connection).get_entries()
    assert change.describe() == f"temporary default on {table}.{column_name}"

    # Roll back the rename. The first deployment is unfinished and needs its default.
    migrate("--rollback-to", old_release())
    assert applied() == ["0001", "0002"]
    execute("INSERT INTO shop_book (title) VALUES ('c')")
    assert column("n") == [3, 3, 3]

    migrate("--pre-deploy")
    migrate()
    assert_no_temporary_changes()

    migrate("shop", "0002")
    books.delete("0003_rename")
    execute("DELETE FROM shop_book WHERE title <> 'a'")
    books.assert_same_as_django()


@pytest.mark.parametrize(
    ("options", "later_operation"),
    [
        ({}, migrations.RemoveField("Book", "size")),
        (
            {"unique_together": {("n", "title")}},
            migrations.AlterUniqueTogether("Book", {("size", "code")}),
        ),
    ],
    ids=["removal", "unique_together"],
)
def test_rollback_ends_the_temporary_changes_of_a_renamed_column(
    books: Books, options: dict[str, Any], later_operation: Any
) -> None:
    """n is renamed to size, then relaxed for the postponed ``later_operation``.

    The rollback has to undo that temporary change, although the column's name changes.
    """
    books.deploy(n=IntegerField(), code=char(), options=options)
    books.insert(title="a", n=1, code="x")
    books.add(RenameField("Book", "n", "size", Stage.PRE_DEPLOY), name="rename")
    books.add(later_operation, name="later")
    books.project.ignore("constraint-gap")

    migrate("--pre-deploy")
    assert Journal(connection).get_entries()

    migrate("--rollback-to", old_release())
    assert_no_temporary_changes()

    books.delete("0002_rename", "0003_later")
    books.assert_same_as_django()


def test_killed_rename_of_a_column_with_a_temporary_default_resumes(
    books: Books,
) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(migrations.AddField("Book", "n", IntegerField(default=3)))

    migrate("--pre-deploy")
    books.add(RenameField("Book", "n", "size", Stage.PRE_DEPLOY))
    run_killed(books.project, "shop", "--pre-deploy")
    migrate()

    assert_no_temporary_changes()
    books.assert_same_as_django()


def test_conversion_renames_columns_while_both_releases_write(project: Project) -> None:
    fields = {"name": char(), "data": JSONField(null=True)}
    both = BothReleases(
        project, fields, rows=[{"name": "a", "data": [1, None]}, {"name": "b"}]
    )
    both.develop(
        migrations.AddField(
            "product", "title", char(default=""), preserve_default=False
        ),
        migrations.AddField("product", "info", JSONField(null=True)),
        ConvertFields("product", {"title": F("name")}, {"name": F("title")}),
        ConvertFields("product", {"info": F("data")}, {"data": F("info")}),
        migrations.RemoveField("product", "name"),
        migrations.RemoveField("product", "data"),
    )

    migrate("--pre-deploy")
    both.old.create(name="c", data=7)
    both.new.create(title="d", info={"é": "' \\ \""})
    both.old.filter(name="a").update(name="A")
    both.new.filter(title="b").update(title="B")
    rows = [("A", [1, None]), ("B", None), ("c", 7), ("d", {"é": "' \\ \""})]
    assert values(both.old, "name", "data") == rows

    migrate()
    both.assert_same_as_django()
    assert values(both.new, "title", "info") == rows

    migrate("--pre-deploy", "--rollback-to", old_release(1))
    migrate("--rollback-to", old_release(1))
    assert snapshot() == both.before
    assert values(both.old, "name", "data") == rows


def test_new_field_that_is_renamed_gets_a_default_in_a_rollback(books: Books) -> None:
    """The old release doesn't know the column, so its INSERT needs a default."""
    books.deploy()
    books.add(migrations.AddField("book", "a", char(default="x")))
    books.add(
        migrations.AlterField("book", "a", char(default="x", db_column="a")),
        migrations.RenameField("book", "a", "b"),
    )
    books.add(migrations.RenameField("book", "b", "c"))

    migrate()
    migrate("--pre-deploy", "--rollback-to", old_release())
    execute("INSERT INTO shop_book (title) VALUES ('t')")
    migrate("--rollback-to", old_release())
