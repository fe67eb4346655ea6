"""A field can't take over a name that an index or a constraint still uses."""

from textwrap import dedent
from typing import Any

import pytest
from django.db import IntegrityError, connection, migrations, models
from django.db.migrations.operations.base import Operation
from django.db.models import F, Q
from django.db.models.functions import Abs, Cast
from django.test import override_settings

from syzygy import Stage
from syzygy.operations import ConvertFields
from tests.support.books import Books
from tests.support.commands import migrate, roll_out, run
from tests.support.diagnostics import find_codes, refused_with
from tests.support.fields import refer
from tests.support.marks import only_postgresql, only_servers
from tests.support.pasting import paste_into_migration
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sources import write
from tests.support.sql import applied, column, execute

INDEX_ON_TITLE_AND_SIZE = models.Index(fields=["title", "size"], name="by_size")


def convert_size_to_text() -> list[Operation]:
    """Return the conversion that "check_migrations --explain alter-type" shows."""
    old = models.IntegerField(null=True, db_column="size")
    new = models.CharField(max_length=20, null=True, db_column="size_char")
    return [
        migrations.AlterField("book", "size", old),
        migrations.RenameField("book", "size", "size_before"),
        migrations.AddField("book", "size", new),
        ConvertFields(
            "book",
            forwards={"size": Cast("size_before", models.TextField())},
            backwards={"size_before": Cast("size", models.IntegerField())},
        ),
        migrations.RemoveField("book", "size_before"),
    ]


def multiple_of_pages(factor: int) -> models.Field:
    return models.GeneratedField(
        expression=F("pages") * factor,
        output_field=models.BigIntegerField(),
        db_persist=True,
    )


def find_indexed_columns(name: str) -> list[str]:
    with connection.cursor() as cursor:
        constraints = connection.introspection.get_constraints(cursor, "shop_book")
    return list(constraints[name]["columns"])


@pytest.mark.parametrize(
    ("option", "definition"),
    [
        ("indexes", models.Index(fields=["title", "-size"], name="lost")),
        ("indexes", models.Index(Abs("size").desc(), name="lost")),
        ("indexes", models.Index(fields=["id"], condition=Q(size=1), name="lost")),
        ("indexes", models.Index(fields=["id"], include=["size"], name="lost")),
        ("constraints", models.UniqueConstraint(fields=["size"], name="lost")),
        ("constraints", models.CheckConstraint(condition=Q(size__gt=0), name="lost")),
        (
            "constraints",
            models.CheckConstraint(
                condition=Q(pages__range=(0, F("size"))), name="lost"
            ),
        ),
    ],
    ids=["descending", "expression", "partial", "include", "unique", "check", "range"],
)
def test_conversion_that_leaves_a_definition_behind_is_rejected(
    books: Books, option: str, definition: Any
) -> None:
    """The conversion renames ``size`` and adds a new field with that name.

    The index or constraint named "lost" would be dropped along with the old column.
    """
    books.deploy(
        size=models.IntegerField(null=True),
        pages=models.IntegerField(null=True),
        options={option: [definition]},
    )
    before = schema()
    books.add(*convert_size_to_text())

    report = run("check_migrations", status=1)
    with refused_with("lost-index"):
        migrate("--pre-deploy")

    assert "lost used this name before this field did" in report
    assert schema() == before


@only_postgresql
def test_exclusion_constraint_counts(books: Books) -> None:
    from django.contrib.postgres.constraints import ExclusionConstraint
    from django.contrib.postgres.fields import IntegerRangeField

    apart = ExclusionConstraint(name="apart", expressions=[("span", "&&")])
    books.deploy(
        span=IntegerRangeField(db_column="span"), options={"constraints": [apart]}
    )
    books.add(
        migrations.RenameField("book", "span", "old_span"),
        migrations.AddField(
            "book", "span", IntegerRangeField(null=True, db_column="s")
        ),
    )

    with refused_with("lost-index"):
        migrate("--pre-deploy")


