"""While a column changes, each release can write the values that its own field allows.

Models are described by dictionaries, as in ``tests/support/changes.py``. SQLite ignores
the sizes of columns, so there the tests only show which migrations are applied.
"""

from decimal import Decimal
from typing import Any

import pytest
from django.contrib.postgres.fields import ArrayField
from django.core.management import CommandError
from django.db import IntegrityError, migrations
from django.db.migrations.state import ProjectState
from django.db.models import (
    AutoField,
    BigAutoField,
    BigIntegerField,
    CharField,
    F,
    Field,
    GeneratedField,
    IntegerField,
    ManyToManyField,
    OneToOneField,
    PositiveBigIntegerField,
    SlugField,
    TextField,
    UniqueConstraint,
)
from django.db.models.functions import Abs

from syzygy import Stage
from tests.support.books import Books, migrate_with_django
from tests.support.changes import changed, develop
from tests.support.commands import migrate, refusal, roll_out
from tests.support.fields import char, money, refer
from tests.support.makemigrations import make, read_operations_by_migration
from tests.support.marks import only_mysql, only_postgresql, only_servers
from tests.support.relations import create
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import applied, column, query

pytestmark = pytest.mark.slow


def deploy(books: Books, fields: dict[str, Any]) -> ProjectState:
    """Deploy the old release, and return its models."""
    models = develop(books.project, ProjectState(), fields)
    migrate()
    return models


def edit(books: Books, models: ProjectState, changes: dict[str, Any]) -> ProjectState:
    """Change the models, run Syzygy's ``makemigrations``, and return the new models."""
    return develop(books.project, models, changes, disable_syzygy=False)


def refusal_of(books: Books, models: ProjectState, changes: dict[str, Any]) -> str:
    """Assert that ``makemigrations`` refuses the changes, and return its error."""
    with pytest.raises(CommandError) as error:
        make(books.project, changed(models, changes))
    return " ".join(str(error.value).split())


def objects(release: ProjectState, model_name: str = "Book") -> Any:
    return release.apps.get_model("shop", model_name).objects


def finish_like_django() -> None:
    """Run the post-deploy stage, and assert that the schema is the same as Django's."""
    migrate()
    migrate_with_django()
    assert schema() == schema("other")


# Primary keys


def lend(release: ProjectState, code: object) -> None:
    """Insert a book with this key, and a loan that refers to it."""
    book = objects(release).create(code=code)
    objects(release, "Loan").create(book=book)


def test_key_is_lengthened_before_the_rollout_even_beside_a_removal(
    books: Books,
) -> None:
    old = deploy(
        books,
        {
            "Book.code": char(4, primary_key=True),
            "Book.note": char(null=True),
            "Loan.book": refer("shop.Book"),
        },
    )
    new = edit(books, old, {"Book.code": char(8, primary_key=True), "Book.note": None})

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002"]
    lend(old, "abcd")
    lend(new, "abcdefgh")
    finish_like_django()


def test_key_is_shortened_after_the_rollout(books: Books) -> None:
    old = deploy(
        books, {"Book.code": char(8, primary_key=True), "Loan.book": refer("shop.Book")}
    )
    new = edit(books, old, {"Book.code": char(4, primary_key=True)})

    migrate("--pre-deploy")

    assert applied() == ["0001"]
    lend(old, "abcdefgh")
    lend(new, "abcd")
    objects(old).filter(code="abcdefgh").delete()
    finish_like_django()


def test_shortened_key_is_lengthened_before_the_old_release_returns(
    books: Books,
) -> None:
    old = deploy(
        books, {"Book.code": char(8, primary_key=True), "Loan.book": refer("shop.Book")}
    )
    edit(books, old, {"Book.code": char(4, primary_key=True)})
    roll_out()

    migrate("--pre-deploy", "--rollback-to", old_release())

    assert applied() == ["0001"]
    lend(old, "abcdefgh")


