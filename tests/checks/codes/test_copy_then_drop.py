"""``copy-then-drop`` rejects a deployment that copies data and drops its source."""

import py_compile
from typing import Any

import pytest
from django.db import migrations
from django.db.migrations.operations.base import Operation
from django.db.models import IntegerField

from syzygy import Stage
from syzygy.operations import Backfill
from tests.support.books import Books
from tests.support.commands import migrate, refusal, run
from tests.support.diagnostics import (
    find_codes,
    find_diagnostics,
    find_places,
    find_warnings,
)
from tests.support.pasting import paste
from tests.support.relations import create, link_to
from tests.support.sources import write
from tests.support.sql import column, execute
from tests.support.third_party import set_third_party

# Tests of traced Python code write their migrations as text, from these pieces.
ADD_NULLABLE_TOTAL = (
    'migrations.AddField("book", "total", models.IntegerField(null=True))'
)
REMOVE_PAGES = 'migrations.RemoveField("book", "pages")'
COPY_PAGES_TO_TOTAL = 'migrations.RunSQL("UPDATE shop_book SET total = pages", "")'
CREATE_TAG = """migrations.CreateModel("Tag", [
    ("id", models.BigAutoField(primary_key=True)),
])"""
CREATE_NOTE_WITH_BOOK_KEY = """migrations.CreateModel("Note", [
    ("id", models.BigAutoField(primary_key=True)),
    ("item", models.ForeignKey("shop.book", models.CASCADE, related_name="notes")),
    ("size", models.IntegerField(null=True)),
])"""
FUNCTION_THAT_COPIES_PAGES = """
def books(apps):
    return apps.get_model("shop", "Book").objects.all()

def copy(apps, editor):
    for book in books(apps).filter(notes=None):
        book.notes.create(size=book.pages)
"""
FUNCTIONS_THAT_READ_PAGES = (
    FUNCTION_THAT_COPIES_PAGES
    + """
from functools import partial
from types import ModuleType
from django.db import transaction

FIELD = "pages"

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

class Copier:
    name = "pages"

    def run(self, apps, editor):
        books(apps).values(self.name)

class Copy(migrations.operations.base.Operation):
    def state_forwards(self, app_label, state):
        pass

    def database_forwards(self, app_label, editor, before, after):
        copy(before.apps, editor)

class Retire(migrations.operations.base.Operation):
    state_operations = [migrations.RemoveField("book", "pages")]

    def state_forwards(self, app_label, state):
        self.state_operations[0].state_forwards(app_label, state)
"""
)
FUNCTIONS_THAT_LEAVE_PAGES_ALONE = (
    FUNCTION_THAT_COPIES_PAGES
    + '''
from dataclasses import dataclass
from typing import NamedTuple
from django.db import transaction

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

SELECT_TITLES = "/* Not SELECT * FROM shop_book. */ SELECT title FROM shop_book"
UNUSED = "SELECT * FROM shop_book"

def executes_harmless_constant(apps, editor):
    with editor.connection.cursor() as cursor:
        cursor.execute(SELECT_TITLES)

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

def twice(apps, editor):
    books(apps).update(title="")
'''
)
UNTRACEABLE_FUNCTIONS = (
    FUNCTION_THAT_COPIES_PAGES
    + """
from functools import cache, partial
from types import ModuleType
from django.db import transaction

moving = ModuleType("moving")
moving.move = copy

def takes_module(module, apps, editor):
    module.move(apps, editor)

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

ARCHIVE = "INSERT INTO archive SELECT * FROM shop_book"
STATEMENTS = ["DELETE FROM archive", ARCHIVE]

def executes_constant(apps, editor):
    editor.execute(ARCHIVE)

def executes_list(apps, editor):
    for sql in STATEMENTS:
        editor.execute(sql)

def executes_after_comment(apps, editor):
    editor.execute("-- Keep a copy.\\nINSERT INTO archive SELECT * FROM shop_book")

def executes_after_block_comment(apps, editor):
    editor.execute("/* Keep\\na copy. */ CALL move()")

def imports_by_name(apps, editor):
    __import__("moving").move(apps)

@cache
def cached(apps):
    copy(apps, None)

def uses_cached(apps, editor):
    cached(apps)

class Move(migrations.RunPython):
    def __init__(self):
        super().__init__(self.forwards)

    def forwards(self, apps, editor):
        self.move(apps)

    def move(self, apps):
        copy(apps, None)
"""
)


def run_python_selecting(model: str, lookup: str) -> str:
    """Return the source of a ``RunPython`` that calls ``values(lookup)`` on a model."""
    rows = f"apps.get_model('shop.{model}').objects.values('{lookup}')"
    return f"migrations.RunPython(lambda apps, _: {rows})"


def create_label_joining_tag_and_book(key_options: str, meta: dict[str, str]) -> str:
    """Return the source that creates ``Label(tag, work, size)``.

    ``work`` is its key to ``Book``, and ``key_options`` are for its key to ``Tag``.
    """
    return f"""migrations.CreateModel("Label", [
        ("id", models.BigAutoField(primary_key=True)),
        ("tag", models.ForeignKey("shop.tag", models.CASCADE, {key_options})),
        ("work", models.ForeignKey("shop.book", models.CASCADE, related_name="+")),
        ("size", models.IntegerField(null=True)),
    ], {meta})"""


