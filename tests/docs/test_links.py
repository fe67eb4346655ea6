"""The pages render with docutils alone, as on GitHub, and their links lead somewhere.

The links are plain ones, so Sphinx doesn't check them.
"""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from docutils import nodes
from docutils.core import publish_doctree

from tests.support import ROOT

PAGES = sorted([*ROOT.glob("*.rst"), *ROOT.glob("docs/*.rst")])
# It takes its text from the docstrings, which only Sphinx can do.
API_REFERENCE = ROOT / "docs" / "api.rst"
ERROR_LEVEL = 2  # Docutils calls this level a warning.


@cache
def render(page: Path) -> Any:
    """Return the tree of a page. It keeps the messages of docutils, and prints none."""
    settings = {"warning_stream": False, "halt_level": 5, "syntax_highlight": "none"}
    return publish_doctree(page.read_text(), settings_overrides=settings)


def name_page(page: Path) -> str:
    return str(page.relative_to(ROOT))


@pytest.mark.parametrize("page", sorted({*PAGES} - {API_REFERENCE}), ids=name_page)
def test_page_needs_no_sphinx(page: Path) -> None:
    document = render(page)
    messages = [*document.parse_messages, *document.transform_messages]
    assert [each.astext() for each in messages if each["level"] >= ERROR_LEVEL] == []


@pytest.mark.parametrize("page", PAGES, ids=name_page)
def test_each_link_leads_to_its_anchor(page: Path) -> None:
    broken = []
    for reference in render(page).findall(nodes.reference):
        address = reference.get("refuri", "")
        if not address or re.match(r"\w+:", address):
            continue  # Docutils has resolved it, or it leads to another site.
        name, _, anchor = address.partition("#")
        target = (page.parent / name).resolve() if name else page
        if not target.exists() or (anchor and anchor not in render(target).ids):
            broken.append(address)
    assert broken == []


def test_index_lists_each_page() -> None:
    index = ROOT / "docs" / "index.rst"
    listed = re.findall(r"^- `[^`]*<([\w-]+\.rst)>`__", index.read_text(), re.MULTILINE)
    names = {page.name for page in ROOT.glob("docs/*.rst")}
    assert sorted(listed) == sorted(names - {index.name})
