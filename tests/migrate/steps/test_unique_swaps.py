"""MySQL and MariaDB replace a unique constraint in one statement, without a gap."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from django.core.management import CommandError
from django.db import connection, connections, migrations
from django.db.migrations.executor import MigrationExecutor
from django.db.models import (
    BigAutoField,
    BigIntegerField,
    IntegerField,
    TextField,
    UniqueConstraint,
)
from django.db.models.functions import Lower

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import migrate, refusal, run
from tests.support.diagnostics import find_codes
from tests.support.fields import char, refer
from tests.support.interference import (
    before_statement,
    cancel,
    other_session,
)
from tests.support.kills import run_killed
from tests.support.marks import is_mariadb, only_mysql
from tests.support.planned import migrate_as_planned
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import applied, column, execute, query
from tests.support.third_party import set_third_party

pytestmark = only_mysql


def unique(*fields: str, name: str) -> UniqueConstraint:
    return UniqueConstraint(fields=fields, name=name)


@contextmanager
def duplicating(columns: str = "title, pages") -> Iterator[None]:
    """Have a client try to insert a copy of the books after each schema change."""
    with other_session() as client:

        def insert_after(execute: Any, sql: str, *arguments: Any) -> Any:
            result = execute(sql, *arguments)
            if sql.startswith(("ALTER", "CREATE", "DROP")):
                client(
                    f"INSERT IGNORE INTO shop_book ({columns}) "
                    f"SELECT {columns} FROM shop_book"
                )
            return result

        with connection.execute_wrapper(insert_after):
            yield


def find_unique_indexes() -> dict[str, str]:
    return dict(
        query(
            "SELECT index_name, group_concat(column_name ORDER BY seq_in_index) "
            "FROM information_schema.statistics WHERE table_schema = database() "
            "AND table_name = 'shop_book' AND NOT non_unique "
            "AND index_name <> 'PRIMARY' GROUP BY index_name"
        )
    )


@pytest.mark.parametrize(
    ("title", "options", "operations"),
    [
        pytest.param(
            char(),
            {"constraints": [unique("title", name="old")]},
            [
                migrations.RemoveConstraint("book", "old"),
                migrations.AddConstraint("book", unique("title", "pages", name="new")),
            ],
            id="another name",
        ),
        pytest.param(
            char(),
            {"constraints": [unique("title", name="same")]},
            [
                migrations.RemoveConstraint("book", "same"),
                migrations.AddConstraint("book", unique("title", "pages", name="same")),
            ],
            id="same name",
        ),
        pytest.param(
            char(),
            {"unique_together": {("title",)}},
            [migrations.AlterUniqueTogether("book", {("title", "pages")})],
            id="unique_together",
        ),
        pytest.param(
            char(unique=True),
            {},
            [
                migrations.AlterField("book", "title", char()),
                migrations.AddConstraint("book", unique("title", name="new")),
            ],
            id="field to constraint",
        ),
        pytest.param(
            char(),
            {"constraints": [unique("title", name="old")]},
            [
                migrations.RemoveConstraint("book", "old"),
                migrations.AlterField("book", "title", char(unique=True)),
            ],
            id="constraint to field",
        ),
        pytest.param(
            char(),
            {"constraints": [unique("title", name="same")]},
            [
                migrations.RemoveConstraint("book", "same"),
                migrations.AddField("book", "volume", IntegerField(db_default=1)),
                migrations.AlterField("book", "title", char(30)),
                migrations.AddConstraint(
                    "book", unique("title", "volume", name="same")
                ),
            ],
            id="new field in between",
        ),
    ],
)
def test_no_duplicate_gets_in_during_a_deployment_or_its_rollback(
    books: Books, title: Any, options: Any, operations: list[Any]
) -> None:
    books.deploy(options=options, title=title, pages=IntegerField())
    books.insert(title="Emma", pages=474)
    books.add(*operations)

    assert "constraint-gap" not in run("check_migrations")
    assert "Clients may queue" not in migrate("--pre-deploy", "--plan")

    with duplicating():
        migrate_as_planned("--pre-deploy")
        migrate()

    assert column("title") == ["Emma"]
    books.assert_same_as_django()

    with duplicating():
        migrate("--pre-deploy", "--rollback-to", old_release())
        migrate("--rollback-to", old_release())

    assert column("title") == ["Emma"]
    MigrationExecutor(connections["other"]).migrate([("shop", "0001_step")])
    assert schema() == schema("other")


def test_another_constraint_takes_the_name_of_a_renamed_one(books: Books) -> None:
    books.deploy(
        options={"constraints": [unique("title", name="old")]}, pages=IntegerField()
    )
    books.insert(title="Emma", pages=474)
    books.add(
        migrations.RemoveConstraint("book", "old"),
        migrations.AddConstraint("book", unique("id", "pages", name="old")),
        migrations.AddConstraint("book", unique("title", name="renamed")),
    )

    with duplicating():
        migrate("--pre-deploy")

    assert column("title") == ["Emma"]
    books.assert_same_as_django()


def test_constraint_on_an_expression_is_swapped(books: Books) -> None:
    if is_mariadb():
        pytest.skip("MariaDB omits the constraint.")
    books.deploy(
        options={"constraints": [unique("title", name="old")]}, pages=IntegerField()
    )
    books.insert(title="Emma", pages=474)
    books.add(
        migrations.RemoveConstraint("book", "old"),
        migrations.AddConstraint("book", UniqueConstraint(Lower("title"), name="new")),
    )

    with duplicating():
        migrate()

    assert column("title") == ["Emma"]
    books.assert_same_as_django()


def test_field_of_the_old_constraint_is_removed_in_between(books: Books) -> None:
    """The new constraint is added early, since the old one can't lose its column."""
    books.deploy(
        options={"constraints": [unique("title", "volume", name="old")]},
        pages=IntegerField(),
        volume=IntegerField(db_default=1),
    )
    books.insert(title="Emma", pages=474)
    books.add(
        migrations.RemoveConstraint("book", "old"),
        migrations.RemoveField("book", "volume"),
        migrations.AddConstraint("book", unique("title", name="new")),
    )

    with duplicating():
        migrate()

    assert column("title") == ["Emma"]
    books.assert_same_as_django()


