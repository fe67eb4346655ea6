"""The checks on the stage of a schema change."""

from collections.abc import Iterator

from syzygy.analysis.column_types import find_common, get_kind, may_round
from syzygy.checks import gaps
from syzygy.checks.findings import Finding
from syzygy.checks.operation import LintedOperation
from syzygy.checks.registry import check
from syzygy.checks.source import is_ignored
from syzygy.constants import Stage
from syzygy.stages.file_advice import advise_on_file
from syzygy.stages.recipes import IMPORT_STAGE
from syzygy.stages.rules.verdicts import (
    ALTER_TYPE,
    DECLARED,
    OPAQUE,
    UNIQUE_BY_SQL,
    Trait,
    Verdict,
    describe_failure,
)
from syzygy.utils.output import format_database_options

# The kinds of DDLAction that can make the database reject writes of the old release.
RESTRICTING_SQL = {
    "add_constraint",
    "add_not_null_column",
    "add_unique",
    "drop_default",
    "set_not_null",
}


@check("unsafe")
def check_unsafe(subject: LintedOperation) -> Iterator[Finding]:
    """The operation breaks the old or the new release, whichever stage it runs in.

    The finding says what to write instead. It has the code of the rule that refuses the
    operation, such as ``rename-table``, and each rule has an explanation of its own.

    Bad::

        operations = [migrations.AlterModelTable("brand", "label")]
    """
    verdict = subject.verdict
    roundings = list(_check_rounding(subject))
    yield from roundings
    if verdict.safe or (roundings and verdict.code == ALTER_TYPE):
        return
    migration_verdict = subject.judged.verdict
    if Trait.MIXED in verdict.traits and migration_verdict.is_declared:
        return  # The project knows whether a release needs what its SQL changes.
    # Only a fallback setting gives a stage to a migration that is unsafe and declares
    # none.
    has_fallback = migration_verdict.safe and not migration_verdict.is_declared
    options = format_database_options(subject.backend.connection.alias)
    yield Finding(
        reason=verdict.reason,
        fix=advise_on_file(verdict, subject.migration, _find_similar(subject), options),
        is_error=not has_fallback,
        code=verdict.code,
    )


def _find_similar(subject: LintedOperation) -> list[Verdict]:
    """Return the verdicts on a file's operations that are reported with one code."""
    code = subject.verdict.code
    similar = []
    for position, item in enumerate(subject.judged.operations):
        is_similar = item.verdict.code == code and not item.verdict.safe
        if is_similar and not is_ignored(code, subject.migration, position):
            similar.append(item.verdict)
    return similar


def _check_rounding(subject: LintedOperation) -> Iterator[Finding]:
    """Report a declared stage in which a column is too coarse for one release."""
    if not (subject.verdict.is_declared or subject.judged.verdict.is_declared):
        return
    for column in subject.altered_columns:
        old, new = column.old, column.new
        if subject.verdict.is_declared and "text" in {get_kind(old), get_kind(new)}:
            continue  # With Syzygy's AlterField, the project vouches for its texts.
        if subject.stage is Stage.POST_DEPLOY:
            release = "new"
            # A temporary change gives the column the common type.
            is_rounded = may_round(old, new) and find_common(old, new) is None
        else:
            release = "old"
            is_rounded = may_round(new, old) and subject.is_old_field(column.name)
        if is_rounded:
            yield Finding(
                reason=(
                    f"{column.table}.{column.name} may round or truncate what the "
                    f"{release} release writes, without an error."
                ),
                fix='Remove the declared stage, and run "check_migrations" for advice.',
                is_error=True,
                code=ALTER_TYPE,
                rounds_values=True,
            )


@check("wrong-stage")
def check_wrong_stage(subject: LintedOperation) -> Iterator[Finding]:
    """The migration runs in a stage in which the operation breaks a release.

    This includes pre-deploy SQL that adds a restriction which the old release may
    violate.

    Syzygy uses a declared stage anyway, so ``check`` and ``migrate --pre-deploy`` only
    warn. To silence the warning, add ``# syzygy: ignore[wrong-stage]`` to the file.

    Bad::

        stage = Stage.PRE_DEPLOY
        operations = [migrations.RemoveField("product", "name")]

    Good::

        stage = Stage.POST_DEPLOY
        operations = [migrations.RemoveField("product", "name")]
    """
    yield from _check_declared_stage(subject)
    if subject.judged.verdict.stage is Stage.PRE_DEPLOY:
        yield from _check_pre_deploy_sql(subject)


