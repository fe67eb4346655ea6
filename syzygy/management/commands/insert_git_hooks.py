"""The ``insert_git_hooks`` command, which sets up migration checks on each commit."""

import os
import re
import shlex
import stat
import sys
from pathlib import Path
from typing import Any

from django.core.management import CommandError

from syzygy.checks.base.git import run_git, top_level
from syzygy.management.base import SyzygyCommand

BEGIN = "# >>> syzygy: written by insert_git_hooks. You can delete these lines.\n"
END = "# <<< syzygy\n"
# A commit whose message contains this text isn't checked.
SKIP_MARKER = "[allow-unsafe-migrations]"
# Git runs the hook from the root of the work tree, with the commit message file as $1.
# The script skips:
# - the first commit, since nothing has been deployed yet;
# - merges, since the merged migrations were checked when they were first committed;
# - commits that don't touch a Python file, which can't change a model or a migration.
# The marker only counts if the author typed it, so it's not looked for in comments, in
# the diff below the scissors line, or in the lines that come from the commit template.
# Without an editor, git sets GIT_EDITOR to ":", and the message has no comments.
# The script avoids pathspecs, whose meaning depends on how git was called, and the long
# options that BusyBox lacks.
SCRIPT = r"""if git rev-parse --quiet --verify HEAD >/dev/null &&
    ! git rev-parse --quiet --verify MERGE_HEAD >/dev/null &&
    git diff-index --cached --name-only HEAD -- | grep -E '\.py"?$' >/dev/null &&
    ! sed '/ -* >8 -*$/q' "$1" |
        if [ "${{GIT_EDITOR-}}" = : ]; then git stripspace; else git stripspace -s; fi |
        grep -aF '{marker}' | grep -qvxF -e "$(
            git stripspace <"$(git config --path commit.template || echo /dev/null)"
        )"
then
    {command} || {{
        echo 'To commit anyway, add the line "{marker}" to the commit message.' >&2
        exit 1
    }}
fi
"""
# Matches the first line of a script for a POSIX shell.
SHELL_SHEBANG = re.compile(r"#!.*[/ ](a|ba|da|k|mk|z)?sh(\.exe)?(\s|$)")
EXECUTABLE = stat.S_IXUSR | stat.S_IXGRP | stat.S_IXOTH


class Command(SyzygyCommand):
    """Adds ``check_migrations --since HEAD`` to the repository's commit-msg hook."""

    help = "Install a git hook that runs check_migrations on each commit."
    requires_system_checks = ()

    def handle(self, **options: Any) -> None:
        """Write the hook, preserving any other commands that are already in it."""
        hook = _find_hook()
        command = _get_check_command(options["settings"], options["pythonpath"])
        if not _is_in_repository(hook):
            raise CommandError(
                f"{hook.resolve()} is outside this repository, so other repositories "
                "may use it too. Nothing was changed. To add the check by hand, have "
                f"that hook run this command, but only in this repository: {command}"
            )
        shebang, _, other_commands = _read_hook(hook).partition("\n")
        if not SHELL_SHEBANG.match(shebang):
            raise CommandError(
                f"{hook} isn't a shell script. Add this command to it: {command}"
            )
        script = SCRIPT.format(command=command, marker=SKIP_MARKER)
        block = BEGIN + script + END
        # Put the check first, since the existing script may end with "exit" or "exec".
        hook.parent.mkdir(parents=True, exist_ok=True)
        hook.write_text(f"{shebang}\n{block}{other_commands}", encoding="utf-8")
        hook.chmod(hook.stat().st_mode | EXECUTABLE)
        self.stdout.write(f"Added check_migrations to {hook}.")


def _find_hook() -> Path:
    """Return the path of the commit-msg hook, which may not exist yet."""
    output = run_git("rev-parse", "--git-path", "hooks/commit-msg")
    return Path(output.rstrip("\n"))


def _is_in_repository(hook: Path) -> bool:
    """Return whether a hook belongs to this repository alone.

    Either ``core.hooksPath`` or a symbolic link can put it in a shared folder instead.
    """
    output = run_git("rev-parse", "--git-common-dir")
    git_folder = Path(output.rstrip("\n")).resolve()
    folders = [git_folder, top_level().resolve()]
    if git_folder.name == ".git":
        # A linked work tree may use a hook that's kept in the main one.
        folders.append(git_folder.parent)
    return any(hook.resolve().is_relative_to(folder) for folder in folders)


def _read_hook(hook: Path) -> str:
    """Return the hook's script without the block that Syzygy added.

    If the hook is missing or has nothing else in it, return just a shebang line.
    """
    try:
        text = hook.read_text(encoding="utf-8")
    except FileNotFoundError:
        text = ""
    except (OSError, UnicodeDecodeError) as error:
        raise CommandError(f"Can't read {hook}: {error}", returncode=2) from error
    earlier_block = re.compile(f"{BEGIN}.*?{END}", re.DOTALL)
    text = earlier_block.sub("", text)
    return text or "#!/bin/sh\n"


def _get_check_command(settings_module: str | None, pythonpath: str | None) -> str:
    """Return the shell command for the hook to run from the root of the work tree.

    It starts Django in the same way, and in the same folder, as this command.
    """
    program = Path(sys.argv[0]).resolve()
    if program.name == "manage.py":
        arguments = [os.path.relpath(program)]
    else:
        arguments = ["-m", "django"]
        settings_module = settings_module or os.environ.get("DJANGO_SETTINGS_MODULE")
        if not settings_module:
            raise CommandError(
                "The hook wouldn't be able to find your settings. Run this command "
                "with manage.py, or set DJANGO_SETTINGS_MODULE.",
                returncode=2,
            )
    arguments += ["check_migrations", "--since", "HEAD"]
    if settings_module:
        arguments.append(f"--settings={settings_module}")
    if pythonpath:
        arguments.append(f"--pythonpath={pythonpath}")
    command = shlex.join([sys.executable, *arguments])
    folder = run_git("rev-parse", "--show-prefix").rstrip("\n")
    if folder:
        return f"(cd {shlex.quote(f'./{folder}')} && {command})"
    return command
