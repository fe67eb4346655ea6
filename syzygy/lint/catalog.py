"""The checks of ``check_migrations``: a function each.

Its docstring is what ``--explain`` prints and the documentation shows. The examples in it are
bodies of a ``Migration``; the tests run them: the check reports the bad one, not the good one.
"""

import inspect
import re
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple, TypeAlias

from django.apps import apps
from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.models import Value

from syzygy import conf
from syzygy.constants import Stage
from syzygy.lint import edited, missing
from syzygy.lint.reporters import Finding
from syzygy.lint.source import read_lines
from syzygy.sql import SchemaChange, schema_changes
from syzygy.stages.decision import JudgedMigration
from syzygy.stages.fields import get_table
from syzygy.stages.ordering import find_code, is_plain
from syzygy.stages.rules import DECLARED, NO_EFFECT, OPAQUE, UNKNOWN, Verdict, model_key


class Subject(NamedTuple):
    """An operation and what is known of it.

    ``judged`` is its migration, and ``earlier`` what runs before.
    """

    operation: Operation
    judged: JudgedMigration
    vendor: str
    verdict: Verdict
    earlier: "Sequence[Subject]"

    @property
    def migration(self) -> Migration:
        """The migration that the operation belongs to."""
        return self.judged.migration

    @property
    def table(self) -> str:
        """The table that the operation alters, if the running release uses it."""
        return find_table(self.operation, self.judged)

    @property
    def sql_changes(self) -> list[SchemaChange]:
        """What SQL does to tables, except to those that only the new release uses."""
        tables = {get_table(key, self.judged.models) for key in self.judged.new.models}
        sql = self.operation.sql if isinstance(self.operation, ops.RunSQL) else ""
        return [each for each in schema_changes(sql) if each.table not in tables]

    @property
    def is_code(self) -> bool:
        """Whether the operation runs code or SQL with unknown effects."""
        has_effect = self.verdict.code != NO_EFFECT.code
        return has_effect and find_code(self.operation, self.migration.app_label) != ""


def find_table(operation: Operation, judged: JudgedMigration) -> str:
    """Return the table that an operation alters, if the running release uses it."""
    key = model_key(operation, judged.migration.app_label)
    is_used = key in judged.models and key not in judged.new.models
    return get_table(key, judged.models) if key and is_used else ""


Check: TypeAlias = Callable[[Subject], Iterator[Finding]]
CHECKS: dict[str, Check] = {}


def check(code: str) -> Callable[[Check], Check]:
    """Register a function that yields what is wrong with an operation."""

    def register(function: Check) -> Check:
        CHECKS[code] = function
        return function

    return register


def get_explanations() -> dict[str, str]:
    """Return the documentation of every check, in reStructuredText, by its code."""
    explanations = {code: inspect.getdoc(function) or "" for code, function in CHECKS.items()}
    explanations[missing.CODE] = missing.EXPLANATION
    explanations[edited.CODE] = edited.EXPLANATION
    return explanations


# Stages

# What breaks a release at once in the wrong stage. Others do so if it writes certain values.
SURE = {"add-field", "create-model", "delete-model", "drop-by-sql", "remove-field"}
SURE |= {"add-default", "convert-fields", "remove-default"}


@check("unsafe")
def check_unsafe(it: Subject) -> Iterator[Finding]:
    """The change breaks the running release or the new one, whenever it runs.

    The finding says what to write instead, and has the code of the rule: ``add-unique-field``,
    ``alter-generated``, ``alter-join-table``, ``alter-order``, ``alter-target``, ``alter-type``,
    ``both-stages``, ``existing-table``, ``no-constraint``, ``primary-key``, ``rename-by-sql``,
    ``rename-column``, ``rename-field``, ``rename-model``, ``rename-table`` or ``replace-field``.

    Operations can contradict each other, too: those of one migration, if some have to run before
    the rollout and others after it (``ambiguous-stage``), or those of migrations in the wrong order
    (``ambiguous-plan``).

    Bad::

        operations = [migrations.RenameField("product", "stock", "rest")]

    Good: the models have ``rest = IntegerField(db_column="stock")``, and the column stays::

        operations = [
            migrations.AlterField("product", "stock", models.IntegerField(db_column="stock")),
            migrations.RenameField("product", "stock", "rest"),
        ]
    """
    if not it.verdict.safe:
        is_accepted = it.judged.verdict.safe and not it.judged.verdict.is_declared  # By a fallback.
        yield Finding(it.verdict.reason, it.verdict.fix, not is_accepted, code=it.verdict.code)


