"""The checks find a loss in one of the project's helpers, however it's imported."""

import re

import pytest
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.commands import roll_out
from tests.support.sources import write
from tests.support.sql import column

HELPERS = """
import secrets as source
from django.db import transaction
from django.db.models import F
from acme.api import load

EMPTY = "DELETE FROM shop_book"

def resave(apps, editor):
    for book in load(apps):
        book.pages += 1
        book.save()

def empty(apps, editor):
    editor.execute(EMPTY)

@transaction.atomic
def resave_locked(apps, editor):
    for book in load(apps).select_for_update():
        book.pages += 1
        book.save()

def update(apps, editor):
    load(apps).update(pages=F("pages") + 1)

def draw():
    return source.choice(range(10000))

def four():
    return 4
"""
API = """
lazy from .helpers import draw, empty, four, resave, resave_locked, update

def load(apps):
    return apps.get_model("shop", "Book").objects.all()
"""
# A statement for the top of the file, one for the function, and the helper's name.
each_import = pytest.mark.parametrize(
    ("outside", "inside", "name"),
    [
        ("from acme.helpers import {0}", "pass", "{0}"),
        ("import acme.helpers", "pass", "acme.helpers.{0}"),
        ("lazy from acme.helpers import {0}", "pass", "{0}"),
        ("lazy from acme import helpers", "pass", "helpers.{0}"),
        ("lazy import acme.helpers", "pass", "acme.helpers.{0}"),
        ("from acme import api", "pass", "api.{0}"),
        ("", "from acme.helpers import {0}", "{0}"),
        ("", "from acme.helpers import {0} as helper", "helper"),
        ("import acme.helpers as _", "from acme.helpers import {0}", "{0}"),
        ("", "import acme.helpers as module", "module.{0}"),
        ("", "from acme.api import {0}", "{0}"),
        ("", "from acme.folder import api", "api.{0}"),
        ("", "from acme.everything import {0}", "{0}"),
    ],
    ids=[
        "eager",
        "dotted",
        "lazy",
        "lazy-module",
        "lazy-dotted",
        "lazy-reexport",
        "inside",
        "inside-alias",
        "inside-loaded",
        "inside-module",
        "inside-reexport",
        "inside-namespace-package",
        "inside-star",
    ],
)


@pytest.fixture
def books_with_helpers(books: Books) -> Books:
    """A deployed project with a one-page book, and the package ``acme``."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="Emma", pages=1)
    package = books.project.folder / "acme"
    (package / "folder").mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "helpers.py").write_text(HELPERS)
    (package / "api.py").write_text(API)
    (package / "everything.py").write_text("from .helpers import *\nfrom json import *")
    (package / "folder" / "api.py").write_text(
        "from ..helpers import draw, empty, four, resave, resave_locked, update"
    )
    return books


def add_post_deploy_code(books: Books, outside: str, inside: str, name: str) -> None:
    code = f"{outside}\ndef code(apps, editor):\n  {inside}\n  {name}(apps, editor)"
    stage = "stage = Stage.POST_DEPLOY"
    write(books, 2, "migrations.RunPython(code)", stage, head=code)


def add_pin(books: Books, outside: str, inside: str, call: str) -> None:
    code = f"{outside}\ndef pick():\n  {inside}\n  return {call}"
    field = "models.IntegerField(default=pick)"
    write(books, 2, f'migrations.AddField("book", "pin", {field})', head=code)


@each_import
@pytest.mark.parametrize(
    ("helper", "code"), [("resave", "stale-save"), ("empty", "emptied-table")]
)
def test_helper_that_loses_writes_is_refused(
    books_with_helpers: Books,
    outside: str,
    inside: str,
    name: str,
    *,
    helper: str,
    code: str,
) -> None:
    parts = [part.format(helper) for part in (outside, inside, name)]
    add_post_deploy_code(books_with_helpers, *parts)

    done = books_with_helpers.project.run("migrate", "--pre-deploy")

    assert f"error[{code}]" in done.stderr


@each_import
@pytest.mark.parametrize("helper", ["update", "resave_locked"])
def test_safe_helper_is_applied_whatever_else_its_module_defines(
    books_with_helpers: Books, outside: str, inside: str, name: str, helper: str
) -> None:
    parts = [part.format(helper) for part in (outside, inside, name)]
    add_post_deploy_code(books_with_helpers, *parts)

    before = books_with_helpers.project.run("migrate", "--pre-deploy")
    after = books_with_helpers.project.run("migrate")

    assert (before.returncode, after.returncode) == (0, 0), before.stderr + after.stderr
    assert column("pages") == [2]


@pytest.mark.parametrize(
    ("outside", "inside"),
    [
        ("from jobs import run", "pass"),
        ("", "from jobs import run"),
        ("import jobs as _", "from jobs import run"),
    ],
    ids=["eager", "inside", "inside-loaded"],
)
@pytest.mark.parametrize(
    "definition",
    ["@cache\ndef run", "@lru_cache(maxsize=1)\ndef run", "def run[T]"],
    ids=["cache", "lru_cache", "generic"],
)
@pytest.mark.parametrize(
    ("helper", "errors", "pages"),
    [
        ("resave", ["stale-save"], 1),
        ("empty", ["emptied-table"], 1),
        ("update", [], 2),
        ("resave_locked", [], 2),
    ],
)
def test_cached_or_generic_helper_is_read_like_any_other(
    books_with_helpers: Books,
    outside: str,
    inside: str,
    definition: str,
    *,
    helper: str,
    errors: list[str],
    pages: int,
) -> None:
    project = books_with_helpers.project
    (project.folder / "jobs.py").write_text(
        f"from functools import cache, lru_cache\nfrom acme.helpers import {helper}\n"
        f"{definition}(apps, editor): {helper}(apps, editor)"
    )
    add_post_deploy_code(books_with_helpers, outside, inside, "run")

    done = project.run("migrate", "--pre-deploy")
    if not done.returncode:
        project.run("migrate")

    assert re.findall(r"error\[(.+?)\]", done.stderr) == errors
    assert column("pages") == [pages]


CACHED_LOOKUP = """
import secrets
from functools import cache

