"""Existing rows get the same value as with Django, whatever the temporary default."""

import datetime as dt
import uuid
from collections.abc import Iterator
from traceback import format_exception
from typing import Any

import pytest
from django.apps.registry import Apps
from django.db import connection, connections, migrations, models
from django.db.migrations.executor import MigrationExecutor
from django.db.models import DateField, DateTimeField, Field, TimeField
from django.test import override_settings
from django.utils import timezone

from syzygy import Stage
from tests.settings import VENDOR
from tests.support.books import Books, migrate_with_django
from tests.support.clock import FROZEN_TIME, frozen_defaults
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.fields import char, refer
from tests.support.interference import before_statement, press_ctrl_c
from tests.support.marks import both_pipelines, only_mysql, only_servers
from tests.support.planned import migrate_as_planned
from tests.support.relations import create, key_to, link_to
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import applied, column, execute, query

TABLE_SIZES = ["small"] if VENDOR == "sqlite" else ["small", "large"]
small_and_large_table = pytest.mark.parametrize("size", TABLE_SIZES)


@pytest.fixture(autouse=True)
def _frozen_defaults() -> Iterator[None]:
    with frozen_defaults():
        yield


@pytest.fixture(params=[True, False], ids=["use-tz", "no-tz"])
def _auckland_time_zone(request: pytest.FixtureRequest) -> Iterator[None]:
    """Run the test in a time zone far from UTC, with and without ``USE_TZ``."""
    with override_settings(TIME_ZONE="Pacific/Auckland", USE_TZ=request.param):
        yield


def assert_omitted_columns_get_server_time(*names: str) -> None:
    """Assert that an INSERT that omits these columns gets the server's time."""
    execute("INSERT INTO shop_book (title) VALUES ('during')")
    for name in names:
        assert str(column(name)[-1]) > "2020", name
    execute("DELETE FROM shop_book WHERE title = 'during'")


@small_and_large_table
@pytest.mark.usefixtures("_auckland_time_zone")
def test_new_timestamp_has_djangos_value(books: Books, size: str) -> None:
    """Add date and time fields to a table with a row, in a time zone far from UTC.

    That row gets Django's values, including one-off defaults. A row that the old
    release inserts during the rollout gets the server's time instead.
    """
    books.deploy()
    books.insert(title="before")
    if size == "large":
        books.count_as_large()
    timestamps: dict[str, Field] = {
        "made": DateTimeField(default=timezone.now, db_index=True),
        "listed": DateField(default=timezone.now),
        "opens": TimeField(default=timezone.now),
        "changed": DateTimeField(auto_now=True),
        "seen": DateField(auto_now_add=True),
    }
    one_off = DateField(auto_now_add=True, default=dt.date(2019, 3, 1))
    unknown = DateTimeField(auto_now_add=True, null=True, default=None)
    books.add(
        *(migrations.AddField("Book", *item) for item in timestamps.items()),
        migrations.AddField("Book", "founded", one_off, preserve_default=False),
        migrations.AddField("Book", "sold", unknown, preserve_default=False),
    )

    migrate_as_planned("--pre-deploy", verbosity=0)
    assert_omitted_columns_get_server_time(
        "made", "listed", "changed", "seen", "founded", "sold"
    )

    migrate()
    assert column("founded") == [dt.date(2019, 3, 1)]
    assert column("sold") == [None]
    books.assert_same_as_django()


@small_and_large_table
@pytest.mark.usefixtures("_auckland_time_zone")
def test_required_timestamp_has_djangos_value(books: Books, size: str) -> None:
    """Existing NULLs get the default, in batches if the table is large.

    A row that the old release inserts during the rollout gets the server's time
    instead.
    """
    books.deploy()
    books.insert(title="before")
    books.insert(title="earlier")
    if size == "large":
        books.count_as_large()
    books.add(
        migrations.AddField("Book", "made", DateTimeField(null=True)),
        migrations.AddField("Book", "founded", DateField(null=True)),
    )
    one_off = DateField(auto_now_add=True, default=dt.date(2019, 3, 1))
    books.add(
        migrations.AlterField("Book", "made", DateTimeField(default=timezone.now)),
        migrations.AlterField("Book", "founded", one_off, preserve_default=False),
    )

    plan = migrate_as_planned("--pre-deploy", verbosity=0)
    descriptions = [step["description"] for step in plan]
    is_batched = "Replace the NULLs in shop_book.founded" in descriptions
    assert is_batched is (size == "large")
    assert_omitted_columns_get_server_time("made", "founded")

    migrate()
    assert column("founded") == [dt.date(2019, 3, 1), dt.date(2019, 3, 1)]
    books.assert_same_as_django()


