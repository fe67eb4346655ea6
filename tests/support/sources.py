"""Write ``Book`` migrations as source code."""

from tests.support.books import Books
from tests.support.splits import read_files

SOURCE = """\
from django.db import migrations, models
from syzygy import Stage
from syzygy.operations import Backfill, ConvertFields, RequiredStop
{head}
class Migration(migrations.Migration):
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


def split_as_advised(
    books: Books, message: str, operations: list[str], head: str = ""
) -> None:
    """Replace the second migration with the files that ``message`` suggests."""
    files = read_files(message)
    assert files, message
    for number, (attributes, positions) in enumerate(files, start=2):
        selected = ", ".join(operations[position] for position in positions)
        write(books, number, selected, "; ".join(attributes), head)
