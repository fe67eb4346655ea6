"""How a rehearsal uses its generated rows, and keeps them away from real services."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import django
import pytest
from django.apps import AppConfig
from django.core import mail
from django.core.files.storage import storages
from django.db import migrations, models
from django.db.models.functions import Cast

from syzygy import Stage
from syzygy.operations import ConvertFields
from syzygy.rehearsal import values
from tests.support.books import Books
from tests.support.commands import migrate, run
from tests.support.diagnostics import find_diagnostics, read_warnings
from tests.support.fields import char
from tests.support.marks import only_servers
from tests.support.sources import write
from tests.support.third_party import set_third_party

TASKS = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
CODE_THAT_USES_FILES_MAIL_AND_TASKS = f"""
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


def split_email_addresses(apps: Any, editor: Any) -> None:
    """Fail unless each book's address contains an "@", which generated text doesn't."""
    for book in apps.get_model("shop.Book").objects.all():
        _user, _host = book.address.split("@")


@pytest.mark.filterwarnings("ignore:.*MAILERS")
@pytest.mark.parametrize("has_mailers", [False, True])
def test_files_mail_and_tasks_are_not_real(
    books: Books, settings: Any, tmp_path: Path, has_mailers: bool
) -> None:
    """Only the real ``migrate`` has side effects.

    For each book, the migration overwrites 1.txt with the title, creates a file named
    "direct", sends an email, and enqueues a task that creates a file named "task".
    """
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
    write(
        books,
        2,
        "migrations.RunPython(code, migrations.RunPython.noop)",
        attributes="stage = Stage.PRE_DEPLOY",
        head=CODE_THAT_USES_FILES_MAIL_AND_TASKS,
    )

    assert "No problems found.\n" in run("rehearse")
    assert [path.read_text() for path in folder.iterdir()] == ["real"]
    assert not mail.outbox

    migrate()
    files = {path.name: path.read_text() for path in folder.iterdir()}
    assert files == {"1.txt": "a", "direct": "", "task": ""}
    assert len(mail.outbox) == 1


CODE_THAT_WRITES_TO_A_CALLABLE_STORAGE = """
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
    """Only the real ``migrate`` writes to the storage's folder.

    The migration saves "by_field" through the field, and opens "by_location" by its
    path.
    """
    folder = tmp_path / "private"
    folder.mkdir()
    books.deploy()
    books.insert(title="a")
    field = "models.FileField(storage=get_storage, null=True)"
    add = f'migrations.AddField("book", "scan", {field})'
    head = CODE_THAT_WRITES_TO_A_CALLABLE_STORAGE.format(folder=str(folder))
    write(
        books,
        2,
        f"{add}, migrations.RunPython(code, migrations.RunPython.noop)",
        attributes="stage = Stage.PRE_DEPLOY",
        head=head,
    )

    assert "No problems found.\n" in run("rehearse")
    assert not list(folder.iterdir())

    migrate()
    assert {path.name for path in folder.iterdir()} == {"by_field", "by_location"}


CODE_THAT_READS_STATIC_FILES = """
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
    """The scratch database replays 0002, which opens names.txt and finds admin CSS."""
    books.deploy()
    admin = AppConfig.create("django.contrib.admin.apps.SimpleAdminConfig")
    # An app with static files, which only the finders get to see.
    apps = SimpleNamespace(get_app_configs=lambda: [admin])
    books.monkeypatch.setattr("django.contrib.staticfiles.finders.apps", apps)
    settings.STATICFILES_DIRS = []
    settings.STATIC_URL = "/static/"
    settings.STATIC_ROOT = tmp_path
    (tmp_path / "names.txt").touch()
    write(
        books,
        2,
        "migrations.RunPython(code, migrations.RunPython.noop)",
        head=CODE_THAT_READS_STATIC_FILES,
    )
    migrate()
    write(books, 3, 'migrations.AddField("book", "n", models.IntegerField(null=True))')

    assert "No problems found.\n" in run("rehearse")


def test_code_that_fails_on_generated_rows_gets_an_explanation(books: Books) -> None:
    """The generated addresses don't contain an "@"."""
    books.deploy(address=char())
    books.add(migrations.RunPython(split_email_addresses, migrations.RunPython.noop))

    report = run("rehearse", status=1)

    assert "Rehearsals use generated rows" in report


def test_failure_on_generated_rows_can_be_ignored(books: Books) -> None:
    """The generated addresses don't contain an "@", so the rehearsal ends early."""
    books.deploy(address=char())
    books.add(
        migrations.RunPython(split_email_addresses, migrations.RunPython.noop),
        ignore="rehearsal",
    )

    report = run("rehearse")

    assert "No problems found. The rest of the deployment wasn't" in report


def test_registered_values_are_used_in_generated_rows(books: Books) -> None:
    """The migration splits each address at its "@", which only these values have."""
    books.deploy(address=char())
    books.add(migrations.RunPython(split_email_addresses, migrations.RunPython.noop))
    books.monkeypatch.setattr(values, "_MAKERS", {**values._MAKERS})
    values.register_values("shop.Book.address")(lambda field, number: f"{number}@b")

    report = run("rehearse")

    assert "No problems found.\n" in report


