"""``insert_git_hooks`` installs a hook that checks the migrations in each commit."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from django.core.management import CommandError
from django.db import migrations, models

from tests.support.commands import run
from tests.support.diagnostics import find_places
from tests.support.plugin import require_program
from tests.support.project import Project

GIT_IDENTITY = ("-c", "user.name=x", "-c", "user.email=x@example.com")


@pytest.fixture
def repository(project: Project, monkeypatch: pytest.MonkeyPatch) -> Project:
    """Create a Git repository with an uncommitted migration that adds Product."""
    require_program("git")
    monkeypatch.chdir(project.folder)
    for key in [key for key in os.environ if key.startswith("GIT_")]:
        monkeypatch.delenv(key)
    subprocess.run(["git", "init", "--quiet"], check=True)
    project.add(
        "shop",
        "0001_initial",
        [
            migrations.CreateModel(
                "Product", [("id", models.BigAutoField(primary_key=True))]
            )
        ],
    )
    return project


def try_commit(
    project: Project, message: str, *paths: str
) -> subprocess.CompletedProcess[str]:
    """Stage every file, run ``git commit``, and return the finished process."""
    subprocess.run(["git", "add", "."], check=True)
    return subprocess.run(
        ["git", *GIT_IDENTITY, "commit", "--message", message, *paths],
        check=False,
        env=project.environment(),
        capture_output=True,
        text=True,
    )


@pytest.mark.slow
def test_hook_refuses_an_unsafe_migration_unless_the_message_allows_it(
    repository: Project,
) -> None:
    run("insert_git_hooks")

    assert try_commit(repository, "The first commit").returncode == 0

    repository.add(
        "shop", "0002_rename", [migrations.RenameModel("Product", "Article")]
    )
    refused = try_commit(repository, "Rename")
    assert refused.returncode == 1
    assert (
        "Rename model Product to Article"
        in find_places(refused.stderr, "error", "rename-model")[0]
    )
    assert '"[allow-unsafe-migrations]"' in refused.stderr
    assert try_commit(repository, "Rename\n\n[allow-unsafe-migrations]").returncode == 0

    # The rename isn't checked again once it's committed.
    repository.add(
        "shop", "0003_add", [migrations.AddField("Article", "n", models.IntegerField())]
    )
    assert try_commit(repository, "Add").returncode == 0


@pytest.mark.slow
def test_hook_does_not_check_a_commit_without_python_files(repository: Project) -> None:
    Path("notes.txt").touch()
    try_commit(repository, "The first commit")
    run("insert_git_hooks")
    repository.add(
        "shop", "0002_rename", [migrations.RenameModel("Product", "Article")]
    )
    Path("notes.txt").write_text("Rename the product.")

    assert try_commit(repository, "Only the notes", "notes.txt").returncode == 0
    assert try_commit(repository, "Rename").returncode == 1


def test_hook_does_not_check_a_merge_again(repository: Project) -> None:
    """The merge succeeds, although the branch has an unsafe rename.

    Its commits were already checked, or allowed, when they were made.
    """
    try_commit(repository, "The first commit")
    subprocess.run(["git", "checkout", "--quiet", "-b", "branch"], check=True)
    repository.add(
        "shop", "0002_rename", [migrations.RenameModel("Product", "Article")]
    )
    try_commit(repository, "Rename")
    subprocess.run(["git", "checkout", "--quiet", "-"], check=True)
    run("insert_git_hooks")

    merge = ["git", *GIT_IDENTITY, "merge", "--quiet", "--no-ff", "--message", "Merge"]
    subprocess.run([*merge, "branch"], check=True, env=repository.environment())


@pytest.mark.slow
def test_hook_works_in_a_subdirectory_and_in_another_worktree(
    repository: Project,
) -> None:
    """Worktrees share the hook, but only the original one has the unsafe rename."""
    try_commit(repository, "The first commit")
    run("insert_git_hooks")
    subprocess.run(["git", "worktree", "add", "--quiet", "tree"], check=True)
    repository.add(
        "shop", "0002_rename", [migrations.RenameModel("Product", "Article")]
    )
    os.chdir("tree")
    Path("new.py").touch()

    assert try_commit(repository, "Another work tree").returncode == 0

    os.chdir(repository.path("shop", "").parent)
    assert try_commit(repository, "Rename").returncode == 1


def test_hook_is_executable_and_installed_only_once(repository: Project) -> None:
    hook = Path(".git/hooks/commit-msg")

    run("insert_git_hooks")
    installed = hook.read_text()
    assert os.access(hook, os.X_OK)

    run("insert_git_hooks")
    assert hook.read_text() == installed


def test_existing_hook_is_kept_and_extended_only_once(repository: Project) -> None:
    hook = Path(".git/hooks/commit-msg")
    hook.write_text('#!/bin/bash -e\nexec other-hook "$@"\n')

    run("insert_git_hooks")
    installed = hook.read_text()
    assert installed.endswith('exec other-hook "$@"\n')
    assert os.access(hook, os.X_OK)

    run("insert_git_hooks")
    assert hook.read_text() == installed


def test_hook_that_is_not_a_shell_script_is_left_alone(repository: Project) -> None:
    hook = Path(".git/hooks/commit-msg")
    hook.write_text("#!/usr/bin/env python3\n")

    with pytest.raises(
        CommandError,
        match=r"isn't a shell script. Add this command to it: .*--since HEAD",
    ):
        run("insert_git_hooks")

    assert hook.read_text() == "#!/usr/bin/env python3\n"


def test_folder_outside_a_repository_is_an_error(
    repository: Project, tmp_path_factory: pytest.TempPathFactory
) -> None:
    os.chdir(tmp_path_factory.mktemp("elsewhere"))

    error = run("insert_git_hooks", status=2)

    assert error.startswith("git rev-parse: fatal: not a git repository")


def test_missing_git_is_an_error(
    repository: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", "")

    with pytest.raises(CommandError, match=r"^git isn't installed\.$"):
        run("insert_git_hooks")


def test_hook_that_cannot_be_read_is_not_overwritten(repository: Project) -> None:
    hook = Path(".git/hooks/commit-msg")
    hook.write_bytes(b"\xff")

    with pytest.raises(CommandError, match="Can't read"):
        run("insert_git_hooks")

    assert hook.read_bytes() == b"\xff"


def test_hook_is_not_written_without_the_settings(
    repository: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE")

    with pytest.raises(CommandError, match="set DJANGO_SETTINGS_MODULE"):
        run("insert_git_hooks")

    assert not Path(".git/hooks/commit-msg").exists()
