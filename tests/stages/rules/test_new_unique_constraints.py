"""A unique constraint that the old release can't violate is added pre-deploy."""

from typing import Any

import pytest
from django.core.management import CommandError
from django.db import IntegrityError, connection, migrations
from django.db.migrations.loader import MigrationLoader
from django.db.models import (
    AutoField,
    BooleanField,
    F,
    Field,
    Index,
    IntegerField,
    Q,
    UniqueConstraint,
    Value,
)
from django.db.models.functions import Coalesce, Lower

from syzygy import Stage
from syzygy.operations import Backfill
from syzygy.stages.unsupported import is_unsupported
from tests.support.books import Books
from tests.support.changes import develop
from tests.support.commands import migrate, refusal, run
from tests.support.diagnostics import find_diagnostics, find_warnings
from tests.support.fields import char, refer
from tests.support.marks import only_postgresql, only_servers
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sources import write
from tests.support.sql import applied, column, execute


def assert_only_new_duplicates_are_rejected() -> None:
    """Assert that duplicate titles are allowed without a "ref", but not with one.

    The old release inserts rows without that column, and the new release sets it.
    """
    execute("INSERT INTO shop_book (title) VALUES ('a')")
    execute("INSERT INTO shop_book (title) VALUES ('a')")
    execute("INSERT INTO shop_book (title, ref) VALUES ('a', '1')")
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title, ref) VALUES ('a', '1')")


@pytest.mark.parametrize(
    ("field", "constraint"),
    [
        pytest.param(
            char(null=True),
            UniqueConstraint(fields=["title", "ref"], name="one_ref"),
            id="pair",
        ),
        pytest.param(
            char(null=True, default=None),
            UniqueConstraint(fields=["title", "ref"], name="one_ref"),
            id="default-none",
        ),
        pytest.param(
            char(null=True),
            UniqueConstraint(Lower("ref").desc(), "title", name="one_ref"),
            id="expression",
        ),
        pytest.param(
            char(null=True),
            UniqueConstraint(
                fields=["title"], name="one_ref", condition=Q(ref__isnull=False)
            ),
            id="where-not-null",
        ),
        pytest.param(
            char(null=True),
            UniqueConstraint(fields=["title"], name="one_ref", condition=Q(ref="1")),
            id="where-equal",
        ),
        pytest.param(
            BooleanField(default=False),
            UniqueConstraint(fields=["title"], name="one_ref", condition=Q(ref=True)),
            id="where-true",
        ),
        pytest.param(char(null=True), None, id="unique-together"),
    ],
)
def test_generated_constraint_holds_during_the_rollout(
    books: Books, field: Field, constraint: UniqueConstraint | None
) -> None:
    """``makemigrations`` adds "ref" with a constraint on it, and removes "note".

    The constraint ignores the old release's rows, so it's in place before the rollout.
    ``None`` stands for ``unique_together``.

    ``develop()`` runs ``makemigrations`` for ``changes``.
    """
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)
    before = schema()
    options: dict[str, Any] = {"unique_together": {("title", "ref")}}
    if constraint:
        options = {"constraints": [constraint]}
    changes = {"Book.ref": field, "Book.note": None, "Book": options}
    state = MigrationLoader(None).project_state()
    develop(books.project, state, changes, disable_syzygy=False)

    assert "no issues" in run("check", "--tag=syzygy")
    assert not find_warnings(migrate("--pre-deploy"))
    if not is_unsupported(constraint, connection):
        assert_only_new_duplicates_are_rejected()
        execute("DELETE FROM shop_book WHERE id > 1")

    migrate()
    books.assert_same_as_django()

    migrate("--pre-deploy", "--rollback-to", old_release())
    migrate("--rollback-to", old_release())
    assert schema() == before


@pytest.mark.parametrize(
    ("field", "constraint"),
    [
        pytest.param(
            char(null=True, default="x"),
            UniqueConstraint(fields=["title", "ref"], name="one_ref"),
            id="default",
        ),
        pytest.param(
            char(null=True, db_default="x"),
            UniqueConstraint(fields=["title", "ref"], name="one_ref"),
            id="db-default",
        ),
        pytest.param(
            char(null=True),
            UniqueConstraint(
                fields=["title", "ref"], name="one_ref", nulls_distinct=False
            ),
            id="nulls-not-distinct",
        ),
        pytest.param(
            char(null=True),
            UniqueConstraint(Coalesce("ref", Value("")), "title", name="one_ref"),
            id="coalesce",
        ),
        pytest.param(
            char(null=True),
            UniqueConstraint(
                fields=["title"], name="one_ref", condition=Q(ref__isnull=True)
            ),
            id="where-null",
        ),
        pytest.param(
            char(null=True),
            UniqueConstraint(fields=["title"], name="one_ref", condition=Q(ref=None)),
            id="where-none",
        ),
        pytest.param(
            char(null=True),
            UniqueConstraint(fields=["title"], name="one_ref", condition=~Q(ref="1")),
            id="negated",
        ),
        pytest.param(
            BooleanField(default=True),
            UniqueConstraint(fields=["title"], name="one_ref", condition=Q(ref=True)),
            id="where-default",
        ),
    ],
)
def test_constraint_that_the_old_release_can_violate_is_postponed(
    books: Books, field: Field, constraint: UniqueConstraint
) -> None:
    """The old release omits "ref", but the constraint would still apply to its rows. It
    has to wait until after the rollout, so neither INSERT raises an error.
    """
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)
    books.add(migrations.AddField("book", "ref", field))
    books.add(migrations.AddConstraint("book", constraint))
    books.project.ignore("shared-key")

    migrate("--pre-deploy")

    # The old release can still insert duplicates.
    execute("INSERT INTO shop_book (title) VALUES ('a')")
    execute("INSERT INTO shop_book (title) VALUES ('a')")


