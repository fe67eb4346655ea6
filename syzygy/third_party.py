"""Tell the project's own apps and packages from those that it has installed."""

import os
import re
import sys
from functools import cache
from importlib.util import find_spec
lazy from importlib.metadata import distributions

from django.apps import apps
from django.conf import ENVIRONMENT_VARIABLE

# Matches a path inside site-packages or dist-packages, capturing that folder and the
# top-level package or module that the path belongs to.
_INSTALLED = re.compile(
    r"(?P<folder>.*[/\\](?:site|dist)-packages)[/\\](?P<package>[^/\\]+).*"
)


def is_third_party(app_label: str) -> bool:
    """Return whether an app was installed as a dependency of the project.

    That's any app in ``site-packages`` or ``dist-packages``, unless it belongs to the
    same distribution as the settings module.
    """
    app_config = apps.app_configs.get(app_label)
    if app_config is None:
        return False
    return _is_in_other_distribution(app_config.path)


def is_installed(app_label: str) -> bool:
    """Return whether an app is in ``site-packages`` or ``dist-packages``.

    Unlike :func:`is_third_party`, this includes the project's own apps if the project
    itself is installed there.
    """
    app_config = apps.app_configs.get(app_label)
    return bool(app_config and _INSTALLED.fullmatch(app_config.path))


def is_third_party_package(name: str) -> bool:
    """Return whether a top-level package or module is third-party.

    This works like :func:`is_third_party`, and doesn't import the package.
    """
    module = sys.modules.get(name)
    spec = getattr(module, "__spec__", None) if module else find_spec(name)
    if spec is None:
        return False
    if spec.origin is None:
        # A namespace package, such as "google", has folders but no file of its own.
        # If any of the folders belongs to the project, so does the package.
        folders = list(spec.submodule_search_locations or ())
        return bool(folders) and all(map(_is_in_other_distribution, folders))
    return _is_in_other_distribution(spec.origin)


def _is_in_other_distribution(path: str) -> bool:
    app = _INSTALLED.fullmatch(path)
    if app is None:
        return False
    project = _INSTALLED.fullmatch(_get_settings_path())
    if project is None:
        return True
    if app["folder"] != project["folder"]:
        return True
    owners = _find_owners(app["folder"])
    app_owners = owners.get(app["package"], {None})
    project_owners = owners.get(project["package"], {None})
    return app_owners.isdisjoint(project_owners)


def _get_settings_path() -> str:
    """Return the path of the settings module, or "" if it's unknown."""
    module_name = os.environ.get(ENVIRONMENT_VARIABLE, "")
    module = sys.modules.get(module_name)
    return getattr(module, "__file__", None) or ""


@cache
def _find_owners(folder: str) -> dict[str, set[int | None]]:
    """Map each package or module in a folder to the distributions that installed it.

    Distributions are identified by an arbitrary number. A namespace package can belong
    to several of them.
    """
    # Read the RECORD files directly, because
    # importlib.metadata.packages_distributions() takes ten times as long.
    owners: dict[str, set[int | None]] = {}
    for number, distribution in enumerate(distributions(path=[folder])):
        installed_files = distribution.read_text("RECORD") or ""
        for line in installed_files.splitlines():
            package = re.split("[/,]", line, maxsplit=1)[0]
            owners.setdefault(package, set()).add(number)
    return owners
