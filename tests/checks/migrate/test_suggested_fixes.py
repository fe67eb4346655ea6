"""Careful migrations aren't rejected, and the fixes that errors suggest work."""

import re
from collections.abc import Callable
from unittest.mock import patch

import pytest
from django.db import IntegrityError, connection, migrations, models
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.commands import migrate, read_status, refusal, run
from tests.support.diagnostics import find_diagnostics, refused_with
from tests.support.marks import both_pipelines, only_servers
from tests.support.pasting import paste_into_migration
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sources import write
from tests.support.sql import applied, column, execute, query


@only_servers
@pytest.mark.parametrize(
    "make_pages_optional",
    [
        "MODIFY pages int NULL" if VENDOR == "mysql" else "ALTER pages DROP NOT NULL",
        "ALTER COLUMN pages SET DEFAULT 0",
    ],
    ids=["nullable", "default"],
)
@pytest.mark.parametrize(
    "combine",
    [
        lambda sql, state: migrations.SeparateDatabaseAndState(
            [migrations.RunSQL(sql, "")], [state]
        ),
        lambda sql, state: migrations.RunSQL(sql, "", state_operations=[state]),
    ],
    ids=["SeparateDatabaseAndState", "state_operations"],
)
def test_removal_that_keeps_its_column_blocks_nothing(
    books: Books,
    combine: Callable[[str, Operation], Operation],
    make_pages_optional: str,
) -> None:
    """The field is only removed from the state, while SQL alters the table."""
    books.deploy(pages=models.IntegerField())
    books.insert(title="a", pages=3)
    removal = migrations.RemoveField("book", "pages")

    # If the SQL is about another column, the migration is postponed.
    books.add(combine("ALTER TABLE shop_book ALTER title SET DEFAULT ''", removal))
    assert "after the rollout:\n  shop.0002_step" in migrate("--pre-deploy", "--plan")

    # If it makes "pages" optional, both releases can insert after either stage.
    books.correct(combine(f"ALTER TABLE shop_book {make_pages_optional}", removal))
    books.add(migrations.AddField("book", "total", models.IntegerField(null=True)))
    for arguments in (["--pre-deploy"], []):
        migrate(*arguments)
        execute("INSERT INTO shop_book (title, pages) VALUES ('old', 3)")
        execute("INSERT INTO shop_book (title, total) VALUES ('new', 1)")
    assert column("pages").count(3) == 3


@pytest.mark.parametrize(
    "make_unique",
    [
        migrations.AddConstraint(
            "shelf", models.UniqueConstraint(fields=["n"], name="one")
        ),
        migrations.AlterUniqueTogether("shelf", {("n",)}),
    ],
    ids=["constraint", "unique_together"],
)
def test_new_table_and_its_constraint_run_ahead_of_a_postponed_migration(
    books: Books, make_unique: Operation
) -> None:
    books.deploy(pages=models.IntegerField())
    books.insert(title="a", pages=3)
    books.add(
        migrations.RunSQL("CREATE UNIQUE INDEX one_size ON shop_book (pages)", "")
    )
    books.add(
        migrations.CreateModel(
            "Shelf",
            [("id", models.AutoField(primary_key=True)), ("n", models.IntegerField())],
        ),
        make_unique,
    )

    migrate("--pre-deploy")
    assert applied() == ["0001", "0003"]
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_shelf (n) VALUES (1), (1)")

    migrate()
    books.assert_same_as_django()


def test_shared_key_names_the_comment_for_a_table_without_duplicates(
    books: Books,
) -> None:
    """Every row gets the same value, but there's only one, so both stages succeed."""
    books.deploy(pages=models.IntegerField())
    books.insert(title="a", pages=3)
    books.add(migrations.AddField("book", "n", models.IntegerField(default=0)))
    books.add(migrations.AlterUniqueTogether("book", {("n",)}), name="unique")

    [suggested_comment] = re.findall(r'"(# syzygy: .*?)"', refusal())
    paste_into_migration(books, "0003_unique", suggested_comment)

    migrate("--pre-deploy")
    migrate()


def test_generated_field_is_replaced_with_the_printed_lines(books: Books) -> None:
    def add_sides(factor: int) -> Operation:
        field = models.GeneratedField(
            expression=models.F("pages") * factor,
            output_field=models.IntegerField(),
            db_persist=True,
        )
        return migrations.AddField("book", "sides", field)

    books.deploy(pages=models.IntegerField())
    books.insert(title="a", pages=3)
    books.add(add_sides(factor=1))
    migrate()
    books.add(
        migrations.RemoveField("book", "sides"), add_sides(factor=2), name="double"
    )

    message = refusal()
    printed_lines = re.findall(r"(?m)^ +(# syzygy.*|stage = .*)$", message)
    paste_into_migration(books, "0003_double", "\n".join(printed_lines))
    report = run("check_migrations")
    migrate("--pre-deploy")

    assert "lose the data in the old field" not in message
    assert not find_diagnostics(report, "error")
    assert column("sides") == [6]


@pytest.mark.parametrize(
    "template",
    [
        "migrations.RunPython(print, {reverse})",
        'migrations.RunSQL("SELECT 1", {reverse})',
    ],
    ids=["python", "sql"],
)
def test_advised_reverse_needs_only_the_usual_import(
    books: Books, template: str
) -> None:
    """Pasting the suggested argument is enough for a rollback to succeed."""
    books.deploy(pages=models.IntegerField())
    books.insert(title="a", pages=3)
    write(books, 2, template.format(reverse=""))

    [suggested_argument] = re.findall(r"reverse_\w+=\S+", run("check_migrations"))
    write(books, 2, template.format(reverse=suggested_argument))

    migrate()
    migrate("--rollback-to", old_release())


