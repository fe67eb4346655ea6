"""The journal entry that records how far a migration has run.

Django derives the SQL of its operations from the catalog, and may be unable to write it
again once half of it has run. So the entry stores that SQL. A user's SQL is in the
file, and the entry has only a count and a digest of it.

The login of the web application may write to the journal, so the entry is signed.
Without a valid signature, the stored SQL never runs. The other values can only make
``migrate`` skip work, as a row in ``django_migrations`` can.
"""

from dataclasses import asdict, dataclass, field, replace
from typing import Any

from django.core import signing
from django.core.exceptions import ImproperlyConfigured
from django.db.migrations.recorder import MigrationRecorder
from django.db.models import Count, Max

from syzygy.backends import get_backend
from syzygy.journal.records import Entry, EntryKey, EntryStatus, Kind
from syzygy.journal.tables import Journal
from syzygy.stages.graph import MigrationKey
from syzygy.stages.split import get_graph_key, get_whole_key
from syzygy.steps.resume import effects
from syzygy.steps.resume.effects import Digests
from syzygy.steps.resume.fingerprints import make_digest
from syzygy.steps.step import MigrationRun
from syzygy.utils.output import format_migration

# An entry is saved after each statement, so it mustn't grow without a limit.
_MAX_ORIGINALS = 200
_LOG_LENGTH = 100
_LOGGED_CHARACTERS = 300
_SALT = "syzygy.steps.resume"
_TEMPORARY = "alter a temporary change"


@dataclass(frozen=True)
class Subject:
    """What an entry is about. ``key`` is ``None`` for a temporary change."""

    key: MigrationKey | None
    is_backward: bool = False

    @classmethod
    def of(cls, run: MigrationRun | None) -> "Subject":
        """Return the subject of a step. ``run`` is ``None`` for a temporary change."""
        if run is None:
            return cls(None)
        return cls(get_graph_key(run.migration), run.is_backward)

    @classmethod
    def from_name(cls, name: str) -> "Subject":
        """Return the subject that has this :attr:`name`."""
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

    def describe(self) -> str:
        """Return the subject of a sentence, such as "Applying shop.0002_order"."""
        if self.key is None:
            return "A temporary change"
        verb = "Reverting" if self.is_backward else "Applying"
        return f"{verb} {format_migration(get_whole_key(self.key))}"


@dataclass(frozen=True)
class Current:
    """The operation that is running, or is the next to run."""

    fingerprint: str = ""
    # How many of its parts have finished. See outline.py.
    part: int = 0
    # Whether the part has begun to drop a column, a table or sync triggers.
    drops: bool = False

    # For one of Django's operations: the statements that have run, and the others.
    ran: list[str] = field(default_factory=list)
    remaining: list[str] = field(default_factory=list)
    # The digest of each table that they alter, from before the first statement.
    tables: dict[str, str] = field(default_factory=dict)
    # The result of read_history() when Django wrote them.
    history: str = ""

    # For a user's SQL: how many statements have run, and the digests of all of them
    # and of the first one.
    count: int = 0
    digest: str = ""
    first_digest: str = ""

    @property
    def is_half_done(self) -> bool:
        """Whether some of Django's statements remain, and others may have run."""
        # Without a table, nothing shows whether the first statement has run.
        return bool(self.remaining) and bool(self.ran or not self.tables)


@dataclass(frozen=True)
class Attempt:
    """A statement that was sent, and may or may not have altered ``table``."""

    table: str = ""
    # The digest of the table before the statement. It omits the elements that are in
    # Progress.originals, because they may be reverted and restored by hand.
    table_digest: str = ""
    # For a user's statement: what Current.digest is afterwards, and whether the
    # statement drops a column or a table.
    statements_digest: str = ""
    drops: bool = False
    # The table's elements before the statement. See effects.py.
    elements: Digests = field(default_factory=dict)


