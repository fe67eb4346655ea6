"""The journal entry that records how far a migration has run.

Django derives the SQL of its operations from the catalog, and may be unable to write it
again once half of it has run. So the entry stores that SQL. The login of the web
application may write to the journal, so the entry is signed. Nothing is read from an
entry without a valid signature.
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
# This only looks like the name of a module. Databases have records that are signed with
# it, so another value would keep an interrupted migration from being resumed.
_SALT = "syzygy.steps.resume.progress"
# The keys under which an entry stores two of the attributes of Progress.
_STORED_KEYS = {"before_piece": "before_part", "piece_count": "part_count"}
_TEMPORARY = "alter a temporary change"


@dataclass(frozen=True)
class ResumeTarget:
    """What an entry is about. ``key`` is ``None`` for a temporary change."""

    key: MigrationKey | None
    is_backward: bool = False

    @classmethod
    def of(cls, run: MigrationRun | None) -> "ResumeTarget":
        """Return the target of a step. ``run`` is ``None`` for a temporary change."""
        if run is None:
            return cls(None)
        return cls(get_graph_key(run.migration), run.is_backward)

    @classmethod
    def from_name(cls, name: str) -> "ResumeTarget":
        """Return the target that has this :attr:`name`."""
        if name == _TEMPORARY:
            return cls(None)
        verb, _, label = name.partition(" ")
        app_label, _, migration_name = label.partition(".")
        return cls((app_label, migration_name), is_backward=verb == "unapply")

    @property
    def name(self) -> str:
        """The ``column`` of the entry's key, such as "apply shop.0002_order"."""
        if self.key is None:
            return _TEMPORARY
        verb = "unapply" if self.is_backward else "apply"
        return f"{verb} {format_migration(self.key)}"

    @property
    def label(self) -> str:
        """What ``--resume-at`` calls the target, such as "shop.0002_order"."""
        if self.key is None:
            return "temporary"
        return format_migration(get_whole_key(self.key))

    def describe(self) -> str:
        """Return the start of a sentence, such as "Applying shop.0002_order"."""
        if self.key is None:
            return "A temporary change"
        verb = "Reverting" if self.is_backward else "Applying"
        return f"{verb} {self.label}"


class Place(NamedTuple):
    """An operation of the file, and one of its pieces, from 0. See ``outline.py``."""

    position: int
    piece: int = 0


