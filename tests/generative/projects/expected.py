"""Failures that are known, and too rare to be worth fixing."""

import re

from tests.generative.projects.generate import Release

# Each pattern is matched against a release's edits, commands and failure, on one line.
REASONS = {
    r"Rename (\w+\.\w+) to .* Proxy\d+ refers to \1,": (
        "A model is renamed and its proxy is deleted. Django doesn't update the "
        "proxy's base, and we delete the proxy in a later file than the rename."
    ),
    r"Rename (\w+)\..* makemigrations \w+ .* It depends on \1\.": (
        "A rename is postponed with a removal, and a later run of makemigrations "
        "writes a file that depends on it. Each run only warns about its own files, so "
        "it's left to check_migrations to report that these need two releases."
    ),
}


def find_reason(release: Release, failure: str) -> str | None:
    """Return why a release's failure is expected, or ``None`` if it isn't."""
    text = " ".join(f"{release.describe()} {failure}".split())
    for pattern, reason in REASONS.items():
        if re.search(pattern, text, re.IGNORECASE):
            return reason
    return None