@pytest.mark.usefixtures("_auckland_time_zone")
def test_restored_timestamp_has_djangos_value(books: Books) -> None:
    """A rollback refills removed columns just as Django does in "other"."""
    fields: dict[str, Any] = {
        "made": DateTimeField(default=timezone.now, db_index=True),
        "listed": DateField(default=timezone.now),
        "opens": TimeField(default=timezone.now),
        "changed": DateTimeField(auto_now=True),
        "seen": DateField(auto_now_add=True),
    }
    books.deploy(**fields)
    books.add(*(migrations.RemoveField("Book", name) for name in fields))
    migrate("--pre-deploy")
    migrate()
    migrate_with_django()
    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('before')")

    migrate_as_planned("--pre-deploy", "--rollback-to", old_release(), verbosity=0)
    assert_omitted_columns_get_server_time("made", "listed", "changed", "seen")
    migrate("--rollback-to", old_release())
    MigrationExecutor(connections["other"]).migrate([("shop", "0001_step")])
    for name in fields:
        assert column(name) == column(name, "other"), name


@only_mysql
def test_resumed_migration_gives_later_rows_the_current_time(books: Books) -> None:
    """Python's clock is frozen at ``FROZEN_TIME``, but the server's isn't."""
    books.deploy()
    books.insert(title="before")
    books.add(migrations.AddField("Book", "made", DateTimeField(default=timezone.now)))

    with (
        before_statement("ALTER TABLE `shop_book` ALTER COLUMN", press_ctrl_c),
        pytest.raises(KeyboardInterrupt),
    ):
        migrate("--pre-deploy")
    assert column("made") == [FROZEN_TIME.replace(tzinfo=None)]

    migrate("--pre-deploy")
    assert_omitted_columns_get_server_time("made")

    migrate()
    books.assert_same_as_django()


def test_empty_timestamp_keeps_an_undeclared_index(books: Books) -> None:
    """On SQLite, Django adds such a column without copying the table."""
    books.deploy()
    books.insert(title="before")
    books.execute_in_both("CREATE INDEX by_hand ON shop_book (title)")
    unknown = DateTimeField(auto_now_add=True, null=True, default=None)
    books.add(migrations.AddField("Book", "sold", unknown))

    migrate("--pre-deploy")
    migrate()

    books.assert_same_as_django()


# A new foreign key's default is stored like the field that the key points to.

SHELF_ID = "550e8400-e29b-41d4-a716-446655440000"


def deploy_shelves_with_a_uuid_key(books: Books) -> None:
    """Create a book, and a row with the key ``SHELF_ID`` in two related tables."""
    books.add(
        create("Shelf", id=models.UUIDField(primary_key=True)),
        create("TallShelf", shelf=key_to("Shelf")),
    )
    books.deploy()
    books.insert(title="before")
    stored_id = models.UUIDField().get_db_prep_save(SHELF_ID, connection)
    books.execute_in_both(f"INSERT INTO shop_shelf VALUES ('{stored_id}')")
    books.execute_in_both(f"INSERT INTO shop_tallshelf VALUES ('{stored_id}')")


@small_and_large_table
@pytest.mark.parametrize(
    "field",
    [
        pytest.param(link_to("Shelf", default=SHELF_ID), id="string"),
        pytest.param(link_to("Shelf", default=uuid.UUID(SHELF_ID)), id="UUID"),
        pytest.param(link_to("Shelf", default=SHELF_ID, null=True), id="nullable"),
        pytest.param(link_to("TallShelf", default=SHELF_ID), id="key to a key"),
    ],
)
def test_new_key_to_a_uuid_gets_its_default(
    books: Books, field: Field, size: str
) -> None:
    deploy_shelves_with_a_uuid_key(books)
    if size == "large":
        books.count_as_large()
    books.add(migrations.AddField("Book", "shelf", field))

    migrate("--pre-deploy")
    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('during')")
    migrate()

    assert [uuid.UUID(str(key)) for key in column("shelf_id")] == [
        uuid.UUID(SHELF_ID)
    ] * 2
    books.assert_same_as_django()


@small_and_large_table
def test_new_key_to_a_uuid_becomes_required(books: Books, size: str) -> None:
    deploy_shelves_with_a_uuid_key(books)
    if size == "large":
        books.count_as_large()
    books.add(migrations.AddField("Book", "shelf", link_to("Shelf", null=True)))
    books.add(
        migrations.AlterField("Book", "shelf", link_to("Shelf", default=SHELF_ID))
    )

    migrate("--pre-deploy")
    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('during')")
    migrate()

    books.assert_same_as_django()


