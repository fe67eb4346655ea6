"""The warning about MySQL's bug 115608, which can lose a row in an in-place rebuild."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from django.db import connection, migrations
from django.db.migrations.operations.base import Operation
from django.db.models import BigAutoField, BigIntegerField, Index, IntegerField

from syzygy.database.backends import base
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import assert_same_diagnostics, find_warnings
from tests.support.fields import char, refer
from tests.support.logins import as_user
from tests.support.marks import is_mariadb, only_mysql
from tests.support.rollbacks import old_release
from tests.support.sql import column, execute, query

pytestmark = only_mysql


@pytest.fixture
def pretend_version(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> Callable[[str], None]:
    """Return a function that makes Syzygy take the server for this version of MySQL."""
    if is_mariadb():
        pytest.skip("MariaDB has its own versions.")

    def pretend(version: str) -> None:
        monkeypatch.setattr(
            "syzygy.database.backends.mysql.server.get_version",
            lambda connection: tuple(map(int, version.split("."))),
        )

    return pretend


@pytest.fixture
def affected_server(pretend_version: Callable[[str], None]) -> None:
    pretend_version("8.4.2")


def find_bug_warnings(output: str) -> list[str]:
    return [warning for warning in find_warnings(output) if "bug 115608" in warning]


@pytest.mark.parametrize(
    ("version", "warnings"),
    [
        ("8.0.26", 0),
        ("8.0.27", 1),
        ("8.0.40", 1),
        ("8.0.41", 0),
        ("8.0.99", 0),
        ("8.1.0", 1),
        ("8.4.3", 1),
        ("8.4.4", 0),
        ("8.4.99", 0),
        ("9.0.0", 1),
        ("9.1.0", 1),
        ("9.2.0", 0),
    ],
)
def test_only_affected_versions_get_the_warning(
    books: Books, pretend_version: Callable[[str], None], version: str, warnings: int
) -> None:
    books.deploy(pages=IntegerField())
    books.insert(title="Emma", pages=474)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "pages", IntegerField(null=True)))
    pretend_version(version)

    plan = migrate("--pre-deploy", "--plan")
    output = migrate("--pre-deploy")

    assert len(find_bug_warnings(plan)) == warnings
    assert len(find_bug_warnings(output)) == warnings
    books.assert_same_as_django()


@pytest.mark.usefixtures("affected_server")
def test_one_warning_names_every_table_before_anything_is_applied(books: Books) -> None:
    """Syzygy allows NULL in the removed key, which is a rebuild that Django avoids."""
    books.add(
        migrations.CreateModel(
            "Shelf", [("id", BigAutoField(primary_key=True)), ("size", IntegerField())]
        )
    )
    books.deploy(shelf=refer("shop.Shelf", null=False))
    books.execute_in_both("INSERT INTO shop_shelf (id, size) VALUES (1, 20)")
    books.insert(title="Emma", shelf_id=1)
    books.count_as_large()
    books.add(migrations.AlterField("Shelf", "size", IntegerField(null=True)))
    books.add(migrations.RemoveField("Book", "shelf"))

    plan = migrate("--pre-deploy", "--plan")
    document = migrate("--pre-deploy", "--plan", "--format", "json")
    output = migrate("--pre-deploy")

    [warning] = find_bug_warnings(output)
    assert "rebuilds shop_book, shop_shelf in place" in warning
    assert "Upgrade the server, or run this command while nothing is writing" in warning
    assert output.index(warning) < output.index("Allowing NULL")
    assert output.index(warning) < output.index("Applying")
    assert find_bug_warnings(plan) == [warning]
    assert "1 migration postponed, 1 warning." in plan
    assert_same_diagnostics(plan, document)
    migrate()
    books.assert_same_as_django()


@pytest.mark.usefixtures("affected_server")
def test_postponed_rebuild_is_reported_by_the_command_that_runs_it(
    books: Books,
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.insert(title="Emma", pages=474)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "pages", IntegerField()))

    before_rollout = migrate("--pre-deploy")
    plan = migrate("--plan")
    after_rollout = migrate("--verbosity=0")

    assert find_bug_warnings(before_rollout) == []
    assert len(find_bug_warnings(plan)) == 1
    assert len(find_bug_warnings(after_rollout)) == 1


@pytest.mark.usefixtures("affected_server")
def test_restoring_not_null_is_reported_as_a_rebuild_without_strict_mode(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Syzygy turns strict mode on for that step, so the table isn't copied."""
    books.deploy(pages=IntegerField())
    books.insert(title="Emma", pages=474)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "pages", IntegerField(null=True)))
    migrate()
    not_strict = "SET SESSION sql_mode = ''"
    monkeypatch.setitem(connection.settings_dict["OPTIONS"], "init_command", not_strict)
    execute(not_strict)
    migrate("--pre-deploy", "--rollback-to", old_release())

    plan = migrate("--rollback-to", old_release(), "--plan")
    output = migrate("--rollback-to", old_release())

    assert len(find_bug_warnings(plan)) == 1
    assert find_warnings(output) == find_bug_warnings(plan)
    assert column("pages") == [474]
    assert query("SELECT @@sql_mode") == [("",)]


