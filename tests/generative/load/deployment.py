"""Run a scenario's deployments while clients are writing."""

from pathlib import Path

from django.db import DatabaseError

from syzygy.database.backends import get_backend
from tests.generative.load import schemas
from tests.generative.load.clients import Client, Site
from tests.generative.load.ledger import (
    Ledger,
    LedgerRelease,
    Writes,
    check_payouts,
    check_tables,
)
from tests.generative.load.project import LoadedProject
from tests.generative.load.results import Fault, Statistics
from tests.generative.load.scenarios import TEAMS, Scenario
from tests.generative.simulator.databases import Database, Schema
from tests.support.processes import ForkServer

# What each client sends while both releases are live, and while only one is.
REQUESTS_TO_BOTH_RELEASES = 30
REQUESTS_TO_ONE_RELEASE = 10


class LoadedDeployment:
    """Plays a scenario in a database, which it empties first."""

    def __init__(
        self,
        scenario: Scenario,
        folder: Path,
        database: Database,
        processes: ForkServer,
    ) -> None:
        self.scenario = scenario
        self.database = database
        self.project = LoadedProject(scenario, folder, database, processes)
        self.schemas = [schemas.PUBLIC]
        if scenario.has_tenants:
            self.schemas += schemas.TENANTS
        self.reference = schemas.run_plain_django(database, scenario)
        self.old = LedgerRelease("old", self.reference.old_state)
        self.new = LedgerRelease("new", self.reference.new_state)
        self.site = Site(self.old)
        self.site.clients = [
            Client(self.site, database, schema, scenario, number)
            for schema in self.schemas
            for number in range(scenario.clients)
        ]

    def run(self) -> None:
        """Play the scenario. Raise ``Fault`` at the first fault."""
        schemas.reset(self.database)
        self.project.install_old_release()
        for schema in self.schemas:
            self.insert_rows(schema)
        self.project.write_settings(label="new")
        for operations in self.scenario.get_migrations():
            self.project.add_migration(operations)

        rollouts = [self.deploy, self.roll_back, self.deploy][: self.scenario.rollouts]
        with self.site.serving():
            for rollout in rollouts:
                rollout()

    def deploy(self) -> None:
        self.run_command("migrate --pre-deploy")
        if self.scenario.is_sabotaged:
            with self.site.paused():
                schemas.sabotage_triggers(self.database)
        self.replace_release(self.old, self.new)

        with self.site.paused():
            for ledger in self.get_ledgers():
                for change in self.scenario.get_entries():
                    ledger.backfills |= change.backfills
        self.run_backfill("backfill")
        # The old release has stopped, so there is no need to watch for its queries.
        self.run_command("migrate --wait 0")
        with self.site.paused():
            for ledger in self.get_ledgers():
                ledger.finish_backfills()
            if "loop" in self.scenario.changes:
                for schema in self.schemas:
                    schemas.use_schema(self.database, schema)
                    check_payouts(self.new)

        self.check_end(self.old, self.new, self.reference.deployed_schema)

    def roll_back(self) -> None:
        self.run_command("migrate --pre-deploy --rollback-to old")
        self.replace_release(self.new, self.old)
        self.run_command("migrate --rollback-to old --wait 0")
        self.check_end(self.new, self.old, self.reference.reverted_schema)

    def run_backfill(self, command: str) -> None:
        """Run the command in each schema, if the scenario asks for it."""
        if not self.scenario.runs_backfill:
            return
        self.run_command(command)
        for tenant in self.schemas[1:]:
            self.run_command(f"tenant_command {command} --schema {tenant}")

    def run_command(self, command: str) -> None:
        self.site.commands.append(command)
        self.site.is_command_running = True
        try:
            self.project.run_disrupted(command, self.site)
        finally:
            self.site.is_command_running = False

    def replace_release(self, stopping: LedgerRelease, starting: LedgerRelease) -> None:
        """Let both releases serve for a while, and then only one."""
        with self.site.paused():
            self.site.live_releases = [stopping, starting]
        self.site.wait_for_requests(REQUESTS_TO_BOTH_RELEASES)
        self.check_rows()
        with self.site.paused():
            self.site.live_releases = [starting]
        self.site.wait_for_requests(REQUESTS_TO_ONE_RELEASE)

    def check_rows(self) -> None:
        """Compare all rows with the ledgers, as each live release reads them."""
        with self.site.paused():
            for schema in self.schemas:
                schemas.use_schema(self.database, schema)
                ledgers = [client.ledger for client in self.get_clients(schema)]
                for release in self.site.live_releases:
                    try:
                        check_tables(release, ledgers)
                    except (Fault, DatabaseError) as error:
                        raise Fault(f"{error} (all rows of {schema})") from error

    def check_end(
        self, stopped: LedgerRelease, live: LedgerRelease, expected: Schema
    ) -> None:
        """Check a rollout that has dropped the columns of the stopped release."""
        self.site.wait_for_requests(REQUESTS_TO_ONE_RELEASE)
        self.check_rows()
        with self.site.paused():
            for schema in self.schemas:
                schemas.check_schema(self.database, schema, expected)
            for ledger in self.get_ledgers():
                ledger.forget(stopped.fields.keys() - live.fields.keys())

    def insert_rows(self, schema: str) -> None:
        """Insert the first rows of a schema. Neighbors belong to different clients."""
        schemas.use_schema(self.database, schema)
        old = self.old
        old.settings.create()
        old.teams.bulk_create(old.teams.model() for _ in TEAMS)
        clients = self.get_clients(schema)
        # The sequences of new tables count from 1.
        keys = range(1, self.scenario.rows + 1)
        accounts = []
        for key in keys:
            client = clients[key % len(clients)]
            values = client.invent_values(old.fields)
            client.ledger.record(Writes(accounts={key: values}, entries={key: key}))
            accounts.append(old.accounts.model(**values))
        old.accounts.bulk_create(accounts, batch_size=5000)
        entries = [old.entries.model(account_id=key) for key in keys]
        old.entries.bulk_create(entries, batch_size=5000)

        analyze = "ANALYZE TABLE" if self.database.vendor == "mysql" else "ANALYZE"
        for table in ["shop_account", "shop_entry"]:
            self.database.execute(f"{analyze} {table}")
            # Otherwise Syzygy would run Django's statements as they are.
            assert get_backend(self.database.connection).catalog.is_large(table)

    def get_clients(self, schema: str) -> list[Client]:
        return [client for client in self.site.clients if client.schema == schema]

    def get_ledgers(self) -> list[Ledger]:
        return [client.ledger for client in self.site.clients]

    def get_statistics(self) -> Statistics:
        statistics = Statistics(disruptions=self.project.disruption_counts.copy())
        for client in self.site.clients:
            statistics.add(client.statistics)
        return statistics
