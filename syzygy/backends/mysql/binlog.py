"""Positions in the binary log of MySQL and MariaDB.

MariaDB always has GTIDs, and MySQL has them with ``gtid_mode = ON``. Comparing GTIDs
requires no privilege. Without GTIDs, a position is a file and an offset, and reading it
requires the privilege REPLICATION CLIENT.
"""

from django.db import NotSupportedError

from syzygy.backends.base import Backend, FilePosition, LogPosition
from syzygy.backends.mysql import server

_NO_REPLICA = "it doesn't replay a binary log, so its lag is unknown"


def read_position(primary: Backend) -> LogPosition:
    """See :meth:`Backend.read_log_position`."""
    if not primary.query_value("SELECT @@log_bin"):
        raise NotSupportedError("the server has no binary log")
    if server.is_mariadb(primary.connection):
        return str(primary.query_value("SELECT @@global.gtid_binlog_pos"))
    if primary.query_value("SELECT @@global.gtid_mode") == "ON":
        return str(primary.query_value("SELECT @@global.gtid_executed"))
    return _read_file_position(primary)


def _read_file_position(primary: Backend) -> FilePosition:
    if server.get_version(primary.connection) >= (8, 2):
        status_sql = "SHOW BINARY LOG STATUS"
    else:
        status_sql = "SHOW MASTER STATUS"
    [status] = primary.query_rows(status_sql)
    file, offset, *_ = status
    return FilePosition(file, offset)


def has_replayed(replica: Backend, position: LogPosition) -> bool:
    """See :meth:`Backend.has_replayed`."""
    if isinstance(position, FilePosition):
        return _has_replayed_file(replica, position)
    if server.is_mariadb(replica.connection):
        if not replica.query_value("SELECT @@global.gtid_slave_pos"):
            raise NotSupportedError(_NO_REPLICA)
        sql = "SELECT MASTER_GTID_WAIT(%s, 0) = 0"
    else:
        sql = "SELECT GTID_SUBSET(%s, @@global.gtid_executed)"
    return bool(replica.query_value(sql, position))


def _has_replayed_file(replica: Backend, position: FilePosition) -> bool:
    if server.get_version(replica.connection) >= (8, 0, 26):
        wait_function = "SOURCE_POS_WAIT"
        status_sql = "SHOW REPLICA STATUS"
    else:
        wait_function = "MASTER_POS_WAIT"
        status_sql = "SHOW SLAVE STATUS"
    # The function returns -1 after the timeout, and NULL unless replication is running.
    # The timeout is 0.01 seconds because 0 means no limit.
    wait_sql = f"SELECT {wait_function}(%s, %s, 0.01)"
    event_count = replica.query_value(wait_sql, position.file, position.offset)
    if event_count is not None:
        return bool(event_count >= 0)
    if not replica.query_rows(status_sql):
        raise NotSupportedError(_NO_REPLICA)
    return False