@pytest.mark.parametrize(
    "options",
    [{"indexes": [INDEX_ON_TITLE_AND_SIZE]}, {"unique_together": {("title", "size")}}],
    ids=["index", "unique_together"],
)
@pytest.mark.parametrize(
    "rename",
    [
        migrations.RenameField("book", "text", "size"),
        migrations.SeparateDatabaseAndState(
            state_operations=[migrations.RenameField("book", "text", "size")]
        ),
    ],
    ids=["plain", "state-only"],
)
def test_new_field_that_gets_the_name_last_is_rejected(
    books: Books, options: dict[str, Any], rename: Operation
) -> None:
    """The index on ``size`` would be dropped with the old field of that name."""
    books.deploy(size=models.IntegerField(null=True), options=options)
    books.add(
        migrations.AddField(
            "book", "text", models.CharField(max_length=20, null=True, db_column="text")
        ),
        ConvertFields(
            "book",
            forwards={"text": Cast("size", models.TextField())},
            backwards={"size": Cast("text", models.IntegerField())},
        ),
        migrations.RemoveField("book", "size"),
        rename,
    )

    with refused_with("lost-index"):
        migrate("--pre-deploy")


@pytest.mark.parametrize(
    ("options", "removal"),
    [
        (
            {"indexes": [INDEX_ON_TITLE_AND_SIZE]},
            migrations.RemoveIndex("book", "by_size"),
        ),
        (
            {"constraints": [models.UniqueConstraint(fields=["size"], name="by_size")]},
            migrations.RemoveConstraint("book", "by_size"),
        ),
    ],
    ids=["index", "constraint"],
)
def test_removal_after_the_rename_is_too_late(
    books: Books, options: dict[str, Any], removal: Operation
) -> None:
    """A rollback would fail, or restore the constraint on the column that it drops.

    The conversion sets the ``db_column`` of ``size``, renames the field, and adds a new
    ``size``. Here, "by_size" is removed just after the rename instead of before it.
    """
    books.deploy(size=models.IntegerField(null=True), options=options)
    pin_column, rename, *conversion = convert_size_to_text()
    books.add(pin_column, rename, removal, *conversion)

    run("check_migrations", status=1)
    with refused_with("lost-index"):
        migrate("--pre-deploy")

    assert applied() == ["0001"]


def test_late_removal_is_accepted_if_no_field_takes_the_name(books: Books) -> None:
    books.deploy(
        size=models.IntegerField(db_column="size"),
        options={"indexes": [INDEX_ON_TITLE_AND_SIZE]},
    )
    books.add(
        migrations.RenameField("book", "size", "old_size"),
        migrations.RemoveIndex("book", "by_size"),
    )

    assert "lost-index" not in run("check_migrations")


def test_unique_together_follows_a_renamed_field(books: Books) -> None:
    books.deploy(
        size=models.IntegerField(db_column="a"),
        options={"unique_together": {("title", "size")}},
    )
    books.add(
        migrations.RenameField("book", "size", "old_size"),
        migrations.AddField("book", "size", models.IntegerField(null=True)),
    )

    assert "lost-index" not in run("check_migrations")


def test_swapped_names_are_rejected(books: Books) -> None:
    books.deploy(
        size=models.IntegerField(db_column="a"),
        pages=models.IntegerField(db_column="b"),
        options={"indexes": [INDEX_ON_TITLE_AND_SIZE]},
    )
    books.add(
        migrations.RenameField("book", "size", "spare"),
        migrations.RenameField("book", "pages", "size"),
        migrations.RenameField("book", "spare", "pages"),
    )

    with refused_with("lost-index"):
        migrate("--pre-deploy")


def test_name_that_an_earlier_deployment_freed_is_rejected(books: Books) -> None:
    books.deploy(
        size=models.IntegerField(db_column="a"),
        options={"indexes": [INDEX_ON_TITLE_AND_SIZE]},
    )
    books.add(migrations.RenameField("book", "size", "old_size"))
    roll_out()
    books.add(migrations.AddField("book", "size", models.IntegerField(null=True)))

    with refused_with("lost-index"):
        migrate("--pre-deploy")


def test_foreign_key_that_an_index_names_by_its_id_counts(books: Books) -> None:
    """The index says ``sequel_id``, which the new field would take over."""
    index = models.Index(fields=["title", "sequel_id"], name="by_sequel")
    books.deploy(
        sequel=models.ForeignKey("shop.Book", models.CASCADE, db_column="a"),
        options={"indexes": [index]},
    )
    books.add(
        migrations.RenameField("book", "sequel", "old_sequel"),
        migrations.AddField(
            "book", "sequel", models.ForeignKey("shop.Book", models.CASCADE, null=True)
        ),
    )

    with refused_with("lost-index"):
        migrate("--pre-deploy")