@dataclass(frozen=True)
class Progress:
    """How far a migration has run."""

    # The number of operations that have finished, and their digest.
    position: int = 0
    digest: str = ""
    # Whether one of them has dropped a column, a table or sync triggers.
    has_dropped: bool = False
    current: Current = field(default_factory=Current)
    attempt: Attempt = field(default_factory=Attempt)
    # The last elements that the finished statements have added, dropped or altered,
    # each with its digest from before the migration.
    originals: Digests = field(default_factory=dict)
    # For messages: the last of Django's statements that have run, and the numbers of
    # all of Django's and of the user's statements.
    log: list[str] = field(default_factory=list)
    django_statements: int = 0
    user_statements: int = 0

    @property
    def has_begun_operation(self) -> bool:
        """Whether anything of the current operation has run."""
        current = self.current
        return bool(current.part or current.ran or current.count)

    @property
    def is_empty(self) -> bool:
        """Whether nothing has run, and nothing has to be completed."""
        return not (self.position or self.has_begun_operation or self.current.remaining)

    def with_current(self, **changes: Any) -> "Progress":
        """Return a copy with other values in ``current``."""
        return replace(self, current=replace(self.current, **changes))

    def at_operation(self, position: int, digest: str) -> "Progress":
        """Return the progress before the operation at a later position."""
        progress = self.at_next_part()
        return replace(progress, position=position, digest=digest, current=Current())

    def at_next_part(self) -> "Progress":
        """Return the progress before the next part of the current operation."""
        current = Current(self.current.fingerprint, self.current.part + 1)
        has_dropped = self.has_dropped or self.current.drops
        return replace(self, current=current, has_dropped=has_dropped)

    def at_start_of_part(self) -> "Progress":
        """Return the progress as if none of Django's current statements had run."""
        current = self.current
        kept_in_log = max(0, len(self.log) - len(current.ran))
        return replace(
            self,
            current=Current(current.fingerprint, current.part),
            attempt=Attempt(),
            log=self.log[:kept_in_log],
            django_statements=max(0, self.django_statements - len(current.ran)),
        )

    def after_django_statement(self) -> "Progress":
        """Return the progress after the first of the remaining statements."""
        sql, *remaining = self.current.remaining
        excerpt = sql
        if len(sql) > _LOGGED_CHARACTERS:
            excerpt = f"{sql[:_LOGGED_CHARACTERS]}..."
        return replace(
            self.with_current(ran=[*self.current.ran, sql], remaining=remaining),
            attempt=Attempt(),
            log=[*self.log, excerpt][-_LOG_LENGTH:],
            django_statements=self.django_statements + 1,
        )

    def after_user_statement(self, attempt: Attempt) -> "Progress":
        """Return the progress after a statement of the user's has succeeded."""
        digest = attempt.statements_digest
        progress = self.with_current(
            drops=self.current.drops or attempt.drops,
            count=self.current.count + 1,
            digest=digest,
            first_digest=self.current.first_digest or digest,
        )
        user_statements = self.user_statements + 1
        return replace(progress, attempt=Attempt(), user_statements=user_statements)


