"""Keep the data migrations of a rehearsal away from real files, mail and tasks.

They run on generated rows, whose keys are also those of real rows. The static files
stay real, because they are part of the code.
"""

import gc
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

import django
from django.conf import STATICFILES_STORAGE_ALIAS, settings
from django.contrib.staticfiles.finders import get_finder
from django.contrib.staticfiles.storage import StaticFilesStorage
from django.core.files.storage import FileSystemStorage, Storage
from django.db.models import FileField
from django.test.utils import override_settings

from syzygy.utils.internals import replacing, updating


@contextmanager
def scratch_services() -> Iterator[None]:
    """Inside the block, files go to a temporary folder, and mail and tasks nowhere."""
    with (
        TemporaryDirectory(prefix="syzygy_rehearsal_") as folder,
        _redirect_existing_storages(folder),
        _override_storages(folder),
        _override_mail(),
        _override_tasks(),
    ):
        yield


@contextmanager
def _redirect_existing_storages(folder: str) -> Iterator[None]:
    """Redirect the storages that fields and modules hold, which no setting reaches."""
    storages = [
        storage
        for storage in _find_instances(Storage)
        if not isinstance(storage, StaticFilesStorage)
    ]
    scratch = FileSystemStorage(folder)
    names = [name for name in vars(Storage) if not name.startswith("_")]
    methods = {name: getattr(scratch, name) for name in names}
    with ExitStack() as stack:
        for storage in storages:
            stack.enter_context(updating(vars(storage), methods))
            if isinstance(storage, FileSystemStorage):
                # The change of MEDIA_ROOT makes it compute its location again.
                stack.enter_context(updating(vars(storage), {"_location": folder}))
        # Each historical model calls a field's callable again, and gets a new storage.
        for field in _find_instances(FileField):
            if "_storage_callable" in vars(field):
                stack.enter_context(
                    replacing(field, "_storage_callable", lambda: scratch)
                )
        # The finders of static files have ordinary storages. New finders get real ones.
        get_finder.cache_clear()  # type: ignore[attr-defined]
        yield


def _find_instances(cls: type) -> list[object]:
    # Django has no registry of them. isinstance() would evaluate lazy objects.
    return [each for each in gc.get_objects() if cls in type(each).__mro__]


def _override_storages(folder: str) -> override_settings:
    # Without options, this backend uses MEDIA_ROOT.
    storage = {"BACKEND": "django.core.files.storage.FileSystemStorage"}
    storages = {
        alias: real if alias == STATICFILES_STORAGE_ALIAS else storage
        for alias, real in settings.STORAGES.items()
    }
    real_root: object = settings.MEDIA_ROOT
    return override_settings(
        MEDIA_ROOT=Path(folder) if isinstance(real_root, Path) else folder,
        STORAGES=storages,
    )


@contextmanager
def _override_mail() -> Iterator[None]:
    backend = "django.core.mail.backends.dummy.EmailBackend"
    mailers = getattr(settings, "MAILERS", None)
    if django.VERSION >= (6, 1) and mailers is not None:
        dummies = {alias: {"BACKEND": backend} for alias in mailers}
        with override_settings(MAILERS=dummies):
            yield
        return
    # Django 6.1 deprecates this setting, but MAILERS would hide the project's other
    # settings for mail.
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The EMAIL_BACKEND setting is deprecated")
        with override_settings(EMAIL_BACKEND=backend):
            yield


def _override_tasks() -> override_settings:
    """Give each alias a dummy backend that accepts the same queues."""
    if django.VERSION >= (6, 0):
        backend = "django.tasks.backends.dummy.DummyBackend"
    elif find_spec("django_tasks"):
        backend = "django_tasks.backends.dummy.DummyBackend"
    else:
        return override_settings()
    real = getattr(settings, "TASKS", {"default": {}})
    tasks = {alias: {**options, "BACKEND": backend} for alias, options in real.items()}
    return override_settings(TASKS=tasks)