@pytest.mark.parametrize(
    ("copy", "drop"),
    [
        ("migrations.RunPython(copy)", REMOVE_PAGES),
        ("migrations.RunPython(by_constant)", REMOVE_PAGES),
        ("migrations.RunPython(by_relation)", REMOVE_PAGES),
        ("migrations.RunPython(by_dictionary)", REMOVE_PAGES),
        ("migrations.RunPython(by_default)", REMOVE_PAGES),
        ("migrations.RunPython(by_keyword)", REMOVE_PAGES),
        ("migrations.RunPython(by_nested_function)", REMOVE_PAGES),
        ("migrations.RunPython(by_class)", REMOVE_PAGES),
        ("migrations.RunPython(by_module)", REMOVE_PAGES),
        ("migrations.RunPython(Copier().run)", REMOVE_PAGES),
        ("Copy()", REMOVE_PAGES),
        ("migrations.RunPython(partial(by_arguments, 'book', 'pages'))", REMOVE_PAGES),
        ("migrations.RunPython(lambda *args: copy(*args))", REMOVE_PAGES),
        (
            "migrations.RunPython(lambda apps, _: books(apps).update(title=''))",
            "migrations.DeleteModel('Note'), migrations.DeleteModel('Book')",
        ),
        (
            "Backfill('book', 'title', models.F('pages'), stage='pre_deploy')",
            REMOVE_PAGES,
        ),
        (f"migrations.SeparateDatabaseAndState([{COPY_PAGES_TO_TOTAL}])", REMOVE_PAGES),
        (
            COPY_PAGES_TO_TOTAL,
            "migrations.RunSQL('ALTER TABLE shop_book DROP COLUMN pages')",
        ),
        (COPY_PAGES_TO_TOTAL, "migrations.RunSQL('DROP TABLE shop_book')"),
        (COPY_PAGES_TO_TOTAL, f"migrations.SeparateDatabaseAndState([{REMOVE_PAGES}])"),
        (
            COPY_PAGES_TO_TOTAL,
            f"migrations.SeparateDatabaseAndState(state_operations=[{REMOVE_PAGES}])",
        ),
        (
            COPY_PAGES_TO_TOTAL,
            f"migrations.RunSQL('', state_operations=[{REMOVE_PAGES}])",
        ),
        (
            COPY_PAGES_TO_TOTAL,
            "migrations.RunSQL('ALTER TABLE shop_book ALTER pages DROP NOT NULL', "
            f"state_operations=[{REMOVE_PAGES}])",
        ),
        (
            COPY_PAGES_TO_TOTAL,
            "migrations.RunSQL('ALTER TABLE shop_book DROP COLUMN title', "
            f"state_operations=[{REMOVE_PAGES}])",
        ),
        (COPY_PAGES_TO_TOTAL, "Retire()"),
    ],
)
def test_drop_after_a_copy_is_refused(books: Books, copy: str, drop: str) -> None:
    """Each ``copy`` reaches, in a different way, the data that ``drop`` removes.

    The functions are named for how they refer to ``Book.pages``. For example,
    ``copy()`` reads ``book.pages``, ``by_constant()`` calls ``values(FIELD)``, and
    ``by_relation()`` selects "item__pages" from ``Note``.
    """
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    write(
        books,
        2,
        f"{CREATE_NOTE_WITH_BOOK_KEY}, {copy}",
        "stage = Stage.PRE_DEPLOY",
        head=FUNCTIONS_THAT_READ_PAGES,
    )
    write(books, 3, drop, head=FUNCTIONS_THAT_READ_PAGES)

    for message in (run("check_migrations", status=1), refusal()):
        assert find_diagnostics(message, "error", "copy-then-drop")
        for advice in ("ConvertFields", "three-releases", "ignore[copy-then-drop]"):
            assert advice in message


