"""A migration can call ``for_each_batch()`` wherever it can run Python code."""

from typing import Any

import pytest
from django.db import migrations, models, transaction

from syzygy import Stage
from syzygy.database.rows import loops
from syzygy.operations import for_each_batch
from tests.support.books import Books
from tests.support.commands import migrate, run
from tests.support.diagnostics import refused_with
from tests.support.interference import Killed, before_statement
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
    assert 'Add "atomic = False" to the Migration class.' in str(raised.value)

    books.correct(
        migrations.RunPython(mark_titles_in_batches),
        atomic=False,
        stage=Stage.POST_DEPLOY,
    )
    migrate()

    assert applied() == ["0001", "0002"]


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
