"""What happens to the project's triggers when SQLite copies their table."""

from typing import Any

import pytest
from django.db import OperationalError, connections, migrations
from django.db.migrations.executor import MigrationExecutor
from django.db.models import BigAutoField, CheckConstraint, IntegerField, Q, SlugField
from django.db.models.signals import post_migrate

from syzygy import Stage
from tests.settings import VENDOR
from tests.support.books import Books, migrate_with_django, rename_by_conversion
from tests.support.commands import migrate, run
from tests.support.diagnostics import find_warnings, read_warnings
from tests.support.fields import char
from tests.support.marks import both_pipelines
from tests.support.rollbacks import old_release
from tests.support.sql import applied, column, execute, find_sync_triggers, query

pytestmark = pytest.mark.skipif(VENDOR != "sqlite", reason="It is about SQLite.")

CREATE_TRIGGER_SHOUT = (
    "CREATE TRIGGER shout AFTER INSERT ON shop_book BEGIN "
    "UPDATE shop_book SET title = upper(title) WHERE id = NEW.id; END"
)
# SQLite has to copy the table for this.
LENGTHEN_TITLE = migrations.AlterField("Book", "title", char(200))


def find_triggers() -> list[str]:
    rows = query("SELECT name FROM sqlite_master WHERE type = 'trigger' ORDER BY name")
    return [name for (name,) in rows]


@both_pipelines
def test_migration_creates_a_trigger_again_after_the_copy(
    books: Books, first_step: list[str]
) -> None:
    books.deploy("'Emma'")
    books.execute_in_both(CREATE_TRIGGER_SHOUT)
    books.add(
        LENGTHEN_TITLE,
        migrations.RunSQL([CREATE_TRIGGER_SHOUT]),
        stage=Stage.PRE_DEPLOY,
    )

    migrate(*first_step)

    books.assert_same_as_django()
    books.insert(title="Kim")
    assert column("title") == ["Emma", "KIM"]


def create_trigger_shout(apps: Any, editor: Any) -> None:
    editor.execute(CREATE_TRIGGER_SHOUT.replace("TRIGGER", "TRIGGER IF NOT EXISTS"))


def test_python_that_creates_a_trigger_again_runs_ahead_of_a_postponed_copy(
    books: Books,
) -> None:
    books.deploy("'Emma'")
    execute(CREATE_TRIGGER_SHOUT)
    has_title = CheckConstraint(condition=~Q(title=""), name="has_title")
    books.add(migrations.AddConstraint("Book", has_title))
    books.add(migrations.RunPython(create_trigger_shout), ignore="runs-ahead")

    migrate("--pre-deploy")
    output = migrate()

    assert "shout" in read_warnings(output)
    assert find_triggers() == []


def test_post_deploy_python_creates_a_trigger_again_after_a_postponed_copy(
    books: Books,
) -> None:
    books.deploy("'Emma'")
    execute(CREATE_TRIGGER_SHOUT)
    has_title = CheckConstraint(condition=~Q(title=""), name="has_title")
    books.add(migrations.AddConstraint("Book", has_title))
    books.add(migrations.RunPython(create_trigger_shout), stage=Stage.POST_DEPLOY)

    migrate("--pre-deploy")
    books.insert(title="Kim")
    output = migrate()
    books.insert(title="Dune")

    assert find_warnings(output) == []
    assert column("title") == ["Emma", "KIM", "DUNE"]


@both_pipelines
def test_trigger_does_not_outlive_an_indexed_column_that_it_reads(
    books: Books, first_step: list[str]
) -> None:
    books.deploy("'Emma', 'emma'", slug=SlugField())
    books.execute_in_both(
        "CREATE TRIGGER reads_slug AFTER INSERT ON shop_book BEGIN SELECT NEW.slug; END"
    )
    books.add(migrations.RemoveField("Book", "slug"), ignore="table-copy")

    migrate(*first_step)
    migrate()

    books.assert_same_as_django()
    books.insert(title="Kim")
    assert column("title") == ["Emma", "Kim"]


def test_trigger_survives_the_copy_for_a_temporary_change(books: Books) -> None:
    """Django drops ``pages`` in place. Only Syzygy copies the table, to relax it."""
    books.deploy("'Emma', 474", pages=IntegerField())
    books.execute_in_both(CREATE_TRIGGER_SHOUT)
    books.add(migrations.RemoveField("Book", "pages"))

    migrate("--pre-deploy")
    assert find_triggers() == ["shout"]

    migrate()
    books.assert_same_as_django()


def test_reverse_that_drops_a_lost_trigger_needs_if_exists(books: Books) -> None:
    """Dropping the indexed column copies the table before the reverse SQL runs."""
    books.deploy("'Emma'")
    create = migrations.RunSQL([CREATE_TRIGGER_SHOUT], "DROP TRIGGER shout")
    books.add(create, migrations.AddField("Book", "slug", SlugField(null=True)))
    migrate()
    migrate_with_django()

    with pytest.raises(OperationalError, match="no such trigger"):
        MigrationExecutor(connections["other"]).migrate([("shop", "0001_step")])
    assert "no such trigger" in run("migrate", "--rollback-to", old_release(), status=1)

    create = migrations.RunSQL([CREATE_TRIGGER_SHOUT], "DROP TRIGGER IF EXISTS shout")
    books.correct(create, migrations.AddField("Book", "slug", SlugField(null=True)))
    migrate("--rollback-to", old_release())
    assert applied() == ["0001"]


