"""Protect a migration's declarations when a command rewrites its file.

``makemigrations --update`` and ``optimizemigration`` regenerate the file from its
operations and dependencies, which drops comments and any attributes that Django doesn't
know about. This module preserves ``stage`` and ``atomic``, and refuses the rewrite if
another declaration, such as an ignore comment, would be lost.
"""

import re
from collections.abc import Mapping, Sequence

from django.db.migrations import Migration
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.migrations.writer import MigrationWriter

from syzygy import conf
from syzygy.analysis.graph import MigrationKey, get_ancestry
from syzygy.analysis.migration_files import find_ignored_codes, read_lines
from syzygy.analysis.operation_info import OperationInfo, analyze
from syzygy.constants import Stage
from syzygy.database.journal.loader import Loader
from syzygy.diagnostics import Prose, make_error
from syzygy.exceptions import Refused
from syzygy.stages.advice.existing_files import advise_on_update
from syzygy.stages.classifier import JudgedMigration, judge_migrations
from syzygy.stages.declarations import find_declared
from syzygy.stages.ordering.split import get_first_part_key, get_graph_key
from syzygy.stages.rules.verdicts import FALLBACK, Verdict

_CLASS_LINE = "\n\nclass Migration(migrations.Migration):\n"
_IMPORTS = re.compile(r"(?:^(?:from|import) .*\n)+", re.MULTILINE)


class StageWriter(MigrationWriter):
    """A migration writer that also writes the ``stage`` and ``atomic`` attributes."""

    def as_string(self) -> str:
        """Return the content of the file."""
        head, _, body = super().as_string().partition(_CLASS_LINE)
        # Django 5.2 doesn't write this attribute.
        if not self.migration.atomic and "\n    atomic = False\n" not in body:
            body = f"\n    atomic = False\n{body}"
        stage = _get_declared_stage(self.migration)
        if stage:
            head = _IMPORTS.sub(r"\g<0>from syzygy import Stage\n", head, count=1)
            body = f"\n    stage = Stage.{stage.name}\n{body}"
        return f"{head}{_CLASS_LINE}{body}"


def refuse_optimization(original: Migration, optimized: Migration) -> None:
    """Raise :class:`Refused` if optimizing would lose something the file declares.

    Examples include an ignore comment and an operation's stage.
    """
    loss = _find_loss(original, optimized)
    if loss:
        error = make_error(
            "lossy-optimization",
            f"Can't optimize {original}. No files were changed.",
            "Leave the migration as it is, or edit it by hand.",
            reason=loss,
        )
        raise Refused("", error.diagnostics)


def refuse_updates(
    loader: Loader,
    updates: Mapping[MigrationKey, Migration],
    merged: Sequence[Migration],
    *,
    allows_unsafe: bool,
) -> None:
    """Raise :class:`Refused` if ``makemigrations --update`` can't safely go ahead.

    ``updates`` maps each app's latest migration to its replacement, and ``merged``
    holds only the new operations. One of the checks is that they can run in the same
    stage as the existing ones. If ``allows_unsafe`` is true, that check only applies to
    migrations that declare a stage.
    """
    graph = loader.graph
    keys = get_ancestry(graph, graph.leaf_nodes())
    state = loader.replay([loader.get_node(key) for key in keys if key not in updates])
    for key, updated in updates.items():
        original = loader.disk_migrations[key]
        problem = (
            _find_partial_application(loader, key)
            or _find_setting(original)
            or _find_loss(original, updated)
            or _find_missing_dependency(loader, updates, updated)
        )
        if not problem and (_get_declared_stage(original) or not allows_unsafe):
            problem = _find_conflict(_judge(original, state), _judge(updated, state))
        if problem:
            error = make_error(
                "unsafe-update",
                f"Can't update {original}. No files were changed.",
                _advise(loader, [] if allows_unsafe else merged),
                reason=problem,
            )
            raise Refused("", error.diagnostics)


def _advise(loader: Loader, merged: Sequence[Migration]) -> Prose:
    """Return what to do instead of updating, given that a new file may be refused."""
    for judged in judge_migrations(merged, loader.project_state()):
        for item in judged.operations:
            if advice := advise_on_update(item.verdict, judged.migration.app_label):
                return advice
    return "Run makemigrations without --update."


def _judge(migration: Migration, state: ProjectState) -> JudgedMigration:
    """Work out a migration's stage and safety as if it were deployed alone.

    ``manage.py check`` also looks at each migration on its own.
    """
    [judged] = judge_migrations([migration], state)
    return judged


