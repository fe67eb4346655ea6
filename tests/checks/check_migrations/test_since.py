"""How ``--since`` tells a pull request's migrations from those of the main branch."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from django.db import migrations
from django.db.models import IntegerField

from syzygy import Stage
from syzygy.rehearsal.releases import find_deployed
from tests.support.commands import run
from tests.support.diagnostics import find_codes, find_diagnostics, find_places
from tests.support.plugin import require_program
from tests.support.project import Project
from tests.support.relations import create
from tests.support.repository import commit, git

pytestmark = pytest.mark.slow

Move = Callable[[str], None]


@pytest.fixture
def repository(project: Project, monkeypatch: pytest.MonkeyPatch) -> Project:
    """Commit "0001_initial" to the branch "main". It creates ``Book(pages)``."""
    require_program("git")
    monkeypatch.chdir(project.folder)
    project.add("shop", "0001_initial", [create("Book", pages=IntegerField(null=True))])
    git("init", "--initial-branch=main")
    commit()
    return project


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("web/store/migrations", "web/src/store/migrations"),
        ("web/shop/migrations", "web/store/migrations"),
        ("web/shop/migrations", "web/migrations/shop"),
    ],
    ids=["into_src", "app_keeps_its_label", "only_the_migrations"],
)
def test_migrations_that_moved_to_another_folder_are_not_new(
    repository: Project, move_migrations: Move, old: str, new: str
) -> None:
    """If "0001_initial" counted as new, the rename would be safe."""
    move_migrations(old)
    commit()
    move_migrations(new)
    rename = migrations.RenameField("Book", "pages", "length")
    repository.add("shop", "0002_rename", [rename])

    report = run("check_migrations", "--since", "main", status=1)

    assert find_codes(report, "error", "warning") == ["rename-field"]
    assert "Checked 1 migration:" in report


def test_edits_are_reported_after_a_move(
    repository: Project, move_migrations: Move
) -> None:
    move_migrations("web/shop/migrations")
    repository.add("shop", "0002_empty", [])
    commit()
    move_migrations("web/src/shop/migrations")
    initial = repository.path("shop", "0001_initial")
    initial.write_text(initial.read_text().replace("pages", "length"))
    repository.path("shop", "0002_empty").unlink()

    report = run("check_migrations", "--since", "main")

    edited, deleted = find_places(report, "warning", "edited-migration")
    assert edited.startswith("0001_initial.py")
    assert deleted.startswith("0002_empty.py")


def test_new_app_is_not_mistaken_for_its_namesake_in_another_project(
    repository: Project, move_migrations: Move
) -> None:
    move_migrations("web/second/shop/migrations")
    shutil.copytree("web/second", "web/first")
    git("add", "web/first")
    git("commit", "--all", "--message", "Only the first project has a shop")

    assert "Checked 1 migration:" in run("check_migrations", "--since", "main")


def test_moved_app_is_not_mistaken_for_a_namesake_that_moves_too(
    repository: Project, move_migrations: Move
) -> None:
    """Only the first project has a "0002_empty" on the main branch."""
    move_migrations("web/second/shop/migrations")
    shutil.copytree("web/second", "web/first")
    Path("web/first/shop/migrations/0002_empty.py").touch()
    commit()
    shutil.move("web/first/shop", "web/first/src/shop")
    move_migrations("web/second/src/shop/migrations")
    repository.add("shop", "0002_empty", [])

    report = run("check_migrations", "--since", "main")

    assert "Checked 1 migration: no errors or warnings." in report


def test_rehearsal_does_not_take_moved_migrations_for_new_ones(
    repository: Project, move_migrations: Move
) -> None:
    move_migrations("web/shop/migrations")
    commit()
    move_migrations("web/src/shop/migrations")
    repository.add("shop", "0002_empty", [])

    deployed = find_deployed("default", since="main")

    assert ("shop", "0001_initial") in deployed
    assert ("shop", "0002_empty") not in deployed


def test_conflict_between_pull_requests_is_found_since_the_deployed_commit(
    repository: Project,
) -> None:
    """One pull request makes "pages" required, and the next one removes it."""
    git("tag", "production")
    git("switch", "--create", "work")
    required = migrations.AlterField("Book", "pages", IntegerField(default=0))
    repository.add("shop", "0002_require", [required])
    run("check_migrations", "--since", "main")
    commit()
    git("branch", "--force", "main")
    repository.add("shop", "0003_remove", [migrations.RemoveField("Book", "pages")])
    run("check_migrations", "--since", "main")

    report = run("check_migrations", "--since", "production", status=1)

    assert find_codes(report, "error") == ["ambiguous-plan"]


def test_files_that_main_has_since_deleted_are_not_new(repository: Project) -> None:
    """The branch began before main deleted the files that a squash replaces."""
    squashed = [create("Book", pages=IntegerField(null=True))]
    replaces = [("shop", "0001_initial")]
    repository.add(
        "shop", "0001_squashed", squashed, replaces=replaces, dependencies=[]
    )
    commit()
    git("branch", "older")
    repository.path("shop", "0001_initial").unlink()
    commit()
    git("checkout", "older")
    rename = migrations.RenameField("Book", "pages", "length")
    repository.add("shop", "0002_rename", [rename])

    report = run("check_migrations", "--since", "main", status=1)

    assert find_codes(report, "error", "warning") == ["rename-field"]
    assert "Checked 1 migration:" in report


def test_new_migration_is_checked_without_a_merge_base(
    repository: Project, caplog: pytest.LogCaptureFixture
) -> None:
    """As in a shallow clone, the branch has no commit in common with main."""
    git("checkout", "--orphan", "unrelated")
    repository.add("shop", "0002_empty", [])
    commit()

    report = run("check_migrations", "--since", "main")

    assert "Checked 1 migration:" in report
    assert caplog.messages == [
        "Can't check for edited migrations: git found no merge base with main."
    ]


def test_app_that_git_does_not_list_gets_a_warning(
    repository: Project, move_migrations: Move, caplog: pytest.LogCaptureFixture
) -> None:
    """Django loads an installed copy of the migrations, which git ignores."""
    move_migrations("web/installed/shop/migrations")
    shutil.copytree("web/installed", "web/src")
    Path(".gitignore").write_text("installed")
    commit()

    report = run("check_migrations", "--since", "main")

    assert "Checked 0 migrations:" in report
    [warning] = caplog.messages
    assert warning.startswith("Can't check shop for new migrations")
    assert "web/installed/shop/migrations" in warning


def test_submodule_is_only_checked_from_within_its_own_repository(
    repository: Project,
    move_migrations: Move,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    move_migrations("web/shop/migrations")
    git("-C", "web", "init", "--initial-branch=main")
    git("-C", "web", "add", ".")
    git("-C", "web", "commit", "--message", "A release")
    commit()
    repository.add("shop", "0002_empty", [])

    outside = run("check_migrations", "--since", "main")
    monkeypatch.chdir("web")
    inside = run("check_migrations", "--since", "main")

    assert "Checked 0 migrations:" in outside
    assert "Checked 1 migration:" in inside
    [warning] = caplog.messages
    assert warning.startswith("Can't check shop for new migrations")


def test_third_party_apps_and_apps_without_migrations_get_no_warning(
    repository: Project, caplog: pytest.LogCaptureFixture
) -> None:
    """Git doesn't list any migrations of "auth" or "press"."""
    run("check_migrations", "--since", "main")
    find_deployed("default", since="main")

    assert not caplog.messages


