"""The pipelines that each case goes through. README.rst lists them."""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum, auto
from functools import partial

from syzygy.database.backends import base
from tests.generative.enumeration import renames, replacements, twins
from tests.generative.enumeration.actions import Trials
from tests.generative.enumeration.cases import Case, Family, Writer, scramble
from tests.generative.enumeration.coexistence import judge_warnings
from tests.generative.enumeration.databases import Snapshot
from tests.generative.enumeration.declarations import Declarations
from tests.generative.enumeration.deployment import Checkpoint, Deployment, Run
from tests.generative.enumeration.oracles import Oracles, Rollback, is_clean_refusal
from tests.generative.enumeration.reference import Reference
from tests.generative.enumeration.results import Finding, Kind, Objections, Result
from tests.generative.enumeration.rows import ALL_ROWS, FIRST_ROWS, NEW_ROWS, Row
from tests.generative.enumeration.writers import NotWritten, Rollout, Writers
from tests.generative.simulator.commands import Status
from tests.support.offered_commands import find_accepted_losses

logger = logging.getLogger(__name__)

LARGE_TABLE_BYTES = base.LARGE_TABLE_BYTES
# The commands of a rollback, without the option that names the old release.
AT_ONCE: list[list[str]] = [[]]
IN_STAGES = [["--pre-deploy"], []]
# These families are only about what happens between the two commands.
ONLY_STAGED = {Family.LIMITS, Family.BESIDE, Family.BEHIND}

# Up to six cases have the same twin. The key is its name and the pipeline.
_twin_outcomes: dict[tuple[str, str], list[twins.Outcome]] = {}


class Tables(StrEnum):
    """Whether the tables count as large, so that Syzygy alters them online."""

    SMALL = auto()
    LARGE = auto()
    # In half of the pipelines.
    MIXED = auto()


@dataclass(frozen=True)
class Setting:
    """The circumstances in which the cases run."""

    # Such as "PostgreSQL" or "MariaDB".
    server: str
    tables: Tables
    has_rollbacks: bool

    def __str__(self) -> str:
        rollbacks = "" if self.has_rollbacks else ", no rollbacks"
        return f"{self.server}, {self.tables} tables{rollbacks}"


def play(case: Case, writers: Writers, setting: Setting, result: Result) -> None:
    """Write the files of a case, take them through all pipelines, and fill a result."""
    writers.project.database.reset()
    if case.family is Family.RENAMED:
        _play_twins(case, writers, setting, result)
    elif case.family is Family.REPLACED:
        _play_against_models(case, writers, setting, result)
    else:
        _play_against_django(case, writers, setting, result)


def _play_against_django(
    case: Case, writers: Writers, setting: Setting, result: Result
) -> None:
    """Compare a case with what plain Django does with the same files."""
    project = writers.project
    try:
        original = writers.write(case, Writer.DJANGO)
    except NotWritten:
        result.events.append("Django writes no files.")
        return
    try:
        rollout = writers.write(case, case.writer)
    except NotWritten as error:
        _record_refusal(error, result)
        return
    # Beside a removal, Syzygy's files have to be better than Django's for some changes.
    is_repeated = case.writer is Writer.SYZYGY and case.family is not Family.BESIDE
    if is_repeated and rollout == original:
        result.events.append("Syzygy writes the same files as Django.")
        return
    _log_files(rollout)
    django = Reference(project, rollout)
    if case.releases and not django.can_apply():
        result.events.append("Django can't apply the files on this database.")
        return
    if rollout == original:
        oracles = Oracles(case, django, django)
    else:
        oracles = Oracles(case, django, Reference(project, original))
    pipelines = Pipelines(Deployment(project, rollout), oracles, setting, result)
    if case.family in ONLY_STAGED:
        pipelines.run_rollout()
    else:
        pipelines.run()
    if case.releases:
        pipelines.run_check()
    if rollout.earlier and setting.has_rollbacks:
        pipelines.run_redo(rollout.earlier)


