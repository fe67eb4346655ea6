"""Signals that ``migrate`` sends around each step, for a project's metrics.

Both have the arguments ``using`` (the alias of the database), ``migration`` (such as
"shop.0002_order", or ``None``), ``description`` and ``table`` (or ``None``). The sender
is the class of Syzygy's executor. An error in a receiver is logged, and doesn't stop
the migration.
"""

from django.dispatch import Signal

pre_step = Signal()

# It also has "statements" (the SQL that ran), "duration" (in seconds), and "error" (the
# exception if the step has failed, otherwise None).
post_step = Signal()