@check("wrong-stage")
def check_wrong_stage(it: Subject) -> Iterator[Finding]:
    """The migration runs in a stage in which the operation breaks a release.

    SQL does, too, if it forbids before the rollout what the running release may write.

    Bad::

        stage = Stage.PRE_DEPLOY
        operations = [migrations.RemoveField("product", "name")]

    Good::

        stage = Stage.POST_DEPLOY
        operations = [migrations.RemoveField("product", "name")]
    """
    verdict, decision = it.verdict, it.judged.verdict
    is_known = verdict.code not in {OPAQUE.code, DECLARED}
    if is_known and decision.is_declared and verdict.needs not in {None, decision.stage}:
        fix = f"Move it to a migration with stage = Stage.{verdict.needs.name}."
        yield Finding(f"It runs {decision.stage}. {verdict.reason}", fix, verdict.code in SURE)
    kinds = {"set_not_null", "drop_default", "add_constraint", "add_unique", "add_not_null_column"}
    for change in it.sql_changes:
        if decision.stage is Stage.PRE_DEPLOY and change.kind in kinds:
            reason = f"The running release may write rows to {change.table} that this forbids."
            fix = "Move it to a migration with stage = Stage.POST_DEPLOY."
            yield Finding(reason, fix, is_error=change.kind == "add_not_null_column")


@check("undeclared-stage")
def check_undeclared_stage(it: Subject) -> Iterator[Finding]:
    """The migration has code or SQL, and declares no stage. So it runs before the rollout.

    The running release has to cope with what it changes, and goes on writing rows that it misses.
    That is an error if the next migration has to wait, and is about a model that the code names.

    Bad::

        operations = [migrations.RunSQL("UPDATE shop_product SET name = 'x'", "")]

    Good::

        stage = Stage.POST_DEPLOY
        operations = [migrations.RunSQL("UPDATE shop_product SET name = 'x'", "")]
    """
    migration, *_, models, new = it.judged
    # The running release doesn't mind what an app does whose tables are all new.
    is_in_use = any(key[0] == migration.app_label and key not in new.models for key in models)
    is_told = any(each.is_code and each.migration is migration for each in it.earlier)
    is_opaque = it.is_code and it.verdict.code in {OPAQUE.code, UNKNOWN.code}
    if is_opaque and is_in_use and not (it.judged.verdict.is_declared or is_told):
        stage = it.judged.verdict.stage or it.verdict.stage
        yield Finding(
            f"It runs {stage}, because the migration declares no stage.",
            "Add stage = Stage.PRE_DEPLOY or Stage.POST_DEPLOY to the migration.\n"
            "To compute new fields from old ones of the same row, use ConvertFields instead.",
        )
    key = model_key(it.operation, migration.app_label)
    before = next((each for each in reversed(it.earlier) if each.migration is not migration), it)
    is_early = before.verdict.code == OPAQUE.code and not before.judged.verdict.is_declared
    if key and it.table and it.verdict.needs is Stage.POST_DEPLOY and is_early:
        lines = read_lines(getattr(before.operation, "code", before.migration).__module__)
        if re.search(rf"\b({key[1]}|{it.table}|VIEW)\b", "".join(lines), re.IGNORECASE):
            reason = f"{before.migration} runs before the rollout, because it declares no stage."
            fix = "If it prepares for this, add stage = Stage.POST_DEPLOY there, else PRE_DEPLOY."
            yield Finding(reason, fix, is_error=True)


@check("nulls-not-filled")
def check_nulls(it: Subject) -> Iterator[Finding]:
    """A new field becomes NOT NULL, but the running release has written rows without it.

    Give the field a default, or fill it in a migration between the two, by a ``Backfill``.

    Bad::

        operations = [migrations.AddField("product", "size", models.IntegerField(null=True))]

    and in the next migration::

        operations = [migrations.AlterField("product", "size", models.IntegerField())]

    Good::

        operations = [migrations.AddField("product", "size", models.IntegerField(default=0))]
    """
    change: Any = it.operation
    is_filled = any(
        each.is_code and Stage.POST_DEPLOY in {each.verdict.stage, each.judged.verdict.stage}
        for each in it.earlier
    )
    if "leaves-null" in it.verdict.codes and it.table and not is_filled:
        yield Finding(
            "It fails on rows that the running release has written: they have NULL there.",
            "Fill them in a migration before this one, with syzygy.operations:\n"
            f'Backfill("{change.model_name}", "{change.name}", value=...)',
            is_error=True,
        )


@check("duplicate-default")
def check_duplicate_default(subject: Subject) -> Iterator[Finding]:
    """A nullable field becomes required and unique, and all its NULLs get the same default.

    Django evaluates the default once, even if it is a callable such as ``uuid4``. The migration
    then fails as soon as two rows are NULL. Give each row its own value first.

    Bad::

        operations = [
            migrations.AlterField("product", "sku", models.IntegerField(unique=True, default=0)),
        ]

    Good::

        operations = [Backfill("product", "sku", value=models.F("id"))]
        atomic = False

    and in the next migration::

        operations = [migrations.AlterField("product", "sku", models.IntegerField(unique=True))]
    """
    operation = subject.operation
    if not isinstance(operation, ops.AlterField) or not subject.table:
        return
    becomes_required = "not-null" in subject.verdict.codes
    is_filled = any(
        each.is_code and Stage.POST_DEPLOY in {each.verdict.stage, each.judged.verdict.stage}
        for each in subject.earlier
    )
    field: Any = operation.field
    if field.has_db_default():
        is_expression = hasattr(field.db_default, "resolve_expression")
        has_single_default = isinstance(field.db_default, Value) or not is_expression
    else:
        has_single_default = field.has_default()
    if becomes_required and field.unique and has_single_default and not is_filled:
        yield Finding(
            "All NULLs get the same default, so the unique constraint fails if there are two.",
            "Give each row its own value in an earlier migration, with syzygy.operations:\n"
            f'Backfill("{operation.model_name}", "{operation.name}", value=...)',
        )


