"""The steps of a plain ``migrate``, and all that both stages have in common."""

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, Self

from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import AddField, Migration, RemoveField, RunPython
from django.db.migrations.exceptions import InvalidMigrationPlan, IrreversibleError
from django.db.migrations.state import ProjectState

from syzygy import conf
from syzygy.backends.forecast import Forecast
from syzygy.backends.statements import Statement
from syzygy.changes import strategies
from syzygy.changes.defaults import has_own_values
from syzygy.changes.elements import ElementKey, Elements, field_key
from syzygy.changes.recording import select_local, select_staying, with_origins
from syzygy.changes.schema import AppOperation, TransitionalSchema
from syzygy.changes.strategies.adapter import Adapter
from syzygy.changes.strategies.base import StrategyContext
from syzygy.changes.strategies.data import with_historical_models
from syzygy.changes.translation import find_temporary_changes
from syzygy.constants import Stage
from syzygy.journal.loader import History, Loader
from syzygy.journal.lock import claim
from syzygy.journal.tables import (
    ROLLOUTS_TABLE,
    DraftJournal,
    Entry,
    Journal,
    Kind,
)
from syzygy.online import prebuilt
from syzygy.operations import find_conversions
from syzygy.planning import (
    drop_delay,
    ownership,
    relaxing,
    restores,
    rewritten_history,
    taken_over_tables,
    temporary,
    waiting,
)
from syzygy.planning.alteration import Alteration
from syzygy.planning.conversions import Synchronizer
from syzygy.planning.ownership import Ownership
from syzygy.planning.undo import Undo, plan_undo, select_rollouts
from syzygy.rows.orphans import describe_orphans
from syzygy.stages.decision import JudgedMigration, judge_migrations
from syzygy.stages.fields import find_field
from syzygy.stages.ordering import Key, flatten, overtakes_dropped_column
from syzygy.stages.rules import Verdict
from syzygy.stages.schedule import MigrationPlan, Schedule, make_schedule
from syzygy.stages.split import get_first_part_key, get_key
from syzygy.steps import resume
from syzygy.steps.step import (
    Begin,
    Database,
    JournalUpdate,
    MigrationRun,
    Step,
    StepKind,
    Steps,
)
from syzygy.utils import memo
from syzygy.utils.states import advance, copy_models

# Steps, and the state that the database has after them.
StepsToState = Generator[Step | JournalUpdate | Begin, None, ProjectState]


@dataclass(frozen=True)
class Request:
    """The options of a ``migrate`` command."""

    app_label: str | None = None
    migration_name: str | None = None
    # The argument of --undo.
    undo: str | None = None
    is_fake: bool = False
    fakes_initial: bool = False
    # The argument of --wait, in seconds.
    wait: float = 0
    # Whether a test or a test runner prepares a test database.
    is_test: bool = False
    allows_long_locks: bool = False
    # The migration that --drop-now names.
    drop_now: Key | None = None
    # For a rehearsal, and for the warnings about later steps.
    ignores_drop_delay: bool = False


