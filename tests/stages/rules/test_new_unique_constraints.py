"""A unique constraint that ignores the old release's rows exists before the rollout."""

from __future__ import annotations

from typing import Any

import pytest
from django.core.management import CommandError
from django.db import IntegrityError, connection, migrations
from django.db.migrations.loader import MigrationLoader
from django.db.models import (
    AutoField,
    BooleanField,
    F,
    Field,
    Index,
    IntegerField,
    Q,
    UniqueConstraint,
    Value,
)
from django.db.models.functions import Coalesce, Lower

from syzygy.operations import Backfill
from syzygy.stages.unsupported import is_unsupported
from tests.support.books import Books
from tests.support.changes import develop
from tests.support.commands import check, check_migrations, migrate, refusal
from tests.support.diagnostics import find_warnings
from tests.support.fields import char, refer
from tests.support.marks import only_postgresql, only_servers
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sources import write
from tests.support.sql import applied, column, execute

OPTIONAL = char(null=True)
ADD_REF = migrations.AddField("book", "ref", OPTIONAL)
DROP_NOTE = migrations.RemoveField("book", "note")
OLD_ROW = "INSERT INTO shop_book (title) VALUES ('a')"
NEW_ROW = "INSERT INTO shop_book (title, ref) VALUES ('a', '1')"


def unique(*keys: Any, **options: Any) -> UniqueConstraint:
    if all(isinstance(key, str) for key in keys):
        return UniqueConstraint(fields=keys, name="one_ref", **options)
    return UniqueConstraint(*keys, name="one_ref", **options)


ADD_PAIR = migrations.AddConstraint("book", unique("title", "ref"))


def assert_only_new_duplicates_are_rejected() -> None:
    execute(OLD_ROW)
    execute(OLD_ROW)
    execute(NEW_ROW)
    with pytest.raises(IntegrityError):
        execute(NEW_ROW)


@pytest.mark.parametrize(
    ("field", "constraint"),
    [
        (OPTIONAL, unique("title", "ref")),
        (char(null=True, default=None), unique("title", "ref")),
        (OPTIONAL, unique(Lower("ref").desc(), "title")),
        (OPTIONAL, unique("title", condition=Q(ref__isnull=False))),
        (OPTIONAL, unique("title", condition=Q(ref="1"))),
        (BooleanField(default=False), unique("title", condition=Q(ref=True))),
        (OPTIONAL, None),
    ],
)
def test_generated_constraint_holds_during_the_rollout(
    books: Books, field: Field, constraint: UniqueConstraint | None
) -> None:
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)

    before = schema()
    options: dict[str, Any] = {"unique_together": {("title", "ref")}}
    if constraint:
        options = {"constraints": [constraint]}
    changes = {"Book.ref": field, "Book.note": None, "Book": options}
    state = MigrationLoader(None).project_state()
    develop(books.project, state, changes, disable_syzygy=False)
    assert "no issues" in check()
    assert not find_warnings(migrate("--pre-deploy"))
    if not is_unsupported(constraint, connection):
        assert_only_new_duplicates_are_rejected()
        execute("DELETE FROM shop_book WHERE id > 1")
    migrate()
    books.assert_same_as_django()
    migrate("--pre-deploy", "--rollback-to", old_release())
    migrate("--rollback-to", old_release())
    assert schema() == before


@pytest.mark.parametrize(
    ("field", "constraint"),
    [
        (char(null=True, default="x"), unique("title", "ref")),
        (char(null=True, db_default="x"), unique("title", "ref")),
        (OPTIONAL, unique("title", "ref", nulls_distinct=False)),
        (OPTIONAL, unique(Coalesce("ref", Value("")), "title")),
        (OPTIONAL, unique("title", condition=Q(ref__isnull=True))),
        (OPTIONAL, unique("title", condition=Q(ref=None))),
        (OPTIONAL, unique("title", condition=~Q(ref="1"))),
        (BooleanField(default=True), unique("title", condition=Q(ref=True))),
    ],
)
def test_constraint_that_the_old_release_can_violate_is_postponed(
    books: Books, field: Field, constraint: UniqueConstraint
) -> None:
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)

    books.add(migrations.AddField("book", "ref", field))
    books.add(migrations.AddConstraint("book", constraint))
    books.project.ignore("shared-key")
    migrate("--pre-deploy")
    execute(OLD_ROW)
    execute(OLD_ROW)