class ResumePoint:
    """The entry of a subject, which needn't exist yet.

    ``progress`` is what the entry records, corrected by what the catalog shows.
    """

    def __init__(self, journal: Journal, entry: Entry) -> None:
        self.journal = journal
        self.connection = journal.connection
        self.backend = get_backend(self.connection)
        self.entry = entry
        self.subject = Subject.from_name(entry.key.column)
        self.progress = Progress()
        self.is_malformed = False
        # Whether the entry is new, or has a valid signature.
        self.is_trusted = True
        if entry.id is not None:
            self._load()

    @classmethod
    def find(
        cls, journal: Journal, subject: Subject, owner: MigrationKey | None
    ) -> "ResumePoint":
        """Return the resume point of a subject. A new entry belongs to ``owner``."""
        key = EntryKey(Kind.UNFINISHED_STATEMENT, table="", column=subject.name)
        entry = journal.find_entry(key)
        if entry is None:
            entry = Entry(key, owner or ("", ""), {}, EntryStatus.DONE)
        return cls(journal, entry)

    def _load(self) -> None:
        stored = dict(self.entry.definition)
        signature = stored.pop("signature", None)
        if not _has_shape(stored, asdict(Progress())):
            self.is_malformed = True
            self.is_trusted = False
            return
        self.is_trusted = _is_signature(signature, self._get_signed_value(stored))
        stored["current"] = Current(**stored["current"])
        stored["attempt"] = Attempt(**stored["attempt"])
        self.progress = self._compare_with_catalog(Progress(**stored))

    def _compare_with_catalog(self, progress: Progress) -> Progress:
        progress = self._settle_attempt(progress)
        if self._is_reverted(progress.current):
            own = effects.select_tables(progress.originals, progress.current.tables)
            return self.without_reverted(progress.at_start_of_part(), own)
        return progress

    def _settle_attempt(self, progress: Progress) -> Progress:
        """Return the progress with the last statement counted as run, or as not run."""
        attempt = progress.attempt
        if not attempt.table:
            return progress
        originals = effects.select_tables(progress.originals, [attempt.table])
        definition = self.backend.read_definition(attempt.table)
        digest = effects.make_table_digest(attempt.table, definition, originals)
        if digest == attempt.table_digest:
            return replace(progress, attempt=Attempt())
        if self.find_reverted(originals):
            # A change by hand may explain the difference. The migration is refused
            # until the table is repaired, and the statement is judged then.
            return progress
        # The command has stopped between a statement and recording it.
        progress = self.with_effect(progress, attempting=progress)
        if progress.current.remaining:
            return progress.after_django_statement()
        return progress.after_user_statement(attempt)

    def _is_reverted(self, current: Current) -> bool:
        """Return whether the tables show nothing of Django's statements that have run.

        They were reverted by hand, or the entry is a copy from an earlier run.
        """
        if not current.ran or not current.tables:
            return False
        tables = current.tables.items()
        return all(self.read_table(table) == digest for table, digest in tables)

    def read_table(self, table: str) -> str:
        """Return a digest of the definition of a table, which is named as in SQL."""
        return make_digest(self.backend.read_definition(table))

    def _read_elements(self, table: str) -> Digests:
        definition = self.backend.read_definition(table)
        return effects.make_digests(effects.split_definition(table, definition))

    def with_attempt(self, progress: Progress, attempt: Attempt, sql: str) -> Progress:
        """Return the progress to record while a statement alters ``attempt.table``.

        It omits the originals that the statement may restore, so that after a kill the
        statement's effect isn't taken for a change by hand.
        """
        definition = self.backend.read_definition(attempt.table)
        lines = effects.split_definition(attempt.table, definition)
        originals = effects.select_unaffected(progress.originals, sql, lines)
        digest = effects.make_table_digest(attempt.table, definition, originals)
        elements = effects.make_digests(lines)
        attempt = replace(attempt, table_digest=digest, elements=elements)
        return replace(progress, attempt=attempt, originals=originals)

    def with_effect(self, progress: Progress, attempting: Progress) -> Progress:
        """Return the progress with the originals of what a statement has changed.

        ``attempting`` is the result of :meth:`with_attempt` for that statement.
        """
        attempt = attempting.attempt
        elements = self._read_elements(attempt.table)
        changed = effects.find_changed(attempt.elements, elements)
        # An element that has changed before keeps its first original.
        affected = {
            element: original
            for element, original in progress.originals.items()
            if element in changed or element not in attempting.originals
        }
        originals = list({**progress.originals, **changed, **affected}.items())
        progress = replace(progress, originals=dict(originals[-_MAX_ORIGINALS:]))
        return self.without_reverted(progress, affected)

    def without_reverted(self, progress: Progress, originals: Digests) -> Progress:
        """Return the progress without those of these originals that are restored."""
        reverted = self.find_reverted(originals)
        kept = {
            element: original
            for element, original in progress.originals.items()
            if element not in reverted
        }
        return replace(progress, originals=kept)

    def find_reverted(self, originals: Digests) -> list[str]:
        """Return the elements that are again as they were before the migration."""
        digests: Digests = {}
        for table in {effects.get_table(element) for element in originals}:
            digests |= self._read_elements(self.backend.quote(table))
        return [
            element
            for element, original in originals.items()
            if digests.get(element, "") == original
        ]

    def _get_signed_value(self, stored: dict[str, Any]) -> str:
        # With the name, the signature is valid for no other migration or direction.
        return make_digest(self.entry.key.column, self.entry.owner, stored)

    @property
    def is_saved(self) -> bool:
        """Whether the entry records ``progress``."""
        stored = self.entry.definition
        return stored == {**asdict(self.progress), "signature": stored.get("signature")}

    def take_over(self) -> None:
        """Discard the SQL of an entry without a valid signature, to sign it again."""
        if not self.is_trusted:
            progress = self.progress.with_current(ran=[], remaining=[])
            self.progress = replace(progress, log=[])
            self.is_trusted = True

    def save(self, progress: Progress) -> None:
        """Record progress. An entry that isn't trusted gets no signature."""
        stored = asdict(progress)
        signature = _sign(self._get_signed_value(stored)) if self.is_trusted else ""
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
    if not get_backend(journal.connection).resumes_operations:
        return []
    return [
        ResumePoint(journal, entry)
        for entry in journal.get_entries()
        if entry.key.kind is Kind.UNFINISHED_STATEMENT
    ]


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


def _has_shape(value: Any, template: Any) -> bool:
    """Return whether a stored value has the keys and the types of an empty one."""
    if type(value) is not type(template):
        return False
    if isinstance(template, list):
        return all(_has_shape(item, "") for item in value)
    if template == {}:
        return all(_has_shape(item, "") for item in value.values())
    if isinstance(template, dict):
        has_keys = value.keys() == template.keys()
        return has_keys and all(_has_shape(value[key], template[key]) for key in value)
    return isinstance(value, str) or bool(value >= 0)