def test_third_party_code_that_fails_on_generated_rows_is_a_warning(
    books: Books,
) -> None:
    """The generated addresses don't contain an "@"."""
    books.deploy(address=char())
    set_third_party(books.monkeypatch, lambda app: app == "shop")
    books.add(migrations.RunPython(split_email_addresses, migrations.RunPython.noop))
    books.project.add("press", "0001_own", [migrations.RunSQL("", "")])

    *_, failure, omitted, outcome = run("rehearse").splitlines()

    assert "Not tested: shop.0002_step" in read_warnings(failure)
    assert '--pre-deploy" onward, as well as press.0001_own, shop.0002_step' in omitted
    assert outcome == "1 warning found. The rest of the deployment wasn't rehearsed."


def test_third_party_sql_that_fails_is_an_error(books: Books) -> None:
    books.deploy(address=char())
    set_third_party(books.monkeypatch, lambda app: app == "shop")
    books.add(migrations.RunSQL("UPDATE shop_book SET missing = 1", reverse_sql=""))
    books.project.add("press", "0001_own", [migrations.RunSQL("", "")])

    report = run("rehearse", status=1)

    assert find_diagnostics(report, "error", "rehearsal")


def create_model_with(name: str, key: models.Field) -> migrations.CreateModel:
    """Return an operation that creates a model with an ID and one more field."""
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
    """The old release doesn't know about Shelf.book, so it can't cascade to it."""
    books.deploy()
    books.add(
        create_model_with("Shelf", models.IntegerField()),
        create_model_with("Loan", models.ForeignKey("shop.Book", models.PROTECT)),
        *(
            create_model_with(name, models.OneToOneField("shop.Book", models.CASCADE))
            for name in ("Cover", "Index", "Preface", "Summary")
        ),
    )
    migrate()
    books.add(migrations.AddField("Shelf", "book", key))

    assert "The old release can't delete shop.Book rows" in run("rehearse")


def test_new_key_with_do_nothing_is_only_a_warning(books: Books) -> None:
    """The new model ``Loan`` and the unmanaged ``Report`` both refer to a book.

    With DO_NOTHING, a loan prevents the book's deletion, which is new to the old
    release.
    """
    books.deploy()
    view = create_model_with(
        "Report", models.ForeignKey("shop.Book", models.DO_NOTHING)
    )
    view.options = {"managed": False}
    loan = create_model_with("Loan", models.ForeignKey("shop.Book", models.DO_NOTHING))
    books.add(loan, view)
    books.add(migrations.AddField("Book", "n", models.IntegerField(null=True)))

    report = run("rehearse")

    assert not find_diagnostics(report, "error")
    assert "Not tested" not in report
    assert "can't delete shop.Book rows" in report


def test_existing_key_with_do_nothing_is_not_reported(books: Books) -> None:
    """``Loan`` and the unmanaged ``Report`` are deployed, and both refer to a book.

    A loan already prevents a book's deletion, so this release isn't to blame.
    """
    books.deploy()
    view = create_model_with(
        "Report", models.ForeignKey("shop.Book", models.DO_NOTHING)
    )
    view.options = {"managed": False}
    loan = create_model_with("Loan", models.ForeignKey("shop.Book", models.DO_NOTHING))
    books.add(loan, view)
    migrate()
    books.add(migrations.AddField("Book", "n", models.IntegerField(null=True)))

    report = run("rehearse")

    assert not find_diagnostics(report, "error")
    assert "Not tested" not in report
    assert "can't delete shop.Book rows" not in report


def test_required_field_with_none_as_its_default_gets_a_value(books: Books) -> None:
    """Generated books need a name, since using the default would violate NOT NULL."""
    books.deploy(name=char(default=None))
    books.add(
        create_model_with("Loan", models.OneToOneField("shop.Book", models.CASCADE))
    )

    report = run("rehearse")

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
    """The column becomes NOT NULL while the old release still leaves it empty."""
    books.deploy(name=char(null=True, default=None))
    books.add(operation, stage=Stage.PRE_DEPLOY)

    assert find_diagnostics(run("rehearse", status=1), "error")


@pytest.mark.parametrize(
    "relation",
    [
        create_model_with("Shelf", models.ManyToManyField("shop.Book")),
        create_model_with("Cover", models.OneToOneField("shop.Book", models.CASCADE)),
        migrations.CreateModel(
            "Novel",
            [
                (
                    "book_ptr",
                    models.OneToOneField(
                        "shop.Book", models.CASCADE, parent_link=True, primary_key=True
                    ),
                )
            ],
            bases=("shop.book",),
        ),
    ],
    ids=["many-to-many", "one-to-one", "child"],
)
@pytest.mark.slow
def test_rows_inserted_for_a_relation_satisfy_a_new_constraint(
    books: Books, relation: migrations.CreateModel
) -> None:
    """Each row of the other table needs its own book, which can't keep the default."""
    books.deploy(pages=models.IntegerField(default=0))
    books.add(relation)
    migrate()
    has_pages = models.CheckConstraint(condition=models.Q(pages__gt=0), name="pages")
    books.add(migrations.AddConstraint("Book", has_pages))

    assert "No problems found.\n" in run("rehearse")


