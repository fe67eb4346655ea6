"""Freeze Python's clock so that times taken from the database server stand out.

This module also makes ``uuid4()`` predictable, since it's the other field default that
varies between runs.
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

# This is late enough in the day that it's already tomorrow in time zones east of UTC.
FROZEN_TIME = dt.datetime(2001, 2, 3, 23, 30, 15, 123456, tzinfo=dt.UTC)


@contextmanager
def frozen_clock(seconds: int = 0) -> Iterator[None]:
    """Freeze ``timezone.now()`` and the clock that Django's schema editor uses.

    Both return ``FROZEN_TIME`` plus ``seconds``.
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
    """Freeze the clock whenever Django computes a field's default for existing rows.

    The journal and ``django_migrations`` still use the real clock, because their
    timestamps determine the order of deployments.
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
    """Make ``uuid4()`` count upward so that its values sort predictably among keys.

    A seeded random generator wouldn't be enough, because Syzygy and Django don't call
    ``uuid4()`` the same number of times.
    """
    numbers = itertools.count(0xB << 124)
    source = mock.Mock(wraps=os, urandom=lambda size: next(numbers).to_bytes(size))
    # Patch the source of randomness rather than uuid4() itself, because migrations
    # refer to that function and Syzygy recognizes it.
    with mock.patch.object(uuid, "os", source):
        yield
