"""The documentation is run: its examples are written to files, its commands give its outputs.

Each page starts from the shop in ``docs/examples/shop``, with its database and a git repository.
So does what follows a comment ``.. A fresh shop.`` in a page. There,

- a Python block is the file that its caption names, or a part of it: then its classes replace
  those of the same name;
- the lines of a ``console`` block that begin with ``$`` are run. What they print has to be what
  the block shows, in which ``...`` stands for anything;
- of other blocks, such as YAML, the commands of ``manage.py`` are run.
"""

from __future__ import annotations

import ast
import doctest
import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent

import pytest
from django.utils import timezone

from syzygy import conf
from tests.conftest import ROOT
from tests.plugin import require_program
from tests.processes import ForkServer
from tests.settings import VENDOR

PAGES = [*sorted((ROOT / "docs").glob("*.rst")), ROOT / "README.rst", ROOT / "CONTRIBUTING.rst"]
# The commands of these pages need servers. Other tests run them.
WITH_SERVERS = {"clusters", "traffic"}
STORIES = {
    f"{page.stem}-{number}": story
    for page in PAGES
    if page.stem not in WITH_SERVERS
    for number, story in enumerate(page.read_text().split("\n.. A fresh shop.\n"))
    if "python manage.py" in story
}
BLOCK = re.compile(
    r"^(?P<indent> *)\.\. code-block:: (?P<language>\w+)\n"
    r"(?: +:caption: (?P<caption>.+)\n)?"
    r"(?P<text>(?:\n|(?P=indent)   .*\n)+)",
    re.MULTILINE,
)


def find_blocks(story: str) -> Iterator[tuple[str, str, str]]:
    for block in BLOCK.finditer(story):
        yield block["language"], block["caption"], dedent(block["text"]).strip() + "\n"


class Shop:
    """A copy of the shop."""

    def __init__(self, source: Path, folder: Path, processes: ForkServer) -> None:
        self.folder = shutil.copytree(source, folder / "shop")
        self.processes = processes
        self.start = timezone.now().isoformat()

    def run(self, command: str) -> tuple[str, int]:
        """Run a command of ``manage.py``. Return what it prints, and the exit code."""
        command = command.replace("2026-12-23 18:00", self.start)
        python, script, *arguments = shlex.split(command, comments=True)
        assert (python, script) == ("python", "manage.py"), command
        output = self.folder.parent / "output"
        output.unlink(missing_ok=True)
        process = self.processes.start(
            *arguments,
            script=script,
            folder=self.folder,
            environment={key: value for key, value in os.environ.items() if key[:6] != "DJANGO"},
            outputs=(output, output),
        )
        code = process.end()
        text = output.read_text().replace(self.start, "2026-12-23 18:00")
        lines = [line.rstrip() for line in text.expandtabs().strip().splitlines()]
        return "\n".join(lines), code

    def write(self, name: str, text: str) -> None:
        """Write a whole file, which imports what it needs from Django, or change one."""
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        (path.parent / "__init__.py").touch()
        if "from django.db import" not in text and path.exists():
            source = path.read_text()
            old = {
                node.name: ast.get_source_segment(source, node) or ""
                for node in ast.parse(source).body
                if isinstance(node, ast.ClassDef)
            }
            for node in ast.parse(text).body:
                new = ast.get_source_segment(text, node) or ""
                if isinstance(node, ast.ClassDef) and node.name in old:
                    source = source.replace(old[node.name], new)
                elif isinstance(node, ast.ImportFrom):
                    source = f"{new}\n{source}"
                else:
                    source = f"{source}\n\n{new}\n"
            text = source
        path.write_text(text)


@pytest.fixture(scope="session")
def deployed(tmp_path_factory: pytest.TempPathFactory, processes: ForkServer) -> Path:
    """The shop as it is deployed, with some orders."""
    require_program("git")
    shop = Shop(ROOT / "docs" / "examples" / "shop", tmp_path_factory.mktemp("docs"), processes)
    for command in ("migrate", "loaddata orders"):
        output, code = shop.run(f"python manage.py {command}")
        assert code == 0, output
    (shop.folder / ".gitignore").write_text("db.sqlite3\n__pycache__/\n")
    for git in (
        "init",
        "add .",
        "-c user.name=x -c user.email=x commit -m 1",
        "update-ref refs/remotes/origin/main HEAD",
    ):
        subprocess.run(["git", *git.split()], cwd=shop.folder, check=True, capture_output=True)
    return shop.folder


@pytest.mark.skipif(VENDOR != "sqlite", reason="The shop uses SQLite.")
@pytest.mark.parametrize("name", STORIES)
def test_page(name: str, deployed: Path, tmp_path: Path, processes: ForkServer) -> None:
    shop = Shop(deployed, tmp_path, processes)
    for language, caption, text in find_blocks(STORIES[name]):
        if language == "python":
            if caption:  # PyPI, which shows the README, knows no captions.
                shop.write(caption, text)
        elif language == "console":
            for part in text.removeprefix("$ ").split("\n$ "):
                command, _, expected = part.partition("\n")
                output, _ = shop.run(command)
                is_same = doctest.OutputChecker().check_output(
                    f"{expected.strip()}\n", f"{output}\n", doctest.ELLIPSIS
                )
                assert is_same, f"$ {command}\n{output}"
        else:
            for command in re.findall(r"python manage\.py [^>\n]*", text):
                output, code = shop.run(command)
                assert code == 0, f"$ {command}\n{output}"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_names(page: Path) -> None:
    """Settings and files that a page names exist. Sphinx looks at the other links."""
    text = page.read_text()
    names = set(re.findall(r"\b(?:MIGRAT[A-Z]+|SYZYGY)_[A-Z_]+\b", text)) - {"SYZYGY_TEST_DB"}
    assert names <= conf.SETTINGS.keys()
    for link in re.findall(r"<([\w./-]+)>`__", text):
        assert (page.parent / link).exists()