@dataclass(frozen=True)
class Progress:
    """How far a migration has run, and how it has left its tables."""

    # The piece that is running, or is the next to run.
    place: Place = Place(0)  # noqa: RUF009 - it is immutable
    # The number of operations in the file, and of pieces in the current one.
    operation_count: int = 0
    piece_count: int = 1
    # The digests of the finished operations, and of the current one.
    digest: str = ""
    fingerprint: str = ""
    # Their descriptions, because the file may be edited or missing. Each has a count of
    # its repetitions, so that many RunSQL don't enlarge the entry.
    descriptions: list[tuple[str, int]] = field(default_factory=list)

    # Django's statements for the piece, and how many of them have run.
    statements: list[str] = field(default_factory=list)
    done: int = 0
    # While the next statement is under way: the definition of its table before it.
    lines: list[str] | None = None
    # Whether the piece is code of the project that has sent a statement, or has ended.
    has_begun_code: bool = False

    # The digest of each table that Django's statements have altered: as they have left
    # it, before the current piece altered it, and before a finished piece did.
    tables: dict[str, str] = field(default_factory=dict)
    before_piece: dict[str, str] = field(default_factory=dict)
    before_migration: dict[str, str] = field(default_factory=dict)
    # A digest of each line that they have removed from the definition of a table.
    removed: list[str] = field(default_factory=list)

    # Whether a finished piece had an effect, was code of the project, or has dropped a
    # column, a table or sync triggers.
    has_effect: bool = False
    has_run_code: bool = False
    has_dropped: bool = False
    # The first backfill or conversion that has finished, if no piece after it has had
    # an effect. Clients may have written since, but it can run again.
    backfill: Place | None = None
    # For a temporary change: the result of read_history() when it began.
    history: str = ""

    @property
    def remaining(self) -> list[str]:
        """The statements of the piece that haven't run, or are under way."""
        return self.statements[self.done :]

    @property
    def is_under_way(self) -> bool:
        """Whether the next statement was sent, and may or may not have run."""
        return self.lines is not None

    @property
    def has_begun_piece(self) -> bool:
        """Whether Django's statements for the piece have had an effect."""
        if _drops_triggers(self.statements):
            # No definition shows that.
            return True
        earlier = self.tables | self.before_piece
        return earlier != self.tables

    @property
    def has_begun_operation(self) -> bool:
        """Whether anything of the current operation has had an effect."""
        return bool(self.place.piece) or self.has_begun_piece or self.has_begun_code

    @property
    def is_empty(self) -> bool:
        """Whether the migration can run from its beginning, as in Django."""
        return not (self.has_effect or self.has_begun_piece or self.has_begun_code)

    @property
    def has_begun_to_drop(self) -> bool:
        """Whether a piece that drops a column, a table or sync triggers has begun."""
        statements = self.statements
        return self.has_dropped or drops_data(statements) or _drops_triggers(statements)

    def after_statement(
        self, before: list[str], after: dict[str, list[str]]
    ) -> "Progress":
        """Return the progress after the next statement has run.

        ``before`` is the earlier definition of its table, and ``after`` has the new
        definition of each table that it alters.
        """
        tables = dict(self.tables)
        removed = list(self.removed)
        for table, lines in after.items():
            tables[table] = make_digest(lines)
            removed += [make_digest(table, line) for line in set(before) - set(lines)]
        done = self.done + 1
        return replace(self, done=done, lines=None, tables=tables, removed=removed)

    def at_start_of_piece(self) -> "Progress":
        """Return the progress as if none of the piece's statements had run."""
        earlier = self.tables | self.before_piece
        tables = {table: earlier[table] for table in self.before_migration}
        return replace(
            self, statements=[], done=0, lines=None, tables=tables, before_piece={}
        )

    def after_piece(self) -> "Progress":
        """Return the progress before the next piece, or before the next operation."""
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
    """The entry of a target, which needn't exist yet.

    Unless the entry ``is_trusted``, its ``progress`` is empty.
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
    ) -> "ResumePoint":
        """Return a resume point whose entry, once it is saved, belongs to ``owner``."""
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
            # A later version of Syzygy may have stored more.
            known = stored.keys() & {each.name for each in fields(Progress)}
            self.progress = Progress(**{name: stored[name] for name in known})

    def _get_signed_value(self, stored: dict[str, Any]) -> str:
        # With the name, the signature is valid for no other migration or direction.
        digest = make_digest(self.entry.key.column, self.entry.owner, stored)
        # The suffix is the version of the entry's format.
        return f"{digest}.2"

    def read_digests(self) -> dict[str, str]:
        """Return the current digest of each table that the migration has altered."""
        return {
            table: make_digest(read_lines(self.backend, table))
            for table in self.progress.tables
        }

    def save(self, progress: Progress) -> None:
        """Record progress, and sign it."""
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
    """Return the resume point of each step that was interrupted."""
    if not get_backend(journal.connection).features.resumes_operations:
        return []
    return select_unfinished(journal, journal.get_entries())


def select_unfinished(journal: Journal, entries: Sequence[Entry]) -> list[ResumePoint]:
    """Return the resume points among some entries of the journal."""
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
    """Return a digest of values that JSON can store."""
    text = json.dumps(values, sort_keys=True)
    return sha256(text.encode()).hexdigest()[:_DIGEST_LENGTH]


def read_history(journal: Journal) -> str:
    """Return a digest that changes when a migration is recorded, or a rollout advances.

    It distinguishes the last command's entry from a signed copy of an older entry.
    """
    recorder = MigrationRecorder(journal.connection)
    records = None
    if recorder.has_table():
        records = recorder.migration_qs.aggregate(Count("id"), Max("id"))
    rollout = journal.get_last()
    if rollout is None:
        return make_digest(records)
    return make_digest(records, rollout.id, rollout.status.value)


def _sign(value: str) -> str:
    """Return a signed value, or "" if the project has no ``SECRET_KEY``."""
    try:
        return signing.Signer(salt=_SALT).sign(value)
    except ImproperlyConfigured:
        return ""


def _is_signature(signature: object, value: str) -> bool:
    try:
        return signing.Signer(salt=_SALT).unsign(str(signature)) == value
    except (signing.BadSignature, ImproperlyConfigured):
        return False