def test_rollback_gives_a_new_key_to_a_uuid_its_default(books: Books) -> None:
    deploy_shelves_with_a_uuid_key(books)
    books.add(migrations.AddField("Book", "shelf", link_to("Shelf", default=SHELF_ID)))
    migrate()

    migrate("--pre-deploy", "shop", "0002")
    execute("INSERT INTO shop_book (title) VALUES ('old release')")

    assert query("SELECT count(DISTINCT shelf_id) FROM shop_book") == [(1,)]


def test_empty_default_of_a_new_key_to_an_integer_is_null(books: Books) -> None:
    books.add(create("Shelf"))
    books.deploy()
    books.insert(title="before")
    books.add(
        migrations.AddField("Book", "shelf", link_to("Shelf", default="", null=True))
    )

    migrate("--pre-deploy")
    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('during')")
    migrate()

    assert column("shelf_id") == [None, None]
    books.assert_same_as_django()


@only_servers
def test_empty_default_of_a_required_key_to_an_integer_is_rejected(
    books: Books,
) -> None:
    """The table has no rows, but the old release would be unable to insert any."""
    books.add(create("Shelf"))
    books.deploy()
    books.add(migrations.AddField("Book", "shelf", link_to("Shelf", default="")))

    run("migrate", "--pre-deploy", status=1)

    assert applied() == ["0001", "0002"]


@pytest.mark.parametrize("null", [True, False])
def test_empty_default_of_a_new_key_to_text_is_a_value(
    books: Books, null: bool
) -> None:
    books.add(create("Shelf", code=char(primary_key=True)))
    books.deploy()
    books.insert(title="before")
    books.execute_in_both("INSERT INTO shop_shelf VALUES ('')")
    books.add(
        migrations.AddField("Book", "shelf", link_to("Shelf", default="", null=null))
    )

    migrate("--pre-deploy")
    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('during')")
    migrate()

    assert column("shelf_id") == ["", ""]
    books.assert_same_as_django()


# A new one-to-one field whose default creates the row that it points to.


def create_shelf() -> uuid.UUID:
    key = uuid.uuid4()
    stored_key = models.UUIDField().get_db_prep_save(key, connection)
    execute(f"INSERT INTO shop_shelf VALUES ('{stored_key}')")
    return key


@small_and_large_table
@both_pipelines
@pytest.mark.parametrize(
    "field",
    [
        pytest.param(
            refer("shop.Shelf", models.OneToOneField, default=create_shelf),
            id="required",
        ),
        pytest.param(
            refer("shop.Shelf", models.OneToOneField, default=create_shelf, null=True),
            id="nullable",
        ),
        pytest.param(
            refer("shop.Shelf", default=create_shelf, unique=True), id="unique key"
        ),
    ],
)
def test_new_one_to_one_field_gives_each_row_its_own_target(
    books: Books, field: Field, first_step: list[str], size: str
) -> None:
    books.add(create("Shelf", id=models.UUIDField(primary_key=True)))
    books.deploy()
    books.insert(title="first")
    books.insert(title="second")
    if size == "large":
        books.count_as_large()
    books.add(migrations.AddField("Book", "shelf", field))

    migrate(*first_step)

    shelves = {key for (key,) in query("SELECT id FROM shop_shelf")}
    assert len(shelves.intersection(column("shelf_id"))) == 2


def test_new_one_to_one_field_is_filled_for_the_old_release(books: Books) -> None:
    """Unlike a UUIDField, it gets no random default, which would point nowhere."""
    books.add(create("Shelf", id=models.UUIDField(primary_key=True)))
    books.deploy()
    field = refer("shop.Shelf", models.OneToOneField, default=create_shelf)
    books.add(migrations.AddField("Book", "shelf", field))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('a'), ('b')")
    assert column("shelf_id") == [None, None]

    migrate()
    shelves = {key for (key,) in query("SELECT id FROM shop_shelf")}
    assert len(shelves.intersection(column("shelf_id"))) == 2

    migrate_with_django()
    assert schema() == schema("other")


def test_new_one_to_one_field_is_rolled_back(books: Books) -> None:
    books.add(create("Shelf", id=models.UUIDField(primary_key=True)))
    books.deploy()
    books.insert(title="before")
    before = schema()
    field = refer("shop.Shelf", models.OneToOneField, default=create_shelf)
    books.add(migrations.AddField("Book", "shelf", field))
    roll_out()

    migrate("--pre-deploy", "--rollback-to", old_release())
    execute("INSERT INTO shop_book (title) VALUES ('a'), ('b')")
    migrate("--rollback-to", old_release())

    assert schema() == before
    assert column("title") == ["before", "a", "b"]


