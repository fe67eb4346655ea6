"""A rollback destroys nothing but the new release's own data, unless it's told to."""

from typing import Any

import pytest
from django.db import migrations, models
from django.db.models import F
from django.test import override_settings

from syzygy import Stage
from syzygy.operations import ConvertFields
from tests.support.books import Books
from tests.support.commands import migrate, read_status, roll_out, run
from tests.support.diagnostics import read_warnings, refused_with
from tests.support.marks import only_postgresql
from tests.support.offered_commands import find_offered, run_pasted
from tests.support.rollbacks import old_release, without
from tests.support.schema import schema
from tests.support.sql import applied, column, execute, query

PRICE_TO_CENTS = "UPDATE shop_book SET cents = price * 100"
CENTS_TO_PRICE = "UPDATE shop_book SET price = cents / 100 WHERE cents IS NOT NULL"
CREATE_SHELF = migrations.CreateModel(
    "Shelf", [("id", models.BigAutoField(primary_key=True))]
)


def add_first_shelf(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Shelf").objects.create(id=1)


def delete_all_shelves(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Shelf").objects.all().delete()


class TestOnlyCopy:
    @pytest.fixture(autouse=True)
    def price_moved_without_a_reverse(self, books: Books) -> None:
        """--pre-deploy has copied a price of 5, and postponed removing the field."""
        books.deploy("'Emma', 5", price=models.IntegerField(default=0))
        books.add(migrations.AddField("Book", "cents", models.IntegerField(null=True)))
        books.add(
            migrations.RunSQL(PRICE_TO_CENTS, reverse_sql=""),
            name="copy",
            stage=Stage.PRE_DEPLOY,
            ignore="copy-then-drop",
        )
        books.add(migrations.RemoveField("Book", "price"))
        migrate("--pre-deploy")

    def test_first_command_warns_and_second_is_refused(self) -> None:
        migrate()
        old = old_release()

        output = migrate("--pre-deploy", "--rollback-to", old)
        with refused_with("only-copy"):
            migrate("--rollback-to", old)

        assert "second command will be refused" in read_warnings(output)
        assert column("cents") == [500]

    def test_lone_command_is_refused_before_its_first_step(self) -> None:
        migrate()
        before = schema()

        with refused_with("only-copy"):
            migrate("--rollback-to", old_release())

        assert schema() == before
        assert applied() == ["0001", "0002", "0003", "0004"]

    def test_rollback_of_one_app_is_refused(self) -> None:
        migrate()
        migrate("--pre-deploy", "shop", "0001")

        with refused_with("only-copy"):
            migrate("shop", "0001")

        assert column("cents") == [500]

    def test_offered_command_finishes_once_the_values_are_back(self) -> None:
        migrate()
        old = old_release()
        migrate("--pre-deploy", "--rollback-to", old)
        [command] = find_offered(run("migrate", "--rollback-to", old, status=1))
        execute(CENTS_TO_PRICE)

        run_pasted(command, command)

        assert command == f"migrate --rollback-to {old} --accept-loss shop.0003_copy"
        assert applied() == ["0001"]
        assert column("price") == [5]

    def test_rollback_before_the_original_is_dropped_loses_nothing(self) -> None:
        old = old_release()

        output = migrate("--pre-deploy", "--rollback-to", old)
        migrate("--rollback-to", old)

        assert "will be refused" not in output
        assert column("price") == [5]

    def test_djangos_own_command_gives_djangos_result(self) -> None:
        migrate()

        migrate("shop", "0001")

        assert column("price") == [0]

    def test_fake_is_no_excuse_since_it_only_skips_irreversible_code(self) -> None:
        migrate()

        with refused_with("only-copy"):
            migrate("--rollback-to", old_release(), "--fake")

        assert column("cents") == [500]


class TestLateReverse:
    @pytest.fixture(autouse=True)
    def reverse_that_waits_for_the_second_command(self, books: Books) -> None:
        """The copy shares a migration with the new field, so they go back together."""
        books.deploy("'Emma', 5", price=models.IntegerField(default=0))
        books.add(
            migrations.AddField("Book", "cents", models.IntegerField(null=True)),
            migrations.RunSQL(PRICE_TO_CENTS, CENTS_TO_PRICE),
            stage=Stage.PRE_DEPLOY,
        )
        roll_out()

    def test_old_releases_write_isnt_overwritten(self) -> None:
        old = old_release()
        migrate("--pre-deploy", "--rollback-to", old)
        execute("UPDATE shop_book SET price = 9")

        with refused_with("late-reverse"):
            migrate("--rollback-to", old)

        assert column("price") == [9]

    def test_offered_command_runs_the_reverse(self) -> None:
        old = old_release()
        migrate("--pre-deploy", "--rollback-to", old)
        execute("UPDATE shop_book SET price = 9")

        run_pasted(*find_offered(run("migrate", "--rollback-to", old, status=1)))

        assert column("price") == [5]

    def test_lone_command_copies_the_values_back(self) -> None:
        execute("UPDATE shop_book SET cents = 700")

        migrate("--rollback-to", old_release())

        assert column("price") == [7]


def copy_then_fill(apps: Any, editor: Any) -> None:
    books = apps.get_model("shop", "Book").objects
    books.exclude(cents=None).update(price=F("cents") / 100)
    books.filter(price=None).update(price=0)


def copy_or_fill_each(apps: Any, editor: Any) -> None:
    for book in apps.get_model("shop", "Book").objects.select_for_update():
        book.price = book.cents and book.cents // 100
        if book.price is None:
            book.price = 0
        book.save()


def fill_nulls(apps: Any, editor: Any) -> None:
    books = apps.get_model("shop", "Book").objects
    books.filter(price=None).update(price=F("cents") / 100)
    books.update(cents=None)


def fill_each_null(apps: Any, editor: Any) -> None:
    books = apps.get_model("shop", "Book").objects.filter(price__isnull=True)
    for book in books.select_for_update():
        book.price = book.cents // 100
        book.save()


class TestLateReverseThatLooksForNulls:
    """The old release can't write NULL, so filling those in overwrites nothing."""

    COPY = "UPDATE shop_book SET price = cents / 100 WHERE price IS NULL"
    FILL = "UPDATE shop_book SET price = 0 WHERE price IS NULL"

    def begin_rollback(self, books: Books, reverses: list[Any]) -> str:
        """Have the old release change a price between the two commands."""
        books.deploy("'Emma', 5", price=models.IntegerField(default=0))
        books.add(
            migrations.AddField("Book", "cents", models.IntegerField(null=True)),
            migrations.RunSQL(PRICE_TO_CENTS, ""),
            *(
                migrations.RunPython(migrations.RunPython.noop, reverse)
                if callable(reverse)
                else migrations.RunSQL("", reverse)
                for reverse in reverses
            ),
            stage=Stage.PRE_DEPLOY,
        )
        roll_out()
        old = old_release()
        migrate("--pre-deploy", "--rollback-to", old)
        execute("UPDATE shop_book SET price = 9")
        return old

    @pytest.mark.parametrize(
        "reverses",
        [
            [copy_then_fill],
            [copy_or_fill_each],
            [f"{CENTS_TO_PRICE}; {FILL}"],
            [FILL, CENTS_TO_PRICE],
            [f"{COPY} OR price <> cents / 100"],
        ],
        ids=["update", "loop", "script", "two operations", "or"],
    )
    def test_reverse_that_also_writes_other_rows_is_refused(
        self, books: Books, reverses: list[Any]
    ) -> None:
        old = self.begin_rollback(books, reverses)

        with refused_with("late-reverse"):
            migrate("--rollback-to", old)

        assert column("price") == [9]

    @pytest.mark.parametrize(
        "reverses",
        [[fill_nulls], [fill_each_null], [FILL, f"{COPY} AND cents IS NOT NULL"]],
        ids=["update", "loop", "sql"],
    )
    def test_reverse_that_only_fills_them_runs(
        self, books: Books, reverses: list[Any]
    ) -> None:
        old = self.begin_rollback(books, reverses)

        migrate("--rollback-to", old)

        assert applied() == ["0001"]
        assert column("price") == [9]


class TestCascade:
    def test_offered_command_keeps_the_rows(self, books: Books) -> None:
        """The seed's reverse would run while the books still point to the shelf."""
        books.deploy("'Emma'")
        books.add(CREATE_SHELF)
        books.add(
            migrations.RunPython(add_first_shelf, delete_all_shelves),
            name="seed",
            stage=Stage.POST_DEPLOY,
        )
        shelf = models.ForeignKey("shop.Shelf", models.CASCADE, null=True)
        books.add(migrations.AddField("Book", "shelf", shelf))
        roll_out()
        execute("UPDATE shop_book SET shelf_id = 1")
        old = old_release()

        output = run("migrate", "--pre-deploy", "--rollback-to", old, status=1)

        assert "This reverse's deletions may cascade to shop_book." in output
        instead, accept = find_offered(output)
        assert instead == f"migrate --rollback-to {old}"
        assert accept == (
            f"migrate --pre-deploy --rollback-to {old} --accept-loss shop.0003_seed"
        )
        run_pasted(instead)
        assert applied() == ["0001"]
        assert column("title") == ["Emma"]

    @only_postgresql
    def test_truncation_follows_any_foreign_key(self, books: Books) -> None:
        books.deploy("'Emma'")
        books.add(CREATE_SHELF)
        books.add(
            migrations.RunSQL(
                "INSERT INTO shop_shelf VALUES (1)", "TRUNCATE shop_shelf CASCADE"
            ),
            stage=Stage.POST_DEPLOY,
        )
        shelf = models.ForeignKey("shop.Shelf", models.SET_NULL, null=True)
        books.add(migrations.AddField("Book", "shelf", shelf))
        roll_out()

        with refused_with("reverse-cascades"):
            migrate("--pre-deploy", "--rollback-to", old_release())

        assert column("title") == ["Emma"]

    def test_deletion_that_doesnt_cascade_runs(self, books: Books) -> None:
        books.deploy("'Emma'")
        books.add(CREATE_SHELF)
        books.add(
            migrations.RunPython(add_first_shelf, delete_all_shelves),
            stage=Stage.POST_DEPLOY,
        )
        shelf = models.ForeignKey("shop.Shelf", models.SET_NULL, null=True)
        books.add(migrations.AddField("Book", "shelf", shelf))
        roll_out()
        execute("UPDATE shop_book SET shelf_id = 1")
        old = old_release()

        migrate("--pre-deploy", "--rollback-to", old)
        migrate("--rollback-to", old)

        assert column("title") == ["Emma"]


class TestOlderData:
    def test_app_that_was_switched_off_keeps_its_rows(self, books: Books) -> None:
        books.deploy()
        old = read_status()["release"]["fingerprint"]
        books.project.add("press", "0001_shelf", [CREATE_SHELF])
        roll_out()
        execute("INSERT INTO press_shelf VALUES (1)")
        with override_settings(INSTALLED_APPS=["syzygy", "tests.shop"]):
            roll_out()
        roll_out()
        migrate("--pre-deploy", "--rollback-to", old)

        output = run("migrate", "--rollback-to", old, status=1)

        assert "its data may be older than that release" in output
        assert query("SELECT id FROM press_shelf") == [(1,)]
        run_pasted(*find_offered(output))
        assert applied() == ["0001"]

    def test_old_code_may_be_deployed_before_the_rollback(self, books: Books) -> None:
        books.deploy()
        old = read_status()["release"]["fingerprint"]
        books.project.add("press", "0001_shelf", [CREATE_SHELF])
        roll_out()
        with without(books, "press.0001_shelf"):
            roll_out()

        migrate("--pre-deploy", "--rollback-to", old)
        migrate("--rollback-to", old)

        assert applied() == ["0001"]


class TestContentType:
    @pytest.fixture(autouse=True)
    def book_renamed_to_volume(self, books: Books, settings: Any) -> None:
        """The rename has been deployed, and the model's content type has the ID 100."""
        apps = settings.INSTALLED_APPS
        settings.INSTALLED_APPS = ["django.contrib.contenttypes", *apps]
        books.deploy(options={"db_table": "shop_book"})
        execute("DELETE FROM django_content_type")
        execute(
            "INSERT INTO django_content_type (id, app_label, model) "
            "VALUES (100, 'shop', 'book')"
        )
        books.add(migrations.RenameModel("Book", "Volume"))
        roll_out()

    def test_original_gets_its_name_back(self) -> None:
        old = old_release()

        migrate("--pre-deploy", "--rollback-to", old)
        migrate("--rollback-to", old)

        sql = "SELECT id, model FROM django_content_type WHERE app_label = 'shop'"
        assert query(sql) == [(100, "book")]

    def test_rollback_waits_until_the_duplicate_is_deleted(self) -> None:
        old = old_release()
        migrate("--pre-deploy", "--rollback-to", old)
        execute(
            "INSERT INTO django_content_type (id, app_label, model) "
            "VALUES (200, 'shop', 'book')"
        )

        with refused_with("content-type-taken"):
            migrate("--rollback-to", old)
        execute("DELETE FROM django_content_type WHERE id = 200")
        migrate("--rollback-to", old)

        sql = "SELECT id, model FROM django_content_type WHERE app_label = 'shop'"
        assert query(sql) == [(100, "book")]

    @pytest.mark.filterwarnings("ignore:Could not rename content type")
    def test_model_that_was_renamed_twice_is_recognized(self, books: Books) -> None:
        old = old_release()
        books.add(migrations.RenameModel("Volume", "Edition"))
        roll_out()
        migrate("--pre-deploy", "--rollback-to", old)
        execute(
            "INSERT INTO django_content_type (id, app_label, model) "
            "VALUES (200, 'shop', 'book')"
        )

        output = run("migrate", "--rollback-to", old, status=1)

        assert "Both book and edition have a content type" in output
        run_pasted(*find_offered(output))
        assert query("SELECT name FROM django_migrations WHERE app = 'shop'") == [
            ("0001_step",)
        ]


class TestNulls:
    @pytest.mark.parametrize("default", [{"default": 0}, {"db_default": 0}], ids=str)
    def test_nulls_arent_replaced_with_the_old_default(
        self, books: Books, default: dict[str, Any]
    ) -> None:
        books.deploy(pages=models.IntegerField(**default))
        books.add(
            migrations.AlterField("Book", "pages", models.IntegerField(null=True))
        )
        roll_out()
        execute("INSERT INTO shop_book (title, pages) VALUES ('Emma', NULL)")
        old = old_release()
        migrate("--pre-deploy", "--rollback-to", old)

        output = run("migrate", "--rollback-to", old, status=1)

        assert "The NULLs in shop_book.pages would be replaced" in output
        assert column("pages") == [None]
        run_pasted(*find_offered(output))
        assert column("pages") == [0]

    def test_rollback_finishes_once_the_nulls_are_gone(self, books: Books) -> None:
        books.deploy(pages=models.IntegerField(default=0))
        books.add(
            migrations.AlterField("Book", "pages", models.IntegerField(null=True))
        )
        roll_out()
        execute("INSERT INTO shop_book (title, pages) VALUES ('Emma', NULL)")
        old = old_release()
        with refused_with("changed-values"):
            migrate("--rollback-to", old)

        execute("UPDATE shop_book SET pages = 474")
        migrate("--rollback-to", old)

        assert column("pages") == [474]
        assert schema() == schema("other")

    def test_removed_field_comes_back_with_its_default(self, books: Books) -> None:
        books.deploy("'Emma', 474", pages=models.IntegerField(default=0))
        books.add(
            migrations.AlterField("Book", "pages", models.IntegerField(null=True))
        )
        books.add(migrations.RemoveField("Book", "pages"))
        roll_out()
        old = old_release()

        migrate("--pre-deploy", "--rollback-to", old)
        migrate("--rollback-to", old)

        assert column("pages") == [0]

    def test_new_fields_nulls_are_the_new_releases_own(self, books: Books) -> None:
        books.deploy()
        books.add(migrations.AddField("Book", "pages", models.IntegerField(default=0)))
        books.add(
            migrations.AlterField("Book", "pages", models.IntegerField(null=True))
        )
        roll_out()
        execute("INSERT INTO shop_book (title, pages) VALUES ('Emma', NULL)")
        old = old_release()

        migrate("--pre-deploy", "--rollback-to", old)
        migrate("--rollback-to", old)

        assert schema() == schema("other")


class TestConversion:
    @pytest.fixture(autouse=True)
    def pending_conversion_to_cents(self, books: Books) -> None:
        books.deploy("'Emma', 5", price=models.IntegerField(default=0))
        books.add(
            migrations.AddField("Book", "cents", models.IntegerField(default=0)),
            ConvertFields(
                "Book", {"cents": F("price") * 100}, {"price": F("cents") / 100}
            ),
            migrations.RemoveField("Book", "price"),
        )

    def test_value_that_doesnt_convert_back_stays(self) -> None:
        roll_out()
        execute("UPDATE shop_book SET cents = 1901")
        old = old_release()
        migrate("--pre-deploy", "--rollback-to", old)

        output = run("migrate", "--rollback-to", old, status=1)

        assert "can't hold the value of shop_book.cents in 1 row" in output
        assert column("cents") == [1901]
        run_pasted(*find_offered(output))
        assert column("price") == [19]

    def test_value_written_during_the_rollout_stays(self) -> None:
        migrate("--pre-deploy")
        execute("UPDATE shop_book SET cents = 1901")
        old = old_release()
        migrate("--pre-deploy", "--rollback-to", old)

        with refused_with("changed-values"):
            migrate("--rollback-to", old)

        assert column("cents") == [1901]

    def test_lone_command_doesnt_round(self) -> None:
        roll_out()
        execute("UPDATE shop_book SET cents = 1901")

        with refused_with("changed-values"):
            migrate("--rollback-to", old_release())

        assert column("cents") == [1901]

    def test_exact_value_converts_back(self) -> None:
        roll_out()
        execute("UPDATE shop_book SET cents = 700")
        old = old_release()

        migrate("--pre-deploy", "--rollback-to", old)
        migrate("--rollback-to", old)

        assert column("price") == [7]

    def test_conversion_that_never_began_has_no_values(self) -> None:
        migrate("--rollback-to", old_release())

        assert column("price") == [5]


def test_nulls_are_found_in_a_renamed_field(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0, db_column="pages"))
    optional = models.IntegerField(null=True, db_column="pages")
    books.add(migrations.RenameField("Book", "pages", "length"))
    books.add(migrations.AlterField("Book", "length", optional))
    migrate()
    execute("INSERT INTO shop_book (title) VALUES ('Emma')")

    with refused_with("changed-values"):
        migrate("--rollback-to", old_release())

    assert column("pages") == [None]


def test_nulls_are_not_replaced_with_blanks(books: Books) -> None:
    """SQLite would fill them as it copies the table. The servers reject them."""
    books.deploy(code=models.CharField(max_length=5, blank=True))
    optional = models.CharField(max_length=5, blank=True, null=True)
    books.add(migrations.AlterField("Book", "code", optional))
    roll_out()
    execute("INSERT INTO shop_book (title) VALUES ('Emma')")

    run("migrate", "--rollback-to", old_release(), status=1)

    assert column("code") == [None]


def test_renamed_conversion_is_rolled_back_one_release_at_a_time(books: Books) -> None:
    books.deploy("'Emma', 5", price=models.IntegerField(null=True))
    first = read_status()["release"]["name"]
    books.add(
        migrations.AddField("Book", "cents", models.IntegerField(null=True)),
        ConvertFields("Book", {"cents": F("price") * 100}, {"price": F("cents") / 100}),
        migrations.RemoveField("Book", "price"),
    )
    roll_out()
    second = read_status()["release"]["name"]
    books.add(migrations.RenameField("Book", "cents", "amount"))
    migrate()

    assert "before that rename" in run("migrate", "--rollback-to", first, status=1)

    migrate("--rollback-to", second)
    migrate("--rollback-to", first)
    assert column("price") == [5]


class KeepsCodeOut:
    def allow_migrate(self, db: str, app_label: str, **hints: Any) -> bool:
        return "elsewhere" not in hints


def test_copy_that_is_routed_elsewhere_is_no_loss(books: Books, settings: Any) -> None:
    settings.DATABASE_ROUTERS = [KeepsCodeOut()]
    books.deploy("'Emma', 5", price=models.IntegerField(default=0))
    books.add(migrations.AddField("Book", "cents", models.IntegerField(null=True)))
    books.add(migrations.RunSQL(PRICE_TO_CENTS, "", hints={"elsewhere": True}))
    books.add(migrations.RemoveField("Book", "price"))
    migrate()

    migrate("--rollback-to", old_release())

    assert applied() == ["0001"]
