"""``migrate_schemas`` of django-tenants, with the options of Syzygy's ``migrate``."""

import json
import os
import signal
import sys
from argparse import SUPPRESS
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from io import StringIO
from pathlib import Path
from typing import Any

from django.core.management import CommandError, CommandParser
from django.db import connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django_tenants import utils
from django_tenants.management.commands import SyncCommon, migrate_schemas

from syzygy import internals, memo, replicas
from syzygy.backends import get_backend
from syzygy.backends.postgresql.schemas import try_migration_lock
from syzygy.checks import without_stages
from syzygy.constants import Stage
from syzygy.diagnosis import explained
from syzygy.journal import Journal, Status
from syzygy.loader import Loader
from syzygy.management import Interruptible
from syzygy.management.commands import migrate
from syzygy.output import format_time, printing_to
from syzygy.planning import usage
from syzygy.planning.steps import Database, Step
from syzygy.planning.undo import LAST
from syzygy.quorum import Quorum, waiting_for_turn
from syzygy.rollouts import RolloutTracker
from syzygy.tenants import running, status
from syzygy.tenants.options import (
    add_own_options,
    as_arguments,
    get_schema_command_class,
)
from syzygy.tenants.survey import Record, Schema, Survey, list_tenants, make_survey

# With one of these, even a tenant that is up to date may have something to do.
_OPTIONS_FOR_EVERY_TENANT = ("no_skip", "undo", "app_label", "prune", "run_syncdb")


