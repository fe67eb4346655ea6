"""The settings, read and validated in one place, when they are needed.

Functions raise ``ImproperlyConfigured`` if the setting that they need is malformed.
"""

import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from functools import cache
from importlib.metadata import distributions
from typing import Any, NamedTuple

from django.apps import apps
from django.conf import ENVIRONMENT_VARIABLE, settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from syzygy.constants import Stage

_STAGES = {value: stage for stage in Stage for value in (stage, stage.value)}
# The folder of installed packages, and the top-level package or module in it.
_INSTALLED = re.compile(r"(.*[/\\](?:site|dist)-packages)[/\\]([^/\\]+).*")


class _Setting(NamedTuple):
    """A setting. ``accepts`` validates its value or, for a dictionary, each value in it.

    The documentation shows the ``text`` and the ``example``.
    """

    default: object
    accepts: Callable[[object], bool]
    example: str
    text: str


def _is_stage(value: object) -> bool:
    return isinstance(value, (Stage, str)) and value in _STAGES


def _is_timeout(value: object) -> bool:
    if value is None:
        return True
    if isinstance(value, bool):  # It is a subclass of int.
        return False
    return isinstance(value, int | float) and value > 0


def _is_delay(value: object) -> bool:
    return value is None or (isinstance(value, timedelta) and value >= timedelta(0))


def _is_size(value: object) -> bool:
    return value is None or (type(value) is int and value >= 0)


def _is_function(path: object) -> bool:
    if not isinstance(path, str):
        return path is None
    try:
        return callable(import_string(path))
    except ImportError:
        return False


SETTINGS = {
    "MIGRATION_STAGES_OVERRIDE": _Setting(
        {},
        _is_stage,
        '{"blog": Stage.POST_DEPLOY, "shop.0042_name": Stage.PRE_DEPLOY}',
        "The stage of all migrations of an app, or of one migration. It overrides the stage that "
        "the migration declares.",
    ),
    "MIGRATION_STAGES_FALLBACK": _Setting(
        {},
        _is_stage,
        '{"blog": Stage.POST_DEPLOY}',
        "The stage of migrations for which no stage is safe. The keys are app labels or "
        "migrations, as in ``MIGRATION_STAGES_OVERRIDE``. Use it only if the old release doesn't "
        "use the tables and columns that these migrations change.",
    ),
    "MIGRATION_STAGES_BASELINE": _Setting(
        {},
        lambda value: isinstance(value, str),
        '{"blog": "0042_name"}',
        "The last migration of each app that was deployed before the project used Syzygy. The "
        "checks skip all migrations up to it. Set it once, and don't change it.",
    ),
    "MIGRATION_THIRD_PARTY_STAGES_FALLBACK": _Setting(
        Stage.PRE_DEPLOY,
        lambda value: value is None or _is_stage(value),
        "Stage.POST_DEPLOY",
        "The same fallback for all third-party apps. The default is ``Stage.PRE_DEPLOY``. With "
        "``None``, ``migrate --pre-deploy`` refuses such migrations.",
    ),
    "MIGRATION_LOCK": _Setting(
        True,
        lambda value: isinstance(value, bool),
        "False",
        "Whether ``migrate`` takes a lock, so that one process at a time migrates a database. It "
        "also covers the work locks of ``backfill``. Turn it off only if a proxy in front of the "
        "database can't hold a lock.",
    ),
    "MIGRATION_LOCK_TIMEOUT": _Setting(
        None,
        _is_timeout,
        "0.5  # seconds",
        "How long a statement of a migration waits for a table lock before it times out and is "
        "retried. The default is 0.2 seconds on PostgreSQL, and 1 second on MySQL and MariaDB. "
        "With ``None`` the statement waits as long as the database allows, and all later queries "
        "of the table queue behind it.",
    ),
    "MIGRATION_ONLINE_DDL": _Setting(
        True,
        lambda value: isinstance(value, bool),
        "False",
        "Whether ``migrate`` builds indexes, validates constraints and changes types :doc:`online "
        "<traffic>`. ``False`` leaves Django's statements as they are.",
    ),
    "MIGRATION_LONG_LOCK_LIMIT": _Setting(
        50_000_000,
        _is_size,
        "200_000_000  # bytes",
        "The size of a table's rows above which ``migrate`` refuses a :ref:`long lock "
        "<long-locks>`. The default is 50 MB, which takes about a second to rewrite. With "
        "``None``, it only warns.",
    ),
    "MIGRATION_DROP_DELAY": _Setting(
        None,
        _is_delay,
        "datetime.timedelta(days=7)",
        "How long after a rollout ``migrate`` :doc:`keeps the columns and tables <drop-delay>` "
        "that the rollout has removed. By default, they are dropped immediately.",
    ),
    "MIGRATION_BACKFILL_PAUSE": _Setting(
        None,
        _is_function,
        '"shop.database.get_pause"',
        "The dotted path of a function that throttles :doc:`backfills <backfill>`. It is called "
        "with the connection before each batch, and returns how many seconds to wait, or 0 to "
        "continue. By default, backfills slow down while a :doc:`replica <replicas>` lags. With "
        "``None`` they never pause.",
    ),
    # get_quorum_backend() validates these two, by instantiating the backend.
    "MIGRATION_QUORUM_BACKEND": _Setting(
        None,
        lambda _: True,
        '{"backend": "syzygy.quorum.backends.cache.CacheQuorum", "alias": "shared"}',
        "How the clusters of ``migrate --quorum`` find each other: here in the cache ``shared``. "
        "Any client that can write to that cache can run code in ``migrate``.",
    ),
    "MIGRATE_QUORUM_BACKEND": _Setting(
        None, lambda _: True, "None", "The older name of ``MIGRATION_QUORUM_BACKEND``."
    ),
}


