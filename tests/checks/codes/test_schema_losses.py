"""Random defaults, arrays, and cascades that would lose data during a rollout."""

from uuid import uuid4

import django
import pytest
from django.db import migrations, models
from django.db.models import IntegerField, UUIDField

from syzygy.operations import Backfill, RequiredStop
from tests.support.books import Books
from tests.support.both_releases import BothReleases, values
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import find_diagnostics
from tests.support.fields import char
from tests.support.marks import only_postgresql
from tests.support.project import Project
from tests.support.relations import create
from tests.support.rollbacks import old_release
from tests.support.sql import column, execute

pytestmark = pytest.mark.usefixtures("database")


def read_error(code: str) -> str:
    """Assert that both commands fail with this code, and return that error."""
    assert find_diagnostics(run("check_migrations", status=1), "error", code)
    [error] = find_diagnostics(refusal(), "error", code)
    return error


def test_new_token_is_made_unique_as_advised(books: Books) -> None:
    books.deploy("'Emma'", "'Kim'")
    books.add(migrations.AddField("Book", "token", UUIDField(default=uuid4)))
    assert "Set unique=True here and in the model" in read_error("shared-default")

    token = UUIDField(default=uuid4, unique=True)
    books.correct(migrations.AddField("Book", "token", token))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('old'), ('old')")
    execute(f"INSERT INTO shop_book (title, token) VALUES ('new', '{uuid4().hex}')")
    migrate()

    assert len(set(column("token")) - {None}) == 5


def test_token_that_becomes_required_is_backfilled_as_advised(books: Books) -> None:
    books.deploy("'Emma', NULL", token=UUIDField(null=True))
    require = migrations.AlterField("Book", "token", UUIDField(default=uuid4))
    books.add(require)
    assert "Backfill(" in read_error("shared-default")

    books.correct(Backfill("Book", "token", uuid4), atomic=False)
    books.add(require)
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, token) VALUES ('old', NULL), ('old', NULL)")
    migrate()

    assert len(set(column("token")) - {None}) == 3


def test_accepted_token_is_shared(books: Books) -> None:
    books.deploy("'Emma'", "'Kim'")
    add = migrations.AddField("Book", "token", UUIDField(default=uuid4))
    books.add(add, ignore="shared-default")

    roll_out()

    assert len(set(column("token"))) == 1


def test_token_in_a_new_table_is_accepted(books: Books) -> None:
    books.deploy()
    books.add(create("Shelf"))
    books.add(migrations.AddField("Shelf", "token", UUIDField(default=uuid4)))

    roll_out()

    books.assert_same_as_django()


def test_removed_token_is_null_in_the_rows_of_the_new_release(project: Project) -> None:
    both = BothReleases(project, {"token": UUIDField(default=uuid4)}, rows=[{}])
    [first] = values(both.old, "token")
    both.develop(migrations.RemoveField("Product", "token"))

    both.begin()
    both.new.create()
    both.new.create()
    last = both.old.create().token

    assert values(both.old, "token") == [first, None, None, last]
    both.end()


def test_removed_constant_default_is_kept_for_the_old_release(project: Project) -> None:
    both = BothReleases(project, {"stock": IntegerField(default=7)}, rows=[])
    both.develop(migrations.RemoveField("Product", "stock"))

    both.begin()
    both.new.create()

    assert values(both.old, "stock") == [7]


def test_rollback_gives_each_row_of_the_new_release_its_own_token(
    books: Books,
) -> None:
    books.deploy(token=UUIDField(default=uuid4))
    books.insert(title="Emma", token=uuid4().hex)
    [first] = column("token")
    books.add(migrations.RemoveField("Book", "token"))
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('new'), ('new')")

    migrate("--pre-deploy", "--rollback-to", old_release())
    migrate("--rollback-to", old_release())

    assert column("token")[0] == first
    assert len(set(column("token")) - {None}) == 3


@only_postgresql
def test_longer_items_wait_for_a_later_release_as_advised(project: Project) -> None:
    from django.contrib.postgres.fields import ArrayField

    both = BothReleases(project, {"tags": ArrayField(char(3))}, rows=[])
    both.develop(migrations.AlterField("Product", "tags", ArrayField(char(9))))
    assert "Don't use the new size until a later" in read_error("longer-array-items")

    project.ignore("longer-array-items")
    both.begin()
    both.new.create(tags=["new"])
    both.old.get().save()
    both.end()
    both.develop(RequiredStop())
    both.begin()
    both.new.create(tags=["paperback"])

    assert values(both.new, "tags") == [["new"], ["paperback"]]


@only_postgresql
def test_new_array_can_get_longer_items(books: Books) -> None:
    from django.contrib.postgres.fields import ArrayField

    books.deploy()
    books.add(migrations.AddField("Book", "tags", ArrayField(char(3), null=True)))
    books.add(migrations.AlterField("Book", "tags", ArrayField(char(9), null=True)))

    roll_out()

    books.assert_same_as_django()


@pytest.mark.skipif(django.VERSION < (6, 1), reason="DB_CASCADE needs Django 6.1.")
def test_accepted_forgotten_cascade_goes_on_deleting(books: Books) -> None:
    books.add(create("Shelf"))
    cascade = vars(models)["DB_CASCADE"]
    books.deploy(shelf=models.ForeignKey("shop.Shelf", cascade, null=True))
    execute("INSERT INTO shop_shelf (id) VALUES (1)")
    execute("INSERT INTO shop_book (title, shelf_id) VALUES ('Emma', 1)")
    forget = migrations.SeparateDatabaseAndState(
        state_operations=[migrations.RemoveField("Book", "shelf")]
    )
    books.add(forget)
    assert "deletions still cascade" in read_error("removed-foreign-key")

    books.correct(forget, ignore="removed-foreign-key")
    roll_out()
    execute("DELETE FROM shop_shelf")

    assert column("title") == []
