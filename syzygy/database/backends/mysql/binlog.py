"""Read and compare binary log positions, to measure replica lag on MySQL and MariaDB.

Positions are global transaction IDs (GTIDs) where possible: always on MariaDB, and on
MySQL with ``gtid_mode = ON``. Comparing GTIDs doesn't require any privileges.
Otherwise, a position is a file and an offset, and reading it requires the REPLICATION
CLIENT privilege.
"""

from django.db import NotSupportedError

from syzygy.database.backends.base import FilePosition, LogPosition, Replication
from syzygy.database.backends.mysql import server

_NO_REPLICA = "it isn't replaying a binary log, so its lag is unknown"


class MySQLReplication(Replication):
    """Tracks replication through the binary log."""

    def read_server_id(self) -> str:
        sql = "SELECT concat_ws(' ', @@server_id, @@hostname, @@port)"
        return str(self.backend.query_value(sql))

    def read_log_position(self) -> LogPosition:
        if not self.backend.query_value("SELECT @@log_bin"):
            raise NotSupportedError("the server doesn't have a binary log")
        if server.is_mariadb(self.connection):
            return str(self.backend.query_value("SELECT @@global.gtid_binlog_pos"))
        if self.backend.query_value("SELECT @@global.gtid_mode") == "ON":
            return str(self.backend.query_value("SELECT @@global.gtid_executed"))
        if server.get_version(self.connection) >= (8, 2):
            status_sql = "SHOW BINARY LOG STATUS"
        else:
            status_sql = "SHOW MASTER STATUS"
        [status] = self.backend.query_rows(status_sql)
        file, offset, *_ = status
        return FilePosition(file, offset)

    def has_replayed(self, position: LogPosition) -> bool:
        if isinstance(position, FilePosition):
            return self._has_replayed_file(position)
        if server.is_mariadb(self.connection):
            if not self.backend.query_value("SELECT @@global.gtid_slave_pos"):
                raise NotSupportedError(_NO_REPLICA)
            sql = "SELECT MASTER_GTID_WAIT(%s, 0) = 0"
        else:
            sql = "SELECT GTID_SUBSET(%s, @@global.gtid_executed)"
        return bool(self.backend.query_value(sql, position))

    def _has_replayed_file(self, position: FilePosition) -> bool:
        if server.get_version(self.connection) >= (8, 0, 26):
            wait_function = "SOURCE_POS_WAIT"
            status_sql = "SHOW REPLICA STATUS"
        else:
            wait_function = "MASTER_POS_WAIT"
            status_sql = "SHOW SLAVE STATUS"
        # The function returns -1 if it times out and NULL if replication isn't running.
        # Use a timeout of 0.01 seconds, because 0 would mean no limit.
        wait_sql = f"SELECT {wait_function}(%s, %s, 0.01)"
        event_count = self.backend.query_value(wait_sql, position.file, position.offset)
        if event_count is not None:
            return bool(event_count >= 0)
        if not self.backend.query_rows(status_sql):
            raise NotSupportedError(_NO_REPLICA)
        return False