def get(name: str) -> Any:
    """Return the value of a setting, or its default."""
    setting = SETTINGS[name]
    value = getattr(settings, name, setting.default)
    if not isinstance(setting.default, dict):
        if not setting.accepts(value):
            raise _make_error(name, value)
        return value
    if not isinstance(value, Mapping):
        raise _make_error(name, value)
    invalid_items = {
        key: item
        for key, item in value.items()
        if not isinstance(key, str) or not setting.accepts(item)
    }
    if invalid_items:
        raise _make_error(name, invalid_items)
    return value


def _make_error(name: str, value: object) -> ImproperlyConfigured:
    example = SETTINGS[name].example
    return ImproperlyConfigured(
        f"{name} can't be {value!r}. Write, for example: {name} = {example}"
    )


def is_set(name: str) -> bool:
    """Return whether the project has a setting. For some, ``None`` differs from the default."""
    return hasattr(settings, name)


def find_malformed() -> Iterator[str]:
    """Yield an error message for each setting whose value is malformed."""
    for name in SETTINGS:
        try:
            get(name)
        except ImproperlyConfigured as error:
            yield str(error)


def _find_stage(setting: str, app_label: str, name: str) -> Stage | None:
    stages = get(setting)
    stage_of_app = stages.get(app_label)
    stage = stages.get(f"{app_label}.{name}", stage_of_app)
    return _STAGES.get(stage)


def get_override(app_label: str, name: str) -> Stage | None:
    """Return the stage that the settings give to a migration in place of its own."""
    return _find_stage("MIGRATION_STAGES_OVERRIDE", app_label, name)


def get_fallback(app_label: str, name: str) -> Stage | None:
    """Return the stage that the settings give to a migration if its own is ambiguous."""
    stage = _find_stage("MIGRATION_STAGES_FALLBACK", app_label, name)
    if stage is None and is_third_party(app_label):
        return _STAGES.get(get("MIGRATION_THIRD_PARTY_STAGES_FALLBACK"))
    return stage


def get_named_migrations() -> Iterator[tuple[str, str, str]]:
    """Yield each app or migration in the settings: the setting, the app label, the name or ""."""
    for setting in ("MIGRATION_STAGES_OVERRIDE", "MIGRATION_STAGES_FALLBACK"):
        for key in get(setting):
            app_label, _, name = key.partition(".")
            yield setting, app_label, name
    for app_label, name in get("MIGRATION_STAGES_BASELINE").items():
        yield "MIGRATION_STAGES_BASELINE", app_label, name


def is_third_party(app_label: str) -> bool:
    """Whether the app was installed from another distribution than the settings module."""
    app_config = apps.app_configs.get(app_label)
    app_match = _INSTALLED.fullmatch(app_config.path if app_config else "")
    if app_match is None:
        return False
    settings_module = sys.modules.get(os.environ.get(ENVIRONMENT_VARIABLE, ""))
    settings_path = getattr(settings_module, "__file__", None) or ""
    project_match = _INSTALLED.fullmatch(settings_path)
    if project_match is None:
        return True
    app_folder, app_package = app_match.groups()
    project_folder, project_package = project_match.groups()
    if app_folder != project_folder:
        return True
    owners = _find_owners(app_folder)
    return owners.get(app_package) != owners.get(project_package)


@cache
def _find_owners(folder: str) -> dict[str, int]:
    """Map each package or module in a folder to a number that identifies its distribution."""
    # importlib.metadata.packages_distributions() takes ten times as long.
    owners = {}
    for number, distribution in enumerate(distributions(path=[folder])):
        installed_files = distribution.read_text("RECORD") or ""
        for line in installed_files.splitlines():
            package = re.split("[/,]", line, maxsplit=1)[0]
            owners[package] = number
    return owners


def get_quorum_backend() -> Any:
    """Return a new instance of the backend of ``migrate --quorum``; None if none is set.

    The setting is the path of a class, or a dictionary with the path as ``"backend"``
    and the arguments of that class.
    """
    value = get("MIGRATION_QUORUM_BACKEND") or get("MIGRATE_QUORUM_BACKEND")
    if value is None:
        return None
    options = dict(value) if isinstance(value, Mapping) else {"backend": value}
    path = str(options.pop("backend", None))
    try:
        return import_string(path)(**options)
    except (ImportError, TypeError, ValueError, ImproperlyConfigured) as error:
        message = f"MIGRATION_QUORUM_BACKEND: can't build {path}: {error}"
        raise ImproperlyConfigured(message) from error
