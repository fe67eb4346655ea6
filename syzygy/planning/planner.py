"""The steps of ``migrate`` without ``--pre-deploy``, and all that both stages have in common."""

from collections.abc import Callable, Generator, Iterable, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, Self

from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import AddField, Migration, RemoveField, RunPython
from django.db.migrations.exceptions import InvalidMigrationPlan, IrreversibleError
from django.db.migrations.state import ProjectState

from syzygy import changes, conf, memo
from syzygy.backends.forecast import Forecast
from syzygy.backends.statements import Statement
from syzygy.changes.adapter import Adapter
from syzygy.changes.base import Context
from syzygy.changes.data import with_historical_models
from syzygy.constants import Stage
from syzygy.exceptions import StageError
from syzygy.journal import DraftJournal, Kind, TemporaryChange
from syzygy.loader import History
from syzygy.lock import claim
from syzygy.operations import find_conversions
from syzygy.planning import (
    holds,
    online,
    ownership,
    relaxing,
    renames,
    resume,
    temporary,
    usage,
)
from syzygy.planning.alteration import Alteration
from syzygy.planning.conversions import Synchronizer
from syzygy.planning.steps import (
    Begin,
    Database,
    MigrationRun,
    Record,
    Step,
    StepKind,
    Steps,
)
from syzygy.planning.undo import Undo, plan_undo, select_rollouts
from syzygy.stages.decision import judge_migrations
from syzygy.stages.fields import find_field
from syzygy.stages.ordering import Key, flatten
from syzygy.stages.rules import Verdict
from syzygy.stages.schedule import Plan, Schedule, make_schedule
from syzygy.stages.split import get_first_part_key, get_key
from syzygy.transitional.defaults import has_own_values
from syzygy.transitional.differences import find_differences
from syzygy.transitional.parts import Parts, copy_models
from syzygy.transitional.recording import select_local, select_staying
from syzygy.transitional.schema import Renamed, TransitionalSchema

# Steps, and the state that the database has after them.
StepsToState = Generator[Step | Record | Begin, None, ProjectState]
StepsToSchema = Generator[Step | Record | Begin, None, TransitionalSchema]


@dataclass(frozen=True)
class Request:
    """The options of a ``migrate`` command. ``undo`` is the argument of ``--undo``.

    ``wait`` is in seconds. ``is_test`` tells that a test or a test runner migrates.
    ``drop_now`` is the migration that ``--drop-now`` names. ``ignores_drop_delay`` is
    for a rehearsal.
    """

    app_label: str | None = None
    migration_name: str | None = None
    undo: str | None = None
    is_fake: bool = False
    fakes_initial: bool = False
    wait: float = 0
    is_test: bool = False
    allows_long_locks: bool = False
    drop_now: Key | None = None
    ignores_drop_delay: bool = False


