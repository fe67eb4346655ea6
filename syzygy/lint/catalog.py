"""The checks that ``check_migrations`` runs on each operation.

The docstring of a check is its documentation, which ``--explain`` also prints. The
examples in it are bodies of a ``Migration`` class. The tests verify that the check
reports the bad example and accepts the good one.
"""

import inspect
import re
from collections.abc import Callable, Iterator
from typing import TypeAlias

from django.apps import apps
from django.db.migrations import AlterField, RenameModel, RunPython, RunSQL
from django.db.models import Field, Value

from syzygy import conf
from syzygy.constants import Stage
from syzygy.lint import edited, missing
from syzygy.lint.reporters import Finding
from syzygy.lint.source import read_lines
from syzygy.lint.subject import Subject
from syzygy.stages.ordering import is_schema_only
from syzygy.stages.rules import DECLARED, OPAQUE, UNKNOWN, model_key

Check: TypeAlias = Callable[[Subject], Iterator[Finding]]
CHECKS: dict[str, Check] = {}


def check(code: str) -> Callable[[Check], Check]:
    """Register a function that yields the findings for an operation."""

    def register(function: Check) -> Check:
        CHECKS[code] = function
        return function

    return register


def get_explanations() -> dict[str, str]:
    """Return the documentation of every check, in reStructuredText, by its code."""
    explanations = {}
    for code, function in CHECKS.items():
        explanations[code] = inspect.getdoc(function) or ""
    explanations[missing.CODE] = missing.EXPLANATION
    explanations[edited.CODE] = edited.EXPLANATION
    return explanations


# Stages

# The rules whose operations always break a release if they run in the wrong stage. The
# other operations break it only if it writes certain values, so they get a warning
# instead of an error.
ALWAYS_BREAKING_RULES = {
    "add-default",
    "add-field",
    "convert-fields",
    "create-model",
    "delete-model",
    "drop-by-sql",
    "remove-default",
    "remove-field",
}
# The kinds of SchemaChange that can make the database reject writes of the old release.
RESTRICTING_SQL = {
    "add_constraint",
    "add_not_null_column",
    "add_unique",
    "drop_default",
    "set_not_null",
}


@check("unsafe")
def check_unsafe(subject: Subject) -> Iterator[Finding]:
    """The operation breaks the old release or the new release, whichever stage it runs in.

    The finding says what to write instead, and has the code of the rule:
    ``add-unique-field``, ``alter-generated``, ``alter-join-table``, ``alter-order``,
    ``alter-target``, ``alter-type``, ``both-stages``, ``existing-table``,
    ``no-constraint``, ``primary-key``, ``rename-by-sql``, ``rename-column``,
    ``rename-field``, ``rename-model``, ``rename-table`` or ``replace-field``.

    Operations that are safe individually can also conflict. ``ambiguous-stage`` means
    that one migration contains both pre-deploy and post-deploy operations.
    ``ambiguous-plan`` means that a pre-deploy migration needs a post-deploy migration
    of the same rollout.

    Bad::

        operations = [migrations.RenameField("product", "stock", "rest")]

    Good, because ``rest = IntegerField(db_column="stock")`` keeps the name of the
    column::

        operations = [
            migrations.AlterField("product", "stock", models.IntegerField(db_column="stock")),
            migrations.RenameField("product", "stock", "rest"),
        ]
    """
    verdict = subject.verdict
    if verdict.safe:
        return
    # Only a fallback setting gives a stage to a migration that is unsafe and declares
    # none.
    migration_verdict = subject.judged.verdict
    has_fallback = migration_verdict.safe and not migration_verdict.is_declared
    yield Finding(
        verdict.reason, verdict.fix, is_error=not has_fallback, code=verdict.code
    )