class Planner:
    """Plans the post-deploy stage, and makes all columns as strict as declared.

    Call :meth:`select` to make the schedule, and then :meth:`steps` to follow it.
    """

    stage = Stage.POST_DEPLOY

    # Plans the conversions. steps() creates it.
    synchronizer: Synchronizer
    # The models as the applied migrations declare them. It follows each migration that
    # _run_migrations() applies to a database in use.
    _declared: ProjectState

    def __init__(self, connection: BaseDatabaseWrapper, request: Request) -> None:
        self.connection = connection
        self.request = request
        self.history = History(connection)
        self.loader = self.history.loader
        self.loader.journal.check_format()
        self.database = Database(
            self.loader.journal,
            is_in_use=bool(self.loader.applied_migrations),
            is_test=request.is_test,
            accepts_long_locks=request.allows_long_locks,
            accepting_migrations=_find_accepting_long_locks(self.loader),
        )
        # The rollouts that --undo reverts, whatever the targets are.
        self.undo: Undo | None = None
        if request.undo is not None:
            self.undo = select_rollouts(self.loader.journal, request.undo)
        # With --undo or a named migration, no newer release is coming.
        self.is_last_release = bool(self.undo or request.migration_name)
        # The losses for which --wait has waited already, for all tenants together.
        self.waited_for = waiting.Removals(dropped=set(), defaults=set())

        # select() sets these.
        self.targets: list[Any] = []
        # The planned migrations, in the order of applying them.
        self.order: list[Migration] = []
        self.schedule = Schedule(
            migration_plan=[], postponed=[], verdicts={}, is_backward=False
        )
        # The migrations that MIGRATION_DROP_DELAY leaves pending.
        self.holds: list[drop_delay.Hold] = []

        # steps() sets these.
        # The models as their tables are after the last step.
        self.state = ProjectState()
        # The restrictions that can't be restored, because existing rows violate them.
        self.violated: Sequence[AppOperation] = ()

    @property
    def journal(self) -> Journal:
        """The journal of the database. In a preview, it is a draft."""
        return self.database.journal

    def for_preview(self) -> Self:
        """Return a copy whose steps can be listed without running them."""
        preview = copy(self)
        preview.loader = copy(self.loader)
        preview.loader.applied_migrations = dict(self.loader.applied_migrations)
        preview.database = replace(
            self.database,
            journal=DraftJournal(self.connection),
            is_preview=True,
            forecast=Forecast(),
        )
        # The backend remembers what it has probed.
        preview.database.backend = self.database.backend
        return preview

    def continue_preview(self, preview: "Planner") -> None:
        """Become a preview that starts as if the steps of another one had run."""
        self.loader = self.history.loader = preview.loader
        self.database = preview.database

    # Which migrations run.

    def select(self, targets: Iterable[Any]) -> MigrationPlan:
        """Make the schedule for Django's targets, and return the migrations that run.

        Unlike Django's plan, the result has the pending migrations that applied targets
        have overtaken, and it omits held migrations.

        Raises ``InvalidMigrationPlan`` and ``CommandError``.
        """
        self.targets = list(targets)
        if self.request.drop_now:
            self.targets = [self.request.drop_now]
        plan = self._make_plan()
        is_backward = _is_backward(plan)
        self.order = [migration for migration, _ in plan]
        if is_backward:
            self.order.reverse()
            self.holds = []
        else:
            self.holds = self._select_holds()
        held = [hold.migration for hold in self.holds]
        plan = [
            (migration, is_backward) for migration, _ in plan if migration not in held
        ]
        self.schedule = Schedule(
            migration_plan=plan, postponed=held, verdicts={}, is_backward=is_backward
        )
        return plan

    @property
    def moves_forward(self) -> bool:
        """Whether the command applies a migration, or begins to hold one."""
        if self.schedule.is_backward:
            return False
        if self.schedule.migration_plan:
            return True
        return any(hold.is_new for hold in self.holds)

    def _make_plan(self) -> MigrationPlan:
        if self.undo:
            full_plan = self.history.get_full_plan()
            return plan_undo(self.undo, self.loader, full_plan)
        if self.request.drop_now:
            return self._plan_drop(self.request.drop_now)
        targets = self._find_overtaken() + self.targets
        return self.history.migration_plan(targets)

    def _plan_drop(self, key: Key) -> MigrationPlan:
        """Return the plan of ``--drop-now``. It is empty if that has run already."""
        if key not in self.loader.graph.nodes:
            name = ".".join(key)
            raise CommandError(f"This release has no migration {name}.", returncode=2)
        if key in self.loader.applied_migrations:
            return []
        return self.history.migration_plan([key])

    def _select_holds(self) -> list[drop_delay.Hold]:
        request = self.request
        if request.is_fake or request.drop_now or request.ignores_drop_delay:
            return []
        if self.database.is_test or not self.database.is_in_use:
            return []
        if not conf.get("MIGRATION_DROP_DELAY"):
            return []
        if not drop_delay.may_drop(self.order):
            return []
        state = self.get_state()
        policy = drop_delay.HoldPolicy(self.database, self.loader, state)
        return policy.select(self.order)

    def _find_overtaken(self) -> list[Key]:
        """Return the pending ancestors of applied targets. Django doesn't plan them."""
        graph = self.loader.graph
        applied = self.loader.applied_migrations
        pending = graph.nodes.keys() - applied.keys()
        if not pending:
            return []
        overtaken = []
        for leaf in graph.leaf_nodes():
            if leaf not in self.targets or leaf not in applied:
                continue
            for key in graph.forwards_plan(leaf):
                if key in pending:
                    overtaken.append(key)
                    # List each key once. Django would migrate back to a repeated one.
                    pending.remove(key)
        return overtaken

    def make_schedule(self) -> Schedule:
        """Divide the plan by stage. The result may have ``problems``."""

        def judge() -> list[JudgedMigration]:
            state = self._get_state_without_planned()
            return list(judge_migrations(self.order, state))

        cache_key = (
            "verdicts",
            memo.identify(self.order),
            memo.identify(self.loader.get_unapplied()),
            memo.identify(self.loader.get_nodes()),
        )
        judged = memo.recall(cache_key, judge)
        is_backward = self.schedule.is_backward
        return make_schedule(self.loader.graph, judged, is_backward=is_backward)

    @cached_property
    def explanations(self) -> dict[int, Verdict]:
        """The verdict on each planned migration, by ``id()`` of its last operation."""
        planner: Planner = self
        verdicts = self.schedule.verdicts
        if not verdicts:
            # Making a schedule splits migrations in the graph, and skips operations. A
            # plain "migrate" does neither, so its own graph has to stay as it is.
            planner = Planner(self.connection, self.request)
            planner.select(self.targets)
            schedule = planner.make_schedule()
            verdicts = schedule.verdicts
            if schedule.problems:
                # A plain "migrate" has a plan even if the stages are ambiguous.
                return {}
        explanations = {}
        for key, verdict in verdicts.items():
            operations = planner.loader.get_node(key).operations
            if operations:
                last_operation = operations[-1]
                explanations[id(last_operation)] = verdict
        return explanations

    def get_state(self, plan: Iterable[tuple[Migration, bool]] = ()) -> ProjectState:
        """Return the state after the applied migrations, and after this plan.

        As in Django, ``plan`` has each migration with whether it is reverted.
        """
        pending = self.loader.get_unapplied()
        is_omitted = dict.fromkeys(pending, True)
        for migration, is_reverted in plan:
            is_omitted[migration] = is_reverted
        if self.loader.graph.nodes and not is_omitted:
            return self.loader.project_state()
        migrations = [
            migration
            for migration in self.history.get_all_in_order()
            if not is_omitted.get(migration)
        ]
        return self.loader.replay(migrations)

    def _get_state_without_planned(self) -> ProjectState:
        plan = _plan_reverting(self.order)
        return self.get_state(plan)

    def _get_planned_keys(self) -> set[Key]:
        return {get_key(migration) for migration in self.order}

    # The steps.

    def steps(self, state: ProjectState, *, validates: bool = True) -> Steps:
        """Yield the steps of the command.

        ``state`` has the models of the applied migrations. Without ``validates``, the
        checks that precede the first step are left out.

        Raises ``CommandError`` and ``IrreversibleError`` if the command is refused.
        """
        database = self.database
        had_journal = database.journal.exists()
        self.synchronizer = Synchronizer(
            database, self.loader, self.schedule, self.get_state
        )
        applied = self.loader.applied_migrations
        only_records = self.request.is_fake and not self.undo
        if validates and not only_records:
            restores.check_interrupted(self.loader)
        resume.refuse_abandoned_drop(
            database.journal, self.loader, self.schedule, withdraws=self.is_last_release
        )
        yield from resume.complete_interrupted(database, applied)
        if database.is_in_use and not only_records:
            yield from self._roll_out(state, validates=validates)
        else:
            self._refuse_irreversible()
            yield from self._begin()
            self.state = yield from self._run_migrations(declared=state, actual=state)
        if not had_journal or not database.is_in_use:
            # The journal may exist only for this run.
            yield from self._drop_unused_journal()

    def _roll_out(self, state: ProjectState, *, validates: bool) -> Steps:
        """Yield the steps for a database that releases are using."""
        schema = self.database.read_schema(state)
        if validates:
            self.validate(schema)
        yield from self._check(schema)
        yield from self._begin()
        yield JournalUpdate(schema.settle_journal)
        yield from self._prepare(schema)
        if self.schedule.migration_plan:
            yield from self._run_migrations(declared=state, actual=schema.state)
            state = self.get_state()
        schema = self.database.read_schema(state)
        yield from self._finish(schema)
        self.state = schema.state

    # Before the first change.

    def validate(self, schema: TransitionalSchema) -> None:
        """Raise an error if the schedule can't run on this database.

        The error is a ``CommandError`` or an ``IrreversibleError``.
        """
        self._refuse_squash_of_unfinished()
        self._refuse_held_target()
        self._refuse_hold_in_transaction()
        restores.check(self.loader, self.schedule, schema, self._fakes_as_initial)
        if self.undo:
            rewritten_history.check_undo(self.loader, self.undo)
        self._refuse_irreversible()
        taken_over_tables.refuse_lost_changes(schema, self.schedule, self.get_state)

    def _fakes_as_initial(self, migration: Migration) -> bool:
        """Return whether ``--fake-initial`` finds the tables of a migration."""
        if not self.request.fakes_initial:
            return False
        is_soft_applied, _ = self.history.detect_soft_applied(None, migration)
        return is_soft_applied

    def _refuse_squash_of_unfinished(self) -> None:
        """Refuse a squash of a migration that is partially applied, or held."""
        known = self.loader.get_known()
        graph = self.loader.graph
        squashed = known - graph.nodes.keys()
        if not squashed:
            return
        partially_applied = squashed.intersection(self.journal.get_first_parts())
        if partially_applied:
            name = ".".join(min(partially_applied))
            raise CommandError(
                f"{name} is partially applied, and this release has squashed it. "
                'Nothing was applied. Run "migrate" with a release from before the '
                "squash first."
            )
        held = squashed.intersection(self.journal.get_held_migrations())
        if held:
            name = ".".join(min(held))
            raise CommandError(
                f"MIGRATION_DROP_DELAY holds back {name}, and this release has "
                "squashed it. Nothing was applied. Leave it out of the squash, or drop "
                "its data for good with a release from before the squash: "
                f"migrate --drop-now {name}"
            )

    def _refuse_held_target(self) -> None:
        if not self.request.migration_name:
            return
        applied = self.loader.applied_migrations
        for hold in self.holds:
            key = get_key(hold.migration)
            if key not in self.targets:
                continue
            descendants = self.loader.graph.backwards_plan(key)
            if any(descendant in applied for descendant in descendants):
                raise CommandError(
                    f"{hold.migration} can't be a target: MIGRATION_DROP_DELAY holds "
                    "it back, and later migrations are applied. Nothing was changed. "
                    "To revert them, use --undo."
                )

    def _refuse_hold_in_transaction(self) -> None:
        if not self.connection.in_atomic_block:
            return
        for hold in self.holds:
            if hold.is_new:
                raise CommandError(
                    f"MIGRATION_DROP_DELAY holds back {hold.migration}, and the delay "
                    "can't begin inside a transaction. Nothing was applied. Run "
                    '"migrate" outside of transaction.atomic().'
                )

    def _refuse_irreversible(self) -> None:
        schedule = self.schedule
        is_reverting = schedule.is_backward and schedule.migration_plan
        if self.request.is_fake or not is_reverting:
            return
        lines = []
        for migration in schedule.selected:
            for operation in migration.operations:
                if operation.reversible or self._was_faked(migration):
                    continue
                description = operation.describe()
                lines.append(f"{migration}: {description} is irreversible.")
        if not lines:
            return
        outcome = "Nothing was undone."
        if self.undo:
            outcome += " To keep their effects, and undo the rest, add --fake."
        lines.append(outcome)
        raise IrreversibleError("\n".join(lines))

    def _check(self, schema: TransitionalSchema) -> Steps:
        """Yield the steps that only read, and that come before the first change."""
        yield from self.synchronizer.check_rows()
        if not self.request.wait:
            return
        removals = self.find_removals(schema)
        dropped = removals.dropped - self.waited_for.dropped
        defaults = removals.defaults - self.waited_for.defaults
        yield from waiting.wait_until_unused(
            self.database, dropped, defaults, self.request.wait
        )

    def find_warnings(self) -> Iterator[str]:
        """Yield what the user has to know before the first step."""
        if not self.journal.exists():
            return
        stranded = rewritten_history.find_stranded(self.history)
        if stranded:
            yield rewritten_history.advise_on_stranded(self.loader, stranded)
        yield from rewritten_history.describe_unrecorded_changes(self.loader)
        if self.is_last_release:
            yield from self._describe_orphaned_rows()

    def _describe_orphaned_rows(self) -> Iterator[str]:
        """Yield a warning for each dropped foreign key that fails the old release."""
        schema = self.database.read_schema(self.get_state())
        for key, entry in schema.entries:
            is_foreign_key = entry.key.kind is Kind.DROPPED_FOREIGN_KEY
            if not is_foreign_key or not self.withdraws(entry.owner):
                continue
            model = schema.models.apps.get_model(*key.model)
            for line in describe_orphans(model, key.field_name, self.connection):
                yield f"The old release may fail to read these rows. {line}"

    def find_removals(self, schema: TransitionalSchema) -> waiting.Removals:
        """Return the columns that the command drops, and those that lose a default."""
        elements = self._find_strict_elements(schema)
        plan = self.schedule.migration_plan
        restorations = schema.compare(elements)
        changes_schema = plan or any(restorations)
        if not changes_schema:
            return waiting.Removals(dropped=set(), defaults=set())
        final_state = self.get_state(plan)
        return waiting.find_removals(schema, elements, final_state)

    # The tables of the records.

    def _begin(self) -> Steps:
        """Create the tables in which the command records what it does."""
        recorder = self.history.recorder
        journal = self.journal
        if self.schedule.migration_plan and not recorder.has_table():
            sql = self.database.backend.get_create_table_sql(recorder.Migration)
            yield _make_journal_step(
                "Create django_migrations", recorder.ensure_schema, sql
            )
        if self._needs_journal() and not journal.exists():
            sql = journal.get_create_sql()
            create = partial(journal.create_tables, sql)
            yield _make_journal_step("Create the journal", create, sql)
        yield Begin()

    def _needs_journal(self) -> bool:
        if not self._may_create_journal():
            return False
        return self.database.is_rollout or self.database.backend.resumes_operations

    def _may_create_journal(self) -> bool:
        if self.connection.in_atomic_block:
            return False
        return bool(self.schedule.selected)

    def _drop_unused_journal(self) -> Steps:
        """Drop a journal that only this command has needed, as in a new database."""
        if not self._may_create_journal():
            return
        if self.database.is_rollout and not self.schedule.is_backward:
            return
        journal = self.journal
        forecast = self.database.forecast
        # In a preview, the step that creates the journal hasn't run.
        has_journal = journal.exists() or forecast.creates(ROLLOUTS_TABLE)
        if not has_journal:
            return
        if journal.get_entries() or journal.get_last():
            return
        yield _make_journal_step(
            description="Drop the journal, which is empty",
            run=journal.drop_tables_if_empty,
            sql=journal.get_drop_sql(),
        )

    # Before and after the migrations.

    def _prepare(self, schema: TransitionalSchema) -> Steps:
        """Yield the steps that come before the migrations."""
        if self.schedule.is_backward or not self.schedule.migration_plan:
            return
        # No release inserts rows without the new fields any more.
        yield from temporary.fill_unique_fields(
            self.database, schema, schema.changed_keys, is_optional=False
        )
        # Data migrations may overtake a held migration, and then omit its columns.
        yield from self._relax_for_held(schema)

    def _relax_for_held(self, schema: TransitionalSchema) -> Steps:
        """Yield the temporary changes that let the release omit the held columns."""
        held = self.schedule.postponed
        yield from relaxing.relax(self.database, schema, held)

    def _finish(self, schema: TransitionalSchema) -> Steps:
        """Yield the steps that end the temporary changes, as far as the rows allow."""
        database = self.database
        owned = self._get_ownership()
        yield from self._relax_for_held(schema)
        yield from self._drop_withdrawn_triggers(owned)
        elements = self._find_strict_elements(schema)
        yield from temporary.fill_unique_fields(
            database, schema, elements, is_optional=False
        )
        self.violated = yield from temporary.restore(database, schema, elements)
        forget_ended = partial(schema.forget_ended, is_own=owned.owns)
        yield JournalUpdate(forget_ended)
        yield from self._drop_abandoned_prebuilt(schema, owned)
        yield from drop_delay.begin(database, self.holds)

    def _drop_abandoned_prebuilt(
        self, schema: TransitionalSchema, owned: Ownership
    ) -> Steps:
        """Yield the steps that drop the prebuilt objects that no migration will use."""
        obsolete = self.find_obsolete_prebuilt()

        def is_abandoned(entry: Entry) -> bool:
            if entry.prebuilt_for:
                return entry in obsolete
            if not self.is_last_release:
                return False
            has_owner = all(entry.owner)  # Without an owner, the key has empty names.
            return owned.owns(entry) or not has_owner

        yield from prebuilt.clean_up(self.database, schema.models, is_abandoned)

    def withdraws(self, key: Key) -> bool:
        """Return whether the command reverts a migration, or abandons a pending one."""
        if self.undo:
            return key in self.undo.entries
        if not self.is_last_release:
            return False
        planned = self.schedule.selected
        if planned and not self.schedule.is_backward:
            return False
        app_label, _ = key
        if app_label == self.request.app_label:
            return True
        return any(migration.app_label == app_label for migration in planned)

    def find_obsolete_prebuilt(self) -> list[Entry]:
        """Return the objects that ``backfill`` has built, and this command drops."""
        known = self.loader.get_known()
        applied = known.intersection(self.loader.applied_migrations)
        obsolete = []
        for entry in self.journal.get_entries():
            if not entry.prebuilt_for:
                continue
            # If the owner had really run, it would have adopted the object.
            is_owner_faked = entry.owner in applied
            if is_owner_faked or self.withdraws(entry.owner):
                obsolete.append(entry)
        return obsolete

    def _drop_withdrawn_triggers(self, owned: Ownership) -> Steps:
        """Drop the sync triggers of abandoned conversions.

        The old fields of these conversions have all the data.
        """
        database = self.database
        backend = database.backend
        for entry in self.journal.get_entries():
            kind, table, trigger_name = entry.key
            if kind is not Kind.SYNC_TRIGGER or not owned.owns(entry):
                continue
            # In a preview, an earlier step may have dropped the triggers.
            may_exist = database.forecast.triggers.get(trigger_name, True)
            if may_exist and backend.has_sync_triggers(trigger_name):
                yield database.make_sql_step(
                    description=f"Drop the sync triggers of {table}",
                    statements=backend.get_drop_triggers_sql(trigger_name),
                    owner=entry.owner,
                    table=table,
                )

    # Which temporary changes the command ends.

    def _get_ownership(self) -> Ownership:
        """Return which temporary changes end. Those of a held migration stay."""
        owned = self._get_ownership_of_targets()
        kept = self._get_postponed_keys()
        kept.update(owned.kept)
        return replace(owned, kept=kept)

    def _get_postponed_keys(self) -> set[Key]:
        return {get_key(migration) for migration in self.schedule.postponed}

    def _get_ownership_of_targets(self) -> Ownership:
        if self.undo:
            return ownership.for_undo(self.undo, self.journal)
        if self.request.migration_name:
            return ownership.for_target(
                self.loader,
                self.schedule,
                self.targets,
                moves_forward=self.moves_forward,
            )
        if self.request.app_label or self.request.drop_now:
            return ownership.for_app(self.loader, self.schedule, self.targets)
        return ownership.for_all_apps(self.loader)

    def _find_strict_elements(self, schema: TransitionalSchema) -> Elements:
        """Return the columns and constraints to restore, as they should be."""
        if not schema.entries:
            return {}
        owned = self._get_ownership()
        elements = schema.get_restored_elements(owned.owns)
        # The release relies on the parts that held migrations relax. They stay as they
        # are, whichever migration owns their temporary changes.
        held = self.find_held()
        held_elements = strategies.relax(held, schema.models, self.connection)
        return {
            key: element
            for key, element in elements.items()
            if key not in held_elements
        }

    def find_held(self) -> list[Migration]:
        """Return the migrations that stay held, even if the targets leave them out."""
        held = self.journal.get_held_migrations()
        held.update(self._get_postponed_keys())
        if not held:
            return []
        owned = self._get_ownership()
        staying = {key for key in held if not owned.owns_migration(key)}
        pending = set(self.loader.get_unapplied())
        return [
            migration
            for migration in self.history.get_all_in_order()
            if migration in pending and get_key(migration) in staying
        ]

    # Applying migrations.

    def _run_migrations(
        self, declared: ProjectState, actual: ProjectState
    ) -> StepsToState:
        """Yield the steps of the schedule's migrations, and return the final state.

        ``declared`` is the state before the migrations as the files have it, and
        ``actual`` is that state as the database has it.
        """
        in_order = self._sort(self.schedule.running)
        if self.schedule.is_backward:
            yield from self._revert_all(in_order)
            return self.get_state()
        self._declared = copy_models(declared)
        if self.request.is_fake:
            for migration in in_order:
                yield from self._fake(migration)
                self._note_applied(migration)
            return self.get_state()
        for migration in in_order:
            actual = yield from self._apply(migration, actual)
        return actual

    def _sort(self, migrations: Sequence[Migration]) -> list[Migration]:
        """Return migrations in the order in which Django applies them."""
        if not migrations:
            return []
        selected = set(migrations)
        in_order = self.history.get_all_in_order()
        return [migration for migration in in_order if migration in selected]

    def _apply(self, migration: Migration, state: ProjectState) -> StepsToState:
        """Yield the steps that apply a migration, or the rest of it."""
        is_soft_applied = False
        if self.request.fakes_initial:
            is_soft_applied, _ = self.history.detect_soft_applied(state, migration)
        alteration = self._make_alteration(migration, state, is_backward=False)
        if self.database.is_in_use:
            yield from self._adapt(alteration)
        if is_soft_applied:
            yield from self._fake(migration)
        else:
            yield from alteration.steps()
        state = alteration.get_resulting_state()
        self._note_applied(migration)
        if self.database.is_in_use:
            migration.mutate_state(self._declared, preserve=False)
            yield from self._follow_migration(migration, state)
        return state

    def _note_applied(self, migration: Migration) -> None:
        key = _get_graph_key(migration)
        self.loader.applied_migrations[key] = migration

    def _make_alteration(
        self, migration: Migration, state: ProjectState, *, is_backward: bool
    ) -> Alteration:
        history = self.history
        key = get_key(migration)
        descriptions = [operation.describe() for operation in migration.operations]
        summary = "; ".join(descriptions)
        run_and_record: Callable[..., ProjectState]
        if is_backward:
            description = f"Revert: {summary}"
            run_and_record = history.unapply_migration
        else:
            description = summary or "No operations"
            run_and_record = history.apply_migration
        migration_run = MigrationRun(
            migration,
            is_backward,
            allows_long_locks=key in self.database.accepting_migrations,
        )
        precedes_dropped_column = self.database.is_in_use and overtakes_dropped_column(
            self.loader.graph, _get_graph_key(migration), self.loader.applied_migrations
        )
        return Alteration(
            database=self.database,
            description=description,
            migration=migration,
            state=state,
            owner=key,
            precedes_dropped_column=precedes_dropped_column,
            migration_run=migration_run,
            claim=partial(claim, history.recorder, migration, is_applied=is_backward),
            run_and_record=run_and_record,
        )

    def _fake(self, migration: Migration) -> Steps:
        """Record a migration as applied. Its prebuilt columns are then in use."""
        key = get_key(migration)

        def is_taken_over(entry: Entry) -> bool:
            return entry.owner == key

        yield from prebuilt.forget_taken_over_columns(self.database, is_taken_over)
        yield self._make_fake_step(migration, is_backward=False)

    def _make_fake_step(self, migration: Migration, *, is_backward: bool) -> Step:
        history = self.history

        def run() -> None:
            if is_backward:
                history.unapply_migration(ProjectState(), migration, fake=True)
            else:
                claim(history.recorder, migration, is_applied=False)
                history.apply_migration(ProjectState(), migration, fake=True)

        outcome = "reverted" if is_backward else "applied"
        return Step(
            kind=StepKind.MIGRATION,
            description=f"Record it as {outcome}, without running it",
            run=run,
            owner=get_key(migration),
            migration_run=MigrationRun(migration, is_backward, is_fake=True),
        )

    def _adapt(self, alteration: Alteration) -> Steps:
        """Fit the migration of an alteration to the database, before it is applied.

        This modifies the alteration, and yields the steps that have to precede it.
        """
        original = alteration.migration
        historical = self._give_historical_models(original, alteration.state)
        pending = self.loader.get_unapplied()
        context = StrategyContext(
            connection=self.connection,
            stage=self.stage,
            declared=self._declared,
            actual=alteration.state,
            conversions=find_conversions(pending),
        )
        adapter = Adapter(context, is_backward=False)
        adapted = adapter.adapt(historical)
        alteration.migration = adapted
        alteration.is_destructive = adapter.destroys_data

        state = yield from self._precede_migration(adapted, alteration.state)
        alteration.state = state

        differences = find_temporary_changes(self._declared, state)
        before = select_staying(differences, original)
        after = with_origins(
            before, adapter.changes, original, self._declared, is_backward=False
        )
        alteration.before = before
        alteration.after = after
        new_keys = after.keys() - before.keys()
        if new_keys:
            # A router may exclude the models of the new changes from this database.
            resulting_state = alteration.get_resulting_state()
            alteration.after = select_local(self.connection, after, resulting_state)
        yield from self.synchronizer.verify(adapted, state)

    def _give_historical_models(
        self, migration: Migration, state: ProjectState
    ) -> Migration:
        """Return a migration whose functions get the models that Django would pass."""
        operations = flatten(migration.operations)
        runs_python = any(isinstance(operation, RunPython) for operation in operations)
        if not runs_python:
            return migration
        historical = self._get_historical_state(migration)
        if self.stage is Stage.PRE_DEPLOY or historical != state:
            return with_historical_models(migration, historical)
        return migration

    def _get_historical_state(self, migration: Migration) -> ProjectState:
        """Return the state before a migration, as if none had overtaken another."""
        graph = self.loader.graph
        key = _get_graph_key(migration)
        # Both lists include the migration itself, so it ends up reverted.
        ancestors = self._get_nodes(graph.forwards_plan(key))
        descendants = self._get_nodes(graph.backwards_plan(key))
        plan = _plan_applying(ancestors) + _plan_reverting(descendants)
        return self.get_state(plan)

    def _get_nodes(self, keys: Iterable[Key]) -> list[Migration]:
        return [self.loader.get_node(key) for key in keys]

    def _precede_migration(
        self, migration: Migration, state: ProjectState
    ) -> StepsToState:
        """Yield the steps that an adapted migration needs first, and return the state.

        After the rollout there are none.
        """
        yield from ()
        return state

    def _follow_migration(self, migration: Migration, state: ProjectState) -> Steps:
        """Backfill the unique fields that a migration has added.

        Later data migrations expect every row to have a value.
        """
        for operation in migration.operations:
            if not isinstance(operation, AddField):
                continue
            field = operation.field
            if not has_own_values(field) or self._is_converted(operation):
                continue
            model = (migration.app_label, operation.model_name_lower)
            # A later operation may have removed the field.
            if find_field(state, *model, operation.name):
                yield from temporary.fill_unique_field(
                    self.database,
                    model=state.apps.get_model(*model),
                    name=operation.name,
                    field=field,
                    owner=get_key(migration),
                )

    def _is_converted(self, addition: AddField) -> bool:
        """Return whether a planned conversion gives a new field its values."""
        for conversion in find_conversions(self.order):
            if addition.name in conversion.operation.forwards:
                return True
        return False

    # Reverting migrations.

    def _revert_all(self, in_order: list[Migration]) -> Steps:
        """Revert migrations as if all that stay applied had come before them."""
        states = self._get_states_before(in_order)
        applied = self.loader.applied_migrations
        recorder = self.history.recorder
        for migration in self.schedule.running:
            key = _get_graph_key(migration)
            first_part = get_first_part_key(key)
            if first_part in applied and not self.database.is_preview:
                # The first part stays applied.
                record_first_part = partial(recorder.record_applied, *first_part)
                yield JournalUpdate(record_first_part)
            if self._fakes_reverting(migration):
                yield self._make_fake_step(migration, is_backward=True)
            else:
                yield from self._revert(migration, states[migration])
            applied.pop(key, None)

    def _get_states_before(
        self, in_order: list[Migration]
    ) -> dict[Migration, ProjectState]:
        """Return the state before each of the migrations that are reverted."""
        state = self.get_state(self.schedule.migration_plan)
        states = {}
        for migration in in_order:
            states[migration] = state
            state = advance(state, migration)
        return states

    def _fakes_reverting(self, migration: Migration) -> bool:
        """Return whether reverting a migration does nothing but delete its record."""
        if not self.undo:
            return self.request.is_fake
        if self._was_faked(migration):
            return True
        is_reversible = all(operation.reversible for operation in migration.operations)
        return self.request.is_fake and not is_reversible

    def _was_faked(self, migration: Migration) -> bool:
        """Return whether the rollout that is being undone only recorded a migration."""
        if self.undo is None:
            return False
        return self.undo.is_faked(migration)

    def _revert(self, migration: Migration, state: ProjectState) -> Steps:
        """Revert a migration. ``state`` is the declared state before the migration.

        Its columns stay relaxed. They only get stricter at the end of the command.
        """
        database = self.database
        # The schemas with the migration, and without it.
        current = database.read_schema(advance(state, migration))
        earlier = current.carry_back(migration, state)

        # Reverting the migration leaves the same schema as postponing it.
        relaxed_elements = strategies.relax([migration], earlier.state, self.connection)
        earlier.assume(relaxed_elements)
        returning_fields = self._relax_returning_fields(migration, state)
        earlier.assume(returning_fields)

        adapter = self._make_reverting_adapter(state, current, earlier)
        adapted = adapter.adapt(migration)
        if find_conversions([adapted]):
            later_state = advance(earlier.state, adapted)
            yield from self.synchronizer.verify(adapted, later_state)
        before = current.changes
        after = with_origins(
            before, earlier.changes, migration, state, is_backward=True
        )
        alteration = replace(
            self._make_alteration(migration, earlier.state, is_backward=True),
            migration=adapted,
            before=before,
            after=after,
            is_destructive=adapter.destroys_data,
        )
        yield from alteration.steps()
        reverted = database.read_schema(state)
        yield JournalUpdate(reverted.settle_journal)

    def _make_reverting_adapter(
        self,
        declared: ProjectState,
        current: TransitionalSchema,
        earlier: TransitionalSchema,
    ) -> Adapter:
        migrations = self.loader.get_unapplied() + self.order
        dropped_constraints = [key for key in current.changed_keys if not key.is_field]
        context = StrategyContext(
            connection=self.connection,
            stage=self.stage,
            declared=declared,
            actual=earlier.state,
            conversions=find_conversions(migrations),
            dropped=dropped_constraints,
        )
        return Adapter(context, is_backward=True)

    def _relax_returning_fields(
        self, migration: Migration, state: ProjectState
    ) -> Elements:
        """Return the converted fields that reverting a migration restores, relaxed.

        The migration has removed these fields, and an earlier migration converts them.
        """
        removed = _find_removed_fields(migration)
        position = self.order.index(migration)
        earlier = self.order[:position]
        converting = [other for other in earlier if find_conversions([other])]
        relaxed = strategies.relax(converting, state, self.connection)
        return {key: field for key, field in relaxed.items() if key in removed}


