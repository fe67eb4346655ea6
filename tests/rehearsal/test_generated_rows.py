"""What a rehearsal does with its generated rows, and what it keeps away from them."""

from __future__ import annotations

from contextlib import suppress
from io import StringIO
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import django
import pytest
from django.apps import AppConfig
from django.core import mail
from django.core.files.storage import storages
from django.core.management import call_command
from django.db import migrations, models

from syzygy.rehearsal import values
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import find_diagnostics, read_warnings
from tests.support.fields import char
from tests.support.sources import write

RUN = "m.RunPython(code, m.RunPython.noop)"
TASKS = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
USES_SERVICES = f"""
from django.conf import settings
from django.core import mail
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage, storages
from {TASKS} import task

private = storages["private"]
folder = settings.MEDIA_ROOT

@task(backend="other", queue_name="slow")
def touch():
    (folder / "task").touch()

def code(apps, editor):
    for book in apps.get_model("shop.Book").objects.all():
        for storage in default_storage, storages["private"], private, book.scan.storage:
            storage.delete("1.txt")
            storage.save("1.txt", ContentFile(book.title))
        (settings.MEDIA_ROOT / "direct").touch()
        mail.send_mail("Hello", "", "a@example.com", ["b@example.com"])
        touch.enqueue()
"""
NEEDS_ADDRESS = """
def code(apps, editor):
    for book in apps.get_model("shop.Book").objects.all():
        user, host = book.address.split("@")
"""


def call_rehearse(*arguments: str) -> str:
    output = StringIO()
    with suppress(SystemExit):
        call_command("rehearse", *arguments, stdout=output)
    return output.getvalue()


@pytest.mark.filterwarnings("ignore:.*MAILERS")
@pytest.mark.parametrize("has_mailers", [False, True])
def test_files_mail_and_tasks_are_not_real(
    books: Books, settings: Any, tmp_path: Path, has_mailers: bool
) -> None:
    folder = settings.MEDIA_ROOT = tmp_path / "media"
    folder.mkdir()
    (folder / "1.txt").write_text("real")
    storage = {
        "BACKEND": "django.core.files.storage.FileSystemStorage",
        "OPTIONS": {"location": str(folder)},
    }
    settings.STORAGES = {"default": storage, "private": storage}
    immediate = {"BACKEND": f"{TASKS}.backends.immediate.ImmediateBackend"}
    settings.TASKS = {"default": immediate, "other": {**immediate, "QUEUES": ["slow"]}}
    if has_mailers:
        backend = "django.core.mail.backends.locmem.EmailBackend"
        settings.MAILERS = {"default": {"BACKEND": backend}}
    books.deploy(scan=models.FileField(storage=storages["private"]))
    books.insert(title="a", scan="")
    write(books, 2, RUN, head=USES_SERVICES)

    assert "No problems found.\n" in call_rehearse()
    assert [path.read_text() for path in folder.iterdir()] == ["real"]
    assert not mail.outbox

    migrate()
    files = {path.name: path.read_text() for path in folder.iterdir()}
    assert files == {"1.txt": "a", "direct": "", "task": ""}
    assert len(mail.outbox) == 1


CALLABLE_STORAGE = """
from django.core.files.base import ContentFile
from django.core.files.storage import FileSystemStorage

def get_storage():
    return FileSystemStorage({folder!r})

existing = get_storage()

def code(apps, editor):
    for book in apps.get_model("shop.Book").objects.all():
        book.scan.save("by_field", ContentFile(""))
        open(existing.location + "/by_location", "w").close()
"""


def test_callable_storage_and_location_are_not_real(
    books: Books, tmp_path: Path
) -> None:
    folder = tmp_path / "private"
    folder.mkdir()
    books.deploy()
    books.insert(title="a")
    add = 'm.AddField("book", "scan", models.FileField(storage=get_storage, null=True))'
    head = CALLABLE_STORAGE.format(folder=str(folder))
    write(books, 2, f"{add}, {RUN}", head=head)
    assert "No problems found.\n" in call_rehearse()
    assert not list(folder.iterdir())
    migrate()
    assert {path.name for path in folder.iterdir()} == {"by_field", "by_location"}


READS_STATIC_FILES = """
from django.contrib.staticfiles import finders
from django.contrib.staticfiles.storage import staticfiles_storage
from django.core.files.storage import storages

existing = storages["staticfiles"]
finders.find("admin/css/base.css")

def code(apps, editor):
    for storage in staticfiles_storage, existing:
        storage.open("names.txt").close()
    assert finders.find("admin/css/base.css")
"""