@cache
def get_book(apps, title):
    books = apps.get_model("shop", "Book").objects
    book, created = books.get_or_create(title=title)
    if created:
        book.pages = 2
        book.save()
    return book

@cache
def get_pin():
    return 4 or secrets.randbelow(10000)
"""


@pytest.mark.parametrize(
    ("stage", "statement", "pages"),
    [
        ("PRE_DEPLOY", "get_book(apps, 'Dune')", [1, 2]),
        ("POST_DEPLOY", "books.update(pages=3); get_book.cache_clear()", [3]),
    ],
    ids=["seed", "cleared"],
)
def test_cached_lookup_that_saves_its_new_row_is_applied(
    books_with_helpers: Books, stage: str, statement: str, pages: list[int]
) -> None:
    code = f"""{CACHED_LOOKUP}
def code(apps, editor):
    books = apps.get_model("shop", "Book").objects
    {statement}
"""
    operation = "migrations.RunPython(code)"
    write(books_with_helpers, 2, operation, f"stage = Stage.{stage}", head=code)

    before = books_with_helpers.project.run("migrate", "--pre-deploy")
    after = books_with_helpers.project.run("migrate")

    assert (before.returncode, after.returncode) == (0, 0), before.stderr + after.stderr
    assert column("pages") == pages


def test_default_that_is_cached_is_meant_to_be_shared(books: Books) -> None:
    books.deploy()
    books.insert(title="Emma")
    (books.project.folder / "lookup.py").write_text(CACHED_LOOKUP)
    add_pin(books, "import lookup as _", "from lookup import get_pin", "get_pin()")

    done = books.project.run("migrate", "--pre-deploy")

    assert done.returncode == 0, done.stderr
    assert column("pin") == [4]


@each_import
def test_default_with_a_random_helper_is_refused(
    books_with_helpers: Books, outside: str, inside: str, name: str
) -> None:
    parts = [part.format("draw") for part in (outside, inside, f"{name}()")]
    add_pin(books_with_helpers, *parts)

    done = books_with_helpers.project.run("migrate", "--pre-deploy")

    assert "error[shared-default]" in done.stderr


@each_import
def test_default_with_a_constant_helper_is_applied(
    books_with_helpers: Books, outside: str, inside: str, name: str
) -> None:
    parts = [part.format("four") for part in (outside, inside, f"{name}()")]
    add_pin(books_with_helpers, *parts)

    done = books_with_helpers.project.run("migrate", "--pre-deploy")

    assert done.returncode == 0, done.stderr
    assert column("pin") == [4]


@pytest.mark.parametrize(
    ("statement", "call"),
    [
        ("from secrets import choice", "choice(range(10000))"),
        ("from secrets import randbelow as draw", "draw(10000)"),
        ("from hashlib import md5", "int(md5(b'now').hexdigest()[:3], 16)"),
        ("from random import getrandbits as draw", "draw(16)"),
        ("from uuid import uuid4 as draw", "draw().int % 10000"),
        ("import secrets as source", "source.choice(range(10000))"),
    ],
)
def test_random_function_of_a_library_is_refused_under_any_name(
    books: Books, statement: str, call: str
) -> None:
    books.deploy()
    add_pin(books, statement, "pass", call)

    done = books.project.run("migrate", "--pre-deploy")

    assert "error[shared-default]" in done.stderr


DICE = """
from functools import partial
from secrets import choice
from django.utils.functional import LazyObject