@check("wrong-stage")
def check_wrong_stage(subject: Subject) -> Iterator[Finding]:
    """The migration runs in a stage in which the operation breaks a release.

    This includes pre-deploy SQL that adds a restriction which the old release may
    violate.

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


def _check_declared_stage(subject: Subject) -> Iterator[Finding]:
    verdict = subject.verdict
    if not subject.judged.verdict.is_declared or verdict.code in {
        OPAQUE.code,
        DECLARED,
    }:
        return
    declared_stage = subject.judged.verdict.stage
    required_stage = verdict.needs
    if required_stage is not None and required_stage is not declared_stage:
        yield Finding(
            reason=f"The migration is declared {declared_stage}. {verdict.reason}",
            fix=f"Move the operation to a migration with stage = Stage.{required_stage.name}.",
            is_error=verdict.code in ALWAYS_BREAKING_RULES,
        )


def _check_pre_deploy_sql(subject: Subject) -> Iterator[Finding]:
    for change in subject.sql_changes:
        if change.kind in RESTRICTING_SQL:
            yield Finding(
                reason=f"After this SQL, {change.table} may reject writes of the old release.",
                fix="Move the operation to a migration with stage = Stage.POST_DEPLOY.",
                is_error=change.kind == "add_not_null_column",
            )


@check("undeclared-stage")
def check_undeclared_stage(subject: Subject) -> Iterator[Finding]:
    """The migration contains ``RunPython`` or ``RunSQL``, and doesn't declare a stage.

    By default, such a migration runs before the rollout. The old release has to be
    compatible with its result, and the migration misses the rows that the old release
    writes afterwards. Choose ``Stage.PRE_DEPLOY`` if the new release needs the result,
    and ``Stage.POST_DEPLOY`` otherwise.

    The finding is an error if the next migration is post-deploy, and changes a model
    that the Python code or SQL mentions.

    Bad::

        operations = [migrations.RunSQL("UPDATE shop_product SET name = 'x'", "")]

    Good::

        stage = Stage.POST_DEPLOY
        operations = [migrations.RunSQL("UPDATE shop_product SET name = 'x'", "")]
    """
    yield from _check_own_stage(subject)
    yield from _check_stage_of_previous_migration(subject)


def _check_own_stage(subject: Subject) -> Iterator[Finding]:
    judged = subject.judged
    if judged.verdict.is_declared or not subject.runs_custom_code:
        return
    if subject.verdict.code not in {OPAQUE.code, UNKNOWN.code}:
        return
    if any(other.runs_custom_code for other in subject.earlier_in_migration):
        return  # One finding is enough for a migration.
    old_models = judged.models.keys() - judged.new.models
    old_app_labels = {app_label for app_label, _ in old_models}
    if subject.migration.app_label not in old_app_labels:
        return  # The old release uses none of the app's tables.
    stage = judged.verdict.stage or subject.verdict.stage
    yield Finding(
        reason=f"The migration declares no stage, so it runs {stage}.",
        fix=(
            "Does the new release need the result? Then set stage = Stage.PRE_DEPLOY, "
            "otherwise Stage.POST_DEPLOY.\n"
            "To compute new fields from old fields of the same row, use ConvertFields instead."
        ),
    )


def _check_stage_of_previous_migration(subject: Subject) -> Iterator[Finding]:
    """Report a data migration without a stage that may prepare for this post-deploy operation."""
    migration = subject.migration
    model = model_key(subject.operation, migration.app_label)
    if (
        model is None
        or not subject.table
        or subject.verdict.needs is not Stage.POST_DEPLOY
    ):
        return
    candidates = [
        other for other in subject.earlier if other.migration is not migration
    ]
    if not candidates:
        return
    previous = candidates[-1]
    if previous.verdict.code != OPAQUE.code or previous.judged.verdict.is_declared:
        return
    _, model_name = model
    # SQL that mentions a view may depend on any table.
    pattern = rf"\b({model_name}|{subject.table}|VIEW)\b"
    if re.search(pattern, _read_source(previous), re.IGNORECASE):
        yield Finding(
            reason=f"{previous.migration} declares no stage, so it runs before the rollout.",
            fix=(
                f"Does the new release need the result of {previous.migration.name}? "
                "Then set stage = Stage.PRE_DEPLOY in it.\n"
                f"If it only prepares rows for {migration.name}, set Stage.POST_DEPLOY."
            ),
            is_error=True,
        )


def _read_source(subject: Subject) -> str:
    """Return the source of the module that contains an operation's Python function or SQL."""
    owner = getattr(subject.operation, "code", subject.migration)
    return "".join(read_lines(owner.__module__))


