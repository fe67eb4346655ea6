"""The schema of a database: the declared models, plus the changes in the journal."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple, Self

from django.core.management import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import NOT_PROVIDED, Field, Index

from syzygy.backends import get_backend
from syzygy.journal import (
    CHANGES_TABLE,
    ChangeKey,
    ChangeStatus,
    Journal,
    Kind,
    TemporaryChange,
)
from syzygy.stages.fields import ModelKey, change
from syzygy.transitional import catalog
from syzygy.transitional.defaults import (
    NULL,
    Purpose,
    get_purpose,
    is_null_default,
    with_default,
)
from syzygy.transitional.differences import (
    Differences,
    build_parts,
    find_differences,
    find_earlier_place,
    locate,
)
from syzygy.transitional.parts import PartKey, Parts, get_part, get_unique_together

# With these statuses, the statement of a change may or may not have run.
_UNCERTAIN = {ChangeStatus.INTENDED, ChangeStatus.ENDING}


class Renamed(NamedTuple):
    """A renamed field whose column has two names."""

    model: ModelKey
    # The name of the field in the applied migrations.
    name: str
    # The field's other name, which belongs to the shadow column.
    shadow_name: str

    @property
    def app_label(self) -> str:
        """The label of the model's app."""
        return self.model[0]

    @property
    def names(self) -> set[str]:
        """Both names of the field."""
        return {self.name, self.shadow_name}


class AppOperation(NamedTuple):
    """An operation that alters the transitional schema, with the label of its app."""

    app_label: str
    operation: Operation


