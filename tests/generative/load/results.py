"""The faults and statistics from a run."""

from collections import Counter
from dataclasses import dataclass, field


class Fault(Exception):
    """Syzygy has broken one of its guarantees."""


@dataclass
class Statistics:
    """What has happened in one or more runs, apart from faults."""

    # The requests that have written rows, and were acknowledged.
    writes: int = 0
    # How often each kind of disruption has stopped a command.
    disruptions: Counter[str] = field(default_factory=Counter)
    # The errors after which a client is expected to retry, such as deadlocks.
    client_errors: Counter[str] = field(default_factory=Counter)

    def add(self, other: Statistics) -> None:
        self.writes += other.writes
        self.disruptions += other.disruptions
        self.client_errors += other.client_errors

    def __str__(self) -> str:
        return (
            f"{self.writes} writes; disruptions: {format_counts(self.disruptions)}; "
            f"client errors: {format_counts(self.client_errors)}"
        )


def format_counts(counts: Counter[str]) -> str:
    parts = [f"{count} {name}" for name, count in sorted(counts.items())]
    return ", ".join(parts) or "none"
