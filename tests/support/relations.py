"""Helpers for creating related models in "shop" and tracking when they're rendered."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.db import connection, migrations, models
from django.db.models import CASCADE, ForeignKey, OneToOneField
from django.db.models.signals import class_prepared


def create(name: str, options: Any = None, bases: Any = None, **fields: Any) -> Any:
    if not bases and not any(field.primary_key for field in fields.values()):
        fields = {"id": models.AutoField(primary_key=True), **fields}
    return migrations.CreateModel(name, list(fields.items()), options, bases)


def key_to(model: str, **options: Any) -> Any:
    return OneToOneField(f"shop.{model}", CASCADE, primary_key=True, **options)


def link_to(model: str, **options: Any) -> Any:
    return ForeignKey(f"shop.{model}", CASCADE, **options)


@contextmanager
def watching_renders() -> Iterator[list[tuple[str, bool]]]:
    """Yield a list that records each time a "shop" model is rendered.

    Each entry has the model's name and whether a transaction was open at the time.
    """
    renders = []

    def receive(sender: Any, **arguments: Any) -> None:
        if sender._meta.app_label == "shop":
            renders.append((sender.__name__, connection.in_atomic_block))

    class_prepared.connect(receive)
    try:
        yield renders
    finally:
        class_prepared.disconnect(receive)
