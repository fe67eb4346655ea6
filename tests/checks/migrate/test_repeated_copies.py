"""A copy that was rolled back doesn't run again over the values that it left."""

import pytest
from django.db import migrations, models

from syzygy import Stage
from syzygy.operations import Backfill
from tests.support.books import Books
from tests.support.commands import migrate, read_status, roll_out, run
from tests.support.diagnostics import refused_with
from tests.support.offered_commands import find_offered, run_pasted
from tests.support.rollbacks import old_release
from tests.support.sql import column, execute

PRICE_TO_CENTS = "UPDATE shop_book SET cents = price * 100"
CENTS_TO_PRICE = "UPDATE shop_book SET price = cents / 100 WHERE cents IS NOT NULL"


@pytest.fixture
def price_moved_to_cents(books: Books) -> None:
    """A finished deployment has moved a price of 5, and can move it back."""
    books.deploy("'Emma', 5", price=models.IntegerField(default=0))
    books.add(migrations.AddField("Book", "cents", models.IntegerField(null=True)))
    books.add(
        migrations.RunSQL(PRICE_TO_CENTS, CENTS_TO_PRICE),
        name="copy",
        stage=Stage.PRE_DEPLOY,
        ignore="copy-then-drop",
    )
    books.add(migrations.RemoveField("Book", "price"))
    roll_out()


@pytest.mark.usefixtures("price_moved_to_cents")
def test_restarting_pod_doesnt_repeat_the_copy() -> None:
    execute("UPDATE shop_book SET cents = 1901")
    old = old_release()
    migrate("--pre-deploy", "--rollback-to", old)

    with refused_with("repeated-copy"):
        migrate("--pre-deploy")

    assert column("cents") == [1901]
    migrate("--rollback-to", old)
    assert column("price") == [19]


@pytest.mark.usefixtures("price_moved_to_cents")
def test_offered_command_repeats_the_copy() -> None:
    execute("UPDATE shop_book SET cents = 1901")
    migrate("--pre-deploy", "--rollback-to", old_release())

    [command] = find_offered(run("migrate", "--pre-deploy", status=1))

    assert command == "migrate --pre-deploy --accept-loss shop.0003_copy"
    run_pasted(command, command, "migrate")
    assert column("cents") == [1900]


@pytest.mark.usefixtures("price_moved_to_cents")
def test_copy_runs_again_after_its_target_was_dropped(books: Books) -> None:
    old = old_release()
    migrate("--pre-deploy", "--rollback-to", old)
    migrate("--rollback-to", old)

    roll_out()

    assert column("cents") == [500]
    books.assert_same_as_django()


def test_older_target_isnt_filled_from_an_emptied_source(books: Books) -> None:
    books.deploy(
        "'Emma', 5, NULL",
        price=models.IntegerField(default=0),
        cents=models.IntegerField(null=True),
    )
    books.add(
        migrations.RunSQL(PRICE_TO_CENTS, reverse_sql=""),
        stage=Stage.POST_DEPLOY,
        ignore="copy-then-drop",
    )
    books.add(migrations.RemoveField("Book", "price"))
    migrate()
    migrate("--rollback-to", old_release())
    assert column("price") == [0]

    with refused_with("repeated-copy"):
        migrate()

    assert column("cents") == [500]


def test_older_target_is_filled_from_a_refilled_source(books: Books) -> None:
    books.deploy(
        "'Emma', 5, NULL",
        price=models.IntegerField(default=0),
        cents=models.IntegerField(null=True),
    )
    books.add(
        migrations.RunSQL(PRICE_TO_CENTS, CENTS_TO_PRICE),
        stage=Stage.POST_DEPLOY,
        ignore="copy-then-drop",
    )
    books.add(migrations.RemoveField("Book", "price"))
    migrate()
    migrate("--rollback-to", old_release())

    migrate()

    assert column("cents") == [500]


def test_data_migration_that_removes_no_source_runs_again(books: Books) -> None:
    books.deploy("'Emma', 5", price=models.IntegerField(default=0))
    books.add(migrations.AddField("Book", "cents", models.IntegerField(null=True)))
    books.add(migrations.RunSQL(PRICE_TO_CENTS, ""), stage=Stage.POST_DEPLOY)
    roll_out()
    migrate("--pre-deploy", "--rollback-to", old_release())
    execute("INSERT INTO shop_book (title, price) VALUES ('Persuasion', 6)")

    roll_out()

    assert column("cents") == [500, 600]


def test_backfill_runs_again(books: Books) -> None:
    books.deploy("'Emma', 5", price=models.IntegerField(default=0))
    books.add(migrations.AddField("Book", "cents", models.IntegerField(null=True)))
    books.add(Backfill("Book", "cents", models.F("price") * 100), atomic=False)
    roll_out()
    migrate("--pre-deploy", "--rollback-to", old_release())
    execute("INSERT INTO shop_book (title, price) VALUES ('Persuasion', 6)")

    roll_out()

    assert column("cents") == [500, 600]


def test_laptop_goes_back_and_forth_over_a_copy(books: Books) -> None:
    books.deploy("'Emma', 5", price=models.IntegerField(default=0))
    books.add(migrations.AddField("Book", "cents", models.IntegerField(null=True)))
    books.add(migrations.RunSQL(PRICE_TO_CENTS, CENTS_TO_PRICE))
    books.add(migrations.RemoveField("Book", "price"))
    migrate()

    migrate("shop", "0002")
    migrate()

    assert column("cents") == [500]


def test_copy_from_a_deleted_model_isnt_repeated(books: Books) -> None:
    books.deploy("'Emma'")
    key = models.BigAutoField(primary_key=True)
    books.add(
        migrations.CreateModel("Tag", [("id", key), ("price", models.IntegerField())])
    )
    roll_out()
    execute("INSERT INTO shop_tag (id, price) VALUES (1, 5)")
    books.add(migrations.AddField("Book", "cents", models.IntegerField(null=True)))
    books.add(
        migrations.RunSQL(
            "UPDATE shop_book SET cents = (SELECT MAX(price) * 100 FROM shop_tag)",
            "INSERT INTO shop_tag (id, price) SELECT id, cents / 100 FROM shop_book",
        ),
        stage=Stage.PRE_DEPLOY,
        ignore="copy-then-drop",
    )
    books.add(migrations.DeleteModel("Tag"))
    roll_out()
    migrate("--pre-deploy", "--rollback-to", old_release())

    with refused_with("repeated-copy"):
        migrate("--pre-deploy")

    assert column("cents") == [500]


def test_copy_isnt_repeated_if_a_later_release_removed_its_source(books: Books) -> None:
    books.deploy("'Emma', 5", price=models.IntegerField(default=0))
    old = read_status()["release"]["name"]
    books.add(migrations.AddField("Book", "cents", models.IntegerField(null=True)))
    books.add(
        migrations.RunSQL(PRICE_TO_CENTS, CENTS_TO_PRICE),
        stage=Stage.PRE_DEPLOY,
        ignore="copy-then-drop",
    )
    roll_out()
    books.add(migrations.RemoveField("Book", "price"))
    roll_out()
    execute("UPDATE shop_book SET cents = 1901")
    migrate("--pre-deploy", "--rollback-to", old)

    with refused_with("repeated-copy"):
        migrate("--pre-deploy")

    assert column("cents") == [1901]