def _check_declared_stage(subject: LintedOperation) -> Iterator[Finding]:
    verdict = subject.verdict
    migration_verdict = subject.judged.verdict
    if not migration_verdict.is_declared:
        return
    if verdict.code in {OPAQUE.code, DECLARED}:
        return
    declared_stage = migration_verdict.stage
    if Trait.MIXED in verdict.traits:
        yield from _check_stage_of_mixture(subject)
        return
    required_stage = verdict.required_stage
    if required_stage is None or required_stage is declared_stage:
        return
    if gaps.is_decided_by_stage(subject.judged, subject.position, declared_stage):
        return
    yield Finding(
        reason=f"The migration is declared {declared_stage}. {verdict.reason}",
        fix=_suggest_stage(required_stage),
        is_error=not verdict.traits & (Trait.TOLERABLE | Trait.RESTRICTS),
    )


def _check_stage_of_mixture(subject: LintedOperation) -> Iterator[Finding]:
    """Report an operation that adds and drops, if the models show a release to fail."""
    judged = subject.judged
    infos = judged.operations[subject.position].info.flattened
    stage = judged.verdict.stage
    if stage is Stage.PRE_DEPLOY:
        drops = judged.operations[subject.position].drops
        missing_names = [str(drop) for drop in drops]
        failure = "The old release uses"
    else:
        missing_names = [str(info.added) for info in infos if info.added]
        failure = "The new release needs"
    if missing_names:
        names = ", ".join(dict.fromkeys(missing_names))  # Without duplicates.
        yield Finding(
            reason=f"The migration is declared {stage}. {failure} {names}.",
            fix=(
                "Move the addition to a pre-deploy migration, and the drop to a "
                "post-deploy migration."
            ),
            is_error=stage is Stage.PRE_DEPLOY,
        )


def _check_pre_deploy_sql(subject: LintedOperation) -> Iterator[Finding]:
    if subject.verdict.code == UNIQUE_BY_SQL.code:
        return  # The rule knows whether the old release may violate the index.
    for action in subject.ddl_actions:
        if action.kind not in RESTRICTING_SQL:
            continue
        reason = f"After this SQL, {action.table} may reject writes of the old release."
        yield Finding(
            reason=reason,
            fix=_suggest_stage(Stage.POST_DEPLOY),
            is_error=action.kind == "add_not_null_column",
        )


def _suggest_stage(stage: Stage) -> str:
    declaration = f"stage = Stage.{stage.name}"
    return f"Move the operation to a migration with {declaration}.\n{IMPORT_STAGE}"


@check("staged-rename")
def check_staged_rename(subject: LintedOperation) -> Iterator[Finding]:
    """A rename that declares a stage breaks one of the two releases.

    If it runs before the rollout, the old release fails on the table until that
    release stops. If it runs after the rollout, the new release fails on the table
    until ``migrate`` has run.

    Bad::

        operations = [RenameField("product", "stock", "rest", Stage.PRE_DEPLOY)]

    Good, because ``rest = IntegerField(db_column="stock")`` keeps the name of the
    column::

        operations = [
            migrations.AlterField(
                "product", "stock", models.IntegerField(db_column="stock")
            ),
            migrations.RenameField("product", "stock", "rest"),
        ]
    """
    verdict = subject.verdict
    # check_unsafe() reports a rename that declares no stage.
    if not verdict.safe or not verdict.renamed_tables:
        return
    stage = verdict.stage
    if subject.judged.verdict.is_declared:  # The migration overrules its operations.
        stage = subject.judged.verdict.stage
    yield Finding(
        reason=describe_failure(verdict.renamed_tables, stage),
        fix="If that release uses the table, keep the name with db_column or db_table.",
    )