def test_later_default_postpones_the_constraint(books: Books) -> None:
    """The db_default would give all of the old release's rows the same "ref"."""
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)
    books.add(migrations.AddField("book", "ref", char(null=True)))
    books.add(
        migrations.AddConstraint(
            "book", UniqueConstraint(fields=["title", "ref"], name="one_ref")
        )
    )
    books.add(migrations.AlterField("book", "ref", char(null=True, db_default="x")))

    migrate("--pre-deploy")

    assert "0003" not in applied()


def set_every_ref_to_1(apps: Any, editor: Any) -> None:
    apps.get_model("shop", "Book").objects.update(ref="1")


@pytest.mark.parametrize(
    "fill",
    [
        migrations.RunPython(set_every_ref_to_1),
        migrations.RunSQL("UPDATE shop_book SET ref = '1'"),
    ],
)
def test_old_release_can_update_the_rows_that_are_filled_before_the_rollout(
    books: Books, fill: Any
) -> None:
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)
    execute("INSERT INTO shop_book (title) VALUES ('b')")
    books.add(migrations.AddField("book", "ref", char(null=True)))
    books.add(fill, stage=Stage.PRE_DEPLOY)
    books.add(
        migrations.AddConstraint(
            "book", UniqueConstraint(fields=["title", "ref"], name="one_ref")
        )
    )

    migrate("--pre-deploy")

    # Both books have the same ref, so this would fail if the constraint existed.
    execute("UPDATE shop_book SET title = 'a'")


def test_repeated_command_still_adds_the_constraint(books: Books) -> None:
    """The first attempt adds "ref" and then fails. The field still counts as new."""
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)
    books.add(migrations.AddField("book", "ref", char(null=True)))
    books.add(migrations.RunSQL("SELECT id FROM missing", ""), stage=Stage.PRE_DEPLOY)
    books.add(
        migrations.AddConstraint(
            "book", UniqueConstraint(fields=["title", "ref"], name="one_ref")
        )
    )

    with pytest.raises(CommandError, match="missing"):
        migrate("--pre-deploy")
    execute("CREATE TABLE missing (id integer)")
    migrate("--pre-deploy")

    assert_only_new_duplicates_are_rejected()


def test_constraint_stays_behind_the_removal_of_duplicates_as_advised(
    books: Books,
) -> None:
    """0003 removes duplicates after the rollout, so the constraint has to follow it.

    The error suggests an ignore comment, which silences it.
    """
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)
    fills = """
        migrations.RunSQL("UPDATE shop_book SET ref = 1"),
        migrations.RunSQL("UPDATE shop_book SET ref = id"),
    """
    field = "models.CharField(max_length=20, null=True)"
    constraint = 'migrations.AlterUniqueTogether("book", {("title", "ref")})'
    write(books, 2, f'migrations.AddField("book", "ref", {field})')
    write(books, 3, fills, "stage = Stage.POST_DEPLOY")
    write(books, 4, constraint)

    [error] = find_diagnostics(refusal(), "error", "constraint-gap")
    assert "unless a data migration has to remove duplicates first" in error
    assert "# syzygy: ignore[constraint-gap]" in error

    write(books, 4, f"\n# syzygy: ignore[constraint-gap]\n{constraint}")
    assert not find_warnings(run("check_migrations"), "constraint-gap")
    assert not find_warnings(migrate("--pre-deploy"), "constraint-gap")
    migrate()
    assert len(applied()) == 4


def test_constraint_that_shares_a_migration_with_a_drop_is_moved_as_advised(
    books: Books,
) -> None:
    """Earlier versions of ``makemigrations`` put the constraint in the drop's file."""
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)
    books.add(migrations.AddField("book", "ref", char(null=True)))
    drop_note = migrations.RemoveField("book", "note")
    add_constraint = migrations.AddConstraint(
        "book", UniqueConstraint(fields=["title", "ref"], name="one_ref")
    )
    books.add(drop_note, add_constraint)

    assert "no issues" in run("check", "--tag=syzygy")
    for output in (run("check_migrations", status=1), refusal()):
        [error] = find_diagnostics(output, "error", "constraint-gap")
        assert "its own migration, right after" in error

    # Follow the advice, and add the constraint right after its field.
    books.correct(add_constraint)
    books.add(drop_note, atomic=True)
    assert not find_warnings(migrate("--pre-deploy"), "constraint-gap")
    assert_only_new_duplicates_are_rejected()
    migrate()