def _play_twins(case: Case, writers: Writers, setting: Setting, result: Result) -> None:
    """Compare a case with the same one without its rename, instead of with Django."""
    twin_name, script = renames.write_twin(case.change)
    twin = writers.write(replace(case, releases=script.releases), case.writer)
    rollout = writers.write(case, case.writer)
    _log_files(rollout)
    pipelines: dict[str, Callable[[Deployment], Iterator[twins.Outcome]]] = {
        "check": twins.take_check,
        "plain": twins.take_plain,
        "staged": partial(twins.take_staged, has_rollback=setting.has_rollbacks),
    }
    for pipeline, take in pipelines.items():
        has_large_tables = _enter(pipeline, setting, twin_name)
        key = twin_name, pipeline
        if key not in _twin_outcomes:
            logger.info("\n---- Without the rename")
            _twin_outcomes[key] = list(take(Deployment(writers.project, twin)))
        logger.info("\n---- With the rename")
        actual = take(Deployment(writers.project, rollout))
        result.findings += [
            Finding(pipeline, kind, details, has_large_tables)
            for kind, details in twins.judge_twins(_twin_outcomes[key], actual)
        ]


def _play_against_models(
    case: Case, writers: Writers, setting: Setting, result: Result
) -> None:
    """Compare a case with what its models declare, instead of with Django."""

    def take(pipeline: str, take_pipeline: Callable[[], Objections]) -> None:
        has_large_tables = _enter(pipeline, setting, case.name)
        result.findings += [
            Finding(pipeline, kind, details, has_large_tables)
            for kind, details in take_pipeline()
            if details
        ]

    try:
        rollout = writers.write(case, case.writer)
    except NotWritten as error:
        _record_refusal(error, result)
        return
    _log_files(rollout)
    deployment = Deployment(writers.project, rollout)
    is_advised = case.change.endswith(replacements.ADVISED)
    declarations = Declarations(deployment, is_advised=is_advised)
    take("check", declarations.take_check)
    if not declarations.refusal:
        take("staged", declarations.take_staged)
    result.events.append(declarations.refusal or "--pre-deploy accepts.")
    if declarations.refusal or result.findings:
        return
    if setting.has_rollbacks:
        take("rollback", declarations.take_rollback)
        take("abort", declarations.take_abort)
    take("plain", declarations.take_plain)


def _record_refusal(error: NotWritten, result: Result) -> None:
    result.events.append("Syzygy's makemigrations refuses.")
    if error.report.status is not Status.DECLINED:
        lines = error.report.error.splitlines()
        result.findings.append(Finding("makemigrations", Kind.CRASH, lines))


def _log_files(rollout: Rollout) -> None:
    logger.info("\n# The old models.py\n%s", rollout.old_source.rstrip())
    logger.info("\n# The new models.py\n%s", rollout.new_source.rstrip())
    for name, text in rollout.files.items():
        logger.info("\n# %s\n%s", name, text[text.index("    operations") :].rstrip())


def _enter(pipeline: str, setting: Setting, case_name: str) -> bool:
    """Set the size of the tables for a pipeline. Return whether they count as large."""
    logger.info("\n======== The pipeline %s", pipeline)
    has_large_tables = setting.tables is Tables.LARGE
    if setting.tables is Tables.MIXED:
        has_large_tables = scramble(f"{case_name} {pipeline}") % 2 == 1
    base.LARGE_TABLE_BYTES = -1 if has_large_tables else LARGE_TABLE_BYTES
    return has_large_tables


