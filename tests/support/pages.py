"""Parse the documentation's pages with docutils alone, as GitHub does."""

from functools import cache
from pathlib import Path
from typing import Any

from docutils.core import publish_doctree


@cache
def render(page: Path) -> Any:
    """Return a page's document tree, which keeps warnings instead of printing them."""
    settings = {"warning_stream": False, "halt_level": 5, "syntax_highlight": "none"}
    return publish_doctree(page.read_text(), settings_overrides=settings)