def test_key_that_widens_and_narrows_changes_in_two_migrations_as_advised(
    books: Books,
) -> None:
    old = deploy(
        books,
        {"Book.code": IntegerField(primary_key=True), "Loan.book": refer("shop.Book")},
    )
    final = {"Book.code": PositiveBigIntegerField(primary_key=True)}

    assert "both-stages" in refusal_of(books, old, final)

    between = edit(books, old, {"Book.code": BigIntegerField(primary_key=True)})
    new = edit(books, between, final)
    migrate("--pre-deploy")

    lend(old, -1)
    lend(new, 2**40)
    objects(old).filter(code=-1).delete()
    finish_like_django()


@pytest.mark.parametrize("length", [8, 4])
def test_replaced_default_of_a_key_waits_until_after_the_rollout(
    books: Books, length: int
) -> None:
    """The key may get shorter at the same time."""
    old = deploy(books, {"Book.code": char(8, primary_key=True, db_default="old")})
    edit(books, old, {"Book.code": char(length, primary_key=True, db_default="new")})
    books.project.ignore("one-column")

    migrate("--pre-deploy")

    assert applied() == ["0001"]
    finish_like_django()


def test_generated_key_can_share_a_migration_with_a_removal(books: Books) -> None:
    old = deploy(
        books, {"Book.code": AutoField(primary_key=True), "Book.note": char(null=True)}
    )

    edit(books, old, {"Book.code": BigAutoField(primary_key=True), "Book.note": None})

    _initial, operations = read_operations_by_migration(books.project).values()
    assert operations == ["Remove field note from book", "Alter field code on book"]


def test_key_that_becomes_generated_changes_before_the_rollout(books: Books) -> None:
    old = deploy(books, {"Book.code": BigIntegerField(primary_key=True)})
    new = edit(books, old, {"Book.code": AutoField(primary_key=True)})

    migrate("--pre-deploy")

    objects(new).create()
    objects(old).create(code=7)
    assert sorted(objects(new).values_list("code", flat=True)) == [1, 7]


# Database defaults


@only_servers  # On SQLite, Django 5.2 writes a db_default into the INSERT itself.
def test_new_release_only_gets_its_new_db_default_if_it_is_also_the_default(
    books: Books,
) -> None:
    old = deploy(
        books,
        {
            "Book.stars": IntegerField(db_default=1),
            "Book.stock": IntegerField(db_default=1),
        },
    )
    changes = {
        "Book.stars": IntegerField(db_default=2),
        "Book.stock": IntegerField(db_default=2, default=2),
    }
    new = edit(books, old, changes)
    books.project.ignore("one-column")

    migrate("--pre-deploy")

    objects(old).create()
    objects(new).create()
    assert column("stars") == [1, 1]
    assert column("stock") == [1, 2]


# Arrays


@only_postgresql
@pytest.mark.parametrize(
    ("old_items", "new_items", "values"),
    [
        pytest.param(IntegerField(), BigIntegerField(), [1, 2, 3], id="bigint"),
        pytest.param(BigIntegerField(), IntegerField(), [1, 2, 3], id="integer"),
        pytest.param(char(), TextField(), ["a", "b", "c"], id="text"),
        pytest.param(TextField(), char(), ["a", "b", "c"], id="varchar"),
    ],
)
def test_array_with_another_type_of_item_is_converted_as_advised(
    books: Books, old_items: Field, new_items: Field, values: list[object]
) -> None:
    first, second, third = values
    old = deploy(books, {"Book.tags": ArrayField(old_items)})
    objects(old).create(tags=[first])

    error = refusal_of(books, old, {"Book.tags": ArrayField(new_items)})
    assert 'adding db_column="tags_array"' in error

    new = edit(books, old, {"Book.tags": ArrayField(new_items, db_column="tags_array")})
    migrate("--pre-deploy")

    objects(old).create(tags=[second])
    objects(new).create(tags=[third])
    assert objects(old).filter(tags__overlap=values).count() == 3
    assert objects(new).filter(tags__overlap=values).count() == 3
    finish_like_django()
    assert column("tags_array") == [[first], [second], [third]]


