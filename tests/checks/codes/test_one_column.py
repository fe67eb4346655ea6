"""A column can't suit both releases, so one of them would get the wrong data."""

from typing import Any

import django
import pytest
from django.db import IntegrityError, connection, migrations, models
from django.db.migrations.loader import MigrationLoader
from django.db.models import IntegerField, Value, functions

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import find_codes, find_diagnostics
from tests.support.fields import char, refer
from tests.support.marks import only_postgresql
from tests.support.relations import create
from tests.support.sql import applied, column, execute, query

needs_database_actions = pytest.mark.skipif(
    django.VERSION < (6, 1), reason="DB_CASCADE needs Django 6.1."
)


class CodeField(models.Field):
    """A field whose own argument decides the column's type."""

    def __init__(self, *arguments: Any, width: int, **options: Any) -> None:
        self.width = width
        super().__init__(*arguments, **options)

    def deconstruct(self) -> Any:
        name, path, arguments, options = super().deconstruct()
        return name, path, arguments, {**options, "width": self.width}

    def db_type(self, connection: Any) -> str:
        return f"varchar({self.width})"


def load_manager(model: str) -> Any:
    """Return a model's manager in the release that has the current migration files."""
    return MigrationLoader(None).project_state().apps.get_model("shop", model).objects


def key_to_shelf(action: str, **options: Any) -> models.Field:
    return models.ForeignKey(
        "shop.Shelf", getattr(models, action), null=True, **options
    )


def deploy_emma_on_a_shelf(books: Books, key: models.Field) -> None:
    books.add(create("Shelf"))
    books.deploy(shelf=key, pages=IntegerField(null=True))
    books.execute_in_both("INSERT INTO shop_shelf (id) VALUES (1)")
    books.insert(title="Emma", shelf_id=1)


def read_error(code: str = "one-column") -> str:
    """Assert that both commands only fail with this code, and return that error."""
    assert find_codes(run("check_migrations", status=1), "error") == [code]
    [error] = find_diagnostics(refusal(), "error")
    assert f"[{code}]" in error
    return error


def test_postponed_db_default_is_refused_until_the_new_release_has_a_default(
    books: Books,
) -> None:
    books.deploy(stock=IntegerField(db_default=0))
    old = load_manager("Book")
    books.add(
        migrations.AlterField("Book", "stock", IntegerField(db_default=1)),
        stage=Stage.POST_DEPLOY,
    )
    assert "In the new release, give the field a default" in read_error()

    books.correct(
        migrations.AlterField("Book", "stock", IntegerField(db_default=1, default=1)),
        stage=Stage.POST_DEPLOY,
    )
    migrate("--pre-deploy")
    old.create(title="old")
    load_manager("Book").create(title="new")
    migrate()

    assert column("stock") == [0, 1]


def test_early_db_default_is_refused_until_the_old_release_has_a_default(
    books: Books,
) -> None:
    books.deploy(stock=IntegerField(db_default=0))
    change = migrations.AlterField("Book", "stock", IntegerField(db_default=1))
    books.add(change, stage=Stage.PRE_DEPLOY)
    assert "In the old release, give the field a default" in read_error()

    books.correct(
        migrations.AlterField("Book", "stock", IntegerField(db_default=0, default=0))
    )
    roll_out()
    old = load_manager("Book")
    books.add(change, stage=Stage.PRE_DEPLOY)
    migrate("--pre-deploy")
    old.create(title="old")
    load_manager("Book").create(title="new")
    migrate()

    assert column("stock") == [0, 1]


def test_db_default_without_a_stage_is_fixed_as_advised(books: Books) -> None:
    books.deploy(stock=IntegerField(db_default=0))
    old = load_manager("Book")
    books.add(migrations.AlterField("Book", "stock", IntegerField(db_default=1)))
    assert "In the new release, give the field a default" in read_error()

    books.correct(
        migrations.AlterField("Book", "stock", IntegerField(db_default=1, default=1))
    )
    migrate("--pre-deploy")
    old.create(title="old")
    load_manager("Book").create(title="new")
    migrate()

    assert column("stock") == [0, 1]


def alter_stock(books: Books, *versions: dict[str, Any]) -> None:
    """Write a migration for each version of the field's options."""
    for options in versions:
        books.add(migrations.AlterField("Book", "stock", IntegerField(**options)))


