"""The possible outcomes of playing a history."""

import re
from dataclasses import dataclass
from enum import StrEnum, auto

from tests.generative.simulator.design import MODEL_NAMES


class Outcome(StrEnum):
    """The end of a history."""

    OK = auto()
    # Plain Django can't apply the migrations either. That isn't a fault.
    IMPOSSIBLE = auto()
    # A command crashed, or failed in another way than by a refusal.
    COMMAND = auto()
    # A live release can't do what its models allow.
    SERVE = auto()
    # The database accepts a row that both releases forbid.
    GAP = auto()
    # A live release doesn't read the value that was written.
    DATA = auto()
    # A large table is scanned or rewritten under a lock that the plan didn't report.
    LOCK = auto()
    # The rows or the schema differ from those of plain Django.
    ROWS = auto()
    SCHEMA = auto()

    @property
    def is_fault(self) -> bool:
        """Whether Syzygy has broken one of its guarantees."""
        return self not in {Outcome.OK, Outcome.IMPOSSIBLE}


class Stop(Exception):
    """Ends a history before its last step."""

    def __init__(self, outcome: Outcome, message: str) -> None:
        super().__init__(message)
        self.outcome = outcome


@dataclass(frozen=True)
class Result:
    """The outcome of a history, and how far it came."""

    outcome: Outcome
    message: str
    # How many rollouts were begun, and how many of them migrate --pre-deploy refused.
    rollouts: int
    refusals: int

    @property
    def signature(self) -> str:
        """The start of the message without names and numbers: it identifies a fault."""
        models = "|".join(MODEL_NAMES)
        names = rf"(shop|crm)[._][\w.]+|\b({models})[\w.]*|\"[^\"]*\"|'\w*'|\d+"
        message = re.sub(names, "_", self.message, flags=re.IGNORECASE)
        return f"{self.outcome}: {message[:90]}"
