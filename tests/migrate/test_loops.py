"""A migration can call ``for_each_batch()`` wherever it can run Python code."""

from typing import Any

import pytest
from django.db import migrations, models, transaction

from syzygy import Stage
from syzygy.database.rows import loops
from syzygy.operations import Backfill, for_each_batch
from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.commands import migrate, roll_out, run
from tests.support.diagnostics import find_codes, read_warnings, refused_with
from tests.support.interference import Killed, before_statement
from tests.support.marks import only_mysql
from tests.support.sql import applied, column, execute, query

# Only the batches after the first one start from a key.
SELECT_SECOND_BATCH = r"SELECT .*shop_book...id. > "
committed_titles: list[str] = []


def get_books(apps: Any, schema_editor: Any) -> Any:
    return apps.get_model("shop", "Book").objects.using(schema_editor.connection.alias)


def mark_titles_in_batches(apps: Any, schema_editor: Any) -> None:
    """Append "!" to each unmarked title. Doing that twice would show."""

    def mark(batch: Any) -> None:
        for book in batch:
            book.title = f"{book.title[:5]}!"  # "rehearse" generates long titles.
            book.is_marked = True
            book.save()

    for_each_batch(get_books(apps, schema_editor).filter(is_marked=False), mark)


def unmark_titles_in_batches(apps: Any, schema_editor: Any) -> None:
    def unmark(batch: Any) -> None:
        for book in batch:
            book.title = book.title[:-1]
            book.is_marked = False
            book.save()

    for_each_batch(get_books(apps, schema_editor).filter(is_marked=True), unmark)


def forget_to_mark_in_batches(apps: Any, schema_editor: Any) -> None:
    books = get_books(apps, schema_editor).filter(is_marked=False)
    for_each_batch(books, lambda batch: batch.update(title="Emma"))


def deploy_unmarked_books(books: Books, *titles: str) -> None:
    """Deploy books with ``is_marked=False``, and limit each batch to a single row."""
    books.deploy(is_marked=models.BooleanField(default=False))
    for title in titles:
        books.insert(title=title, is_marked=False)
    books.monkeypatch.setattr(loops, "LARGEST_BATCH", 1)


def kill() -> None:
    raise Killed


def test_interrupted_migration_resumes_without_a_journal(books: Books) -> None:
    """Marking a book appends "!" to its title. Each batch has a single row."""
    deploy_unmarked_books(books, "a", "b", "c")
    books.add(
        migrations.RunPython(mark_titles_in_batches),
        atomic=False,
        stage=Stage.POST_DEPLOY,
    )

    with (
        before_statement(SELECT_SECOND_BATCH, kill),
        pytest.raises(Killed),
    ):
        migrate()

    assert column("title") == ["a!", "b", "c"]
    assert applied() == ["0001"]

    # No position is stored, so the rerun also finds a row that's unfinished again.
    execute("UPDATE shop_book SET title = 'z', is_marked = FALSE WHERE id = 1")
    migrate()

    assert column("title") == ["z!", "b!", "c!"]


def test_result_is_the_same_as_with_django(books: Books) -> None:
    """The function appends "!" to each title, and only runs after the rollout."""
    deploy_unmarked_books(books, "a", "b", "c")
    books.add(
        migrations.RunPython(mark_titles_in_batches),
        atomic=False,
        stage=Stage.POST_DEPLOY,
    )

    migrate("--pre-deploy")
    assert column("title") == ["a", "b", "c"]
    migrate()

    assert column("title") == ["a!", "b!", "c!"]
    books.assert_same_as_django()


def test_only_the_migrated_database_changes(books: Books) -> None:
    """The function appends "!" to each title in the database that's being migrated."""
    deploy_unmarked_books(books, "a", "b", "c")
    books.add(
        migrations.RunPython(mark_titles_in_batches),
        atomic=False,
        stage=Stage.POST_DEPLOY,
    )

    migrate("--database", "other")

    assert column("title", "other") == ["a!", "b!", "c!"]
    assert column("title") == ["a", "b", "c"]


def test_interrupted_reverse_function_resumes(books: Books) -> None:
    """Unmarking a book removes the "!" from its title. Each batch has a single row."""
    deploy_unmarked_books(books, "a", "b", "c")
    books.add(
        migrations.RunPython(mark_titles_in_batches, unmark_titles_in_batches),
        atomic=False,
        stage=Stage.POST_DEPLOY,
    )
    migrate()

    with (
        before_statement(SELECT_SECOND_BATCH, kill),
        pytest.raises(Killed),
    ):
        migrate("shop", "0001")
    assert column("title") == ["a", "b!", "c!"]
    migrate("shop", "0001")

    assert column("title") == ["a", "b", "c"]
    assert applied() == ["0001"]


