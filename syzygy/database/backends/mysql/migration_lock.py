"""The migration lock on MySQL and MariaDB.

It's a named lock, which on a Galera cluster only covers one node. There, the lock's
holder also *claims* the cluster by creating an empty table that's named after its node,
and goes ahead if no other node has such a table.

All nodes run DDL in the same order, so if two commands create their tables at once, at
least one of them sees the other's. DDL also waits for its node to apply every earlier
commit, so the command that goes ahead reads current rows from ``django_migrations``.

A command only creates or drops its own node's table, and only while it holds that
node's named lock. So it can't remove the claim of another running command, and any
table that its node already has was left by one that died.
"""

import random
import re
import time
from collections.abc import Generator, Iterator
from typing import NamedTuple

from syzygy.database.backends.base import MigrationLock
from syzygy.database.backends.errors import CannotLock
from syzygy.database.backends.mysql import privileges, server
from syzygy.utils.internals import is_test_database
from syzygy.utils.output import name_shell

# Lock names are server-wide, so include the database in the name.
_MIGRATION_LOCK = "CONCAT('syzygy:', SHA2(DATABASE(), 224))"
_CLAIM_PREFIX = "syzygy_lock_"
_CLAIM_TABLE = re.compile(rf"{_CLAIM_PREFIX}[0-9a-f]{{32}}")
_FIND_CLAIMS = f"""
    SELECT table_name, table_comment FROM information_schema.tables
    WHERE table_schema = database() AND table_name LIKE '{_CLAIM_PREFIX}%'
    ORDER BY table_name
"""
_DESCRIBE_NODE = "SELECT concat(@@wsrep_node_name, ' (', @@hostname, ':', @@port, ')')"
_MAX_BACKOFF = 0.5  # Seconds.


class _Claim(NamedTuple):
    """A table that claims a Galera cluster, and a description of the node it's for."""

    table: str
    node: str


