"""Write ``Book`` migrations as source code and read what commands report about them."""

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
    """Write or replace the migration with this number."""
    name = f"{number:04}_step"
    source = SOURCE.format(
        head=head, attributes=attributes, previous=number - 1, operations=operations
    )
    books.project.write("shop", name, source)
    books.project.forget("shop", name)


def remove(books: Books, *numbers: int) -> None:
    """Delete the migrations with these numbers, as if checking out an older commit."""
    for number in numbers:
        books.project.path("shop", f"{number:04}_step").unlink()


def check_migrations(*arguments: str) -> str:
    """Run ``check_migrations`` and return its output, even if it finds errors."""
    output = StringIO()
    with suppress(SystemExit):
        call_command("check_migrations", *arguments, stdout=output)
    return output.getvalue()


def refusal() -> str:
    """Assert that ``migrate --pre-deploy`` applies nothing, and return its error."""
    before = applied()
    with pytest.raises(CommandError) as error:
        migrate("--pre-deploy")
    assert applied() == before
    return str(error.value)


def split_as_advised(
    books: Books, message: str, operations: list[str], head: str = ""
) -> None:
    """Replace the second migration with the files that ``message`` suggests."""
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
    """Run ``migrate --plan`` and return its output, error message and exit status."""
    output = StringIO()
    try:
        call_command("migrate", "--plan", *arguments, stdout=output, short_errors=True)
    except CommandError as error:
        return output.getvalue(), str(error), error.returncode
    return output.getvalue(), "", 0
