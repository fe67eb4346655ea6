"""A rollback brings the old schema back without changing values, or else it fails."""

from decimal import Decimal

import pytest
from django.db import IntegrityError, connection, migrations, models
from django.db.migrations.recorder import MigrationRecorder
from django.db.models import F

from syzygy import Stage
from syzygy.operations import ConvertFields
from tests.support.books import Books, migrate_with_django
from tests.support.commands import migrate, read_status, roll_out, run
from tests.support.diagnostics import read_warnings, refused_with
from tests.support.fields import char, money, refer
from tests.support.marks import only_mysql, only_postgresql, only_servers
from tests.support.offered_commands import find_offered, run_pasted
from tests.support.rollbacks import old_release, without
from tests.support.schema import schema
from tests.support.sql import column, execute, query, run_advised_sql

CREATE_SHELF = migrations.CreateModel(
    "Shelf", [("id", models.BigAutoField(primary_key=True))]
)


@pytest.mark.parametrize("verbosity", ["0", "1"])
def test_second_command_fails_until_duplicates_are_gone(
    books: Books, verbosity: str
) -> None:
    books.deploy(isbn=char(unique=True))
    books.add(migrations.AlterField("Book", "isbn", char()))
    books.add(migrations.AddField("Book", "pages", models.IntegerField(null=True)))
    roll_out()
    execute("INSERT INTO shop_book (title, isbn) VALUES ('a', '978'), ('b', '978')")
    old = old_release()
    migrate("--pre-deploy", "--rollback-to", old)

    output = run("migrate", "--rollback-to", old, "-v", verbosity, status=1)

    assert "the old schema isn't back" in output
    assert "isbn" in output  # It says which rows to fix.
    assert "pages" not in books.column_names()  # Its other steps have run.
    [command] = find_offered(output)
    assert command == f"migrate --rollback-to {old}"
    with refused_with("schema-not-restored"):
        run_pasted(command)
    execute("DELETE FROM shop_book WHERE title = 'b'")
    run_pasted(command)
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title, isbn) VALUES ('b', '978')")


def test_rollback_of_one_app_fails_until_nulls_are_gone(books: Books) -> None:
    books.deploy(pages=models.IntegerField())
    books.add(migrations.AlterField("Book", "pages", models.IntegerField(null=True)))
    roll_out()
    execute("INSERT INTO shop_book (title, pages) VALUES ('Emma', NULL)")
    migrate("--pre-deploy", "shop", "0001")

    [command] = find_offered(run("migrate", "shop", "0001", status=1))

    assert command == "migrate shop 0001"
    execute("UPDATE shop_book SET pages = 474")
    run_pasted(command)
    assert schema() == schema("other")


def test_empty_foreign_key_blocks_neither_releases_pipeline(books: Books) -> None:
    books.deploy(sequel=refer("shop.Book"))
    books.insert(id=1, title="Emma", sequel_id=1)
    books.add(migrations.RemoveField("Book", "sequel"))
    roll_out()
    old = old_release()
    migrate("--pre-deploy", "--rollback-to", old)

    with refused_with("schema-not-restored"):
        migrate("--rollback-to", old)
    with without(books, "shop.0002_step"):
        roll_out()
    roll_out()

    books.assert_same_as_django()


def test_second_command_fails_while_a_faked_removal_isnt_undone(books: Books) -> None:
    """The migration does more than remove a field, so it's only marked as unapplied."""
    books.deploy(pages=models.IntegerField(null=True))
    books.add(
        migrations.AddField("Book", "isbn", char(null=True)),
        migrations.RemoveField("Book", "pages"),
        stage=Stage.POST_DEPLOY,
    )
    execute("ALTER TABLE shop_book ADD isbn varchar(20)")
    execute("ALTER TABLE shop_book DROP COLUMN pages")
    migrate("--fake")
    old = old_release()
    migrate("--pre-deploy", "--rollback-to", old)

    output = run("migrate", "--rollback-to", old, status=1)

    assert "can't write to shop_book because the column pages was dropped" in output
    execute("ALTER TABLE shop_book ADD pages integer")
    run_pasted(*find_offered(output))


