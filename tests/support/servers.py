"""Throwaway servers for the tests and the benchmarks.

Each server listens on a free port on the loopback interface and runs for the duration
of a ``with`` block. To use the database server that ``SYZYGY_TEST_DB`` selects in a
script, write::

    with database_server():
        create_database("default")
"""

import os
import pwd
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from django.db.utils import ConnectionHandler, OperationalError, ProgrammingError

from tests import settings

HOST = "127.0.0.1"
USER = "syzygy"
PASSWORD = "syzygy"
STARTUP_TIMEOUT = 120  # seconds

# The data is disposable, so the servers don't wait for writes to reach the disk. The
# tests of "migrate --wait" need pg_stat_statements or the Performance Schema.
POSTGRESQL_OPTIONS = [
    "--fsync=off",
    "--full_page_writes=off",
    "--max_connections=200",
    "--shared_preload_libraries=pg_stat_statements",
    "--unix_socket_directories=",
]
MYSQL_OPTIONS = [
    "--character-set-server=utf8mb4",
    "--innodb-flush-log-at-trx-commit=0",
    "--performance-schema=ON",
    "--skip-log-bin",
    "--skip-name-resolve",
]
# Keep the account out of the binary log, because a replica already has it.
MYSQL_ACCOUNT = f"""\
SET sql_log_bin = 0;
CREATE USER IF NOT EXISTS {USER} IDENTIFIED BY '{PASSWORD}';
GRANT ALL ON *.* TO {USER} WITH GRANT OPTION;
"""

Command = Sequence[str | Path]


class ServerUnavailable(Exception):
    """A server isn't installed, doesn't start or can't be reached."""


@contextmanager
def database_server() -> Iterator[None]:
    """Provide the database server that ``SYZYGY_TEST_DB`` selects.

    If the variable names a kind of server rather than a URL, start one. Within the
    block, ``settings.DATABASES`` points to that server and the variable holds its URL,
    so subprocesses use it too. Django can be set up before or within the block.

    Raise ``ServerUnavailable`` if the server can't be started or reached.
    """
    if settings.VENDOR == "sqlite":
        yield
        return
    if settings.VENDOR == "mysql" and not find_spec("MySQLdb"):
        raise ServerUnavailable(
            "The driver for MySQL is missing. Run: pip install mysqlclient"
        )

    selection = os.environ["SYZYGY_TEST_DB"]
    if "://" in selection:
        check_reachable(selection)
        yield
        return

    with interrupt_on_termination(), throwaway_server(selection) as port:
        url = f"{settings.VENDOR}://{USER}:{PASSWORD}@{HOST}:{port}"
        # Update these dictionaries in place, since Django's connections refer to them.
        for database in settings.DATABASES.values():
            database.update(settings.parse_url(url))
        os.environ["SYZYGY_TEST_DB"] = url
        try:
            yield
        finally:
            os.environ["SYZYGY_TEST_DB"] = selection


def check_reachable(url: str) -> None:
    """Raise ``ServerUnavailable`` unless a server listens at the URL."""
    address = settings.parse_url(url)
    host, port = address["HOST"], address["PORT"]
    if not is_listening(port, host):
        raise ServerUnavailable(
            f"SYZYGY_TEST_DB names {host}:{port}, but no server listens there."
        )


def throwaway_server(
    kind: str, options: Sequence[str] = ()
) -> AbstractContextManager[int]:
    """Return a context manager that runs a server of this kind and yields its port.

    ``options`` are extra command-line arguments, and only apply to MySQL and MariaDB.
    """
    if kind.startswith("mysql"):
        return mysql_server(options, kind.removeprefix("mysql"))
    if kind.startswith("mariadb"):
        return mariadb_server(options, kind.removeprefix("mariadb"))
    return postgresql_server(major_version=kind.removeprefix("postgresql"))


