"""The checks on an operation, by subject. Importing a module registers its checks."""

from syzygy.lint import missing  # noqa: F401
from syzygy.lint.checks import backfills, data, limits, long_locks, stages  # noqa: F401