def test_later_default_postpones_the_constraint(books: Books) -> None:
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)

    books.add(ADD_REF)
    books.add(ADD_PAIR)
    books.add(migrations.AlterField("book", "ref", char(null=True, db_default="x")))
    migrate("--pre-deploy")
    assert "0003" not in applied()


def fill_refs(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Book").objects.update(ref="1")


@pytest.mark.parametrize(
    "fill",
    [
        migrations.RunPython(fill_refs),
        migrations.RunSQL("UPDATE shop_book SET ref = '1'"),
    ],
)
def test_old_release_can_update_the_rows_that_are_filled_before_the_rollout(
    books: Books, fill: Any
) -> None:
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)

    execute("INSERT INTO shop_book (title) VALUES ('b')")
    books.add(ADD_REF)
    books.add_pre_deploy(fill)
    books.add(ADD_PAIR)
    migrate("--pre-deploy")
    execute("UPDATE shop_book SET title = 'a'")


def test_repeated_command_still_adds_the_constraint(books: Books) -> None:
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)

    books.add(ADD_REF)
    books.add_pre_deploy(migrations.RunSQL("SELECT id FROM missing", ""))
    books.add(ADD_PAIR)
    with pytest.raises(CommandError, match="missing"):
        migrate("--pre-deploy")
    execute("CREATE TABLE missing (id integer)")
    migrate("--pre-deploy")
    assert_only_new_duplicates_are_rejected()


def test_constraint_stays_behind_the_removal_of_duplicates_as_advised(
    books: Books,
) -> None:
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)

    unique = 'm.AlterUniqueTogether("book", {("title", "ref")})'
    books.add(ADD_REF)
    fills = [
        migrations.RunSQL(f"UPDATE shop_book SET ref = {value}") for value in (1, "id")
    ]
    books.add(*fills, stage="post_deploy")
    write(books, 4, unique)
    [warning] = find_warnings(check_migrations(), "constraint-gap")
    assert 'current order and add "# syzygy: ignore[constraint-gap]"' in warning
    write(books, 4, f"\n# syzygy: ignore[constraint-gap]\n{unique}")
    assert not find_warnings(
        check_migrations() + migrate("--pre-deploy"), "constraint-gap"
    )
    migrate()
    assert len(applied()) == 4


@pytest.mark.parametrize("cause", ["drop", "backfill"])
def test_postponed_constraint_is_moved_as_advised(books: Books, cause: str) -> None:
    """Earlier versions of ``makemigrations`` have put it into the file of a drop."""
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)

    fill = Backfill("book", "ref", Lower("title"), where=Q(id__lt=0))
    books.add(ADD_REF)
    if cause == "drop":
        books.add(DROP_NOTE, ADD_PAIR)
    else:
        books.add(fill, atomic=False)
        books.add(ADD_PAIR)
    assert "no issues" in check()
    for output in (check_migrations(), migrate("--pre-deploy", "--plan")):
        [warning] = find_warnings(output, "constraint-gap")
        assert "its own migration, right after" in warning
    for number in range(3, books.count + 1):
        books.project.path("shop", f"{number:04}_step").unlink()
        books.project.forget("shop", f"{number:04}_step")
    books.count = 2
    books.add(ADD_PAIR)
    books.add(DROP_NOTE if cause == "drop" else fill, atomic=cause == "drop")
    assert not find_warnings(migrate("--pre-deploy"), "constraint-gap")
    assert_only_new_duplicates_are_rejected()
    migrate()


ID = "id", AutoField(primary_key=True)
IN_PRESS = """
from django.db import migrations as m

def code(apps, editor):
    {body}

class Migration(m.Migration):
    stage = "pre_deploy"
    dependencies = [("press", "0001_initial"), ("shop", "0003_step")]
    operations = [{operation}]
"""
AUTHORS = "apps.get_model('press.Author').objects"


def add_to_press(books: Books, code: str) -> None:
    """Write a data migration of another app, with SQL or the body of a function."""
    if code[0].isupper():
        source = IN_PRESS.format(body="pass", operation=f"m.RunSQL({code!r}, '')")
    else:
        source = IN_PRESS.format(body=code, operation="m.RunPython(code)")
    books.project.write("press", "0002_code", source)


