"""Stops Python's clock, so that a time from the server's clock stands out.

``uuid4()``, the other default that differs between runs, is made predictable here too.
"""

import datetime as dt
import itertools
import os
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

from django.db.backends.base import schema
from django.db.models import Field
from django.utils import timezone

# East of Greenwich, the next day has begun.
FROZEN_TIME = dt.datetime(2001, 2, 3, 23, 30, 15, 123456, tzinfo=dt.UTC)


@contextmanager
def frozen_clock(seconds: int = 0) -> Iterator[None]:
    """Freeze ``timezone.now()``, and the clock of Django's schema editor.

    They stand still this many ``seconds`` after ``FROZEN_TIME``.
    """

    def now(tz: dt.tzinfo | None = None) -> dt.datetime:
        moment = FROZEN_TIME.astimezone(tz) + dt.timedelta(seconds=seconds)
        return moment if tz else moment.replace(tzinfo=None)

    clock = type("FrozenClock", (dt.datetime,), {"now": staticmethod(now)})
    with (
        mock.patch.object(timezone, "datetime", clock),
        mock.patch.object(schema, "datetime", clock),
    ):
        yield


@contextmanager
def frozen_defaults() -> Iterator[None]:
    """Freeze the clock whenever Django computes the value for the existing rows.

    The journal and ``django_migrations`` keep the real clock, which orders rollouts.
    """
    editor: Any = schema.BaseDatabaseSchemaEditor
    get_default = editor._effective_default

    def get_frozen_default(field: Field) -> object:
        with frozen_clock():
            return get_default(field)

    replacement = staticmethod(get_frozen_default)
    with mock.patch.object(editor, "_effective_default", replacement):
        yield


@contextmanager
def ascending_uuids() -> Iterator[None]:
    """Make ``uuid4()`` count, so that its values have a fixed place among other keys.

    A seed wouldn't do that, because Syzygy and Django don't call it equally often.
    """
    numbers = itertools.count(0xB << 124)
    source = mock.Mock(wraps=os, urandom=lambda size: next(numbers).to_bytes(size))
    # The function itself stays, because migrations name it, and Syzygy recognizes it.
    with mock.patch.object(uuid, "os", source):
        yield
