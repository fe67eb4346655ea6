"""What happens to the project's triggers when SQLite copies their table."""

from __future__ import annotations

import pytest
from django.db import OperationalError, connections, migrations
from django.db.migrations.executor import MigrationExecutor
from django.db.models import IntegerField, SlugField

from syzygy import Stage
from tests.settings import VENDOR
from tests.support.books import Books, migrate_with_django
from tests.support.commands import migrate, run
from tests.support.fields import char
from tests.support.marks import both_pipelines
from tests.support.rollbacks import old_release
from tests.support.sql import applied, column, query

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


@both_pipelines
def test_trigger_does_not_outlive_an_indexed_column_that_it_reads(
    books: Books, first_step: list[str]
) -> None:
    books.deploy("'Emma', 'emma'", slug=SlugField())
    books.execute_in_both(
        "CREATE TRIGGER reads_slug AFTER INSERT ON shop_book BEGIN SELECT NEW.slug; END"
    )
    books.add(migrations.RemoveField("Book", "slug"))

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
