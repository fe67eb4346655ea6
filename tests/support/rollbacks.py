"""Name the target of a rollback, and read the rollback commands in some advice."""

import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager

from django.db import connections

from syzygy.database.journal import releases
from syzygy.database.journal.loader import Loader
from tests.support.books import Books


def old_release(rollout: int | None = None, alias: str = "default") -> str:
    """Return the fingerprint of the release before a rollout, by default the last one.

    This is a shortcut for tests, which know that each of their releases went live. A
    real pipeline saves the name from the live release instead.
    """
    loader = Loader(connections[alias])
    rollouts = loader.journal.get_since(rollout or 0)
    if not rollouts:
        return releases.get_fingerprint(releases.find_applied(loader))
    later = rollouts if rollout else rollouts[-1:]
    newer = {key for record in later for key in record.migrations}
    candidates = [
        release
        for release in reversed(releases.read_releases(loader.journal))
        if newer.isdisjoint(release.migrations)
    ]
    return max(candidates, key=lambda release: len(release.migrations)).fingerprint


def read_next_command(next_step: str) -> list[str] | None:
    """Return the arguments of the command that has to be run to finish a job."""
    match = re.search(r'run "migrate([^"]*)" (from|and then) ', next_step)
    return shlex.split(match[1]) if match else None


def find_commands(text: str) -> list[list[str]]:
    """Return the arguments of each ``--rollback-to`` command that some text advises."""
    commands = re.findall(r'\bmigrate ([^"\n]*--rollback-to [^"\n]+)', text)
    return [shlex.split(command) for command in commands]


@contextmanager
def without(books: Books, *names: str) -> Iterator[None]:
    """Check out a commit that doesn't have some migrations, like "shop.0002_step"."""
    paths = [books.project.path(*name.split(".")) for name in names]
    for path in paths:
        path.rename(path.with_suffix(".txt"))
    yield
    for path in paths:
        path.with_suffix(".txt").rename(path)
