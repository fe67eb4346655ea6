"""The SQL that's left for a migration to run once its slow work has been done online.

For example, if an index has been prebuilt under a temporary name, the migration renames
it instead of running Django's CREATE INDEX. This is called "taking over" the index.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from syzygy.database.backends.statements import LongLockCause, Statement
from syzygy.migrate.steps.step import Begin, JournalUpdate, Step

# Returns the SQL to run instead of Django's statement, or None to keep Django's.
type _Confirm = Callable[[], Iterable[str] | None]


@dataclass(frozen=True)
class Substitute:
    """The SQL that runs in place of one of Django's statements.

    ``planned`` is the SQL shown in the plan. ``confirm`` is called inside the
    migration's transaction and returns the SQL to actually run, or ``None`` to fall
    back on Django's statement.
    """

    planned: list[str]
    confirm: _Confirm

    @classmethod
    def fixed(cls, statements: list[str]) -> Substitute:
        """Return a substitute that always runs exactly these statements."""
        return cls(planned=statements, confirm=statements.copy)


@dataclass(frozen=True)
class Takeover:
    """The changes to a migration's SQL that make it use objects built ahead of time.

    For example, a prebuilt index is renamed instead of being created again. With the
    default values, Django's SQL runs unchanged.
    """

    # Maps the ``key`` of one of Django's statements to the SQL that replaces it.
    substitutes: Mapping[str, Substitute] = field(default_factory=dict)
    # The SQL that locks the altered tables at the start of the migration.
    lock_sql: Sequence[str] = ()
    # Called once the tables are locked. Raises CommandError if they've changed and no
    # longer match the prebuilt objects.
    check_locked_tables: Callable[[], None] = lambda: None
    # Why some of the work couldn't be done online. If another operation in the same
    # migration is to blame, the advice in ``lock_cause.remedy`` is left empty for the
    # caller to fill in.
    lock_cause: LongLockCause | None = None
    # Why the SQL may differ from the plan.
    caveats: Sequence[str] = ()

    def get_replacements(self) -> dict[str, _Confirm]:
        """Return the substitutes in the form that the schema editor expects.

        Each statement's key is mapped to a function that returns the SQL to run.
        """
        return {key: substitute.confirm for key, substitute in self.substitutes.items()}

    def replace(self, statements: Sequence[Statement]) -> Iterator[Statement]:
        """Yield Django's statements with the planned substitutes swapped in."""
        # As in the schema editor, a repeated statement is replaced only once.
        unused = dict(self.substitutes)
        for statement in statements:
            substitute = unused.pop(statement.key, None)
            if substitute is None:
                yield statement
                continue
            placeholders = {"table": statement.quoted_table}
            for sql in substitute.planned:
                yield Statement(sql, placeholders=placeholders, needs_no_scan=True)


type StepsToTakeover = Generator[Step | JournalUpdate | Begin, None, Takeover]
