"""A ``manage.py`` that disrupts its command at one of its SQL statements.

    python disruptions.py KIND SEED RATE LOG COMMAND...

The command's own process causes the disruption, so it doesn't depend on timing. Whether
a statement is disrupted depends on its text and the seed. Each disruption is appended
to the log, and isn't repeated when the command is rerun.
"""

import os
import random
import re
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Any

import django
from django.core.management import execute_from_command_line
from django.db import DEFAULT_DB_ALIAS, connections

from tests.support.kills import ROWS, TABLES

# After a change of the schema, clients get this long to meet the intermediate state.
SECONDS_AFTER_DDL = 0.01
QUERY_OF_ROWS = re.compile(r"SELECT .* FROM .shop_", re.DOTALL)
STARTS_BATCH_OF_LOOP = re.compile(r"INSERT INTO .shop_payout")
# Numbers, strings, generated names and lists of parameters differ from run to run.
VARYING_TEXT = re.compile(r"\d|'[^']*'|_[0-9a-f]{8,}|%s,? ?")
END_OTHER_CONNECTIONS = """
    SELECT pg_terminate_backend(pid) FROM pg_stat_activity
    WHERE application_name = current_setting('application_name')
        AND datname = current_database() AND pid NOT IN (pg_backend_pid(), {id})
"""


class DisruptionKind(StrEnum):
    """What happens to a command."""

    # Its process gets SIGKILL. The server may go on with the current statement.
    KILL = "kill"
    # The server cancels one statement.
    CANCEL = "cancel"
    # The server ends the connection that runs the statements.
    CUT = "cut"
    # PostgreSQL ends the other connections, which hold the command's advisory locks.
    CUT_LOCK = "cut-lock"


STATEMENTS = {
    ("postgresql", DisruptionKind.CANCEL): "SELECT pg_cancel_backend({id})",
    ("postgresql", DisruptionKind.CUT): "SELECT pg_terminate_backend({id})",
    ("postgresql", DisruptionKind.CUT_LOCK): END_OTHER_CONNECTIONS,
    ("mysql", DisruptionKind.CANCEL): "KILL QUERY {id}",
    ("mysql", DisruptionKind.CUT): "KILL CONNECTION {id}",
}


def get_kinds(vendor: str) -> list[DisruptionKind]:
    """Return the kinds of disruption that exist on a server."""
    return [
        kind
        for kind in DisruptionKind
        if kind is DisruptionKind.KILL or (vendor, kind) in STATEMENTS
    ]


class Disruptor:
    """An execute wrapper that disrupts the command once."""

    def __init__(self, kind: DisruptionKind, seed: str, rate: float, log: Path) -> None:
        self.kind = kind
        self.seed = seed
        self.rate = rate
        self.log = log
        self.earlier_places = log.read_text().splitlines()
        self.previous_statement = ""
        self.batch_count = 0
        self.has_disrupted = False
        # Whether a statement has ended before it could be cancelled.
        self.has_missed = False
        self.connection = connections[DEFAULT_DB_ALIAS]
        # A connection of its own, as an administrator would have.
        self.administrator = self.connection.copy()
        self.administrator.inc_thread_sharing()

    def __call__(
        self, execute: Callable[..., Any], sql: object, *arguments: object
    ) -> Any:
        run_statement = partial(execute, sql, *arguments)
        text = " ".join(str(sql).split())
        if not text.startswith(TABLES + ROWS) and not QUERY_OF_ROWS.match(text):
            return run_statement()

        # The previous statement tells the writes to the journal apart.
        statement = VARYING_TEXT.sub("", text)[:150]
        place = f"{statement} <after> {self.previous_statement}"
        if STARTS_BATCH_OF_LOOP.match(text):
            self.batch_count += 1
        if self.batch_count:  # Otherwise, only a loop's first batch would be disrupted.
            place = f"[batch {self.batch_count}] {place}"
        if hasattr(self.connection, "schema_name"):  # Each tenant has its own places.
            place = f"[{self.connection.schema_name}] {place}"
        self.previous_statement = statement
        rng = random.Random(f"{self.seed} {place}")
        is_chosen = rng.random() < self.rate and place not in self.earlier_places
        if self.has_missed or (is_chosen and not self.has_disrupted):
            self.has_disrupted = True
            with self.log.open("a") as file:
                file.write(f"{place}\n")
            return self.run_disrupted(run_statement, rng)

        result = run_statement()
        if text.startswith(TABLES) and not self.connection.in_atomic_block:
            time.sleep(SECONDS_AFTER_DDL)
        return result

    def run_disrupted(
        self, run_statement: Callable[[], Any], rng: random.Random
    ) -> Any:
        """Run a statement, and disrupt the command before, during or after it."""
        disrupt = self.prepare_disruption()
        with closing(self.administrator):
            if self.kind is DisruptionKind.CANCEL:
                return self.run_cancelled(run_statement, disrupt)
            moment = rng.choice(["before", "during", "after"])
            if moment == "before":
                disrupt()
                return run_statement()
            if moment == "after":
                result = run_statement()
                disrupt()
                return result
            timer = threading.Timer(rng.uniform(0, 0.005), disrupt)
            timer.start()
            try:
                return run_statement()
            finally:
                timer.join()

    def run_cancelled(
        self, run_statement: Callable[[], Any], cancel: Callable[[], None]
    ) -> Any:
        """Cancel a statement until it ends. If it succeeds, the next one is tried."""
        has_ended = threading.Event()

        def keep_cancelling() -> None:
            while not has_ended.is_set():
                cancel()

        thread = threading.Thread(target=keep_cancelling)
        thread.start()
        time.sleep(0.01)  # The first statement of a connection is slow.
        self.has_missed = False
        try:
            result = run_statement()
        finally:
            has_ended.set()
            thread.join()
        self.has_missed = True
        return result

    def prepare_disruption(self) -> Callable[[], None]:
        """Return a function that disrupts the command without delay."""
        if self.kind is DisruptionKind.KILL:
            return partial(os.kill, os.getpid(), signal.SIGKILL)
        vendor = self.connection.vendor
        driver = self.connection.connection
        session_id = (
            driver.thread_id() if vendor == "mysql" else driver.info.backend_pid
        )
        sql = STATEMENTS[vendor, self.kind].format(id=session_id)
        return partial(self.administrator.cursor().execute, sql)


def main(kind: str, seed: str, rate: str, log: str, *command: str) -> None:
    django.setup()
    disruptor = Disruptor(DisruptionKind(kind), seed, float(rate), Path(log))
    with connections[DEFAULT_DB_ALIAS].execute_wrapper(disruptor):
        execute_from_command_line(["manage.py", *command])


if __name__ == "__main__":
    main(*sys.argv[1:])