@pytest.mark.parametrize(
    ("code", "fields"),
    [
        (char(default=""), ["title", "code", "pages"]),
        (char(2000, null=True), ["title", "pages"]),
    ],
    ids=["NULLs become duplicates", "too long to index"],
)
def test_field_is_altered_in_a_way_that_the_old_constraint_would_reject(
    books: Books, code: Any, fields: list[str]
) -> None:
    books.deploy(
        options={"constraints": [unique("title", "code", name="same")]},
        code=char(null=True),
        pages=IntegerField(),
    )
    books.insert(title="Emma", code=None, pages=474)
    books.insert(title="Emma", code=None, pages=475)
    books.add(
        migrations.RemoveConstraint("book", "same"),
        migrations.AlterField("book", "code", code),
        migrations.AddConstraint("book", unique(*fields, name="same")),
    )

    assert "DROP INDEX `same`, ADD CONSTRAINT" in migrate("--plan", "--verbosity=2")
    migrate()

    books.assert_same_as_django()


def test_new_constraint_waits_for_the_change_that_makes_it_valid(books: Books) -> None:
    books.deploy(
        options={"unique_together": {("title", "pages")}}, pages=IntegerField()
    )
    books.insert(title="Emma", pages=474)
    books.insert(title="EMMA", pages=475)
    books.add(
        migrations.AlterUniqueTogether("book", set()),
        migrations.AlterField("book", "title", char(db_collation="utf8mb4_bin")),
        migrations.AlterUniqueTogether("book", {("title",)}),
    )

    with duplicating():
        migrate()

    assert column("title") == ["Emma", "EMMA"]
    books.assert_same_as_django()

    with duplicating():
        migrate("shop", "0001")

    assert column("title") == ["Emma", "EMMA"]