@pytest.fixture
def related(books: Books) -> Books:
    """Two books, to which the models of another app lead. Its authors have a ref."""
    books.deploy()
    books.insert(title="a")
    books.insert(title="b")
    operations = [
        migrations.CreateModel("Author", [ID, ("ref", OPTIONAL)]),
        migrations.CreateModel("Review", [ID, ("subject", refer("shop.Book"))]),
    ]
    books.project.add(
        "press", "0001_initial", operations, dependencies=[("shop", "0001_step")]
    )
    author = refer("press.Author", null=True, related_name="works")
    books.add(
        migrations.AddField("book", "author", author),
        dependencies=[("shop", "0001_step"), ("press", "0001_initial")],
    )
    migrate()
    execute("INSERT INTO press_author (id) VALUES (1)")
    execute("INSERT INTO press_review (subject_id) VALUES (1), (2)")
    execute("UPDATE shop_book SET author_id = 1")
    return books


@pytest.mark.parametrize(
    ("code", "files"),
    [
        ("dict(ref=1)", [[ADD_REF, ADD_PAIR]]),
        (f"{AUTHORS}.update(ref='1')", [[ADD_REF], [ADD_PAIR]]),
        ("UPDATE press_author SET ref = '1'", [[ADD_REF], [ADD_PAIR]]),
        ("CREATE TABLE hits (ref integer DEFAULT 0)", [[ADD_REF, ADD_PAIR]]),
    ],
)
def test_same_word_in_another_app_does_not_postpone_the_constraint(
    related: Books, code: str, files: list[list[Any]]
) -> None:
    for operations in files:
        related.add(*operations)
    add_to_press(related, code)
    migrate("--pre-deploy")
    assert_only_new_duplicates_are_rejected()


@pytest.mark.parametrize(
    "code",
    [
        "apps.get_model('shop.Book').objects.update(ref='1')",
        f"{AUTHORS}.get().works.update(ref='1')",
        "for each in apps.get_model('press.Review').objects.all(): "
        "each.subject.ref = '1'; each.subject.save()",
        "[each.objects.update(ref='1') for each in apps.get_models() "
        "if hasattr(each, 'ref')]",
        "[each.objects.update(ref='1') for app in apps.get_app_configs() "
        "for each in app.models.values() if hasattr(each, 'ref')]",
        "UPDATE shop_book SET ref = '1'",
    ],
)
def test_fill_by_another_app_postpones_the_constraint(
    related: Books, code: str
) -> None:
    related.add(ADD_REF)
    related.add(ADD_PAIR)
    add_to_press(related, code)
    migrate("--pre-deploy")
    execute("UPDATE shop_book SET title = 'a'")
    assert column("ref") == ["1", "1"]


def test_fill_of_a_model_that_a_row_names_postpones_the_constraint(
    related: Books,
) -> None:
    execute("UPDATE press_author SET ref = 'shop.Book'")
    related.add(ADD_REF)
    related.add(ADD_PAIR)
    model = f"apps.get_model({AUTHORS}.get().ref)"
    add_to_press(related, f"{model}.objects.update(ref='1')")
    migrate("--pre-deploy")
    execute("UPDATE shop_book SET title = 'a'")
    assert column("ref") == ["1", "1"]


IMPORTED_MODEL = """
from django.apps.registry import Apps
from django.db import models

class Book(models.Model):
    ref = models.TextField(null=True)

    class Meta:
        app_label, apps = "shop", Apps()

class Order(models.Model):
    class Meta:
        app_label, apps = "press", Apps()

    def items(self):
        return Book.objects.all()
"""


def test_fill_of_an_imported_model_postpones_the_constraint(related: Books) -> None:
    related.add(ADD_REF)
    related.add(ADD_PAIR)
    add_to_press(related, "done = Order().items().update(ref='1')")
    path = related.project.path("press", "0002_code")
    path.write_text(IMPORTED_MODEL + path.read_text())
    migrate("--pre-deploy")
    execute("UPDATE shop_book SET title = 'a'")
    assert column("ref") == ["1", "1"]