@pytest.mark.parametrize("by_release", [True, False], ids=["release", "migration"])
@pytest.mark.parametrize(
    "operation",
    [
        migrations.RemoveField("book", "pages"),
        migrations.AddField("book", "size", models.IntegerField(null=True)),
    ],
    ids=["removal", "addition"],
)
def test_release_with_a_migration_and_its_squash_is_rolled_back(
    books: Books, operation: Operation, by_release: bool
) -> None:
    """The new release adds migration 3 and squashes it with the deployed one."""
    books.deploy(pages=models.IntegerField())
    books.insert(title="a", pages=3)
    books.add(migrations.AddField("book", "total", models.IntegerField(null=True)))
    migrate()
    old_schema = schema()
    old_name = read_status()["release"]["name"]
    target = ["--rollback-to", old_name] if by_release else ["shop", "0002_step"]
    books.add(operation)
    run("squashmigrations", "shop", "0002", "0003", "--noinput", "--squashed-name=both")

    # Deploy and roll back twice. The old release inserts a row during each rollback.
    for _ in range(2):
        migrate("--pre-deploy")
        migrate()
        assert schema() != old_schema
        migrate(*target, "--pre-deploy")
        execute("INSERT INTO shop_book (title, pages, total) VALUES ('old', 1, 1)")
        migrate(*target)
        assert schema() == old_schema

    assert column("total") == [None, 1, 1]


def write_press_migration(books: Books, depends_on: str) -> None:
    """Write or replace press.0001_initial, which creates an unrelated table."""
    books.project.path("press", "0001_initial").unlink(missing_ok=True)
    books.project.forget("press", "0001_initial")
    books.project.add(
        "press",
        "0001_initial",
        [
            migrations.CreateModel(
                "Press", [("id", models.IntegerField(primary_key=True))]
            )
        ],
        dependencies=[("shop", depends_on)],
    )


def apply_and_squash_0002_and_0003(books: Books) -> None:
    """Squash two applied migrations as "0002_both", and add an empty "0004_step"."""
    books.deploy(pages=models.IntegerField())
    books.insert(title="a", pages=3)
    books.add(migrations.AddField("book", "total", models.IntegerField(null=True)))
    books.add(migrations.AddField("book", "size", models.IntegerField(null=True)))
    migrate()
    run("squashmigrations", "shop", "0002", "0003", "--noinput", "--squashed-name=both")
    books.add(dependencies=[("shop", "0002_both")])


@both_pipelines
@pytest.mark.parametrize("dependency", ["0002_both", "0004_step"])
def test_target_within_a_squash_drops_no_table_that_django_keeps(
    books: Books, dependency: str, first_step: list[str]
) -> None:
    """Another app depends on the squash ("0002_both") or on a migration after it.

    The squash replaces the applied 0002_step and 0003_step. Migrating back to 0002_step
    would also unapply "press" and drop its table, so it's refused.
    """
    apply_and_squash_0002_and_0003(books)
    write_press_migration(books, depends_on=dependency)
    migrate()
    execute("INSERT INTO press_press VALUES (1)")
    before = schema()

    with refused_with("dependent-of-squash") as error:
        migrate("shop", "0002_step", *first_step)
    assert "also unapply press.0001_initial" in str(error.value)
    assert schema() == before

    # Once it depends on the target instead, the rollback leaves it alone.
    write_press_migration(books, depends_on="0002_step")
    migrate("shop", "0002_step", *first_step)
    migrate("shop", "0002_step")
    assert applied() == ["0001", "0001", "0002", "0002"]
    assert query("SELECT id FROM press_press") == [(1,)]


def test_app_that_depends_on_a_squash_has_to_be_unapplied_first(books: Books) -> None:
    """ "0002_both" squashes 0002 and 0003, and "press" creates ``press_press``."""
    apply_and_squash_0002_and_0003(books)
    write_press_migration(books, depends_on="0002_both")  # That's the squash.
    migrate()

    with refused_with("dependent-of-squash") as error:
        migrate("shop", "0002_step")
    migrate("press", "zero")
    migrate("shop", "0002_step")

    assert '"migrate press NAME"' in str(error.value)
    assert "press_press" not in connection.introspection.table_names()


def test_app_that_depends_on_a_replaced_migration_is_unapplied_with_it(
    books: Books,
) -> None:
    """0002 and 0003 are applied and squashed, and "press" creates ``press_press``.

    It depends on 0003 itself, so unapplying that drops its table too.
    """
    apply_and_squash_0002_and_0003(books)
    write_press_migration(books, depends_on="0003_step")
    migrate()

    migrate("shop", "0002_step")

    assert "press_press" not in connection.introspection.table_names()


def test_advice_does_not_drop_a_table_that_a_model_still_uses(books: Books) -> None:
    """The migration files are deleted between the stages, but the model remains."""
    books.deploy(pages=models.IntegerField())
    books.insert(title="a", pages=3)
    books.add(migrations.RemoveField("book", "pages"))
    migrate("--pre-deploy")
    current_models = MigrationLoader(None).project_state()
    books.delete("0001_step", "0002_step")

    with patch.object(ProjectState, "from_apps", return_value=current_models):
        output = migrate()

    assert "won't be cleaned up" in output
    assert "DROP TABLE" not in output