@contextmanager
def postgresql_server(
    major_version: str, primary_port: int | None = None
) -> Iterator[int]:
    """Run PostgreSQL and yield its port. An empty ``major_version`` means any.

    If ``primary_port`` is given, run it as a standby of the server on that port.
    """
    postgres = find_server(
        f"PostgreSQL {major_version}".strip(),
        program="postgres",
        version_pattern=rf"\(PostgreSQL\) {major_version}",
    )
    programs = postgres.resolve().parent
    port = free_port()

    def is_ready() -> bool:
        # An open port isn't enough, as PostgreSQL listens before accepting connections.
        check: Command = [
            programs / "pg_isready",
            "--quiet",
            f"--host={HOST}",
            f"--port={port}",
        ]
        return subprocess.run(check, check=False).returncode == 0

    with server_directory() as directory:
        data = directory / "data"
        if primary_port:
            primary = [f"--host={HOST}", f"--port={primary_port}", f"--username={USER}"]
            options = ["--no-sync", "--checkpoint=fast", "--write-recovery-conf"]
            initialize_data(
                [programs / "pg_basebackup", *primary, *options, "-D", data], directory
            )
        else:
            # C.UTF-8 doesn't exist on every system.
            locale = ["--locale=C", "--encoding=UTF8"]
            account = [f"--username={USER}", "--auth=trust"]
            initialize_data(
                [programs / "initdb", "--no-sync", *locale, *account, data], directory
            )
        address = [f"--listen_addresses={HOST}", f"--port={port}"]
        with running(
            [postgres, "-D", data, *address, *POSTGRESQL_OPTIONS],
            is_ready,
            # Unlike SIGKILL, this stops the backends and releases the shared memory.
            stop_signal=signal.SIGQUIT,
            **unprivileged(directory),
        ):
            yield port


def isolate_mysqld(directory: Path) -> list[str]:
    """Return the options that confine MySQL or MariaDB to a directory."""
    # Give each server its own tmpdir. On startup, a server deletes all the temporary
    # tables there, including those of other servers.
    return ["--no-defaults", f"--datadir={directory}/data", f"--tmpdir={directory}"]


@contextmanager
def mysql_server(options: Sequence[str] = (), major_version: str = "") -> Iterator[int]:
    """Run MySQL and yield its port."""
    # Check the version string, because MariaDB also installs a program named mysqld.
    mysqld = find_server(
        f"MySQL {major_version}".strip(),
        program="mysqld",
        version_pattern=rf"Ver {major_version}(?!.*MariaDB)",
    )
    with server_directory() as directory:
        command: Command = [mysqld, *isolate_mysqld(directory)]
        initialize_data([*command, "--initialize-insecure"], directory)
        # The log's writer threads use the processor while they wait for work.
        command = [*command, "--mysqlx=OFF", "--innodb-log-writer-threads=OFF"]
        with running_mysqld(command, directory, options) as port:
            yield port


@contextmanager
def mariadb_server(
    options: Sequence[str] = (), major_version: str = ""
) -> Iterator[int]:
    """Run MariaDB and yield its port."""
    mariadbd = find_server(
        f"MariaDB {major_version}".strip(),
        program="mariadbd",
        version_pattern=f"Ver {major_version}",
    )
    install_db = find_server("MariaDB", program="mariadb-install-db")
    with server_directory() as directory:
        common = isolate_mysqld(directory)
        initialize_data([install_db, *common, "--skip-test-db"], directory)
        with running_mysqld([mariadbd, *common], directory, options) as port:
            yield port


@contextmanager
def running_mysqld(
    command: Command, directory: Path, options: Sequence[str]
) -> Iterator[int]:
    """Run MySQL or MariaDB with an account for the tests, and yield the port."""
    port = free_port()
    init_file = directory / "account.sql"
    init_file.write_text(MYSQL_ACCOUNT)
    init_file.chmod(0o644)
    address = [
        f"--bind-address={HOST}",
        f"--port={port}",
        f"--socket={directory}/socket",
    ]
    with running(
        [*command, *address, f"--init-file={init_file}", *MYSQL_OPTIONS, *options],
        lambda: is_listening(port),
        **unprivileged(directory),
    ):
        yield port


# Replication