def test_faked_nullable_column_stays(books: Books) -> None:
    books.deploy("'Emma'")
    books.add(migrations.AddField("Book", "pages", models.IntegerField(null=True)))
    execute("ALTER TABLE shop_book ADD pages integer")
    execute("UPDATE shop_book SET pages = 474")
    migrate("--fake")
    old = old_release()

    migrate("--pre-deploy", "--rollback-to", old)
    migrate("--rollback-to", old)

    assert column("pages") == [474]


def test_column_that_was_dropped_by_hand_comes_back(books: Books) -> None:
    books.deploy("'Emma', 474", pages=models.IntegerField(default=0))
    books.add(migrations.RemoveField("Book", "pages"))
    execute("ALTER TABLE shop_book DROP COLUMN pages")
    migrate("--fake")
    old = old_release()

    migrate("--pre-deploy", "--rollback-to", old)

    assert column("pages") == [0]
    migrate("--rollback-to", old)
    assert schema() == schema("other")


def test_column_whose_removal_was_only_faked_keeps_its_values(books: Books) -> None:
    books.deploy("'Emma', 474", pages=models.IntegerField(default=0))
    books.add(migrations.RemoveField("Book", "pages"))
    migrate("--fake")
    old = old_release()

    migrate("--pre-deploy", "--rollback-to", old)
    migrate("--rollback-to", old)

    assert column("pages") == [474]


def test_table_that_already_existed_survives_a_rollback(books: Books) -> None:
    """The deployment fails, and someone records its migration by hand."""
    books.deploy()
    books.add(CREATE_SHELF)
    execute("CREATE TABLE shop_shelf (id bigint PRIMARY KEY)")
    execute("INSERT INTO shop_shelf VALUES (1)")
    run("migrate", "--pre-deploy", status=1)
    MigrationRecorder(connection).record_applied("shop", "0002_step")
    roll_out()
    old = old_release()

    migrate("--pre-deploy", "--rollback-to", old)
    migrate("--rollback-to", old)

    assert query("SELECT id FROM shop_shelf") == [(1,)]


def test_table_that_a_retry_created_is_dropped(books: Books) -> None:
    books.deploy()
    books.add(CREATE_SHELF)
    execute("CREATE TABLE shop_shelf (id bigint PRIMARY KEY)")
    run("migrate", "--pre-deploy", status=1)
    execute("DROP TABLE shop_shelf")
    roll_out()
    old = old_release()

    migrate("--pre-deploy", "--rollback-to", old)
    migrate("--rollback-to", old)

    assert schema() == schema("other")


@only_servers
def test_decimal_places_arent_rounded(books: Books) -> None:
    books.deploy(price=money(5, 1))
    books.add(migrations.AlterField("Book", "price", money(7, 3)))
    roll_out()
    execute("INSERT INTO shop_book (title, price) VALUES ('Emma', 1.234)")
    old = old_release()
    migrate("--pre-deploy", "--rollback-to", old)

    output = run("migrate", "--rollback-to", old, status=1)

    assert "the old schema isn't back" in output
    assert "price" in read_warnings(output)
    assert column("price") == [Decimal("1.234")]


@only_postgresql
def test_decimal_places_arent_rounded_for_a_generated_column(books: Books) -> None:
    """The old type has to come back at once, since the generated column needs it."""
    double = models.GeneratedField(
        expression=F("price") * 2, output_field=money(7, 1), db_persist=True
    )
    books.deploy(price=money(5, 1), double=double)
    books.add(
        migrations.RemoveField("Book", "double"),
        migrations.AlterField("Book", "price", money(7, 3)),
        stage=Stage.POST_DEPLOY,
    )
    migrate()
    execute("INSERT INTO shop_book (title, price) VALUES ('Emma', 1.234)")

    output = run("migrate", "--rollback-to", old_release(), status=1)

    assert "price has values that would be rounded" in output
    assert column("price") == [Decimal("1.234")]


