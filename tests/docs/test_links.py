"""The pages render with docutils alone, as on GitHub, and have no broken links.

Sphinx doesn't check these links, because they're plain URLs rather than references.
"""

import re
from pathlib import Path

import pytest
from docutils import nodes

from tests.support import ROOT
from tests.support.pages import render

PAGES = sorted([*ROOT.glob("*.rst"), *ROOT.glob("docs/*.rst")])
# This page includes the docstrings, which only Sphinx can do.
API_REFERENCE = ROOT / "docs" / "api.rst"
WARNING_LEVEL = 2


def name_page(page: Path) -> str:
    return str(page.relative_to(ROOT))


@pytest.mark.parametrize("page", sorted({*PAGES} - {API_REFERENCE}), ids=name_page)
def test_page_renders_without_sphinx(page: Path) -> None:
    document = render(page)

    messages = [*document.parse_messages, *document.transform_messages]
    assert [each.astext() for each in messages if each["level"] >= WARNING_LEVEL] == []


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