@dataclass(frozen=True)
class Replication:
    """A primary server and its replica, which are of the same kind."""

    kind: str
    primary_port: int
    replica_port: int

    def pause(self) -> None:
        """Pause replay on the replica, which continues to answer queries."""
        if settings.VENDOR == "mysql":
            self.execute(self.replica_port, "STOP REPLICA SQL_THREAD")
            return
        self.execute(self.replica_port, "SELECT pg_wal_replay_pause()")
        while (
            self.execute(self.replica_port, "SELECT pg_get_wal_replay_pause_state()")
            != "paused"
        ):
            time.sleep(0.01)

    def resume(self) -> None:
        is_mysql = settings.VENDOR == "mysql"
        sql = (
            "START REPLICA SQL_THREAD" if is_mysql else "SELECT pg_wal_replay_resume()"
        )
        self.execute(self.replica_port, sql)

    def enable_gtids(self) -> None:
        """Turn on MySQL's GTIDs.

        The servers go through the modes together, because neither may be more than one
        mode ahead of the other.
        """
        modes = [
            f"gtid_mode = {mode}" for mode in ("OFF_PERMISSIVE", "ON_PERMISSIVE", "ON")
        ]
        for assignment in ["enforce_gtid_consistency = ON", *modes]:
            for port in (self.primary_port, self.replica_port):
                self.execute(port, f"SET GLOBAL {assignment}")

    def has_on_replica(self, name: str, sql: str) -> bool:
        """Return whether a query finds a row on the replica.

        Return ``False`` if the database hasn't reached the replica yet.
        """
        try:
            return self.execute(self.replica_port, sql, name) is not None
        except OperationalError, ProgrammingError:
            return False

    def get_settings(self, port: int, name: str = "") -> dict[str, Any]:
        """Return a ``DATABASES`` entry, by default for the system database."""
        own_database = "mysql" if settings.VENDOR == "mysql" else "postgres"
        url = f"{settings.VENDOR}://{USER}:{PASSWORD}@{HOST}:{port}"
        return settings.get_database(url, name or own_database)

    def execute(self, port: int, sql: str, name: str = "") -> Any:
        """Run a statement on one server, and return the first value of its result."""
        connection = ConnectionHandler({"default": self.get_settings(port, name)})[
            "default"
        ]
        with closing(connection), connection.cursor() as cursor:
            cursor.execute(sql)
            row = cursor.fetchone() if cursor.description else None
            return row[0] if row else None


@contextmanager
def replicated_servers(kind: str) -> Iterator[Replication]:
    """Run a primary and a replica of this kind. MySQL starts without GTIDs."""
    if kind.startswith("postgresql"):
        version = kind.removeprefix("postgresql")
        with (
            postgresql_server(version) as primary,
            postgresql_server(version, primary) as replica,
        ):
            yield Replication(kind, primary, replica)
        return
    # MySQL 9.6 enables GTIDs by default.
    options = ["--gtid-mode=OFF"] if kind == "mysql" else []
    with (
        throwaway_server(
            kind, [*options, "--server-id=1", "--log-bin=binlog", "--sync-binlog=0"]
        ) as primary,
        throwaway_server(kind, [*options, "--server-id=2"]) as replica,
    ):
        replication = Replication(kind, primary, replica)
        word = "MASTER" if kind == "mariadb" else "SOURCE"
        source = {"HOST": HOST, "PORT": primary, "USER": USER, "PASSWORD": PASSWORD}
        clauses = ", ".join(
            f"{word}_{name} = {value!r}" for name, value in source.items()
        )
        if kind == "mariadb":
            replication.execute(replica, f"CHANGE MASTER TO {clauses}")
        else:
            clauses += ", GET_SOURCE_PUBLIC_KEY = 1"
            replication.execute(replica, f"CHANGE REPLICATION SOURCE TO {clauses}")
        replication.execute(replica, "START REPLICA")
        yield replication


# Galera

GALERA_LIBRARY = Path("/usr/lib/galera/libgalera_smm.so")


@contextmanager
def galera_cluster() -> Iterator[tuple[int, int]]:
    """Run a Galera cluster with two MariaDB nodes, and yield their ports."""
    if not GALERA_LIBRARY.exists():
        raise ServerUnavailable(f"{GALERA_LIBRARY} was not found. Install galera-4.")
    group_port = free_port()
    with (
        galera_node(group_port, join="") as first,
        galera_node(free_port(), join=f"{HOST}:{group_port}") as second,
    ):
        yield first, second


def galera_node(group_port: int, join: str) -> AbstractContextManager[int]:
    """Return a context manager that runs a node and yields its port for clients.

    The node talks to the others on ``group_port``. ``join`` is the address of one of
    them, or empty to start a new cluster.
    """
    provider_options = [
        f"gmcast.listen_addr=tcp://{HOST}:{group_port}",
        f"ist.recv_addr={HOST}:{free_port()}",
        "gcache.size=16M",
        # Let a node fall behind without holding up the other one.
        "gcs.fc_limit=10000",
    ]
    return mariadb_server(
        [
            "--binlog-format=ROW",
            "--innodb-autoinc-lock-mode=2",
            "--wsrep-on=ON",
            f"--wsrep-provider={GALERA_LIBRARY}",
            f"--wsrep-provider-options={';'.join(provider_options)}",
            f"--wsrep-cluster-address=gcomm://{join}",
            # Nothing requires the nodes to have different names or addresses.
            "--wsrep-node-name=db",
            f"--wsrep-node-address={HOST}",
            f"--wsrep-sst-receive-address={HOST}:{free_port()}",
        ]
    )


