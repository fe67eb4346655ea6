"""The journal entry that records how far a migration has gotten.

The entry stores the current operation's SQL, because Django generates it by inspecting
the database and may be unable to do so again once half of it has run. Since the web
application's database user may have write access to the journal, the entry is signed,
and its contents are ignored unless the signature is valid.
"""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from hashlib import sha256
from typing import Any, NamedTuple

from django.core import signing
from django.core.exceptions import ImproperlyConfigured
from django.db.migrations.recorder import MigrationRecorder
from django.db.models import Count, Max

from syzygy.analysis.graph import MigrationKey
from syzygy.analysis.sql.actions import find_ddl_actions
from syzygy.database.backends import get_backend
from syzygy.database.journal.records import Entry, EntryKey, EntryKind, EntryStatus
from syzygy.database.journal.tables import Journal
from syzygy.migrate.steps.resume.definitions import read_lines
from syzygy.migrate.steps.step import MigrationRun
from syzygy.stages.ordering.split import get_graph_key, get_whole_key
from syzygy.utils.output import format_migration

_DIGEST_LENGTH = 32
# This looks like a module path, but don't update it. Existing entries are signed with
# it, so changing it would keep interrupted migrations from being resumed.
_SALT = "syzygy.steps.resume.progress"
# Maps attributes of Progress to their keys in the journal entry, where the two differ.
_STORED_KEYS = {"before_piece": "before_part", "piece_count": "part_count"}
_TEMPORARY = "alter a temporary change"


@dataclass(frozen=True)
class ResumeTarget:
    """The migration whose progress is being recorded, and the direction it runs in.

    ``key`` is ``None`` if the work being recorded is a temporary schema change rather
    than a migration.
    """

    key: MigrationKey | None
    is_backward: bool = False

    @classmethod
    def of(cls, run: MigrationRun | None) -> ResumeTarget:
        """Return the target for the migration that ``run`` applies or unapplies.

        If ``run`` is ``None``, return the target for a temporary schema change.
        """
        if run is None:
            return cls(None)
        return cls(get_graph_key(run.migration), run.is_backward)

    @classmethod
    def from_name(cls, name: str) -> ResumeTarget:
        """Parse a :attr:`name` back into a target."""
        if name == _TEMPORARY:
            return cls(None)
        verb, _, label = name.partition(" ")
        app_label, _, migration_name = label.partition(".")
        return cls((app_label, migration_name), is_backward=verb == "unapply")

    @property
    def name(self) -> str:
        """The name stored in ``EntryKey.column``, such as "apply shop.0002_order"."""
        if self.key is None:
            return _TEMPORARY
        verb = "unapply" if self.is_backward else "apply"
        return f"{verb} {format_migration(self.key)}"

    @property
    def label(self) -> str:
        """The name to pass to ``--resume-at``, such as "shop.0002_order"."""
        if self.key is None:
            return "temporary"
        return format_migration(get_whole_key(self.key))

    def describe(self) -> str:
        """Return the start of a sentence, such as "Applying shop.0002_order"."""
        if self.key is None:
            return "A temporary change"
        verb = "Unapplying" if self.is_backward else "Applying"
        return f"{verb} {self.label}"


class Place(NamedTuple):
    """A position in a migration: the zero-based index of an operation and of a piece.

    An operation in the migration file may be run as several operations, called its
    *pieces*. For example, an ``AddField`` may become an ``AddField`` followed by an
    ``AlterField``. See ``outline.py``.
    """

    position: int
    piece: int = 0