def test_constraint_that_follows_a_backfill_is_moved_as_advised(books: Books) -> None:
    """The constraint in 0004 is stuck behind the post-deploy backfill, so the new
    release could write duplicates during the rollout. Swapping the two migrations ends
    the error.
    """
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)
    books.add(migrations.AddField("book", "ref", char(null=True)))
    backfill = Backfill("book", "ref", Lower("title"), where=Q(id__lt=0))
    books.add(backfill, atomic=False, name="backfill")
    add_constraint = migrations.AddConstraint(
        "book", UniqueConstraint(fields=["title", "ref"], name="one_ref")
    )
    books.add(add_constraint, name="constraint")

    assert "no issues" in run("check", "--tag=syzygy")
    for output in (run("check_migrations", status=1), refusal()):
        [error] = find_diagnostics(output, "error", "constraint-gap")
        assert "its own migration, right after" in error

    # Follow the advice, and add the constraint right after its field.
    books.delete("0003_backfill", "0004_constraint")
    books.add(add_constraint)
    books.add(backfill, atomic=False)
    assert not find_warnings(migrate("--pre-deploy"), "constraint-gap")
    assert_only_new_duplicates_are_rejected()
    migrate()


ID_FIELD = "id", AutoField(primary_key=True)
PRESS_MIGRATION_SOURCE = """
from django.db import migrations

def code(apps, editor):
    {body}

class Migration(migrations.Migration):
    stage = "pre_deploy"
    dependencies = [("press", "0001_initial"), ("shop", "0003_step")]
    operations = [{operation}]
"""


def add_pre_deploy_migration_to_press(books: Books, code: str) -> None:
    """Write a pre-deploy migration in "press" that depends on shop.0003_step.

    ``code`` is either SQL, which starts with a capital, or a ``RunPython`` function's
    body.
    """
    if code[0].isupper():
        source = PRESS_MIGRATION_SOURCE.format(
            body="pass", operation=f"migrations.RunSQL({code!r}, '')"
        )
    else:
        source = PRESS_MIGRATION_SOURCE.format(
            body=code, operation="migrations.RunPython(code)"
        )
    books.project.write("press", "0002_code", source)


def deploy_two_books_with_author_and_reviews(books: Books) -> None:
    """Apply shop's 0001 and 0002, and insert books titled "a" and "b".

    The "press" app has their Author, which has its own "ref", and a Review of each.
    """
    books.deploy()
    books.insert(title="a")
    books.insert(title="b")
    operations = [
        migrations.CreateModel("Author", [ID_FIELD, ("ref", char(null=True))]),
        migrations.CreateModel("Review", [ID_FIELD, ("subject", refer("shop.Book"))]),
    ]
    books.project.add(
        "press", "0001_initial", operations, dependencies=[("shop", "0001_step")]
    )
    author = refer("press.Author", null=True, related_name="works")
    books.add(
        migrations.AddField("book", "author", author),
        dependencies=[("shop", "0001_step"), ("press", "0001_initial")],
    )
    migrate()
    execute("INSERT INTO press_author (id) VALUES (1)")
    execute("INSERT INTO press_review (subject_id) VALUES (1), (2)")
    execute("UPDATE shop_book SET author_id = 1")


@pytest.mark.parametrize(
    ("code", "files"),
    [
        (
            "dict(ref=1)",
            [
                [
                    migrations.AddField("book", "ref", char(null=True)),
                    migrations.AddConstraint(
                        "book",
                        UniqueConstraint(fields=["title", "ref"], name="one_ref"),
                    ),
                ]
            ],
        ),
        (
            "apps.get_model('press.Author').objects.update(ref='1')",
            [
                [migrations.AddField("book", "ref", char(null=True))],
                [
                    migrations.AddConstraint(
                        "book",
                        UniqueConstraint(fields=["title", "ref"], name="one_ref"),
                    )
                ],
            ],
        ),
        (
            "UPDATE press_author SET ref = '1'",
            [
                [migrations.AddField("book", "ref", char(null=True))],
                [
                    migrations.AddConstraint(
                        "book",
                        UniqueConstraint(fields=["title", "ref"], name="one_ref"),
                    )
                ],
            ],
        ),
        (
            "CREATE TABLE hits (ref integer DEFAULT 0)",
            [
                [
                    migrations.AddField("book", "ref", char(null=True)),
                    migrations.AddConstraint(
                        "book",
                        UniqueConstraint(fields=["title", "ref"], name="one_ref"),
                    ),
                ]
            ],
        ),
    ],
)
def test_same_word_in_another_app_does_not_postpone_the_constraint(
    books: Books, code: str, files: list[list[Any]]
) -> None:
    """The other app's code mentions a "ref", but not the one on Book.

    ``code`` is SQL or the body of a ``RunPython`` function, and runs pre-deploy in
    "press". Each list in ``files`` is a migration in "shop". The constraint is enforced
    before the rollout.
    """
    deploy_two_books_with_author_and_reviews(books)
    for operations in files:
        books.add(*operations)
    add_pre_deploy_migration_to_press(books, code)

    migrate("--pre-deploy")

    assert_only_new_duplicates_are_rejected()


