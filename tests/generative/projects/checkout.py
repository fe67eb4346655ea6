"""A generated project's files, and how to load them into this process."""

import importlib
import itertools
import shutil
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

from django.apps import apps
from django.db.migrations.graph import MigrationGraph
from django.db.migrations.loader import MigrationLoader
from django.test import override_settings

from tests.generative.projects.design import APPS
from tests.generative.projects.generate import Release

Key = tuple[str, str]


@dataclass(frozen=True)
class Checkout:
    folder: Path
    # Whether Syzygy is left out of INSTALLED_APPS.
    is_plain: bool = False

    def write_models(self, release: Release) -> None:
        for app_label, source in release.sources.items():
            app = self.folder / app_label
            (app / "migrations").mkdir(parents=True, exist_ok=True)
            (app / "migrations" / "__init__.py").touch()
            (app / "__init__.py").touch()
            (app / "models.py").write_text(source)

    def find_migrations(self) -> dict[Key, Path]:
        paths = sorted(self.folder.glob("*/migrations/0*.py"))
        return {(path.parts[-3], path.stem): path for path in paths}

    def copy_without_syzygy(self, folder: Path, *, kept: Iterable[Key]) -> Checkout:
        """Return a copy that uses plain Django, with only the ``kept`` migrations."""
        shutil.copytree(self.folder, folder)
        copy = Checkout(folder, is_plain=True)
        paths = copy.find_migrations()
        for key in paths.keys() - kept:
            paths[key].unlink()
        return copy

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Install the project's apps in this process, and forget them afterward."""
        installed_apps = APPS if self.is_plain else ["syzygy", *APPS]
        search_path = [str(self.folder), *sys.path]
        importlib.invalidate_caches()
        try:
            with (
                mock.patch.multiple(sys, path=search_path, dont_write_bytecode=True),
                override_settings(INSTALLED_APPS=installed_apps),
            ):
                yield
        finally:
            for app_label in APPS:
                apps.all_models.pop(app_label, None)
            for name in list(sys.modules):
                if name.partition(".")[0] in APPS:
                    del sys.modules[name]


def load_graph() -> MigrationGraph:
    """Return the migration graph of the project that's installed."""
    importlib.invalidate_caches()
    graph: MigrationGraph = MigrationLoader(None).graph
    return graph


def plan_each_order(graph: MigrationGraph) -> dict[tuple[str, ...], list[Key]]:
    """Return the plan for each order in which the apps can be migrated one by one.

    If several orders have the same plan, only the first is included.
    """
    plans: dict[tuple[str, ...], list[Key]] = {}
    for leaves in itertools.permutations(graph.leaf_nodes()):
        order = []
        plan: list[Key] = []
        for leaf in leaves:
            if pending := [key for key in graph.forwards_plan(leaf) if key not in plan]:
                order.append(leaf[0])
                plan += pending
        if plan not in plans.values():
            plans[tuple(order)] = plan
    return plans
