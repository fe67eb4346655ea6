"""On SQLite, a lock is a file, or for a database in memory a lock of threads."""

from __future__ import annotations

import os
from contextlib import ExitStack, closing
from itertools import permutations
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


def is_free(path: Path) -> bool:
    with try_to_lock(path) as is_locked:
        return is_locked


def test_lock_in_memory_has_one_holder_at_a_time() -> None:
    with closing(attempt_in_memory("default")) as second:
        with closing(attempt_in_memory("default")) as first:
            assert next(first)
            assert not next(second)
        assert next(second)


def test_holder_of_a_removed_file_leaves_the_file_of_the_next(tmp_path: Path) -> None:
    path = tmp_path / "lock"
    with ExitStack() as second:
        with ExitStack() as first:
            assert first.enter_context(try_to_lock(path))
            path.unlink()
            assert second.enter_context(try_to_lock(path))
        assert not is_free(path)


def test_file_that_cannot_be_opened_is_named(tmp_path: Path) -> None:
    with pytest.raises(CannotLock, match=r"It needs to write to .*lock: No such file"):
        is_free(tmp_path / "missing" / "lock")


def test_folder_is_no_lock_file(tmp_path: Path) -> None:
    with refused_with("irregular-lock-file"):
        is_free(tmp_path)


def test_link_that_is_created_after_the_check_is_not_followed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, target = tmp_path / "lock", tmp_path / "target"
    open_file = os.open

    def create_link_and_open(*args: Any) -> int:
        path.symlink_to(target)
        return open_file(*args)

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", create_link_and_open)
        with pytest.raises(CannotLock):
            is_free(path)
    assert not target.exists()


def test_lock_works_without_the_flags_that_windows_lacks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "O_NOFOLLOW", raising=False)
    monkeypatch.delattr(os, "O_NONBLOCK", raising=False)
    path = tmp_path / "lock"
    with try_to_lock(path) as is_locked:
        assert is_locked
        assert not is_free(path)
    assert not path.exists()


def test_folder_without_locks_is_not_waited_for(books: Books) -> None:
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
    books.deploy()
    books.insert(title="a")
    path = Path(f"{connection.settings_dict['NAME']}-migrate-lock")
    with migration_lock(connection, print):
        for source, target in permutations([path, path.with_suffix(".moved")]):
            source.rename(target)
            with refused_with("lost-lock"):
                execute("DELETE FROM shop_book")