@only_postgresql
def test_array_with_longer_items_keeps_its_column(books: Books) -> None:
    old = deploy(books, {"Book.tags": ArrayField(char(2))})
    new = edit(books, old, {"Book.tags": ArrayField(SlugField(max_length=4))})
    books.project.ignore("longer-array-items")

    migrate("--pre-deploy")

    objects(old).create(tags=["ab"])
    objects(new).create(tags=["ab", "abcd"])
    assert objects(old).filter(tags__contains=["ab"]).count() == 2
    assert objects(new).filter(tags__contains=["abcd"]).count() == 1
    finish_like_django()


# Custom types


class Bits(Field):
    """A string of exactly ``length`` bits, like pgvector's BitField."""

    def __init__(self, *, length: int | None = None, **options: Any) -> None:
        super().__init__(**options)
        self.length = length

    def deconstruct(self) -> Any:
        name, path, args, options = super().deconstruct()
        return name, path, args, options | {"length": self.length}

    def db_type(self, connection: Any) -> str:
        return f"bit({self.length})" if self.length else "varbit"


class Enum(CharField):
    """A MySQL enum of the field's choices."""

    non_db_attrs = ()

    def db_type(self, connection: Any) -> str:
        values = ", ".join(f"'{value}'" for value, _ in self.flatchoices)
        return f"enum({values})"


@only_postgresql
def test_field_of_another_fixed_size_is_added_beside_the_old_one_as_advised(
    books: Books,
) -> None:
    old = deploy(books, {"Book.flags": Bits(length=3, null=True)})

    error = refusal_of(books, old, {"Book.flags": Bits(length=5, null=True)})
    assert "Add a new field instead" in error

    new = edit(books, old, {"Book.more_flags": Bits(length=5, null=True)})
    migrate("--pre-deploy")

    objects(old).create(flags="101")
    objects(new).create(flags="111", more_flags="11100")
    finish_like_django()
    assert column("flags") == ["101", "111"]
    assert column("more_flags") == [None, "11100"]


@only_postgresql
@pytest.mark.parametrize("length", [3, None])
def test_custom_type_can_keep_its_size_or_get_its_first(
    books: Books, length: int | None
) -> None:
    old = deploy(books, {"Book.flags": Bits(length=length)})
    new = edit(books, old, {"Book.flags": Bits(length=3, null=True)})

    migrate("--pre-deploy")

    objects(old).create(flags="101")
    objects(new).create(flags=None)
    finish_like_django()


@only_mysql
def test_enum_loses_a_value_after_the_rollout_if_that_stage_is_declared(
    books: Books,
) -> None:
    choices = [("new", "New"), ("used", "Used")]
    books.deploy(state=Enum(max_length=9, choices=choices))
    books.add(
        migrations.AlterField("Book", "state", Enum(max_length=9, choices=choices[:1])),
        stage=Stage.POST_DEPLOY,
    )

    migrate("--pre-deploy")

    books.insert(title="Emma", state="used")
    books.execute_in_both("UPDATE shop_book SET state = 'new'")
    migrate()
    books.assert_same_as_django()


# Generated fields


def distance(**options: Any) -> Field:
    """Return a generated field whose value is the same for the positions 1 and -1."""
    return GeneratedField(
        expression=Abs("position"),
        output_field=IntegerField(),
        db_persist=True,
        **options,
    )


def copy_of_price(output_field: Field) -> Field:
    return GeneratedField(
        expression=F("price"), output_field=output_field, db_persist=True
    )