class Die:
    def roll(self): return choice(range(6))
    def count_sides(self): return 6

class Settings(LazyObject):
    def _setup(self):
        print("Evaluating the settings.")
        self._wrapped = Die()

roll = partial(choice, range(6))
settings = Settings()
"""


@pytest.mark.parametrize(
    ("outside", "inside", "call", "is_refused"),
    [
        ("from dice import Die", "pass", "Die().roll()", True),
        ("", "from dice import roll", "roll()", True),
        ("from dice import settings", "pass", "settings.count_sides()", False),
        ("", "from dice import Die", "Die().count_sides()", False),
        ("import dice as _", "from dice import Die", "Die().count_sides()", False),
        ("", "import redis", "redis.Redis and 6", False),
    ],
)
def test_default_that_uses_an_object_is_refused_for_its_random_methods(
    books: Books, outside: str, inside: str, call: str, is_refused: bool
) -> None:
    books.deploy()
    books.insert(title="Emma")
    (books.project.folder / "dice.py").write_text(DICE)
    add_pin(books, outside, inside, call)

    done = books.project.run("migrate", "--pre-deploy")

    if is_refused:
        assert "error[shared-default]" in done.stderr
    else:
        assert done.returncode == 0, done.stderr
        assert column("pin") == [6]


def test_imported_lazy_object_is_not_evaluated(books: Books) -> None:
    books.deploy()
    (books.project.folder / "dice.py").write_text(DICE)
    load = "import dice as _"
    add_post_deploy_code(books, load, "from dice import settings", "settings")

    done = books.project.run("migrate", "--pre-deploy")

    assert done.returncode == 0, done.stderr
    assert "Evaluating" not in done.stdout


def test_module_may_replace_itself_with_an_object(books: Books) -> None:
    books.deploy()
    books.insert(title="Emma")
    (books.project.folder / "conf.py").write_text(
        "import sys, types; sys.modules[__name__] = types.SimpleNamespace(PIN=4)"
    )
    add_pin(books, "import conf as _", "from conf import PIN", "PIN")

    done = books.project.run("migrate", "--pre-deploy")

    assert done.returncode == 0, done.stderr
    assert column("pin") == [4]


@pytest.mark.parametrize(
    "use", ["resave.delay", "models.signals.post_save.disconnect(resave) or print"]
)
def test_helper_that_is_only_queued_or_disconnected_is_accepted(
    books_with_helpers: Books, use: str
) -> None:
    add_post_deploy_code(books_with_helpers, "", "from acme.helpers import resave", use)

    done = books_with_helpers.project.run("migrate", "--pre-deploy")

    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("outside", "inside"),
    [("import locks", "pass"), ("", "import locks")],
    ids=["eager", "inside"],
)
@pytest.mark.parametrize(
    ("rows", "is_refused"),
    [
        ("books", False),
        ("apps.get_model('shop.Book').objects", False),
        ("apps.get_model('auth.Group').objects", True),
        ("Group.objects", True),
    ],
)
def test_lock_in_a_helper_only_protects_its_own_model(
    books_with_helpers: Books, outside: str, inside: str, rows: str, is_refused: bool
) -> None:
    (books_with_helpers.project.folder / "locks.py").write_text(
        "from django.contrib.auth.models import Group\n"
        f"def lock(apps, books): list({rows}.select_for_update())"
    )
    code = f"""
{outside}
def code(apps, editor):
    {inside}
    books = apps.get_model("shop.Book").objects.all()
    locks.lock(apps, books)
    for number, book in enumerate(books):
        book.pages += number
        book.save()
"""
    stage = "stage = Stage.POST_DEPLOY"
    write(books_with_helpers, 2, "migrations.RunPython(code)", stage, head=code)

    done = books_with_helpers.project.run("migrate", "--pre-deploy")

    assert ("error[stale-save]" in done.stderr) == is_refused
    assert bool(done.returncode) == is_refused


def test_checks_execute_neither_a_module_nor_its_package(
    books_with_helpers: Books,
) -> None:
    package = books_with_helpers.project.folder / "acme"
    stop = "import sys; sys.exit('Imported too early.')\n"
    (package / "__init__.py").write_text(stop)
    (package / "helpers.py").write_text(stop + HELPERS)
    inside = "from acme.helpers import resave"
    add_post_deploy_code(books_with_helpers, "", inside, "resave")

    done = books_with_helpers.project.run("migrate", "--pre-deploy")

    assert "error[stale-save]" in done.stderr
    assert "Imported too early." not in done.stderr


@pytest.mark.parametrize(
    "statement",
    [
        "from acme.missing import fix",
        "from missing.helpers import fix",
        "from acme.invalid import fix",
        "from acme.circular import fix",
        "from .... import fix",
    ],
)
def test_import_that_would_fail_is_left_to_the_migration(
    books_with_helpers: Books, statement: str
) -> None:
    package = books_with_helpers.project.folder / "acme"
    (package / "invalid.py").write_bytes(b"def fix(\xff")
    (package / "circular.py").write_text("from acme.circular import fix")
    add_post_deploy_code(books_with_helpers, "", statement, "fix")

    done = books_with_helpers.project.run("migrate", "--pre-deploy")

    assert done.returncode == 0, done.stderr


SHELVES = """
from django.db import models