@pytest.mark.parametrize("base", ["shop.book", "shop.Book"])
def test_fill_of_a_proxy_in_another_app_postpones_the_constraint(
    books: Books, base: str
) -> None:
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)

    execute("INSERT INTO shop_book (title) VALUES ('b')")
    proxy = migrations.CreateModel("Novel", [], {"proxy": True}, bases=(base,))
    books.project.add(
        "press", "0001_initial", [proxy], dependencies=[("shop", "0001_step")]
    )
    books.add()
    books.add(ADD_REF)
    books.add(ADD_PAIR)
    add_to_press(books, "apps.get_model('press.Novel').objects.update(ref='1')")
    migrate("--pre-deploy")
    execute("UPDATE shop_book SET title = 'a'")
    assert column("ref") == ["1", "1"]


@only_servers
def test_default_that_sql_sets_postpones_the_constraint(related: Books) -> None:
    related.add(ADD_REF)
    related.add(ADD_PAIR)
    add_to_press(related, "ALTER TABLE shop_book ALTER ref SET DEFAULT '1'")
    migrate("--pre-deploy")
    execute(OLD_ROW)
    execute(OLD_ROW)
    assert column("ref") == [None, None, "1", "1"]


CREATE_INDEX = "CREATE UNIQUE INDEX one_ref ON shop_book"
CREATE_PAIR = f"{CREATE_INDEX} (title, ref)"
BUILD_PAIR = migrations.RunSQL(CREATE_PAIR.replace("INDEX", "INDEX CONCURRENTLY"))
ATTACH_PAIR = migrations.RunSQL(
    "ALTER TABLE shop_book ADD CONSTRAINT one_ref UNIQUE USING INDEX one_ref"
)
CREATE_PARTIAL = migrations.RunSQL(
    f"{CREATE_INDEX} (title) WHERE ref IS NOT NULL",
    state_operations=[
        migrations.AddConstraint(
            "book", unique("title", condition=Q(ref__isnull=False))
        )
    ],
)


@pytest.mark.parametrize(
    "files",
    [
        [migrations.RunSQL(CREATE_PAIR, "", [ADD_PAIR])],
        [migrations.RunSQL(CREATE_PAIR)],
        pytest.param([CREATE_PARTIAL], marks=only_postgresql),
        pytest.param(
            [
                migrations.SeparateDatabaseAndState(
                    [BUILD_PAIR, ATTACH_PAIR], [ADD_PAIR]
                )
            ],
            marks=only_postgresql,
        ),
        pytest.param(
            [
                BUILD_PAIR,
                migrations.SeparateDatabaseAndState([ATTACH_PAIR], [ADD_PAIR]),
            ],
            marks=only_postgresql,
        ),
    ],
    ids=["described", "undescribed", "partial", "attached", "attached-later"],
)
def test_no_advice_postpones_the_sql_of_the_constraint(
    books: Books, files: list[Any]
) -> None:
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)

    books.add(ADD_REF)
    for operation in files:
        books.add(operation, atomic=False)
    assert not find_warnings(
        check_migrations() + migrate("--pre-deploy"), "wrong-stage"
    )
    assert_only_new_duplicates_are_rejected()


@pytest.mark.parametrize(
    "sql",
    [
        f"{CREATE_PAIR}; CREATE UNIQUE INDEX b ON shop_book (title) WHERE ref IS NULL",
        f"{CREATE_PAIR}; ALTER TABLE shop_book ADD EXCLUDE (title WITH =)",
        f"{CREATE_PAIR}; ALTER TABLE shop_book ADD CHECK (note > 0)",
        f"{CREATE_PAIR} NULLS NOT DISTINCT",
        f"{CREATE_INDEX} (title, COALESCE(ref, ''))",
    ],
    ids=["second-index", "exclusion", "check", "nulls", "expression"],
)
def test_sql_that_is_stricter_than_the_state_is_reported(
    books: Books, sql: str
) -> None:
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)

    books.add(ADD_REF)
    books.add(migrations.RunSQL(sql, "", [ADD_PAIR]))
    assert find_warnings(check_migrations(), "wrong-stage")