def test_atomic_migration_is_refused_until_it_follows_the_advice(books: Books) -> None:
    books.deploy(is_marked=models.BooleanField(default=False))
    books.add(migrations.RunPython(mark_titles_in_batches), stage=Stage.POST_DEPLOY)

    with refused_with("batches-in-transaction") as raised:
        migrate()
    assert 'in its own migration, and add "atomic = False"' in str(raised.value)

    books.correct(
        migrations.RunPython(mark_titles_in_batches),
        atomic=False,
        stage=Stage.POST_DEPLOY,
    )
    migrate()

    assert applied() == ["0001", "0002"]


@pytest.mark.parametrize(
    ("is_migration_atomic", "is_operation_atomic"), [(True, None), (False, True)]
)
def test_loop_in_a_transaction_is_reported_before_it_is_deployed(
    books: Books, is_migration_atomic: bool, is_operation_atomic: bool | None
) -> None:
    books.deploy(is_marked=models.BooleanField(default=False))
    books.add(
        migrations.RunPython(
            mark_titles_in_batches, unmark_titles_in_batches, is_operation_atomic
        ),
        atomic=is_migration_atomic,
        stage=Stage.POST_DEPLOY,
    )

    report = run("check_migrations", status=1)

    assert find_codes(report, "error") == ["atomic-backfill"]
    assert "in its own migration" in " ".join(report.split())
    run("check", "--tag=syzygy")  # An error here would block every command.


@only_mysql
def test_nonatomic_operation_in_an_atomic_migration_is_accepted_on_mysql(
    books: Books,
) -> None:
    deploy_unmarked_books(books, "a")
    books.add(
        migrations.RunPython(
            mark_titles_in_batches, unmark_titles_in_batches, atomic=False
        ),
        stage=Stage.POST_DEPLOY,
    )

    assert "no errors or warnings" in run("check_migrations")
    roll_out()

    assert column("title") == ["a!"]


def test_loop_in_the_first_migration_of_an_app_may_be_atomic(books: Books) -> None:
    fields: list[Any] = [
        ("id", models.AutoField(primary_key=True)),
        ("is_marked", models.BooleanField()),
    ]
    books.add(
        migrations.CreateModel("Book", fields),
        migrations.RunPython(mark_titles_in_batches, unmark_titles_in_batches),
        stage=Stage.PRE_DEPLOY,
    )

    assert "no errors or warnings" in run("check_migrations", "--all")
    migrate()


@pytest.mark.skipif(VENDOR == "mysql", reason="MySQL skips the finished operations.")
@pytest.mark.parametrize(
    "schema_change",
    [
        migrations.AddField("Book", "pages", models.IntegerField(null=True)),
        migrations.RunSQL("CREATE TABLE shop_log (id integer)", "DROP TABLE shop_log"),
    ],
    ids=["field", "sql"],
)
@pytest.mark.parametrize(
    "batches",
    [
        migrations.RunPython(mark_titles_in_batches, unmark_titles_in_batches),
        Backfill("Book", "is_marked", True, where=models.Q(), stage=Stage.PRE_DEPLOY),
    ],
    ids=["loop", "backfill"],
)
def test_batches_after_a_schema_change_are_reported(
    books: Books, schema_change: Any, batches: Any
) -> None:
    books.deploy(is_marked=models.BooleanField(default=False))
    books.add(schema_change, batches, atomic=False, stage=Stage.PRE_DEPLOY)

    warning = read_warnings(run("check_migrations"), "atomic-backfill")

    assert schema_change.describe() in warning
    assert "Move this operation to its own migration" in warning


def test_loop_resumes_in_its_own_migration_as_advised(books: Books) -> None:
    """Marking a book appends "!" to its title. Each batch has a single row."""
    books.deploy("'a'", "'b'")
    books.monkeypatch.setattr(loops, "LARGEST_BATCH", 1)
    books.add(
        migrations.AddField("Book", "is_marked", models.BooleanField(default=False))
    )
    books.add(
        migrations.RunPython(mark_titles_in_batches, unmark_titles_in_batches),
        atomic=False,
        stage=Stage.PRE_DEPLOY,
    )
    assert "atomic-backfill" not in run("check_migrations")

    with before_statement(SELECT_SECOND_BATCH, kill), pytest.raises(Killed):
        migrate("--pre-deploy")
    assert column("title") == ["a!", "b"]
    migrate("--pre-deploy")

    assert column("title") == ["a!", "b!"]


