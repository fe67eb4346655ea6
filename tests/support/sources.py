"""Write migrations of the books as text, and read what the commands say about them."""

from __future__ import annotations

from contextlib import suppress
from io import StringIO

import pytest
from django.core.management import CommandError, call_command

from tests.support.books import Books, applied, migrate
from tests.support.splits import read_files

SOURCE = """\
from django.db import migrations as m, models
from syzygy import Stage
from syzygy.operations import Backfill, ConvertFields, RequiredStop
{head}
class Migration(m.Migration):
    {attributes}
    dependencies = [("shop", "{previous:04}_step")]
    operations = [{operations}]
"""


def write(
    books: Books, number: int, operations: str, attributes: str = "", head: str = ""
) -> None:
    """Write the migration of this number, or replace it."""
    name = f"{number:04}_step"
    source = SOURCE.format(
        head=head, attributes=attributes, previous=number - 1, operations=operations
    )
    books.project.write("shop", name, source)
    books.project.forget("shop", name)


def remove(books: Books, *numbers: int) -> None:
    """Delete the migrations of these numbers, as checking out an older commit does."""
    for number in numbers:
        books.project.path("shop", f"{number:04}_step").unlink()


def check_migrations(*arguments: str) -> str:
    """Return the report of the command."""
    output = StringIO()
    with suppress(SystemExit):
        call_command("check_migrations", *arguments, stdout=output)
    return output.getvalue()


def refusal() -> str:
    """Return the message with which ``migrate --pre-deploy`` applies nothing."""
    before = applied()
    with pytest.raises(CommandError) as error:
        migrate("--pre-deploy")
    assert applied() == before
    return str(error.value)


def split_as_advised(
    books: Books, message: str, operations: list[str], head: str = ""
) -> None:
    """Replace the second migration with the files that a message lists."""
    files = read_files(message)
    assert files, message
    for number, (attributes, positions) in enumerate(files, start=2):
        selected = ", ".join(operations[position] for position in positions)
        write(books, number, selected, "; ".join(attributes), head)


def check() -> str:
    output = StringIO()
    call_command("check", tags=["syzygy"], stdout=output, stderr=output)
    return output.getvalue()


def run_plan(*arguments: str) -> tuple[str, str, int]:
    """Return the output of a plan, its error, and its exit status."""
    output = StringIO()
    try:
        call_command("migrate", "--plan", *arguments, stdout=output, short_errors=True)
    except CommandError as error:
        return output.getvalue(), str(error), error.returncode
    return output.getvalue(), "", 0
