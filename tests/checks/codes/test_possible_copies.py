"""A data migration beside a drop gets a note, even if no copy can be traced."""

from typing import Any

import pytest
from django.db import migrations
from django.db.migrations.operations.base import Operation
from django.db.models import F, IntegerField

from syzygy import Stage
from syzygy.operations import ConvertFields, RequiredStop
from tests.support.books import Books
from tests.support.commands import migrate, refusal, run
from tests.support.diagnostics import find_diagnostics, find_warnings
from tests.support.sources import write
from tests.support.sql import column, execute

ADD_NULLABLE_TOTAL = migrations.AddField("book", "total", IntegerField(null=True))
REMOVE_PAGES = migrations.RemoveField("book", "pages")
REMOVE_PAGES_FROM_STATE = migrations.SeparateDatabaseAndState(
    state_operations=[REMOVE_PAGES]
)
DROP_PAGES_COLUMN = migrations.RunSQL("ALTER TABLE shop_book DROP COLUMN pages", "")
COPY_PAGES_TO_TOTAL = migrations.RunSQL("UPDATE shop_book SET total = pages", "")
UPDATE_TITLES = migrations.RunSQL("UPDATE shop_book SET title = title", "")
CONVERT_PAGES_TO_TOTAL = ConvertFields(
    "book", {"total": F("pages")}, {"pages": F("total")}
)


def assert_note_names_migration_and_field(migration: str, field: str) -> None:
    """Assert that each command mentions both in the same line, without an error.

    It's a note in ``check_migrations``, and a warning in ``migrate --pre-deploy``.
    """
    report = run("check_migrations")
    assert "no errors" in report
    assert not find_warnings(report, "copy-then-drop")
    [note] = find_diagnostics(report, "note", "copy-then-drop")
    _, line, *_ = note.splitlines()
    assert "This deployment has both a data migration" in line
    assert migration in line
    assert field in line

    annotations = run("check_migrations", "--format=github")
    assert line in annotations.partition("::notice::")[2]

    [warning] = find_warnings(migrate("--pre-deploy"), "copy-then-drop")
    assert line in warning


def test_unrelated_data_migrations_beside_a_drop_get_a_note(books: Books) -> None:
    """Neither data migration reads ``pages``, so the deployment isn't refused.

    The helper expects a ``copy-then-drop`` note from ``check_migrations`` and a warning
    from ``migrate --pre-deploy``, both naming this migration and field.
    """
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    write(
        books,
        2,
        "migrations.RunPython(lambda apps, editor: None, migrations.RunPython.noop)",
        "stage = Stage.PRE_DEPLOY",
    )
    write(
        books,
        3,
        'migrations.RunSQL("UPDATE shop_book SET title = title", "")',
        "stage = Stage.POST_DEPLOY",
    )
    write(books, 4, 'migrations.RemoveField("book", "pages")')

    assert_note_names_migration_and_field("shop.0003_step", "shop.book.pages")


def test_subclass_of_a_schema_operation_beside_a_drop_gets_a_note(books: Books) -> None:
    """The subclass hides a copy of ``pages`` in what looks like an ``AddField``.

    The helper expects a ``copy-then-drop`` note from ``check_migrations`` and a warning
    from ``migrate --pre-deploy``, both naming this migration and field.
    """
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    subclass = """
class AddField(migrations.AddField):
    def database_forwards(self, label, editor, *states):
        super().database_forwards(label, editor, *states)
        editor.execute("UPDATE shop_book SET total = pages")
"""
    write(
        books, 2, 'migrations.AddField("book", "total", models.IntegerField(null=True))'
    )
    write(
        books,
        3,
        'AddField("book", "sum", models.IntegerField(null=True))',
        "stage = Stage.PRE_DEPLOY",
        head=subclass,
    )
    write(books, 4, 'migrations.RemoveField("book", "pages")')

    assert_note_names_migration_and_field("shop.0003_step", "shop.book.pages")