@pytest.mark.parametrize(
    ("copy", "drop"),
    [
        (
            "migrations.RunSQL("
            "'INSERT INTO archive SELECT note_id FROM shop_book_links')",
            "migrations.RemoveField('book', 'links')",
        ),
        (
            "migrations.RunSQL("
            "'INSERT INTO archive SELECT note_id FROM shop_book_links')",
            "migrations.RunSQL('DROP TABLE shop_book_links')",
        ),
        (
            run_python_selecting("Note", "linked"),
            "migrations.RemoveField('book', 'links')",
        ),
        (
            run_python_selecting("Note", "item_id"),
            "migrations.RemoveField('note', 'item')",
        ),
        (
            run_python_selecting("Book", "notes__size"),
            "migrations.RemoveField('note', 'size')",
        ),
        (run_python_selecting("Novel", "pages"), REMOVE_PAGES),
        (
            run_python_selecting("Book_links", "note"),
            "migrations.RemoveField('book', 'links')",
        ),
        (
            "migrations.RunPython(lambda apps, _: "
            "apps.get_model('shop.Book').objects.get().get_pages_display('id'))",
            REMOVE_PAGES,
        ),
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
    """``Note`` has a ``size`` and a key to ``Book``, named "item" and "notes".

    ``run_python_selecting(MODEL, LOOKUP)`` is a ``RunPython`` that calls
    ``MODEL.objects.values(LOOKUP)``. Each ``copy`` reads what ``drop`` then removes.
    """
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    relations = """
        migrations.AddField(
            "book", "links", models.ManyToManyField("shop.note", "linked")
        ),
        migrations.CreateModel("Novel", [
            ("book_ptr", models.OneToOneField(
                "shop.book", models.CASCADE, parent_link=True, primary_key=True
            )),
        ], bases=("shop.book",)),
    """
    write(books, 2, f"{CREATE_NOTE_WITH_BOOK_KEY}, {relations}")
    migrate()
    write(books, 3, copy, "stage = Stage.PRE_DEPLOY")
    write(books, 4, drop)

    assert "shop.0003_step mentions and may copy shop." in refusal()


@pytest.mark.parametrize(
    ("lookup", "drop", "key_options", "meta"),
    [
        ("label__work__pages", REMOVE_PAGES, "", {}),
        ("label__work__notes", "migrations.RemoveField('note', 'item')", "", {}),
        ("label__work__notes__size", "migrations.DeleteModel('Note')", "", {}),
        (
            "label__size",
            "migrations.RemoveField('label', 'tag'), migrations.DeleteModel('Label')",
            "",
            {},
        ),
        (
            "labels__size",
            "migrations.RemoveField('label', 'size')",
            "",
            {"default_related_name": "labels"},
        ),
        (
            "shop_labels__size",
            "migrations.RemoveField('label', 'size')",
            "related_name='%(app_label)s_%(class)ss'",
            {},
        ),
        (
            "sticker__size",
            "migrations.RemoveField('label', 'size')",
            "related_query_name='sticker'",
            {},
        ),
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
    books: Books, lookup: str, drop: str, key_options: str, meta: dict[str, str]
) -> None:
    """The code only names ``Tag``, but its lookup reaches the dropped data.

    The keys are ``Label.tag``, ``Label.work`` (to ``Book``) and ``Note.item`` (to
    ``Book``, whose reverse name is "notes").

    Migration 3 calls ``Tag.objects.values(lookup)``. ``key_options`` are extra
    arguments for ``Label.tag``, and ``meta`` is the ``Meta`` of ``Label``.
    """
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    create_label = create_label_joining_tag_and_book(key_options, meta)
    write(books, 2, f"{CREATE_NOTE_WITH_BOOK_KEY}, {CREATE_TAG}, {create_label}")
    migrate()
    write(books, 3, run_python_selecting("Tag", lookup), "stage = Stage.PRE_DEPLOY")
    write(books, 4, drop)

    assert "shop.0003_step mentions and may copy shop." in refusal()
    migrate()  # Django accepts the lookup.


@pytest.mark.parametrize(
    ("model", "lookup", "drop"),
    [
        (
            "Tag",
            "works",
            "migrations.RemoveField('tag', 'works'), migrations.DeleteModel('Label')",
        ),
        (
            "Book",
            "marks",
            "migrations.RemoveField('tag', 'works'), migrations.DeleteModel('Label')",
        ),
        ("Book", "reviews__size", "migrations.RemoveField('note', 'size')"),
        ("Note", "novel_id", "migrations.RemoveField('note', 'novel')"),
        (
            "Note",
            "size",
            "migrations.SeparateDatabaseAndState([], [migrations.DeleteModel('Note')])",
        ),
    ],
    ids=["through", "through-backwards", "proxy", "attname", "only-in-the-state"],
)
def test_copy_is_found_behind_other_names(
    books: Books, model: str, lookup: str, drop: str
) -> None:
    """The lookup reads the dropped data under a name that the drop doesn't use.

    Migration 3 calls ``values(lookup)`` on ``model``. ``Label`` has keys to ``Tag`` and
    ``Book``, and ``Note`` has a ``size`` and a key to ``Book``.
    """
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    create_label = create_label_joining_tag_and_book("", {})
    relations = """
        migrations.AddField("tag", "works", models.ManyToManyField(
            "shop.book", related_name="marks", through="shop.Label"
        )),
        migrations.CreateModel("Novel", [], {"proxy": True}, bases=("shop.book",)),
        migrations.AddField("note", "novel", models.ForeignKey(
            "shop.novel", models.CASCADE, null=True, related_name="reviews",
            db_column="n",
        )),
    """
    write(
        books,
        2,
        f"{CREATE_NOTE_WITH_BOOK_KEY}, {CREATE_TAG}, {create_label}, {relations}",
    )
    migrate()
    write(books, 3, run_python_selecting(model, lookup), "stage = Stage.PRE_DEPLOY")
    write(books, 4, drop, "stage = Stage.POST_DEPLOY")

    assert "shop.0003_step mentions and may copy shop." in refusal()
    migrate()  # Django accepts the lookup.


def write_in_press(books: Books, number: int, operations: str, attributes: str) -> None:
    """Write a migration in "press" that only depends on the first one in "shop"."""
    earlier = [("press", f"{previous:04}_step") for previous in range(1, number)]
    source = f"""\
from django.db import migrations, models
from syzygy import Stage
class Migration(migrations.Migration):
    {attributes}
    dependencies = [("shop", "0001_step"), *{earlier}]
    operations = [{operations}]
"""
    books.project.write("press", f"{number:04}_step", source)


@pytest.mark.parametrize("field_name", ["'pages'", "'pag%s' % editor.ending"])
def test_copy_that_sorts_after_another_apps_drop_is_refused(
    books: Books, field_name: str
) -> None:
    """Without a dependency, Django orders migrations by the names of their apps.

    Here, "shop" reads ``press.Note.pages``, by a literal or a computed name, and
    "press" drops it.
    """
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    write_in_press(
        books,
        1,
        CREATE_NOTE_WITH_BOOK_KEY.replace("size", "pages"),
        "stage = Stage.PRE_DEPLOY",
    )
    migrate()
    rows = f"apps.get_model('press.Note').objects.values({field_name})"
    write(
        books,
        2,
        f"migrations.RunPython(lambda apps, editor: {rows})",
        "stage = Stage.PRE_DEPLOY",
    )
    write_in_press(
        books, 2, "migrations.RemoveField('Note', 'pages')", "stage = Stage.POST_DEPLOY"
    )

    for message in (run("check_migrations", status=1), refusal()):
        assert find_diagnostics(message, "error", "copy-then-drop")


@pytest.mark.parametrize("field_name", ["'pages'", "'pag%s' % editor.ending"])
def test_copy_that_sorts_before_another_apps_drop_is_refused(
    books: Books, field_name: str
) -> None:
    """Without a dependency, Django orders migrations by the names of their apps.

    Here, "press" reads ``shop.Book.pages``, by a literal or a computed name, and "shop"
    drops it.
    """
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    write_in_press(
        books,
        1,
        CREATE_NOTE_WITH_BOOK_KEY.replace("size", "pages"),
        "stage = Stage.PRE_DEPLOY",
    )
    migrate()
    rows = f"apps.get_model('shop.Book').objects.values({field_name})"
    write_in_press(
        books,
        2,
        f"migrations.RunPython(lambda apps, editor: {rows})",
        "stage = Stage.PRE_DEPLOY",
    )
    write(books, 2, "migrations.RemoveField('Book', 'pages')")

    for message in (run("check_migrations", status=1), refusal()):
        assert find_diagnostics(message, "error", "copy-then-drop")


def test_column_that_another_field_takes_over_is_not_dropped(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(
        migrations.AddField("book", "total", IntegerField(null=True)),
        migrations.RunSQL("UPDATE shop_book SET total = pages", ""),
        stage=Stage.PRE_DEPLOY,
    )
    rename = [
        migrations.RemoveField("book", "pages"),
        migrations.AddField("book", "size", IntegerField(null=True, db_column="pages")),
    ]
    books.add(migrations.RunSQL("", "", state_operations=rename))

    migrate("--pre-deploy")
    migrate()

    books.assert_same_as_django()


@pytest.mark.parametrize(
    "in_state",
    [
        "migrations.SeparateDatabaseAndState(state_operations=[{}])",
        "migrations.RunSQL('', '', state_operations=[{}])",
        "migrations.RunSQL('SELECT 1', '', state_operations=[{}])",
    ],
    ids=["separate", "noop-sql", "sql"],
)
def test_model_that_moves_to_another_app_is_not_dropped(
    books: Books, in_state: str
) -> None:
    """Migration 2 reads ``pages``, and then "press" takes over the same table."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    write(books, 2, run_python_selecting("Book", "pages"), "stage = Stage.PRE_DEPLOY")
    delete = "migrations.DeleteModel('Book')"
    write(books, 3, in_state.format(delete), "stage = Stage.POST_DEPLOY")
    create = """migrations.CreateModel(
        "Book",
        [("id", models.BigAutoField(primary_key=True))],
        {"db_table": "shop_book"},
    )"""
    write_in_press(
        books,
        1,
        f"migrations.SeparateDatabaseAndState([], [{create}])",
        "stage = Stage.PRE_DEPLOY",
    )

    assert not find_diagnostics(run("check_migrations"), "error", "copy-then-drop")


@pytest.mark.parametrize(("method", "is_rejected"), [("move", True), ("count", False)])
def test_only_a_custom_manager_method_is_untraceable(
    books: Books, method: str, is_rejected: bool
) -> None:
    """Unlike Django's ``count()``, ``move()`` might copy the field that's dropped."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    manager = """
class Manager(models.Manager):
    use_in_migrations = True

    def move(self):
        self.update(total=models.F("pages"))
"""
    use_manager = "migrations.AlterModelManagers('book', [('objects', Manager())])"
    write(books, 2, f"{ADD_NULLABLE_TOTAL}, {use_manager}", head=manager)
    call = f"apps.get_model('shop.Book').objects.{method}()"
    write(
        books,
        3,
        f"migrations.RunPython(lambda apps, _: {call})",
        "stage = Stage.PRE_DEPLOY",
    )
    write(books, 4, REMOVE_PAGES)

    report = run("check_migrations", status=1 if is_rejected else 0)

    assert ("it uses Manager.move" in report) == is_rejected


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
    """Code often gets a name from a setting, such as ``AUTH_USER_MODEL``."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    settings.BOOK_MODEL = "shop.Book"
    settings.SOURCE_FIELD = "pages"
    head = "from django.conf import settings"
    write(
        books,
        2,
        f"migrations.RunPython(lambda apps, _: {rows})",
        "stage = Stage.PRE_DEPLOY",
        head,
    )
    write(books, 3, REMOVE_PAGES)

    assert "shop.0002_step mentions and may copy shop.book.pages" in refusal()


@pytest.mark.parametrize(
    "operation",
    [
        "migrations.RunPython(other_field, reverse_code=copy)",
        "migrations.RunPython(other_model)",
        "migrations.RunPython(ordinary)",
        "migrations.RunPython(by_literal_names)",
        "migrations.RunPython(calculates)",
        "migrations.RunPython(formats_message)",
        "migrations.RunPython(executes_harmless_constant)",
        "migrations.RunPython(decorated)",
        "migrations.RunPython(uses_generated_methods)",
        "migrations.RunPython(twice)",
        "migrations.RunPython(lambda *_: 0,\n"
        "lambda apps, _: books(apps).values_list())",
        "migrations.RunSQL("
        "'UPDATE shop_book SET title = title -- pages', reverse_sql='SELECT pages')",
    ],
)
@pytest.mark.parametrize(
    "stage", ["# syzygy: ignore[undeclared-stage]", "stage = Stage.PRE_DEPLOY"]
)
def test_unrelated_data_migration_is_not_refused(
    books: Books, operation: str, stage: str
) -> None:
    """None of these operations reads ``Book.pages`` when it's applied.

    The functions only use ``title``, the primary key or ``Note``, in ways that could be
    mistaken for a copy. For example, ``other_field()`` has a variable called ``pages``,
    and the first of two definitions of ``twice()`` selects whole rows.
    """
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    write(
        books,
        2,
        f"{CREATE_NOTE_WITH_BOOK_KEY}, {operation}",
        stage,
        head=FUNCTIONS_THAT_LEAVE_PAGES_ALONE,
    )
    books.project.ignore("stale-save")  # ordinary() saves the titles that it loads.
    write(books, 3, REMOVE_PAGES)

    assert "no errors" in run("check_migrations")
    assert not find_places(migrate("--pre-deploy"), "warning", "copy-then-drop")


@pytest.mark.parametrize(
    "operation",
    [
        "migrations.RunPython(imports)",
        "migrations.RunPython(formats_name)",
        "migrations.RunPython(joins_name)",
        "migrations.RunPython(joins_result)",
        "migrations.RunPython(formats_argument)",
        "migrations.RunPython(formats_beginning)",
        "migrations.RunPython(formats_sql)",
        "migrations.RunPython(takes_all_fields)",
        "migrations.RunPython(takes_whole_rows)",
        "migrations.RunPython(decorated_takes_whole_rows)",
        "migrations.RunPython(first_of_two)",
        "migrations.RunPython(without_source)",
        "migrations.RunPython(reverse_code=lambda *_: 0, "
        "code=lambda a, _: books(a).values_list())",
        "migrations.RunPython(lambda a, _: books(a).values_list(), lambda *_: 0)",
        "migrations.RunPython(serializes)",
        "migrations.RunPython(takes_all_models)",
        "migrations.RunPython(calls_procedure)",
        "migrations.RunPython(executes_constant)",
        "migrations.RunPython(executes_list)",
        "migrations.RunPython(executes_after_comment)",
        "migrations.RunPython(executes_after_block_comment)",
        "migrations.RunPython(imports_by_name)",
        "migrations.RunPython(uses_cached)",
        "migrations.RunPython(partial(takes_module, moving))",
        "Move()",
        "Backfill('book', 'title', from_row='moving.title', stage='pre_deploy')",
        'migrations.RunSQL("DO $$ DECLARE r record; BEGIN '
        "FOR r IN SELECT id, pages AS n FROM shop_book LOOP "
        'INSERT INTO shop_note (item_id, size) VALUES (r.id, r.n); END LOOP; END $$")',
        "migrations.RunSQL('CALL move()')",
        "migrations.RunSQL('SELECT move()')",
        "migrations.RunSQL('INSERT INTO archive SELECT * FROM shop_book')",
    ],
)
def test_drop_after_untraceable_code_is_refused(books: Books, operation: str) -> None:
    """Each operation hides which fields it uses, such as by computing their names.

    The functions are named for their method. For example, ``formats_name()`` uses
    ``F(f"pag{ending}")``, ``takes_whole_rows()`` calls ``values_list()``, and
    ``imports()`` imports one of the project's modules.
    """
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    # Some of the functions build this field's name from its parts.
    write(
        books,
        2,
        'migrations.AddField("book", "blurb_en", models.IntegerField(null=True))',
    )
    attributes = "stage = Stage.PRE_DEPLOY; atomic = False"
    write(books, 3, operation, attributes, head=UNTRACEABLE_FUNCTIONS)
    write(books, 4, REMOVE_PAGES)

    message = refusal()

    assert find_diagnostics(message, "error", "copy-then-drop")
    if operation in {"migrations.RunPython(uses_cached)", "Move()"}:  # These are read.
        assert "shop.0003_step mentions and may copy shop.book.pages" in message
    else:
        assert "can't tell whether shop.0003_step copies shop.book.pages" in message


def test_migration_without_source_code_is_refused_until_it_is_ignored(
    books: Books, settings: Any
) -> None:
    """``other_field()`` only updates titles, but a ``.pyc`` file doesn't show that."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    write(
        books,
        2,
        "migrations.RunPython(other_field)",
        "stage = Stage.PRE_DEPLOY",
        head=FUNCTIONS_THAT_LEAVE_PAGES_ALONE,
    )
    write(books, 3, REMOVE_PAGES)
    path = books.project.path("shop", "0002_step")
    py_compile.compile(str(path), f"{path}c")
    path.unlink()

    assert "because the source code of other_field is missing" in refusal()

    settings.MIGRATION_IGNORED_CHECKS = {"shop.0002_step": ["copy-then-drop"]}
    migrate("--pre-deploy")  # It's no longer refused.


@pytest.mark.parametrize("ignored", [{}, {"shop.0002_step": ["irreversible"]}])
def test_image_without_source_is_deployed_with_the_advised_setting(
    books: Books, settings: Any, ignored: dict[str, list[str]]
) -> None:
    """With only ``.pyc`` files, the error suggests a setting instead of a comment."""
    settings.MIGRATION_IGNORED_CHECKS = ignored
    books.deploy(pages=IntegerField())
    books.insert(title="a", pages=3)
    code = "lambda apps, _: apps.get_model('shop.Book').objects.update(title='b')"
    write(books, 2, f"migrations.RunPython({code})", "stage = Stage.PRE_DEPLOY")
    write(books, 3, REMOVE_PAGES)
    for migration in "0002_step", "0003_step":
        path = books.project.path("shop", migration)
        py_compile.compile(str(path), f"{path}c")
        path.unlink()

    message = refusal()
    paste("MIGRATION_IGNORED_CHECKS", message, settings)
    migrate("--pre-deploy")

    assert "# syzygy" not in message
    assert (column("title"), column("pages")) == (["b"], [3])


def test_edited_function_is_read_again(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    code = "lambda apps, _: apps.get_model('shop.Book').objects.values_list()"
    write(books, 2, f"migrations.RunPython({code})", "stage = Stage.PRE_DEPLOY")
    write(books, 3, REMOVE_PAGES)
    assert "it selects whole rows" in refusal()

    code = "lambda apps, _: apps.get_model('shop.Book').objects.count()"
    write(books, 2, f"migrations.RunPython({code})", "stage = Stage.PRE_DEPLOY")
    assert not find_places(migrate("--pre-deploy"), "warning", "copy-then-drop")


def test_comment_on_untraceable_code_does_not_accept_another_migrations_copy(
    books: Books,
) -> None:
    """``copy()`` copies ``pages`` to a note, and ``imports()`` can't be traced."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    write(
        books,
        2,
        f"{CREATE_NOTE_WITH_BOOK_KEY}, migrations.RunPython(copy)",
        "stage = Stage.PRE_DEPLOY",
        head=FUNCTION_THAT_COPIES_PAGES,
    )
    write(
        books,
        3,
        "migrations.RunPython(imports)",
        "stage = Stage.PRE_DEPLOY  # syzygy: ignore[copy-then-drop]",
        head=UNTRACEABLE_FUNCTIONS,
    )
    write(books, 4, REMOVE_PAGES)
    assert "shop.0002_step mentions and may copy shop.book.pages" in refusal()

    write(books, 2, CREATE_NOTE_WITH_BOOK_KEY)  # Take out the copy.
    assert not find_places(migrate("--pre-deploy"), "warning", "copy-then-drop")


def test_simple_do_block_is_traced_and_accepted(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    block = "DO $$ BEGIN UPDATE shop_book SET title = title; END $$"
    books.add(migrations.RunSQL(block, ""), stage=Stage.PRE_DEPLOY)
    books.add(migrations.RemoveField("book", "pages"))

    assert not find_diagnostics(run("check_migrations"), "error", "copy-then-drop")


def test_untraceable_code_in_another_app_is_not_rejected(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.project.add(
        "press",
        "0001_call",
        [migrations.RunSQL("CALL move()", "")],
        stage=Stage.PRE_DEPLOY,
    )
    books.add(migrations.RemoveField("book", "pages"))

    assert not find_diagnostics(run("check_migrations"), "error", "copy-then-drop")


@pytest.mark.parametrize("app_label", ["shop", "press"])
def test_untraceable_code_counts_in_the_tables_app_and_in_the_app_that_drops(
    books: Books, app_label: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    call = migrations.RunSQL("CALL move()", "")
    drop = migrations.RunSQL("ALTER TABLE shop_book DROP COLUMN pages", "")
    books.project.add(
        app_label, "0002_call", [call], dependencies=[("shop", "0001_step")]
    )
    books.project.add(
        "press", "0003_drop", [drop], dependencies=[(app_label, "0002_call")]
    )

    assert find_diagnostics(refusal(), "error", "copy-then-drop")


@pytest.mark.parametrize(
    "operations",
    [
        f"{COPY_PAGES_TO_TOTAL}, {REMOVE_PAGES}",
        f"migrations.RunPython(copy), {REMOVE_PAGES}",
        f"migrations.RunPython(imports), {REMOVE_PAGES}",
        f"Backfill('book', 'total', models.F('pages')), {REMOVE_PAGES}",
        f"Backfill('book', 'total', from_row=lambda book: book.pages), {REMOVE_PAGES}",
        "migrations.RunSQL('UPDATE shop_book SET total = pages; "
        "ALTER TABLE shop_book DROP COLUMN pages')",
    ],
)
def test_copy_after_the_rollout_is_refused(books: Books, operations: str) -> None:
    """Each post-deploy migration copies ``pages``, or might, and then drops it."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    write(books, 2, f"{CREATE_NOTE_WITH_BOOK_KEY}, {ADD_NULLABLE_TOTAL}")
    attributes = "stage = Stage.POST_DEPLOY; atomic = False"
    write(books, 3, operations, attributes, head=UNTRACEABLE_FUNCTIONS)

    for message in (run("check_migrations", status=1), refusal()):
        assert message.count("error[") == message.count("error[copy-then-drop]") == 1
    migrate()  # Plain "migrate" isn't refused.


@pytest.mark.parametrize(
    "second_copy",
    [
        "migrations.RunSQL("
        '"UPDATE shop_book SET total = pages WHERE total IS NULL", "")',
        "ConvertFields('book', "
        "{'total': models.F('pages')}, {'pages': models.F('total')})",
    ],
    ids=["sql", "conversion"],
)
def test_copying_again_after_the_rollout_is_still_refused(
    books: Books, second_copy: str
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    write(
        books,
        2,
        f"{CREATE_NOTE_WITH_BOOK_KEY}, {ADD_NULLABLE_TOTAL}, "
        "migrations.RunPython(copy)",
        "stage = Stage.PRE_DEPLOY",
        head=FUNCTION_THAT_COPIES_PAGES,
    )
    write(books, 3, f"{second_copy}, {REMOVE_PAGES}", "stage = Stage.POST_DEPLOY")

    assert find_diagnostics(refusal(), "error", "copy-then-drop")


@pytest.mark.parametrize(
    ("rename", "drop"),
    [
        (
            "migrations.AlterModelTable('book', 'shop_book'), "
            "migrations.RenameModel('Book', 'Work')",
            "migrations.RemoveField('work', 'pages')",
        ),
        (
            "migrations.AlterField('book', 'pages', models.IntegerField(null=True, "
            "db_column='pages')), migrations.RenameField('book', 'pages', 'old')",
            "migrations.RemoveField('book', 'old')",
        ),
    ],
    ids=["model", "field"],
)
def test_rename_does_not_hide_a_copy(books: Books, rename: str, drop: str) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    write(books, 2, run_python_selecting("Book", "pages"), "stage = Stage.PRE_DEPLOY")
    write(books, 3, rename)
    write(books, 4, drop)

    assert "shop.0002_step mentions and may copy shop." in refusal()


def test_copy_without_a_declared_stage_gets_both_errors_at_once(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(
        migrations.AddField("book", "total", IntegerField(null=True)),
        migrations.RunSQL("UPDATE shop_book SET total = pages", ""),
    )
    books.add(migrations.RemoveField("book", "pages"))

    assert find_codes(refusal(), "error") == ["undeclared-stage", "copy-then-drop"]


@pytest.mark.parametrize("number", [2, 3], ids=["on the copy", "on the drop"])
def test_comment_accepts_the_loss_but_a_stage_override_does_not(
    books: Books, settings: Any, number: int
) -> None:
    """Migration 2 copies ``pages`` and 3 drops it. The comment works in either one."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    operations = {2: f"{ADD_NULLABLE_TOTAL}, {COPY_PAGES_TO_TOTAL}", 3: REMOVE_PAGES}
    write(books, 2, operations[2])
    write(books, 3, operations[3])

    settings.MIGRATION_STAGES_OVERRIDE = {
        "shop.0002_step": "pre_deploy",
        "shop.0003_step": "post_deploy",
    }
    assert find_diagnostics(refusal(), "error", "copy-then-drop")

    write(books, number, operations[number], "# syzygy: ignore[copy-then-drop]")
    assert not find_warnings(migrate("--pre-deploy"))


@pytest.mark.parametrize(
    ("model", "reaches_books"),
    [("'Tag'", False), ("'Book'", True), ("'Note'", True), ("name", True)],
    ids=["unrelated", "same", "related", "variable"],
)
def test_computed_names_count_only_for_the_models_in_reach(
    books: Books, model: str, reaches_books: bool
) -> None:
    """``**row`` could name any field of the model, or of a model related to it."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    code = """
def seed(apps, editor, name="Tag"):
    for row in [{}]:
        print(f"Created {apps.get_model('shop', MODEL).objects.create(**row)}")
""".replace("MODEL", model)
    write(books, 2, f"{CREATE_NOTE_WITH_BOOK_KEY}, {CREATE_TAG}")
    write(books, 3, "migrations.RunPython(seed)", "stage = Stage.PRE_DEPLOY", head=code)
    write(books, 4, REMOVE_PAGES)

    report = run("check_migrations", status=1 if reaches_books else 0)

    assert ("error[copy-then-drop]" in report) == reaches_books


@pytest.mark.parametrize(
    ("model", "field", "is_filled"),
    [("Book", "total", True), ("book", "pages", False), ("note", "total", False)],
)
def test_only_a_backfill_of_the_same_field_fills_its_nulls(
    books: Books, model: str, field: str, is_filled: bool
) -> None:
    """Making ``Book.total`` NOT NULL is an error unless that field was backfilled."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=1)
    books.add(
        create(
            "Note",
            item=link_to("book", related_name="notes"),
            size=IntegerField(null=True),
        ),
        migrations.AddField("book", "total", IntegerField(null=True)),
        migrations.AddField("note", "total", IntegerField(null=True)),
    )
    books.add(Backfill(model, field, 1), stage=Stage.POST_DEPLOY, atomic=False)
    books.add(migrations.AlterField("book", "total", IntegerField()))

    report = run("check_migrations", status=0 if is_filled else 1)

    assert ("nulls-not-filled" not in report) == is_filled


@pytest.mark.parametrize("is_third_party", [False, True])
@pytest.mark.parametrize(
    "files",
    [
        [
            [
                migrations.SeparateDatabaseAndState(
                    state_operations=[migrations.RemoveField("book", "pages")]
                ),
                migrations.AddField("book", "total", IntegerField(null=True)),
                migrations.RunSQL("UPDATE shop_book SET total = pages", ""),
            ]
        ],
        [
            [migrations.AddField("book", "total", IntegerField(null=True))],
            [
                migrations.SeparateDatabaseAndState(
                    state_operations=[migrations.RemoveField("book", "pages")]
                )
            ],
            [migrations.RunSQL("UPDATE shop_book SET total = pages", "")],
        ],
    ],
    ids=["one", "three"],
)
def test_copy_of_a_forgotten_column_is_refused_and_downtime_loses_nothing(
    books: Books, files: list[list[Operation]], is_third_party: bool
) -> None:
    """The field leaves the state first, and then SQL copies and drops its column."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=3)
    set_third_party(books.monkeypatch, lambda _: is_third_party)
    for operations in files:
        books.add(*operations)
    books.add(migrations.RunSQL("ALTER TABLE shop_book DROP COLUMN pages", ""))

    [error] = find_diagnostics(refusal(), "error", "copy-then-drop")
    execute("UPDATE shop_book SET pages = 4")  # The old release's last write.
    migrate()

    assert "depend on the copy" not in error  # That would create a cycle.
    assert column("total") == [4]


def test_copy_of_a_relaxed_and_forgotten_column_can_be_accepted(books: Books) -> None:
    """The field leaves the state, while its column stays and becomes optional."""
    books.deploy(pages=IntegerField())
    books.insert(title="a", pages=3)
    forget_pages = """migrations.SeparateDatabaseAndState(
        database_operations=[migrations.AlterField(
            "book", "pages", models.IntegerField(null=True, db_default=0)
        )],
        state_operations=[migrations.RemoveField("book", "pages")],
    )"""
    write(books, 2, f"{ADD_NULLABLE_TOTAL}, {forget_pages}")
    write(books, 3, COPY_PAGES_TO_TOTAL, "stage = Stage.PRE_DEPLOY")
    comment = "# syzygy: ignore[copy-then-drop]"
    assert comment in refusal()

    write(books, 3, f"\n{comment}\n{COPY_PAGES_TO_TOTAL}", "stage = Stage.PRE_DEPLOY")
    migrate("--pre-deploy")

    assert column("total") == [3]


@pytest.mark.parametrize(
    ("operations", "stage"),
    [
        ('migrations.RunSQL("UPDATE shop_book SET total = 1")', "PRE_DEPLOY"),
        (
            'migrations.RunSQL("CREATE INDEX by_pages ON shop_book (pages)")',
            "PRE_DEPLOY",
        ),
        ('migrations.RunSQL("SELECT * FROM shop_book")', "PRE_DEPLOY"),
        ("migrations.RunPython(lambda apps, _: apps.get_models())", "PRE_DEPLOY"),
        (
            "migrations.SeparateDatabaseAndState([], [migrations.AddField("
            '"book", "size", models.IntegerField(null=True, db_column="pages"))]), '
            + COPY_PAGES_TO_TOTAL,
            "PRE_DEPLOY",
        ),
        (
            'migrations.RunSQL("CREATE TABLE archive AS SELECT pages FROM shop_book")',
            "POST_DEPLOY",
        ),
    ],
    ids=["other-column", "index", "untraceable", "python", "taken-over", "archive"],
)
def test_other_code_may_follow_a_forgotten_column(
    books: Books, operations: str, stage: str
) -> None:
    """``pages`` only leaves the state, so both stages run and its column survives."""
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="a", pages=3)
    forget_pages = (
        f"migrations.SeparateDatabaseAndState(state_operations=[{REMOVE_PAGES}])"
    )
    write(books, 2, f"{ADD_NULLABLE_TOTAL}, {forget_pages}")
    write(books, 3, operations, f"stage = Stage.{stage}")

    migrate("--pre-deploy")
    migrate()

    assert column("pages") == [3]
