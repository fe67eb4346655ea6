"""What a migration still has to run after its slow work was done online."""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

from syzygy.database.backends.statements import Obstacle, Statement
from syzygy.migrate.steps.step import Begin, JournalUpdate, Step

# Returns the SQL that runs in place of one of Django's statements, or None.
_Confirm: TypeAlias = Callable[[], Iterable[str] | None]


@dataclass(frozen=True)
class Substitute:
    """The SQL that runs in place of one of Django's statements.

    ``planned`` is the SQL that the plan shows. ``confirm`` is called in the migration's
    transaction, and returns the SQL that runs. If it returns ``None``, Django's
    statement runs.
    """

    planned: list[str]
    confirm: _Confirm

    @classmethod
    def fixed(cls, statements: list[str]) -> "Substitute":
        """Return a replacement that always runs the planned statements."""
        return cls(planned=statements, confirm=statements.copy)


@dataclass(frozen=True)
class Takeover:
    """How a migration takes over prebuilt objects. By default, there are none."""

    # By the key of Django's statement.
    substitutes: Mapping[str, Substitute] = field(default_factory=dict)
    # The SQL that locks the altered tables at the start of the migration.
    lock_sql: Sequence[str] = ()
    # Raises CommandError if the prebuilt objects don't fit the tables once locked.
    check_locked_tables: Callable[[], None] = lambda: None
    # Why some of the work wasn't done online. It has no remedy if the cause is another
    # operation of the same migration.
    obstacle: Obstacle | None = None
    # Why the SQL may differ from the plan.
    caveats: Sequence[str] = ()

    def get_replacements(self) -> dict[str, _Confirm]:
        """Return the ``replacements`` for the migration's schema editor."""
        return {key: substitute.confirm for key, substitute in self.substitutes.items()}

    def replace(self, statements: Sequence[Statement]) -> Iterator[Statement]:
        """Yield the statements that the migration runs in place of Django's."""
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


StepsToTakeover: TypeAlias = Generator[Step | JournalUpdate | Begin, None, Takeover]
