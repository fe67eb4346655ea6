"""``--status`` doesn't tell code that's behind the database that all is well."""

from django.db import migrations, models
from django.test import override_settings

from tests.support.books import Books
from tests.support.commands import migrate, read_status, roll_out, run
from tests.support.rollbacks import old_release

CREATE_POST = migrations.CreateModel(
    "Post", [("id", models.BigAutoField(primary_key=True))]
)


def test_old_code_is_told_which_migrations_it_does_not_have(books: Books) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.add(migrations.RemoveField("Book", "pages"), name="pages")
    roll_out()
    books.add(
        migrations.AddField("Book", "price", models.IntegerField(null=True)),
        name="price",
    )
    roll_out()

    books.delete("0002_pages", "0003_price")
    status = migrate("--status")

    assert "up to date" not in status
    assert "doesn't have shop.0002_pages, shop.0003_price," in status
    assert "doesn't have shop.0002_pages, shop.0003_price," in read_status()["next"]


def test_later_deployment_of_a_new_app_does_not_hide_the_removal(books: Books) -> None:
    """The code has neither the removal nor "press", which was deployed after it."""
    books.deploy(pages=models.IntegerField(null=True))
    books.add(migrations.RemoveField("Book", "pages"), name="pages")
    roll_out()
    books.project.add("press", "0001_post", [CREATE_POST])
    roll_out()

    books.delete("0002_pages")
    with override_settings(MIGRATION_MODULES={**books.project.packages, "press": None}):
        status = migrate("--status")

    assert "doesn't have shop.0002_pages," in status


def test_migration_that_ran_ahead_of_a_postponed_one_is_named(books: Books) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.add(migrations.RemoveField("Book", "pages"))
    migrate("--pre-deploy")
    price = migrations.AddField("Book", "price", models.IntegerField(default=1))
    books.add(price, name="price")
    roll_out()

    books.delete("0003_price")

    assert "doesn't have shop.0003_price," in migrate("--status")


def test_old_code_is_up_to_date_after_a_rollback(books: Books) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.add(migrations.RemoveField("Book", "pages"), name="pages")
    roll_out()
    release = old_release()
    migrate("--pre-deploy", "--rollback-to", release)
    migrate("--rollback-to", release)

    books.delete("0002_pages")

    assert "The database is up to date." in migrate("--status")
    assert read_status()["next"] == "Nothing."


def test_removed_package_is_not_missed(books: Books) -> None:
    """ "press" was deployed, but its migrations have since been switched off."""
    books.deploy()
    books.project.add("press", "0001_post", [CREATE_POST])
    roll_out()

    with override_settings(MIGRATION_MODULES={**books.project.packages, "press": None}):
        status = migrate("--status")

    assert "The database is up to date." in status


def test_files_that_a_squash_replaces_are_not_missed(books: Books) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "pages", models.IntegerField(null=True)))
    roll_out()

    run("squashmigrations", "shop", "0002", "--noinput")
    books.delete("0001_step", "0002_step")

    assert "The database is up to date." in migrate("--status")


def test_files_that_a_squash_used_to_replace_are_not_missed(books: Books) -> None:
    """The squashed files are deleted, and the squash loses its ``replaces``."""
    books.deploy()
    books.add(migrations.AddField("Book", "pages", models.IntegerField(null=True)))
    roll_out()
    run("squashmigrations", "shop", "0002", "--noinput", "--squashed-name=all")
    roll_out()

    books.delete("0001_step", "0002_step")
    source = books.project.path("shop", "0001_all").read_text()
    books.project.forget("shop", "0001_all")
    books.project.write("shop", "0001_all", source.replace("replaces =", "replaced ="))

    assert "The database is up to date." in migrate("--status")


def test_files_deleted_before_the_last_deployment_are_not_missed(books: Books) -> None:
    books.deploy()
    books.add(migrations.AlterModelOptions("Book", {"ordering": ["title"]}))
    roll_out()

    books.delete("0002_step")
    books.project.add("press", "0001_post", [CREATE_POST])
    roll_out()

    assert "The database is up to date." in migrate("--status")