def _find_partial_application(loader: Loader, key: MigrationKey) -> str | None:
    if get_first_part_key(key) in loader.applied_migrations:
        return "Its pre-deploy part has already been applied."
    return None


def _find_setting(original: Migration) -> str | None:
    for setting, app_label, name in conf.get_named_migrations():
        if (app_label, name) == get_graph_key(original):
            return f"{setting} refers to it by name, and updating would rename it."
    return None


def _find_missing_dependency(
    loader: Loader, updates: Mapping[MigrationKey, Migration], updated: Migration
) -> str | None:
    """Return an error message if ``updated`` would depend on a nonexistent migration.

    This can happen when another app is updated at the same time, because Django renames
    that app's migration without updating the dependencies on it.
    """
    existing = loader.disk_migrations.keys() - updates.keys()
    existing.update(get_graph_key(migration) for migration in updates.values())
    updated_apps = {app_label for app_label, _ in updates} - {updated.app_label}
    for app_label, name in updated.dependencies:
        if app_label not in updated_apps or name == "__first__":
            continue
        if (app_label, name) not in existing:
            return f"It would depend on {app_label}, which is also being updated."
    return None


def _find_loss(original: Migration, rewritten: Migration) -> str | None:
    """Return an error message if rewriting the file would lose something it declares.

    A migration that sets ``allow_long_locks`` is always refused, since that permission
    could end up covering operations it wasn't meant for.
    """
    if getattr(original, "allow_long_locks", False):
        return "It sets allow_long_locks, which was meant for its current operations."
    if find_ignored_codes(read_lines(original.__module__)):
        return 'Its "syzygy: ignore" comments would be lost.'
    try:
        text = StageWriter(rewritten).as_string()
    except ValueError as error:  # An invalid stage or a function that isn't importable.
        return str(error)
    # Django notices when the new file would import a function from the old one, but not
    # when it refers to the function by a dotted path, as a Backfill does.
    if f"'{original.__module__}." in text:
        return "A function defined in the file would be lost."
    return _find_lost_stage(original, rewritten)


def _find_lost_stage(original: Migration, rewritten: Migration) -> str | None:
    if _get_declared_stage(original):
        return None  # The migration's stage overrides those of its operations.
    for info in analyze(original.operations, original.app_label):
        if info.declared_stage and _loses_stage(info, rewritten):
            return f'The stage of "{info.operation.describe()}" would be lost.'
    return None


def _loses_stage(info: OperationInfo, rewritten: Migration) -> bool:
    """Return whether the rewritten file would lose an operation's declared stage."""
    operation = info.operation
    stage = info.declared_stage
    # The AddField from django-syzygy declares itself pre-deploy. Django's AddField runs
    # in that stage anyway, so nothing is lost.
    if info.added and stage is Stage.PRE_DEPLOY:
        return False
    if not any(other is operation for other in rewritten.operations):
        return True  # The optimizer merged it with another operation.
    _, args, kwargs = operation.deconstruct()
    written = type(operation)(*args, **kwargs)
    return OperationInfo(written, info.app_label).declared_stage is not stage


def _find_conflict(original: JudgedMigration, updated: JudgedMigration) -> str | None:
    """Return why the added operations can't share a file with the existing ones.

    Return ``None`` if they can.
    """
    if not updated.verdict.safe or updated.verdict.code == FALLBACK:
        return updated.verdict.reason
    declared = _get_declared_stage(original.migration)
    for judged in updated.operations:
        verdict = judged.verdict
        name = judged.operation.describe()
        earlier = _find_verdict(original, judged.operation)
        if earlier:
            # New operations can change an existing one's stage. For example, a data
            # migration is postponed along with a new constraint that follows it.
            is_moved = earlier.required_stage and verdict.required_stage not in {
                None,
                earlier.required_stage,
            }
            if is_moved and not find_declared(updated.migration):
                return f'"{name}" would become {verdict.required_stage}.'
        elif not verdict.safe:
            return f'"{name}" isn\'t safe in either stage. {verdict.reason}'
        elif declared and verdict.required_stage not in {None, declared}:
            required = verdict.required_stage
            return f'Its declared stage is {declared}, but "{name}" is {required}.'
    return None


def _find_verdict(migration: JudgedMigration, operation: Operation) -> Verdict | None:
    for judged in migration.operations:
        if judged.operation is operation:
            return judged.verdict
    return None


def _get_declared_stage(migration: Migration) -> Stage | None:
    """Return the ``stage`` attribute, if any. Raise ``ValueError`` if it's invalid."""
    declaration = getattr(migration, "stage", None)
    if declaration is None:
        return None
    return Stage(declaration)