def test_resuming_after_a_column_is_renamed_leaves_no_old_index(books: Books) -> None:
    books.deploy(options={"unique_together": {("title",)}}, pages=IntegerField())
    books.add(
        migrations.AlterUniqueTogether("book", set()),
        migrations.AlterField("book", "title", char(db_column="name")),
        migrations.AlterUniqueTogether("book", {("title", "pages")}),
    )
    with before_statement("ALTER.* ADD CONSTRAINT", cancel):
        run("migrate", status=1)

    migrate()

    assert list(find_unique_indexes().values()) == ["name,pages"]


def test_renamed_column_is_refused_until_it_has_its_own_migration(books: Books) -> None:
    """The old index can't be looked up by a name that its column doesn't have yet."""
    books.deploy(
        options={"unique_together": {("title", "code")}},
        code=char(),
        pages=IntegerField(),
    )
    books.insert(title="Emma", code="a", pages=474)
    rename = migrations.RenameField("book", "code", "isbn")
    swap = migrations.AlterUniqueTogether("book", {("title", "isbn", "pages")})
    books.add(rename, swap, stage=Stage.PRE_DEPLOY)

    assert "Move the rename to a migration of its own" in refusal()

    books.correct(rename, stage=Stage.PRE_DEPLOY)
    migrate("--pre-deploy")
    books.add(swap)
    with duplicating("title, isbn, pages"):
        migrate("--pre-deploy")

    assert column("title") == ["Emma"]


def test_renamed_field_that_keeps_its_column_is_no_obstacle(books: Books) -> None:
    """This is how makemigrations renames a field."""
    books.deploy(
        options={"unique_together": {("title", "code")}},
        code=char(),
        pages=IntegerField(),
    )
    books.insert(title="Emma", code="a", pages=474)
    books.add(
        migrations.AlterField("book", "code", char(db_column="code")),
        migrations.RenameField("book", "code", "isbn"),
        migrations.AlterUniqueTogether("book", {("title", "isbn", "pages")}),
    )

    with duplicating("title, code, pages"):
        migrate("--pre-deploy")

    assert column("title") == ["Emma"]
    books.assert_same_as_django()


def test_foreign_key_gets_the_index_that_django_gives_it(books: Books) -> None:
    """Both old constraints start with the key, so Django indexes it before the last."""
    books.add(migrations.CreateModel("Shelf", [("id", BigAutoField(primary_key=True))]))
    constraints = [
        unique("shelf", "title", name="by_title"),
        unique("shelf", "pages", name="by_pages"),
    ]
    books.deploy(
        options={"constraints": constraints},
        shelf=refer("shop.Shelf"),
        pages=IntegerField(),
    )
    books.execute_in_both("INSERT INTO shop_shelf VALUES (1)")
    books.insert(title="Emma", pages=474, shelf_id=1)
    books.add(
        migrations.RemoveConstraint("book", "by_title"),
        migrations.RemoveConstraint("book", "by_pages"),
        migrations.AddConstraint("book", unique("title", "shelf", name="by_title")),
        migrations.AddConstraint("book", unique("pages", "shelf", name="by_pages")),
    )

    with duplicating("title, pages, shelf_id"):
        migrate()

    assert column("title") == ["Emma"]
    books.assert_same_as_django()


def test_failed_swap_keeps_the_old_constraint(books: Books) -> None:
    books.deploy(
        options={"constraints": [unique("title", "pages", name="old")]},
        pages=IntegerField(),
    )
    books.insert(title="Emma", pages=474)
    execute("INSERT INTO shop_book (title, pages) VALUES ('Emma', 475)")
    books.add(
        migrations.RemoveConstraint("book", "old"),
        migrations.AddField("book", "note", char(null=True)),
        migrations.AddConstraint("book", unique("title", name="new")),
    )

    with pytest.raises(CommandError, match="Duplicate entry"):
        migrate()

    assert find_unique_indexes() == {"old": "title,pages"}

    execute("DELETE FROM shop_book WHERE pages = 475")
    migrate()

    books.assert_same_as_django()


