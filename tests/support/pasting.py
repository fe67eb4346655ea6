"""Apply the settings and the edits that a message suggests."""

import re
from collections.abc import Mapping
from textwrap import dedent, indent
from typing import Any

from tests.support.books import Books


def paste(name: str, message: str, settings: Any) -> None:
    """Run a message's code for this setting, as if pasted at the end of settings.py."""
    [lines] = re.findall(rf"\n((?: +from .*\n)? +{name} \|?= [^}}]*}})", message)
    namespace = {name: getattr(settings, name)} if hasattr(settings, name) else {}
    exec(dedent(lines), namespace)
    setattr(settings, name, namespace[name])


def paste_into_migration(books: Books, name: str, lines: str) -> None:
    """Add lines to a migration's class, right above its operations."""
    source = books.project.path("shop", name).read_text()
    start = "    operations = ["
    pasted = indent(dedent(lines).strip(), "    ")
    source = source.replace(start, f"{pasted}\n{start}", 1)
    books.project.write("shop", name, f"from syzygy import Stage\n{source}")
    books.project.forget("shop", name)


def paste_offer(books: Books, edits: Mapping[int, str]) -> None:
    """Make the edits that ``read_offer()`` found in a message."""
    for number, lines in edits.items():
        paste_into_migration(books, f"{number:04}_step", lines)
