"""SQLite's migration lock is a file, or a thread lock for an in-memory database."""

import os
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError
from django.db import connection

from syzygy.database.backends.errors import CannotLock
from syzygy.database.backends.sqlite.file_locks import attempt_in_memory, try_to_lock
from syzygy.database.journal.migration_lock import migration_lock
from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.sql import applied, execute

pytestmark = pytest.mark.skipif(VENDOR != "sqlite", reason="It is about SQLite.")


def can_lock(path: Path) -> bool:
    """Try to lock the file, release it again, and return whether that worked."""
    with try_to_lock(path) as is_locked:
        return is_locked


def test_lock_in_memory_has_one_holder_at_a_time() -> None:
    """Each next() makes one attempt and says whether it got the lock."""
    with closing(attempt_in_memory("default")) as second:
        with closing(attempt_in_memory("default")) as first:
            assert next(first)
            assert not next(second)
        assert next(second)


def test_releasing_a_deleted_lock_file_leaves_its_replacement_locked(
    tmp_path: Path,
) -> None:
    """The first holder's file is deleted, and a second holder creates a new one."""
    path = tmp_path / "lock"
    with ExitStack() as second:
        with ExitStack() as first:
            assert first.enter_context(try_to_lock(path))
            path.unlink()
            assert second.enter_context(try_to_lock(path))
        assert not can_lock(path)


def test_file_that_cannot_be_opened_is_named(tmp_path: Path) -> None:
    with pytest.raises(CannotLock, match=r"It needs to write to .*lock: No such file"):
        can_lock(tmp_path / "missing" / "lock")


def test_folder_is_refused_as_a_lock_file(tmp_path: Path) -> None:
    with refused_with("irregular-lock-file"):
        can_lock(tmp_path)


def test_link_that_is_created_after_the_check_is_not_followed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A symbolic link appears at the lock's path just before it's opened."""
    path, target = tmp_path / "lock", tmp_path / "target"
    open_file = os.open

    def create_link_and_open(*args: Any) -> int:
        path.symlink_to(target)
        return open_file(*args)

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", create_link_and_open)
        with pytest.raises(CannotLock):
            can_lock(path)

    assert not target.exists()


def test_lock_works_without_the_flags_that_windows_lacks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "O_NOFOLLOW", raising=False)
    monkeypatch.delattr(os, "O_NONBLOCK", raising=False)
    path = tmp_path / "lock"

    with try_to_lock(path) as is_locked:
        assert is_locked
        assert not can_lock(path)

    assert not path.exists()


def test_folder_without_locks_is_not_waited_for(books: Books) -> None:
    """On a file system that can't lock files, migrate fails instead of waiting."""
    books.deploy()
    books.add()
    books.monkeypatch.setattr("django.core.files.locks.lock", lambda *arguments: False)

    with pytest.raises(CommandError, match="Files can't be locked in"):
        migrate()

    assert applied() == ["0001"]


def test_status_tells_a_held_lock_from_a_file_that_is_left(books: Books) -> None:
    books.deploy()

    with migration_lock(connection, print):
        assert "Migration lock: held by" in migrate("--status")

    Path(f"{connection.settings_dict['NAME']}-migrate-lock").touch()
    assert "Migration lock: not held" in migrate("--status")


def test_lock_that_was_lost_does_not_come_back(books: Books) -> None:
    """Once the lock file has been moved, writes fail even after it's moved back."""
    books.deploy()
    books.insert(title="a")
    path = Path(f"{connection.settings_dict['NAME']}-migrate-lock")
    moved = path.with_suffix(".moved")

    with migration_lock(connection, print):
        path.rename(moved)
        with refused_with("lost-lock"):
            execute("DELETE FROM shop_book")

        moved.rename(path)
        with refused_with("lost-lock"):
            execute("DELETE FROM shop_book")