class MySQLMigrationLock(MigrationLock):
    """A named lock (``GET_LOCK()``), held by the same connection that migrates."""

    advice_if_lost = (
        "Run the command again. Closing the connection releases the lock, so if a "
        "migration or signal receiver does that, remove the call or set "
        "MIGRATION_LOCK = False."
    )

    def attempt(self) -> Generator[bool]:
        """Try to take the lock, and yield whether each attempt succeeded."""
        try_lock = f"SELECT GET_LOCK({_MIGRATION_LOCK}, 0)"
        # Release only this lock, since the caller may hold others of its own.
        release = f"DO RELEASE_LOCK({_MIGRATION_LOCK})"
        try:
            while True:
                if self.backend.query_value(try_lock) == 1:
                    yield from self._hold()
                    self.backend.execute(release)
                yield False
        finally:
            server.clean_up_session(self.connection, release)

    def _hold(self) -> Iterator[bool]:
        """Keep yielding whether the lock is held, or return if another node has it.

        The session must already have the named lock.
        """
        if not self._needs_claim():
            yield from self._confirm_session()
            return
        own = self._make_claim()
        # Look first, so that a waiting command doesn't keep sending DDL to every node.
        claims = self._find_claims()
        tables = {claim.table for claim in claims}
        if claims and own.table not in tables:
            self.advice_if_taken = self._advise(claims[0])
            return
        self._require_privileges(own)
        session = self.connection.connection
        try:
            self._run_on_all_nodes(
                f"CREATE TABLE IF NOT EXISTS {own.table} (id int PRIMARY KEY) "
                "COMMENT %s",
                own.node,
            )
            if [claim.table for claim in self._find_claims()] == [own.table]:
                yield from self._confirm_session()
        finally:
            # A new session doesn't have the named lock, so another command on this node
            # may have taken over the claim.
            if self.connection.connection is session:
                # DDL would commit any transaction that a failed migration left open.
                self.backend.locks.roll_back_own_transaction()
                self._run_on_all_nodes(f"DROP TABLE IF EXISTS {own.table}")
        # Two commands that claimed the cluster at once may both have given way. Keep
        # them from trying again in step.
        time.sleep(random.uniform(0, _MAX_BACKOFF))  # noqa: S311 - not a secret

    def _confirm_session(self) -> Iterator[bool]:
        """Keep yielding whether the migration lock is still held.

        The lock belongs to the session that took it, so check that Django hasn't
        silently opened a new session, as it may after a failed rollback. There's no
        need to ask the server. If the original session has died, this still yields
        ``True``, but that's harmless because a dead session can't run any statements.
        """
        session = self.connection.connection
        while True:
            yield self.connection.connection is session

    def describe_holder(self) -> str | None:
        """Describe who holds the lock, or return ``None`` if it's free."""
        connection_id = self.backend.query_value(
            f"SELECT IS_USED_LOCK({_MIGRATION_LOCK})"
        )
        if connection_id:
            return f"held by connection {connection_id}"
        if self._is_galera() and (claims := self._find_claims()):
            return (
                f"held on the Galera node {claims[0].node}. If that command has died, "
                f'run "DROP TABLE {claims[0].table}"'
            )
        return None

    def is_own_table(self, table: str) -> bool:
        """Return whether a table is a claim on a Galera cluster."""
        return _CLAIM_TABLE.fullmatch(table) is not None

    # Claims on a Galera cluster.

    def _is_galera(self) -> bool:
        rows = self.backend.query_rows("SHOW VARIABLES LIKE 'wsrep_on'")
        return dict(rows).get("wsrep_on") == "ON"

    def _needs_claim(self) -> bool:
        """Return whether to claim the cluster, or raise ``CannotLock``."""
        if not self._is_galera():
            return False
        if self.connection.get_autocommit():
            return True
        # A TestCase runs in a transaction, but no other node migrates its database.
        if is_test_database(self.connection):
            return False
        raise CannotLock(
            "On Galera, that takes a CREATE TABLE, which would commit the open "
            "transaction. Run migrate outside atomic(), with autocommit on."
        )

    def _make_claim(self) -> _Claim:
        """Return the claim for the node that this session is connected to."""
        # Only this ID is sure to be unique, as nodes can share a name, a host name and
        # a port. It may change when the node restarts, and a leftover claim then counts
        # as another node's.
        [(_, node_id)] = self.backend.query_rows("SHOW STATUS LIKE 'wsrep_gcomm_uuid'")
        table = _CLAIM_PREFIX + node_id.replace("-", "")
        return _Claim(table, node=self.backend.query_value(_DESCRIBE_NODE))

    def _find_claims(self) -> list[_Claim]:
        rows = self.backend.query_rows(_FIND_CLAIMS)
        return [_Claim(table, node) for table, node in rows if self.is_own_table(table)]

    def _require_privileges(self, claim: _Claim) -> None:
        """Raise ``CannotLock`` unless this user can both make a claim and remove it."""
        missing = privileges.find_missing(self.backend, claim.table, ["CREATE", "DROP"])
        if missing:
            grant = privileges.make_grant(self.backend, missing)
            raise CannotLock(
                "On Galera, it creates and drops a table. To allow that, run: "
                f"{grant.sql};"
            )

    def _run_on_all_nodes(self, sql: str, *params: str) -> None:
        """Run DDL on the whole cluster, unless the session has ended.

        With ``wsrep_OSU_method = RSU``, DDL would only run on this node. The project's
        settings may select that, or a migration may have left it on.
        """
        connection = self.connection
        server.clean_up_session(
            connection,
            "SET @syzygy_method = @@wsrep_OSU_method, wsrep_OSU_method = 'TOI'",
        )
        try:
            server.clean_up_session(connection, sql, params or None)
        finally:
            server.clean_up_session(connection, "SET wsrep_OSU_method = @syzygy_method")

    def _advise(self, claim: _Claim) -> str:
        return (
            f"That process is connected to the Galera node {claim.node}. If it has "
            f"died, run this in {name_shell(self.connection.alias)}:\n"
            f"DROP TABLE {claim.table};"
        )