ADD_TOTAL = migrations.AddField("Book", "total", IntegerField(null=True))
REMOVE_PAGES = migrations.RemoveField("Book", "pages")
ADDITION_AND_REMOVAL = [("shop", "0002_add"), ("shop", "0003_remove")]


def test_squash_of_the_branchs_own_migrations_is_checked(repository: Project) -> None:
    """The two replaced files are deleted, and main never had them."""
    repository.add(
        "shop", "0002_both", [ADD_TOTAL, REMOVE_PAGES], replaces=ADDITION_AND_REMOVAL
    )

    report = run("check_migrations", "--since", "main", status=1)

    assert find_codes(report, "error") == ["ambiguous-stage"]


def test_squash_of_deployed_migrations_is_not_checked(repository: Project) -> None:
    repository.add("shop", "0002_add", [ADD_TOTAL])
    repository.add("shop", "0003_remove", [REMOVE_PAGES])
    commit()
    repository.path("shop", "0002_add").unlink()
    repository.path("shop", "0003_remove").unlink()
    repository.add(
        "shop", "0002_both", [ADD_TOTAL, REMOVE_PAGES], replaces=ADDITION_AND_REMOVAL
    )

    report = run("check_migrations", "--since", "main")

    assert "Checked 0 migrations: no errors or warnings." in report


def test_deployed_squash_is_not_checked_under_a_new_name(repository: Project) -> None:
    """The two replaced files aren't on main either, but they were deployed."""
    repository.add(
        "shop", "0002_both", [ADD_TOTAL, REMOVE_PAGES], replaces=ADDITION_AND_REMOVAL
    )
    commit()
    repository.path("shop", "0002_both").rename(repository.path("shop", "0002_squash"))

    report = run("check_migrations", "--since", "main")

    assert "Checked 0 migrations: no errors or warnings." in report


