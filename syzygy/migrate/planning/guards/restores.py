"""Detect when the tables don't match what the journal says about them.

This happens when the tables are restored from a backup without the journal, or changed
by hand. Each temporary change is checked against the database's catalog, as are the
columns and tables added by partially applied migrations. The error includes SQL that
brings the journal back in line.

``django_migrations`` isn't checked. As in Django, it's allowed to differ from the
tables, for example after switching branches.
"""

from collections.abc import Container, Iterable, Iterator
from copy import deepcopy
from functools import cached_property
from typing import Any, NamedTuple

from django.core.management import CommandError
from django.db.migrations import CreateModel
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from syzygy.analysis.columns import (
    ColumnOrTable,
    Names,
    describe_names,
    find_declared_columns,
    get_name,
)
from syzygy.analysis.graph import MigrationKey
from syzygy.analysis.operation_info import analyze
from syzygy.database.backends import get_backend
from syzygy.database.journal.loader import Loader
from syzygy.database.journal.tables import Journal
from syzygy.diagnostics import Paragraph, Prose, make_error
from syzygy.migrate.steps.resume import interrupted
from syzygy.migrate.transitional.schema import TransitionalSchema
from syzygy.stages.ordering.split import get_key
from syzygy.utils.output import format_migration, name_shell

_NOT_RESTORED = (
    "Once you run the SQL below, migrate won't restore these constraints, so you'll "
    "have to create any missing ones by hand:"
)
_SAFEST_FIX = (
    "If you restored a backup, restore your apps' tables, django_migrations, and the "
    "journal all from the same one. If you changed a table by hand, change it back."
)


def _find_added(
    app_label: str, operations: Iterable[Operation], state: ProjectState
) -> Names:
    """Return the columns in ``state`` that these operations add.

    A new table is represented by its first column.
    """
    names = set()
    for info in analyze(operations, app_label):
        # Ignore custom operations, which may skip their work on some databases.
        if info.added is None or info.is_custom:
            continue
        model, field_name = info.added
        if not field_name and model in state.models:
            field_name = next(iter(state.models[model].fields), "")
        name = get_name(state, model, field_name)
        # Not every backend can look up a table in another schema.
        if name and "." not in name.table:
            names.add(name)
    return names


class _DamagedPart(NamedTuple):
    """A partially applied migration that added a column or table that's now missing."""

    key: MigrationKey
    existing: Names
    missing: Names

    def describe(self) -> str:
        return (
            f"{format_migration(self.key)} is partially applied, but "
            f"{describe_names(self.missing)} is missing"
        )


class _Catalog:
    """Looks up the columns of this release's models in the database."""

    def __init__(self, loader: Loader) -> None:
        self.loader = loader
        self.connection = loader.journal.connection

    @cached_property
    def models(self) -> ProjectState:
        return self.loader.project_state()

    def has(self, name: ColumnOrTable) -> bool:
        return get_backend(self.connection).catalog.read_column(*name) is not None

    def select_migrated(self, names: Names) -> Names:
        """Return those of ``names`` that Django would create in this database.

        This has to render the models, so only use it for columns that look wrong.
        """
        return {name for name in names if name in self._migrated}

    @cached_property
    def _migrated(self) -> Names:
        names = set()
        for model in self.models.apps.get_models(include_auto_created=True):
            # A join table is created along with the model that has the many-to-many
            # field, so ask the router about that model. It's stored in auto_created,
            # which django-stubs doesn't know, hence the Any.
            creator: Any = model._meta.auto_created or model
            if not Operation().allow_migrate_model(self.connection.alias, creator):
                continue
            for field in model._meta.local_concrete_fields:
                if field.db_type(self.connection):
                    names.add(ColumnOrTable(model._meta.db_table, str(field.column)))
        return names


