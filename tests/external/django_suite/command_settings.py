"""Settings that make Django's tests use Syzygy's commands instead of Django's.

Django's runner and many of its tests replace ``INSTALLED_APPS``, so the app registry is
patched to add Syzygy each time.
"""

from collections.abc import Iterable
from typing import Any, NoReturn
from unittest import mock

from django.apps.registry import Apps, apps

from tests import settings

DATABASES = settings.DATABASES
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
SECRET_KEY = "not a secret"
TEST_RUNNER = "tests.external.django_suite.runner.ComparingRunner"
USE_TZ = False

_populate = Apps.populate
_set_available_apps = Apps.set_available_apps


def populate(registry: Apps, installed_apps: Any = None) -> None:
    if registry is apps and "syzygy" not in installed_apps:
        installed_apps = ["syzygy", *installed_apps]
    _populate(registry, installed_apps)


def set_available_apps(registry: Apps, available: Iterable[str]) -> None:
    _set_available_apps(registry, ["syzygy", *available])


def fail_at_question(*arguments: object) -> NoReturn:
    """Fail the test. Its answer would be invalid, and would be repeated for ever."""
    raise AssertionError("Syzygy asks a question that Django doesn't ask.")


mock.patch.object(Apps, "populate", populate).start()
mock.patch.object(Apps, "set_available_apps", set_available_apps).start()
mock.patch("syzygy.utils.internals.ask_for_choice", fail_at_question).start()