def test_post_deploy_copy_of_a_field_that_has_left_the_state_gets_a_note(
    books: Books,
) -> None:
    """The copy runs after the rollout, so the deployment isn't refused.

    The helper expects a ``copy-then-drop`` note from ``check_migrations`` and a warning
    from ``migrate --pre-deploy``, both naming this migration and field.
    """
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(ADD_NULLABLE_TOTAL)
    books.add(
        REMOVE_PAGES_FROM_STATE,
        COPY_PAGES_TO_TOTAL,
        DROP_PAGES_COLUMN,
        name="move",
        stage=Stage.POST_DEPLOY,
    )

    assert_note_names_migration_and_field("shop.0003_move", "shop.book.pages")


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ([RequiredStop()], [REMOVE_PAGES]),
        (
            [ADD_NULLABLE_TOTAL, CONVERT_PAGES_TO_TOTAL, REMOVE_PAGES],
            [migrations.RemoveField("book", "title")],
        ),
        ([REMOVE_PAGES_FROM_STATE], [DROP_PAGES_COLUMN]),
    ],
    ids=["required stop", "conversion", "ddl"],
)
def test_no_note_for_operations_that_are_not_data_migrations(
    books: Books, first: list[Operation], second: list[Operation]
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(*first)
    books.add(*second)

    output = run("check_migrations") + migrate("--pre-deploy")

    assert "This deployment has both a data migration" not in output


def test_no_note_for_sql_that_runs_once_the_column_is_gone(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(REMOVE_PAGES, UPDATE_TITLES, stage=Stage.POST_DEPLOY)
    books.add(UPDATE_TITLES, stage=Stage.POST_DEPLOY)

    output = run("check_migrations") + migrate("--pre-deploy")

    assert "copy-then-drop" not in output


@pytest.mark.parametrize(
    "operations",
    [
        [UPDATE_TITLES, REMOVE_PAGES],
        [REMOVE_PAGES, UPDATE_TITLES, migrations.RemoveField("book", "words")],
        [REMOVE_PAGES_FROM_STATE, UPDATE_TITLES],
        [
            migrations.RunSQL("CREATE TABLE saved AS SELECT id FROM shop_book", ""),
            REMOVE_PAGES,
            migrations.RunSQL("UPDATE shop_book SET words = (SELECT 1 FROM saved)", ""),
        ],
    ],
    ids=["before the drop", "before another drop", "column stays", "saved first"],
)
def test_sql_that_can_still_read_the_data_is_suspected(
    books: Books, operations: list[Operation]
) -> None:
    books.deploy(pages=IntegerField(null=True), words=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(*operations, stage=Stage.POST_DEPLOY)

    assert find_warnings(migrate("--pre-deploy"), "copy-then-drop")


def test_sql_after_a_drop_is_suspected_if_there_are_routers(
    books: Books, settings: Any
) -> None:
    """A router may keep the column in a database that hasn't been migrated yet."""
    books.deploy(pages=IntegerField(null=True))
    books.add(REMOVE_PAGES, UPDATE_TITLES, stage=Stage.POST_DEPLOY)
    settings.DATABASE_ROUTERS = [object()]

    assert find_warnings(migrate("--pre-deploy"), "copy-then-drop")


def test_sql_that_does_not_depend_on_the_drop_is_suspected(books: Books) -> None:
    """The plan lists "press" first, but nothing makes it run before "shop"."""
    fields: Any = [("id", IntegerField(primary_key=True)), ("n", IntegerField())]
    books.project.add("press", "0001_post", [migrations.CreateModel("Post", fields)])
    books.deploy()
    books.project.add("press", "0002_remove", [migrations.RemoveField("post", "n")])
    books.add(UPDATE_TITLES, stage=Stage.POST_DEPLOY)

    assert find_warnings(migrate("--pre-deploy"), "copy-then-drop")


def test_no_note_if_the_dropped_field_is_converted(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(UPDATE_TITLES, stage=Stage.PRE_DEPLOY)
    books.add(ADD_NULLABLE_TOTAL, CONVERT_PAGES_TO_TOTAL, REMOVE_PAGES)

    output = run("check_migrations") + migrate("--pre-deploy")

    assert "This deployment has both a data migration" not in output


@pytest.mark.parametrize(
    ("ignored_in_update", "ignored_in_drop"),
    [("copy-then-drop", None), (None, "copy-then-drop")],
)
def test_no_note_if_either_migration_ignores_the_check(
    books: Books, ignored_in_update: str | None, ignored_in_drop: str | None
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(UPDATE_TITLES, stage=Stage.PRE_DEPLOY, ignore=ignored_in_update)
    books.add(REMOVE_PAGES, ignore=ignored_in_drop)

    output = run("check_migrations") + migrate("--pre-deploy")

    assert "This deployment has both a data migration" not in output


def test_refused_copy_loses_nothing_if_the_old_release_is_stopped(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(ADD_NULLABLE_TOTAL)
    books.add(COPY_PAGES_TO_TOTAL, stage=Stage.PRE_DEPLOY)
    books.add(REMOVE_PAGES)

    error = refusal()
    report = run("check_migrations", status=1)
    execute("UPDATE shop_book SET pages = 7")  # The old release's last write.
    migrate()

    assert "This deployment has both a data migration" not in error + report
    assert "Just delaying the drop won't help" in error
    assert "avoid data loss by stopping the old release" in error
    assert column("total") == [7]
