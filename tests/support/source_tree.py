"""Give the "shop" app source files besides its migrations."""

from pathlib import Path

import pytest
from django.apps import apps

from tests.support.project import Project


def write_source(
    project: Project, patch: pytest.MonkeyPatch, name: str, content: bytes
) -> Path:
    """Write a file, such as "shop/stock.py", in a source tree that holds the app."""
    root = project.folder.resolve() / "source"
    path = root / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    shop = apps.get_app_config("shop")
    patch.setattr(shop, "name", "shop")
    patch.setattr(shop, "path", str(root / "shop"))
    return path