@pytest.mark.slow
def test_new_constraint_that_rejects_the_old_release_is_found_despite_a_relation(
    books: Books,
) -> None:
    """The old release still inserts books with the default of 0 pages."""
    books.deploy(pages=models.IntegerField(default=0))
    books.add(create_model_with("Shelf", models.ManyToManyField("shop.Book")))
    migrate()
    has_pages = models.CheckConstraint(condition=models.Q(pages__gt=0), name="pages")
    books.add(migrations.AddConstraint("Book", has_pages), stage=Stage.PRE_DEPLOY)

    report = run("rehearse", status=1)

    assert "the old release fails to run INSERT on shop.Book." in report


@pytest.mark.parametrize("key_class", [models.ForeignKey, models.OneToOneField])
@pytest.mark.slow
def test_key_to_an_unmanaged_model_does_not_need_its_table(
    books: Books, key_class: Any
) -> None:
    """No migration creates the table for ``Legacy``."""
    books.deploy()
    legacy = create_model_with("Legacy", models.IntegerField())
    legacy.options = {"managed": False}
    key = key_class("shop.Legacy", models.DO_NOTHING, null=True, db_constraint=False)
    books.add(legacy, migrations.AddField("Book", "legacy", key))

    assert "No problems found.\n" in run("rehearse")


def read_legacy_rows(apps: Any, editor: Any) -> None:
    shelves = apps.get_model("shop.Shelf").objects.all()
    # pytest rewrites "assert" into calls that would lead the checks to read all tests.
    if not [shelf.to.to for shelf in shelves]:
        raise AssertionError("There are no shelves.")


@pytest.mark.slow
def test_key_to_an_unmanaged_model_points_to_a_row_if_its_table_exists(
    books: Books,
) -> None:
    """A migration created the table for ``Legacy`` before it became unmanaged."""
    books.deploy()
    key = models.ForeignKey("shop.Legacy", models.DO_NOTHING, db_constraint=False)
    books.add(
        create_model_with("Legacy", models.IntegerField()),
        create_model_with("Shelf", key),
    )
    books.add(migrations.AlterModelOptions("Legacy", {"managed": False}))
    migrate()
    books.add(migrations.RunPython(read_legacy_rows, migrations.RunPython.noop))

    assert "No problems found.\n" in run("rehearse")


@pytest.mark.slow
def test_conversion_that_only_loses_generated_values_passes_with_registered_ones(
    books: Books,
) -> None:
    """Real rows only have 0 or 1 in "flag", but the generated numbers are larger."""
    books.deploy(flag=models.IntegerField(default=0))
    is_set = models.Case(models.When(flag=0, then=False), default=True)
    books.add(
        migrations.AddField("Book", "is_lent", models.BooleanField(default=False)),
        ConvertFields(
            "Book",
            forwards={"is_lent": is_set},
            backwards={"flag": Cast("is_lent", models.IntegerField())},
        ),
        migrations.RemoveField("Book", "flag"),
    )

    report = run("rehearse", status=1)

    assert find_diagnostics(report, "error", "lossy-conversion")
    assert "use register_values()" in report

    books.monkeypatch.setattr(values, "_MAKERS", {**values._MAKERS})
    values.register_values("shop.Book.flag")(lambda field, number: number % 2)
    assert "No problems found.\n" in run("rehearse")


@only_servers
def test_schema_change_that_fails_on_generated_rows_passes_with_registered_ones(
    books: Books,
) -> None:
    """Real language codes have two letters, but the generated text is longer."""
    books.deploy(language=char(9))
    books.add(migrations.AlterField("Book", "language", char(2)))

    assert "use register_values()" in run("rehearse", status=1)

    books.monkeypatch.setattr(values, "_MAKERS", {**values._MAKERS})
    values.register_values("shop.Book.language")(lambda field, number: "en")
    assert "No problems found.\n" in run("rehearse")


class ColorField(models.CharField):
    """A field that only saves values such as "#123456"."""

    def get_prep_value(self, value: Any) -> Any:
        if value and not value.startswith("#"):
            raise ValueError("That isn't a color.")
        return value


@pytest.mark.slow
def test_new_field_that_rejects_generated_values_passes_with_registered_ones(
    books: Books,
) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "color", ColorField(max_length=7, null=True)))

    assert "use register_values()" in run("rehearse", status=1)

    books.monkeypatch.setattr(values, "_MAKERS", {**values._MAKERS})
    values.register_values(ColorField)(lambda field, number: f"#{number:06}")
    assert "No problems found.\n" in run("rehearse")