class Planner:
    """Plans the post-deploy stage, and makes all columns as strict as they are declared.

    :meth:`select` makes the ``schedule``, and :meth:`steps` follows it. After the last
    step, ``state`` has the models as their tables are, and ``violated`` what existing
    rows don't allow. With ``--undo``, ``undo`` has the rollouts that are reverted,
    whatever the targets are. ``holds`` has the migrations that ``MIGRATION_DROP_DELAY``
    leaves pending. ``awaited`` has the losses for which ``--wait`` has waited already,
    for all tenants together.
    """

    stage = Stage.POST_DEPLOY

    def __init__(self, connection: BaseDatabaseWrapper, request: Request) -> None:
        self.connection = connection
        self.request = request
        self.history = History(connection)
        self.loader = self.history.loader
        is_in_use = bool(self.loader.applied_migrations)
        journal = self.history.recorder.journal
        self.database = Database(
            journal,
            is_in_use=is_in_use,
            is_test=request.is_test,
            accepts_long_locks=request.allows_long_locks,
            accepting_migrations={
                key
                for key, migration in self.loader.disk_migrations.items()
                if getattr(migration, "allow_long_locks", False)
            },
        )
        self.undo: Undo | None = None
        if request.undo is not None:
            self.undo = select_rollouts(journal, request.undo)
        # With --undo or a named migration, no newer release is coming.
        self.is_last_release = bool(self.undo or request.migration_name)
        self.targets: list[Any] = []
        # The planned migrations, in the order of applying them.
        self.order: list[Migration] = []
        self.schedule = Schedule([], [], {}, is_backward=False)
        self.holds: list[holds.Hold] = []
        self.awaited = usage.Losses(set(), set())
        self.state = ProjectState()
        self.violated: Sequence[temporary.Alter] = ()

    def for_preview(self) -> Self:
        """Return a copy whose steps can be listed without running them."""
        preview = copy(self)
        preview.loader = copy(self.loader)
        preview.loader.applied_migrations = dict(self.loader.applied_migrations)
        journal = DraftJournal(self.connection)
        preview.database = replace(
            self.database, journal=journal, is_preview=True, forecast=Forecast()
        )
        # It remembers what it has probed.
        preview.database.backend = self.database.backend
        return preview

    # Which migrations run.

    def select(self, targets: Iterable[Any]) -> Plan:
        """Make the schedule, and return Django's plan with what the targets have overtaken."""
        self.targets = list(targets)
        if self.undo:
            plan = plan_undo(self.undo, self.loader, self.history.get_full_plan())
        elif self.request.drop_now:
            plan = self._plan_drop(self.request.drop_now)
        else:
            plan = self.history.migration_plan([*self._find_overtaken(), *self.targets])
        is_backward = any(is_reverted for _, is_reverted in plan)
        if is_backward and not all(is_reverted for _, is_reverted in plan):
            raise InvalidMigrationPlan(
                "One command can't both apply and revert migrations."
            )
        self.order = [migration for migration, _ in plan]
        if is_backward:
            self.order.reverse()
        self.holds = [] if is_backward else self._select_holds()
        held = [hold.migration for hold in self.holds]
        plan = [
            (migration, is_backward) for migration, _ in plan if migration not in held
        ]
        self.schedule = Schedule(plan, held, {}, is_backward)
        return plan

    @property
    def moves_forward(self) -> bool:
        """Whether the command applies a migration, or begins to hold one."""
        is_holding = any(hold.is_new for hold in self.holds)
        return not self.schedule.is_backward and (
            bool(self.schedule.plan) or is_holding
        )

    def _plan_drop(self, key: Key) -> Plan:
        """Return the plan of ``--drop-now``, which is empty once its migration is applied."""
        if key not in self.loader.graph.nodes:
            raise CommandError(
                f"This release has no migration {'.'.join(key)}.", returncode=2
            )
        self.targets = [key]
        return (
            []
            if key in self.loader.applied_migrations
            else self.history.migration_plan([key])
        )

    def _select_holds(self) -> list[holds.Hold]:
        request, database = self.request, self.database
        is_exempt = request.is_fake or request.drop_now or request.ignores_drop_delay
        if is_exempt or database.is_test or not database.is_in_use:
            return []
        if not (conf.get("MIGRATION_DROP_DELAY") and holds.may_drop(self.order)):
            return []
        return holds.HoldPolicy(database, self.loader, self.get_state()).select(
            self.order
        )

    def _find_overtaken(self) -> list[Key]:
        """Return the pending ancestors of applied targets, which Django wouldn't plan."""
        graph, applied = self.loader.graph, self.loader.applied_migrations
        pending = graph.nodes.keys() - applied.keys()
        leaves = (
            set(graph.leaf_nodes()).intersection(self.targets, applied)
            if pending
            else ()
        )
        ancestors = [
            key for leaf in sorted(leaves) for key in graph.forwards_plan(leaf)
        ]
        # Each only once: Django would take a repeated target for one to migrate back
        # to.
        return [key for key in dict.fromkeys(ancestors) if key in pending]

    def make_schedule(self) -> Schedule:
        """Divide the plan by stage. Raises ``AmbiguousStage`` and ``AmbiguousPlan``."""
        nodes = map(self.loader.get_node, self.loader.graph.nodes)
        inputs = map(memo.identify, (self.order, self.loader.get_unapplied(), nodes))
        judged = memo.recall(
            ("verdicts", *inputs),
            lambda: list(
                judge_migrations(self.order, self._get_state_without_planned())
            ),
        )
        return make_schedule(
            self.loader.graph, judged, is_backward=self.schedule.is_backward
        )

    @cached_property
    def explanations(self) -> dict[int, Verdict]:
        """The verdicts on the migrations of the plan, by the ``id`` of their last operations."""
        planner: Planner = self
        if not self.schedule.verdicts:
            # Making a schedule splits migrations in the graph, and skips operations. A
            # plain "migrate" does neither, so its own graph has to stay as it is.
            planner = Planner(self.connection, self.request)
            planner.select(self.targets)
        try:
            verdicts = self.schedule.verdicts or planner.make_schedule().verdicts
        except StageError:
            # A plain "migrate" has a plan even if the stages are ambiguous.
            return {}
        return {
            id(operation): verdict
            for key, verdict in verdicts.items()
            for operation in planner.loader.get_node(key).operations[-1:]
        }

    def get_state(self, plan: Iterable[tuple[Migration, bool]] = ()) -> ProjectState:
        """Return the state after the applied migrations, and after this plan."""
        is_missing = dict.fromkeys(self.loader.get_unapplied(), True) | dict(plan)
        if not is_missing:
            return self.loader.project_state()
        in_order = [migration for migration, _ in self.history.get_full_plan()]
        return self.loader.replay(
            [item for item in in_order if not is_missing.get(item)]
        )

    def _get_state_without_planned(self) -> ProjectState:
        return self.get_state([(migration, True) for migration in self.order])

    # The steps.

    def steps(self, state: ProjectState, *, validates: bool = True) -> Steps:
        """Yield the steps of the command. ``state`` has the models of the applied migrations.

        Raises ``CommandError`` and ``IrreversibleError`` if the command is refused.
        Without ``validates``, the checks that precede the first step are left out.
        """
        database = self.database
        had_journal = database.journal.exists()
        self.synchronizer = Synchronizer(
            database, self.loader, self.schedule, self.get_state
        )
        yield from resume.complete_interrupted(database, self.loader.applied_migrations)
        if database.is_in_use and (self.undo or not self.request.is_fake):
            yield from self._roll_out(state, validates=validates)
        else:  # There are no two releases, or there is nothing but records to write.
            self._refuse_irreversible()
            yield from self._begin()
            self.state = yield from self._run_migrations(state, state)
        if not had_journal or not database.is_in_use:  # It may exist only for this run.
            yield from self._drop_unused_journal()

    def _roll_out(self, state: ProjectState, *, validates: bool) -> Steps:
        schema = self.database.read_schema(state)
        if validates:
            self.validate(schema)
        yield from self._check(schema)
        yield from self._begin()
        yield Record(schema.settle_journal)
        schema = yield from self._drop_obsolete_shadows(schema)
        yield from self._prepare(schema)
        if self.schedule.plan:
            yield from self._run_migrations(state, schema.state)
            state = self.get_state()
        schema = self.database.read_schema(state)
        yield from self._finish(schema)
        self.state = schema.state

    def validate(self, schema: TransitionalSchema) -> None:
        """Raise an error if the schedule can't run on this database. Changes nothing."""
        squashed_away = self.loader.get_known() - self.loader.graph.nodes.keys()
        for key in squashed_away.intersection(self.database.journal.get_first_parts()):
            raise CommandError(
                f"{'.'.join(key)} is partially applied, and this release has squashed it. Nothing "
                'was applied. Run "migrate" with a release from before the squash first.'
            )
        self._validate_holds(squashed_away)
        renames.refuse_stale_shadows(schema, self.order, self.loader.applied_migrations)
        schema.check_journal()
        self._refuse_irreversible()

    def _validate_holds(self, squashed_away: set[Key]) -> None:
        for key in squashed_away & self.database.journal.get_held_migrations():
            name = ".".join(key)
            raise CommandError(
                f"MIGRATION_DROP_DELAY holds back {name}, and this release has squashed it. "
                "Nothing was applied. Leave it out of the squash, or drop its data for good with a "
                f"release from before the squash: migrate --drop-now {name}"
            )
        for hold in self.holds if self.request.migration_name else ():
            key = get_key(hold.migration)
            later = self.loader.graph.backwards_plan(key) if key in self.targets else ()
            if self.loader.applied_migrations.keys() & set(later):
                raise CommandError(
                    f"{hold.migration} can't be a target: MIGRATION_DROP_DELAY holds it back, and "
                    "later migrations are applied. Nothing was changed. To revert them, use --undo."
                )

    def _refuse_irreversible(self) -> None:
        if (
            not self.schedule.is_backward
            or not self.schedule.plan
            or self.request.is_fake
        ):
            return
        irreversible = [
            f"{migration}: {operation.describe()} is irreversible."
            for migration in self.schedule.planned
            for operation in migration.operations
            if not operation.reversible and not self._was_faked(migration)
        ]
        if irreversible:
            fix = (
                " To keep their effects, and undo the rest, add --fake."
                if self.undo
                else ""
            )
            raise IrreversibleError(
                "\n".join([*irreversible, f"Nothing was undone.{fix}"])
            )

    def _check(self, schema: TransitionalSchema) -> Steps:
        """Yield the steps that only read, and that come before the first change."""
        yield from self.synchronizer.try_rows()
        if self.request.wait:
            dropped, defaults = self.find_losses(schema)
            losses = dropped - self.awaited.dropped, defaults - self.awaited.defaults
            yield from usage.wait_until_unused(
                self.database, *losses, self.request.wait
            )

    def find_losses(self, schema: TransitionalSchema) -> usage.Losses:
        """Return the columns that the command drops, and those that lose a default."""
        parts = self._find_strict_parts(schema)
        if self.schedule.plan or schema.shadows or any(schema.compare(parts)):
            return usage.find_losses(
                copy(schema), parts, self.get_state(self.schedule.plan)
            )
        return usage.Losses(set(), set())

    def _begin(self) -> Steps:
        """Create the tables in which the command records what it does."""
        database, recorder = self.database, self.history.recorder
        if self.schedule.plan and not recorder.has_table():
            sql = database.backend.get_create_table_sql(recorder.Migration)
            yield _make_journal_step(
                "Create django_migrations", recorder.ensure_schema, sql
            )
        is_rollout = database.is_in_use and not database.is_test
        is_needed = is_rollout or database.backend.resumes_operations
        is_possible = not self.connection.in_atomic_block
        if (
            self.schedule.planned
            and is_needed
            and is_possible
            and not database.journal.exists()
        ):
            sql = database.journal.get_create_sql()
            yield _make_journal_step(
                "Create the journal", database.journal.ensure_tables, sql
            )
        yield Begin()

    def _drop_unused_journal(self) -> Steps:
        """Drop a journal that was needed only while the command ran, as in a new database."""
        database, journal = self.database, self.database.journal
        if not self.schedule.planned or self.connection.in_atomic_block:
            return
        has_rollout = (
            database.is_in_use
            and not database.is_test
            and not self.schedule.is_backward
        )
        is_created = journal.exists() or database.forecast.creates(journal.tables[0])
        if is_created and not (
            has_rollout or journal.get_changes() or journal.get_last()
        ):
            run, sql = journal.drop_tables_if_empty, journal.get_drop_sql()
            yield _make_journal_step("Drop the journal, which is empty", run, sql)

    def _prepare(self, schema: TransitionalSchema) -> Steps:
        """Yield the steps that come before the migrations."""
        if self.schedule.is_backward:
            return
        # No release uses the old names any more, or inserts rows without the new
        # fields.
        shadows = self._find_own_shadows(schema)
        yield from renames.drop_shadow_columns(
            self.database, schema, shadows, is_contract=True
        )
        if self.schedule.plan:
            keys = schema.changed_keys
            yield from temporary.fill_unique_fields(
                self.database, schema, keys, is_optional=False
            )
            # Data migrations may overtake a held migration, and then omit its columns.
            yield from relaxing.relax(self.database, schema, self.schedule.postponed)

    def _finish(self, schema: TransitionalSchema) -> Steps:
        """Yield the steps that end the command's temporary changes, as far as the rows allow."""
        database, is_own = self.database, self._get_ownership().owns
        yield from relaxing.relax(database, schema, self.schedule.postponed)
        yield from self._drop_withdrawn_triggers(is_own)
        parts = self._find_strict_parts(schema)
        yield from temporary.fill_unique_fields(
            database, schema, parts, is_optional=False
        )
        self.violated = yield from temporary.restore(database, schema, parts)
        # On the way back, these are the names of the newer release.
        shadows = self._find_own_shadows(schema)
        yield from renames.drop_shadow_columns(
            database, schema, shadows, is_contract=False
        )
        yield Record(partial(schema.forget_ended, is_own))

        obsolete = self.find_obsolete_prebuilt()

        def is_abandoned(row: TemporaryChange) -> bool:
            if row.ahead:
                return row in obsolete
            return self.is_last_release and (is_own(row) or not all(row.owner))

        yield from online.clean_up(database, schema.models, is_abandoned)
        yield from holds.begin(database, self.holds)

    def withdraws(self, key: Key) -> bool:
        """Return whether the command reverts a migration, or gives it up while it is pending."""
        if self.undo:
            return key in self.undo.entries
        if not self.is_last_release or (
            self.schedule.planned and not self.schedule.is_backward
        ):
            return False
        planned_apps = {migration.app_label for migration in self.schedule.planned}
        return key[0] == self.request.app_label or key[0] in planned_apps

    def find_obsolete_prebuilt(self) -> list[TemporaryChange]:
        """Return the objects that ``backfill`` has built, and that this command drops."""
        # A migration that was faked hasn't adopted its objects.
        applied = self.loader.get_known().intersection(self.loader.applied_migrations)
        rows = [row for row in self.database.journal.get_changes() if row.ahead]
        return [
            row for row in rows if row.owner in applied or self.withdraws(row.owner)
        ]

    def find_obsolete_shadows(self, schema: TransitionalSchema) -> list[Renamed]:
        """Return the renamed fields of a later release whose shadow columns this one invalidates.

        ``backfill`` has added these. No release uses them, as no rollout has their
        migrations.
        """
        if not schema.shadows:
            return []
        in_use = {*self.loader.applied_migrations, *map(get_key, self.order)}
        in_use.update(
            key
            for rollout in self.database.journal.get_open()
            for key in rollout.migrations
        )
        rows = schema.shadows.items()
        unused = [
            renamed for renamed, row in rows if row.ahead and row.owner not in in_use
        ]
        if self.schedule.is_backward:
            return unused
        return [
            renamed for renamed in unused if renames.is_changed_by(self.order, renamed)
        ]

    def _drop_obsolete_shadows(self, schema: TransitionalSchema) -> StepsToSchema:
        """Yield the steps that drop these shadow columns. Return the schema without them."""
        obsolete = self.find_obsolete_shadows(schema)
        if not obsolete:
            return schema
        yield from renames.drop_shadow_columns(
            self.database, schema, obsolete, is_contract=False
        )
        return self.database.read_schema(schema.models)

    def _drop_withdrawn_triggers(
        self, is_own: Callable[[TemporaryChange], bool]
    ) -> Steps:
        """Drop the sync triggers of abandoned conversions. Their old fields have the data."""
        database = self.database
        rows = database.journal.get_changes()
        renaming = {row.owner for row in rows if row.key.kind is Kind.SHADOW_COLUMN}
        for row in rows:
            kind, table, name = row.key
            if (
                kind is not Kind.SYNC_TRIGGER
                or not is_own(row)
                or row.owner in renaming
            ):
                continue
            if database.forecast.triggers.get(
                name, True
            ) and database.backend.has_sync_triggers(name):
                sql = database.backend.get_drop_triggers_sql(name)
                yield database.make_sql_step(
                    f"Drop the sync triggers of {table}", sql, row.owner, table
                )

    def _get_ownership(self) -> ownership.Ownership:
        """Return which temporary changes this command ends. Those of a held migration stay."""
        owned = self._get_ownership_of_targets()
        return replace(
            owned, kept={*owned.kept, *map(get_key, self.schedule.postponed)}
        )

    def _get_ownership_of_targets(self) -> ownership.Ownership:
        if self.undo:
            return ownership.for_undo(self.undo, self.database.journal)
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

    def _find_strict_parts(self, schema: TransitionalSchema) -> Parts:
        """Return the columns and constraints that this command restores, as they should be."""
        if not schema.changes:
            return {}
        parts = schema.without(self._get_ownership().owns)
        # The release relies on these as they are, whichever migration has relaxed them.
        held = changes.relax(self.find_held(), schema.models, self.connection)
        return {key: part for key, part in parts.items() if key not in held}

    def find_held(self) -> list[Migration]:
        """Return the migrations that stay held, including those that the targets leave out."""
        held = self.database.journal.get_held_migrations()
        held.update(map(get_key, self.schedule.postponed))
        if not held:
            return []
        owned = self._get_ownership()
        staying = {key for key in held if not owned.owns_migration(key)}
        pending = set(self.loader.get_unapplied())
        in_order = [migration for migration, _ in self.history.get_full_plan()]
        return [
            migration
            for migration in in_order
            if migration in pending and get_key(migration) in staying
        ]

    def _find_own_shadows(self, schema: TransitionalSchema) -> list[Renamed]:
        """Return the renamed fields whose shadow columns this command may drop."""
        if not schema.shadows:
            return []
        is_own = self._get_ownership().owns
        return [renamed for renamed, row in schema.shadows.items() if is_own(row)]

    # The migrations themselves.

    def _run_migrations(
        self, declared: ProjectState, actual: ProjectState
    ) -> StepsToState:
        """Yield the steps of the schedule's migrations.

        ``declared`` is the state before them as the files have it, ``actual`` as the
        database has.
        """
        running = set(self.schedule.running)
        full_plan = self.history.get_full_plan() if running else []
        in_order = [migration for migration, _ in full_plan if migration in running]
        if self.schedule.is_backward:
            yield from self._revert_all(in_order)
            return self.get_state()
        self._declared = copy_models(declared)
        for migration in in_order:
            actual = yield from self._apply(migration, actual)
        return self.get_state() if self.request.is_fake else actual

    def _apply(self, migration: Migration, state: ProjectState) -> StepsToState:
        """Yield the steps that apply a migration, or the rest of it."""
        if self.request.is_fake:
            yield from self._fake(migration)
        else:
            state.apps  # noqa: B018 - rendered once, each operation renders only what it changes
            is_there = (
                self.request.fakes_initial
                and self.history.detect_soft_applied(state, migration)[0]
            )
            alteration = self._make_alteration(migration, state, is_backward=False)
            if self.database.is_in_use:
                yield from self._adapt(alteration)
            if is_there:
                yield from self._fake(migration)
            else:
                yield from alteration.steps()
            state = alteration.get_resulting_state()
        applied: dict[Key, Any] = self.loader.applied_migrations
        applied[migration.app_label, migration.name] = migration
        if self.database.is_in_use and not self.request.is_fake:
            migration.mutate_state(self._declared, preserve=False)
            yield from self._follow_migration(migration, state)
        return state

    def _make_alteration(
        self, migration: Migration, state: ProjectState, *, is_backward: bool
    ) -> Alteration:
        history = self.history
        is_accepting = get_key(migration) in self.database.accepting_migrations
        what = "; ".join(operation.describe() for operation in migration.operations)
        return Alteration(
            self.database,
            f"Revert: {what}" if is_backward else what or "No operations",
            migration,
            state,
            get_key(migration),
            migration_run=MigrationRun(
                migration, is_backward, allows_long_locks=is_accepting
            ),
            claim=partial(claim, history.recorder, migration, is_applied=is_backward),
            run_and_record=history.unapply_migration
            if is_backward
            else history.apply_migration,
        )

    def _fake(self, migration: Migration) -> Steps:
        """Record a migration as applied. A column that was added ahead of it is then in use."""
        key = get_key(migration)
        yield from online.forget_adopted_columns(
            self.database, lambda row: row.owner == key
        )
        yield self._make_fake_step(migration, is_backward=False)

    def _make_fake_step(self, migration: Migration, *, is_backward: bool) -> Step:
        def run() -> None:
            if is_backward:
                self.history.unapply_migration(ProjectState(), migration, fake=True)
            else:
                claim(self.history.recorder, migration, is_applied=False)
                self.history.apply_migration(ProjectState(), migration, fake=True)

        description = f"Record it as {'reverted' if is_backward else 'applied'}, without running it"
        migration_run = MigrationRun(migration, is_backward, is_fake=True)
        return Step(
            StepKind.MIGRATION,
            description,
            run,
            get_key(migration),
            migration_run=migration_run,
        )

    def _adapt(self, alteration: Alteration) -> Steps:
        """Fit a migration that is about to be applied to the database. Yield what precedes it."""
        original = migration = alteration.migration
        if any(
            isinstance(operation, RunPython)
            for operation in flatten(migration.operations)
        ):
            historical = self._get_historical_state(migration)
            if self.stage is Stage.PRE_DEPLOY or historical != alteration.state:
                migration = with_historical_models(migration, historical)
        conversions = find_conversions(self.loader.get_unapplied())
        context = Context(
            self.connection, self.stage, self._declared, alteration.state, conversions
        )
        adapter = Adapter(context, is_backward=False)
        migration = alteration.migration = adapter.adapt(migration)
        alteration.is_destructive = adapter.destroys_data
        alteration.state = yield from self._precede_migration(
            migration, alteration.state
        )
        alteration.before = select_staying(
            find_differences(self._declared, alteration.state), original
        )
        alteration.after = adapter.differences
        if alteration.after.keys() - alteration.before.keys():
            state = alteration.get_resulting_state()
            alteration.after = select_local(self.connection, alteration.after, state)
        yield from self.synchronizer.verify(migration, alteration.state)

    def _get_historical_state(self, migration: Migration) -> ProjectState:
        """Return the state before a migration as if no migration had overtaken another."""
        graph, key = self.loader.graph, (migration.app_label, migration.name)
        predecessors = [
            (self.loader.get_node(node), False) for node in graph.forwards_plan(key)
        ]
        successors = [
            (self.loader.get_node(node), True) for node in graph.backwards_plan(key)
        ]
        return self.get_state([*predecessors, *successors])

    def _precede_migration(
        self, migration: Migration, state: ProjectState
    ) -> StepsToState:
        """Yield the steps that an adapted migration needs first: after the rollout, none."""
        yield from ()
        return state

    def _follow_migration(self, migration: Migration, state: ProjectState) -> Steps:
        """Backfill the unique fields that a migration has added, for later data migrations."""
        for operation in migration.operations:
            if not (
                isinstance(operation, AddField) and has_own_values(operation.field)
            ):
                continue
            model, name = (
                (migration.app_label, operation.model_name_lower),
                operation.name,
            )
            is_converted = any(
                name in conversion.forwards
                for _, conversion in find_conversions(self.order)
            )
            if find_field(state, *model, name) and not is_converted:
                yield from temporary.fill_unique_field(
                    self.database,
                    state.apps.get_model(*model),
                    name,
                    operation.field,
                    get_key(migration),
                )

    def _revert_all(self, in_order: list[Migration]) -> Steps:
        """Revert migrations as if all that stay applied had come before them."""
        state = self.get_state(self.schedule.plan)
        states = {}
        for migration in in_order:
            if not self.request.is_fake or self.undo:
                state.apps  # noqa: B018 - rendered once, each operation renders only what it changes
            states[migration] = state
            state = migration.mutate_state(state)
        for migration in self.schedule.running:
            key = migration.app_label, migration.name
            first_part = get_first_part_key(key)
            if (
                first_part in self.loader.applied_migrations
                and not self.database.is_preview
            ):
                # That part stays applied.
                yield Record(partial(self.history.recorder.record_applied, *first_part))
            if self._is_only_unrecorded(migration):
                yield self._make_fake_step(migration, is_backward=True)
            else:
                yield from self._revert(migration, states[migration])
            self.loader.applied_migrations.pop(key, None)

    def _is_only_unrecorded(self, migration: Migration) -> bool:
        """Return whether reverting a migration does nothing but delete its record."""
        if not self.undo:
            return self.request.is_fake
        is_irreversible = not all(
            operation.reversible for operation in migration.operations
        )
        return self._was_faked(migration) or (self.request.is_fake and is_irreversible)

    def _was_faked(self, migration: Migration) -> bool:
        """Return whether the rollout that is being undone has only recorded a migration."""
        return self.undo is not None and self.undo.is_faked(migration)

    def _revert(self, migration: Migration, state: ProjectState) -> Steps:
        """Revert a migration, and leave its columns relaxed. They only get stricter in the end."""
        database = self.database
        current = database.read_schema(migration.mutate_state(state))
        earlier = current.carry_back(migration, state)
        # The migration has added the column that such a shadow column stands in for.
        orphaned = [
            key
            for key, row in current.shadows.items()
            if row not in earlier.shadows.values()
        ]
        yield from renames.drop_shadow_columns(
            database, current, orphaned, is_contract=False
        )
        earlier.assume(
            changes.relax(
                [migration], earlier.get_state_without_shadows(), self.connection
            )
        )
        earlier.assume(self._relax_returning_fields(migration, state))
        conversions = find_conversions([*self.loader.get_unapplied(), *self.order])
        dropped = [key for key in current.changed_keys if isinstance(key[2], tuple)]
        context = Context(
            self.connection, self.stage, state, earlier.state, conversions, (), dropped
        )
        adapter = Adapter(context, is_backward=True)
        adapted = adapter.adapt(migration)
        if find_conversions([adapted]):
            yield from self.synchronizer.verify(
                adapted, adapted.mutate_state(earlier.state)
            )
        yield from replace(
            self._make_alteration(migration, earlier.state, is_backward=True),
            migration=adapted,
            before=current.differences,
            after=earlier.differences,
            is_destructive=adapter.destroys_data,
        ).steps()
        yield Record(database.read_schema(state).settle_journal)

    def _relax_returning_fields(
        self, migration: Migration, state: ProjectState
    ) -> Parts:
        """Return the fields that come back now, and that an earlier migration converts."""
        removed = {
            (migration.app_label, operation.model_name_lower, operation.name)
            for operation in migration.operations
            if isinstance(operation, RemoveField)
        }
        earlier = self.order[: self.order.index(migration)]
        converting = [other for other in earlier if find_conversions([other])]
        relaxed = changes.relax(converting, state, self.connection)
        return {key: field for key, field in relaxed.items() if key in removed}


def _make_journal_step(
    description: str, run: Callable[[], None], sql: Sequence[str]
) -> Step:
    return Step(
        StepKind.JOURNAL, description, run, statements=[Statement(text) for text in sql]
    )