def test_batches_may_follow_operations_that_leave_the_schema_alone(
    books: Books,
) -> None:
    books.deploy(is_marked=models.BooleanField(default=False))
    books.add(
        migrations.AlterModelOptions("Book", {"ordering": ["title"]}),
        migrations.RunSQL("DELETE FROM shop_book WHERE title = ''", ""),
        Backfill("Book", "is_marked", False, where=models.Q(title="draft")),
        migrations.RunPython(mark_titles_in_batches, unmark_titles_in_batches),
        atomic=False,
        stage=Stage.POST_DEPLOY,
    )

    assert "atomic-backfill" not in run("check_migrations")


def create_emma_with_commit_hook(apps: Any, schema_editor: Any) -> None:
    get_books(apps, schema_editor).create(title="Emma")
    transaction.on_commit(
        lambda: committed_titles.append("Emma"), schema_editor.connection.alias
    )


def test_atomic_squash_can_run_batches_on_a_table_that_it_creates(books: Books) -> None:
    """``squashmigrations`` doesn't keep ``atomic = False``.

    0002 inserts "Emma" and registers an ``on_commit()`` hook that appends to
    ``committed_titles``. 0003 appends "!" to the title. Both work in one transaction.
    """
    books.deploy(is_marked=models.BooleanField(default=False))
    books.add(
        migrations.RunPython(create_emma_with_commit_hook), stage=Stage.PRE_DEPLOY
    )
    books.add(
        migrations.RunPython(mark_titles_in_batches),
        atomic=False,
        stage=Stage.POST_DEPLOY,
    )
    migrate("shop", "zero")
    run("squashmigrations", "shop", "0003", "--noinput", "--squashed-name", "all")
    assert "atomic" not in books.project.path("shop", "0001_all").read_text()
    committed_titles.clear()

    output = migrate()

    assert "Applying shop.0001_all" in output
    assert column("title") == ["Emma!"]
    assert committed_titles == ["Emma"]


def test_rehearsal_passes(books: Books) -> None:
    """The functions add and remove a "!", but the real titles are left alone."""
    deploy_unmarked_books(books, "a", "b", "c")
    books.add(
        migrations.RunPython(mark_titles_in_batches, unmark_titles_in_batches),
        atomic=False,
        stage=Stage.POST_DEPLOY,
    )

    run("rehearse", "--rollback")

    assert column("title") == ["a", "b", "c"]


def test_rehearsal_finds_an_unfinished_row(books: Books) -> None:
    """The function processes each unmarked book, but never sets ``is_marked``."""
    deploy_unmarked_books(books, "a", "b", "c")
    books.add(
        migrations.RunPython(forget_to_mark_in_batches),
        atomic=False,
        stage=Stage.POST_DEPLOY,
    )

    output = run("rehearse", status=1)

    assert "still matches the queryset" in " ".join(output.split())


def test_progress_is_shown(books: Books) -> None:
    """Each batch has a single row, and progress is printed without any delay."""
    deploy_unmarked_books(books, "a", "b", "c")
    books.add(
        migrations.RunPython(mark_titles_in_batches),
        atomic=False,
        stage=Stage.POST_DEPLOY,
    )
    books.monkeypatch.setattr("syzygy.utils.output.LOG_PROGRESS_EVERY", 0)

    output = migrate()

    assert "shop_book: 0 of 3 rows" in output
    assert "shop_book: 2 of 3 rows" in output


def insert_sequel_of_each_book(apps: Any, schema_editor: Any) -> None:
    books = get_books(apps, schema_editor)
    for book in books.filter(is_marked=False).select_for_update():
        books.create(title=f"{book.title}2")


def test_plain_loop_can_insert_into_its_table_as_advised(books: Books) -> None:
    """The function loops over ``select_for_update()``, inserting "a2" for "a"."""
    deploy_unmarked_books(books, "a", "b", "c")
    books.add(
        migrations.RunPython(insert_sequel_of_each_book, migrations.RunPython.noop),
        stage=Stage.POST_DEPLOY,
    )

    assert "no errors or warnings" in run("check_migrations")
    migrate()

    titles = [title for (title,) in query("SELECT title FROM shop_book ORDER BY title")]
    assert titles == ["a", "a2", "b", "b2", "c", "c2"]
