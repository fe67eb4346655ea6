"""Make a test's apps count as third-party without installing them."""

from collections.abc import Callable

import pytest


def set_third_party(
    monkeypatch: pytest.MonkeyPatch, test: Callable[[str], bool]
) -> None:
    """Treat an app as third-party if ``test`` returns true for its label."""
    for module in "syzygy.third_party", "syzygy.conf":
        monkeypatch.setattr(f"{module}.is_third_party", test)