def test_accepting_a_regenerated_field_does_not_accept_losing_its_index(
    books: Books,
) -> None:
    """``size`` is a ``GeneratedField``, and dropping it would drop its index too."""
    books.deploy(
        pages=models.IntegerField(),
        size=multiple_of_pages(2),
        options={"indexes": [INDEX_ON_TITLE_AND_SIZE]},
    )
    books.add(
        migrations.RemoveField("book", "size"),
        migrations.AddField("book", "size", multiple_of_pages(3)),
        stage=Stage.PRE_DEPLOY,
        ignore="replace-field, wrong-stage",
    )

    with refused_with("lost-index"):
        migrate("--pre-deploy")


def test_regenerated_field_keeps_an_index_that_is_added_again(books: Books) -> None:
    books.deploy(
        pages=models.IntegerField(),
        size=multiple_of_pages(2),
        options={"indexes": [INDEX_ON_TITLE_AND_SIZE]},
    )
    books.insert(title="Emma", pages=5)
    books.add(
        migrations.RemoveIndex("book", "by_size"),
        migrations.RemoveField("book", "size"),
        migrations.AddField("book", "size", multiple_of_pages(3)),
        migrations.AddIndex("book", INDEX_ON_TITLE_AND_SIZE),
        stage=Stage.PRE_DEPLOY,
        ignore="replace-field, wrong-stage",
    )

    roll_out()

    assert column("size") == [15]
    assert find_indexed_columns("by_size") == ["title", "size"]


def test_index_that_precedes_its_new_field_can_be_moved(books: Books) -> None:
    """Django writes this order if a generated field's source is new too."""
    add_source = migrations.AddField("book", "pages", models.IntegerField(db_default=1))
    add_index = migrations.AddIndex("book", INDEX_ON_TITLE_AND_SIZE)
    add_generated = migrations.AddField("book", "size", multiple_of_pages(2))
    books.deploy()
    books.add(add_source, add_index, add_generated)

    error = run("migrate", "--pre-deploy", status=1)
    books.correct(add_source, add_generated, add_index)
    roll_out()

    assert "If there's no old field, move the operation that adds the index" in error
    assert find_indexed_columns("by_size") == ["title", "size"]


def test_conversion_of_the_source_of_a_generated_field_is_rejected(
    books: Books,
) -> None:
    """On PostgreSQL, Django 5.2 would drop the generated column with its source."""
    double = models.GeneratedField(
        expression=F("size") * 2, output_field=models.BigIntegerField(), db_persist=True
    )
    books.deploy(size=models.IntegerField(null=True), twice=double)
    books.add(*convert_size_to_text())

    report = run("check_migrations", status=1)
    with refused_with("lost-index"):
        migrate("--pre-deploy")

    assert "twice is computed from the field that had this name" in report


def test_conversion_keeps_an_index_that_is_added_again(books: Books) -> None:
    """The conversion replaces ``size`` with a text field in the column "size_char".

    The index, "by_size", has to follow it there, and back again in a rollback.
    """
    books.deploy(
        size=models.IntegerField(null=True),
        options={"indexes": [INDEX_ON_TITLE_AND_SIZE]},
    )
    books.insert(title="Emma", size=7)
    books.add(
        migrations.RemoveIndex("book", "by_size"),
        *convert_size_to_text(),
        migrations.AddIndex("book", INDEX_ON_TITLE_AND_SIZE),
    )

    roll_out()

    assert find_indexed_columns("by_size") == ["title", "size_char"]

    migrate("--pre-deploy", "--rollback-to", old_release())
    migrate("--rollback-to", old_release())

    assert find_indexed_columns("by_size") == ["title", "size"]
    assert column("size") == [7]


