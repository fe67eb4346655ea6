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
from tests.support.repository import commit, git

GIT_IDENTITY = ("-c", "user.name=x", "-c", "user.email=x@example.com")


@pytest.fixture
def repository(project: Project, monkeypatch: pytest.MonkeyPatch) -> Project:
    """Create a Git repository with an uncommitted migration that adds Product."""
    require_program("git")
    monkeypatch.chdir(project.folder)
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


def test_global_hooks_folder_is_left_alone(
    repository: Project,
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    home = tmp_path_factory.mktemp("home")
    (home / ".gitconfig").write_text("[core]\nhooksPath = ~/hooks\n")
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.delenv("GIT_CONFIG_GLOBAL")

    error = run("insert_git_hooks", status=1)

    assert f"{home}/hooks/commit-msg is outside this repository" in error
    assert not (home / "hooks").exists()
    assert not Path(".git/hooks/commit-msg").exists()


def test_link_to_a_shared_hook_is_left_alone(
    repository: Project, tmp_path_factory: pytest.TempPathFactory
) -> None:
    shared_hook = tmp_path_factory.mktemp("dotfiles") / "commit-msg"
    shared_hook.write_text("#!/bin/sh\n")
    Path(".git/hooks/commit-msg").symlink_to(shared_hook)

    error = run("insert_git_hooks", status=1)

    assert f"{shared_hook} is outside this repository" in error
    assert shared_hook.read_text() == "#!/bin/sh\n"


@pytest.mark.slow
def test_command_that_is_advised_for_a_shared_folder_works_in_a_hook(
    repository: Project, tmp_path_factory: pytest.TempPathFactory
) -> None:
    commit()
    shared_hook = tmp_path_factory.mktemp("hooks") / "commit-msg"
    git("config", "core.hooksPath", str(shared_hook.parent))

    error = run("insert_git_hooks", status=1)
    _, command = error.split("but only in this repository: ")
    shared_hook.write_text(
        f"#!/bin/sh\nif [ . -ef '{repository.folder}' ]; then\n{command}fi\n"
    )
    shared_hook.chmod(0o755)

    repository.add(
        "shop", "0002_add", [migrations.AddField("Product", "n", models.IntegerField())]
    )
    assert try_commit(repository, "Add").returncode == 0
    repository.add(
        "shop", "0003_rename", [migrations.RenameModel("Product", "Article")]
    )
    refused = try_commit(repository, "Rename")
    assert refused.returncode == 1
    assert find_places(refused.stderr, "error", "rename-model")


@pytest.mark.parametrize("folder", [".", "subfolder"])
def test_hooks_folder_in_the_work_tree_gets_the_hook(
    repository: Project, folder: str
) -> None:
    git("config", "core.hooksPath", ".githooks")
    Path("subfolder").mkdir()
    os.chdir(folder)

    run("insert_git_hooks")

    assert (
        "check_migrations" in (repository.folder / ".githooks/commit-msg").read_text()
    )


@pytest.mark.parametrize("hooks_folder", [".git/hooks", ".githooks"])
def test_linked_work_tree_adds_the_hook_to_the_main_one(
    repository: Project, tmp_path_factory: pytest.TempPathFactory, hooks_folder: str
) -> None:
    hooks = repository.folder / hooks_folder
    git("config", "core.hooksPath", str(hooks))
    commit()
    linked_tree = tmp_path_factory.mktemp("linked")
    git("worktree", "add", str(linked_tree))
    os.chdir(linked_tree)

    run("insert_git_hooks")

    assert "check_migrations" in (hooks / "commit-msg").read_text()


@pytest.mark.parametrize("is_in_work_tree", [False, True])
def test_repository_with_a_separate_git_folder_gets_the_hook(
    repository: Project, tmp_path_factory: pytest.TempPathFactory, is_in_work_tree: bool
) -> None:
    """As in a submodule, ".git" is a file that names the real folder."""
    git_folder = tmp_path_factory.mktemp("modules") / "shop"
    git("init", "--separate-git-dir", str(git_folder))
    hooks = (repository.folder if is_in_work_tree else git_folder) / "hooks"
    git("config", "core.hooksPath", str(hooks))

    run("insert_git_hooks")

    assert "check_migrations" in (hooks / "commit-msg").read_text()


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
