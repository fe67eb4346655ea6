"""Signals sent before and after each step of ``migrate``, for collecting metrics.

Both signals are sent with these arguments:

- ``using``: the database alias.
- ``migration``: the migration's name, such as ``"shop.0002_order"``, or ``None``.
- ``description``: a description of the step.
- ``table``: the name of the table that the step works on, or ``None``.

The sender isn't part of the public API. If a receiver raises an exception, it's logged
and the migration carries on.
"""

from django.dispatch import Signal

__all__ = ["post_step", "pre_step"]

#: Sent before a step.
pre_step = Signal()

#: Sent after a step, with three extra arguments: ``statements`` (the SQL that ran),
#: ``duration`` (in seconds), and ``error`` (the exception if the step failed, or
#: ``None``).
post_step = Signal()
