"""Find and load migrations for the system checks, importing as little as possible."""

from collections.abc import Collection
from importlib.util import find_spec
from pkgutil import iter_modules

from django.db.migrations.loader import MigrationLoader


class PartialLoader(MigrationLoader):
    """Loads only the given apps' migrations, ignoring dependencies on other apps."""

    def __init__(self, app_labels: Collection[str]) -> None:
        self._app_labels = app_labels
        super().__init__(None)

    def migrations_module(self, app_label: str) -> tuple[str | None, bool]:  # type: ignore[override]
        """Return an app's migrations package, or no package if the app is excluded."""
        if app_label not in self._app_labels:
            # Act as if the app's migrations were disabled in MIGRATION_MODULES.
            return None, True
        return super().migrations_module(app_label)

    def check_key(
        self, key: tuple[str, str], current_app: str
    ) -> tuple[str, str] | None:
        """Resolve a dependency, or return ``None`` if it's on an excluded app."""
        app_label, _ = key
        if app_label not in self._app_labels:
            return None
        return super().check_key(key, current_app)


def find_migrations(app_label: str) -> list[str]:
    """Return the names of an app's migrations, without importing them."""
    package, _ = MigrationLoader.migrations_module(app_label)
    if not package:
        return []
    try:
        spec = find_spec(package)
    except ModuleNotFoundError:
        return []
    if spec is None or not spec.submodule_search_locations:
        return []
    # Django's loader ignores the same modules.
    return [
        module.name
        for module in iter_modules(spec.submodule_search_locations)
        if not module.ispkg and not module.name.startswith(("_", "~"))
    ]