class TransitionalSchema:
    """The schema of a database during a rollout.

    A new instance has no temporary changes until :meth:`read_journal` is called.

    - ``models`` is the state as the applied migrations declare it.
    - ``state`` is the state as the database has it.
    - ``changes`` has each temporary change with the key of its field or constraint.
    - ``shadows`` has the journal's row for each renamed column that has two names.
    - ``known_defaults`` has the temporary defaults that the running command has set, by
      table and column. The other defaults are read from the catalog.
    """

    def __init__(
        self,
        journal: Journal,
        models: ProjectState,
        known_defaults: Mapping[tuple[str, str], object],
    ) -> None:
        self.journal = journal
        self.connection = journal.connection
        self.backend = get_backend(self.connection)
        self.known_defaults = known_defaults
        self.models = models
        self.state = models
        self.changes: list[tuple[PartKey, TemporaryChange]] = []
        self.shadows: dict[Renamed, TemporaryChange] = {}

    # Building the state from the journal.

    def read_journal(self) -> Self:
        """Add the temporary changes in effect to ``state``, and return the schema."""
        rows = self._read_rows()
        placed_rows = [(row.key, row) for row in rows if self._is_in_effect(row)]
        self._include(placed_rows)
        return self

    def carry_back(self, migration: Migration, models: ProjectState) -> Self:
        """Return the schema as it is going to be when a migration is reverted.

        ``models`` is the state before the migration.
        """
        schema_class = type(self)
        earlier = schema_class(self.journal, models, self.known_defaults)
        placed_rows = []
        for row in self._get_included_rows():
            place = find_earlier_place(row.key, migration, models, self.models)
            placed_rows.append((place, row))
        earlier._include(placed_rows, exchanged=self.shadows)  # noqa: SLF001
        return earlier

    def _read_rows(self) -> list[TemporaryChange]:
        """Return the journal's rows about the schema that both releases share."""
        rows = self.journal.get_changes()
        return [row for row in rows if row.key.kind.is_transitional]

    def _get_included_rows(self) -> list[TemporaryChange]:
        """Return the temporary changes that ``state`` includes."""
        rows = [row for _, row in self.changes]
        rows.extend(self.shadows.values())
        return rows

    def _include(
        self,
        rows: Iterable[tuple[ChangeKey, TemporaryChange]],
        exchanged: Iterable[Renamed] = (),
    ) -> None:
        """Add changes to ``state``, except for those that no model has a part for.

        Each row comes with its place: its key with the table and the column that
        ``models`` has. ``exchanged`` are the fields whose rename may be reverted.
        """
        shadow_rows = []
        for place, row in rows:
            if place.kind is Kind.SHADOW_COLUMN:
                shadow_rows.append((place, row))
            elif place.kind is not Kind.SYNC_TRIGGER:
                key = locate(self.models, place)
                if key is not None:
                    self.changes.append((key, row))
        parts = self._build_parts(self.changes)
        self.assume(parts)
        for place, row in shadow_rows:
            self._include_shadow(place, row, exchanged)

    def _include_shadow(
        self, place: ChangeKey, row: TemporaryChange, exchanged: Iterable[Renamed]
    ) -> None:
        original_place = place._replace(column=row.definition["original"])
        original = locate(self.models, original_place)
        if original is not None:
            self._add_shadow(original, row.definition["field"], row)
            return
        # Reverting the RenameField exchanges the names of the column and its shadow
        # column.
        original = locate(self.models, place)
        if original is None:
            return
        for renamed in exchanged:
            if renamed.shadow_name == row.definition["field"]:
                self._add_shadow(original, renamed.name, row)

    def _add_shadow(
        self, original: PartKey, shadow_name: str, row: TemporaryChange
    ) -> None:
        """Add a shadow field for the field ``original`` to ``state``."""
        app_label, model_name, name = original
        model = (app_label, model_name)
        field = self.state.models[model].fields[name]
        shadow = make_shadow_field(field, name, shadow_name, self.connection)
        self.state = self.state.clone()
        move_indexes(self.state, model, shadow_name, name)
        self.state.add_field(*model, shadow_name, shadow, preserve_default=True)
        renamed = Renamed(model, name, shadow_name)
        self.shadows[renamed] = row

    def _build_parts(self, changes: Iterable[tuple[PartKey, TemporaryChange]]) -> Parts:
        return build_parts(self.models, changes, self._get_default)

    def _get_default(self, row: TemporaryChange, field: Field) -> object:
        key = row.key
        known = self.known_defaults.get((key.table, key.column))
        return known or catalog.read_default(self.backend, row, field)

    # Comparing the journal with the catalog.

    def _is_in_effect(self, row: TemporaryChange) -> bool:
        """Return whether the database has a change.

        After an interruption, only the catalog can tell.
        """
        if row.status in _UNCERTAIN:
            return self._find_discrepancy(row) is None
        return True

    def _find_discrepancy(self, row: TemporaryChange) -> str | None:
        """Return how the catalog contradicts a row, or ``None`` if it doesn't."""
        kind, table, column = row.key
        if kind is Kind.SYNC_TRIGGER:
            # If a trigger is missing, the verification finds the rows that it missed.
            return None
        if kind is Kind.SHADOW_COLUMN:
            if self.backend.read_column(table, column) is None:
                return "the column doesn't exist"
            return None
        key = locate(self.models, row.key)
        if key is None:
            return None
        app_label, model_name, name = key
        model = self.models.apps.get_model(app_label, model_name)
        return catalog.find_discrepancy(self.backend, row, model, name)

    def check_journal(self) -> None:
        """Raise ``CommandError`` if the catalog disagrees with the journal."""
        problems = {}  # By the ID of the row.
        for row in self._get_included_rows():
            if row.status is not ChangeStatus.DONE:
                continue
            discrepancy = self._find_discrepancy(row)
            if discrepancy:
                migration = ".".join(row.owner)
                problem = f"{row.describe()}, for {migration}, but {discrepancy}"
                problems[str(row.id)] = problem
        if not problems:
            return
        lines = "\n  ".join(problems.values())
        ids = ", ".join(problems)
        raise CommandError(
            "The database differs from the journal, which expects:\n"
            f"  {lines}\n"
            "Nothing was applied. Restore what the journal expects. If the database is "
            "right, remove these entries, and run the command again:\n"
            f"DELETE FROM {CHANGES_TABLE} WHERE id IN ({ids});"
        )

    def settle_journal(self) -> None:
        """Record which temporary changes of an interrupted step are in effect."""
        for row in self._read_rows():
            if row.status not in _UNCERTAIN:
                continue
            if not self._is_in_effect(row):
                self.journal.delete_change(row)
                continue
            is_declared = locate(self.models, row.key) is not None
            if is_declared or row in self.shadows.values():
                confirmed = replace(row, status=ChangeStatus.DONE)
                self.journal.save_change(confirmed)

    def forget_ended(self, is_own: Callable[[TemporaryChange], bool]) -> None:
        """Delete the journal's rows whose changes have ended without a step for that.

        That happens with ``--fake``, and when a table or a sync trigger is dropped.
        ``is_own`` returns whether the running command is responsible for a row. Other
        rows are kept, except for those of sync triggers.
        """
        differences = self.differences
        for row in self._read_rows():
            if self._has_ended(row, differences, is_own):
                self.journal.delete_change(row)

    def _has_ended(
        self,
        row: TemporaryChange,
        differences: Differences,
        is_own: Callable[[TemporaryChange], bool],
    ) -> bool:
        kind, table, column = row.key
        if kind is Kind.SYNC_TRIGGER:
            return not self.backend.has_sync_triggers(column)
        if row.key in differences or not is_own(row):
            return False
        if kind is Kind.SHADOW_COLUMN:
            # It proves nothing that the models have this column: then an unknown
            # migration has renamed the original.
            original = row.key._replace(column=row.definition["original"])
            if original in differences:
                return True
            return self._find_discrepancy(row) is not None
        is_missing = self.backend.read_column(table, column) is None
        return is_missing or locate(self.models, row.key) is not None

    # Inspecting and changing the state.

    @property
    def differences(self) -> Differences:
        """How ``state`` differs from the models."""
        return find_differences(self.models, self.state)

    @property
    def changed_keys(self) -> list[PartKey]:
        """The fields and constraints that have temporary changes, each listed once."""
        keys = [key for key, _ in self.changes]
        return list(dict.fromkeys(keys))

    def get_restored_parts(self, is_ending: Callable[[TemporaryChange], bool]) -> Parts:
        """Return the parts that have ending changes, as they are after those end."""
        ending_keys = set()
        staying = []
        for key, row in self.changes:
            if is_ending(row):
                ending_keys.add(key)
            else:
                staying.append((key, row))
        still_relaxed = self._build_parts(staying)
        parts: Parts = {}
        # The keys are sorted as text, because names and tuples can't be compared.
        for key in sorted(ending_keys, key=str):
            declared = get_part(self.models, key)
            parts[key] = still_relaxed.get(key, declared)
        return parts

    def get_state_without_shadows(self) -> ProjectState:
        """Return ``state`` with only one name for each renamed column."""
        state = self.state.clone()
        for renamed in self.shadows:
            app_label, model_name = renamed.model
            state.remove_field(app_label, model_name, renamed.shadow_name)
        return state

    def assume(self, parts: Parts) -> None:
        """Update ``state`` as if the database had these parts."""
        if any(self.compare(parts)):
            self.state = self.state.clone()
        for app_label, operation in self.compare(parts):
            operation.state_forwards(app_label, self.state)

    def compare(self, parts: Parts) -> Iterator[AppOperation]:
        """Yield the operations that make the database match these parts.

        A part is compared with ``state`` only when its turn comes, so the caller may
        apply the operations meanwhile.
        """
        for key, target in parts.items():
            app_label, model_name, name = key
            current = get_part(self.state, key)
            is_unique_together = isinstance(current or target, tuple)
            if isinstance(name, str):
                for alteration in _get_alterations(model_name, name, current, target):
                    yield AppOperation(app_label, alteration)
            elif is_unique_together and current != target:
                yield AppOperation(app_label, self._get_unique_together_change(key))
            elif target and not current:
                yield AppOperation(app_label, ops.AddConstraint(model_name, target))
            elif current and not target:
                removal = ops.RemoveConstraint(model_name, current.name)
                yield AppOperation(app_label, removal)

    def _get_unique_together_change(self, key: PartKey) -> Operation:
        """Return the operation that removes an entry if it exists, or adds it."""
        app_label, model_name, names = key
        unique_sets = get_unique_together(self.state, (app_label, model_name))
        if names in unique_sets:
            unique_sets.remove(names)
        else:
            unique_sets.add(names)
        return ops.AlterUniqueTogether(model_name, unique_sets)