# Programs


def find_programs(name: str) -> list[Path]:
    """Return the paths of all programs with this name.

    Search the PATH first, and then the directories where Debian installs servers.
    """
    directories: list[str | Path] = [
        *os.get_exec_path(),
        "/usr/sbin",
        *sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True),
    ]
    paths = [shutil.which(name, path=directory) for directory in directories]
    return [Path(path) for path in paths if path]


def find_server(title: str, program: str, version_pattern: str = "") -> Path:
    """Return the first program whose ``--version`` matches.

    Raise ``ServerUnavailable`` if there isn't one.
    """
    for path in find_programs(program):
        if not version_pattern:
            return path
        result = subprocess.run(
            [path, "--version"], capture_output=True, text=True, check=False
        )
        if re.search(version_pattern, result.stdout):
            return path
    raise ServerUnavailable(
        f"{title} was not found. "
        f'Install it and put its program "{program}" on the PATH, '
        "or set SYZYGY_TEST_DB to the URL of a running server."
    )


def unprivileged(directory: Path) -> dict[str, Any]:
    """Return ``Popen`` arguments to run a program in ``directory`` as a non-root user.

    PostgreSQL and MySQL refuse to run as root.
    """
    if os.geteuid() != 0:
        return {"cwd": directory}
    nobody = pwd.getpwnam("nobody")
    return {
        "cwd": directory,
        "user": nobody.pw_uid,
        "group": nobody.pw_gid,
        "extra_groups": [],
    }


@contextmanager
def server_directory() -> Iterator[Path]:
    """Yield a temporary directory that an ``unprivileged`` program can write to."""
    # Servers create and drop tables faster in memory.
    parent = settings.MEMORY if settings.has_memory_for(gigabytes=8) else None
    with tempfile.TemporaryDirectory(prefix="syzygy-server-", dir=parent) as name:
        if os.geteuid() == 0:
            shutil.chown(name, user="nobody")
        yield Path(name)


def initialize_data(command: Command, directory: Path) -> None:
    """Run the program that creates a server's data directory."""
    result = subprocess.run(
        command, capture_output=True, text=True, check=False, **unprivileged(directory)
    )
    if result.returncode != 0:
        raise ServerUnavailable(f"{command[0]} failed:\n{result.stdout}{result.stderr}")


@contextmanager
def running(
    command: Command,
    is_ready: Callable[[], bool],
    stop_signal: signal.Signals = signal.SIGKILL,
    **popen_arguments: Any,
) -> Iterator[None]:
    """Start a server, wait until it is ready, and stop it at the end of the block.

    If it never becomes ready, raise ``ServerUnavailable`` with the server's log.
    """
    with tempfile.TemporaryFile("w+") as log:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            **popen_arguments,
        )
        try:
            deadline = time.monotonic() + STARTUP_TIMEOUT
            while not is_ready():
                if process.poll() is not None or time.monotonic() > deadline:
                    log.seek(0)
                    raise ServerUnavailable(f"{command[0]} didn't start:\n{log.read()}")
                time.sleep(0.02)
            yield
        finally:
            process.send_signal(stop_signal)
            process.wait()


@contextmanager
def interrupt_on_termination() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl+C, so that they stop the servers, too."""
    # Leave ignored signals alone, such as SIGHUP under nohup.
    fatal_signals = [
        number
        for number in (signal.SIGTERM, signal.SIGHUP)
        if signal.getsignal(number) == signal.SIG_DFL
    ]
    for number in fatal_signals:
        signal.signal(number, signal.default_int_handler)
    try:
        yield
    finally:
        for number in fatal_signals:
            signal.signal(number, signal.SIG_DFL)


# Ports


def free_port() -> int:
    with socket.create_server((HOST, 0)) as listener:
        return int(listener.getsockname()[1])


def is_listening(port: int, host: str = HOST) -> bool:
    try:
        socket.create_connection((host, port), timeout=5).close()
    except OSError:
        return False
    return True
