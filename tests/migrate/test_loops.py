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

committed_titles: list[str] = []


def get_books(apps: Any, schema_editor: Any) -> Any:
    return apps.get_model("shop", "Book").objects.using(schema_editor.connection.alias)


def mark_titles(apps: Any, schema_editor: Any) -> None:
    """Append "!" to each unmarked title. Doing that twice would show."""

    def mark(batch: Any) -> None:
        for book in batch:
            book.title = f"{book.title[:5]}!"  # "rehearse" generates long titles.
            book.is_marked = True
            book.save()

    for_each_batch(get_books(apps, schema_editor).filter(is_marked=False), mark)


def unmark_titles(apps: Any, schema_editor: Any) -> None:
    def unmark(batch: Any) -> None:
        for book in batch:
            book.title = book.title[:-1]
            book.is_marked = False
            book.save()

    for_each_batch(get_books(apps, schema_editor).filter(is_marked=True), unmark)


def leave_unmarked(apps: Any, schema_editor: Any) -> None:
    books = get_books(apps, schema_editor).filter(is_marked=False)
    for_each_batch(books, lambda batch: batch.update(title="Emma"))


def kill() -> None:
    raise Killed


@pytest.fixture
def unmarked_books(books: Books) -> Books:
    """Deploy the unmarked books "a", "b" and "c". Each batch has a single row."""
    books.deploy(is_marked=models.BooleanField(default=False))
    for title in "abc":
        books.insert(title=title, is_marked=False)
    books.monkeypatch.setattr(loops, "LARGEST_BATCH", 1)
    return books


def test_interrupted_migration_resumes_without_a_journal(unmarked_books: Books) -> None:
    unmarked_books.add(
        migrations.RunPython(mark_titles), atomic=False, stage=Stage.POST_DEPLOY
    )

    with (
        before_statement(r"SELECT .*shop_book...id. > ", kill),
        pytest.raises(Killed),
    ):
        migrate()

    assert column("title") == ["a!", "b", "c"]
    assert applied() == ["0001"]

    # No position is stored, so the rerun also finds a row that's unfinished again.
    execute("UPDATE shop_book SET title = 'z', is_marked = FALSE WHERE id = 1")
    migrate()

    assert column("title") == ["z!", "b!", "c!"]


def test_result_is_the_same_as_with_django(unmarked_books: Books) -> None:
    unmarked_books.add(
        migrations.RunPython(mark_titles), atomic=False, stage=Stage.POST_DEPLOY
    )

    migrate("--pre-deploy")
    assert column("title") == ["a", "b", "c"]
    migrate()

    assert column("title") == ["a!", "b!", "c!"]
    unmarked_books.assert_same_as_django()


def test_only_the_migrated_database_changes(unmarked_books: Books) -> None:
    unmarked_books.add(
        migrations.RunPython(mark_titles), atomic=False, stage=Stage.POST_DEPLOY
    )

    migrate("--database", "other")

    assert column("title", "other") == ["a!", "b!", "c!"]
    assert column("title") == ["a", "b", "c"]


def test_interrupted_reverse_function_resumes(unmarked_books: Books) -> None:
    unmarked_books.add(
        migrations.RunPython(mark_titles, unmark_titles),
        atomic=False,
        stage=Stage.POST_DEPLOY,
    )
    migrate()

    with (
        before_statement(r"SELECT .*shop_book...id. > ", kill),
        pytest.raises(Killed),
    ):
        migrate("shop", "0001")
    assert column("title") == ["a", "b!", "c!"]
    migrate("shop", "0001")

    assert column("title") == ["a", "b", "c"]
    assert applied() == ["0001"]


def test_atomic_migration_is_refused_until_it_follows_the_advice(books: Books) -> None:
    books.deploy(is_marked=models.BooleanField(default=False))
    books.add(migrations.RunPython(mark_titles), stage=Stage.POST_DEPLOY)

    with refused_with("batches-in-transaction") as raised:
        migrate()
    assert 'Add "atomic = False" to the Migration class.' in str(raised.value)

    books.correct(
        migrations.RunPython(mark_titles), atomic=False, stage=Stage.POST_DEPLOY
    )
    migrate()

    assert applied() == ["0001", "0002"]


def create_emma(apps: Any, schema_editor: Any) -> None:
    get_books(apps, schema_editor).create(title="Emma")
    transaction.on_commit(
        lambda: committed_titles.append("Emma"), schema_editor.connection.alias
    )


def test_atomic_squash_that_creates_the_table(books: Books) -> None:
    """``squashmigrations`` doesn't keep ``atomic = False``."""
    books.deploy(is_marked=models.BooleanField(default=False))
    books.add(migrations.RunPython(create_emma), stage=Stage.PRE_DEPLOY)
    books.add(migrations.RunPython(mark_titles), atomic=False, stage=Stage.POST_DEPLOY)
    migrate("shop", "zero")
    run("squashmigrations", "shop", "0003", "--noinput", "--squashed-name", "all")
    assert "atomic" not in books.project.path("shop", "0001_all").read_text()
    committed_titles.clear()

    output = migrate()

    assert "Applying shop.0001_all" in output
    assert column("title") == ["Emma!"]
    assert committed_titles == ["Emma"]


def test_rehearsal_passes(unmarked_books: Books) -> None:
    unmarked_books.add(
        migrations.RunPython(mark_titles, unmark_titles),
        atomic=False,
        stage=Stage.POST_DEPLOY,
    )

    run("rehearse", "--rollback")

    assert column("title") == ["a", "b", "c"]


def test_rehearsal_finds_an_unfinished_row(unmarked_books: Books) -> None:
    unmarked_books.add(
        migrations.RunPython(leave_unmarked), atomic=False, stage=Stage.POST_DEPLOY
    )

    output = run("rehearse", status=1)

    assert "still matches the queryset" in " ".join(output.split())


def test_progress_is_shown(unmarked_books: Books) -> None:
    unmarked_books.add(
        migrations.RunPython(mark_titles), atomic=False, stage=Stage.POST_DEPLOY
    )
    unmarked_books.monkeypatch.setattr("syzygy.utils.output.LOG_PROGRESS_EVERY", 0)

    output = migrate()

    assert "shop_book: 0 of 3 rows" in output
    assert "shop_book: 2 of 3 rows" in output


def add_sequels(apps: Any, schema_editor: Any) -> None:
    books = get_books(apps, schema_editor)
    for book in books.filter(is_marked=False).select_for_update():
        books.create(title=f"{book.title}2")


def test_plain_loop_can_insert_into_its_table_as_advised(unmarked_books: Books) -> None:
    unmarked_books.add(
        migrations.RunPython(add_sequels, migrations.RunPython.noop),
        stage=Stage.POST_DEPLOY,
    )

    assert "no errors or warnings" in run("check_migrations")
    migrate()

    titles = [title for (title,) in query("SELECT title FROM shop_book ORDER BY title")]
    assert titles == ["a", "a2", "b", "b2", "c", "c2"]
