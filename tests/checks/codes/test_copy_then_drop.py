"""A copy of what the same rollout drops."""

from __future__ import annotations

import py_compile
import re
from typing import Any

import pytest
from django.db.migrations import RunSQL
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.commands import check_migrations, migrate, refusal
from tests.support.diagnostics import find_diagnostics, find_places, find_warnings
from tests.support.sources import write
from tests.support.sql import column, execute

PRE = "stage = Stage.PRE_DEPLOY"
POST = "stage = Stage.POST_DEPLOY"
ADD = 'm.AddField("book", "total", models.IntegerField(null=True))'
DROP = 'm.RemoveField("book", "pages")'
COPY = 'm.RunSQL("UPDATE shop_book SET total = pages", "")'
CREATE_NOTE = """m.CreateModel("Note", [
    ("id", models.BigAutoField(primary_key=True)),
    ("item", models.ForeignKey("shop.book", models.CASCADE, related_name="notes")),
    ("size", models.IntegerField(null=True)),
])"""
FUNCTIONS = '''
from dataclasses import dataclass
from functools import cache, partial
from types import ModuleType
from typing import NamedTuple
from django.db import transaction

FIELD = "pages"

def books(apps):
    return apps.get_model("shop", "Book").objects.all()

def copy(apps, editor):
    for book in books(apps).filter(notes=None):
        book.notes.create(size=book.pages)

@transaction.atomic
def by_constant(apps, editor):
    books(apps).values(FIELD)

def by_relation(apps, editor):
    apps.get_model("shop.Note").objects.values("item__pages")

def by_arguments(model, name, apps, editor):
    apps.get_model("shop", model).objects.values(name)

NAMES = {"old": "pages"}

def by_dictionary(apps, editor):
    books(apps).values(NAMES["old"])

def by_default(apps, editor, name="pages"):
    books(apps).values(name)

def by_keyword(apps, editor, *, name="pages"):
    books(apps).values(name)

def by_nested_function(apps, editor):
    return map(lambda book: book.pages, books(apps))

def by_class(apps, editor):
    Book.objects.values("pages")

moving = ModuleType("moving")
moving.move = copy

def by_module(apps, editor):
    moving.move(apps, editor)

def takes_module(module, apps, editor):
    module.move(apps, editor)

class Copier:
    name = "pages"

    def run(self, apps, editor):
        books(apps).values(self.name)

class Copy(m.operations.base.Operation):
    def state_forwards(self, app_label, state):
        pass

    def database_forwards(self, app_label, editor, before, after):
        copy(before.apps, editor)

def other_field(apps, editor):
    """It leaves the pages alone."""
    pages = books(apps)  # Not the pages.
    pages.update(title="")

def other_model(apps, editor):
    apps.get_model("shop", "Note").objects.annotate(pages=models.F("size"))

def ordinary(apps, editor):
    import json
    from django.db.models.functions import Concat
    from sqlparse import split

    some = books(apps).filter(title__in=split("a"))
    some.update(title=Concat("title", models.F("id")))
    for number, book in enumerate(books(apps).only("title").order_by("-id")):
        book.title = f"book_{book.title}-{number + 1}" + json.dumps(None)[:0]
        book.save(update_fields=["title"])
    print("%s books" % books(apps).values("title").count())
    print(books(apps).values_list("id", flat=True))

def by_literal_names(apps, editor):
    for name in ["title"]:
        books(apps).update(**{name: models.F(name)})

def calculates(apps, editor):
    for book in books(apps).all():
        setattr(book, "title", book.pk + book.pk * 2 + -1)

def formats_message(apps, editor):
    for values in books(apps).values_list("pk", flat=True):
        print(f"Book {values}")

@transaction.atomic
@transaction.atomic(
    savepoint=False,
)
def decorated(apps, editor):
    books(apps).update(title="")

@dataclass(frozen=True)
class Title:
    text: str

class Row(NamedTuple):
    title: Title

def uses_generated_methods(apps, editor):
    books(apps).update(title=Row(Title("")).title.text)

def twice(apps, editor):
    books(apps).values_list()

first_of_two = twice

def twice(apps, editor):
    books(apps).update(title="")

@transaction.atomic
def decorated_takes_whole_rows(apps, editor):
    books(apps).values_list()

exec("def without_source(apps, editor): pass")

def imports(apps, editor):
    from tests.support import fields

def imports_and_copies(apps, editor):
    from . import helpers
    copy(apps, editor)

def formats_name(apps, editor):
    for ending in ["es"]:
        books(apps).update(title=models.F(f"pag{ending}"))

def joins_name(apps, editor, ending="es"):
    return [getattr(book, "pag" + ending) for book in books(apps)]

def joins_result(apps, editor, ending="ES"):
    books(apps).values("pag" + ending.lower())

def formats_argument(apps, editor, language="en"):
    books(apps).update(title=models.functions.Lower("blurb_%s" % language))

def formats_beginning(apps, editor, name="blurb"):
    books(apps).update(title=models.functions.Lower("%s_en" % name))

def formats_sql(apps, editor, name="es"):
    editor.execute("UPDATE shop_book SET title = pag{}".format(name))

def takes_all_fields(apps, editor):
    return [dict(**row) for row in books(apps).values()]

def takes_whole_rows(apps, editor):
    return [row[2] for row in books(apps).values_list()]

def serializes(apps, editor):
    from django.core import serializers
    return serializers.serialize("json", books(apps))

def takes_all_models(apps, editor):
    for model in apps.get_app_config("shop").get_models():
        model.objects.values("pages")

def calls_procedure(apps, editor):
    editor.execute("CALL move()")

def imports_by_name(apps, editor):
    __import__("moving").move(apps)

@cache
def cached(apps):
    copy(apps, None)

def uses_cached(apps, editor):
    cached(apps)

class Move(m.RunPython):
    def __init__(self):
        super().__init__(self.forwards)

    def forwards(self, apps, editor):
        self.move(apps)

    def move(self, apps):
        copy(apps, None)
'''
LOOP = (
    "DO $$ DECLARE r record; BEGIN FOR r IN SELECT id, pages AS n FROM shop_book LOOP "
    "INSERT INTO shop_note (item_id, size) VALUES (r.id, r.n); END LOOP; END $$"
)
UNREADABLE = [
    "m.RunPython(imports)",
    "m.RunPython(formats_name)",
    "m.RunPython(joins_name)",
    "m.RunPython(joins_result)",
    "m.RunPython(formats_argument)",
    "m.RunPython(formats_beginning)",
    "m.RunPython(formats_sql)",
    "m.RunPython(takes_all_fields)",
    "m.RunPython(takes_whole_rows)",
    "m.RunPython(decorated_takes_whole_rows)",
    "m.RunPython(first_of_two)",
    "m.RunPython(without_source)",
    "m.RunPython(reverse_code=lambda *_: 0, code=lambda a, _: books(a).values_list())",
    "m.RunPython(lambda a, _: books(a).values_list(), lambda *_: 0)",
    "m.RunPython(serializes)",
    "m.RunPython(takes_all_models)",
    "m.RunPython(calls_procedure)",
    "m.RunPython(imports_by_name)",
    "m.RunPython(uses_cached)",
    "m.RunPython(partial(takes_module, moving))",
    "Move()",
    "Backfill('book', 'title', from_row='moving.title', stage='pre_deploy')",
    f"m.RunSQL({LOOP!r})",
    "m.RunSQL('CALL move()')",
    "m.RunSQL('SELECT move()')",
    "m.RunSQL('INSERT INTO archive SELECT * FROM shop_book')",
]