@pytest.mark.parametrize(
    "operations",
    [
        [ADD_REF, migrations.RunPython(fill_refs)],
        [migrations.AddField("book", "ref", char(null=True, db_default="x"))],
    ],
    ids=["filled", "db_default"],
)
def test_early_index_on_a_field_with_values_is_reported(
    books: Books, operations: list[Any]
) -> None:
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)

    books.add_pre_deploy(*operations)
    books.add_pre_deploy(migrations.RunSQL(CREATE_PAIR))
    assert find_warnings(check_migrations(), "wrong-stage")


def generate(books: Books, *steps: dict[str, Any]) -> None:
    state = MigrationLoader(None).project_state()
    for step in steps:
        state = develop(books.project, state, step, disable_syzygy=False)


def has_index_on_title() -> bool:
    with connection.cursor() as cursor:
        found = connection.introspection.get_constraints(cursor, "shop_book")
    return any(each["columns"] == ["title"] for each in found.values())


@pytest.mark.parametrize("runs", ["one", "two"])
@pytest.mark.parametrize("index", ["db_index", "meta"])
@pytest.mark.parametrize(
    "options",
    [
        {"constraints": [unique("title", "ref")]},
        {"unique_together": {("ref", "title")}},
    ],
    ids=["constraint", "together"],
)
def test_old_release_loses_no_replaced_index_without_a_warning(
    books: Books, options: dict[str, Any], index: str, runs: str
) -> None:
    if index == "meta":
        books.deploy(options={"indexes": [Index(fields=["title"], name="old")]})
        books.insert(title="a")
    else:
        books.deploy(title=char(db_index=True))
        books.insert(title="a")
    before = schema()
    addition = {"Book.ref": OPTIONAL}
    replacement = {"Book.title": char(), "Book": {"indexes": [], **options}}
    if runs == "one":
        generate(books, {**addition, **replacement})
    else:
        generate(books, addition, replacement)
    # The second run can't know that the field is new, and writes one file.
    assert bool(find_warnings(migrate("--pre-deploy"), "wrong-stage")) == (
        runs == "two"
    )
    assert has_index_on_title() == (runs == "one")
    assert_only_new_duplicates_are_rejected()
    execute("DELETE FROM shop_book WHERE id > 1")
    migrate()
    books.assert_same_as_django()
    assert not has_index_on_title()
    migrate("--pre-deploy", "--rollback-to", old_release())
    migrate("--rollback-to", old_release())
    assert schema() == before


def test_index_stays_beside_a_pair_of_old_fields_and_a_longer_field(
    books: Books,
) -> None:
    books.deploy(title=char(db_index=True), ref=OPTIONAL)
    options = {"constraints": [unique("title", "ref")]}
    generate(books, {"Book.title": char(), "Book": options}, {"Book.title": char(200)})
    migrate("--pre-deploy")
    assert has_index_on_title()
    migrate()
    books.assert_same_as_django()


def test_constraint_holds_beside_a_shorter_field(books: Books) -> None:
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)

    options = {"constraints": [unique("title", "ref")]}
    generate(books, {"Book.title": char(5), "Book.ref": OPTIONAL, "Book": options})
    migrate("--pre-deploy")
    assert_only_new_duplicates_are_rejected()


def test_index_gives_way_to_a_constraint_of_the_same_name(books: Books) -> None:
    books.deploy(options={"indexes": [Index(fields=["title"], name="one_ref")]})
    options = {"indexes": [], "constraints": [unique("title", "ref")]}
    generate(books, {"Book.ref": OPTIONAL}, {"Book": options})
    [warning] = find_warnings(migrate("--pre-deploy"), "wrong-stage")
    assert "Move this operation" not in warning
    assert_only_new_duplicates_are_rejected()


@pytest.mark.parametrize(
    "options",
    [
        {"constraints": [unique("title")]},
        {"unique_together": {("title",)}},
        pytest.param(
            {"constraints": [unique("title", condition=Q(ref="1"))]},
            marks=only_postgresql,
        ),
    ],
)
def test_removal_of_an_index_spares_the_constraint_on_its_column(
    books: Books, options: dict[str, Any]
) -> None:
    books.deploy(title=char(db_index=True))
    generate(books, {"Book.ref": OPTIONAL}, {"Book.title": char(), "Book": options})
    migrate("--pre-deploy")
    migrate()
    execute(NEW_ROW)
    with pytest.raises(IntegrityError):
        execute(NEW_ROW)