@pytest.mark.parametrize(
    ("deployed", "versions"),
    [
        ({}, [{"db_default": 1}, {"db_default": 1, "default": 1}]),
        ({}, [{"db_default": 2}, {"db_default": 1, "default": 1}]),
        ({"default": 0}, [{"db_default": 1}]),
    ],
    ids=["in a later file", "after a correction", "in the old release"],
)
def test_db_default_can_change_if_a_release_has_a_default(
    books: Books, deployed: dict[str, Any], versions: list[dict[str, Any]]
) -> None:
    books.deploy(stock=IntegerField(db_default=0, **deployed))
    old = load_manager("Book")
    alter_stock(books, *versions)

    run("check_migrations")
    migrate("--pre-deploy")
    old.create(title="old")
    load_manager("Book").create(title="new")
    migrate()

    assert column("stock") == [0, 1]


@pytest.mark.parametrize(
    "versions",
    [
        [{"db_default": 1, "default": 1}, {"db_default": 1}],
        [{"db_default": 0, "default": 0}, {"db_default": 1}],
        [{}, {"db_default": 1}],
    ],
    ids=["default removed again", "default comes and goes", "removed and added"],
)
def test_default_that_neither_release_has_does_not_help(
    books: Books, versions: list[dict[str, Any]]
) -> None:
    books.deploy(stock=IntegerField(db_default=0))
    alter_stock(books, *versions)

    assert "In the new release, give the field a default" in refusal()


def test_default_is_needed_until_the_db_default_has_changed(books: Books) -> None:
    """The first deployment's ``migrate`` never runs."""
    books.deploy(stock=IntegerField(db_default=0))
    alter_stock(books, {"db_default": 1, "default": 1})
    migrate("--pre-deploy")
    alter_stock(books, {"db_default": 1})

    assert find_codes(refusal(), "error") == ["one-column"]


def test_default_of_the_old_release_does_not_help_a_postponed_change(
    books: Books,
) -> None:
    books.deploy(stock=IntegerField(db_default=0, default=0), note=char())
    books.add(
        migrations.AlterField("Book", "stock", IntegerField(db_default=1)),
        migrations.RemoveField("Book", "note"),
    )

    run("check", "--tag=syzygy")
    assert "In the new release, give the field a default" in read_error()


@only_postgresql
@pytest.mark.skipif(django.VERSION < (6, 1), reason="UUID7() needs Django 6.1.")
def test_one_generated_uuid_can_replace_another(books: Books) -> None:
    if not connection.features.supports_uuid7_function:
        pytest.skip("UUID7() needs PostgreSQL 18.")
    books.deploy(token=models.UUIDField(db_default=functions.UUID4()))
    old = load_manager("Book")
    token = models.UUIDField(db_default=functions.UUID7())
    books.add(migrations.AlterField("Book", "token", token))

    migrate("--pre-deploy")
    old.create(title="old")
    load_manager("Book").create(title="new")
    migrate()
    load_manager("Book").create(title="later")

    assert len(set(column("token"))) == 3
    assert column("token")[-1].version == 7


def test_accepted_db_default_gives_the_new_release_the_old_value(books: Books) -> None:
    books.deploy(stock=IntegerField(db_default=0))
    change = migrations.AlterField("Book", "stock", IntegerField(db_default=1))
    books.add(change, stage=Stage.POST_DEPLOY)
    assert "# syzygy: ignore[one-column]" in read_error()

    books.correct(change, stage=Stage.POST_DEPLOY, ignore="one-column")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('new release')")

    assert column("stock") == [0]


def test_comment_on_the_last_postponed_db_default_is_enough(books: Books) -> None:
    books.deploy(stock=IntegerField(db_default=0))
    books.add(
        migrations.AlterField("Book", "stock", IntegerField(db_default=1, default=1))
    )
    last = migrations.AlterField("Book", "stock", IntegerField(db_default=2))
    books.add(last)
    assert "shop.0003_step" in refusal()

    books.correct(last, ignore="one-column")
    run("check_migrations")
    roll_out()

    books.assert_same_as_django()


def test_comment_on_the_first_early_db_default_is_enough(books: Books) -> None:
    books.deploy(stock=IntegerField(db_default=0))
    books.add(
        migrations.AlterField("Book", "stock", IntegerField(db_default=1, default=1)),
        stage=Stage.PRE_DEPLOY,
        ignore="one-column",
    )
    books.add(
        migrations.AlterField("Book", "stock", IntegerField(db_default=2, default=2)),
        stage=Stage.PRE_DEPLOY,
    )

    run("check_migrations")
    roll_out()

    books.assert_same_as_django()


