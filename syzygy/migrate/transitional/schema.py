"""The database's actual schema: the declared models plus any temporary changes."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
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
    find_earlier_places,
    find_element,
    find_elements,
    find_temporary_changes,
)
from syzygy.utils import memo

# With these statuses, a temporary change may or may not be in the database. Either it's
# being made or removed, or it hasn't been confirmed against the catalog yet.
_UNCERTAIN = {EntryStatus.INTENDED, EntryStatus.ENDING}
# The kinds of temporary change that a newly added column can have.
_OF_NEW_COLUMNS = {
    EntryKind.TEMPORARY_DEFAULT,
    EntryKind.DROPPED_NOT_NULL,
    EntryKind.DROPPED_UNIQUE,
}


class AppOperation(NamedTuple):
    """An operation that adds or removes a temporary change, with its app label."""

    app_label: str
    operation: Operation


class TransitionalSchema:
    """The schema of a database during a rollout.

    A new instance has no temporary changes until :meth:`read_journal` is called.

    - ``models`` is the state according to the applied migrations.
    - ``state`` is the actual state of the database, including temporary changes.
    - ``entries`` holds a (key, journal entry) pair for each temporary change. The key
      identifies the field or constraint (the *element*) that was made less strict.
    - ``known_defaults`` maps (table, column) to the temporary defaults set by the
      current command. Any others are read from the catalog.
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

    # Methods that build the state from the journal.

    def read_journal(self) -> Self:
        """Apply the active temporary changes to ``state``, and return ``self``."""
        entries = filter(self._is_in_effect, self._read_entries())
        self._build_state([(entry.key, entry) for entry in entries])
        return self

    def carry_back(self, migration: Migration, models: ProjectState) -> Self:
        """Return the schema as it will be once a migration has been unapplied.

        ``models`` is the state before the migration.
        """
        schema_class = type(self)
        earlier = schema_class(self.journal, models, self.known_defaults)
        infos = analyze(migration.operations, migration.app_label)
        added = {info.added for info in infos}
        elements = {entry.key: key for key, entry in self.entries}
        places = find_earlier_places(elements, migration, before=models)
        placed = [
            (places[entry.key], entry)
            for key, entry in self.entries
            # Any earlier column with an added field's name is a different column.
            if (key.model, key.name) not in added
        ]
        earlier._build_state(placed)  # noqa: SLF001
        return earlier

    def _read_entries(self) -> list[Entry]:
        """Return the journal entries for temporary changes, ignoring other kinds."""
        entries = self.journal.get_entries()
        return [entry for entry in entries if entry.key.kind.is_transitional]

    def _build_state(self, placed: Sequence[tuple[EntryKey, Entry]]) -> None:
        """Apply the journal entries whose field or constraint is in ``models``.

        Each comes with its key, using the table and column names from ``models``. That
        only differs from ``entry.key`` when a rename is about to be unapplied.
        """
        keys = find_elements(self.models, (place for place, _ in placed))
        self.entries = [
            (keys[place], entry)
            for place, entry in placed
            if place in keys and place.kind is not EntryKind.SYNC_TRIGGER
        ]
        self.assume(self._build_elements(self.entries))

    def _is_declared(self, entry: Entry) -> bool:
        """Return whether an entry's field or constraint is in ``models``."""
        return find_element(self.models, entry.key) is not None

    def _build_elements(self, entries: Iterable[tuple[ElementKey, Entry]]) -> Elements:
        return build_elements(self.models, entries, self._get_default)

    def _get_default(self, entry: Entry, field: Field) -> object:
        column = (entry.key.table, entry.key.column)
        known_default = self.known_defaults.get(column)
        if known_default:
            return known_default
        return catalog.read_default(self.backend, entry, field)

    # Methods that compare the journal with the database's catalog.

    def _is_in_effect(self, entry: Entry) -> bool:
        """Return whether an entry's temporary change is actually in the database.

        If its step was interrupted, the only way to know is to check the catalog.
        """
        if entry.status in _UNCERTAIN:
            return self._find_discrepancy(entry, self._render_models([entry])) is None
        return True

    def _render_models(self, entries: Iterable[Entry]) -> dict[ModelKey, type[Model]]:
        """Return the model classes that these entries refer to."""
        keys = find_elements(self.models, (entry.key for entry in entries))
        return get_models_by_key(self.models, {key.model for key in keys.values()})

    def _find_discrepancy(
        self, entry: Entry, classes: Mapping[ModelKey, type[Model]]
    ) -> str | None:
        """Return how the catalog contradicts an entry, or ``None`` if it doesn't."""
        if entry.key.kind is EntryKind.SYNC_TRIGGER:
            # Don't check the triggers that keep a ConvertFields' old and new columns in
            # sync. If one is missing, the rows that it didn't sync will be found when
            # the converted data is verified.
            return None
        key = find_element(self.models, entry.key)
        if key is None:
            return None
        model = classes[key.model]
        return catalog.find_discrepancy(self.backend, entry, model, key.name)

    def _has_column(self, key: EntryKey) -> bool:
        """Return whether an entry's column exists in the database."""
        column = self.backend.catalog.read_column(key.table, key.column)
        return column is not None

    def find_discrepancies(
        self, pending: Collection[MigrationKey]
    ) -> list[tuple[Entry, str]]:
        """Return (entry, explanation) for each entry that doesn't match the database.

        ``pending`` holds the keys of the unapplied migrations.
        """
        entries = [
            entry for entry in self._read_entries() if entry.status is EntryStatus.DONE
        ]
        classes = self._render_models(entries)
        discrepancies = []
        for entry in entries:
            discrepancy = self._find_discrepancy(entry, classes)
            # If the entry's migration is unapplied, restoring a backup may have removed
            # the column that it added. The check above would miss that, since it only
            # covers columns that a model declares. Look the column up by name instead.
            may_be_lost = entry.owner in pending and entry.key.kind in _OF_NEW_COLUMNS
            if may_be_lost and not self._has_column(entry.key):
                discrepancy = "the column doesn't exist"
            if discrepancy:
                discrepancies.append((entry, discrepancy))
        return discrepancies

    def settle_journal(self) -> None:
        """Confirm or delete the entries that an interrupted step left in doubt."""
        for entry in self._read_entries():
            if entry.status not in _UNCERTAIN:
                continue
            if not self._is_in_effect(entry):
                self.journal.delete_entry(entry)
            elif self._is_declared(entry):
                confirmed = replace(entry, status=EntryStatus.DONE)
                self.journal.save_entry(confirmed)

    def forget_ended(self, is_own: Callable[[Entry], bool]) -> None:
        """Delete the entries for changes that are gone or are no longer temporary.

        A change is gone if its table, column or sync trigger has been dropped. It's no
        longer temporary if the models now declare it, e.g. because the migration that
        makes a column nullable was recorded with ``--fake``.

        ``is_own`` returns whether the current command is responsible for an entry, and
        only those entries are deleted. The exception is a missing sync trigger, whose
        entry is always deleted.
        """
        changes = self.changes
        for entry in self._read_entries():
            if self._has_ended(entry, changes, is_own):
                self.journal.delete_entry(entry)

    def _has_ended(
        self, entry: Entry, changes: TemporaryChanges, is_own: Callable[[Entry], bool]
    ) -> bool:
        key = entry.key
        if key.kind is EntryKind.SYNC_TRIGGER:
            trigger_name = key.column
            return not self.backend.triggers.exist(trigger_name)
        if key in changes or not is_own(entry):
            return False
        if not self._has_column(key):
            return True
        # The column exists, but the entry's temporary change isn't in ``changes``. If a
        # model declares the field or constraint, that means the change has ended. If no
        # model does, ``changes`` couldn't have included it, so keep the entry.
        return self._is_declared(entry)

    # Methods that inspect and change the state.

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
        """Return whether the only temporary change to a field is a default."""
        kinds = {entry.key.kind for other, entry in self.entries if other == key}
        return kinds == {EntryKind.TEMPORARY_DEFAULT}

    def find_unfilled(self) -> dict[ElementKey, Entry]:
        """Return the fields that a ``ConvertFields`` hasn't finished backfilling.

        Each is mapped to the journal entry for the triggers that keep the old and new
        fields in sync. Replacing the NULLs in such a field isn't safe: the triggers
        would mistake that for a write by the application, and overwrite the fields that
        still hold the real data.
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
        """Return fields and constraints as they'll be once some temporary changes end.

        ``is_ending`` selects the journal entries of the changes to remove, and only the
        fields and constraints that they affect are returned. A field that's still being
        backfilled (see :meth:`find_unfilled`) keeps its temporary changes for as long
        as its sync triggers exist.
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
        """Return a sort key that puts foreign keys after other fields and constraints.

        A foreign key can only be restored once the column it refers to is unique again.
        """
        declared = get_element(self.models, key)
        is_relation = isinstance(declared, Field) and declared.is_relation
        # Compare keys as strings, since a name may be either a str or a tuple.
        return is_relation, str(key)

    def assume(self, elements: Elements) -> None:
        """Update ``state`` to match these fields and constraints. No SQL is run."""
        if any(self.compare(elements)):
            self.state = copy_models(self.state)
        for app_label, operation in self.compare(elements):
            operation.state_forwards(app_label, self.state)

    def compare(self, elements: Elements) -> Iterator[AppOperation]:
        """Yield the operations that make the database match ``elements``.

        ``elements`` holds the desired version of some fields and constraints. Each one
        is compared with ``state`` lazily, so the caller can apply the operations while
        iterating.
        """
        for key, target in elements.items():
            for operation in self._compare_element(key, target):
                yield AppOperation(key.app_label, operation)

    def _compare_element(
        self, key: ElementKey, target: Element | None
    ) -> Iterator[Operation]:
        """Yield operations to turn a field or constraint in ``state`` into ``target``.

        A ``target`` of ``None`` means that the constraint should be dropped.
        """
        if isinstance(target, Field):
            field = get_state_field(self.state, key)
            yield from _get_field_operations(key, field, target)
            return
        current = get_element(self.state, key)
        element = current or target
        if isinstance(element, tuple):
            if current != target:
                # Add the item if it's missing, and remove it otherwise.
                unique_sets = get_unique_together(self.state, key.model) ^ {element}
                yield ops.AlterUniqueTogether(key.model_name, unique_sets)
        elif isinstance(target, BaseConstraint) and current is None:
            yield ops.AddConstraint(key.model_name, target)
        elif isinstance(current, BaseConstraint) and target is None:
            yield ops.RemoveConstraint(key.model_name, current.name)