@only_servers
def test_long_text_isnt_truncated(books: Books) -> None:
    books.deploy(isbn=char(3))
    books.add(migrations.AlterField("Book", "isbn", char(10)))
    roll_out()
    execute("INSERT INTO shop_book (title, isbn) VALUES ('Emma', '978   ')")
    execute("INSERT INTO shop_book (title, isbn) VALUES ('Persuasion', '9780141')")
    old = old_release()
    migrate("--pre-deploy", "--rollback-to", old)

    run("migrate", "--rollback-to", old, status=1)

    assert column("isbn") == ["978   ", "9780141"]


@only_mysql
def test_indexed_text_isnt_truncated_without_a_strict_mode(books: Books) -> None:
    books.deploy(isbn=char(3, db_index=True))
    books.add(migrations.AlterField("Book", "isbn", models.TextField()))
    roll_out()
    execute("INSERT INTO shop_book (title, isbn) VALUES ('Emma', '9780141')")
    execute("SET sql_mode = 'NO_ENGINE_SUBSTITUTION'")

    run("migrate", "--rollback-to", old_release(), status=1)

    assert column("isbn") == ["9780141"]


def test_printed_update_leaves_the_only_values_alone(books: Books) -> None:
    """A rollback fails with an empty old column, and an old pod writes one row."""
    books.deploy("'Emma', 5", "'Persuasion', 6", price=models.IntegerField(null=True))
    books.add(
        migrations.RunSQL("", reverse_sql="DELETE FROM missing"),
        stage=Stage.POST_DEPLOY,
    )
    books.add(
        migrations.AddField("Book", "cents", models.IntegerField(null=True)),
        ConvertFields("Book", {"cents": F("price")}, {"price": F("cents")}),
        migrations.RemoveField("Book", "price"),
    )
    roll_out()
    run("migrate", "--pre-deploy", "--rollback-to", old_release(), status=1)
    execute("UPDATE shop_book SET price = 7 WHERE title = 'Persuasion'")

    run_advised_sql(run("migrate", "--pre-deploy", status=1))

    assert column("cents") == [5, 7]
    migrate()
    assert column("cents") == [5, 7]


def test_withdrawn_releases_column_survives_the_next_release(books: Books) -> None:
    """On SQLite, the next release's migration copies the table."""
    books.deploy("'Emma'")
    books.add(migrations.AddField("Book", "isbn", char(null=True)), name="isbn")
    migrate("--pre-deploy")
    execute("UPDATE shop_book SET isbn = '978'")
    books.delete("0002_isbn")
    migrate("shop", "0001")

    books.add(migrations.AddField("Book", "pages", models.IntegerField(default=0)))
    roll_out()

    assert column("isbn") == ["978"]


@only_servers
def test_default_from_sql_survives_a_withdrawn_removal(books: Books) -> None:
    books.deploy(pages=models.IntegerField())
    execute("ALTER TABLE shop_book ALTER pages SET DEFAULT 7")
    books.add(migrations.RemoveField("Book", "pages"))
    migrate("--pre-deploy")

    books.delete("0002_step")
    migrate("shop", "0001")

    execute("INSERT INTO shop_book (title) VALUES ('Emma')")
    assert column("pages") == [7]


@only_servers
def test_column_stays_wide_enough_for_an_unfinished_release(books: Books) -> None:
    """Two deployments have both postponed widening it, and the second goes back."""
    books.deploy(isbn=char(3))
    books.add(migrations.AlterField("Book", "isbn", char(10)), stage=Stage.POST_DEPLOY)
    migrate("--pre-deploy")
    live = read_status()["release"]["fingerprint"]
    books.add(migrations.AlterField("Book", "isbn", char(20)), stage=Stage.POST_DEPLOY)
    migrate("--pre-deploy")

    migrate("--pre-deploy", "--rollback-to", live)
    migrate("--rollback-to", live)

    execute("INSERT INTO shop_book (title, isbn) VALUES ('Emma', '0141439580')")
    books.delete("0003_step")
    migrate()
    assert column("isbn") == ["0141439580"]
    migrate_with_django()
    assert schema() == schema("other")