class Pipelines:
    """Deploys one rollout in each way, and adds the findings to a result.

    The oracles use the same database, so a pipeline asks them after its last command.
    """

    def __init__(
        self, deployment: Deployment, oracles: Oracles, setting: Setting, result: Result
    ) -> None:
        self.deployment = deployment
        self.oracles = oracles
        self.setting = setting
        self.result = result
        self._django = oracles.django.migrate(ALL_ROWS)
        self._baseline = oracles.django.get_baseline()
        self._has_large_tables = False
        self._trials: Trials | None = None
        self._pre_deployed: tuple[Run, Checkpoint] | None = None

    def run(self) -> None:
        """Take all pipelines that can show something."""
        if self._django.has_succeeded:
            self.result.events.append("Django succeeds.")
        else:
            self.result.events.append("Django fails.")
            self.run_empty()
        self.run_plain()
        pre_deploy = self.run_staged(has_rollback=self.setting.has_rollbacks)
        if pre_deploy.has_succeeded and pre_deploy.before == pre_deploy.after:
            self.result.events.append("--pre-deploy changes no table.")
            self.run_unchanged(pre_deploy)
        elif pre_deploy.has_succeeded:
            self.result.events.append("--pre-deploy changes a table.")
            if self.setting.has_rollbacks:
                self.run_abort()
                self.run_withdraw()

    def run_rollout(self) -> None:
        """Take only the staged pipeline, and also check what it provides in time."""
        pre_deploy = self.run_staged(has_rollback=False)
        if pre_deploy.has_succeeded:
            self.result.events.append("--pre-deploy accepts.")
            self._add("staged", self.oracles.judge_provisions(pre_deploy))

    def run_empty(self) -> None:
        """Run ``migrate`` without rows."""
        self._enter("empty")
        self.deployment.begin(())
        run = self.deployment.migrate()
        self._add("empty", self.oracles.judge_migrate(run, ()))

    def run_plain(self) -> None:
        """Run ``migrate`` alone."""
        self._enter("plain")
        self.deployment.begin(ALL_ROWS)
        run = self.deployment.migrate()
        self._add("plain", self.oracles.judge_migrate(run, ALL_ROWS))

    def run_staged(self, *, has_rollback: bool) -> Run:
        """Run both stages, with writes between them. Return the first run."""
        self._enter("staged")
        pre_deploy = self._pre_deploy()
        if is_clean_refusal(pre_deploy):
            self.result.events.append("--pre-deploy refuses.")
            if self._baseline.serves_both:
                self.result.refusal = pre_deploy.report.error
        if not pre_deploy.has_succeeded:
            self._add("staged", self.oracles.judge_failed_pre_deploy(pre_deploy))
            return pre_deploy
        error = self.deployment.insert(Row.OLD)
        trials = self._trials = self.deployment.try_both_releases()
        self._add("staged", self._baseline.judge(trials, pre_deploy.report.output))
        self._add("staged", judge_warnings(trials, pre_deploy.report.output))
        dangling_keys = self._baseline.find_dangling_keys(trials)
        self._add("staged", [(Kind.DANGLING_KEY, dangling_keys)])
        run = self.deployment.migrate()
        if run.has_succeeded and has_rollback:
            self.run_rollback(pre_deploy.before if error else self._django.before)
        rows = FIRST_ROWS if error else ALL_ROWS
        self._add("staged", self.oracles.judge_insert(pre_deploy, Row.OLD, error))
        self._add("staged", self.oracles.judge_migrate(run, rows))
        return pre_deploy

    def run_rollback(self, first: Snapshot) -> None:
        """Continue the staged pipeline: the new release inserts, and is rolled back."""
        logger.info("\n======== The pipeline rollback")
        rollback = self._roll_back(IN_STAGES, first, NEW_ROWS)
        if rollback.find_lost_new_values():
            self._pre_deploy()
            self.deployment.insert(Row.OLD)
            self.deployment.migrate()
            rollback = self._roll_back(IN_STAGES, first, NEW_ROWS, reads_plans=True)
        self._add("rollback", self.oracles.judge_rollback(rollback))

    def run_unchanged(self, pre_deploy: Run) -> None:
        """Let the new release insert into the tables that ``--pre-deploy`` has left."""
        self.deployment.begin(FIRST_ROWS)
        error = self.deployment.insert(Row.NEW)
        self._add("staged", self.oracles.judge_insert(pre_deploy, Row.NEW, error))

    def run_abort(self) -> None:
        """Roll back ``--pre-deploy`` before the new release has started."""
        self._enter("abort")
        pre_deploy = self._pre_deploy()
        if not pre_deploy.has_succeeded:  # The tables have another size this time.
            self._add("abort", self.oracles.judge_failed_pre_deploy(pre_deploy))
            return
        rollback = self._roll_back(AT_ONCE, pre_deploy.before, ())
        self._add("abort", self.oracles.judge_rollback(rollback))

    def run_withdraw(self) -> None:
        """Let the new release insert, and roll it back without its files."""
        self._enter("withdraw")
        pre_deploy = self._pre_deploy()
        if not pre_deploy.has_succeeded:
            self._add("withdraw", self.oracles.judge_failed_pre_deploy(pre_deploy))
            return
        error = self.deployment.insert(Row.NEW)
        # Until the rollout is complete, the old column may reject this row.
        self.deployment.insert(Row.LARGEST)
        self.deployment.withdraw()
        rollback = self._roll_back(AT_ONCE, pre_deploy.before, ())
        self._add("withdraw", self.oracles.judge_withdrawal(rollback))
        self._add("withdraw", self.oracles.judge_insert(pre_deploy, Row.NEW, error))

    def run_check(self) -> None:
        """Compare the warnings of ``check_migrations`` with the staged pipeline."""
        if self._trials:
            self._enter("check")
            self.deployment.begin(FIRST_ROWS)
            report = self.deployment.check_migrations()
            self._add("check", judge_warnings(self._trials, report.output))

    def run_redo(self, earlier: Rollout) -> None:
        """Begin to roll back both releases of a case, and then go forward again."""
        self._enter("redo")
        self._pre_deploy()
        self.deployment.migrate()
        self.deployment.migrate("--pre-deploy", earlier.rollback_option)
        self.deployment.migrate("--pre-deploy")
        run = self.deployment.migrate()
        self._add("redo", self.oracles.judge_redo(run))

    def _enter(self, pipeline: str) -> None:
        self._has_large_tables = _enter(pipeline, self.setting, self.result.name)

    def _pre_deploy(self) -> Run:
        """Begin anew, and run ``--pre-deploy``, or restore what it has left before."""
        if self._pre_deployed:
            run, checkpoint = self._pre_deployed
            if self.deployment.restore(checkpoint):
                return run
        self.deployment.begin(FIRST_ROWS)
        run = self.deployment.migrate("--pre-deploy")
        self._pre_deployed = run, self.deployment.save()
        return run

    def _roll_back(
        self,
        stages: list[list[str]],
        first: Snapshot,
        new_rows: Sequence[Row],
        *,
        reads_plans: bool = False,
    ) -> Rollback:
        """Insert the new release's rows, and run the commands of a rollback.

        A plan takes as long as its command, so it is only read if it may be needed.
        """
        option = self.deployment.rollout.rollback_option
        commands = [[*stage, option] for stage in stages]
        for row in new_rows:
            self.deployment.insert(row)
        drops_columns = bool(self.deployment.snapshot.columns - first.columns)
        rollback = Rollback(first, new_rows, runs=[], is_announced=False)
        accepting = []
        for arguments in commands:
            is_last = arguments is commands[-1]
            if reads_plans or (new_rows and drops_columns and is_last):
                rollback.is_announced |= self.deployment.plans_to_destroy_data(
                    *arguments
                )
            run = self.deployment.migrate(*arguments)
            if accepting := find_accepted_losses(run.report.error):
                assert run.before == run.after, run.error
                rollback.is_announced = True
                run = self.deployment.migrate(*arguments, *accepting)
            rollback.runs.append(run)
            if not rollback.runs[-1].has_succeeded:
                break
        if new_rows and rollback.is_incomplete:
            self.deployment.delete_new_rows()
            for arguments in commands[len(rollback.runs) - 1 :]:
                rollback.repeated = self.deployment.migrate(*arguments, *accepting)
                if not rollback.repeated.has_succeeded:
                    break
        return rollback

    def _add(self, pipeline: str, objections: Iterable[tuple[Kind, list[str]]]) -> None:
        self.result.findings += [
            Finding(pipeline, kind, details, self._has_large_tables)
            for kind, details in objections
            if details
        ]