# A field that's added and then altered in the same deployment.


@small_and_large_table
def test_new_foreign_key_becomes_required(books: Books, size: str) -> None:
    books.deploy()
    books.insert(title="first")
    books.insert(title="second")
    if size == "large":
        books.count_as_large()
    nullable = models.ForeignKey("shop.Book", models.CASCADE, null=True)
    required = models.ForeignKey("shop.Book", models.CASCADE, default=1)
    books.add(migrations.AddField("Book", "original", nullable))
    books.add(migrations.AlterField("Book", "original", required))

    migrate("--pre-deploy")
    books.execute_in_both("INSERT INTO shop_book (title) VALUES ('during')")
    migrate()

    assert column("original_id") == [1, 1, 1]
    books.assert_same_as_django()


@small_and_large_table
@pytest.mark.parametrize(
    ("added", "altered"),
    [
        (models.BooleanField(default=True), models.IntegerField(default=0)),
        (models.BooleanField(default=True), models.IntegerField(default=1)),
        (models.CharField(max_length=5, default="7"), models.IntegerField(default=0)),
    ],
    ids=["boolean", "equal-in-python", "text"],
)
def test_new_field_whose_type_changes_gets_the_final_default(
    books: Books, size: str, added: Field, altered: Field
) -> None:
    """One deployment adds state as ``added``, then changes it to ``altered``.

    A row that the old release inserts gets the second default, even though True == 1.
    """
    books.deploy()
    books.insert(title="before")
    if size == "large":
        books.count_as_large()
    books.add(migrations.AddField("Book", "state", added))
    books.add(migrations.AlterField("Book", "state", altered))

    migrate_as_planned("--pre-deploy", verbosity=0)
    execute("INSERT INTO shop_book (title) VALUES ('during')")
    assert column("state")[-1] == altered.default

    execute("DELETE FROM shop_book WHERE title = 'during'")
    migrate()
    books.assert_same_as_django()


@small_and_large_table
def test_new_type_need_not_accept_the_earlier_default(books: Books, size: str) -> None:
    """state's temporary default, "none", can't be cast when it becomes an integer."""
    books.deploy()
    books.insert(title="before")
    if size == "large":
        books.count_as_large()
    text = models.CharField(max_length=5, default="none")
    books.add(migrations.AddField("Book", "state", text))
    books.add(
        migrations.RunSQL("UPDATE shop_book SET state = '7'"), stage=Stage.PRE_DEPLOY
    )
    number = models.IntegerField(default=0)
    books.add(migrations.AlterField("Book", "state", number))

    migrate_as_planned("--pre-deploy", verbosity=0)
    execute("INSERT INTO shop_book (title) VALUES ('during')")
    assert column("state") == [7, 0]

    execute("DELETE FROM shop_book WHERE title = 'during'")
    migrate()
    books.assert_same_as_django()


@only_mysql
def test_new_kind_of_field_keeps_its_column_type(books: Books) -> None:
    """MySQL stores a duration as a bigint of microseconds, like the first field.

    The existing row keeps the first default.
    """
    books.deploy()
    books.insert(title="before")
    books.add(migrations.AddField("Book", "length", models.BigIntegerField(default=1)))
    duration = models.DurationField(default=dt.timedelta(microseconds=2))
    books.add(migrations.AlterField("Book", "length", duration))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('during')")
    assert column("length") == [1, 2]

    execute("DELETE FROM shop_book WHERE title = 'during'")
    migrate()
    books.assert_same_as_django()


def test_restored_field_does_not_get_the_default_of_its_successor(books: Books) -> None:
    books.deploy(size=models.IntegerField(null=True))
    books.insert(title="before", size=5)
    successor = models.BigIntegerField(default=1)
    books.add(
        migrations.RemoveField("Book", "size"),
        migrations.AddField("Book", "size", successor),
    )

    migrate()
    assert column("size") == [1]
    books.assert_same_as_django()

    migrate("shop", "0001")
    MigrationExecutor(connections["other"]).migrate([("shop", "0001_step")])
    assert column("size") == column("size", "other") == [None]


# Defaults that query the database, which --pre-deploy calls ahead of their migration.


class Shelf(models.Model):
    """The model as the new release has it, outside the project's app registry."""

    label = models.CharField(max_length=20)
    objects: Any = models.Manager()

    class Meta:
        app_label = "shop"
        apps = Apps()