def test_static_files_are_real(books: Books, settings: Any, tmp_path: Path) -> None:
    books.deploy()
    admin = AppConfig.create("django.contrib.admin.apps.SimpleAdminConfig")
    # An app with static files, which only the finders get to see.
    apps = SimpleNamespace(get_app_configs=lambda: [admin])
    books.monkeypatch.setattr("django.contrib.staticfiles.finders.apps", apps)
    settings.STATICFILES_DIRS = []
    settings.STATIC_URL = "/static/"
    settings.STATIC_ROOT = tmp_path
    (tmp_path / "names.txt").touch()
    write(books, 2, RUN, head=READS_STATIC_FILES)
    migrate()
    write(books, 3, 'm.AddField("book", "n", models.IntegerField(null=True))')
    assert "No problems found.\n" in call_rehearse()


def test_own_migration_is_told_that_the_rows_are_generated(books: Books) -> None:
    books.deploy(address=char())
    write(books, 2, RUN, head=NEEDS_ADDRESS)
    assert "Rehearsals use generated rows" in call_rehearse()

    write(books, 2, RUN, "# syzygy: ignore[rehearsal]", NEEDS_ADDRESS)
    assert "No problems found. The rest of the deployment wasn't" in call_rehearse()

    write(books, 2, RUN, head=NEEDS_ADDRESS)
    books.monkeypatch.setattr(values, "_MAKERS", {**values._MAKERS})
    values.register_values("shop.Book.address")(lambda field, number: f"{number}@b")
    assert "No problems found.\n" in call_rehearse()


def test_third_party_code_that_fails_is_not_tested(books: Books) -> None:
    books.deploy(address=char())
    books.monkeypatch.setattr("syzygy.conf.is_third_party", lambda app: app == "shop")
    write(books, 2, RUN, head=NEEDS_ADDRESS)
    books.project.add("press", "0001_own", [migrations.RunSQL("", "")])
    *_, failure, omitted, outcome = call_rehearse().splitlines()
    assert "Not tested: shop.0002_step" in read_warnings(failure)
    assert '--pre-deploy" onward, as well as press.0001_own, shop.0002_step' in omitted
    assert outcome == "1 warning found. The rest of the deployment wasn't rehearsed."

    write(books, 2, 'm.RunSQL("UPDATE shop_book SET missing = 1", "")')
    assert find_diagnostics(call_rehearse(), "error", "rehearsal")


def make_model(name: str, key: models.Field) -> migrations.CreateModel:
    return migrations.CreateModel(
        name, [("id", models.AutoField(primary_key=True)), ("to", key)]
    )


@pytest.mark.parametrize(
    "key",
    [
        models.ForeignKey("shop.Book", models.CASCADE, null=True),
        models.OneToOneField("shop.Book", models.CASCADE, null=True),
        models.ManyToManyField("shop.Book"),
    ],
    ids=lambda key: type(key).__name__,
)
def test_prevented_deletion_is_found_among_many_relations(
    books: Books, key: models.Field
) -> None:
    books.deploy()
    books.add(
        make_model("Shelf", models.IntegerField()),
        make_model("Loan", models.ForeignKey("shop.Book", models.PROTECT)),
        *(
            make_model(name, models.OneToOneField("shop.Book", models.CASCADE))
            for name in ("Cover", "Index", "Preface", "Summary")
        ),
    )
    migrate()
    books.add(migrations.AddField("Shelf", "book", key))
    assert "The old release can't delete shop.Book rows" in call_rehearse()


@pytest.mark.parametrize("is_deployed", [False, True])
def test_key_with_do_nothing_is_no_problem(books: Books, is_deployed: bool) -> None:
    books.deploy()
    view = make_model("Report", models.ForeignKey("shop.Book", models.DO_NOTHING))
    view.options = {"managed": False}
    loan = make_model("Loan", models.ForeignKey("shop.Book", models.DO_NOTHING))
    books.add(loan, view)
    if is_deployed:
        migrate()
    books.add(migrations.AddField("Book", "n", models.IntegerField(null=True)))
    report = call_rehearse()
    assert not find_diagnostics(report, "error")
    assert "Not tested" not in report
    assert ("can't delete shop.Book rows" in report) is not is_deployed


def test_required_field_with_none_as_its_default_gets_a_value(books: Books) -> None:
    books.deploy(name=char(default=None))
    books.add(make_model("Loan", models.OneToOneField("shop.Book", models.CASCADE)))
    report = call_rehearse()
    assert not find_diagnostics(report, "error")
    assert "Not tested" not in report


@pytest.mark.parametrize(
    "operation",
    [
        migrations.AddField("Book", "code", char(default=None)),
        migrations.AlterField("Book", "name", char(default=None)),
    ],
)
def test_none_as_a_default_gives_the_old_release_no_value(
    books: Books, operation: Any
) -> None:
    books.deploy(name=char(null=True, default=None))
    books.add_pre_deploy(operation)
    assert find_diagnostics(call_rehearse(), "error")