@pytest.mark.parametrize(
    "code",
    [
        pytest.param("apps.get_model('shop.Book').objects.update(ref='1')", id="model"),
        pytest.param(
            "apps.get_model('press.Author').objects.get().works.update(ref='1')",
            id="related-manager",
        ),
        pytest.param(
            "for each in apps.get_model('press.Review').objects.all(): "
            "each.subject.ref = '1'; each.subject.save()"
            "  # syzygy: ignore[stale-save]",
            id="foreign-key",
        ),
        pytest.param(
            "[each.objects.update(ref='1') for each in apps.get_models() "
            "if hasattr(each, 'ref')]",
            id="all-models",
        ),
        pytest.param(
            "[each.objects.update(ref='1') for app in apps.get_app_configs() "
            "for each in app.models.values() if hasattr(each, 'ref')]",
            id="all-apps",
        ),
        pytest.param("UPDATE shop_book SET ref = '1'", id="sql"),
    ],
)
def test_fill_by_another_app_postpones_the_constraint(books: Books, code: str) -> None:
    """A pre-deploy migration in "press" runs ``code``, which sets "ref" on the books
    "a" and "b". The old release's updates could then violate the constraint, so it
    waits.
    """
    deploy_two_books_with_author_and_reviews(books)
    books.add(migrations.AddField("book", "ref", char(null=True)))
    books.add(
        migrations.AddConstraint(
            "book", UniqueConstraint(fields=["title", "ref"], name="one_ref")
        )
    )
    add_pre_deploy_migration_to_press(books, code)

    migrate("--pre-deploy")

    # Both books have the same ref, so this would fail if the constraint existed.
    execute("UPDATE shop_book SET title = 'a'")
    assert column("ref") == ["1", "1"]


def test_fill_of_a_model_whose_name_is_read_from_the_database_postpones_the_constraint(
    books: Books,
) -> None:
    """A pre-deploy migration in "press" sets "ref" on the books "a" and "b", although
    its code never names Book. The constraint has to wait until after the rollout.
    """
    deploy_two_books_with_author_and_reviews(books)
    execute("UPDATE press_author SET ref = 'shop.Book'")
    books.add(migrations.AddField("book", "ref", char(null=True)))
    books.add(
        migrations.AddConstraint(
            "book", UniqueConstraint(fields=["title", "ref"], name="one_ref")
        )
    )
    model = "apps.get_model(apps.get_model('press.Author').objects.get().ref)"
    add_pre_deploy_migration_to_press(books, f"{model}.objects.update(ref='1')")

    migrate("--pre-deploy")

    # Both books have the same ref, so this would fail if the constraint existed.
    execute("UPDATE shop_book SET title = 'a'")
    assert column("ref") == ["1", "1"]


BOOK_AND_ORDER_MODELS_SOURCE = """
from django.apps.registry import Apps
from django.db import models

class Book(models.Model):
    ref = models.TextField(null=True)

    class Meta:
        app_label, apps = "shop", Apps()

class Order(models.Model):
    class Meta:
        app_label, apps = "press", Apps()

    def items(self):
        return Book.objects.all()
"""


def test_fill_of_an_imported_model_postpones_the_constraint(books: Books) -> None:
    """The migration defines real models, and ``Order().items()`` returns all books."""
    deploy_two_books_with_author_and_reviews(books)
    books.add(migrations.AddField("book", "ref", char(null=True)))
    books.add(
        migrations.AddConstraint(
            "book", UniqueConstraint(fields=["title", "ref"], name="one_ref")
        )
    )
    add_pre_deploy_migration_to_press(books, "done = Order().items().update(ref='1')")
    path = books.project.path("press", "0002_code")
    path.write_text(BOOK_AND_ORDER_MODELS_SOURCE + path.read_text())

    migrate("--pre-deploy")

    # Both books have the same ref, so this would fail if the constraint existed.
    execute("UPDATE shop_book SET title = 'a'")
    assert column("ref") == ["1", "1"]


@pytest.mark.parametrize("base", ["shop.book", "shop.Book"])
def test_fill_of_a_proxy_in_another_app_postpones_the_constraint(
    books: Books, base: str
) -> None:
    """A pre-deploy migration in "press" sets "ref" on both books through Novel, a proxy
    of Book. The constraint has to wait until after the rollout.
    """
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)
    execute("INSERT INTO shop_book (title) VALUES ('b')")
    proxy = migrations.CreateModel("Novel", [], {"proxy": True}, bases=(base,))
    books.project.add(
        "press", "0001_initial", [proxy], dependencies=[("shop", "0001_step")]
    )
    books.add()
    books.add(migrations.AddField("book", "ref", char(null=True)))
    books.add(
        migrations.AddConstraint(
            "book", UniqueConstraint(fields=["title", "ref"], name="one_ref")
        )
    )
    add_pre_deploy_migration_to_press(
        books, "apps.get_model('press.Novel').objects.update(ref='1')"
    )

    migrate("--pre-deploy")

    # Both books have the same ref, so this would fail if the constraint existed.
    execute("UPDATE shop_book SET title = 'a'")
    assert column("ref") == ["1", "1"]


