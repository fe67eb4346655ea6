"""``tests/README.rst`` has a working example and a complete map."""

from typing import Any

from tests.support import ROOT
from tests.support.books import Books
from tests.support.example_shop import find_blocks

README = (ROOT / "tests" / "README.rst").read_text()


def test_annotated_test_passes(books: Books) -> None:
    [source] = [
        code for language, _, code in find_blocks(README) if language == "python"
    ]
    module: dict[str, Any] = {}
    exec(source, module)

    module["test_removed_column_stays_until_after_the_rollout"](books)


def test_map_lists_every_folder() -> None:
    folders = [path.parent.name for path in ROOT.glob("tests/*/__init__.py")]

    assert [name for name in folders if f" {name}/" not in README] == []