@pytest.mark.parametrize("is_moved", [True, False])
def test_early_removal_of_an_index_is_moved_or_accepted_as_advised(
    books: Books, is_moved: bool
) -> None:
    removal = 'm.RemoveIndex("book", "old")'
    addition = 'm.AlterUniqueTogether("book", {("ref", "title")})'
    comment = "# syzygy: ignore[wrong-stage]"
    books.deploy(options={"indexes": [Index(fields=["title"], name="old")]})
    books.add(ADD_REF)
    write(books, 3, f"{removal}, {addition}")
    for output in (check_migrations(), migrate("--pre-deploy", "--plan")):
        [warning] = find_warnings(output, "wrong-stage")
        assert "its own migration, after this one" in warning
        assert comment in warning
        assert "will lose an index" in warning.splitlines()[0]
    if is_moved:
        write(books, 3, addition)
        write(books, 4, removal)
    else:
        write(books, 3, f"\n{comment}\n{removal}, {addition}")
    assert not find_warnings(migrate("--pre-deploy"))
    assert has_index_on_title() == is_moved
    assert_only_new_duplicates_are_rejected()


PARTIAL_ON_TITLE: dict[str, Any] = {
    "Book.ref": OPTIONAL,
    "Book": {"constraints": [unique("title", condition=Q(ref="1"))]},
}


@only_postgresql
@pytest.mark.parametrize(
    "steps",
    [
        [{"Book.title": char(), "Book.note": None, **PARTIAL_ON_TITLE}],
        [{"Book.title": char(5, db_index=True)}, PARTIAL_ON_TITLE],
    ],
    ids=["one-run", "index-stays"],
)
def test_early_partial_constraint_outlasts_the_index_of_its_column(
    books: Books, steps: list[dict[str, Any]]
) -> None:
    books.deploy(title=char(db_index=True), note=IntegerField(null=True))
    generate(books, *steps)
    for arguments in ["--pre-deploy"], []:
        migrate(*arguments)
        assert_only_new_duplicates_are_rejected()
        execute("DELETE FROM shop_book")
    books.assert_same_as_django()


@only_postgresql
@pytest.mark.parametrize("more", [{}, {"Book.note": None}], ids=["alone", "with-drop"])
def test_partial_constraint_waits_for_a_postponed_removal_as_advised(
    books: Books, more: dict[str, Any]
) -> None:
    books.deploy(title=char(db_index=True), note=IntegerField(null=True))
    generate(books, {"Book.title": char(), **more}, PARTIAL_ON_TITLE)
    assert "in an earlier release" in refusal()
    migrate("shop", "0002")
    migrate("--pre-deploy")
    migrate()
    assert_only_new_duplicates_are_rejected()


@only_postgresql
@pytest.mark.parametrize(
    ("key", "keeps_index"),
    [(Lower("title"), True), (F("title"), False), (F("title").desc(), False)],
)
def test_only_a_constraint_on_the_plain_column_takes_its_index_away(
    books: Books, key: Any, keeps_index: bool
) -> None:
    books.deploy(title=char(db_index=True))
    constraint = UniqueConstraint(key, name="one_ref", condition=Q(ref="1"))
    options = {"constraints": [constraint]}
    generate(books, {"Book.title": char(), "Book.ref": OPTIONAL, "Book": options})
    assert bool(find_warnings(migrate("--pre-deploy"), "wrong-stage")) != keeps_index
    assert has_index_on_title()
    migrate()
    books.assert_same_as_django()
    assert_only_new_duplicates_are_rejected()


@only_postgresql
def test_late_removal_of_an_index_holds_back_no_other_constraint(books: Books) -> None:
    books.deploy(title=char(db_index=True, null=True))
    partial = UniqueConstraint(fields=["title"], condition=Q(ref="2"), name="partial")
    options = {"constraints": [partial, unique("title", "ref")]}
    generate(
        books, {"Book.title": char(default=""), "Book.ref": OPTIONAL, "Book": options}
    )
    migrate("--pre-deploy")
    assert_only_new_duplicates_are_rejected()
    execute("DELETE FROM shop_book")
    migrate()
    books.assert_same_as_django()