def test_old_constraint_is_dropped_if_the_failed_addition_is_deleted(
    books: Books,
) -> None:
    """The first command counted the removal as done, although it had put it off."""
    books.deploy(
        options={"unique_together": {("title", "pages")}}, pages=IntegerField()
    )
    books.insert(title="Emma", pages=474)
    books.insert(title="Emma", pages=475)
    removal = migrations.AlterUniqueTogether("book", set())
    new_field = migrations.AddField("book", "note", char(null=True))
    books.add(
        removal,
        new_field,
        migrations.AddConstraint("book", unique("title", name="new")),
    )
    with pytest.raises(CommandError, match="Duplicate entry"):
        migrate()

    books.correct(removal, new_field)
    migrate()

    assert find_unique_indexes() == {}
    books.assert_same_as_django()


def test_resuming_after_the_swap_keeps_the_new_constraint(books: Books) -> None:
    """The new constraint has the same columns as the old one, which had no name."""
    books.deploy(title=char(unique=True))
    books.add(
        migrations.AlterField("book", "title", char()),
        migrations.AddConstraint("book", unique("title", name="new")),
        migrations.AddField("book", "note", char(null=True)),
    )
    with before_statement("ALTER.* ADD COLUMN", cancel):
        run("migrate", status=1)

    migrate()

    assert find_unique_indexes() == {"new": "title"}


def test_migration_that_stopped_in_a_gap_is_resumed(books: Books) -> None:
    """A journal entry from 2.2.1 can show the old constraint as really dropped."""
    books.deploy(
        options={"constraints": [unique("title", name="same")]}, pages=IntegerField()
    )
    books.add(
        migrations.RemoveConstraint("book", "same"),
        migrations.AddConstraint("book", unique("title", "pages", name="same")),
    )
    with books.monkeypatch.context() as patch:
        patch.setattr("syzygy.migrate.steps.unique_swaps.find_swaps", lambda gaps: [])
        with before_statement("ALTER.* ADD CONSTRAINT", cancel):
            run("migrate", status=1)
    assert find_unique_indexes() == {}

    migrate()

    assert find_unique_indexes() == {"same": "title,pages"}


@pytest.mark.slow
def test_swap_survives_a_kill_at_each_statement_in_both_directions(
    books: Books,
) -> None:
    books.deploy(options={"constraints": [unique("title", name="same")]})
    books.insert(title="Emma")
    before = schema()
    books.add(
        migrations.RemoveConstraint("book", "same"),
        migrations.AddField("book", "volume", IntegerField(db_default=1)),
        migrations.AddConstraint("book", unique("title", "volume", name="same")),
    )

    run_killed(books.project, "shop")

    books.assert_same_as_django()

    run_killed(books.project, "shop", "0001")

    assert schema() == before


def test_code_between_the_two_is_refused_until_they_are_next_to_each_other(
    books: Books,
) -> None:
    books.deploy(
        options={"constraints": [unique("title", name="old")]}, pages=IntegerField()
    )
    books.insert(title="Emma", pages=474)
    removal = migrations.RemoveConstraint("book", "old")
    code = migrations.RunSQL("UPDATE shop_book SET pages = 0 WHERE pages < 0", "")
    addition = migrations.AddConstraint("book", unique("title", "pages", name="new"))
    books.add(removal, code, addition, stage=Stage.PRE_DEPLOY)

    error = refusal()

    assert find_codes(error, "error") == ["constraint-gap"]
    assert "Move the removal of old to just before the addition" in error
    assert find_codes(run("check_migrations", status=1), "error") == ["constraint-gap"]
    run("check", "--tag=syzygy")

    books.correct(code, removal, addition, stage=Stage.PRE_DEPLOY)
    with duplicating():
        migrate("--pre-deploy")

    assert column("title") == ["Emma"]
    books.assert_same_as_django()


