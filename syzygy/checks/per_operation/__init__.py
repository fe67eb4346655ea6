"""The checks on an operation, by subject. Importing a module registers its checks."""

from syzygy.checks import missing  # noqa: F401
from syzygy.checks.per_operation import backfills, data, limits, long_locks, stages  # noqa: F401