@pytest.mark.usefixtures("affected_server")
def test_table_that_grows_during_the_command_is_reported_before_its_rebuild(
    books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    books.deploy(pages=IntegerField())
    books.insert(title="Emma", pages=474)
    monkeypatch.setattr(base, "LARGE_TABLE_BYTES", 100_000)
    double_rows = "INSERT INTO shop_book (title, pages) SELECT 'a', 1 FROM shop_book"
    fill_table = (double_rows,) * 13 + ("ANALYZE TABLE shop_book",)
    books.add(migrations.RunSQL(fill_table, reverse_sql=""))
    books.add(migrations.AlterField("Book", "pages", IntegerField(null=True)))

    output = migrate()

    [warning] = find_bug_warnings(output)
    assert output.index("Applying shop.0002") < output.index(warning)
    assert output.index(warning) < output.index("Applying shop.0003")


@pytest.mark.usefixtures("affected_server")
def test_rebuild_is_reported_even_if_its_migration_also_copies_the_table(
    books: Books,
) -> None:
    books.deploy(pages=IntegerField(), sales=IntegerField())
    books.insert(title="Emma", pages=474, sales=9)
    books.count_as_large()
    books.add(
        migrations.AlterField("Book", "pages", IntegerField(null=True)),
        migrations.AlterField("Book", "sales", BigIntegerField()),
    )

    output = migrate("--pre-deploy")

    assert len(find_bug_warnings(output)) == 1


@pytest.mark.usefixtures("affected_server")
@pytest.mark.parametrize(
    "operation",
    [
        migrations.AddField("Book", "stock", IntegerField(default=1)),
        migrations.RemoveField("Book", "pages"),
        migrations.AddIndex("Book", Index(fields=["pages"], name="by_pages")),
        migrations.AlterField("Book", "pages", BigIntegerField()),
    ],
    ids=["instant addition", "instant drop", "index", "copy"],
)
def test_other_ways_to_alter_a_large_table_get_no_warning(
    books: Books, operation: Operation
) -> None:
    books.deploy(pages=IntegerField())
    books.insert(title="Emma", pages=474)
    books.count_as_large()
    books.add(operation)

    output = migrate("--plan") + migrate("--pre-deploy") + migrate()

    assert find_bug_warnings(output) == []
    books.assert_same_as_django()


@pytest.mark.usefixtures("affected_server")
@pytest.mark.parametrize(
    ("operation", "warnings"),
    [
        (migrations.AddField("Book", "stock", IntegerField(default=1)), 0),
        (migrations.AlterField("Book", "isbn", char(13)), 0),
        (migrations.AlterField("Book", "isbn", char(13, null=True)), 1),
    ],
    ids=["instant", "longer", "longer and nullable"],
)
def test_user_without_global_privileges_is_only_warned_of_real_rebuilds(
    books: Books, operation: Operation, warnings: int
) -> None:
    """Without PROCESS, Syzygy can't see whether its trial rebuilt the empty copy."""
    books.deploy(isbn=char(10))
    books.insert(title="Emma", isbn="0141439580")
    books.count_as_large()
    books.add(operation)

    with as_user(books, "ALL"):
        output = migrate("--pre-deploy")

    assert len(find_bug_warnings(output)) == warnings


@pytest.mark.usefixtures("affected_server")
def test_small_table_gets_no_warning(books: Books) -> None:
    """The clause tells Syzygy that the SQL rebuilds the table, without trying it."""
    books.deploy(pages=IntegerField())
    books.insert(title="Emma", pages=474)
    books.add(migrations.AlterField("Book", "pages", IntegerField(null=True)))
    books.add(migrations.RunSQL("ALTER TABLE shop_book FORCE, LOCK=NONE", ""))

    output = migrate("--plan") + migrate()

    assert find_bug_warnings(output) == []
    assert column("pages") == [474]


@pytest.mark.usefixtures("affected_server")
def test_new_database_gets_no_warning(books: Books) -> None:
    books.count_as_large()
    books.add(
        migrations.CreateModel(
            "Book", [("id", BigAutoField(primary_key=True)), ("pages", IntegerField())]
        ),
    )
    books.add(migrations.RunSQL("INSERT INTO shop_book (pages) VALUES (474)", ""))
    books.add(migrations.AlterField("Book", "pages", IntegerField(null=True)))

    output = migrate("--plan") + migrate()

    assert find_bug_warnings(output) == []
    assert column("pages") == [474]


def test_mariadb_gets_no_warning(books: Books) -> None:
    if not is_mariadb():
        pytest.skip("It is about MariaDB.")
    books.deploy(pages=IntegerField())
    books.insert(title="Emma", pages=474)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "pages", IntegerField(null=True)))

    plan = migrate("--pre-deploy", "--plan")
    output = migrate("--pre-deploy")

    assert "rewrites the table" in plan
    assert find_bug_warnings(plan + output) == []