@check("nulls-not-filled")
def check_nulls_not_filled(subject: Subject) -> Iterator[Finding]:
    """A new field becomes NOT NULL, but the old release leaves it NULL in the rows that it inserts.

    Give the field a default, or add a migration with a ``Backfill`` between the two.

    Bad::

        operations = [migrations.AddField("product", "size", models.IntegerField(null=True))]

    and in the next migration::

        operations = [migrations.AlterField("product", "size", models.IntegerField())]

    Good::

        operations = [migrations.AddField("product", "size", models.IntegerField(default=0))]
    """
    operation = _get_alteration_without_backfill(subject)
    if operation is not None and "leaves-null" in subject.verdict.codes:
        yield Finding(
            reason="The migration fails on rows that the old release has inserted with NULL.",
            fix=_suggest_backfill(operation, "Backfill the field"),
            is_error=True,
        )


@check("duplicate-default")
def check_duplicate_default(subject: Subject) -> Iterator[Finding]:
    """A nullable field becomes required and unique, and all its NULLs get the same default.

    Django evaluates the default once, even if it is a callable such as ``uuid4``. The
    migration then fails as soon as two rows are NULL. Give each row its own value
    first.

    Bad::

        operations = [
            migrations.AlterField("product", "sku", models.IntegerField(unique=True, default=0)),
        ]

    Good::

        atomic = False
        operations = [Backfill("product", "sku", value=models.F("id"))]

    and in the next migration::

        operations = [
            migrations.AlterField("product", "sku", models.IntegerField(unique=True, default=0)),
        ]
    """
    operation = _get_alteration_without_backfill(subject)
    if operation is None or "not-null" not in subject.verdict.codes:
        return
    if operation.field.unique and _has_one_default_for_all_rows(operation.field):
        yield Finding(
            reason="All NULLs get the same default, so two of them violate the unique constraint.",
            fix=_suggest_backfill(operation, "Give each row its own value"),
        )


def _get_alteration_without_backfill(subject: Subject) -> AlterField | None:
    """Return the operation if it alters a field of a table in use, and no backfill precedes it."""
    if not isinstance(subject.operation, AlterField) or not subject.table:
        return None
    if subject.follows_post_deploy_data_migration:
        return None
    return subject.operation


def _has_one_default_for_all_rows(field: Field) -> bool:
    if not field.has_db_default():
        return field.has_default()
    # The database evaluates an expression such as RandomUUID() for each row.
    is_expression = hasattr(field.db_default, "resolve_expression")
    return not is_expression or isinstance(field.db_default, Value)


def _suggest_backfill(operation: AlterField, goal: str) -> str:
    return (
        f"{goal} in an earlier migration, with syzygy.operations:\n"
        f'Backfill("{operation.model_name}", "{operation.name}", value=...)'
    )


@check("rename-content-type")
def check_rename_content_type(subject: Subject) -> Iterator[Finding]:
    """Django renames the model's content type, which the old release still looks up by name.

    For the rest of the rollout, users of the old release lose their permissions on the
    model, and the old release can't follow generic relations to it.

    Bad, even if the table keeps its name::

        operations = [migrations.RenameModel("Brand", "Label")]

    Good::

        operations = [migrations.AlterModelOptions("Brand", {"verbose_name": "label"})]
    """
    if not isinstance(subject.operation, RenameModel):
        return
    if subject.operation not in subject.migration.operations:
        return  # Django doesn't rename content types inside SeparateDatabaseAndState.
    if (
        subject.verdict.safe
        and subject.table
        and apps.is_installed("django.contrib.contenttypes")
    ):
        yield Finding(
            reason="The old release loses the model's permissions and generic relations.",
            fix="If the old release needs them, keep the class name, and set verbose_name.",
        )