@pytest.mark.parametrize(
    "operations",
    [
        [
            migrations.RenameField("book", "size", "spare"),
            migrations.RenameField("book", "spare", "size"),
        ],
        [
            migrations.SeparateDatabaseAndState(
                state_operations=[migrations.RemoveField("book", "size")]
            ),
            migrations.SeparateDatabaseAndState(
                state_operations=[
                    migrations.AddField(
                        "book", "size", models.IntegerField(null=True, db_column="size")
                    )
                ]
            ),
        ],
    ],
    ids=["renamed-back", "state-only"],
)
def test_field_that_keeps_its_column_is_accepted(
    books: Books, operations: list[Operation]
) -> None:
    books.deploy(
        size=models.IntegerField(null=True, db_column="size"),
        options={"indexes": [INDEX_ON_TITLE_AND_SIZE]},
    )
    books.add(*operations)

    roll_out()

    assert find_indexed_columns("by_size") == ["title", "size"]


def test_column_and_index_may_follow_their_state(books: Books) -> None:
    """The index is already in the state when its column is added, but isn't lost."""
    add_field = migrations.AddField("book", "size", models.IntegerField(null=True))
    add_index = migrations.AddIndex("book", INDEX_ON_TITLE_AND_SIZE)
    books.deploy()
    books.add(
        migrations.SeparateDatabaseAndState(state_operations=[add_field, add_index]),
        migrations.SeparateDatabaseAndState(database_operations=[add_field, add_index]),
    )

    assert "lost-index" not in run("check_migrations")


def test_new_field_may_be_named_like_a_value_in_a_constraint(books: Books) -> None:
    """The constraint only uses ``title``. Its "name" and "size" are just strings."""
    known = models.CheckConstraint(condition=Q(title__in=["name", "size"]), name="size")
    books.deploy(options={"constraints": [known]})
    books.add(
        migrations.AddField("book", "name", models.IntegerField(null=True)),
        migrations.AddField("book", "size", models.IntegerField(null=True)),
    )

    assert find_codes(run("check_migrations"), "error", "warning") == []


def test_plain_migrate_is_refused_too(books: Books) -> None:
    """The conversion replaces ``size`` with a new field, which would lose the index."""
    books.deploy(
        size=models.IntegerField(null=True),
        options={"indexes": [INDEX_ON_TITLE_AND_SIZE]},
    )
    books.insert(title="Emma", size=3)
    before = schema()
    books.add(*convert_size_to_text())

    with refused_with("lost-index"):
        migrate()

    assert schema() == before
    assert column("size") == [3]


def test_plain_migrate_says_how_to_catch_up_on_a_repaired_history(books: Books) -> None:
    """Production lost the index in 0002 and got it back in 0003. A laptop is behind."""
    books.deploy(
        size=models.IntegerField(db_column="a"),
        options={"indexes": [INDEX_ON_TITLE_AND_SIZE]},
    )
    books.insert(title="Emma", a=3)
    books.add(
        migrations.RenameField("book", "size", "old_size"),
        migrations.AddField("book", "size", models.IntegerField(null=True)),
    )
    books.add(
        migrations.RemoveIndex("book", "by_size"),
        migrations.AddIndex("book", INDEX_ON_TITLE_AND_SIZE),
    )

    refusal = run("migrate", status=1)
    paste_into_migration(books, "0002_step", "# syzygy: ignore[lost-index]")
    migrate()

    assert "If this migration has already been deployed" in refusal
    assert "# syzygy: ignore[lost-index]" in refusal
    assert find_indexed_columns("by_size") == ["title", "size"]
    books.assert_same_as_django()


@only_servers
def test_constraint_that_is_gone_is_restored_as_explained(books: Books) -> None:
    """A deployed conversion dropped the constraint along with the old column."""
    unique = models.UniqueConstraint(fields=["size"], name="one_size")
    books.deploy(size=models.IntegerField(null=True), options={"constraints": [unique]})
    books.insert(title="Emma", size=3)
    books.add(*convert_size_to_text(), ignore="lost-index")
    roll_out()
    assert not [line for line in schema() if "one_size" in line]
    books.add(
        migrations.SeparateDatabaseAndState(
            state_operations=[migrations.RemoveConstraint("book", "one_size")]
        ),
        migrations.AddConstraint("book", unique),
    )

    run("check_migrations")
    roll_out()

    assert find_indexed_columns("one_size") == ["size_char"]
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title, size_char) VALUES ('Copy', '3')")
    assert column("size_char") == ["3"]


