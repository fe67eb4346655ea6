from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command
from django.db import migrations, models

from tests.support.diagnostics import find_places
from tests.support.plugin import require_program
from tests.support.project import Project

PRODUCT = migrations.CreateModel(
    "Product", [("id", models.BigAutoField(primary_key=True))]
)
IDENTITY = ("-c", "user.name=x", "-c", "user.email=x@example.com")
UNSAFE = migrations.RenameModel("Product", "Article")


@pytest.fixture
def repository(project: Project, monkeypatch: pytest.MonkeyPatch) -> Project:
    """A repository of its own, in which nothing is committed yet."""
    require_program("git")
    monkeypatch.chdir(project.folder)
    for key in [key for key in os.environ if key.startswith("GIT_")]:
        monkeypatch.delenv(key)
    subprocess.run(["git", "init", "--quiet"], check=True)
    project.add("shop", "0001_initial", [PRODUCT])
    return project


def try_commit(
    project: Project, message: str, *paths: str
) -> subprocess.CompletedProcess[str]:
    subprocess.run(["git", "add", "."], check=True)
    return subprocess.run(
        ["git", *IDENTITY, "commit", "--message", message, *paths],
        check=False,
        env=project.environment(),
        capture_output=True,
        text=True,
    )


@pytest.mark.slow
def test_hook_refuses_an_unsafe_migration_unless_the_message_allows_it(
    repository: Project,
) -> None:
    call_command("insert_git_hooks")
    assert try_commit(repository, "The first commit").returncode == 0
    repository.add("shop", "0002_rename", [UNSAFE])
    refused = try_commit(repository, "Rename")
    assert refused.returncode == 1
    assert (
        "Rename model Product to Article"
        in find_places(refused.stderr, "error", "rename-model")[0]
    )
    assert '"[allow-unsafe-migrations]"' in refused.stderr
    assert try_commit(repository, "Rename\n\n[allow-unsafe-migrations]").returncode == 0
    # What is committed isn't asked about again.
    repository.add(
        "shop", "0003_add", [migrations.AddField("Article", "n", models.IntegerField())]
    )
    assert try_commit(repository, "Add").returncode == 0


@pytest.mark.slow
def test_hook_does_not_check_a_commit_without_python_files(repository: Project) -> None:
    Path("notes.txt").touch()
    try_commit(repository, "The first commit")
    call_command("insert_git_hooks")
    repository.add("shop", "0002_rename", [UNSAFE])
    Path("notes.txt").write_text("Rename the product.")
    assert try_commit(repository, "Only the notes", "notes.txt").returncode == 0
    assert try_commit(repository, "Rename").returncode == 1


def test_hook_does_not_check_a_merge_again(repository: Project) -> None:
    """It brings what was checked, or allowed, when it was committed."""
    try_commit(repository, "The first commit")
    subprocess.run(["git", "checkout", "--quiet", "-b", "branch"], check=True)
    repository.add("shop", "0002_rename", [UNSAFE])
    try_commit(repository, "Rename")
    subprocess.run(["git", "checkout", "--quiet", "-"], check=True)
    call_command("insert_git_hooks")
    merge = [
        "git",
        *IDENTITY,
        "merge",
        "--quiet",
        "--no-ff",
        "--message",
        "Merge",
        "branch",
    ]
    subprocess.run(merge, check=True, env=repository.environment())


@pytest.mark.slow
def test_hook_works_in_a_subdirectory_and_in_another_worktree(
    repository: Project,
) -> None:
    """A project in a subfolder of its repository; a work tree shares the hooks."""
    try_commit(repository, "The first commit")
    call_command("insert_git_hooks")
    subprocess.run(["git", "worktree", "add", "--quiet", "tree"], check=True)
    repository.add("shop", "0002_rename", [UNSAFE])
    os.chdir("tree")
    Path("new.py").touch()
    assert try_commit(repository, "Another work tree").returncode == 0
    os.chdir(repository.path("shop", "").parent)
    assert try_commit(repository, "Rename").returncode == 1


@pytest.mark.parametrize("before", [None, '#!/bin/bash -e\nexec other-hook "$@"\n'])
def test_existing_hook_is_kept_and_extended_only_once(
    repository: Project, before: str | None
) -> None:
    hook = Path(".git/hooks/commit-msg")
    if before:
        hook.write_text(before)
    call_command("insert_git_hooks")
    once = hook.read_text()
    assert before is None or once.endswith(before.partition("\n")[2])
    assert os.access(hook, os.X_OK)
    call_command("insert_git_hooks")
    assert hook.read_text() == once


def test_hook_that_cannot_be_installed_is_a_clear_error(
    repository: Project,
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hook = Path(".git/hooks/commit-msg")
    hook.write_text("#!/usr/bin/env python3\n")
    with pytest.raises(
        CommandError,
        match=r"isn't a shell script. Add this command to it: .*--since HEAD",
    ):
        call_command("insert_git_hooks")
    assert hook.read_text() == "#!/usr/bin/env python3\n"
    os.chdir(tmp_path_factory.mktemp("elsewhere"))
    with pytest.raises(
        CommandError, match=r"^git rev-parse: fatal: not a git repository"
    ) as error:
        call_command("insert_git_hooks")
    assert error.value.returncode == 2
    monkeypatch.setenv("PATH", "")
    with pytest.raises(CommandError, match=r"^git isn't installed\.$"):
        call_command("insert_git_hooks")


def test_hook_that_cannot_be_read_is_not_overwritten(repository: Project) -> None:
    hook = Path(".git/hooks/commit-msg")
    hook.write_bytes(b"\xff")
    with pytest.raises(CommandError, match="Can't read"):
        call_command("insert_git_hooks")
    assert hook.read_bytes() == b"\xff"


def test_hook_is_not_written_without_the_settings(
    repository: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE")
    with pytest.raises(CommandError, match="set DJANGO_SETTINGS_MODULE"):
        call_command("insert_git_hooks")
    assert not Path(".git/hooks/commit-msg").exists()
