"""Signals that ``migrate`` sends around each step, for a project's metrics.

Both have the arguments ``using`` (the alias of the database), ``migration`` (such as
"shop.0002_order", or ``None``), ``description`` and ``table`` (or ``None``). The sender
isn't public. An error in a receiver is logged, and doesn't stop the migration.
"""

from django.dispatch import Signal

__all__ = ["post_step", "pre_step"]

#: Sent before a step.
pre_step = Signal()

#: Sent after a step. It also has ``statements`` (the SQL that ran), ``duration`` (in
#: seconds), and ``error`` (the exception if the step has failed, otherwise ``None``).
post_step = Signal()