def get_main_shelf() -> Any:
    return Shelf.objects.get(label="main").pk


def get_or_create_main_shelf() -> Any:
    return Shelf.objects.get_or_create(label="main")[0].pk


def create_main_shelf(apps: Any, schema_editor: Any) -> None:
    apps.get_model("shop", "Shelf").objects.create(label="main")


def assert_both_releases_use_the_main_shelf() -> None:
    """Deploy while the old release inserts a second book. Both are on shelf 1."""
    migrate("--pre-deploy", "--plan")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('Persuasion')")
    migrate()
    assert column("shelf_id") == [1, 1]
    assert query("SELECT id, label FROM shop_shelf") == [(1, "main")]


def test_default_that_needs_a_new_table_works_in_its_own_migration(
    books: Books,
) -> None:
    books.deploy("'Emma'")
    create_table = create("Shelf", label=char())
    shelf = link_to("Shelf", default=get_or_create_main_shelf)
    add_key = migrations.AddField("Book", "shelf", shelf)
    books.add(create_table, add_key)

    message = refusal()

    assert "Add field shelf to Book" in message
    assert "split the file so that the field has its own migration" in message

    books.correct(create_table)
    books.add(add_key)
    assert_both_releases_use_the_main_shelf()


def test_default_that_needs_a_new_column_works_in_its_own_migration(
    books: Books,
) -> None:
    books.add(create("Shelf"))
    books.deploy("'Emma'")
    add_label = migrations.AddField("Shelf", "label", char(default=""))
    shelf = link_to("Shelf", default=get_or_create_main_shelf)
    add_key = migrations.AddField("Book", "shelf", shelf)
    books.add(add_label, add_key)

    assert "split the file so that the field has its own migration" in refusal()

    books.correct(add_label)
    books.add(add_key)
    assert_both_releases_use_the_main_shelf()


def test_default_that_needs_a_new_row_works_in_its_own_migration(books: Books) -> None:
    """The default raises ``DoesNotExist``, which would normally get a traceback."""
    books.add(create("Shelf", label=char()))
    books.deploy("'Emma'")
    books.count_as_large()
    create_row = migrations.RunPython(create_main_shelf)
    shelf = link_to("Shelf", default=get_main_shelf)
    add_key = migrations.AddField("Book", "shelf", shelf)
    books.add(create_row, add_key)

    message = refusal()

    assert "shop.0003_step: Add field shelf to Book: DoesNotExist" in message
    assert "split the file so that the field has its own migration" in message

    books.correct(create_row)
    books.add(add_key)
    assert_both_releases_use_the_main_shelf()


def test_default_of_a_field_that_becomes_required_works_in_its_own_migration(
    books: Books,
) -> None:
    books.add(create("Shelf", label=char()))
    books.deploy("'Emma'")
    books.add(migrations.AddField("Book", "shelf", link_to("Shelf", null=True)))
    create_row = migrations.RunPython(create_main_shelf)
    shelf = link_to("Shelf", default=get_main_shelf)
    require_key = migrations.AlterField("Book", "shelf", shelf)
    books.add(create_row, require_key)

    output = run("migrate", "--pre-deploy", status=1)

    assert "Alter field shelf on Book: DoesNotExist" in output
    assert "split the file so that the field has its own migration" in output

    books.correct(create_row)
    books.add(require_key)
    assert_both_releases_use_the_main_shelf()


def test_plain_migrate_calls_a_default_after_the_earlier_operations(
    books: Books,
) -> None:
    books.deploy("'Emma'")
    shelf = link_to("Shelf", default=get_or_create_main_shelf)
    books.add(
        create("Shelf", label=char()), migrations.AddField("Book", "shelf", shelf)
    )

    migrate()

    assert column("shelf_id") == [1]


def test_default_that_fails_in_a_rollback_gets_no_advice_on_splitting(
    books: Books,
) -> None:
    """The rollback needs a temporary default, but the shelf has been renamed."""
    books.add(create("Shelf", label=char()))
    books.deploy()
    execute("INSERT INTO shop_shelf (label) VALUES ('main')")
    shelf = link_to("Shelf", default=get_main_shelf)
    books.add(migrations.AddField("Book", "shelf", shelf))
    roll_out()
    execute("UPDATE shop_shelf SET label = 'annex'")

    with pytest.raises(Shelf.DoesNotExist) as raised:
        migrate("--pre-deploy", "--rollback-to", old_release())

    assert "its own migration" not in "".join(format_exception(raised.value))