def test_db_default_is_refused_after_a_failed_command_applied_an_earlier_change(
    books: Books,
) -> None:
    books.deploy(stock=IntegerField(db_default=0))
    for db_default in 1, 0:
        field = IntegerField(db_default=db_default)
        books.add(migrations.AlterField("Book", "stock", field), stage=Stage.PRE_DEPLOY)
    books.add(migrations.RunSQL("UPDATE missing SET a = 1", ""), stage=Stage.PRE_DEPLOY)
    run("migrate", "--pre-deploy", status=1)

    change = migrations.AlterField("Book", "stock", IntegerField(db_default=2))
    books.correct(change, stage=Stage.PRE_DEPLOY)

    assert "error[one-column]" in refusal()
    assert applied() == ["0001", "0002", "0003"]


def test_plain_migrate_changes_a_db_default(books: Books) -> None:
    books.deploy(stock=IntegerField(db_default=0))
    books.add(migrations.AlterField("Book", "stock", IntegerField(db_default=1)))

    migrate()

    books.assert_same_as_django()


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (IntegerField(), IntegerField(db_default=1)),
        (IntegerField(db_default=1), IntegerField()),
        (IntegerField(db_default=Value(1)), IntegerField(db_default=1)),
    ],
    ids=["added", "removed", "unwrapped"],
)
def test_single_db_default_is_accepted(
    books: Books, old: models.Field, new: models.Field
) -> None:
    books.deploy(stock=old)
    books.add(migrations.AlterField("Book", "stock", new))

    roll_out()

    books.assert_same_as_django()


def test_new_field_can_change_its_db_default(books: Books) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "stock", IntegerField(db_default=0)))
    books.add(
        migrations.AlterField("Book", "stock", IntegerField(db_default=1)),
        stage=Stage.PRE_DEPLOY,
    )

    migrate("--pre-deploy")
    load_manager("Book").create(title="new")

    assert column("stock") == [1]


@needs_database_actions
@pytest.mark.parametrize(
    ("old", "new", "release"),
    [("DO_NOTHING", "DB_CASCADE", "old"), ("DB_CASCADE", "DO_NOTHING", "new")],
)
def test_switch_between_do_nothing_and_a_database_action_is_refused(
    books: Books, old: str, new: str, release: str
) -> None:
    deploy_emma_on_a_shelf(books, key_to_shelf(old))
    books.add(migrations.AlterField("Book", "shelf", key_to_shelf(new)))

    error = read_error()

    assert f"The {release} release has DO_NOTHING" in error
    assert "ON DELETE CASCADE" in error


@needs_database_actions
def test_do_nothing_becomes_a_database_action_by_way_of_protect(books: Books) -> None:
    deploy_emma_on_a_shelf(books, key_to_shelf("DO_NOTHING"))
    cascade = migrations.AlterField("Book", "shelf", key_to_shelf("DB_CASCADE"))
    books.add(migrations.AlterField("Book", "shelf", key_to_shelf("PROTECT")))
    books.add(cascade, name="too_soon")
    assert "The old release has DO_NOTHING" in read_error()

    books.delete("0004_too_soon")
    roll_out()
    old_shelves = load_manager("Shelf")
    books.add(cascade)

    migrate("--pre-deploy")

    with pytest.raises(IntegrityError):
        old_shelves.all().delete()
    assert column("title") == ["Emma"]

    load_manager("Shelf").all().delete()
    assert column("title") == []


@pytest.mark.parametrize(
    "action", ["DO_NOTHING", pytest.param("DB_CASCADE", marks=needs_database_actions)]
)
def test_key_that_the_database_enforces_is_removed_by_way_of_cascade(
    books: Books, action: str
) -> None:
    deploy_emma_on_a_shelf(books, key_to_shelf(action))
    books.add(migrations.RemoveField("Book", "shelf"))
    assert "with an on_delete such as CASCADE or PROTECT" in read_error(
        "removed-foreign-key"
    )

    books.correct(migrations.AlterField("Book", "shelf", key_to_shelf("CASCADE")))
    roll_out()
    old_shelves = load_manager("Shelf")
    books.add(migrations.RemoveField("Book", "shelf"))
    migrate("--pre-deploy")
    load_manager("Book").create(title="Kim")
    old_shelves.all().delete()
    migrate()

    assert column("title") == ["Kim"]


