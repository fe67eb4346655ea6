"""The migration lock for SQLite, implemented as a file lock."""

import os
import stat
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryFile
from threading import Lock
from typing import TextIO

from django.core.files import locks

from syzygy.database.backends.base import MigrationLock
from syzygy.database.backends.errors import CannotLock
from syzygy.diagnostics import make_error

# Locks for in-memory databases, by alias.
_memory_locks: dict[str, Lock] = {}


class SQLiteMigrationLock(MigrationLock):
    """A lock on a file next to the database file."""

    is_file = True

    def attempt(self) -> Generator[bool]:
        database_file = self._find_file()
        if not database_file:
            yield from attempt_in_memory(self.connection.alias)
            return
        _require_locks(Path(database_file).parent)
        path = _get_lock_path(database_file)
        while True:
            with try_to_lock(path) as is_locked:
                if is_locked:
                    # If the file is deleted, another process could lock a new one at
                    # the same path, so keep checking that it's still the same file.
                    file_id = _read_file_id(path)
                    while True:
                        yield _read_file_id(path) == file_id
            yield False

    def describe_holder(self) -> str | None:
        database_file = self._find_file()
        if not database_file:
            return None
        path = _get_lock_path(database_file)
        try:
            file = _open_lock_file(path, os.O_RDONLY)
        except FileNotFoundError:
            return None
        with file:
            is_free = locks.lock(file, locks.LOCK_SH | locks.LOCK_NB)
        if is_free:
            return None
        return f"held by the process that has {path} open"

    def _find_file(self) -> str:
        """Return the path of the database, or "" if the database is in memory."""
        databases = self.backend.query_rows("PRAGMA database_list")
        _, _, path = databases[0]
        return str(path)


def _get_lock_path(database_file: str) -> Path:
    return Path(f"{database_file}-migrate-lock")


def _require_locks(folder: Path) -> None:
    """Raise ``CannotLock`` unless a new file can be created and locked in ``folder``.

    On some platforms, Django doesn't distinguish a file that can't be locked from one
    that another process has locked. Testing with a file that no other process knows
    about tells the two apart.
    """
    try:
        with TemporaryFile(dir=folder) as file:
            is_locked = locks.lock(file, locks.LOCK_EX | locks.LOCK_NB)
    except OSError as error:
        message = f"It needs to create and lock a file in {folder}: {error.strerror}."
        raise CannotLock(message) from error
    if not is_locked:
        raise CannotLock(f"Files can't be locked in {folder}.")


@contextmanager
def try_to_lock(path: Path) -> Iterator[bool]:
    """Try to lock a file, and yield whether that succeeded.

    If it did, delete the file at the end of the block.
    """
    try:
        file = _open_lock_file(path, os.O_RDWR | os.O_CREAT)
    except OSError as error:
        # For example, another user's process may have left behind a lock file that this
        # user can't write to.
        raise CannotLock(f"It needs to write to {path}: {error.strerror}.") from error
    with file:
        is_locked = locks.lock(file, locks.LOCK_EX | locks.LOCK_NB)
        # The previous holder may have removed the file since it was opened.
        if not is_locked or _is_removed(file):
            yield False
            return
        try:
            yield True
        finally:
            if not _is_removed(file):
                _remove_locked_file(file, path)


def _remove_locked_file(file: TextIO, path: Path) -> None:
    """Remove a lock file that this process has locked.

    On Windows, the file stays if another process has it open. That process may already
    have locked it, so removing it would let a third process lock a new file at the same
    path, and both would think they held the lock.
    """
    if sys.platform == "win32":
        # Windows can't delete an open file, so close it first. If another process has
        # opened it in the meantime, the deletion fails and the file stays.
        file.close()
    with suppress(FileNotFoundError, PermissionError):
        path.unlink()


def _open_lock_file(path: Path, flags: int) -> TextIO:
    """Open a lock file with the given ``os.open()`` flags, without truncating it.

    Raise ``CommandError`` if the path is a symlink, pipe or directory. Without this
    check, anyone with write access to the database's directory could trick the command
    into creating an arbitrary file.
    """
    status = _read_status(path)
    if status is not None and not stat.S_ISREG(status.st_mode):
        raise make_error(
            "irregular-lock-file",
            f"The lock file {path} isn't a regular file.",
            "Find out who created it, remove it, and rerun the command.",
        )
    # Guard against a symlink or pipe created since the check above. Use getattr()
    # because O_NOFOLLOW and O_NONBLOCK don't exist on Windows.
    flags |= getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)
    return os.fdopen(os.open(path, flags, 0o666))


def _read_file_id(path: Path) -> int | None:
    """Return the inode number of a file, or ``None`` if it doesn't exist."""
    status = _read_status(path)
    return None if status is None else status.st_ino


def _read_status(path: Path) -> os.stat_result | None:
    """Return ``lstat()`` for a path, or ``None`` if it doesn't exist.

    Don't check for existence first, since the lock's holder can delete the file at any
    time.
    """
    try:
        return path.lstat()
    except FileNotFoundError:
        return None


def _is_removed(file: TextIO) -> bool:
    status = os.fstat(file.fileno())
    return status.st_nlink == 0


def attempt_in_memory(alias: str) -> Generator[bool]:
    """Lock an in-memory database, which is only shared by one process's threads."""
    lock = _memory_locks.setdefault(alias, Lock())
    while not lock.acquire(blocking=False):
        yield False
    try:
        while True:
            yield True
    finally:
        lock.release()
