"""The lock on a file that serves as the migration lock."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import TextIO

from django.core.files import locks
from django.core.management import CommandError

from syzygy.backends.errors import CannotLock


def require_locks(folder: Path) -> None:
    """Raise ``CannotLock`` unless a new file in a folder can be created and locked.

    On some platforms, Django reports a file that can't be locked like one that another
    process has locked. But no other process knows this file.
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
    """Try to lock a file, and provide whether that succeeded.

    After a success, the file is removed at the end of the block.
    """
    try:
        file = open_lock_file(path, os.O_RDWR | os.O_CREAT)
    except OSError as error:  # A process of another user may have left the file.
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
                with suppress(PermissionError):  # Windows keeps a file that is open.
                    path.unlink()


def open_lock_file(path: Path, flags: int) -> TextIO:
    """Open a lock file with the ``flags`` of ``os.open()``, without emptying it.

    Raises ``CommandError`` for a symbolic link, a pipe or a folder. Whoever may write
    beside the database could otherwise make the command create any file.
    """
    if path.is_symlink() or (path.exists() and not path.is_file()):
        raise CommandError(
            f"The lock file {path} isn't a regular file. Find out who created it, "
            "remove it, and run the command again."
        )
    # A link or a pipe may have been created since. Windows has neither of these flags.
    flags |= getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)
    return os.fdopen(os.open(path, flags, 0o666))


def read_file_id(path: Path) -> int | None:
    """Return the inode number of a file, or ``None`` if it doesn't exist."""
    return path.stat().st_ino if path.exists() else None


def _is_removed(file: TextIO) -> bool:
    status = os.fstat(file.fileno())
    return status.st_nlink == 0