@pytest.mark.parametrize(
    ("copy", "drop"),
    [
        ("m.RunPython(copy)", DROP),
        ("m.RunPython(by_constant)", DROP),
        ("m.RunPython(by_relation)", DROP),
        ("m.RunPython(by_dictionary)", DROP),
        ("m.RunPython(by_default)", DROP),
        ("m.RunPython(by_keyword)", DROP),
        ("m.RunPython(by_nested_function)", DROP),
        ("m.RunPython(by_class)", DROP),
        ("m.RunPython(by_module)", DROP),
        ("m.RunPython(Copier().run)", DROP),
        ("Copy()", DROP),
        ("m.RunPython(partial(by_arguments, 'book', 'pages'))", DROP),
        ("m.RunPython(lambda *args: copy(*args))", DROP),
        ("m.RunPython(other_field)", "m.DeleteModel('Note'), m.DeleteModel('Book')"),
        ("Backfill('book', 'title', models.F('pages'), stage='pre_deploy')", DROP),
        (f"m.SeparateDatabaseAndState([{COPY}])", DROP),
        (COPY, "m.RunSQL('ALTER TABLE shop_book DROP COLUMN pages')"),
        (COPY, "m.RunSQL('DROP TABLE shop_book')"),
        (COPY, f"m.SeparateDatabaseAndState([{DROP}])"),
        (COPY, f"m.SeparateDatabaseAndState(state_operations=[{DROP}])"),
    ],
)
def test_drop_after_a_copy_is_refused(books: Books, copy: str, drop: str) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write(books, 2, f"{CREATE_NOTE}, {copy}", PRE, FUNCTIONS)
    write(books, 3, drop)
    for message in (check_migrations(), refusal()):
        assert find_diagnostics(message, "error", "copy-then-drop")
        for way_out in ("ConvertFields", "three-releases", "ignore[copy-then-drop]"):
            assert way_out in message