def test_handwritten_gap_is_refused_until_one_statement_does_both(books: Books) -> None:
    books.deploy(
        options={"constraints": [unique("title", name="old")]}, pages=IntegerField()
    )
    books.insert(title="Emma", pages=474)
    state = [
        migrations.RemoveConstraint("book", "old"),
        migrations.AddConstraint("book", unique("title", "pages", name="new")),
    ]
    drop, add = "DROP INDEX old", "ADD CONSTRAINT new UNIQUE (title, pages)"
    separate = f"ALTER TABLE shop_book {drop}; ALTER TABLE shop_book {add}"
    books.add(migrations.RunSQL(separate, "", state), stage=Stage.PRE_DEPLOY)

    assert find_codes(refusal(), "error") == ["constraint-gap"]

    combined = f"ALTER TABLE shop_book {drop}, {add}"
    books.correct(migrations.RunSQL(combined, "", state), stage=Stage.PRE_DEPLOY)
    with duplicating():
        migrate("--pre-deploy")

    assert column("title") == ["Emma"]


def test_replacing_the_column_too_is_refused_until_the_new_one_comes_first(
    books: Books,
) -> None:
    """The old column becomes text, which MySQL can't index, and the new one is late."""
    books.deploy(
        options={"constraints": [unique("title", "isbn", name="old")]}, isbn=char()
    )
    books.insert(title="Emma", isbn="1")
    removal = migrations.RemoveConstraint("book", "old")
    to_text = migrations.AlterField("book", "isbn", TextField())
    new_field = migrations.AddField("book", "volume", IntegerField(default=1))
    addition = migrations.AddConstraint("book", unique("title", "volume", name="new"))
    books.add(removal, to_text, new_field, addition, stage=Stage.PRE_DEPLOY)

    assert "Add the new constraint first" in refusal()

    books.correct(new_field, addition, removal, to_text, stage=Stage.PRE_DEPLOY)
    with duplicating("title, isbn"):
        migrate("--pre-deploy")

    assert column("title") == ["Emma"]


def test_altering_both_columns_is_refused_without_advice_to_remove_one(
    books: Books,
) -> None:
    books.deploy(
        options={"constraints": [unique("title", "isbn", name="old")]},
        isbn=char(),
        code=IntegerField(),
    )
    books.insert(title="Emma", isbn="1", code=7)
    removal = migrations.RemoveConstraint("book", "old")
    to_text = migrations.AlterField("book", "isbn", TextField())
    widening = migrations.AlterField("book", "code", BigIntegerField())
    addition = migrations.AddConstraint("book", unique("title", "code", name="new"))
    books.add(removal, to_text, widening, addition, stage=Stage.PRE_DEPLOY)

    assert (
        "Add the new constraint first, under a name of its own, along with any "
        "operations that it needs. Then remove"
    ) in " ".join(refusal().split())

    books.correct(widening, addition, removal, to_text, stage=Stage.PRE_DEPLOY)
    with duplicating("title, isbn, code"):
        migrate("--pre-deploy")

    assert query("SELECT title, isbn, code FROM shop_book") == [("Emma", "1", 7)]
    assert find_unique_indexes() == {"new": "title,code"}


def test_gap_in_a_third_party_app_is_refused_until_a_setting_accepts_it(
    books: Books, settings: Any
) -> None:
    books.deploy(
        options={"constraints": [unique("title", name="old")]}, pages=IntegerField()
    )
    books.add(
        migrations.RemoveConstraint("book", "old"),
        migrations.RunSQL("UPDATE shop_book SET pages = 0 WHERE pages < 0", ""),
        migrations.AddConstraint("book", unique("title", "pages", name="new")),
    )
    settings.MIGRATION_STAGES_FALLBACK = {"shop": "pre_deploy"}
    set_third_party(books.monkeypatch, lambda app_label: True)

    assert '"shop.0002_step": ["constraint-gap"],' in refusal()

    settings.MIGRATION_IGNORED_CHECKS = {"shop.0002_step": ["constraint-gap"]}
    migrate("--pre-deploy")

    assert applied() == ["0001", "0002"]