def _is_backward(plan: MigrationPlan) -> bool:
    """Return whether a plan reverts. Raise ``InvalidMigrationPlan`` if it is mixed."""
    directions = {is_reverted for _, is_reverted in plan}
    if len(directions) > 1:
        raise InvalidMigrationPlan(
            "One command can't both apply and revert migrations."
        )
    return any(directions)


def _plan_applying(migrations: Iterable[Migration]) -> MigrationPlan:
    return [(migration, False) for migration in migrations]


def _plan_reverting(migrations: Iterable[Migration]) -> MigrationPlan:
    return [(migration, True) for migration in migrations]


def _get_graph_key(migration: Migration) -> Key:
    """Return a migration's key in the graph, where a first part has its own key.

    In the journal, both parts of a split migration have the key of ``get_key()``.
    """
    return migration.app_label, migration.name


def _find_removed_fields(migration: Migration) -> set[ElementKey]:
    removed = set()
    for operation in migration.operations:
        if isinstance(operation, RemoveField):
            model = (migration.app_label, operation.model_name_lower)
            removed.add(field_key(model, operation.name))
    return removed


def _find_accepting_long_locks(loader: Loader) -> set[Key]:
    return {
        key
        for key, migration in loader.disk_migrations.items()
        if getattr(migration, "allow_long_locks", False)
    }


def _make_journal_step(
    description: str, run: Callable[[], None], sql: Sequence[str]
) -> Step:
    statements = [Statement(text) for text in sql]
    return Step(StepKind.JOURNAL, description, run, statements=statements)
