"""Positions in the binary log of MySQL and MariaDB.

MariaDB always has GTIDs, and MySQL with ``gtid_mode = ON``. Comparing them takes no
privilege. Otherwise a position is a file and an offset, and reading it takes
REPLICATION CLIENT.
"""

from typing import Any

from django.db import NotSupportedError

from syzygy.backends.base import Backend, FilePosition, LogPosition

_NO_REPLICA = "it doesn't replay a binary log, so its lag is unknown"


def read_position(primary: Backend, *, is_mariadb: bool) -> LogPosition:
    """See :meth:`Backend.read_log_position`."""
    if not primary.query_value("SELECT @@log_bin"):
        raise NotSupportedError("the server has no binary log")
    if is_mariadb:
        return str(primary.query_value("SELECT @@global.gtid_binlog_pos"))
    if primary.query_value("SELECT @@global.gtid_mode") == "ON":
        return str(primary.query_value("SELECT @@global.gtid_executed"))
    log = "BINARY LOG" if _get_version(primary) >= (8, 2) else "MASTER"
    [(file, offset, *_)] = primary.query_rows(f"SHOW {log} STATUS")
    return FilePosition(file, offset)


def has_replayed(replica: Backend, position: LogPosition, *, is_mariadb: bool) -> bool:
    """See :meth:`Backend.has_replayed`."""
    if isinstance(position, FilePosition):
        return _has_replayed_file(replica, position)
    if not is_mariadb:
        return bool(
            replica.query_value(
                "SELECT GTID_SUBSET(%s, @@global.gtid_executed)", position
            )
        )
    if not replica.query_value("SELECT @@global.gtid_slave_pos"):
        raise NotSupportedError(_NO_REPLICA)
    return bool(replica.query_value("SELECT MASTER_GTID_WAIT(%s, 0) = 0", position))


def _has_replayed_file(replica: Backend, position: FilePosition) -> bool:
    has_new_names = _get_version(replica) >= (8, 0, 26)
    function = "SOURCE_POS_WAIT" if has_new_names else "MASTER_POS_WAIT"
    # It returns -1 after the timeout, and NULL unless replication runs. A timeout of 0
    # is no limit.
    events = replica.query_value(f"SELECT {function}(%s, %s, 0.01)", *position)
    if events is not None:
        return bool(events >= 0)
    if not replica.query_rows(
        "SHOW REPLICA STATUS" if has_new_names else "SHOW SLAVE STATUS"
    ):
        raise NotSupportedError(_NO_REPLICA)
    return False


def _get_version(backend: Backend) -> tuple[int, ...]:
    connection: Any = backend.connection
    return tuple(connection.mysql_version)
