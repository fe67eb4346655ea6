"""Track the transactions and table locks that the user's SQL opens on its own."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from django.db import DatabaseError

from syzygy.analysis.sql.transactions import Scope, TransactionControl
from syzygy.database.backends.base import Backend


class OwnTransactions:
    """Tracks transactions and table locks that the user's SQL opens on its own.

    For example, a ``RunSQL`` might contain BEGIN or LOCK TABLES.
    """

    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        self.connection = backend.connection
        # What the user's SQL has left open: a transaction, table locks, or both. This
        # is only tracked on MySQL, whose drivers don't report that information.
        self._open_scopes: set[Scope] = set()
        # The statement that undoes the lock timeout set for the user's SQL, or "".
        self._reset_sql = ""
        # A reset statement that ran inside a transaction. It has to be run again if
        # that transaction is rolled back.
        self._uncommitted_reset_sql = ""

    @property
    def is_open(self) -> bool:
        """Whether the user's SQL has left a transaction or MySQL table locks open."""
        return bool(self._open_scopes) or self.backend.locks.has_own_transaction()

    @property
    def has_locked_tables(self) -> bool:
        """Whether the user's SQL has run LOCK TABLES but not yet UNLOCK TABLES."""
        return Scope.TABLE_LOCKS in self._open_scopes

    def track[T](
        self,
        run: Callable[[], T],
        control: TransactionControl,
        context: dict[str, Any],
        *,
        has_timeout: bool,
    ) -> T:
        """Call ``run`` and record which transactions or table locks it leaves open.

        ``context`` is the dictionary that Django passes to execute wrappers.
        """
        if self.backend.locks.reports_own_transactions:
            return run()
        if control.commits_midway:
            # The SQL could fail partway through, such as after its BEGIN but before its
            # COMMIT. Record what it opens now, since an error would skip the update at
            # the end of this method.
            self._open_scopes |= control.opens
        result = run()
        if control.commits_midway and (has_timeout or control.opens):
            # The driver returns after a script's first statement. Read the results of
            # the other statements, or Django wouldn't notice if one of them failed or
            # timed out.
            while context["cursor"].nextset():
                pass
        self._open_scopes = (self._open_scopes | control.opens) - control.closes
        return result

    @contextmanager
    def limiting_lock_waits(
        self, seconds: float, control: TransactionControl
    ) -> Iterator[None]:
        """Set a lock timeout for user SQL that manages its own transactions or locks.

        The timeout outlasts the block if the SQL leaves a transaction or table locks
        open, and is reset once they're closed. If ``seconds`` is 0, don't set one.
        """
        if seconds and not self._reset_sql:
            self._reset_sql = self.backend.locks.set_lock_timeout(
                seconds, spans_commits=control.commits_midway
            )
        try:
            yield
        except DatabaseError:
            self._reset_after_error()
            raise
        if not self.is_open:
            self._reset_timeout()

    @contextmanager
    def cleaning_up(self) -> Iterator[None]:
        """Reset the timeout on exit. On error, also roll back any open transaction."""
        try:
            yield
        except BaseException:
            if self.is_open:
                # Under plain Django, the process would exit here, which would roll the
                # transaction back. But Syzygy runs more statements after an error, and
                # those could commit the half-finished transaction. Roll it back now.
                self._open_scopes.clear()
                self.backend.locks.roll_back_own_transaction()
            self._reset_sql = self._reset_sql or self._uncommitted_reset_sql
            self._reset_after_error()
            raise
        finally:
            self._uncommitted_reset_sql = ""
        # The block's Python code may have called the driver's commit() or rollback(),
        # which can't be tracked, so don't assume that anything is still open.
        self._open_scopes.clear()
        self._reset_timeout()

    def _reset_timeout(self) -> None:
        reset_sql = self._reset_sql
        if not reset_sql:
            return
        self._reset_sql = ""
        if self.connection.in_atomic_block:
            self._uncommitted_reset_sql = reset_sql
        self.backend.execute(reset_sql)

    def _reset_after_error(self) -> None:
        """Reset the lock timeout after an error, unless a transaction is still open."""
        if self.connection.in_atomic_block or self.is_open:
            return
        if self._reset_sql and self.connection.is_usable():
            self._reset_timeout()
