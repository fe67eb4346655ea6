"""Client threads that use the ORM continuously, each with its own connection."""

import logging
import random
import threading
import time
import traceback
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

from django.db import DatabaseError, connection, transaction
from django.db.models import F

from syzygy.database.backends.errors import get_code
from syzygy.database.backends.mysql.server import get_version, is_mariadb
from tests.generative.load.ledger import Ledger, LedgerRelease, Writes
from tests.generative.load.results import Fault, Statistics
from tests.generative.load.scenarios import TEAMS, Scenario, Values
from tests.generative.load.schemas import connect_to_schema
from tests.generative.simulator.databases import Database

logger = logging.getLogger(__name__)

SECONDS_BETWEEN_REQUESTS = 0.015
# The longest time for which a client keeps a snapshot before it reads an account.
SNAPSHOT_SECONDS = 1.0
# The errors after which a site has to retry, by PostgreSQL's and MySQL's codes. They
# are counted. Any other error is a fault.
RETRYABLE_ERRORS = {"40P01": "deadlock", 1213: "deadlock"}
# Only a client with REPEATABLE READ has to expect these.
SNAPSHOT_ERRORS = {
    "40001": "serialization failure",
    1020: "serialization failure",
    1412: "table definition changed",
}


class Site:
    """The clients of all schemas, and what the deployment tells them."""

    def __init__(self, release: LedgerRelease) -> None:
        self.clients: list[Client] = []
        # Each request goes to one of these.
        self.live_releases = [release]
        # The commands that have begun, to tell when something has happened.
        self.commands: list[str] = []
        self.is_command_running = False
        self.is_stopping = threading.Event()

    @contextmanager
    def serving(self) -> Iterator[None]:
        """Run the clients during the block."""
        with ExitStack() as stack:
            for client in self.clients:
                client.start()
                stack.callback(client.join)
                stack.callback(self.is_stopping.set)
            yield
        self.raise_fault()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Keep all clients between two requests during the block."""
        with ExitStack() as stack:
            for client in self.clients:
                stack.enter_context(client.request_lock)
            self.raise_fault()
            yield

    def wait_for_requests(self, count: int) -> None:
        """Wait until each client has sent that many more requests.

        Counting requests instead of seconds makes a busy machine test as much as a
        quiet one.
        """
        goals = {client: client.request_count + count for client in self.clients}
        while any(client.request_count < goal for client, goal in goals.items()):
            self.raise_fault()
            time.sleep(SECONDS_BETWEEN_REQUESTS)

    def raise_fault(self) -> None:
        """Raise the fault that has stopped a client, if there is one."""
        for client in self.clients:
            if client.fault:
                raise client.fault


class Client(threading.Thread):
    """Sends random requests for its own rows in one schema, until it finds a fault.

    Each request is one statement or one transaction, so a request that fails has
    written nothing.
    """

    def __init__(
        self,
        site: Site,
        database: Database,
        schema: str,
        scenario: Scenario,
        number: int,
    ) -> None:
        super().__init__(name=f"client {number} of {schema}", daemon=True)
        self.site = site
        self.database = database
        self.schema = schema
        self.has_repeatable_read = number % 3 == 1
        self.rng = random.Random(f"{scenario.seed} {self.name}")
        defaults: Values = {}
        for change in scenario.get_entries():
            defaults |= change.defaults
        self.ledger = Ledger(defaults)
        self.statistics = Statistics()
        self.fault: Fault | None = None
        self.request_count = 0
        self.request_lock = threading.Lock()
        # Those of the current request.
        self.release = site.live_releases[0]
        self.writes = Writes()

    def run(self) -> None:
        try:
            self.serve()
        except Fault as fault:
            self.fault = fault
        except Exception:  # noqa: BLE001 - the main thread raises it.
            self.fault = Fault(f"{self.name} has crashed:\n{traceback.format_exc()}")

    def serve(self) -> None:
        weights: dict[Callable[[], None], float] = {
            self.read: 3,
            self.read_from_old_snapshot: 0.2,
            self.create: 1,
            self.bulk_create: 0.5,
            self.save: 2,
            self.save_locked: 1,
            self.update: 2,
            self.bulk_update: 1,
            self.update_or_create: 1,
            self.increment: 1,
            self.transfer: 2,
            self.delete: 1,
        }
        own_connection = connect_to_schema(
            self.database,
            self.schema,
            has_repeatable_read=self.has_repeatable_read,
        )
        with closing(own_connection):
            while not self.site.is_stopping.wait(SECONDS_BETWEEN_REQUESTS):
                [request] = self.rng.choices(list(weights), list(weights.values()))
                with self.request_lock:
                    self.send(request)
                    self.request_count += 1

    def send(self, request: Callable[[], None]) -> None:
        """Send a request to a live release, and record its writes if it succeeds."""
        self.release = self.rng.choice(self.site.live_releases)
        self.writes = Writes()
        isolation = "REPEATABLE READ" if self.has_repeatable_read else "READ COMMITTED"
        origin = f"{self.name}, {isolation}, {request.__name__}"
        try:
            request()
        except Fault as fault:
            raise Fault(f"{fault} ({origin})") from None
        except DatabaseError as error:
            kind = self.classify(error)
            if kind is None:
                raise Fault(
                    f"The {self.release.name} release fails: {error} ({origin})"
                ) from error
            logger.info("Client error: %s (%s)", error, origin)
            command = self.site.commands[-1] if self.site.commands else "no command"
            self.statistics.client_errors[f'{kind} in "{command}"'] += 1
            return
        if self.writes != Writes():
            self.ledger.record(self.writes)
            self.statistics.writes += 1

    def classify(self, error: DatabaseError) -> str | None:
        """Return the name of an error that this client has to expect, or else None."""
        code = get_code(error)
        if self.has_repeatable_read and code in SNAPSHOT_ERRORS:
            return SNAPSHOT_ERRORS[code]
        return RETRYABLE_ERRORS.get(code)

    # Keys and values

    def choose_keys(self, count: int) -> list[int]:
        """Return different accounts in any order. Half of the time, they are new.

        A row that is inserted and then updated tests two triggers together.
        """
        keys = list(self.ledger.accounts)
        if self.rng.random() < 0.5:
            keys = keys[-4:]
        return self.rng.sample(keys, count)

    def invent_value(self, name: str) -> object:
        """Return a value that both releases allow. Unique fields get no duplicates."""
        # The new release always computes the fields that are backfilled.
        may_be_null = self.release.fields[name].null and name not in {"total", "bonus"}
        if may_be_null and self.rng.random() < 0.3:
            return None
        match name:
            case "code":
                return self.rng.getrandbits(62)
            case "token":
                return uuid.UUID(int=self.rng.getrandbits(128), version=4)
            case "note":
                return f"note {self.rng.getrandbits(32)}"
            case "team_id":
                return self.rng.choice(TEAMS)
            case _:
                return self.rng.randrange(10**6)

    def invent_values(self, names: Iterable[str]) -> Values:
        return {name: self.invent_value(name) for name in names}

    def invent_update(self) -> Values:
        """Return new values for some fields."""
        names = list(self.release.fields)
        return self.invent_values(self.rng.sample(names, self.rng.randint(1, 4)))

    def load(self, key: int, *, locks: bool = False) -> Any:
        """Return an account, after comparing it with the ledger."""
        accounts = self.release.accounts.filter(pk=key)
        if locks:
            accounts = accounts.select_for_update()
        account = accounts.first()
        self.ledger.record_read(self.release, key, account)
        return account

    def edit(self, account: Any) -> None:
        """Change some fields of an account that is about to be saved as a whole."""
        values = self.release.to_ledger(account)
        # Saving a NULL that was loaded earlier would undo a backfill, as documented.
        nulls = [name for name, value in values.items() if value is None]
        values |= self.invent_values(nulls) | self.invent_update()
        for attname, value in self.release.to_fields(values).items():
            setattr(account, attname, value)
        self.writes.accounts[account.pk] = values

    def update_row(self, key: int, **fields: object) -> None:
        if self.release.accounts.filter(pk=key).update(**fields) != 1:
            raise Fault(f"The {self.release.name} release can't update account {key}.")

    def add_to_row(self, key: int) -> None:
        """Add to a field in the database, so that a wrong value would spread."""
        name = self.rng.choice(["visits", "price"])
        [(attname, amount)] = self.release.to_fields({name: 1}).items()
        self.update_row(key, **{attname: F(attname) + amount})
        self.writes.accounts[key] = {name: self.ledger.accounts[key][name] + 1}

    # Requests

    def read(self) -> None:
        [key] = self.choose_keys(1)
        self.load(key)

    def read_from_old_snapshot(self) -> None:
        """Take a snapshot without locking the accounts, and read them later."""
        keys = self.choose_keys(4)
        deadline = time.monotonic() + self.rng.uniform(0, SNAPSHOT_SECONDS)
        with transaction.atomic():
            self.release.settings.exists()
            while self.site.is_command_running and time.monotonic() < deadline:
                time.sleep(SECONDS_BETWEEN_REQUESTS)
            try:
                for key in keys:
                    self.load(key)
            except Fault:
                if not self.may_miss_writes():
                    raise
                self.statistics.client_errors["outdated snapshot"] += 1
        for key in keys:
            self.load(key)

    def may_miss_writes(self) -> bool:
        """Return whether a snapshot can lack what was written during an online copy."""
        copies_online = is_mariadb(connection) and get_version(connection) >= (11, 2)
        return copies_online and self.has_repeatable_read

    def create(self) -> None:
        values = self.invent_values(self.release.fields)
        account = self.release.accounts.create(**self.release.to_fields(values))
        self.writes.accounts[account.pk] = values

    def bulk_create(self) -> None:
        accounts = self.release.accounts
        rows = [self.invent_values(self.release.fields) for _ in range(3)]
        with transaction.atomic():
            accounts.bulk_create(
                accounts.model(**self.release.to_fields(values)) for values in rows
            )
            # MySQL doesn't return the keys.
            inserted = accounts.filter(code__in=[values["code"] for values in rows])
            keys = dict(inserted.values_list("code", "pk"))
        self.writes.accounts = {keys[values["code"]]: values for values in rows}

    def save(self) -> None:
        [key] = self.choose_keys(1)
        account = self.load(key)
        self.edit(account)
        account.save()

    def save_locked(self) -> None:
        [key] = self.choose_keys(1)
        with transaction.atomic():
            account = self.load(key, locks=True)
            self.edit(account)
            account.save()

    def update(self) -> None:
        [key] = self.choose_keys(1)
        values = self.invent_update()
        self.update_row(key, **self.release.to_fields(values))
        self.writes.accounts[key] = values

    def bulk_update(self) -> None:
        accounts = [self.load(key) for key in self.choose_keys(2)]
        for account in accounts:
            self.edit(account)
        names = [field.name for field in self.release.fields.values()]
        self.release.accounts.bulk_update(accounts, names)

    def update_or_create(self) -> None:
        [key] = self.choose_keys(1)
        values = self.invent_update()
        self.release.accounts.update_or_create(self.release.to_fields(values), pk=key)
        self.writes.accounts[key] = values

    def increment(self) -> None:
        [key] = self.choose_keys(1)
        self.add_to_row(key)

    def transfer(self) -> None:
        """Lock rows of two tables in any order, as a deadlock would need."""
        source, target = self.choose_keys(2)

        def add_entry() -> None:
            entry = self.release.entries.create(account_id=target)
            self.writes.entries[entry.pk] = target

        steps = [
            lambda: self.add_to_row(source),
            lambda: self.add_to_row(target),
            add_entry,
        ]
        self.rng.shuffle(steps)
        with transaction.atomic():
            for step in steps:
                step()
                time.sleep(0.003)

    def delete(self) -> None:
        [key] = self.choose_keys(1)
        self.load(key).delete()
        self.writes.deleted_accounts.append(key)