@check("rename-content-type")
def check_content_type(it: Subject) -> Iterator[Finding]:
    """Django renames the model's content type, which the running release still looks for.

    Until it is gone, its users lack the permissions on the model, and it doesn't find what refers
    to the model's rows by generic relations.

    Bad, even if the table keeps its name::

        operations = [migrations.RenameModel("Brand", "Label")]

    Good::

        operations = [migrations.AlterModelOptions("Brand", {"verbose_name": "label"})]
    """
    # Django renames the content type only for these.
    renames = [each for each in it.migration.operations if isinstance(each, ops.RenameModel)]
    has_types = apps.is_installed("django.contrib.contenttypes")
    if it.operation in renames and it.verdict.safe and it.table and has_types:
        reason = "The running release loses the model's permissions and generic relations."
        fix = "If it needs them, keep the name of the class, and set verbose_name."
        yield Finding(reason, fix)


# Locks

# What locks a big table for long: codes of rules, kinds of SQL, and that of ``find_changes``.
# The first two always do so, the others unless ``migrate`` avoids it.
ALWAYS_SLOW = {"compute", "exclude"}
SLOW_ON_MYSQL = {*ALWAYS_SLOW, "add-constraint", "alter-key", "convert-fields", "narrow", "widen"}
SLOW_ON_POSTGRESQL = SLOW_ON_MYSQL - {"convert-fields"}  # Its triggers need no lock there.
SLOW_ON_POSTGRESQL |= {"add-index", "add-unique", "code", "leaves-null", "not-null", "set-not-null"}


def find_changes(it: Subject) -> Iterator[tuple[str, str]]:
    """Yield the tables that an operation locks, and why: one of the codes above, or another."""
    for change in it.sql_changes:
        if not change.online:
            yield change.table, change.kind.replace("_", "-")
    if isinstance(it.operation, ops.RunPython) and it.is_code and it.migration.atomic:
        for each in it.earlier:
            if each.migration is it.migration and each.verdict.code != NO_EFFECT.code:
                yield each.table, "code"  # The lock stays until the end of the transaction.
    for code in it.verdict.codes:
        yield it.table, code


@check("long-lock")
def check_lock(it: Subject) -> Iterator[Finding]:
    """Others wait for the table until the database has gone through all of its rows.

    It does so to check a constraint, or if a column gets another type; on PostgreSQL also to build
    an index, and for NOT NULL. There, ``migrate`` avoids the lock, unless the migration has code or
    SQL, or ``atomic = False``. If code runs in the same transaction, others wait for its end, too.

    On MySQL you can alter the column with gh-ost, and record the migration with ``migrate --fake``.
    MariaDB 11.2 and later only needs that for keys.

    Bad::

        atomic = False
        operations = [migrations.AlterField("product", "stock", models.BigIntegerField())]

    Good::

        operations = [migrations.AlterField("product", "name", models.CharField(max_length=200))]
    """
    slow = SLOW_ON_MYSQL if it.vendor == "mysql" else set()
    if it.vendor == "postgresql":
        # The operations of django.contrib.postgres avoid the lock, too.
        is_gentle = type(it.operation).__module__.startswith("django.contrib.postgres.")
        is_gentle |= conf.get("MIGRATION_ONLINE_DDL") and is_plain(it.migration)
        slow = ALWAYS_SLOW if is_gentle else SLOW_ON_POSTGRESQL
    found = {table: code for table, code in find_changes(it) if table and code in slow}
    for table, code in found.items():
        fix = "Run it when few people use the table."
        if it.vendor == "postgresql" and code not in ALWAYS_SLOW:
            fix = (
                "Write a migration with Django's operations alone, and another one with the code.\n"
                "Leave atomic and MIGRATION_ONLINE_DDL on. Then migrate avoids the lock."
            )
        yield Finding(f"It locks {table} for long if the table is big.", fix, blocked=table)


# Code and SQL


@check("irreversible")
def check_reversible(it: Subject) -> Iterator[Finding]:
    """The migration can't be undone, so the release can't be rolled back.

    Bad::

        operations = [migrations.RunSQL("UPDATE shop_product SET stock = 0")]

    Good::

        stage = Stage.POST_DEPLOY
        operations = [migrations.RunSQL("UPDATE shop_product SET stock = 0", reverse_sql="")]
    """
    if isinstance(it.operation, ops.RunPython | ops.RunSQL) and not it.operation.reversible:
        is_sql = isinstance(it.operation, ops.RunSQL)
        noop = "reverse_sql=RunSQL.noop" if is_sql else "reverse_code=RunPython.noop"
        reason = "The release can't be rolled back, as this can't be undone."
        yield Finding(reason, f"Add {noop} if there is nothing to undo.")