@only_servers
def test_default_that_sql_sets_postpones_the_constraint(books: Books) -> None:
    """The old release's two inserts get the same default, and both still succeed."""
    deploy_two_books_with_author_and_reviews(books)
    books.add(migrations.AddField("book", "ref", char(null=True)))
    books.add(
        migrations.AddConstraint(
            "book", UniqueConstraint(fields=["title", "ref"], name="one_ref")
        )
    )
    add_pre_deploy_migration_to_press(
        books, "ALTER TABLE shop_book ALTER ref SET DEFAULT '1'"
    )

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('a')")
    execute("INSERT INTO shop_book (title) VALUES ('a')")

    assert column("ref") == [None, None, "1", "1"]


CREATE_UNIQUE_INDEX_CONCURRENTLY = migrations.RunSQL(
    "CREATE UNIQUE INDEX CONCURRENTLY one_ref ON shop_book (title, ref)"
)
ADD_CONSTRAINT_USING_INDEX = migrations.RunSQL(
    "ALTER TABLE shop_book ADD CONSTRAINT one_ref UNIQUE USING INDEX one_ref"
)


@pytest.mark.parametrize(
    "files",
    [
        [
            migrations.RunSQL(
                "CREATE UNIQUE INDEX one_ref ON shop_book (title, ref)",
                "",
                [
                    migrations.AddConstraint(
                        "book",
                        UniqueConstraint(fields=["title", "ref"], name="one_ref"),
                    )
                ],
            )
        ],
        [migrations.RunSQL("CREATE UNIQUE INDEX one_ref ON shop_book (title, ref)")],
        pytest.param(
            [
                migrations.RunSQL(
                    "CREATE UNIQUE INDEX one_ref ON shop_book (title) "
                    "WHERE ref IS NOT NULL",
                    state_operations=[
                        migrations.AddConstraint(
                            "book",
                            UniqueConstraint(
                                fields=["title"],
                                name="one_ref",
                                condition=Q(ref__isnull=False),
                            ),
                        )
                    ],
                )
            ],
            marks=only_postgresql,
        ),
        pytest.param(
            [
                migrations.SeparateDatabaseAndState(
                    [CREATE_UNIQUE_INDEX_CONCURRENTLY, ADD_CONSTRAINT_USING_INDEX],
                    [
                        migrations.AddConstraint(
                            "book",
                            UniqueConstraint(fields=["title", "ref"], name="one_ref"),
                        )
                    ],
                )
            ],
            marks=only_postgresql,
        ),
        pytest.param(
            [
                CREATE_UNIQUE_INDEX_CONCURRENTLY,
                migrations.SeparateDatabaseAndState(
                    [ADD_CONSTRAINT_USING_INDEX],
                    [
                        migrations.AddConstraint(
                            "book",
                            UniqueConstraint(fields=["title", "ref"], name="one_ref"),
                        )
                    ],
                ),
            ],
            marks=only_postgresql,
        ),
    ],
    ids=["described", "undescribed", "partial", "attached", "attached-later"],
)
def test_sql_for_a_constraint_on_a_new_field_runs_pre_deploy_without_a_warning(
    books: Books, files: list[Any]
) -> None:
    """Each of ``files`` is one migration's operation."""
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)
    books.add(migrations.AddField("book", "ref", char(null=True)))
    for operation in files:
        books.add(operation, atomic=False)

    output = run("check_migrations") + migrate("--pre-deploy")

    assert not find_warnings(output, "wrong-stage")
    assert_only_new_duplicates_are_rejected()


@pytest.mark.parametrize(
    "sql",
    [
        (
            "CREATE UNIQUE INDEX one_ref ON shop_book (title, ref); "
            "CREATE UNIQUE INDEX b ON shop_book (title) WHERE ref IS NULL"
        ),
        (
            "CREATE UNIQUE INDEX one_ref ON shop_book (title, ref); "
            "ALTER TABLE shop_book ADD EXCLUDE (title WITH =)"
        ),
        (
            "CREATE UNIQUE INDEX one_ref ON shop_book (title, ref); "
            "ALTER TABLE shop_book ADD CHECK (note > 0)"
        ),
        "CREATE UNIQUE INDEX one_ref ON shop_book (title, ref) NULLS NOT DISTINCT",
        "CREATE UNIQUE INDEX one_ref ON shop_book (title, COALESCE(ref, ''))",
    ],
    ids=["second-index", "exclusion", "check", "nulls", "expression"],
)
def test_sql_that_is_stricter_than_the_state_is_reported(
    books: Books, sql: str
) -> None:
    """The state describes a safe constraint, but the SQL can reject the old release."""
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)
    books.add(migrations.AddField("book", "ref", char(null=True)))
    books.add(
        migrations.RunSQL(
            sql,
            "",
            [
                migrations.AddConstraint(
                    "book", UniqueConstraint(fields=["title", "ref"], name="one_ref")
                )
            ],
        )
    )

    assert find_warnings(run("check_migrations"), "wrong-stage")