@only_servers
def test_index_that_is_gone_is_restored_as_explained(books: Books) -> None:
    """A deployed conversion dropped the index along with the old column."""
    index = models.Index(fields=["size"], name="by_size")
    books.deploy(size=models.IntegerField(null=True), options={"indexes": [index]})
    books.insert(title="Emma", size=3)
    books.add(*convert_size_to_text(), ignore="lost-index")
    roll_out()
    assert not [line for line in schema() if "by_size" in line]
    books.add(
        migrations.SeparateDatabaseAndState(
            state_operations=[migrations.RemoveIndex("book", "by_size")]
        ),
        migrations.AddIndex("book", index),
    )

    run("check_migrations")
    roll_out()

    assert find_indexed_columns("by_size") == ["size_char"]
    assert column("size_char") == ["3"]


def test_plain_migrate_ignores_migrations_after_its_target(books: Books) -> None:
    books.deploy()
    books.add(migrations.AddField("book", "size", models.IntegerField(null=True)))
    books.add(migrations.RemoveField("book", "never_existed"))

    migrate("shop", "0002")

    assert applied() == ["0001", "0002"]


def test_plain_migrate_allows_relations_to_apps_without_migrations(
    books: Books, settings: Any
) -> None:
    """A custom operation renders the models, so it needs the "sessions" app's too."""
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "django.contrib.sessions"]
    settings.MIGRATION_MODULES = {**books.project.packages, "sessions": None}
    books.deploy(session=refer("sessions.Session", db_constraint=False))
    write(
        books,
        2,
        'RenderModels(""), migrations.RenameField("book", "title", "name")',
        head=dedent("""
            class RenderModels(migrations.RunSQL):
                def state_forwards(self, app_label, state):
                    state.apps.get_model("shop", "Book")
        """),
    )

    migrate()

    assert books.column_names() == {"id", "name", "session_id"}


def test_deployment_that_has_begun_can_be_finished(books: Books) -> None:
    """A version of Syzygy without this check has run the pre-deploy stage."""
    books.deploy(size=models.IntegerField(db_column="a"))
    books.add(migrations.AddIndex("book", INDEX_ON_TITLE_AND_SIZE))
    migrate()
    books.add(
        migrations.RenameField("book", "size", "old_size"),
        migrations.AddField("book", "size", models.IntegerField(null=True)),
        name="reuse_size",
        stage=Stage.POST_DEPLOY,
    )
    ignored = {"shop.0003_reuse_size": ["lost-index"]}
    with override_settings(MIGRATION_IGNORED_CHECKS=ignored):
        migrate("--pre-deploy")
    assert applied() == ["0001", "0002"]

    migrate()

    assert applied() == ["0001", "0002", "0003"]


def test_deployed_history_is_reported_but_blocks_nothing(books: Books) -> None:
    """A version of Syzygy without this check has applied the migration."""
    books.deploy(
        size=models.IntegerField(db_column="a"),
        options={"indexes": [INDEX_ON_TITLE_AND_SIZE]},
    )
    books.add(
        migrations.RenameField("book", "size", "old_size"),
        migrations.AddField("book", "size", models.IntegerField(null=True)),
    )
    with override_settings(MIGRATION_IGNORED_CHECKS={"shop.0002_step": ["lost-index"]}):
        migrate()

    assert "error[lost-index]" in run("check_migrations", "--all", status=1)
    run("check", "--tag", "migrations")
    run("check_migrations")
    migrate("--pre-deploy", "--rollback-to", old_release())


def test_empty_database_is_migrated(books: Books) -> None:
    """Migration 3 reuses an indexed field's name, which is refused in a deployment."""
    fields: list[tuple[str, models.Field]] = [
        ("id", models.BigAutoField(primary_key=True)),
        ("title", models.CharField(max_length=20)),
        ("size", models.IntegerField(db_column="a")),
    ]
    books.add(migrations.CreateModel("Book", fields))
    books.add(migrations.AddIndex("book", INDEX_ON_TITLE_AND_SIZE))
    books.add(
        migrations.RenameField("book", "size", "old_size"),
        migrations.AddField("book", "size", models.IntegerField(null=True)),
    )

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002", "0003"]
