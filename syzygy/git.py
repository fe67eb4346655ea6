"""Which migrations are new since a git commit."""

import ast
import logging
import os
import subprocess
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from importlib import import_module
from pathlib import Path

from django.core.management import CommandError
from django.db.migrations import Migration
from django.db.migrations.loader import MigrationLoader

from syzygy.stages.ordering import Key

logger = logging.getLogger("syzygy")


def find_new(migrations: Collection[Key], ref: str) -> set[Key]:
    """Return those of the migrations whose files the commit lacks.

    Files that aren't committed yet count, those that git ignores don't: a virtual environment in
    the checkout has migrations, too. Raises ``CommandError`` for an unknown commit, or where there
    is no repository.
    """
    try:
        commit = run_git("rev-parse", "--verify", "--end-of-options", f"{ref}^{{commit}}").strip()
    except CommandError as error:
        fix = "Name another one."
        remote, _, branch = ref.partition("/")
        if branch and remote in run_git("remote").split():
            fix = f'Run "git fetch {remote} {branch}:refs/remotes/{ref}", or name another one.'
        elif run_git("rev-parse", "--is-shallow-repository").strip() == "true":
            fix = 'This clone is shallow. Run "git fetch --unshallow".'
        message = f'--since: there is no commit "{ref}". {fix}'
        raise CommandError(message, returncode=2) from error
    before = run_git("ls-tree", "-rz", "--full-tree", "--name-only", commit).split("\0")
    now = run_git("ls-files", "-zco", "--exclude-standard", "--full-name", ":/").split("\0")
    return _find_files(migrations, {*now} - {*before}).keys() & migrations


def find_edited(migrations: Mapping[Key, Migration], ref: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the path of what was edited or deleted since the commit.

    Only the apps of these migrations count, and no comments. What a squashed one replaces may go.
    """
    try:
        start = run_git("merge-base", ref, "HEAD").strip()  # Others may have added some since.
    except CommandError:
        logger.warning("Edited migrations aren't checked: git finds no merge base with %s.", ref)
        return
    names = run_git("diff", "--name-only", "--no-renames", "--diff-filter=DM", "-z", start)
    top, files = top_level(), _find_files(migrations, names.split("\0"))
    before = {key: run_git("show", f"{start}:{name}") for key, name in files.items()}
    squashed = [text for text in before.values() if " replaces = " in text]
    replaced = str([*squashed, *(each.replaces for each in migrations.values())])
    for key, text in before.items():
        path = top / files[key]
        with suppress(SyntaxError):  # Nobody has applied that one.
            now = path.read_text("utf-8") if key in migrations else ""
            is_same = ast.dump(ast.parse(now)) == ast.dump(ast.parse(text))
            if not (is_same or text in squashed or key[1] in replaced):
                yield ".".join(key), str(path)


def _find_files(migrations: Iterable[Key], names: Iterable[str]) -> dict[Key, str]:
    """Return which of these files of the repository are migrations of the same apps."""
    top = top_level()
    packages = {MigrationLoader.migrations_module(label)[0]: label for label, _ in migrations}
    labels = {Path(*import_module(p or "").__path__).resolve(): a for p, a in packages.items()}
    return {
        (labels[path.parent], path.stem): name
        for name in names
        if (path := (top / name).resolve()).parent in labels
        if path.suffix == ".py" and path.stem[0] not in "_~"  # As Django has it.
    }


def top_level() -> Path:
    """Return the top folder of the repository that the current folder belongs to."""
    return Path(run_git("rev-parse", "--show-toplevel").rstrip("\n"))


def run_git(*arguments: str) -> str:
    """Return what git prints. Raises ``CommandError`` with the first line of its complaint."""
    # In a hook these name the repository as seen from its top, where nobody needs to be.
    environment = {key: value for key, value in os.environ.items() if key[:4] != "GIT_"}
    command = ["git", *arguments]
    try:
        done = subprocess.run(command, capture_output=True, check=False, env=environment)  # noqa: S603
    except FileNotFoundError as error:
        raise CommandError("git isn't installed.", returncode=2) from error
    if done.returncode:
        complaint, _, _ = done.stderr.decode(errors="replace").strip().partition("\n")
        raise CommandError(f"git {arguments[0]}: {complaint}", returncode=2)
    return done.stdout.decode(errors="surrogateescape")