def _get_field_operations(
    key: ElementKey, current: Field, target: Field
) -> Iterator[Operation]:
    """Yield the operations that turn the field ``current`` into ``target``."""
    model_name = key.model_name
    name = key.field_name
    becomes_nullable = target.null and not current.null
    if becomes_nullable and target.has_db_default():
        # On MySQL, the column has to be nullable before its default is set.
        nullable = with_options(current, null=True)
        yield ops.AlterField(model_name, name, nullable)
    if not _is_same_column(current, target):
        yield ops.AlterField(model_name, name, target)


@memo.by_identity
def _is_same_column(field: Field, other: Field) -> bool:
    """Return whether two fields match in every way a temporary change can affect.

    Other differences, such as the field's class, are ignored because the journal
    doesn't record them. If they counted, every command would find the same difference
    and alter the column again.
    """
    if find_restrictions(field, other) or find_restrictions(other, field):
        return False
    return _identify_default(field) == _identify_default(other)


def _identify_default(field: Field) -> object:
    """Return a value for comparing one field's ``db_default`` with another's.

    Two temporary defaults count as equal, whatever their exact values, if they serve
    the same purpose and are either both NULL or both not NULL.
    """
    purpose = get_purpose(field)
    if purpose is None:
        return field.db_default
    return purpose, is_null_default(field)