def test_unique_generated_field_is_added_in_two_migrations_as_advised(
    books: Books,
) -> None:
    old = deploy(books, {"Book.position": IntegerField()})
    objects(old).create(position=1)

    error = refusal_of(books, old, {"Book.distance": distance(unique=True)})
    assert "Add distance without unique=True and run makemigrations" in error

    between = edit(books, old, {"Book.distance": distance()})
    new = edit(books, between, {"Book.distance": distance(unique=True)})
    migrate("--pre-deploy")

    objects(old).create(position=-1)
    objects(new).create(position=2)
    assert column("distance") == [1, 1, 2]
    objects(old).filter(position=-1).delete()
    finish_like_django()


def test_removed_generated_field_accepts_the_duplicates_of_the_new_release(
    books: Books,
) -> None:
    old = deploy(
        books, {"Book.position": IntegerField(), "Book.distance": distance(unique=True)}
    )
    new = edit(books, old, {"Book.distance": None})

    migrate("--pre-deploy")

    objects(old).create(position=1)
    objects(new).create(position=-1)
    assert column("distance") == [1, 1]
    finish_like_django()


@pytest.mark.parametrize("last_step", [["--pre-deploy"], []], ids=["early", "late"])
def test_removed_generated_field_is_unique_again_after_a_rollback(
    books: Books, last_step: list[str]
) -> None:
    old = deploy(
        books, {"Book.position": IntegerField(), "Book.distance": distance(unique=True)}
    )
    objects(old).create(position=1)
    edit(books, old, {"Book.distance": None})
    migrate("--pre-deploy")
    migrate(*last_step)

    migrate("--pre-deploy", "--rollback-to", old_release())
    migrate("--rollback-to", old_release())

    with pytest.raises(IntegrityError):
        objects(old).create(position=-1)


def test_removed_generated_field_stays_unique_until_its_replacement_is_added(
    books: Books,
) -> None:
    """Both releases forbid the duplicate, so the table must keep rejecting it."""
    old = deploy(
        books, {"Book.position": IntegerField(), "Book.distance": distance(unique=True)}
    )
    objects(old).create(position=1)
    replacement = UniqueConstraint(Abs("position"), name="one_distance")
    new = edit(
        books, old, {"Book.distance": None, "Book": {"constraints": [replacement]}}
    )

    migrate("--pre-deploy")

    with pytest.raises(IntegrityError):
        objects(new).create(position=-1)
    finish_like_django()


@only_postgresql
def test_generated_field_that_widens_and_narrows_changes_in_two_migrations(
    books: Books,
) -> None:
    old = deploy(
        books, {"Book.price": money(9, 2), "Book.copy": copy_of_price(money(4, 1))}
    )
    final = {"Book.copy": copy_of_price(money(4, 2))}

    assert "both-stages" in refusal_of(books, old, final)

    between = edit(books, old, {"Book.copy": copy_of_price(money(5, 2))})
    new = edit(books, between, final)
    migrate("--pre-deploy")

    objects(old).create(price=Decimal("999.9"))
    book = objects(new).create(price=Decimal("9.99"))
    assert objects(new).get(pk=book.pk).copy == Decimal("9.99")
    objects(old).exclude(pk=book.pk).delete()
    finish_like_django()


def test_wider_generated_field_cannot_wait_behind_a_data_migration(
    books: Books,
) -> None:
    """Other columns can, because a temporary change widens them in the meantime."""
    books.deploy(price=money(9, 2), copy=copy_of_price(money(4, 2)))
    books.add(migrations.RunSQL("DELETE FROM shop_book", ""), stage=Stage.POST_DEPLOY)
    books.add(migrations.AlterField("Book", "copy", copy_of_price(money(9, 2))))

    assert "shop.0003_step" in refusal()


# Fields that move between a parent model and its child


def create_child(name: str, parent: str, **fields: Field) -> migrations.CreateModel:
    link = refer(f"shop.{parent}", OneToOneField, parent_link=True, primary_key=True)
    return migrations.CreateModel(
        name, [(f"{parent}_ptr", link), *fields.items()], bases=(f"shop.{parent}",)
    )


