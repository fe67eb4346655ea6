"""Say what a project has to write to deploy a rollout despite its errors."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.loader import MigrationLoader

from syzygy import conf
from syzygy.analysis.graph import MigrationKey
from syzygy.analysis.operation_info import Effect
from syzygy.checks.base.copies import COPY_THEN_DROP
from syzygy.checks.base.findings import Finding, group_by_migration, shorten_path
from syzygy.checks.base.ignore_comments import get_path
from syzygy.checks.rollout.examination import RolloutFindings, examine
from syzygy.constants import Stage
from syzygy.diagnostics import Diagnostic, Level, Paragraph
from syzygy.stages.advice.required_stops import has_stop
from syzygy.stages.classifier import JudgedMigration
from syzygy.stages.recipes import ROWS_ARE_MISSED
from syzygy.stages.rules.verdicts import DECLARED, NO_EFFECT, Trait, Verdict
from syzygy.stages.schedule import Schedule, add_dependencies, make_schedule

_PRE_DEPLOY = Verdict(DECLARED, Stage.PRE_DEPLOY, "The migration declares this stage.")

_OLD_RELEASE_FAILS = "The old release may fail until that release stops."
_NEW_RELEASE_FAILS = 'The new release may fail until "migrate" has run.'
_DROPPED_IN_USE = "Until it is replaced, the old release fails on what is dropped."
_WRITES_REJECTED = "The database may reject writes of the old release."
_COPIED_WRITES_LOST = "What a release writes to the copied data may be lost."
_IMPORT_COMMENT = "# from syzygy import Stage"
_DECLARATION = f"stage = Stage.PRE_DEPLOY  {_IMPORT_COMMENT}"

# The errors that have an offer. A test pastes each offer, and deploys it while both
# releases write. Any other error could cost more than the offer says, such as a command
# that fails, or values that change.
OFFERED_CODES = {
    "adds-and-drops",
    "ambiguous-plan",
    "ambiguous-stage",
    "copy-then-drop",
    "rename-by-sql",
    "rename-column",
    "rename-field",
    "rename-model",
    "rename-table",
    "wrong-stage",
}


@dataclass(frozen=True)
class Acceptance:
    """What a project has to write to accept the errors of one migration."""

    migration: str
    path: str
    # The finding codes for an ignore comment.
    codes: list[str]
    # Whether the migration has to become pre-deploy: in its file, or in the settings.
    needs_stage: bool
    needs_override: bool
    # Each consequence, with the fields and tables that it concerns, if they are known.
    risks: dict[str, list[str]]


def find_acceptances(
    loader: MigrationLoader, schedule: Schedule, connection: BaseDatabaseWrapper
) -> list[Acceptance]:
    """Return all stages, comments and settings that accept the errors of a schedule.

    The migrations in question then run before the rollout, like a plain ``migrate``.
    That includes the errors which only these stages cause. Return nothing unless all
    errors have one of the ``OFFERED_CODES``. Also return nothing if the offer would
    pass a required stop, or advance a post-deploy migration that only changes rows: the
    price would be wrong rows, and not failing requests.
    """
    if any(has_stop(problem.error.migration) for problem in schedule.problems):
        return []
    pre_deploy = _find_migrations_to_declare(schedule)
    declared = [judged for judged in schedule.judged if judged.key in pre_deploy]
    if not all(map(_may_be_declared, declared)):
        return []
    accepted = _declare(schedule, pre_deploy)
    found = examine(loader, accepted, connection)
    errors = _get_errors(found)
    if accepted.problems or any(error.code not in OFFERED_CODES for error in errors):
        return []

    errors_by_migration = group_by_migration(errors)
    acceptances = []
    for judged in schedule.judged:
        migration = judged.migration
        ignored = errors_by_migration.get(str(migration), [])
        is_declared = judged.key in pre_deploy
        is_editable = _is_editable(judged, found)
        needs_override = is_declared and not is_editable
        codes = {finding.code for finding in ignored}
        if needs_override:
            codes &= {COPY_THEN_DROP}
        if codes or is_declared:
            risks = _find_risks(judged, accepted.verdicts[judged.key].stage, ignored)
            if is_declared and any(info.is_about_rows for info in judged.flattened):
                risks[ROWS_ARE_MISSED] = []
            acceptance = Acceptance(
                migration=str(migration),
                path=get_path(migration.__module__),
                codes=sorted(codes),
                needs_stage=is_declared and is_editable,
                needs_override=needs_override,
                risks=risks,
            )
            acceptances.append(acceptance)
    return acceptances


def _get_errors(found: RolloutFindings) -> list[Finding]:
    findings = [*found.of_operations, *found.gaps, *found.of_guards]
    return [finding for finding in findings if finding.is_error]


def _is_editable(judged: JudgedMigration, found: RolloutFindings) -> bool:
    """Return whether the project can declare a stage in the file of a migration."""
    if conf.is_installed(judged.migration.app_label):
        return False
    is_own = any(each.key == judged.key for each in found.checked)
    # A stage in the file would have no effect next to an override.
    return is_own and not conf.get_override(*judged.key)


def _find_migrations_to_declare(schedule: Schedule) -> set[MigrationKey]:
    """Return the migrations that solve all problems if they are pre-deploy."""
    pre_deploy = set()
    for problem in schedule.problems:
        migration = problem.migration
        pre_deploy.add(problem.cause or (migration.app_label, migration.name))
    return add_dependencies(pre_deploy, schedule)


def _may_be_declared(judged: JudgedMigration) -> bool:
    """Return whether the offer can state the price of making a migration pre-deploy."""
    # These verdicts also count where no check reports them, as in a third-party app.
    verdicts = [each for item in judged.operations for each in item.verdict.changes]
    if any(not each.safe and each.code not in OFFERED_CODES for each in verdicts):
        return False
    return not _only_changes_rows_after_rollout(judged)


def _declare(schedule: Schedule, pre_deploy: set[MigrationKey]) -> Schedule:
    """Return the schedule that results if these migrations are declared pre-deploy."""
    rollout = []
    for judged in schedule.judged:
        if judged.key in pre_deploy:
            rollout.append(judged._replace(verdict=_PRE_DEPLOY, first_part=[]))
        else:
            rollout.append(judged)
    return make_schedule(schedule.written_graph, rollout)


def _only_changes_rows_after_rollout(judged: JudgedMigration) -> bool:
    """Return whether a migration has post-deploy work, and changes no schema."""
    stages = {
        judged.verdict.stage,
        *(item.verdict.required_stage for item in judged.operations),
    }
    if Stage.POST_DEPLOY not in stages:
        return False
    return all(
        item.info.effect is Effect.DATA_ONLY
        for item in judged.operations
        if item.verdict.code != NO_EFFECT.code
    )


def _find_risks(
    judged: JudgedMigration, stage: Stage | None, ignored: Iterable[Finding]
) -> dict[str, list[str]]:
    """Return the ``risks`` of an :class:`Acceptance` for a migration in a stage."""
    is_pre_deploy = stage is not Stage.POST_DEPLOY
    failure = _OLD_RELEASE_FAILS if is_pre_deploy else _NEW_RELEASE_FAILS
    risks: dict[str, list[str]] = {}
    for item in judged.operations:
        verdict, drops = item.verdict, item.drops
        if verdict.safe and verdict.required_stage in {None, stage}:
            continue
        if drops and is_pre_deploy:
            risks.setdefault(_DROPPED_IN_USE, []).extend(str(drop) for drop in drops)
        elif verdict.safe and verdict.has(Trait.RESTRICTS) and is_pre_deploy:
            risks[_WRITES_REJECTED] = []
        else:
            risks.setdefault(failure, []).extend(verdict.renamed_tables)
    if any(finding.code == COPY_THEN_DROP for finding in ignored):
        risks[_COPIED_WRITES_LOST] = []
    return risks or {failure: []}


def find_stage_offers(
    loader: MigrationLoader, schedule: Schedule, connection: BaseDatabaseWrapper
) -> list[Diagnostic]:
    """Return a note for each restriction whose stage alone solves several problems.

    Files don't show that the old release already obeys a restriction, but its author
    may know. Unlike the acceptances, these notes don't depend on the other errors.
    """
    found = examine(loader, schedule, connection)
    offers = []
    for judged in schedule.judged:
        problems = [each for each in schedule.problems if each.cause == judged.key]
        if len(problems) < 2 or not _is_editable(judged, found):
            continue
        if any(has_stop(problem.error.migration) for problem in problems):
            continue
        if _only_restricts(judged) and _is_solved_by_stage(judged, found):
            offers.append(_offer_stage(judged, len(problems)))
    return offers


def _only_restricts(judged: JudgedMigration) -> bool:
    """Return whether a migration is postponed for nothing but its restrictions."""
    if judged.verdict.is_declared or not judged.verdict.safe:
        return False
    if any(info.is_about_rows for info in judged.flattened):
        return False
    return all(
        change.has(Trait.RESTRICTS)
        for item in judged.operations
        for change in item.verdict.changes
        if change.stage is Stage.POST_DEPLOY
    )


def _is_solved_by_stage(judged: JudgedMigration, found: RolloutFindings) -> bool:
    """Return whether making a migration pre-deploy solves the problems that it causes.

    That must cause no new error, and advance no drop or post-deploy data migration.
    """
    schedule = found.schedule
    declared = _declare(schedule, {judged.key})
    for other in schedule.judged:
        if other.verdict.is_declared and other.verdict.stage is Stage.PRE_DEPLOY:
            continue  # Its author has chosen that stage.
        has_drops = any(item.drops for item in other.operations)
        must_wait = has_drops or _only_changes_rows_after_rollout(other)
        was_postponed = schedule.verdicts[other.key].stage is Stage.POST_DEPLOY
        is_postponed = declared.verdicts[other.key].stage is Stage.POST_DEPLOY
        if must_wait and was_postponed and not is_postponed:
            return False
    unrelated = {
        (problem.migration, problem.cause)
        for problem in schedule.problems
        if problem.cause != judged.key
    }
    if any((each.migration, each.cause) not in unrelated for each in declared.problems):
        return False
    known = {(error.migration, error.code) for error in _get_errors(found)}
    errors = _get_errors(examine(found.loader, declared, found.connection))
    return all((error.migration, error.code) in known for error in errors)


def _offer_stage(judged: JudgedMigration, count: int) -> Diagnostic:
    migration = judged.migration
    restrictions = tuple(
        f"{item.operation.describe()}: {item.verdict.reason}"
        for item in judged.operations
        if item.verdict.stage is Stage.POST_DEPLOY
    )
    reason = (
        Paragraph(
            "It is postponed only because the old release may violate what it adds:",
            items=restrictions,
        ),
        "Syzygy hasn't checked whether the old release writes such rows. If it does, "
        "the stage makes these writes fail until that release stops.",
    )
    path = shorten_path(get_path(migration.__module__))
    return Diagnostic(
        Level.NOTE,
        f"One declared stage resolves the conflicts of {count} migrations with "
        f"{migration}.",
        location=str(migration),
        reason=reason,
        advice=Paragraph(
            "If you have checked that the old release never writes such rows, add to "
            f"the class in {path}:",
            code=_DECLARATION,
        ),
    )


def diagnose_offers(
    stage_offers: Sequence[Diagnostic], acceptances: Sequence[Acceptance]
) -> Iterator[Diagnostic]:
    """Yield a note for each offer. Leave out acceptances that add nothing."""
    yield from stage_offers
    if all(map(_only_ignores_copy, acceptances)):
        return  # The finding offers that comment, and says when it is harmless.
    offered = {offer.location for offer in stage_offers}
    if any(each.codes or each.migration not in offered for each in acceptances):
        yield _offer_acceptances(acceptances)


def _only_ignores_copy(acceptance: Acceptance) -> bool:
    is_declared = acceptance.needs_stage or acceptance.needs_override
    return acceptance.codes == [COPY_THEN_DROP] and not is_declared


def _offer_acceptances(acceptances: Sequence[Acceptance]) -> Diagnostic:
    """Return what a project gives up if it accepts errors, and then what to write."""
    edits = [
        (f"the class in {shorten_path(each.path)}", _write_edit(each))
        for each in acceptances
        if each.codes or each.needs_stage
    ]
    overrides = "\n".join(
        f'"{each.migration}": Stage.PRE_DEPLOY,  {_IMPORT_COMMENT}'
        for each in acceptances
        if each.needs_override
    )
    if overrides:
        edits.append(("MIGRATION_STAGES_OVERRIDE, in the settings", overrides))
    reason = [Paragraph(items=tuple(_describe_risks(acceptances)))]
    for number, (place, code) in enumerate(edits):
        beginning = "And to" if number else "To accept these risks, add to"
        reason.append(Paragraph(f"{beginning} {place}:", code=code))
    headline = "You can deploy without a fix, at this price:"
    return Diagnostic(Level.NOTE, headline, reason=tuple(reason))


def _write_edit(acceptance: Acceptance) -> str:
    """Return the lines for the class of a migration."""
    lines = []
    if acceptance.codes:
        lines.append(f"# syzygy: ignore[{', '.join(acceptance.codes)}] Your reason.")
    if acceptance.needs_stage:
        lines.append(_DECLARATION)
    return "\n".join(lines)


def _describe_risks(acceptances: Sequence[Acceptance]) -> Iterator[str]:
    """Yield each consequence once, with the fields, tables or migrations concerned."""
    concerned: dict[str, list[str]] = {}
    for acceptance in acceptances:
        # The name of the only migration goes without saying.
        own_name = [acceptance.migration] if len(acceptances) > 1 else []
        for risk, names in acceptance.risks.items():
            concerned.setdefault(risk, []).extend(names or own_name)
    for risk, names in concerned.items():
        listing = ", ".join(dict.fromkeys(names))  # Without duplicates.
        if listing:
            yield f"{risk.removesuffix('.')} ({listing})."
        else:
            yield risk