@pytest.mark.parametrize(
    "operations",
    [
        [
            migrations.AddField("book", "ref", char(null=True)),
            migrations.RunPython(set_every_ref_to_1),
        ],
        [migrations.AddField("book", "ref", char(null=True, db_default="x"))],
    ],
    ids=["filled", "db_default"],
)
def test_early_index_on_a_field_with_values_is_reported(
    books: Books, operations: list[Any]
) -> None:
    """The old release's rows get a "ref" too, so it could violate a unique index that's
    declared pre-deploy.
    """
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)
    books.add(*operations, stage=Stage.PRE_DEPLOY)
    books.add(
        migrations.RunSQL("CREATE UNIQUE INDEX one_ref ON shop_book (title, ref)"),
        stage=Stage.PRE_DEPLOY,
    )

    assert find_warnings(run("check_migrations"), "wrong-stage")


def make_migrations_for(books: Books, *steps: dict[str, Any]) -> None:
    """Run ``makemigrations`` once for each dictionary of changes to the models.

    "Book.ref" sets a field, or removes it if it's ``None``, and "Book" sets Meta
    options.
    """
    state = MigrationLoader(None).project_state()
    for step in steps:
        state = develop(books.project, state, step, disable_syzygy=False)


def has_index_on_title() -> bool:
    with connection.cursor() as cursor:
        found = connection.introspection.get_constraints(cursor, "shop_book")
    return any(each["columns"] == ["title"] for each in found.values())


@pytest.mark.parametrize(
    "old_schema",
    [
        pytest.param({"title": char(db_index=True)}, id="db_index"),
        pytest.param(
            {"options": {"indexes": [Index(fields=["title"], name="old")]}}, id="meta"
        ),
    ],
)
@pytest.mark.parametrize(
    "options",
    [
        pytest.param(
            {
                "constraints": [
                    UniqueConstraint(fields=["title", "ref"], name="one_ref")
                ]
            },
            id="constraint",
        ),
        pytest.param({"unique_together": {("ref", "title")}}, id="together"),
    ],
)
def test_replaced_index_is_kept_for_the_old_release(
    books: Books, options: dict[str, Any], old_schema: dict[str, Any]
) -> None:
    """One change replaces the index with a constraint on a new field.

    ``make_migrations_for()`` runs ``makemigrations`` once for each dictionary of
    changes to Book's fields and Meta options.
    """
    books.deploy(**old_schema)
    books.insert(title="a")
    before = schema()
    make_migrations_for(
        books,
        {
            "Book.ref": char(null=True),
            "Book.title": char(),
            "Book": {"indexes": [], **options},
        },
    )

    output = migrate("--pre-deploy")

    assert not find_warnings(output, "wrong-stage")
    assert has_index_on_title()
    assert_only_new_duplicates_are_rejected()

    execute("DELETE FROM shop_book WHERE id > 1")
    migrate()
    books.assert_same_as_django()
    assert not has_index_on_title()

    migrate("--pre-deploy", "--rollback-to", old_release())
    migrate("--rollback-to", old_release())
    assert schema() == before


@pytest.mark.parametrize(
    "old_schema",
    [
        pytest.param({"title": char(db_index=True)}, id="db_index"),
        pytest.param(
            {"options": {"indexes": [Index(fields=["title"], name="old")]}}, id="meta"
        ),
    ],
)
@pytest.mark.parametrize(
    "options",
    [
        pytest.param(
            {
                "constraints": [
                    UniqueConstraint(fields=["title", "ref"], name="one_ref")
                ]
            },
            id="constraint",
        ),
        pytest.param({"unique_together": {("ref", "title")}}, id="together"),
    ],
)
def test_replaced_index_that_is_removed_early_causes_a_warning(
    books: Books, options: dict[str, Any], old_schema: dict[str, Any]
) -> None:
    """The second ``makemigrations`` can't tell that the field is new.

    It puts the index's removal and the constraint in one file, which runs pre-deploy.

    ``make_migrations_for()`` runs ``makemigrations`` once for each dictionary of
    changes to Book's fields and Meta options.
    """
    books.deploy(**old_schema)
    books.insert(title="a")
    before = schema()
    make_migrations_for(
        books,
        {"Book.ref": char(null=True)},
        {"Book.title": char(), "Book": {"indexes": [], **options}},
    )

    output = migrate("--pre-deploy")

    assert find_warnings(output, "wrong-stage")
    assert not has_index_on_title()
    assert_only_new_duplicates_are_rejected()

    execute("DELETE FROM shop_book WHERE id > 1")
    migrate()
    books.assert_same_as_django()
    assert not has_index_on_title()

    migrate("--pre-deploy", "--rollback-to", old_release())
    migrate("--rollback-to", old_release())
    assert schema() == before