def deploy_family_with_note(books: Books, owner: str) -> ProjectState:
    """Deploy Book, its children Ebook and Atlas, and Ebook's child Webcomic."""
    models = develop(books.project, ProjectState(), {"Book.title": char()})
    operations = [
        create_child("Ebook", parent="book"),
        create_child("Atlas", parent="book"),
        create_child("Webcomic", parent="ebook"),
        migrations.AddField(owner, "note", char(null=True)),
    ]
    models = develop(books.project, models, operations)
    migrate()
    return models


@pytest.mark.parametrize(
    ("source", "target"),
    [("Book", "Ebook"), ("Ebook", "Book"), ("Book", "Webcomic"), ("Webcomic", "Book")],
)
def test_field_moves_between_a_parent_and_its_child_in_two_releases(
    books: Books, source: str, target: str
) -> None:
    old = deploy_family_with_note(books, source)
    removal = {f"{source}.note": None}
    addition = {f"{target}.note": char(null=True)}

    assert "replace-field" in refusal_of(books, old, removal | addition)

    between = edit(books, old, removal)
    migrate("--pre-deploy")
    objects(old, "Webcomic").create(note="old")
    objects(between, "Webcomic").create()
    migrate()

    new = edit(books, between, addition)
    migrate("--pre-deploy")
    objects(between, "Webcomic").create()
    objects(new, "Webcomic").create(note="new")
    finish_like_django()


def test_move_to_a_child_in_two_pull_requests_is_refused_before_anything_runs(
    books: Books,
) -> None:
    old = deploy_family_with_note(books, "Book")
    between = edit(books, old, {"Book.note": None})
    edit(books, between, {"Ebook.note": char(null=True)})

    assert "replace-field" in refusal()


def test_field_moves_to_a_new_child_in_a_later_release(books: Books) -> None:
    books.deploy(note=char(null=True))
    books.add(migrations.RemoveField("Book", "note"))
    books.add(create_child("Ebook", parent="book", note=char(null=True)))

    assert "replace-field" in refusal()

    migrate("shop", "0002")
    roll_out()
    books.assert_same_as_django()


def test_field_of_a_new_parent_moves_to_a_child_in_one_release(books: Books) -> None:
    books.deploy()
    fields = [("id", BigAutoField(primary_key=True)), ("note", char())]
    books.add(migrations.CreateModel("Shelf", fields))
    books.add(migrations.RemoveField("Shelf", "note"))
    books.add(create_child("Rack", parent="shelf", note=char()))

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002", "0003", "0004"]


def test_field_moves_to_a_sibling_in_one_release(books: Books) -> None:
    old = deploy_family_with_note(books, "Ebook")
    new = edit(books, old, {"Ebook.note": None, "Atlas.note": char(null=True)})

    migrate("--pre-deploy")

    objects(old, "Ebook").create(note="old")
    objects(new, "Atlas").create(note="new")
    finish_like_django()


# Many-to-many fields, which have no column


def test_db_column_does_not_keep_a_join_table_but_the_advised_db_table_does(
    books: Books,
) -> None:
    books.add(create("Tag"))
    books.deploy(tags=ManyToManyField("shop.Tag"))
    with_column: Field = ManyToManyField("shop.Tag", db_column="tags")
    rename = migrations.RenameField("Book", "tags", "labels")
    books.add(migrations.AlterField("Book", "tags", with_column), rename)

    assert 'db_table="shop_book_tags"' in refusal()

    with_table: Field = ManyToManyField(
        "shop.Tag", db_column="tags", db_table="shop_book_tags"
    )
    books.correct(migrations.AlterField("Book", "tags", with_table), rename)
    migrate("--pre-deploy")

    assert applied() == ["0001", "0002", "0003"]
    assert query("SELECT * FROM shop_book_tags") == []