class Command(Interruptible, migrate_schemas.Command):  # type: ignore[misc]
    """Migrates the public schema, and then each tenant that has something to do."""

    # Each schema looks at its plan.
    check = without_stages()(migrate_schemas.Command.check)

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the options of django-tenants and of Syzygy."""
        super().add_arguments(parser)
        add_own_options(parser, is_command_line=bool(parser.called_from_command_line))
        parser.add_argument(
            "--no-skip",
            action="store_true",
            help="Also run in the tenants that are up to date, so that they get post_migrate.",
        )
        # This command sets these for its schemas. --executor=subprocess needs them as
        # arguments.
        parser.add_argument("--progress-file", help=SUPPRESS)
        parser.add_argument("--awaited", type=json.loads, help=SUPPRESS)
        parser.set_defaults(is_command_line=bool(parser.called_from_command_line))

    def get_check_kwargs(self, options: Any) -> Any:
        """Check the database too, as Django's ``migrate`` does. The schemas skip their checks."""
        return {**super().get_check_kwargs(options), "databases": [options["database"]]}

    def run_from_argv(self, argv: list[str]) -> None:
        """Run the command. SIGTERM stays the silent way in which a pool ends its workers."""
        os.register_at_fork(
            after_in_child=partial(signal.signal, signal.SIGTERM, signal.SIG_DFL)
        )
        super().run_from_argv(argv)

    @explained()
    def handle(self, *args: Any, **options: Any) -> None:
        """Run the command in the selected schemas."""
        self.connection: Any = connections[options["database"]]
        if not hasattr(self.connection, "set_schema"):  # This database has no tenants.
            migrate.Command().execute(
                **{**options, "skip_checks": True, "stdout": self.stdout}
            )
            return
        if (
            utils.get_tenant_base_migrate_command_class()
            is not get_schema_command_class()
        ):
            raise CommandError(
                "django-tenants would migrate the schemas without Syzygy. Nothing was applied. Add "
                'to the settings: TENANT_BASE_MIGRATE_COMMAND = "syzygy.tenants.schema.Command"',
                returncode=2,
            )
        # It reads --shared, --tenant and --schema.
        SyncCommon.handle(self, *args, **options)
        self.options: dict[str, Any] = {**options, "skip_checks": True}
        if options["undo"] is not None:
            self.options["undo"] = (
                LAST if options["undo"] is True else str(options["undo"])
            )
        if self.schema_name or not self.sync_tenant:
            self._handle_one(self.schema_name or utils.get_public_schema_name())
            return
        with memo.remembering(), internals.finding_history(_has_table):
            self._handle_many()

    # One schema.

    def _handle_one(self, name: str) -> None:
        if not utils.schema_exists(name, self.connection.alias):
            raise CommandError(f'The schema "{name}" doesn\'t exist.', returncode=2)
        options = self.options
        if options["status"] or options["plan"] or options["check_unapplied"]:
            schemas = list_tenants(name) if utils.has_multi_type_tenants() else []
            self._run_here(schemas[0] if schemas else Schema(name), self.stdout)
            return
        is_new_copy = options["fake"] and options["tenant"] and not options["app_label"]
        if is_new_copy and not options["is_command_line"]:
            # django-tenants fakes all migrations in a copy of TENANT_BASE_SCHEMA. The
            # postponed ones haven't run in the original, so they have to stay pending.
            options["stage"] = Stage.PRE_DEPLOY
        path = options["progress_file"]
        with running.ProgressFile(Path(path)).recording() if path else nullcontext():
            super().handle(*as_arguments(options), **options)

    def _run_here(self, schema: Schema, stdout: Any, **options: Any) -> None:
        """Run a command that changes nothing, without an executor and its prefixes."""
        with self._using(schema):
            command = get_schema_command_class()()
            command.execute(**{**self.options, **options, "stdout": stdout})

    @contextmanager
    def _using(self, schema: Schema) -> Iterator[None]:
        previous = self.connection.tenant
        self.connection.set_schema(schema.name, tenant_type=schema.tenant_type)
        try:
            yield
        finally:
            self.connection.set_tenant(previous)

    # Many schemas.

    def _handle_many(self) -> None:
        options = self.options
        if options["status"]:
            self._show_status()
            return
        if options["undo"] and not options["app_label"]:
            self._refuse_ambiguous_undo()
        if options["plan"] or options["check_unapplied"]:
            self._preview()
            return
        if options["undo"] and options["interactive"] and sys.stdin.isatty():
            self._show_plans(self._survey())
            if input('To undo all of this, type "yes": ') != "yes":
                raise CommandError("Nothing was undone.")
            options["interactive"] = False
        self._wait_for_quorum()
        if options["stage"] is Stage.PRE_DEPLOY:
            with self._waiting_for_replicas():
                self._migrate_all()
        else:
            self._wait_until_unused()
            self._migrate_all()

    def _migrate_all(self) -> None:
        if self.sync_public:  # If it fails, no tenant is touched.
            executor = self._make_executor(self.options)
            executor.run_migrations(tenants=[utils.get_public_schema_name()])
        self._migrate_tenants()

    def _survey(self) -> Survey:
        public = [Schema(utils.get_public_schema_name())] if self.sync_public else []
        return make_survey(self.connection, [*public, *list_tenants()])

    def _select(self, survey: Survey) -> list[Schema]:
        """Return the schemas in which the command may have something to do."""
        if any(self.options[name] for name in _OPTIONS_FOR_EVERY_TENANT):
            return list(survey.records)
        return survey.get_unfinished()

    def _make_executor(self, options: dict[str, Any]) -> Any:
        executor_class = migrate_schemas.GET_EXECUTOR_FUNCTION(codename=self.executor)
        return executor_class(as_arguments(options), options)

    def _migrate_tenants(self) -> None:
        survey = make_survey(self.connection, list_tenants())
        selected = set(self._select(survey))
        if self.options["stage"] is Stage.PRE_DEPLOY:
            skipped = {
                key: survey.records[key] for key in survey.records.keys() - selected
            }
            selected.update(self._record_empty_rollouts(skipped))
        tenants = [tenant for tenant in survey.records if tenant in selected]
        failed = []
        if tenants:
            with running.create_progress_file() as progress:
                executor = self._make_executor(
                    {**self.options, "progress_file": progress.path}
                )
                failed = running.run_tenants(
                    executor, tenants, progress, self.stderr.write
                )
        if self.options["verbosity"] and (survey.records or survey.unreadable):
            self.stdout.write(
                f"Tenants: {len(tenants) - len(failed)} migrated, "
                f"{len(survey.records) - len(tenants)} skipped because they are up to date, "
                f"{len(failed) + len(survey.unreadable)} failed."
            )
        errors = {**dict.fromkeys(failed, "See the error above."), **survey.unreadable}
        _raise_for(
            errors, "The other schemas are done. Correct the cause, and run it again."
        )

    def _record_empty_rollouts(self, skipped: dict[Schema, Record]) -> list[Schema]:
        """Record a release without migrations, so that ``--undo`` spares the release before it.

        That is all that ``--pre-deploy`` would do in a skipped tenant. Returns the
        tenants that another process has locked: these need the whole command, which
        waits for the lock.
        """
        known = Loader(None).get_known()
        locked = []
        for tenant, record in skipped.items():
            last = record.rollouts[-1] if record.rollouts else None
            if not (last and last.migrations and last.status is Status.COMPLETE):
                continue
            with self._using(tenant), transaction.atomic(self.connection.alias):
                if try_migration_lock(get_backend(self.connection)):
                    RolloutTracker(Journal(self.connection)).begin_pre_deploy({}, known)
                else:
                    locked.append(tenant)
        return locked

    # What happens once for all schemas.

    def _refuse_ambiguous_undo(self) -> None:
        """Raise ``CommandError`` if ``--undo`` may mean different releases in different schemas."""
        advice = 'Nothing was undone. Name the time at which the deployment began: --undo "{}"'
        if self.options["undo"].isdecimal():
            problem = "Each schema numbers its own rollouts, so an id needs --schema."
            raise CommandError(f"{problem} {advice.format('TIME')}", returncode=2)
        if self.options["undo"] != LAST:
            return
        records = self._survey().records
        last = {
            key: record.rollouts[-1]
            for key, record in records.items()
            if record.rollouts
        }
        if len({rollout.migrations for rollout in last.values()}) <= 1:
            return
        newest = max(last.values(), key=lambda rollout: rollout.began).migrations
        others = [
            schema for schema, rollout in last.items() if rollout.migrations != newest
        ]
        began = min(
            rollout.began for rollout in last.values() if rollout.migrations == newest
        )
        raise CommandError(
            f"The last rollout hasn't reached {status.abbreviate(others)}, where --undo would "
            f"revert an earlier release. {advice.format(format_time(began))}",
            returncode=2,
        )

    def _wait_for_quorum(self) -> None:
        """Wait for the other clusters. Afterwards the lock of each schema decides who migrates."""
        options = self.options
        if options["quorum"] == 1:
            return
        names = (
            "stage",
            "app_label",
            "migration_name",
            "fake",
            "undo",
            "drop_now",
            "tenant",
        )
        goal = [options.get(name) for name in names]
        quorum = Quorum(options["quorum"], options["quorum_timeout"], goal)

        def is_done() -> bool:
            return not self._has_pending_changes(self._survey())

        with waiting_for_turn(self.connection, quorum, is_done, self._say):
            options["quorum"] = 1

    def _wait_until_unused(self) -> None:
        """Carry out ``--wait``. The statistics of the server don't tell the schemas apart."""
        options = self.options
        is_only_recording = options["prune"] or (
            options["fake"] and not options["undo"]
        )
        if is_only_recording or not options["wait"]:
            return
        database, losses = Database(Journal(self.connection)), self._find_losses()
        with printing_to(self.stdout):
            for step in usage.wait_until_unused(database, *losses, options["wait"]):
                if isinstance(step, Step):
                    if options["verbosity"]:
                        self._say(f"{step.description}...")
                    step.run()
        # A schema still waits for anything else, such as a held drop that becomes due
        # meanwhile.
        options["awaited"] = [sorted(names) for names in losses]

    @contextmanager
    def _waiting_for_replicas(self) -> Iterator[None]:
        """Wait for the replicas after the last schema, instead of after each."""
        limit = self.options["wait"]
        aliases = replicas.find_replicas(self.connection)
        if not (limit and aliases):
            yield
            return
        self.options["wait"] = 0
        yield
        # Without a rollout, lag alone mustn't hold up a deployment.
        has_rollout = bool(self._survey().get_unfinished())
        if self.options["verbosity"]:
            self._say(f"Wait for {replicas.format_aliases(aliases)} to catch up...")
        wait = (
            replicas.wait_until_replayed
            if has_rollout
            else replicas.wait_until_migrated
        )
        with printing_to(self.stdout):
            wait(self.connection, limit)

    def _find_losses(self) -> usage.Losses:
        """Return the columns that any schema drops, and those that lose a default in any."""
        survey = self._survey()
        total = usage.Losses(set(), set())
        planned: set[int] = set()
        for schema in self._select(survey):
            fingerprint = survey.records[schema].fingerprint
            if fingerprint in planned:
                continue
            try:
                with self._using(schema):
                    losses = get_schema_command_class()().find_losses(self.options)
            except CommandError:
                # The schema fails in the same way when it is its turn, and mustn't stop
                # the others.
                continue
            planned.add(fingerprint)
            total.dropped.update(losses.dropped)
            total.defaults.update(losses.defaults)
        return total

    # The options that change nothing.

    def _show_status(self) -> None:
        survey = self._survey()
        if self.options["format"] == "json":
            self.stdout.write(json.dumps(status.as_json(survey), indent=2))
        else:
            self.stdout.write(status.as_text(survey))

    def _preview(self) -> None:
        """Carry out ``--plan`` and ``--check``."""
        survey = self._survey()
        if self.options["plan"]:
            self._show_plans(survey)
        if self.options["check_unapplied"] and self._has_pending_changes(survey):
            sys.exit(1)

    def _show_plans(self, survey: Survey) -> None:
        """Print the plan of each schema that has something to do. Equal plans are printed once."""
        schemas_by_plan = defaultdict(list)
        errors = dict(survey.unreadable)
        for schema in self._select(survey):
            output = StringIO()
            try:
                self._run_here(schema, output, plan=True, check_unapplied=False)
            except CommandError as error:
                errors[schema] = str(error)
            else:
                schemas_by_plan[output.getvalue()].append(schema)
        if self.options["format"] == "json":
            plans = [
                {"schemas": [schema.name for schema in schemas], **json.loads(plan)}
                for plan, schemas in schemas_by_plan.items()
            ]
            self.stdout.write(json.dumps({"plans": plans}, indent=2))
        elif schemas_by_plan or errors:
            for plan, schemas in schemas_by_plan.items():
                self.stdout.write(
                    f"In {status.abbreviate(schemas)}:", self.style.MIGRATE_HEADING
                )
                self.stdout.write(plan)
        else:
            self.stdout.write("All schemas are up to date.")
        _raise_for(errors, "Nothing was applied.")

    def _has_pending_changes(self, survey: Survey) -> bool:
        """Return whether ``--check`` fails in any schema."""
        for schema in self._select(survey):
            try:
                self._run_here(
                    schema, StringIO(), plan=False, check_unapplied=True, format="text"
                )
            except SystemExit:
                return True
        _raise_for(survey.unreadable, "The other schemas have nothing pending.")
        return False

    def _say(self, message: str) -> None:
        self.stdout.write(message)
        self.stdout.flush()


def _has_table(connection: BaseDatabaseWrapper, table: str) -> bool:
    return get_backend(connection).has_table(table)


def _raise_for(errors: dict[Schema, str], consequence: str) -> None:
    """Raise ``CommandError`` if any schema has an error. Each message is printed once."""
    schemas_by_error: dict[str, list[Schema]] = defaultdict(list)
    for schema, error in errors.items():
        schemas_by_error[error].append(schema)
    lines = [
        f"{status.abbreviate(group)}: {error}"
        for error, group in schemas_by_error.items()
    ]
    if lines:
        raise CommandError(
            "\n".join(["The command has failed in:", *lines, consequence])
        )
