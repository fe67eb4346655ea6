"""Run the documentation's code blocks against the project in ``docs/examples/shop``."""

import ast
import doctest
import os
import re
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent, indent

from tests.support import ROOT
from tests.support.processes import ForkServer

BLOCK = re.compile(
    r"^(?P<indent> *)\.\. code-block:: (?P<language>\w+)\n"
    r"(?P<text>(?:\n|(?P=indent)   .*\n)+)",
    re.MULTILINE,
)
# Match a comment that gives only a file name, on the first line of a code block.
FILE_NAME = re.compile(r"# (?P<name>Procfile|[\w./-]*\.\w+)\n")
# Match the place in changes.rst where the next section or a fresh shop starts.
END_OF_RECIPE = r"\n\n(?=.+\n[-=]{4,}\n|\.\. A fresh shop\.)"
# The fingerprint of the shop before a page changes it.
DEPLOYED = "m88c27b52f7da"


def find_blocks(story: str) -> Iterator[tuple[str, str, str]]:
    """Yield the language, file name (or "") and code of each code block."""
    for block in BLOCK.finditer(story):
        text = dedent(block["text"]).strip() + "\n"
        if comment := FILE_NAME.match(text):
            yield block["language"], comment["name"], text[comment.end() :]
        else:
            yield block["language"], "", text


def complete_migration(body: str) -> str:
    """Return a migration's file, given the body of its class as the manual shows it."""
    page = (ROOT / "docs" / "data-migrations.rst").read_text()
    [imports] = [code for _, _, code in find_blocks(page) if "import Stage" in code]
    own_import = re.compile(r"^from .*\n", re.MULTILINE)
    imports += "".join(own_import.findall(body))
    body = indent(own_import.sub("", body), "    ")
    return f"{imports}\n\nclass Migration(migrations.Migration):\n{body}"


class Shop:
    """A temporary copy of the example project."""

    def __init__(self, source: Path, folder: Path, processes: ForkServer) -> None:
        self.folder = shutil.copytree(source, folder / "shop")
        self.processes = processes

    def run(self, command: str) -> tuple[str, int]:
        """Run a ``python manage.py`` command and return its output and exit code."""
        command = command.replace("--rollback-to RELEASE", f"--rollback-to {DEPLOYED}")
        python, script, *arguments = shlex.split(command, comments=True)
        assert (python, script) == ("python", "manage.py"), command
        output = self.folder.parent / "output"
        output.unlink(missing_ok=True)
        process = self.processes.start(
            *arguments,
            script=script,
            folder=self.folder,
            environment={
                key: value for key, value in os.environ.items() if key[:6] != "DJANGO"
            },
            outputs=(output, output),
        )
        code = process.end()
        text = output.read_text()
        lines = [line.rstrip() for line in text.expandtabs().strip().splitlines()]
        return "\n".join(lines), code

    def write(self, name: str, text: str) -> None:
        """Write a code block to a file.

        If the file is new or the block has a ``from django.db import`` line, the block
        becomes the whole file. Otherwise, it's merged in: classes replace those of the
        same name, ``from`` imports go at the top, and anything else is appended.
        A block for a migration can leave out everything but the body of its class.
        """
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        (path.parent / "__init__.py").touch()
        if re.search(r"^operations = ", text, re.MULTILINE):
            text = complete_migration(text)
        elif "from django.db import" not in text and path.exists():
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

    def patch(self, name: str, diff: str) -> None:
        """Apply a ``diff`` block, whose changes are separated by blank lines."""
        path = self.folder / name
        source = path.read_text()
        for change in diff.strip("\n").split("\n\n"):
            lines = change.splitlines()
            old = "".join(f"{line[1:]}\n" for line in lines if line[0] != "+")
            new = "".join(f"{line[1:]}\n" for line in lines if line[0] != "-")
            assert source.count(old) == 1, change
            source = source.replace(old, new)
        path.write_text(source)


def succeed(shop: Shop, command: str) -> str:
    """Run a management command, assert that it succeeds, and return its output."""
    output, code = shop.run(f"python manage.py {command}")
    assert code == 0, output
    return output


def follow_story(shop: Shop, story: str, flags: int = doctest.ELLIPSIS) -> None:
    """Write the files that ``story`` shows, run its commands and check their output."""
    for language, path, text in find_blocks(story):
        if language == "python":
            if path:
                shop.write(path, text)
        elif language == "diff":
            shop.patch(path, text)
        elif language == "console":
            for part in text.removeprefix("$ ").split("\n$ "):
                command, _, expected = part.partition("\n")
                output, _ = shop.run(command)
                is_same = doctest.OutputChecker().check_output(
                    f"{expected.strip()}\n", f"{output}\n", flags
                )
                assert is_same, f"$ {command}\n{output}"
        elif not path.endswith(".sh"):
            for command in re.findall(r"python manage\.py [^>\n]*", text):
                output, code = shop.run(command)
                assert code == 0, f"$ {command}\n{output}"


def read_part(phrase: str) -> str:
    """Return the story in ``docs/other-packages.rst`` that contains a phrase."""
    page = (ROOT / "docs" / "other-packages.rst").read_text()
    [part] = [part for part in page.split("\n.. A fresh shop.\n") if phrase in part]
    return part


def write_files(shop: Shop, story: str) -> None:
    """Write the files that ``story`` shows, without running its commands."""
    for _, path, text in find_blocks(story):
        if path:
            shop.write(path, text)
