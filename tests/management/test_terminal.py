"""What commands print to a terminal, or to a stream that can't encode a character."""

import re
from io import BytesIO, TextIOWrapper

import pytest
from django.core.management import call_command, load_command_class
from django.db import migrations
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.terminal import Terminal


def test_only_the_first_line_and_the_labels_have_colors(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(migrations.RenameField("book", "title", "name"))
    screen = Terminal()
    monkeypatch.setattr("sys.stderr", screen)
    monkeypatch.setattr("django.core.management.color.supports_color", lambda: True)
    monkeypatch.setattr("django.db.connections.close_all", lambda: None)
    command = load_command_class("syzygy", "migrate")

    with pytest.raises(SystemExit, match="1"):
        command.run_from_argv(["manage.py", "migrate", "--pre-deploy", "--skip-checks"])

    # Colored text starts with a code such as \x1b[31;1m (red) and ends with \x1b[0m.
    headline, _, details = screen.getvalue().partition("\x1b[0m\n")
    assert headline == "\x1b[31;1mCommandError: shop.0002_step was rejected."
    colored = re.findall(r"\x1b\[[\d;]+m(.+?)\x1b\[0m", details)
    assert colored == ["error[rename-field]:", "help:", *["note:"] * 3]
    assert details.endswith("Nothing was applied.\n")


@pytest.mark.parametrize("command", ["check_migrations", "migrate"])
def test_character_that_the_stream_cannot_encode_is_escaped(
    books: Books, command: str
) -> None:
    """Both commands print the migration's name, which isn't ASCII."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(
        migrations.RunSQL(""),
        migrations.AlterField("book", "pages", IntegerField(null=True)),
        name="gr\xf6\xdfe",
    )
    buffer = BytesIO()
    stream = TextIOWrapper(buffer, encoding="ascii", write_through=True)

    call_command(command, stdout=stream)

    assert rb"0002_gr\xf6\xdfe" in buffer.getvalue()
    assert stream.errors == "strict"
