"""Commands wrap their prose at a terminal, and nothing in a log."""

from __future__ import annotations

import json
from io import BytesIO, StringIO, TextIOWrapper

import pytest
from django.core.management import call_command, load_command_class
from django.db.models import IntegerField

from syzygy.utils.terminal import wrap
from tests.support.books import Books
from tests.support.sources import write

WIDTH = 50
RENAME = 'm.RenameField("book", "title", "name")'
PROSE = "A sentence that is long enough to need a second line"


class Screen(StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture
def shop(books: Books, monkeypatch: pytest.MonkeyPatch) -> Books:
    monkeypatch.setenv("COLUMNS", str(WIDTH))
    books.deploy("'a', 1", pages=IntegerField(null=True))
    return books


def check_migrations(stdout: StringIO, *arguments: str) -> str:
    with pytest.raises(SystemExit):
        call_command("check_migrations", *arguments, stdout=stdout)
    return stdout.getvalue()


def test_only_text_at_a_terminal_is_wrapped(shop: Books) -> None:
    write(shop, 2, RENAME)
    log = check_migrations(StringIO())
    screen = check_migrations(Screen())
    assert "the old column name, and the new release the new one.\n" in log
    assert "    The old release needs the old column name, and\n      the new" in screen
    assert screen.split() == log.split()
    for name in ("github", "gitlab", "markdown"):
        for_machines = check_migrations(Screen(), "--format", name)
        assert for_machines == check_migrations(StringIO(), "--format", name)


def test_only_the_headline_of_a_refusal_is_red(
    shop: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(shop, 2, RENAME)
    screen = Screen()
    monkeypatch.setattr("sys.stderr", screen)
    monkeypatch.setattr("django.core.management.color.supports_color", lambda: True)
    monkeypatch.setattr("django.db.connections.close_all", lambda: None)
    command = load_command_class("syzygy", "migrate")
    with pytest.raises(SystemExit, match="1"):
        command.run_from_argv(["manage.py", "migrate", "--pre-deploy", "--skip-checks"])
    headline, _, details = screen.getvalue().partition("\x1b[0m\n")
    assert headline == "\x1b[31;1mCommandError: shop.0002_step: no stage is safe."
    assert "\x1b" not in details
    assert "the old column name, and\n      the new" in details
    assert details.endswith("Nothing was applied.\n")


def test_sql_of_a_plan_is_not_wrapped(shop: Books) -> None:
    sql = f"update shop_book\nset title = '\n{PROSE}.\n' where pages = 1"
    write(shop, 2, f'm.RunSQL({json.dumps(sql)}, "")')
    screen = Screen()
    call_command("migrate", "--plan", verbosity=2, stdout=screen)
    assert f"{PROSE}.\n" in screen.getvalue()


@pytest.mark.parametrize(
    ("before", "code", "after"),
    [
        (f"{PROSE}: ", "migrate --pre-deploy --undo 12 --database other", ""),
        (f"{PROSE}: ", "GRANT TRIGGER ON shop_book TO the_login_of_migrate;", ""),
        (f"{PROSE}. Run ", '"migrate shop 0002_step --database other"', " again."),
        (f"{PROSE}. Run ", "migrate --pre-deploy --allow-long-locks", " again."),
        (f"{PROSE}. Set ", "stage = Stage.PRE_DEPLOY", " in it."),
        (f"{PROSE}. Use ", 'Backfill("book", "pages", value=F("id"))', " there."),
        (f"{PROSE} in ", "/srv/my project/shop-app/0002_step.py", ":"),
        ("", "my project/shop/0002_step.py:12:", f" {PROSE}"),
        ("    ", "# syzygy: ignore[rename-field, wrong-stage] Your reason.", ""),
        ("", 'MIGRATION_STAGES_BASELINE = {"a": "0001_initial", "b": "0002_b"}', ""),
        (f"{PROSE}:\n  ", "select id, title\nfrom shop_book where pages > 1", ""),
    ],
)
def test_code_is_never_broken(before: str, code: str, after: str) -> None:
    for width in range(10, 70):
        wrapped = "\n".join(wrap(f"{before}{code}{after}", width))
        assert code in wrapped
        assert PROSE not in wrapped or width >= len(PROSE)


@pytest.mark.parametrize("command", ["check_migrations", "migrate"])
def test_character_that_the_stream_lacks_is_escaped(shop: Books, command: str) -> None:
    write(shop, 2, 'm.AlterField("book", "pages", models.IntegerField(null=True))')
    path = shop.project.path("shop", "0002_step")
    source = path.read_text().replace("operations = [", 'operations = [m.RunSQL(""), ')
    shop.project.write("shop", "0002_gr\xf6\xdfe", source)
    path.unlink()
    buffer = BytesIO()
    stream = TextIOWrapper(buffer, encoding="ascii", write_through=True)
    call_command(command, stdout=stream)
    assert rb"0002_gr\xf6\xdfe" in buffer.getvalue()
    assert stream.errors == "strict"
