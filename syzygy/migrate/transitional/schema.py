"""The schema of a database: the declared models, and its temporary changes."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple, Self

from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.db.models import BaseConstraint, Field, Model

from syzygy.analysis.field_copies import with_options
from syzygy.analysis.graph import MigrationKey
from syzygy.analysis.operation_info import analyze
from syzygy.analysis.restrictions import find_restrictions
from syzygy.analysis.states import ModelKey, copy_models, get_models_by_key
from syzygy.database.backends import get_backend
from syzygy.database.backends.editor import is_null_default
from syzygy.database.journal.records import Entry, EntryKey, EntryKind, EntryStatus
from syzygy.database.journal.tables import Journal
from syzygy.database.rows.defaults import get_purpose
from syzygy.migrate.transitional import catalog
from syzygy.migrate.transitional.elements import (
    Element,
    ElementKey,
    Elements,
    get_element,
    get_state_field,
    get_unique_together,
)
from syzygy.migrate.transitional.translation import (
    TemporaryChanges,
    build_elements,
    find_earlier_place,
    find_element,
    find_temporary_changes,
)

# With these statuses, the statement of an entry may or may not have run.
_UNCERTAIN = {EntryStatus.INTENDED, EntryStatus.ENDING}
# The temporary changes with which a migration can add a column.
_OF_NEW_COLUMNS = {
    EntryKind.TEMPORARY_DEFAULT,
    EntryKind.DROPPED_NOT_NULL,
    EntryKind.DROPPED_UNIQUE,
}


class AppOperation(NamedTuple):
    """An operation that alters the transitional schema, with the label of its app."""

    app_label: str
    operation: Operation


class TransitionalSchema:
    """The schema of a database during a rollout.

    A new instance has no temporary changes until :meth:`read_journal` is called.

    - ``models`` is the state as the applied migrations declare it.
    - ``state`` is the state as the database has it.
    - ``entries`` has each temporary change's journal entry, with its element's key.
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
        self.entries: list[tuple[ElementKey, Entry]] = []

    # Building the state from the journal.

    def read_journal(self) -> Self:
        """Add the temporary changes in effect to ``state``, and return the schema."""
        for entry in self._read_entries():
            if self._is_in_effect(entry):
                self._include(entry, place=entry.key)
        self._build_state()
        return self

    def carry_back(self, migration: Migration, models: ProjectState) -> Self:
        """Return the schema as it is going to be when a migration is reverted.

        ``models`` is the state before the migration.
        """
        schema_class = type(self)
        earlier = schema_class(self.journal, models, self.known_defaults)
        infos = analyze(migration.operations, migration.app_label)
        added = {info.added for info in infos}
        for key, entry in self.entries:
            if (key.model, key.name) in added:
                continue  # An earlier column of the same name is another one.
            place = find_earlier_place(entry.key, key, migration, before=models)
            earlier._include(entry, place)  # noqa: SLF001
        earlier._build_state()  # noqa: SLF001
        return earlier

    def _read_entries(self) -> list[Entry]:
        """Return the journal's entries about the schema that both releases share."""
        entries = self.journal.get_entries()
        return [entry for entry in entries if entry.key.kind.is_transitional]

    def _include(self, entry: Entry, place: EntryKey) -> None:
        """Add an entry to ``entries``, unless no model has an element for it.

        ``place`` is the entry's key with the names that ``models`` has for the table
        and the column. It differs from the entry's key if a rename is about to be
        reverted.
        """
        if place.kind is EntryKind.SYNC_TRIGGER:
            return
        key = self._find_element(place)
        if key is not None:
            self.entries.append((key, entry))

    def _build_state(self) -> None:
        elements = self._build_elements(self.entries)
        self.assume(elements)

    def _find_element(self, place: EntryKey) -> ElementKey | None:
        """Return the element of a temporary change, if the models declare it."""
        return find_element(self.models, place)

    def _is_declared(self, entry: Entry) -> bool:
        """Return whether the models have the element of an entry."""
        return self._find_element(entry.key) is not None

    def _build_elements(self, entries: Iterable[tuple[ElementKey, Entry]]) -> Elements:
        return build_elements(self.models, entries, self._get_default)

    def _get_default(self, entry: Entry, field: Field) -> object:
        column = (entry.key.table, entry.key.column)
        known_default = self.known_defaults.get(column)
        if known_default:
            return known_default
        return catalog.read_default(self.backend, entry, field)

    # Comparing the journal with the catalog.

    def _is_in_effect(self, entry: Entry) -> bool:
        """Return whether the database has the temporary change of an entry.

        After an interruption, only the catalog can tell.
        """
        if entry.status in _UNCERTAIN:
            return self._find_discrepancy(entry, self._render_models([entry])) is None
        return True

    def _render_models(self, entries: Iterable[Entry]) -> dict[ModelKey, type[Model]]:
        """Return the classes of the declared models that these entries are about."""
        keys = [self._find_element(entry.key) for entry in entries]
        return get_models_by_key(self.models, {key.model for key in keys if key})

    def _find_discrepancy(
        self, entry: Entry, classes: Mapping[ModelKey, type[Model]]
    ) -> str | None:
        """Return how the catalog contradicts an entry, or ``None`` if it doesn't."""
        if entry.key.kind is EntryKind.SYNC_TRIGGER:
            # If a trigger is missing, the verification finds the rows that it missed.
            return None
        key = self._find_element(entry.key)
        if key is None:
            return None
        model = classes[key.model]
        return catalog.find_discrepancy(self.backend, entry, model, key.name)

    def _has_column(self, key: EntryKey) -> bool:
        """Return whether the catalog has the column of an entry."""
        column = self.backend.catalog.read_column(key.table, key.column)
        return column is not None

    def find_discrepancies(
        self, pending: Collection[MigrationKey]
    ) -> list[tuple[Entry, str]]:
        """Return the entries that the catalog contradicts, each with a clause on how.

        ``pending`` has the migrations that aren't applied.
        """
        entries = [
            entry for entry in self._read_entries() if entry.status is EntryStatus.DONE
        ]
        classes = self._render_models(entries)
        discrepancies = []
        for entry in entries:
            discrepancy = self._find_discrepancy(entry, classes)
            # No model has the column yet, if its migration was lost in a restore.
            may_be_lost = entry.owner in pending and entry.key.kind in _OF_NEW_COLUMNS
            if may_be_lost and not self._has_column(entry.key):
                discrepancy = "the column doesn't exist"
            if discrepancy:
                discrepancies.append((entry, discrepancy))
        return discrepancies

    def settle_journal(self) -> None:
        """Record which temporary changes of an interrupted step are in effect."""
        for entry in self._read_entries():
            if entry.status not in _UNCERTAIN:
                continue
            if not self._is_in_effect(entry):
                self.journal.delete_entry(entry)
            elif self._is_declared(entry):
                confirmed = replace(entry, status=EntryStatus.DONE)
                self.journal.save_entry(confirmed)

    def forget_ended(self, is_own: Callable[[Entry], bool]) -> None:
        """Delete the entries of temporary changes that have ended without a step.

        That happens with ``--fake``, and when a table or a sync trigger is dropped.
        ``is_own`` returns whether the running command is responsible for an entry.
        Other entries are kept, except for those of sync triggers.
        """
        changes = self.changes
        for entry in self._read_entries():
            if self._has_ended(entry, changes, is_own):
                self.journal.delete_entry(entry)

    def _has_ended(
        self,
        entry: Entry,
        changes: TemporaryChanges,
        is_own: Callable[[Entry], bool],
    ) -> bool:
        key = entry.key
        if key.kind is EntryKind.SYNC_TRIGGER:
            trigger_name = key.column
            return not self.backend.triggers.exist(trigger_name)
        if key in changes or not is_own(entry):
            return False
        if not self._has_column(key):
            return True
        # If the models have the element, and it doesn't differ, the entry is stale.
        return self._is_declared(entry)

    # Inspecting and changing the state.

    @property
    def changes(self) -> TemporaryChanges:
        """How ``state`` differs from the models."""
        return find_temporary_changes(self.models, self.state)

    @property
    def changed_keys(self) -> list[ElementKey]:
        """The fields and constraints that have temporary changes, each listed once."""
        keys = [key for key, _ in self.entries]
        return list(dict.fromkeys(keys))

    def has_only_temporary_default(self, key: ElementKey) -> bool:
        """Return whether a default is the only temporary change of an element."""
        kinds = {entry.key.kind for other, entry in self.entries if other == key}
        return kinds == {EntryKind.TEMPORARY_DEFAULT}

    def find_unfilled(self) -> dict[ElementKey, Entry]:
        """Return the fields that a conversion hasn't completely backfilled.

        Each comes with the entry of its sync triggers. These would take any value that
        replaces a NULL for the write of a release, and overwrite the other side.
        """
        if not self.entries:
            return {}
        triggers = {}
        for entry in self._read_entries():
            if entry.key.kind is EntryKind.SYNC_TRIGGER:
                for name in entry.definition["unfilled"]:
                    triggers[entry.key.table, name] = entry
        unfilled = {}
        for key, entry in self.entries:
            column = entry.key.table, entry.key.column
            if column in triggers:
                unfilled[key] = triggers[column]
        return unfilled

    def get_restored_elements(self, is_ending: Callable[[Entry], bool]) -> Elements:
        """Return the elements whose temporary changes end, as they are afterwards.

        A field from :meth:`find_unfilled` stays relaxed as long as its triggers stay.
        """
        unfilled = self.find_unfilled()
        ending_keys = set()
        staying = []
        for key, entry in self.entries:
            keeps_triggers = key in unfilled and not is_ending(unfilled[key])
            if is_ending(entry) and not keeps_triggers:
                ending_keys.add(key)
            else:
                staying.append((key, entry))
        still_relaxed = self._build_elements(staying)
        elements: Elements = {}
        for key in sorted(ending_keys, key=self._get_restoring_order):
            declared = get_element(self.models, key)
            elements[key] = still_relaxed.get(key, declared)
        return elements

    def _get_restoring_order(self, key: ElementKey) -> tuple[bool, str]:
        """Return a sort key. A foreign key comes last, as its target must be unique."""
        declared = get_element(self.models, key)
        is_relation = isinstance(declared, Field) and declared.is_relation
        # The keys are sorted as text, because a str and a tuple can't be compared.
        return is_relation, str(key)

    def assume(self, elements: Elements) -> None:
        """Update ``state`` as if the database had these elements."""
        if any(self.compare(elements)):
            self.state = copy_models(self.state)
        for app_label, operation in self.compare(elements):
            operation.state_forwards(app_label, self.state)

    def compare(self, elements: Elements) -> Iterator[AppOperation]:
        """Yield the operations that make the database match these elements.

        An element is compared with ``state`` only when its turn comes, so the caller
        may apply the operations meanwhile.
        """
        for key, target in elements.items():
            for operation in self._compare_element(key, target):
                yield AppOperation(key.app_label, operation)

    def _compare_element(
        self, key: ElementKey, target: Element | None
    ) -> Iterator[Operation]:
        """Yield the operations that turn an element of ``state`` into ``target``."""
        if isinstance(target, Field):
            field = get_state_field(self.state, key)
            yield from _get_field_operations(key, field, target)
            return
        current = get_element(self.state, key)
        element = current or target
        if isinstance(element, tuple):
            if current != target:
                yield self._toggle_unique_together(key, element)
        elif isinstance(target, BaseConstraint) and current is None:
            yield ops.AddConstraint(key.model_name, target)
        elif isinstance(current, BaseConstraint) and target is None:
            yield ops.RemoveConstraint(key.model_name, current.name)

    def _toggle_unique_together(
        self, key: ElementKey, names: tuple[str, ...]
    ) -> Operation:
        """Return the operation that removes a set of fields, or else adds it."""
        unique_sets = get_unique_together(self.state, key.model)
        if names in unique_sets:
            unique_sets.remove(names)
        else:
            unique_sets.add(names)
        return ops.AlterUniqueTogether(key.model_name, unique_sets)


def _get_field_operations(
    key: ElementKey, current: Field, target: Field
) -> Iterator[Operation]:
    """Yield the operations that turn the field ``current`` into ``target``."""
    model_name = key.model_name
    name = key.field_name
    becomes_nullable = target.null and not current.null
    if becomes_nullable and target.has_db_default():
        # MySQL needs the column to be nullable before it gets the default.
        nullable = with_options(current, null=True)
        yield ops.AlterField(model_name, name, nullable)
    if not _is_same_column(current, target):
        yield ops.AlterField(model_name, name, target)


def _is_same_column(field: Field, other: Field) -> bool:
    """Return whether two fields agree in all that a temporary change can alter.

    The journal records nothing else. Any other difference, such as the class of a
    field, would be found again by each command.
    """
    if find_restrictions(field, other) or find_restrictions(other, field):
        return False
    return _identify_default(field) == _identify_default(other)


def _identify_default(field: Field) -> object:
    """Return a field's ``db_default``, without the value if it is temporary."""
    purpose = get_purpose(field)
    if purpose is None:
        return field.db_default
    return purpose, is_null_default(field)
