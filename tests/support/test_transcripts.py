"""A transcript captures any change in what a command prints or does."""

from pathlib import Path

import pytest

from tests.support import transcripts
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.databases import empty_database
from tests.support.sources import write

pytestmark = pytest.mark.slow


def record_migrate(books: Books, path: Path, operations: str, *options: str) -> str:
    """Run ``migrate`` in a new process, with these operations as the only ones pending.

    Return its transcript.
    """
    empty_database("default")
    migrate("shop", "0001")
    write(books, 2, operations, head="import sys")
    books.project.run("migrate", *options, **{transcripts.FILE: str(path)})
    return path.read_text()


@pytest.mark.parametrize(
    ("old", "new"),
    [("", ""), ("= 'a'", "= 'c'"), ('["b"]', '["c"]'), ("exit(7)", "exit(8)")],
    ids=["nothing", "statement", "parameter", "status"],
)
def test_transcript_has_what_a_command_does(
    books: Books, tmp_path: Path, old: str, new: str
) -> None:
    """Transcripts differ if, and only if, the migration's source was edited."""
    books.deploy()
    operations = """
        migrations.RunSQL("UPDATE shop_book SET title = 'a'"),
        migrations.RunSQL([("UPDATE shop_book SET title = %s", ["b"])]),
        migrations.RunPython(lambda *_: sys.exit(7), migrations.RunPython.noop),
    """

    before = record_migrate(books, tmp_path / "before", operations)
    after = record_migrate(books, tmp_path / "after", operations.replace(old, new))

    assert (before == after) == (old == new)


@pytest.mark.parametrize("option", ["--plan", "--pre-deploy"], ids=["output", "error"])
def test_transcript_has_each_word(books: Books, tmp_path: Path, option: str) -> None:
    books.deploy()
    rename = 'migrations.RenameField("book", "title", "name")'

    before = record_migrate(books, tmp_path / "before", rename, option)
    after = record_migrate(
        books, tmp_path / "after", rename.replace('"name', '"word'), option
    )

    assert "Rename field title on book to name" in before
    assert "Rename field title on book to word" in after
