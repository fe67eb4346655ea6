"""Helpers for creating related models in "shop" and tracking when they're rendered."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from django.db import connection, migrations, models
from django.db.models import CASCADE, ForeignKey, OneToOneField
from django.db.models.options import Options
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


def count_rendered_models(action: Callable[[], object]) -> int:
    """Call ``action``, and return how many "shop" model classes it builds.

    Unlike ``watching_renders()``, this doesn't affect the result: Syzygy renders more
    models if it finds a ``class_prepared`` receiver.
    """
    with patch.object(
        Options, "__init__", autospec=True, side_effect=Options.__init__
    ) as create_options:
        action()
    app_labels = [call.args[0].app_label for call in create_options.call_args_list]
    return app_labels.count("shop")


def print_models(apps: Any, editor: Any) -> None:
    """Print the fields and managers of each model that a ``RunPython`` gets."""
    for model in sorted(apps.get_models(), key=lambda model: model._meta.label):
        fields = sorted(field.name for field in model._meta.get_fields())
        managers = [type(manager).__name__ for manager in model._meta.managers]
        print(model._meta.label, fields, managers)  # noqa: T201