class Rows(models.QuerySet):
    def lengthen(self):
        for row in self.all():
            row.pages += 1
            row.save()

    def lengthen_at_once(self):
        self.update(pages=models.F("pages") + 1)

class Volume(models.Model):
    title = models.TextField()
    pages = models.IntegerField()
    objects = Rows.as_manager()
    LEAST_PAGES = 2

    class Meta:
        app_label, db_table, managed = "press", "shop_book", False

    def add_page(self):
        self.pages += 1
        self.save()

    def delete(self):
        self.title = ''
        self.save()

    def save(self, **options):
        super().save(**options)

class Trash(models.Model):
    class Meta:
        app_label, managed = "press", False

    def update(self):
        self.save()
"""


@pytest.mark.parametrize(
    ("statement", "errors", "pages"),
    [
        ("Volume.objects.lengthen()", ["stale-save"], 1),
        ("for row in Volume.objects.all(): row.add_page()", ["stale-save"], 1),
        ("Volume.objects.lengthen_at_once()", [], 2),
        ("Volume.objects.update(pages=2)", [], 2),
        ("for row in Volume.objects.all(): row.delete()", ["stale-save"], 1),
        (
            "books = apps.get_model('shop', 'Book').objects; "
            "books.update(pages=Volume.LEAST_PAGES); books.filter(pages=0).delete()",
            [],
            2,
        ),
        ("for row in Volume.objects.select_for_update(): row.add_page()", [], 2),
    ],
)
def test_method_of_a_real_model_or_its_queryset_is_read(
    books_with_helpers: Books, statement: str, errors: list[str], pages: int
) -> None:
    project = books_with_helpers.project
    (project.folder / "shelves.py").write_text(SHELVES)
    code = f"from shelves import Volume\ndef code(apps, editor):\n  {statement}"
    stage = "stage = Stage.POST_DEPLOY"
    write(books_with_helpers, 2, "migrations.RunPython(code)", stage, head=code)

    done = project.run("migrate", "--pre-deploy")
    if not done.returncode:
        project.run("migrate")

    assert re.findall(r"error\[(.+?)\]", done.stderr) == errors
    assert column("pages") == [pages]


@pytest.mark.parametrize(
    ("command", "errors"), [("check", []), ("reprice", ["stale-save"])]
)
def test_only_djangos_own_commands_need_no_comment(
    books_with_helpers: Books, command: str, errors: list[str]
) -> None:
    code = f"""
def code(apps, editor):
    from django.core.management import call_command
    call_command("{command}")
"""
    stage = "stage = Stage.POST_DEPLOY"
    write(books_with_helpers, 2, "migrations.RunPython(code)", stage, head=code)

    done = books_with_helpers.project.run("migrate", "--pre-deploy")

    assert re.findall(r"error\[(.+?)\]", done.stderr) == errors
    assert ("even if it's safe" in done.stderr) == bool(errors)


@pytest.mark.parametrize(
    "body",
    ["return f{}(rows)", "kept = f{}(rows); return kept"],
    ids=["returned", "assigned"],
)
def test_loss_at_the_end_of_a_path_of_600_helpers_is_refused(
    books_with_helpers: Books, body: str
) -> None:
    helpers = [f"def f{n}(rows): {body.format(n + 1)}" for n in range(600)]
    helpers += [
        "def f600(rows): return rows",
        "def code(apps, editor):",
        "    for row in f0(apps.get_model('shop', 'Book').objects.all()): row.save()",
    ]
    stage, code = "stage = Stage.POST_DEPLOY", "\n".join(helpers)
    write(books_with_helpers, 2, "migrations.RunPython(code)", stage, head=code)

    done = books_with_helpers.project.run("migrate", "--pre-deploy")

    assert "error[stale-save]" in done.stderr


def test_helper_class_may_wrap_a_builtin_and_be_unhashable(books: Books) -> None:
    code = """
class Comparable(type):
    def __eq__(cls, other):
        return cls is other

class Titles(metaclass=Comparable):
    normalize = staticmethod(str.lower)

def code(apps, editor):
    apps.get_model("shop", "Book").objects.update(title=Titles.normalize("KIM"))
"""
    books.deploy("'Emma'")
    write(books, 2, "migrations.RunPython(code)", "stage = Stage.POST_DEPLOY", code)

    roll_out()

    assert column("title") == ["kim"]