def _find_damaged_parts(loader: Loader, models: ProjectState) -> Iterator[_DamagedPart]:
    """Yield the partially applied migrations whose columns or tables are missing.

    ``models`` is the state of the applied migrations, including the operations that
    have already run in partially applied ones.
    """
    catalog = _Catalog(loader)
    # Skip migrations that were interrupted while being unapplied on MySQL. Some of
    # their columns may have been dropped on purpose.
    points = interrupted.find_pending(loader.journal, loader.applied_migrations)
    half_reverted = {point.entry.owner for point in points if point.target.is_backward}
    for key, recorded in loader.journal.get_first_parts().items():
        if key not in loader.graph.nodes or key in loader.applied_migrations:
            continue
        if recorded.is_faked or key in half_reverted:
            continue
        migration = loader.disk_migrations[key]
        finished = [migration.operations[position] for position in recorded.first_part]
        names = _find_added(migration.app_label, finished, catalog.models)
        # Leave out the columns that a pending migration renames.
        names &= find_declared_columns(models)
        existing = {name for name in names if catalog.has(name)}
        missing = catalog.select_migrated(names - existing)
        if missing:
            creations = [op for op in finished if isinstance(op, CreateModel)]
            first_columns = _find_added(migration.app_label, creations, catalog.models)
            yield _DamagedPart(
                key,
                existing=_name_tables(existing, first_columns),
                missing=_name_tables(missing, first_columns),
            )


def _name_tables(names: Names, first_columns: Names) -> Names:
    """Return ``names``, replacing the columns of each new table with the table.

    ``first_columns`` identifies the new tables by listing one column from each.
    """
    tables = {column.table for column in first_columns}
    return {
        ColumnOrTable(name.table) if name.table in tables else name for name in names
    }


def _get_forgetting_sql(journal: Journal, keys: Container[MigrationKey]) -> list[str]:
    """Return SQL that marks these migrations as no longer partially applied."""
    statements = []
    for record in journal.get_open():
        corrected = deepcopy(record)
        for key, migration in corrected.migrations.items():
            if key in keys:
                migration.first_part = []
                migration.operations = []
        if corrected != record:
            statements.append(journal.get_update_sql(corrected))
    return statements


def find_mismatch(loader: Loader, schema: TransitionalSchema) -> CommandError | None:
    """Return an error, with advice, if the database doesn't match the journal."""
    journal = loader.journal
    if not journal.exists():
        return None
    pending = {get_key(migration) for migration in loader.get_unapplied()}
    stale = schema.find_discrepancies(pending)
    parts = list(_find_damaged_parts(loader, schema.models))
    if not stale and not parts:
        return None
    problems = [part.describe() for part in parts]
    for entry, reason in stale:
        owner = format_migration(entry.owner)
        problems.append(f"The {entry.describe()} is recorded for {owner}, but {reason}")
    for part in parts:
        if part.existing:
            return _make_mismatch_error(problems, _advise_on_partial(part))
    statements = _get_forgetting_sql(journal, {part.key for part in parts})
    if stale:
        statements.append(journal.get_delete_sql([entry for entry, _ in stale]))
    shell = name_shell(journal.connection.alias)
    advice: Prose = Paragraph(
        "If the tables are correct and django_migrations agrees with them, fix the "
        f"journal in {shell} and then run the command again:",
        code=journal.format_sql(statements),
    )
    lost = [entry.describe() for entry, _ in stale if entry.key.kind.is_dropped]
    if lost:
        advice = f"{_NOT_RESTORED} {'; '.join(lost)}.", advice
    return _make_mismatch_error(problems, advice)


def _make_mismatch_error(problems: Iterable[str], advice: Prose) -> CommandError:
    return make_error(
        "journal-mismatch",
        "The database doesn't match the journal. Nothing was changed.",
        (_SAFEST_FIX, advice),
        reason=tuple(f"{problem}." for problem in problems),
    )


def _advise_on_partial(part: _DamagedPart) -> str:
    """Return advice for a partially applied migration with only some of its columns.

    Correcting the journal wouldn't help. If the operations that added the columns stay
    recorded as having run, the missing ones are never created. If they're marked as
    pending, they fail on the columns that exist. So the tables need fixing by hand.
    """
    return (
        f"Otherwise, the database only has some of the columns from "
        f"{format_migration(part.key)}. Either create {describe_names(part.missing)} "
        f"by hand, or drop {describe_names(part.existing)} and lose the data. Then run "
        "the command again."
    )