def test_replaced_index_is_kept_if_a_later_migration_widens_its_field(
    books: Books,
) -> None:
    """The constraint is on existing fields, so it and the index's removal wait.

    ``make_migrations_for()`` runs ``makemigrations`` once for each dictionary of
    changes to Book's fields and Meta options.
    """
    books.deploy(title=char(db_index=True), ref=char(null=True))
    options = {
        "constraints": [UniqueConstraint(fields=["title", "ref"], name="one_ref")]
    }
    make_migrations_for(
        books, {"Book.title": char(), "Book": options}, {"Book.title": char(200)}
    )

    migrate("--pre-deploy")
    assert has_index_on_title()
    migrate()

    books.assert_same_as_django()


def test_constraint_is_added_pre_deploy_even_if_an_old_field_is_shortened(
    books: Books,
) -> None:
    """One run of ``makemigrations`` shortens "title", which has to wait, and adds "ref"
    with a constraint. The constraint is already enforced after the pre-deploy stage.
    """
    books.deploy(note=IntegerField(null=True))
    books.insert(title="a", note=None)
    options = {
        "constraints": [UniqueConstraint(fields=["title", "ref"], name="one_ref")]
    }
    make_migrations_for(
        books, {"Book.title": char(5), "Book.ref": char(null=True), "Book": options}
    )

    migrate("--pre-deploy")

    assert_only_new_duplicates_are_rejected()


def test_index_gives_way_to_a_constraint_of_the_same_name(books: Books) -> None:
    """The index has to be removed first, so the warning doesn't suggest moving that.

    ``make_migrations_for()`` runs ``makemigrations`` once for each dictionary of
    changes to Book's fields and Meta options.
    """
    books.deploy(options={"indexes": [Index(fields=["title"], name="one_ref")]})
    options = {
        "indexes": [],
        "constraints": [UniqueConstraint(fields=["title", "ref"], name="one_ref")],
    }
    make_migrations_for(books, {"Book.ref": char(null=True)}, {"Book": options})

    [warning] = find_warnings(migrate("--pre-deploy"), "wrong-stage")

    assert "Move this operation" not in warning
    assert_only_new_duplicates_are_rejected()


@pytest.mark.parametrize(
    "options",
    [
        {"constraints": [UniqueConstraint(fields=["title"], name="one_ref")]},
        {"unique_together": {("title",)}},
        pytest.param(
            {
                "constraints": [
                    UniqueConstraint(
                        fields=["title"], name="one_ref", condition=Q(ref="1")
                    )
                ]
            },
            marks=only_postgresql,
        ),
    ],
)
def test_removal_of_an_index_spares_the_constraint_on_its_column(
    books: Books, options: dict[str, Any]
) -> None:
    """Removing db_index from "title" mustn't also drop its new unique constraint.

    ``make_migrations_for()`` runs ``makemigrations`` once for each dictionary of
    changes to Book's fields and Meta options.
    """
    books.deploy(title=char(db_index=True))
    make_migrations_for(
        books, {"Book.ref": char(null=True)}, {"Book.title": char(), "Book": options}
    )

    migrate("--pre-deploy")
    migrate()
    execute("INSERT INTO shop_book (title, ref) VALUES ('a', '1')")
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title, ref) VALUES ('a', '1')")


def test_early_removal_of_an_index_is_moved_as_advised(books: Books) -> None:
    """0003 runs pre-deploy for its constraint, so the old release would lose its index.
    Moving the removal to a later migration keeps the index during the rollout.
    """
    books.deploy(options={"indexes": [Index(fields=["title"], name="old")]})
    removal = migrations.RemoveIndex("book", "old")
    addition = migrations.AlterUniqueTogether("book", {("ref", "title")})
    books.add(migrations.AddField("book", "ref", char(null=True)))
    books.add(removal, addition)

    for output in (run("check_migrations"), migrate("--pre-deploy", "--plan")):
        [warning] = find_warnings(output, "wrong-stage")
        assert "its own migration, after this one" in warning
        assert "# syzygy: ignore[wrong-stage]" in warning
        assert "will lose an index" in warning.splitlines()[0]

    books.correct(addition)
    books.add(removal)
    assert not find_warnings(migrate("--pre-deploy"))
    assert has_index_on_title()
    assert_only_new_duplicates_are_rejected()


