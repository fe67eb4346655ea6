"""``insert_git_hooks`` installs a hook that checks the migrations in each commit."""

import os
import shutil
import subprocess
import sys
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


@pytest.fixture
def unsafe_change(repository: Project) -> Project:
    """Install the hook after a first commit, and stage a rename that it refuses."""
    commit()
    run("insert_git_hooks")
    repository.add(
        "shop", "0002_rename", [migrations.RenameModel("Product", "Article")]
    )
    git("add", ".")
    return repository


def commit_in_editor(
    project: Project, message: str, *options: str, **environment: str
) -> subprocess.CompletedProcess[str]:
    """Commit with an editor that types a message above the text that Git prepared."""
    Path(".git/typed").write_text(f"{message}\n")
    editor = 'cat .git/typed "$1" >.git/edited && cp .git/edited'
    return subprocess.run(
        ["git", *GIT_IDENTITY, "commit", *options],
        check=False,
        env=project.environment(GIT_EDITOR=editor, **environment),
        capture_output=True,
        text=True,
        errors="replace",
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("comment_character", "template"),
    [
        ("#", "# If the check is wrong, add [allow-unsafe-migrations]."),
        (";", "; If the check is wrong, add [allow-unsafe-migrations]."),
        ("auto", "# If the check is wrong, add [allow-unsafe-migrations]."),
        (";", "# If the check is wrong, add [allow-unsafe-migrations]."),
        ("#", "Checklist:\r\n- Is [allow-unsafe-migrations] needed? \r\n"),
    ],
)
def test_marker_in_the_commit_template_does_not_skip_the_check(
    unsafe_change: Project, comment_character: str, template: str
) -> None:
    Path(".git/template").write_text(f"\n{template}\n")
    git("config", "commit.template", ".git/template")
    git("config", "core.commentChar", comment_character)

    refused = commit_in_editor(unsafe_change, "Rename")
    allowed = commit_in_editor(unsafe_change, "Rename [allow-unsafe-migrations]")

    assert "error[rename-model]" in refused.stderr
    assert (refused.returncode, allowed.returncode) == (1, 0)


@pytest.mark.slow
def test_marker_in_a_comment_or_in_the_diff_does_not_skip_the_check(
    unsafe_change: Project,
) -> None:
    Path("notes.txt").write_text("Don't use [allow-unsafe-migrations].\n")
    git("add", "notes.txt")

    in_diff = commit_in_editor(unsafe_change, "Rename", "--verbose")
    in_comment = commit_in_editor(unsafe_change, "Rename\n# [allow-unsafe-migrations]")

    assert "error[rename-model]" in in_diff.stderr
    assert "error[rename-model]" in in_comment.stderr


@pytest.mark.slow
def test_marker_counts_in_a_message_option_that_starts_like_a_comment(
    unsafe_change: Project,
) -> None:
    message = "#123 Rename [allow-unsafe-migrations]"

    allowed = commit_in_editor(unsafe_change, "", "--message", message)

    assert allowed.returncode == 0, allowed.stderr


@pytest.mark.slow
@pytest.mark.parametrize("style", ["LITERAL", "GLOB", "NOGLOB"])
def test_pathspec_style_does_not_skip_the_check(
    unsafe_change: Project, style: str
) -> None:
    """Git passes an option such as --literal-pathspecs on to its hooks like this."""
    environment = {f"GIT_{style}_PATHSPECS": "1"}

    refused = commit_in_editor(unsafe_change, "Rename", **environment)

    assert "error[rename-model]" in refused.stderr


@pytest.mark.slow
def test_hook_works_with_busybox(
    unsafe_change: Project, tmp_path_factory: pytest.TempPathFactory
) -> None:
    busybox = shutil.which("busybox")
    if busybox is None:
        pytest.skip("BusyBox isn't installed.")
    programs = tmp_path_factory.mktemp("bin")
    (programs / "grep").symlink_to(busybox)
    (programs / "sed").symlink_to(busybox)
    path = f"{programs}{os.pathsep}{os.environ['PATH']}"

    refused = commit_in_editor(unsafe_change, "Rename", PATH=path)
    allowed = commit_in_editor(unsafe_change, "[allow-unsafe-migrations]", PATH=path)

    assert "error[rename-model]" in refused.stderr
    assert allowed.returncode == 0


@pytest.mark.parametrize(
    "shebang",
    [
        "#!/home/josh/bin/python",
        "#!/home/ash/bin/python -u",
        "#!/usr/bin/env fish",
        "#!/bin/tcsh",
        "#!/usr/bin/env pwsh",
    ],
)
def test_interpreter_is_not_mistaken_for_a_shell(
    repository: Project, shebang: str
) -> None:
    hook = Path(".git/hooks/commit-msg")
    hook.write_text(f"{shebang}\n")

    assert "isn't a shell script" in run("insert_git_hooks", status=1)
    assert hook.read_text() == f"{shebang}\n"


@pytest.mark.parametrize(
    "shebang",
    [
        "#! /bin/sh",
        "#!/usr/bin/env -S bash -e",
        "#!/bin/busybox ash",
        "#!/bin/zsh",
        "#!C:/Git/usr/bin/sh.exe",
    ],
)
def test_shells_are_recognized(repository: Project, shebang: str) -> None:
    Path(".git/hooks/commit-msg").write_text(f"{shebang}\n")

    assert "Added check_migrations" in run("insert_git_hooks")


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        "manage.py insert_git_hooks --settings=local",
        "manage.py insert_git_hooks --settings=other --pythonpath=conf",
        "-m django insert_git_hooks --settings=local",
        "-m django insert_git_hooks --settings=other --pythonpath=conf",
    ],
)
def test_hook_finds_the_settings_that_it_was_installed_with(
    unsafe_change: Project, arguments: str
) -> None:
    """The project is in a subfolder, and its default settings don't exist."""
    Path("back end/conf").mkdir(parents=True)
    Path("back end/manage.py").write_text(
        "from django.core.management import execute_from_command_line\n"
        "execute_from_command_line()\n"
    )
    Path("back end/local.py").write_text("from tests.settings import *\n")
    Path("back end/conf/other.py").write_text("from local import *\n")
    environment = unsafe_change.environment(DJANGO_SETTINGS_MODULE="missing")
    command = [sys.executable, *arguments.split()]
    subprocess.run(command, cwd="back end", env=environment, check=True)

    refused = commit_in_editor(
        unsafe_change, "Rename", DJANGO_SETTINGS_MODULE="missing"
    )

    assert "error[rename-model]" in refused.stderr
