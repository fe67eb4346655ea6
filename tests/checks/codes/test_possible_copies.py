"""One line names a data migration beside a drop, even if no copy can be traced."""

from __future__ import annotations

import pytest
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.commands import check_migrations, migrate, refusal
from tests.support.diagnostics import find_diagnostics, find_warnings
from tests.support.sources import write
from tests.support.sql import column, execute

LINE = "This deployment has both a data migration"
PRE_DEPLOY = "stage = Stage.PRE_DEPLOY"
POST_DEPLOY = "stage = Stage.POST_DEPLOY"
IGNORE = "# syzygy: ignore[copy-then-drop]"
ADD = 'm.AddField("book", "total", models.IntegerField(null=True))'
DROP = 'm.RemoveField("book", "pages")'
FORGET = f"m.SeparateDatabaseAndState(state_operations=[{DROP}])"
DROP_BY_SQL = 'm.RunSQL("ALTER TABLE shop_book DROP COLUMN pages", "")'
COPY = 'm.RunSQL("UPDATE shop_book SET total = pages", "")'
UPDATE = 'm.RunSQL("UPDATE shop_book SET title = title", "")'
PYTHON = "m.RunPython(lambda apps, editor: None, m.RunPython.noop)"
CONVERT = (
    'ConvertFields("book", {"total": models.F("pages")}, {"pages": models.F("total")})'
)
COPYING_ADDITION = """
class AddField(m.AddField):
    def database_forwards(self, label, editor, *states):
        super().database_forwards(label, editor, *states)
        editor.execute("UPDATE shop_book SET total = pages")
"""

Files = list[tuple[str, ...]]


def write_rollout(books: Books, files: Files) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    for number, file in enumerate(files, start=2):
        write(books, number, *file)


@pytest.mark.parametrize(
    "files",
    [
        [(PYTHON, PRE_DEPLOY), (UPDATE, POST_DEPLOY), (DROP,)],
        [(ADD,), (ADD[2:].replace("total", "sum"), "", COPYING_ADDITION), (DROP,)],
        [(ADD,), (f"{FORGET}, {COPY}, {DROP_BY_SQL}", POST_DEPLOY)],
    ],
    ids=["unrelated", "subclass", "after leaving the state"],
)
def test_one_line_names_both(books: Books, files: Files) -> None:
    write_rollout(books, files)
    report = check_migrations()
    assert "no errors" in report
    assert not find_warnings(report, "copy-then-drop")
    [note] = find_diagnostics(report, "note", "copy-then-drop")
    _, line, *_ = note.splitlines()
    assert LINE in line
    assert "shop.0003_step" in line
    assert "shop.book.pages" in line
    assert line in check_migrations("--format=github").partition("::notice::")[2]
    [warning] = find_warnings(migrate("--pre-deploy"), "copy-then-drop")
    assert line in warning


@pytest.mark.parametrize(
    "files",
    [
        [("RequiredStop()",), (DROP,)],
        [(f"{ADD}, {CONVERT}, {DROP}",), ('m.RemoveField("book", "title")',)],
        [(UPDATE, PRE_DEPLOY), (f"{ADD}, {CONVERT}, {DROP}",)],
        [(FORGET,), (DROP_BY_SQL,)],
        [(UPDATE, f"{PRE_DEPLOY}  {IGNORE}"), (DROP,)],
        [(UPDATE, PRE_DEPLOY), (DROP, IGNORE)],
    ],
    ids=["stop", "conversion", "converted", "ddl", "ignored code", "ignored drop"],
)
def test_no_line(books: Books, files: Files) -> None:
    write_rollout(books, files)
    assert LINE not in check_migrations() + migrate("--pre-deploy")


def test_refused_copy_loses_nothing_if_the_old_release_is_stopped(books: Books) -> None:
    write_rollout(books, [(ADD,), (COPY, PRE_DEPLOY), (DROP,)])
    message = refusal()
    assert LINE not in message + check_migrations()
    assert "Just delaying the drop won't help" in message
    assert "avoid data loss by stopping the old release" in message
    execute("UPDATE shop_book SET pages = 7")
    migrate()
    assert column("total") == [7]
