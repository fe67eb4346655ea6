"""Stop rehearsed data migrations from touching real files, email, and task queues.

The migrations run on generated rows whose primary keys may also belong to real rows.
For example, a migration that writes ``invoices/<pk>.pdf`` for each row could overwrite
a real invoice. Static files aren't redirected, since they're part of the code.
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
    """Redirect file storage to a temporary directory, and discard email and tasks."""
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
    """Redirect storage instances that fields and modules have already created.

    Overriding the settings has no effect on these.
    """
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
                # Set _location too, since the storage recomputes its location from it
                # when MEDIA_ROOT is overridden.
                stack.enter_context(updating(vars(storage), {"_location": folder}))
        # If a field's storage is a callable, each historical model calls it again and
        # gets a new instance, so replace the callable too.
        for field in _find_instances(FileField):
            if "_storage_callable" in vars(field):
                stack.enter_context(
                    replacing(field, "_storage_callable", lambda: scratch)
                )
        # Static file finders use ordinary storages, which were just redirected. Clear
        # the cache so that new finders are created with real ones.
        get_finder.cache_clear()  # type: ignore[attr-defined]
        yield


def _find_instances(cls: type) -> list[object]:
    # Django doesn't keep track of these instances, so ask the garbage collector. Avoid
    # isinstance(), which would evaluate lazy objects.
    return [obj for obj in gc.get_objects() if cls in type(obj).__mro__]


def _override_storages(folder: str) -> override_settings:
    # Without OPTIONS, FileSystemStorage saves files in MEDIA_ROOT, which is pointed at
    # the temporary folder below.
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
    # Use EMAIL_BACKEND even though Django 6.1 deprecates it. Defining MAILERS instead
    # would hide the project's other email settings.
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The EMAIL_BACKEND setting is deprecated")
        with override_settings(EMAIL_BACKEND=backend):
            yield


def _override_tasks() -> override_settings:
    """Replace each task backend with a dummy that accepts the same queues."""
    if django.VERSION >= (6, 0):
        backend = "django.tasks.backends.dummy.DummyBackend"
    elif find_spec("django_tasks"):
        backend = "django_tasks.backends.dummy.DummyBackend"
    else:
        return override_settings()
    real = getattr(settings, "TASKS", {"default": {}})
    tasks = {alias: {**options, "BACKEND": backend} for alias, options in real.items()}
    return override_settings(TASKS=tasks)