@dataclass(frozen=True)
class Progress:
    """How far a migration has gotten, and what its tables looked like at that point.

    A *piece* is one of the operations that actually run in place of an operation in the
    migration file. See ``outline.py``.
    """

    # The operation, and the piece of it, that's running now or that runs next.
    place: Place = Place(0)  # noqa: RUF009 - it is immutable
    # The number of operations in the file, and of pieces in the current operation.
    operation_count: int = 0
    piece_count: int = 1
    # Hashes that reveal whether the migration file has been edited. ``digest`` covers
    # the finished operations, and ``fingerprint`` covers the current one.
    digest: str = ""
    fingerprint: str = ""
    # The descriptions of the finished and current operations, so that messages can
    # list them even if the migration file is edited or removed. Consecutive repeats
    # share a (text, count) pair, so a long series of RunSQL doesn't bloat the entry.
    descriptions: list[tuple[str, int]] = field(default_factory=list)

    # Django's SQL for the operation (or piece of one) that's running, and how many of
    # those statements have run.
    statements: list[str] = field(default_factory=list)
    done: int = 0
    # The SHOW CREATE TABLE lines of the table that the running statement alters, read
    # just before the statement was sent. None if no statement is running.
    lines: list[str] | None = None
    # Whether custom code, such as a RunPython, may have changed the database in the
    # current piece. Set when the code sends SQL through the schema editor. Python code
    # can bypass the editor, so this is also set when such code finishes.
    has_begun_code: bool = False

    # Hashes of the definitions of the tables that Django's statements have altered,
    # keyed by table name. Each dictionary describes a different moment:
    # - ``tables``: when the table's definition was last read.
    # - ``before_piece``: before the current piece altered the table.
    # - ``before_migration``: before any of the finished pieces altered the table.
    tables: dict[str, str] = field(default_factory=dict)
    before_piece: dict[str, str] = field(default_factory=dict)
    before_migration: dict[str, str] = field(default_factory=dict)
    # A hash of each line that Django's statements have removed from a table's SHOW
    # CREATE TABLE output. Used to notice when a dropped column or index is back. Custom
    # SQL that may remove a line adds a hash of its statement instead.
    removed: list[str] = field(default_factory=list)
    # Maps each DROP INDEX action that's waiting for the statement that adds the index's
    # replacement to the position of its operation, which otherwise counts as finished.
    deferred_drops: dict[str, int] = field(default_factory=dict)

    # Whether any finished piece has changed the database.
    has_effect: bool = False
    # Whether any finished piece has run custom code.
    has_run_code: bool = False
    # Whether any finished piece has dropped a column, a table or sync triggers. Custom
    # code sets this earlier, just before it sends SQL that drops a column or a table.
    has_dropped: bool = False
    # The place of a finished Backfill or ConvertFields to run again when resuming.
    # The application may have written more rows since the interruption, and both
    # operations are safe to repeat. If several have finished, this is the first. It's
    # reset to None once a later piece has changed the database.
    backfill: Place | None = None
    # A hash of the migration history and the latest deployment's status, taken just
    # before a temporary schema change runs. If either has changed by the time this
    # journal entry is loaded, the entry is out of date and isn't trusted. The hash is
    # left empty in a migration's entry.
    history: str = ""

    @property
    def remaining(self) -> list[str]:
        """The items of ``statements`` that haven't run yet or are still running."""
        return self.statements[self.done :]

    @property
    def is_under_way(self) -> bool:
        """Whether a statement has been sent but its outcome is unknown."""
        return self.lines is not None

    @property
    def has_begun_piece(self) -> bool:
        """Whether any of the SQL in ``statements`` has taken effect."""
        if _drops_triggers(self.statements):
            # Triggers aren't part of a table's definition, so the hashes can't show
            # whether they were dropped. Assume that they were.
            return True
        earlier = self.tables | self.before_piece
        return earlier != self.tables

    @property
    def has_begun_operation(self) -> bool:
        """Whether any part of the current operation has taken effect."""
        return bool(self.place.piece) or self.has_begun_piece or self.has_begun_code

    @property
    def is_empty(self) -> bool:
        """Whether nothing has taken effect, so the migration can simply start over."""
        return not (self.has_effect or self.has_begun_piece or self.has_begun_code)

    @property
    def has_begun_to_drop(self) -> bool:
        """Whether the migration has begun to drop a column, table or sync trigger."""
        statements = self.statements
        return self.has_dropped or drops_data(statements) or _drops_triggers(statements)

    @property
    def may_have_removed(self) -> bool:
        """Whether part of a table, such as a constraint, may be gone or changed."""
        return bool(self.removed) or self.is_under_way

    def after_statement(
        self, before: list[str], after: dict[str, list[str]]
    ) -> Progress:
        """Return the progress after the next statement has run.

        ``before`` is the definition of the statement's table before the statement ran.
        ``after`` maps each altered table to its new definition. A definition is a list
        of lines from SHOW CREATE TABLE.
        """
        tables = dict(self.tables)
        removed = list(self.removed)
        for table, lines in after.items():
            tables[table] = make_digest(lines)
            removed += [make_digest(table, line) for line in set(before) - set(lines)]
        deferred_drops = {
            action: position
            for action, position in self.deferred_drops.items()
            if action not in self.statements[self.done]
        }
        return replace(
            self,
            done=self.done + 1,
            lines=None,
            tables=tables,
            removed=removed,
            deferred_drops=deferred_drops,
        )

    def at_start_of_piece(self) -> Progress:
        """Return the progress as if none of the SQL in ``statements`` had run."""
        earlier = self.tables | self.before_piece
        tables = {table: earlier[table] for table in self.before_migration}
        return replace(
            self, statements=[], done=0, lines=None, tables=tables, before_piece={}
        )

    def after_piece(self) -> Progress:
        """Return the progress once the work at the current ``place`` has finished.

        An operation may run as several smaller ones, called pieces. Advance to the next
        piece if there is one, and to the next operation otherwise.
        """
        progress = self
        if self.statements or self.has_begun_code:
            is_code = self.has_begun_code or self.backfill is not None
            progress = replace(
                self,
                statements=[],
                done=0,
                has_begun_code=False,
                before_piece={},
                before_migration=self.before_piece | self.before_migration,
                has_effect=True,
                has_run_code=self.has_run_code or is_code,
                has_dropped=self.has_begun_to_drop,
                backfill=None,
            )
        position, piece = self.place
        if piece + 1 < self.piece_count:
            return replace(progress, place=Place(position, piece + 1))
        digest = make_digest(self.digest, self.fingerprint)
        return replace(progress, place=Place(position + 1), digest=digest)