RELATIONS = """
    m.AddField("book", "links", models.ManyToManyField("shop.note", "linked")),
    m.CreateModel("Novel", [
        ("book_ptr", models.OneToOneField(
            "shop.book", models.CASCADE, parent_link=True, primary_key=True
        )),
    ], bases=("shop.book",)),
"""
COPY_LINKS = "m.RunSQL('INSERT INTO archive SELECT note_id FROM shop_book_links')"
READ = "m.RunPython(lambda apps, _: apps.get_model('shop.{}').objects.values('{}'))"


@pytest.mark.parametrize(
    ("copy", "drop"),
    [
        (COPY_LINKS, "m.RemoveField('book', 'links')"),
        (COPY_LINKS, "m.RunSQL('DROP TABLE shop_book_links')"),
        (READ.format("Note", "linked"), "m.RemoveField('book', 'links')"),
        (READ.format("Note", "item_id"), "m.RemoveField('note', 'item')"),
        (READ.format("Book", "notes__size"), "m.RemoveField('note', 'size')"),
        (READ.format("Novel", "pages"), DROP),
        (READ.format("Book_links", "note"), "m.RemoveField('book', 'links')"),
        (READ.format("Book", "id").replace("values", "get().get_pages_display"), DROP),
    ],
    ids=[
        "join-table",
        "sql",
        "reverse-name",
        "column",
        "reverse-lookup",
        "subclass",
        "through",
        "display",
    ],
)
def test_drop_after_a_copy_through_a_relation_is_refused(
    books: Books, copy: str, drop: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write(books, 2, f"{CREATE_NOTE}, {RELATIONS}")
    migrate()
    write(books, 3, copy, PRE)
    write(books, 4, drop)
    assert "shop.0003_step mentions and may copy shop." in refusal()


KEY = '("id", models.BigAutoField(primary_key=True))'
CREATE_TAG = f'm.CreateModel("Tag", [{KEY}])'
CREATE_LABEL = """m.CreateModel("Label", [
    {key},
    ("tag", models.ForeignKey("shop.tag", models.CASCADE, {names})),
    ("work", models.ForeignKey("shop.book", models.CASCADE, related_name="+")),
    ("size", models.IntegerField(null=True)),
], {options})"""
DROP_SIZE = "m.RemoveField('label', 'size')"


@pytest.mark.parametrize(
    ("path", "drop", "names", "options"),
    [
        ("label__work__pages", DROP, "", {}),
        ("label__work__notes", "m.RemoveField('note', 'item')", "", {}),
        ("label__work__notes__size", "m.DeleteModel('Note')", "", {}),
        (
            "label__size",
            "m.RemoveField('label', 'tag'), m.DeleteModel('Label')",
            "",
            {},
        ),
        ("labels__size", DROP_SIZE, "", {"default_related_name": "labels"}),
        ("shop_labels__size", DROP_SIZE, "related_name='%(app_label)s_%(class)ss'", {}),
        ("sticker__size", DROP_SIZE, "related_query_name='sticker'", {}),
    ],
    ids=[
        "two-relations",
        "relation-of-a-related-model",
        "model-behind-three-relations",
        "relation-removed-before-its-model",
        "default-related-name",
        "placeholders",
        "query-name",
    ],
)
def test_copy_is_found_on_each_path_from_the_named_model(
    books: Books, path: str, drop: str, names: str, options: dict[str, str]
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    create_label = CREATE_LABEL.format(key=KEY, names=names, options=options)
    write(books, 2, f"{CREATE_NOTE}, {CREATE_TAG}, {create_label}")
    migrate()
    write(books, 3, READ.format("Tag", path), PRE)
    write(books, 4, drop)
    assert "shop.0003_step mentions and may copy shop." in refusal()
    migrate()  # Django accepts the path.


THROUGH = (
    "m.AddField('tag', 'works', models.ManyToManyField("
    "'shop.book', related_name='marks', through='shop.Label'))"
)
DROP_THROUGH = "m.RemoveField('tag', 'works'), m.DeleteModel('Label')"
PROXY = """
    m.CreateModel("Novel", [], {"proxy": True}, bases=("shop.book",)),
    m.AddField("note", "novel", models.ForeignKey(
        "shop.novel", models.CASCADE, null=True, related_name="reviews", db_column="n"
    )),
"""


@pytest.mark.parametrize(
    ("model", "path", "drop"),
    [
        ("Tag", "works", DROP_THROUGH),
        ("Book", "marks", DROP_THROUGH),
        ("Book", "reviews__size", "m.RemoveField('note', 'size')"),
        ("Note", "novel_id", "m.RemoveField('note', 'novel')"),
        ("Note", "size", "m.SeparateDatabaseAndState([], [m.DeleteModel('Note')])"),
    ],
    ids=["through", "through-backwards", "proxy", "attname", "only-in-the-state"],
)
def test_copy_is_found_behind_other_names(
    books: Books, model: str, path: str, drop: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    create_label = CREATE_LABEL.format(key=KEY, names="", options={})
    write(books, 2, f"{CREATE_NOTE}, {CREATE_TAG}, {create_label}, {THROUGH}, {PROXY}")
    migrate()
    write(books, 3, READ.format(model, path), PRE)
    write(books, 4, drop, POST)
    assert "shop.0003_step mentions and may copy shop." in refusal()
    migrate()  # Django accepts the path.


IN_PRESS = """\
from django.db import migrations as m, models
from syzygy import Stage
class Migration(m.Migration):
    stage = Stage.{stage}
    dependencies = [("shop", "0001_step"), *{dependencies}]
    operations = [{operations}]
"""


def write_in_press(
    books: Books, number: int, operations: str, stage: str = "PRE_DEPLOY"
) -> None:
    dependencies = [("press", f"{earlier:04}_step") for earlier in range(1, number)]
    text = IN_PRESS.format(
        stage=stage, dependencies=dependencies, operations=operations
    )
    books.project.write("press", f"{number:04}_step", text)


@pytest.mark.parametrize("name", ["'pages'", "'pag%s' % editor.ending"])
@pytest.mark.parametrize("source", ["press", "shop"])
def test_copy_from_another_app_is_refused_without_a_dependency(
    books: Books, source: str, name: str
) -> None:
    """Django orders such migrations by the names of their apps."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write_in_press(books, 1, CREATE_NOTE.replace("size", "pages"))
    migrate()
    model = "Note" if source == "press" else "Book"
    rows = f"apps.get_model('{source}.{model}').objects.values({name})"
    copy = f"m.RunPython(lambda apps, editor: {rows})"
    drop = f"m.RemoveField('{model}', 'pages')"
    if source == "press":
        write(books, 2, copy, PRE)
        write_in_press(books, 2, drop, "POST_DEPLOY")
    else:
        write_in_press(books, 2, copy)
        write(books, 2, drop)
    for message in (check_migrations(), refusal()):
        assert find_diagnostics(message, "error", "copy-then-drop")


def test_model_that_moves_to_another_app_is_not_dropped(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write(books, 2, READ.format("Book", "pages"), PRE)
    write(books, 3, "m.SeparateDatabaseAndState([], [m.DeleteModel('Book')])", POST)
    create = f"m.CreateModel('Book', [{KEY}], {{'db_table': 'shop_book'}})"
    write_in_press(books, 1, f"m.SeparateDatabaseAndState([], [{create}])")
    assert not find_diagnostics(check_migrations(), "error", "copy-then-drop")


MANAGER = """
class Manager(models.Manager):
    use_in_migrations = True

    def move(self):
        self.update(total=models.F("pages"))
"""


@pytest.mark.parametrize(("method", "may_copy"), [("move", True), ("count", False)])
def test_method_of_a_manager_is_unreadable(
    books: Books, method: str, may_copy: bool
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    alter = "m.AlterModelManagers('book', [('objects', Manager())])"
    write(books, 2, f"{ADD}, {alter}", head=MANAGER)
    call = f"apps.get_model('shop.Book').objects.{method}()"
    write(books, 3, f"m.RunPython(lambda apps, _: {call})", PRE)
    write(books, 4, DROP)
    assert ("it uses Manager.move" in check_migrations()) == may_copy


@pytest.mark.parametrize(
    "rows",
    [
        "apps.get_model(settings.BOOK_MODEL).objects.values('pages')",
        "apps.get_model(*settings.BOOK_MODEL.split('.')).objects.values('pages')",
        "apps.get_model(getattr(settings, 'BOOK_MODEL')).objects.values('pages')",
        "apps.get_model('shop.Book').objects.values(settings.SOURCE_FIELD)",
    ],
)
def test_setting_does_not_hide_a_copy(books: Books, settings: Any, rows: str) -> None:
    """The usual one is ``AUTH_USER_MODEL``."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    settings.BOOK_MODEL = "shop.Book"
    settings.SOURCE_FIELD = "pages"
    head = "from django.conf import settings"
    write(books, 2, f"m.RunPython(lambda apps, _: {rows})", PRE, head)
    write(books, 3, DROP)
    assert "shop.0002_step mentions and may copy shop.book.pages" in refusal()


@pytest.mark.parametrize(
    "operation",
    [
        "m.RunPython(other_field, copy)",
        "m.RunPython(other_model)",
        "m.RunPython(ordinary)",
        "m.RunPython(by_literal_names)",
        "m.RunPython(calculates)",
        "m.RunPython(formats_message)",
        "m.RunPython(decorated)",
        "m.RunPython(uses_generated_methods)",
        "m.RunPython(twice)",
        "m.RunPython(lambda *_: 0,\nlambda apps, _: books(apps).values_list())",
        "m.RunSQL('UPDATE shop_book SET title = title -- pages', 'SELECT pages')",
    ],
)
@pytest.mark.parametrize("stage", ["", PRE])
def test_unrelated_data_migration_is_not_refused(
    books: Books, operation: str, stage: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write(books, 2, f"{CREATE_NOTE}, {operation}", stage, FUNCTIONS)
    write(books, 3, DROP)
    assert "no errors" in check_migrations()
    assert not find_places(migrate("--pre-deploy"), "warning", "copy-then-drop")


@pytest.mark.parametrize("operation", UNREADABLE)
def test_drop_after_unreadable_code_is_refused(books: Books, operation: str) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    addition = ADD.replace("total", "blurb_en")
    write(books, 2, addition)
    write(books, 3, operation, f"{PRE}; atomic = False", FUNCTIONS)
    write(books, 4, DROP)
    message = refusal()
    assert find_diagnostics(message, "error", "copy-then-drop")
    assert "can't tell whether shop.0003_step copies shop.book.pages" in message


def test_compiled_migration_is_unreadable(books: Books, settings: Any) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write(books, 2, "m.RunPython(other_field)", PRE, FUNCTIONS)
    write(books, 3, DROP)
    path = books.project.path("shop", "0002_step")
    py_compile.compile(str(path), f"{path}c")
    path.unlink()
    assert "because the source code of other_field is missing" in refusal()

    settings.MIGRATION_IGNORED_CHECKS = {"shop.0002_step": ["copy-then-drop"]}
    migrate("--pre-deploy")


@pytest.mark.parametrize("ignored", [{}, {"shop.0002_step": ["irreversible"]}])
def test_image_without_source_is_deployed_with_the_advised_setting(
    books: Books, settings: Any, ignored: dict[str, list[str]]
) -> None:
    name = "MIGRATION_IGNORED_CHECKS"
    settings.MIGRATION_IGNORED_CHECKS = ignored
    books.deploy(pages=IntegerField())
    books.insert(title="a", pages=3)
    code = "lambda apps, _: apps.get_model('shop.Book').objects.update(title='b')"
    write(books, 2, f"m.RunPython({code})", PRE)
    write(books, 3, DROP)
    for migration in "0002_step", "0003_step":
        path = books.project.path("shop", migration)
        py_compile.compile(str(path), f"{path}c")
        path.unlink()
    message = refusal()
    assert "# syzygy" not in message
    [assignment] = re.findall(name + r" [^}]*}", message)
    namespace = {name: dict(ignored)}
    exec(assignment, namespace)
    settings.MIGRATION_IGNORED_CHECKS = namespace[name]
    migrate("--pre-deploy")
    assert (column("title"), column("pages")) == (["b"], [3])


def test_edited_function_is_read_again(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    code = "m.RunPython(lambda apps, _: apps.get_model('shop.Book').objects.{}())"
    write(books, 2, code.format("values_list"), PRE)
    write(books, 3, DROP)
    assert "it selects whole rows" in refusal()

    write(books, 2, code.format("count"), PRE)
    assert not find_places(migrate("--pre-deploy"), "warning", "copy-then-drop")


def test_comment_accepts_only_its_own_unreadable_code(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write(books, 2, f"{CREATE_NOTE}, m.RunPython(copy)", PRE, FUNCTIONS)
    write(books, 4, DROP)
    comment = "# syzygy: ignore[copy-then-drop]"
    write(books, 3, "m.RunPython(imports)", f"{PRE}  {comment}", FUNCTIONS)
    assert "shop.0002_step mentions and may copy shop.book.pages" in refusal()

    write(books, 2, CREATE_NOTE)
    assert not find_places(migrate("--pre-deploy"), "warning", "copy-then-drop")


def test_plain_do_block_is_read(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    block = "DO $$ BEGIN UPDATE shop_book SET title = title; END $$"
    write(books, 2, f"m.RunSQL({block!r}, '')", PRE)
    write(books, 3, DROP)
    assert not find_diagnostics(check_migrations(), "error", "copy-then-drop")


def test_unreadable_code_of_another_app_is_not_refused(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    books.project.add("press", "0001_call", [RunSQL("CALL move()", "")])
    write(books, 2, DROP)
    assert not find_diagnostics(check_migrations(), "error", "copy-then-drop")


@pytest.mark.parametrize("app_label", ["shop", "press"])
def test_unreadable_code_counts_in_the_app_of_the_table_and_in_that_of_the_drop(
    books: Books, app_label: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    call = RunSQL("CALL move()", "")
    drop = RunSQL("ALTER TABLE shop_book DROP COLUMN pages", "")
    add = books.project.add
    add(app_label, "0002_call", [call], dependencies=[("shop", "0001_step")])
    add("press", "0003_drop", [drop], dependencies=[(app_label, "0002_call")])
    assert find_diagnostics(refusal(), "error", "copy-then-drop")


CONVERT = (
    "ConvertFields('book', {'total': models.F('pages')}, {'pages': models.F('total')})"
)


@pytest.mark.parametrize(
    "operations",
    [
        f"{COPY}, {DROP}",
        f"m.RunPython(copy), {DROP}",
        f"m.RunPython(imports), {DROP}",
        f"Backfill('book', 'total', models.F('pages')), {DROP}",
        f"Backfill('book', 'total', from_row=lambda book: book.pages), {DROP}",
        "m.RunSQL('UPDATE shop_book SET total = pages; "
        "ALTER TABLE shop_book DROP COLUMN pages')",
    ],
)
def test_copy_after_the_rollout_is_refused(books: Books, operations: str) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write(books, 2, f"{CREATE_NOTE}, {ADD}")
    write(books, 3, operations, f"{POST}; atomic = False", FUNCTIONS)
    for message in (check_migrations(), refusal()):
        assert message.count("error[") == message.count("error[copy-then-drop]") == 1
    migrate()


@pytest.mark.parametrize(
    "later", [COPY.replace("pages", "pages WHERE total IS NULL"), CONVERT]
)
def test_later_work_does_not_lift_the_refusal(books: Books, later: str) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write(books, 2, f"{CREATE_NOTE}, {ADD}, m.RunPython(copy)", PRE, FUNCTIONS)
    write(books, 3, f"{later}, {DROP}", POST)
    assert find_diagnostics(refusal(), "error", "copy-then-drop")


@pytest.mark.parametrize(
    ("rename", "drop"),
    [
        (
            "m.AlterModelTable('book', 'shop_book'), m.RenameModel('Book', 'Work')",
            "m.RemoveField('work', 'pages')",
        ),
        (
            "m.AlterField('book', 'pages', models.IntegerField(null=True, "
            "db_column='pages')), m.RenameField('book', 'pages', 'old')",
            "m.RemoveField('book', 'old')",
        ),
    ],
)
def test_rename_does_not_hide_a_copy(books: Books, rename: str, drop: str) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write(books, 2, READ.format("Book", "pages"), PRE)
    write(books, 3, rename)
    write(books, 4, drop)
    assert "shop.0002_step mentions and may copy shop." in refusal()


def test_undeclared_copy_has_one_error(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write(books, 2, f"{ADD}, {COPY}")
    write(books, 3, DROP)
    assert refusal().count("error[") == 1


@pytest.mark.parametrize("place", [2, 3])
def test_only_a_comment_accepts_the_loss(
    books: Books, settings: Any, place: int
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    settings.MIGRATION_STAGES_OVERRIDE = {
        "shop.0002_step": "pre_deploy",
        "shop.0003_step": "post_deploy",
    }
    operations = {2: f"{ADD}, {COPY}", 3: DROP}
    for number, text in operations.items():
        write(books, number, text)
    assert find_diagnostics(refusal(), "error", "copy-then-drop")
    write(books, place, operations[place], "# syzygy: ignore[copy-then-drop]")
    assert not find_warnings(migrate("--pre-deploy"))


SEED = """
def seed(apps, editor, name="Tag"):
    for row in [{{}}]:
        print(f"Created {{apps.get_model('shop', {}).objects.create(**row)}}")
"""


@pytest.mark.parametrize(
    ("model", "reaches_books"),
    [("'Tag'", False), ("'Book'", True), ("'Note'", True), ("name", True)],
)
def test_computed_names_count_only_for_the_models_in_reach(
    books: Books, model: str, reaches_books: bool
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write(books, 2, f"{CREATE_NOTE}, {CREATE_TAG}")
    write(books, 3, "m.RunPython(seed)", PRE, SEED.format(model))
    write(books, 4, DROP)
    assert ("error[copy-then-drop]" in check_migrations()) == reaches_books


@pytest.mark.parametrize(
    ("target", "is_filled"),
    [("'Book', 'total'", True), ("'book', 'pages'", False), ("'note', 'total'", False)],
)
def test_only_a_backfill_of_the_same_field_fills_its_nulls(
    books: Books, target: str, is_filled: bool
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)

    write(books, 2, f"{CREATE_NOTE}, {ADD}, {ADD.replace('book', 'note')}")
    write(books, 3, f"Backfill({target}, 1)", f"{POST}; atomic = False")
    write(books, 4, 'm.AlterField("book", "total", models.IntegerField())')
    assert ("nulls-not-filled" not in check_migrations()) == is_filled


FORGET = f"m.SeparateDatabaseAndState([], [{DROP}])"
RELAX = 'm.AlterField("book", "pages", models.IntegerField(null=True, db_default=0))'
TAKE_OVER = """m.SeparateDatabaseAndState([], [
    m.AddField("book", "size", models.IntegerField(null=True, db_column="pages")),
])"""


@pytest.mark.parametrize("is_third_party", [False, True])
@pytest.mark.parametrize(
    "files", [[f"{FORGET}, {ADD}, {COPY}"], [ADD, FORGET, COPY]], ids=["one", "three"]
)
def test_copy_of_a_forgotten_column_is_refused_and_downtime_loses_nothing(
    books: Books, files: list[str], is_third_party: bool
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=3)
    books.monkeypatch.setattr("syzygy.conf.is_third_party", lambda _: is_third_party)
    drop = 'm.RunSQL("ALTER TABLE shop_book DROP COLUMN pages", "")'
    for number, operations in enumerate([*files, drop], start=2):
        write(books, number, operations)
    [error] = find_diagnostics(refusal(), "error", "copy-then-drop")
    assert "depend on the copy" not in error  # That would be a circle.
    execute("UPDATE shop_book SET pages = 4")
    migrate()
    assert column("total") == [4]


def test_copy_of_a_relaxed_and_forgotten_column_can_be_accepted(books: Books) -> None:
    books.deploy(pages=IntegerField())
    books.insert(title="a", pages=3)
    write(books, 2, f"{ADD}, m.SeparateDatabaseAndState([{RELAX}], [{DROP}])")
    write(books, 3, COPY, PRE)
    comment = "# syzygy: ignore[copy-then-drop]"
    assert comment in refusal()
    write(books, 3, f"\n{comment}\n{COPY}", PRE)
    migrate("--pre-deploy")
    assert column("total") == [3]


@pytest.mark.parametrize(
    ("operations", "stage"),
    [
        ('m.RunSQL("UPDATE shop_book SET total = 1")', PRE),
        ('m.RunSQL("CREATE INDEX by_pages ON shop_book (pages)")', PRE),
        ('m.RunSQL("SELECT * FROM shop_book")', PRE),
        ("m.RunPython(lambda apps, _: apps.get_models())", PRE),
        (f"{TAKE_OVER}, {COPY}", PRE),
        ('m.RunSQL("CREATE TABLE archive AS SELECT pages FROM shop_book")', POST),
    ],
    ids=["other-column", "index", "unreadable", "python", "taken-over", "archive"],
)
def test_other_code_may_follow_a_forgotten_column(
    books: Books, operations: str, stage: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=3)
    write(books, 2, f"{ADD}, {FORGET}")
    write(books, 3, operations, stage)
    migrate("--pre-deploy")
    migrate()
    assert column("pages") == [3]