def test_squash_of_migrations_under_an_old_label_is_not_checked(
    repository: Project,
) -> None:
    replaces = [("store", "0002_add"), ("store", "0003_remove")]
    repository.add("shop", "0002_both", [ADD_TOTAL, REMOVE_PAGES], replaces=replaces)

    report = run("check_migrations", "--since", "main")

    assert "Checked 0 migrations: no errors or warnings." in report


def test_new_app_can_start_with_a_squash_of_its_own_migrations(
    repository: Project,
) -> None:
    """The table is new, so renaming its column is safe."""
    replaces = [("press", "0001_initial"), ("press", "0002_age")]
    creation = create("Author", age=IntegerField())
    repository.add("press", "0001_squashed", [creation], replaces=replaces)
    rename = migrations.RenameField("Author", "age", "years")
    repository.add("press", "0003_rename", [rename])

    report = run("check_migrations", "--since", "main")

    assert "Checked 2 migrations: no errors or warnings." in report


def test_squashed_copy_that_is_followed_by_a_drop_is_reported(
    repository: Project,
) -> None:
    copy = migrations.RunSQL("UPDATE shop_book SET total = pages", "")
    repository.add(
        "shop",
        "0002_both",
        [ADD_TOTAL, copy],
        replaces=[("shop", "0002_add"), ("shop", "0003_copy")],
        stage=Stage.PRE_DEPLOY,
    )
    repository.add("shop", "0004_remove", [REMOVE_PAGES])

    report = run("check_migrations", "--since", "main", status=1)

    [error] = find_diagnostics(report, "error", "copy-then-drop")
    assert "shop.0002_both mentions and may copy shop.book.pages" in error


@pytest.mark.parametrize(
    "setting",
    [
        "diff.relative=true",
        "diff.renames=copies",
        "diff.external=true",
        "diff.noprefix=true",
        "core.ignoreStat=true",
        "core.autocrlf=true",
        "core.quotePath=true",
        "color.ui=always",
        "submodule.recurse=true",
    ],
)
def test_git_settings_do_not_hide_a_migration(
    repository: Project,
    move_migrations: Move,
    monkeypatch: pytest.MonkeyPatch,
    setting: str,
) -> None:
    """The command runs in a subfolder. One file is edited, one deleted and one new."""
    git("config", *setting.split("="))
    move_migrations("web/shop/migrations")
    repository.add("shop", "0002_empty", [])
    commit()
    initial = repository.path("shop", "0001_initial")
    initial.write_text(initial.read_text().replace("pages", "length"))
    repository.path("shop", "0002_empty").unlink()
    repository.add("shop", "0002_new", [])
    monkeypatch.chdir("web")

    report = run("check_migrations", "--since", "main")

    edited, deleted = find_places(report, "warning", "edited-migration")
    assert edited.startswith("0001_initial.py")
    assert deleted.startswith("0002_empty.py")
    assert "Checked 1 migration:" in report


@pytest.mark.parametrize("flag", ["--assume-unchanged", "--skip-worktree"])
def test_edit_is_reported_although_git_does_not_look_at_the_file(
    repository: Project, flag: str
) -> None:
    initial = repository.path("shop", "0001_initial")
    git("update-index", flag, str(initial))
    initial.write_text(initial.read_text().replace("pages", "length"))

    report = run("check_migrations", "--since", "main")

    assert find_codes(report, "error", "warning") == ["edited-migration"]


@pytest.mark.parametrize(
    ("old", "new", "codes"),
    [
        ("(apps, editor)", "(apps, _editor)", []),
        ("*args", "*_args", []),
        ("lambda apps, unused", "lambda _apps, _unused", []),
        ("(apps, editor)", "(editor, apps)", ["edited-migration"]),
        ("(apps, editor)", "(_apps, editor)", ["edited-migration"]),
    ],
    ids=["unused", "star", "lambda", "swapped", "used"],
)
def test_renamed_argument_is_only_an_edit_if_it_is_used(
    repository: Project, old: str, new: str, codes: list[str]
) -> None:
    source = """\
from django.db import migrations
def count(apps, editor):
    apps.get_model("shop", "Book").objects.count()
def skip(*args):
    pass
class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]
    operations = [
        migrations.RunPython(count, skip),
        migrations.RunPython(count, lambda apps, unused: None),
    ]
"""
    repository.write("shop", "0002_count", source)
    commit()
    repository.write("shop", "0002_count", source.replace(old, new))

    report = run("check_migrations", "--since", "main")

    assert find_codes(report, "error", "warning") == codes


def test_migration_that_is_a_symbolic_link_is_not_edited(repository: Project) -> None:
    """Git stores the text "_shared.py", which is also valid Python."""
    initial = repository.path("shop", "0001_initial")
    initial.rename(initial.with_name("_shared.py"))
    initial.symlink_to("_shared.py")
    commit()

    report = run("check_migrations", "--since", "main")

    assert "no errors or warnings" in report
