"""Record the work that a command calls off, so that a late job can't finish it.

A rollback calls off the migrations that it gives up on, and so does the deployment of a
release that doesn't have them. A newer release also supersedes an unfinished migration
by changing the same field or constraint. ``checks/migrate/late_jobs.py`` reads these
records.
"""

from collections.abc import Iterator

from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.models import Field

from syzygy.analysis.graph import MigrationKey
from syzygy.analysis.operation_info import FieldOrModel, analyze_migration
from syzygy.constants import Stage
from syzygy.database.journal.records import DeploymentRecord
from syzygy.migrate.planning.planner import Planner
from syzygy.utils.output import format_migration

# Stands for all the entries of a model's unique_together, in place of a field's name.
_UNIQUE_TOGETHER = "Meta.unique_together"


def record_start(planner: Planner) -> None:
    """Record what a command is about to unapply, or else to take up again."""
    journal, selection = planner.journal, planner.selection
    is_first = planner.stage is Stage.PRE_DEPLOY
    if not may_deploy(planner):
        # A lone "migrate APP NAME" is Django's own command, and gives Django's results.
        if is_first or selection.rollback:
            journal.update_runs(selection.keys, is_reverted=True)
    elif planner.database.is_deployment:
        history = journal.get_since(0)
        runs = [run for record in history for run in record.migrations.values()]
        if any(run.is_called_off for run in runs):
            journal.update_runs(get_covered(planner), is_called_off=False)
        if is_first:
            _record_superseded(planner, [item for item in history if not item.ended])


def record_end(planner: Planner, *, is_new_release: bool) -> None:
    """Record what a successful command has called off.

    ``is_new_release`` means that this release had never run ``migrate`` successfully.
    """
    if planner.selection.goes_back:
        keys = list(_find_rolled_back(planner))
    elif is_new_release or planner.stage is Stage.POST_DEPLOY:
        # An old pod's entry point may run --pre-deploy during a rollout, so a release
        # that has run here before only counts once it follows that with "migrate".
        keys = list(_find_left_out(planner))
    else:
        return
    # Leave alone the apps of another service that shares the database.
    own_keys = [key for key in keys if not planner.loader.is_foreign(key)]
    planner.journal.update_runs(own_keys, is_called_off=True)


def may_deploy(planner: Planner) -> bool:
    """Return whether a command may carry on with this release's deployment.

    So does ``migrate APP NAME`` if it names the app's last migration.
    """
    selection = planner.selection
    if selection.rollback or not selection.goes_back:
        return not selection.rollback
    return set(selection.targets) <= set(planner.loader.graph.leaf_nodes())


def get_covered(planner: Planner) -> set[MigrationKey]:
    """Return this release's migrations, or only those of the app that's named."""
    app_label = planner.request.app_label
    return {key for key in planner.loader.get_known() if app_label in {None, key[0]}}


def is_being_rolled_back(planner: Planner) -> bool:
    """Return whether this release is between the two commands of its rollback."""
    if not planner.journal.get_pending_rollbacks():
        return False
    runs = planner.journal.get_runs()
    return any(runs[key].is_called_off for key in runs.keys() & get_covered(planner))


def _find_rolled_back(planner: Planner) -> Iterator[MigrationKey]:
    """Yield the migrations that a rollback gives up on, if a job may be left over."""
    loader, selection = planner.loader, planner.selection
    known = loader.get_known()
    staying = (known & loader.applied_migrations.keys()) - selection.keys
    deployments = selection.rollback.deployments if selection.rollback else []
    unfinished = {
        key for item in deployments if not item.ended for key in item.migrations
    }
    for key, run in planner.journal.get_runs().items():
        if key in staying or not selection.withdraws(key):
            continue
        # A rollback with one command only has a late job to fear if the deployment had
        # two stages and didn't finish.
        has_job_left = run.stage and (key in unfinished or key not in known)
        if planner.stage is Stage.PRE_DEPLOY or has_job_left:
            yield key


def _find_left_out(planner: Planner) -> Iterator[MigrationKey]:
    """Yield the unfinished migrations that this release's --pre-deploy didn't have."""
    known = planner.loader.get_known()
    for record in planner.journal.get_open():
        for key, run in record.migrations.items():
            if run.is_withdrawn and key not in known:
                yield key


def _record_superseded(planner: Planner, records: list[DeploymentRecord]) -> None:
    """Record which migrations change the same thing as an unfinished deployment."""
    files = planner.loader.disk_migrations
    if len(records) < 2:
        return
    earlier: dict[MigrationKey, dict[FieldOrModel, object]] = {}
    for record in records:
        keys = record.migrations.keys() & files.keys()
        definitions = {key: _read_definitions(files[key]) for key in keys}
        for key, later in definitions.items():
            names = [
                format_migration(other)
                for other in sorted(earlier)
                if _supersedes(later, earlier[other])
            ]
            if names:
                planner.journal.update_runs([key], supersedes=names)
        earlier |= definitions


def _supersedes(
    later: dict[FieldOrModel, object], earlier: dict[FieldOrModel, object]
) -> bool:
    """Return whether one migration removes or redefines what another one defines."""
    for name, definition in earlier.items():
        if definition is None:
            continue
        has_lost_model = FieldOrModel(name.model) in later
        if has_lost_model or later.get(name, definition) != definition:
            return True
    return False


def _read_definitions(migration: Migration) -> dict[FieldOrModel, object]:
    """Map the fields and constraints that a migration changes to their definitions.

    The definition is ``None`` if it removes or renames one, or a whole model.
    """
    definitions: dict[FieldOrModel, object] = {}
    for info in analyze_migration(migration):
        if info.dropped:
            definitions[info.dropped] = None
        elif info.renamed and info.renamed.old.name:
            definitions[info.renamed.old] = None
        elif info.model:
            match info.operation:
                case (
                    ops.AddField(name=name, field=field)
                    | ops.AlterField(name=name, field=field)
                ):
                    definitions[FieldOrModel(info.model, name)] = _describe(field)
                case ops.AddConstraint(constraint=constraint):
                    definitions[FieldOrModel(info.model, constraint.name)] = constraint
                case ops.RemoveConstraint(name=name):
                    definitions[FieldOrModel(info.model, name)] = None
                case ops.AlterUniqueTogether(option_value=value):
                    option = FieldOrModel(info.model, _UNIQUE_TOGETHER)
                    definitions[option] = value or None
    return definitions


def _describe(field: Field) -> object:
    """Return the part of a field's definition that affects its column."""
    _, path, _, options = field.deconstruct()
    ignored = {*field.non_db_attrs, "default"}
    return path, {name: value for name, value in options.items() if name not in ignored}