# Locks

# The kind of change for a RunPython that extends the locks of earlier operations.
PYTHON_IN_TRANSACTION = "code"


@check("long-lock")
def check_long_lock(subject: Subject) -> Iterator[Finding]:
    """The table is locked while the database scans or rewrites all its rows.

    That happens when a constraint is validated or a column changes its type. On
    PostgreSQL it also happens when an index is built or a column becomes NOT NULL.
    There, ``migrate`` avoids the lock with online DDL, unless the migration contains
    ``RunPython`` or ``RunSQL``, or has ``atomic = False``. A ``RunPython`` also holds
    the locks of earlier operations in its transaction until it has finished.

    This finding is only a warning, but ``migrate`` refuses the lock if the table is
    larger than ``MIGRATION_LONG_LOCK_LIMIT``. To accept the lock, run
    ``migrate --allow-long-locks``, or set ``allow_long_locks = True`` in the migration.

    On MySQL you can alter the column with pt-online-schema-change, and record the
    migration with ``migrate --fake``. MariaDB 11.2 and later only needs that for keys.

    Bad::

        atomic = False
        operations = [migrations.AlterField("product", "stock", models.BigIntegerField())]

    Good::

        operations = [migrations.AlterField("product", "name", models.CharField(max_length=200))]
    """
    backend = subject.backend
    blocking_kinds = backend.blocking_changes
    if _can_run_online(subject):
        blocking_kinds -= backend.online_changes
    changes = _find_table_changes(subject)
    kind_by_table = {
        table: kind for table, kind in changes if table and kind in blocking_kinds
    }

    for table, kind in kind_by_table.items():
        if kind in backend.online_changes:
            fix = (
                "Move RunPython and RunSQL to a separate migration, and leave atomic and "
                "MIGRATION_ONLINE_DDL on.\n"
                "Then migrate runs Django's operations online."
            )
        else:
            fix = "Run the migration when the table has little traffic."
        reason = f"This can lock {table} for a long time if the table is large."
        yield Finding(reason, fix, locked_table=table)


def _can_run_online(subject: Subject) -> bool:
    """Return whether the operation uses online DDL, if the database has any for its change."""
    # Such as AddIndexConcurrently and AddConstraintNotValid.
    if type(subject.operation).__module__.startswith("django.contrib.postgres."):
        return True
    return bool(conf.get("MIGRATION_ONLINE_DDL")) and is_schema_only(subject.migration)


def _find_table_changes(subject: Subject) -> Iterator[tuple[str, str]]:
    """Yield each table that an operation locks, with the kind of change.

    See ``Backend.blocking_changes`` for the kinds. The table is "" if it isn't in use
    yet.
    """
    for change in subject.sql_changes:
        if not change.online:
            yield change.table, change.kind.replace("_", "-")
    runs_python = isinstance(subject.operation, RunPython) and subject.runs_custom_code
    if runs_python and subject.migration.atomic:
        # Locks are held until the end of the transaction.
        for other in subject.earlier_in_migration:
            if other.has_effect:
                yield other.table, PYTHON_IN_TRANSACTION
    for code in sorted(subject.verdict.codes):
        yield subject.table, code


# Data migrations


@check("irreversible")
def check_irreversible(subject: Subject) -> Iterator[Finding]:
    """The migration can't be reverted, so the release can't be rolled back.

    Bad::

        operations = [migrations.RunSQL("UPDATE shop_product SET stock = 0")]

    Good::

        stage = Stage.POST_DEPLOY
        operations = [migrations.RunSQL("UPDATE shop_product SET stock = 0", reverse_sql="")]
    """
    if isinstance(subject.operation, RunSQL):
        argument = "reverse_sql=RunSQL.noop"
    elif isinstance(subject.operation, RunPython):
        argument = "reverse_code=RunPython.noop"
    else:
        return
    if not subject.operation.reversible:
        yield Finding(
            reason="The operation is irreversible, so the release can't be rolled back.",
            fix=f"Add {argument} if there is nothing to revert.",
        )