def _get_alterations(
    model_name: str, name: str, current: Field, target: Field
) -> Iterator[Operation]:
    """Yield the operations that turn the field ``current`` into ``target``."""
    becomes_nullable = target.null and not current.null
    if becomes_nullable and target.has_db_default():
        # MySQL needs the column to be nullable before it gets the default.
        nullable = change(current, null=True)
        yield ops.AlterField(model_name, name, nullable)
    if _get_definition(current) != _get_definition(target):
        yield ops.AlterField(model_name, name, target)


def _get_definition(field: Field) -> tuple[object, ...]:
    """Return a value that is equal for two fields if their columns are the same.

    It omits the field's ``default``, and the value of a temporary default.
    """
    _, path, args, options = field.deconstruct()
    db_default = options.get("db_default")
    purpose = get_purpose(field)
    if purpose is not None:
        db_default = (purpose, is_null_default(field))
    options = {**options, "default": None, "db_default": db_default}
    return path, args, options


def make_shadow_field(
    field: Field, name: str, shadow_name: str, connection: BaseDatabaseWrapper
) -> Field:
    """Return the field of a shadow column for the field called ``name``."""
    shadow = change(
        field,
        both_names=(name, shadow_name),
        db_column=None,
        db_constraint=False,
        db_default=NOT_PROVIDED,
        db_index=False,
        null=True,
        related_name="+",
        unique=False,
    )
    return with_default(shadow, connection, Purpose.SHADOW, NULL)


def move_index(index: Index, names: Mapping[str, str]) -> Index:
    """Return an index with its fields replaced according to ``names``.

    An index that has none of these fields is returned unchanged.
    """
    replacements = {}
    for name, other_name in names.items():
        replacements[name] = other_name
        replacements[f"-{name}"] = f"-{other_name}"  # In descending order.
    fields = [replacements.get(name, name) for name in index.fields]
    if fields == index.fields:
        return index
    _, _, options = index.deconstruct()
    options = {**options, "name": index.name, "fields": fields}
    index_class = type(index)
    return index_class(**options)


def move_indexes(
    state: ProjectState, model: ModelKey, old_name: str, new_name: str
) -> None:
    """Update a model's indexes for a field's new name, because Django doesn't."""
    options = state.models[model].options
    names = {old_name: new_name}
    options["indexes"] = [move_index(index, names) for index in options["indexes"]]