class ResumePoint:
    """Loads and saves the journal entry that records how far a migration has gotten.

    The entry may not exist yet, and it may be for a temporary schema change instead of
    a migration. If the entry is out of date or its signature is invalid, ``is_trusted``
    is false and ``progress`` is empty.
    """

    def __init__(self, journal: Journal, entry: Entry) -> None:
        self.journal = journal
        self.connection = journal.connection
        self.backend = get_backend(self.connection)
        self.entry = entry
        self.target = ResumeTarget.from_name(entry.key.column)
        self.progress = Progress()
        self.is_trusted = True
        if entry.id is not None:
            self._load()

    @classmethod
    def new(
        cls, journal: Journal, target: ResumeTarget, owner: MigrationKey | None
    ) -> ResumePoint:
        """Return an unsaved resume point that belongs to the migration ``owner``."""
        key = EntryKey(EntryKind.UNFINISHED_STATEMENT, table="", column=target.name)
        return cls(journal, Entry(key, owner or ("", ""), {}, EntryStatus.DONE))

    def _load(self) -> None:
        stored = dict(self.entry.definition)
        signature = stored.pop("signature", None)
        self.is_trusted = _is_signature(signature, self._get_signed_value(stored))
        if self.is_trusted and self.target.key is None:
            self.is_trusted = stored["history"] == read_history(self.journal)
        if self.is_trusted:
            stored["place"] = Place(*stored["place"])
            if stored["backfill"]:
                stored["backfill"] = Place(*stored["backfill"])
            for name, key in _STORED_KEYS.items():
                stored[name] = stored.pop(key)
            # Ignore any keys that were added by a later version of Syzygy.
            known = stored.keys() & {attribute.name for attribute in fields(Progress)}
            self.progress = Progress(**{name: stored[name] for name in known})

    def _get_signed_value(self, stored: dict[str, Any]) -> str:
        # Include the entry's name, such as "apply shop.0002_order", so that the
        # signature can't be reused for another migration or for the other direction.
        digest = make_digest(self.entry.key.column, self.entry.owner, stored)
        # The suffix is the version of the entry's format.
        return f"{digest}.2"

    def read_digests(self) -> dict[str, str]:
        """Hash the current definition of each table that the migration has altered."""
        return {
            table: make_digest(read_lines(self.backend, table))
            for table in self.progress.tables
        }

    def save(self, progress: Progress) -> None:
        """Sign the progress and write it to the journal."""
        stored = asdict(progress)
        for name, key in _STORED_KEYS.items():
            stored[key] = stored.pop(name)
        signature = _sign(self._get_signed_value(stored))
        self.entry = replace(self.entry, definition={**stored, "signature": signature})
        if self.entry.id is None:
            self.entry = self.journal.add_entry(self.entry)
        else:
            self.journal.save_entry(self.entry)
        self.progress = progress

    def forget(self) -> None:
        """Delete the entry, if it exists."""
        if self.entry.id is not None:
            self.journal.delete_entry(self.entry)
            self.entry = replace(self.entry, id=None)


def find_unfinished(journal: Journal) -> list[ResumePoint]:
    """Return the saved progress of each step that was interrupted."""
    if not get_backend(journal.connection).features.resumes_operations:
        return []
    return select_unfinished(journal, journal.get_entries())


def select_unfinished(journal: Journal, entries: Sequence[Entry]) -> list[ResumePoint]:
    """Return the resume points among the given journal entries."""
    return [
        ResumePoint(journal, entry)
        for entry in entries
        if entry.key.kind is EntryKind.UNFINISHED_STATEMENT
    ]


def drops_data(statements: Sequence[str]) -> bool:
    """Return whether statements drop a column or a table."""
    return any(action.is_drop for action in find_ddl_actions(statements))


def _drops_triggers(statements: Sequence[str]) -> bool:
    return any(sql.startswith("DROP TRIGGER") for sql in statements)


def make_digest(*values: object) -> str:
    """Return a digest of JSON-serializable values."""
    text = json.dumps(values, sort_keys=True)
    return sha256(text.encode()).hexdigest()[:_DIGEST_LENGTH]


def read_history(journal: Journal) -> str:
    """Return a digest of the migration history and the latest deployment's status.

    The digest changes whenever a migration is recorded or a deployment advances. It's
    stored in the journal entry, so that a later command can tell whether the entry is
    out of date. The entry's signature isn't enough for that: if someone put an old
    entry back in the journal, its signature would still be valid.
    """
    recorder = MigrationRecorder(journal.connection)
    totals = None
    if recorder.has_table():
        totals = recorder.migration_qs.aggregate(Count("id"), Max("id"))
    record = journal.get_last_deployment()
    if record is None:
        return make_digest(totals)
    return make_digest(totals, record.id, record.status.value)


def _sign(value: str) -> str:
    """Return a signed value, or "" if the project has no ``SECRET_KEY``."""
    try:
        return signing.Signer(salt=_SALT).sign(value)
    except ImproperlyConfigured:
        return ""


def _is_signature(signature: object, value: str) -> bool:
    try:
        return signing.Signer(salt=_SALT).unsign(str(signature)) == value
    except signing.BadSignature, ImproperlyConfigured:
        return False