def test_cascade_in_the_same_deployment_does_not_help_the_old_release(
    books: Books,
) -> None:
    deploy_emma_on_a_shelf(books, key_to_shelf("DO_NOTHING"))
    books.add(migrations.AlterField("Book", "shelf", key_to_shelf("CASCADE")))
    books.add(migrations.RemoveField("Book", "shelf"))

    assert "The constraint on shop.book.shelf is dropped" in read_error(
        "removed-foreign-key"
    )


def test_key_without_a_constraint_can_be_removed(books: Books) -> None:
    deploy_emma_on_a_shelf(books, key_to_shelf("DO_NOTHING", db_constraint=False))
    books.add(migrations.RemoveField("Book", "shelf"))

    roll_out()

    books.assert_same_as_django()


def test_model_with_a_key_that_does_nothing_can_be_deleted(books: Books) -> None:
    deploy_emma_on_a_shelf(books, key_to_shelf("DO_NOTHING"))
    books.add(migrations.RemoveField("Book", "shelf"), migrations.DeleteModel("Book"))

    roll_out()

    assert applied() == ["0001", "0002", "0003"]


def test_postponed_argument_of_a_custom_field_needs_its_own_migration(
    books: Books,
) -> None:
    books.deploy(code=CodeField(width=2), pages=IntegerField(null=True))
    old = load_manager("Book")
    widen = migrations.AlterField("Book", "code", CodeField(width=9))
    books.add(widen, migrations.RemoveField("Book", "pages"))
    assert "The change to width is postponed" in read_error()

    books.correct(widen, stage=Stage.PRE_DEPLOY)
    books.add(migrations.RemoveField("Book", "pages"))
    migrate("--pre-deploy")
    old.create(title="old", code="12", pages=1)
    load_manager("Book").create(title="new", code="123456789")
    migrate()

    assert column("code") == ["12", "123456789"]


def test_custom_field_can_be_declared_to_shrink_after_the_rollout(books: Books) -> None:
    books.deploy(code=CodeField(width=9))
    books.add(
        migrations.AlterField("Book", "code", CodeField(width=2)),
        stage=Stage.POST_DEPLOY,
    )

    roll_out()

    books.assert_same_as_django()


def test_ordinary_argument_of_a_custom_field_can_be_postponed(books: Books) -> None:
    books.deploy(code=CodeField(width=2), note=char())
    books.add(
        migrations.AlterField("Book", "code", CodeField(width=2, help_text="Code")),
        migrations.RemoveField("Book", "note"),
    )

    roll_out()

    books.assert_same_as_django()


def deploy_books_with_shelves_through_placements(books: Books) -> None:
    books.add(create("Shelf"))
    books.deploy()
    books.add(
        create("Placement", book=refer("shop.Book"), shelf=refer("shop.Shelf")),
        create("Loan", book=refer("shop.Book"), shelf=refer("shop.Shelf")),
        migrations.AddField("Book", "shelves", shelves_through("shop.Placement")),
    )
    migrate()
    execute("INSERT INTO shop_shelf (id) VALUES (1)")


def shelves_through(model: str, **options: Any) -> models.Field:
    return models.ManyToManyField("shop.Shelf", through=model, **options)


def test_other_through_model_needs_a_new_field(books: Books) -> None:
    deploy_books_with_shelves_through_placements(books)
    old = load_manager("Book")
    books.add(migrations.AlterField("Book", "shelves", shelves_through("shop.Loan")))
    assert "Add a new field instead" in read_error()

    lenders = shelves_through("shop.Loan", related_name="loans")
    books.correct(migrations.AddField("Book", "lenders", lenders))
    migrate("--pre-deploy")
    old.create(title="Emma").shelves.add(1)
    emma = load_manager("Book").get()
    emma.lenders.set(emma.shelves.all())

    assert query("SELECT shelf_id FROM shop_placement") == [(1,)]
    assert query("SELECT shelf_id FROM shop_loan") == [(1,)]


def test_field_that_keeps_its_through_model_can_be_altered(books: Books) -> None:
    deploy_books_with_shelves_through_placements(books)
    shelves = shelves_through("shop.placement", blank=True)
    books.add(migrations.AlterField("Book", "shelves", shelves))

    roll_out()

    books.assert_same_as_django()