def test_early_removal_of_an_index_is_accepted_as_advised(books: Books) -> None:
    books.deploy(options={"indexes": [Index(fields=["title"], name="old")]})
    field = "models.CharField(max_length=20, null=True)"
    removal = 'migrations.RemoveIndex("book", "old")'
    addition = 'migrations.AlterUniqueTogether("book", {("ref", "title")})'
    write(books, 2, f'migrations.AddField("book", "ref", {field})')
    write(books, 3, f"{removal}, {addition}")

    for output in (run("check_migrations"), migrate("--pre-deploy", "--plan")):
        [warning] = find_warnings(output, "wrong-stage")
        assert "its own migration, after this one" in warning
        assert "# syzygy: ignore[wrong-stage]" in warning
        assert "will lose an index" in warning.splitlines()[0]

    write(books, 3, f"\n# syzygy: ignore[wrong-stage]\n{removal}, {addition}")
    assert not find_warnings(migrate("--pre-deploy"))
    assert not has_index_on_title()
    assert_only_new_duplicates_are_rejected()


ADD_REF_AND_UNIQUE_TITLE_WHERE_REF_IS_1: dict[str, Any] = {
    "Book.ref": char(null=True),
    "Book": {
        "constraints": [
            UniqueConstraint(fields=["title"], name="one_ref", condition=Q(ref="1"))
        ]
    },
}


@only_postgresql
@pytest.mark.parametrize(
    "steps",
    [
        [
            {
                "Book.title": char(),
                "Book.note": None,
                **ADD_REF_AND_UNIQUE_TITLE_WHERE_REF_IS_1,
            }
        ],
        [
            {"Book.title": char(5, db_index=True)},
            ADD_REF_AND_UNIQUE_TITLE_WHERE_REF_IS_1,
        ],
    ],
    ids=["one-run", "index-stays"],
)
def test_early_partial_constraint_outlasts_the_index_of_its_column(
    books: Books, steps: list[dict[str, Any]]
) -> None:
    """The constraint holds after both stages, even though "title" is altered too.

    ``make_migrations_for()`` runs ``makemigrations`` once for each dictionary of
    changes to Book's fields and Meta options.
    """
    books.deploy(title=char(db_index=True), note=IntegerField(null=True))
    make_migrations_for(books, *steps)

    for arguments in ["--pre-deploy"], []:
        migrate(*arguments)
        assert_only_new_duplicates_are_rejected()
        execute("DELETE FROM shop_book")

    books.assert_same_as_django()


@only_postgresql
@pytest.mark.parametrize("more", [{}, {"Book.note": None}], ids=["alone", "with-drop"])
def test_partial_constraint_waits_for_a_postponed_removal_as_advised(
    books: Books, more: dict[str, Any]
) -> None:
    """The postponed removal of db_index would drop the constraint, so it goes first.

    ``make_migrations_for()`` runs ``makemigrations`` once for each dictionary of
    changes to Book's fields and Meta options.
    """
    books.deploy(title=char(db_index=True), note=IntegerField(null=True))
    make_migrations_for(
        books, {"Book.title": char(), **more}, ADD_REF_AND_UNIQUE_TITLE_WHERE_REF_IS_1
    )

    assert "in an earlier release" in run("migrate", "--pre-deploy", status=1)
    assert applied() == ["0001"]

    migrate("shop", "0002")
    migrate("--pre-deploy")
    migrate()
    assert_only_new_duplicates_are_rejected()


@only_postgresql
@pytest.mark.parametrize(
    ("key", "keeps_index"),
    [(Lower("title"), True), (F("title"), False), (F("title").desc(), False)],
)
def test_only_a_constraint_on_the_plain_column_takes_its_index_away(
    books: Books, key: Any, keeps_index: bool
) -> None:
    """Django drops a constraint on the plain column along with db_index.

    So the index is removed early, with a warning, unless the constraint is on an
    expression.

    In either case, something still indexes "title" during the rollout: the old index or
    the new constraint.
    """
    books.deploy(title=char(db_index=True))
    constraint = UniqueConstraint(key, name="one_ref", condition=Q(ref="1"))
    options = {"constraints": [constraint]}
    make_migrations_for(
        books, {"Book.title": char(), "Book.ref": char(null=True), "Book": options}
    )

    warnings = find_warnings(migrate("--pre-deploy"), "wrong-stage")

    assert bool(warnings) != keeps_index
    assert has_index_on_title()

    migrate()
    books.assert_same_as_django()
    assert_only_new_duplicates_are_rejected()


@only_postgresql
def test_late_removal_of_an_index_holds_back_no_other_constraint(books: Books) -> None:
    """ "title" loses its index and becomes NOT NULL after the rollout.

    The partial constraint on it has to wait, but the one on both fields doesn't.
    """
    books.deploy(title=char(db_index=True, null=True))
    partial = UniqueConstraint(fields=["title"], condition=Q(ref="2"), name="partial")
    options = {
        "constraints": [
            partial,
            UniqueConstraint(fields=["title", "ref"], name="one_ref"),
        ]
    }
    make_migrations_for(
        books,
        {"Book.title": char(default=""), "Book.ref": char(null=True), "Book": options},
    )
    books.project.accept_gaps()

    migrate("--pre-deploy")
    assert_only_new_duplicates_are_rejected()
    execute("DELETE FROM shop_book")
    migrate()

    books.assert_same_as_django()