@both_pipelines
def test_lost_trigger_is_named_once(books: Books, first_step: list[str]) -> None:
    books.deploy("'Emma'")
    execute(CREATE_TRIGGER_SHOUT)
    books.add(LENGTHEN_TITLE)
    books.add(
        migrations.AddField("Book", "pages", IntegerField(default=1)),
        ignore="table-copy",
    )

    [warning] = find_warnings(migrate(*first_step))

    assert warning.count("- shout on shop_book") == 1
    assert find_triggers() == []
    assert find_warnings(migrate()) == []


def test_trigger_that_one_migration_creates_and_loses_is_named(books: Books) -> None:
    """The database is new, as it is for a project's tests."""
    fields = [("id", BigAutoField(primary_key=True)), ("title", char())]
    books.add(
        migrations.CreateModel("Book", fields),
        migrations.RunSQL([CREATE_TRIGGER_SHOUT]),
        LENGTHEN_TITLE,
    )

    assert "- shout on shop_book" in read_warnings(migrate("--verbosity", "0"))


def test_lost_trigger_is_named_with_its_renamed_table(books: Books) -> None:
    books.deploy("'Emma'")
    execute(CREATE_TRIGGER_SHOUT)
    books.add(LENGTHEN_TITLE)
    books.add(migrations.AlterModelTable("Book", "volumes"))

    assert "- shout on volumes" in read_warnings(migrate())


def test_trigger_that_a_rollback_loses_is_named(books: Books) -> None:
    books.deploy("'Emma'")
    books.add(migrations.AddField("Book", "slug", SlugField(null=True)))
    migrate()
    execute(CREATE_TRIGGER_SHOUT)

    output = migrate("--rollback-to", old_release())

    assert "- shout on shop_book" in read_warnings(output)


def test_lost_trigger_is_named_although_a_later_migration_fails(books: Books) -> None:
    books.deploy("'Emma'")
    execute(CREATE_TRIGGER_SHOUT)
    books.add(LENGTHEN_TITLE)
    books.add(migrations.RunSQL("SELECT * FROM nowhere"))

    output = run("migrate", status=1)

    assert "- shout on shop_book" in read_warnings(output)
    assert "no such table: nowhere" in output


def test_trigger_is_not_named_if_its_copy_is_rolled_back(books: Books) -> None:
    books.deploy("'Emma'")
    execute(CREATE_TRIGGER_SHOUT)
    books.add(LENGTHEN_TITLE, migrations.RunSQL("SELECT * FROM nowhere"))

    output = run("migrate", status=1)

    assert find_warnings(output) == []
    assert find_triggers() == ["shout"]


def drop_trigger_shout(apps: Any, editor: Any) -> None:
    editor.connection.cursor().execute('/* Obsolete */ drop trigger "shout";')


@pytest.mark.parametrize(
    "operations",
    [
        [LENGTHEN_TITLE, migrations.RunSQL([CREATE_TRIGGER_SHOUT])],
        [LENGTHEN_TITLE, migrations.RunSQL("DROP TRIGGER IF EXISTS shout;")],
        [migrations.RunPython(drop_trigger_shout), LENGTHEN_TITLE],
        [
            LENGTHEN_TITLE,
            migrations.RunSQL([CREATE_TRIGGER_SHOUT]),
            migrations.RunPython(drop_trigger_shout),
        ],
        [LENGTHEN_TITLE, migrations.DeleteModel("Book")],
        [migrations.AlterModelTable("Book", "volumes")],
    ],
    ids=[
        "created-again",
        "dropped-afterward",
        "dropped-beforehand",
        "created-again-and-dropped",
        "table-deleted",
        "table-renamed",
    ],
)
def test_trigger_is_not_named_if_the_migrations_take_care_of_it(
    books: Books, operations: list[Any]
) -> None:
    """Each operation has its own file."""
    books.deploy("'Emma'")
    execute(CREATE_TRIGGER_SHOUT)
    for operation in operations:
        books.add(operation)

    assert "shout" not in read_warnings(migrate())


def test_trigger_is_not_named_if_a_receiver_installs_it_again(
    books: Books, settings: Any
) -> None:
    # Django only sends the signal for apps that have a models module.
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "django.contrib.contenttypes"]
    books.deploy("'Emma'")
    execute(CREATE_TRIGGER_SHOUT)
    books.add(LENGTHEN_TITLE)

    def install_trigger(**arguments: Any) -> None:
        execute(CREATE_TRIGGER_SHOUT)

    post_migrate.connect(install_trigger)
    try:
        output = migrate()
    finally:
        post_migrate.disconnect(install_trigger)

    assert find_warnings(output) == []


def test_sync_triggers_are_not_named(books: Books) -> None:
    books.deploy("'Emma', 474", pages=IntegerField())
    books.add(*rename_by_conversion("pages", "length", IntegerField(null=True)))
    books.add(LENGTHEN_TITLE)

    output = migrate("--pre-deploy")
    assert find_sync_triggers()
    output += migrate()

    assert "lost a trigger" not in output
