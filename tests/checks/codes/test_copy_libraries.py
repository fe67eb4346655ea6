"""``copy-then-drop`` distrusts the project's own helpers, but not installed ones."""

import os

import pytest
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.sources import write
from tests.support.sql import column

SETTINGS_FILE = "mysite/settings.py"
HELPER_FILE = "acme/text.py"
OTHER_FILE = "acme/other.py"


@pytest.mark.parametrize(
    ("checkout", "distributions", "is_library"),
    [
        ([SETTINGS_FILE], [[HELPER_FILE]], True),
        ([SETTINGS_FILE], [[HELPER_FILE, "acme/__init__.py"]], True),
        ([], [[SETTINGS_FILE], [HELPER_FILE], [OTHER_FILE]], True),
        ([SETTINGS_FILE, HELPER_FILE], [], False),
        ([SETTINGS_FILE, HELPER_FILE], [[OTHER_FILE]], False),
        # The order in which distributions are found must not matter.
        ([], [[SETTINGS_FILE, HELPER_FILE], [OTHER_FILE]], False),
        ([], [[OTHER_FILE], [SETTINGS_FILE, HELPER_FILE]], False),
    ],
    ids=[
        "namespace-library",
        "regular-library",
        "library-of-installed-project",
        "own-namespace",
        "shared-namespace",
        "installed-first",
        "installed-last",
    ],
)
def test_helper_is_a_possible_copy_unless_it_is_in_a_library(
    books: Books, checkout: list[str], distributions: list[list[str]], is_library: bool
) -> None:
    """A migration calls an untraceable helper, and the next one drops a field.

    ``checkout`` lists the files in the project's folder, and ``distributions`` lists
    those of each installed package. The helper is only trusted if it's installed
    separately from the project's settings.

    If it's trusted, the migration runs and changes the title to "A". Otherwise, it's
    refused with ``copy-then-drop``, and the title stays "a".
    """
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    code = """
from acme.text import shout

def code(apps, editor):
    books = apps.get_model("shop", "Book").objects
    for book in books.all():
        books.filter(pk=book.pk).update(title=shout(book.title))
"""
    write(books, 2, "migrations.RunPython(code)", "stage = Stage.PRE_DEPLOY", head=code)
    write(books, 3, 'migrations.RemoveField("book", "pages")')

    # Syzygy doesn't read cached functions, so it can't tell which fields this one uses.
    helper = "import functools\n@functools.cache\ndef shout(text): return text.upper()"
    project = books.project
    installed = project.folder / "site-packages"
    sources = {SETTINGS_FILE: "from tests.settings import *", HELPER_FILE: helper}
    files = {project.folder / name: sources[name] for name in checkout}
    for number, names in enumerate(distributions):
        files |= {installed / name: sources.get(name, "") for name in names}
        files[installed / f"package{number}-1.0.dist-info/RECORD"] = "\n".join(names)
    for path, text in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    done = project.run(
        "migrate",
        "--pre-deploy",
        DJANGO_SETTINGS_MODULE="mysite.settings",
        PYTHONPATH=f"{project.environment()['PYTHONPATH']}{os.pathsep}{installed}",
    )

    assert ("error[copy-then-drop]" in done.stderr) != is_library, done.stderr
    assert column("title") == (["A"] if is_library else ["a"])
