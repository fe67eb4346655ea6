"""Online DDL keeps the parameters of Django's statements, and their percent signs."""

import pytest
from django.db import migrations
from django.db.models import (
    CheckConstraint,
    DateTimeField,
    Field,
    Index,
    IntegerField,
    Q,
    TextField,
    UniqueConstraint,
)

from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.fields import char
from tests.support.interference import before_statement, press_ctrl_c
from tests.support.marks import only_postgresql, only_servers
from tests.support.planned import migrate_as_planned
from tests.support.sql import column

TEXT_WITH_PERCENT_SIGNS = "100% 'a' %s %% %(name)s"


@only_servers
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (IntegerField(null=True), char(50, default=TEXT_WITH_PERCENT_SIGNS)),
        # On MySQL, Django itself fails at the percent sign of this default.
        pytest.param(
            char(9, null=True),
            char(50, db_default=TEXT_WITH_PERCENT_SIGNS),
            marks=only_postgresql,
        ),
        (TextField(null=True), TextField(default=TEXT_WITH_PERCENT_SIGNS)),
        # Without a default, Django sets "" in the same statement as NOT NULL.
        (char(9, null=True), char(9, blank=True)),
        (char(9, null=True), char(50, blank=True)),
    ],
    ids=["type", "db-default", "default", "blank", "blank-and-longer"],
)
def test_altered_column_is_the_same_as_with_django(
    books: Books, old: Field, new: Field
) -> None:
    """n becomes required on a large table, with a default that's a query parameter.

    Rewriting Django's statements to run online must not lose it or garble a "%" in it.
    """
    # A NULL can only be replaced if the new field has a default.
    has_default = new.has_default() or new.has_db_default()
    books.deploy("'a', 1", "'b', NULL" if has_default else "'b', 3", n=old)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "n", new))

    migrate_as_planned("--verbosity=0")

    books.assert_same_as_django()


@only_postgresql
def test_timestamp_becomes_required_without_a_scan_under_the_lock(books: Books) -> None:
    """The parameter is the current time, which differs each time."""
    books.deploy(at=DateTimeField(null=True))
    books.insert(title="a", at="2020-01-01 12:00Z")
    books.count_as_large()
    books.add(migrations.AlterField("Book", "at", DateTimeField(auto_now_add=True)))

    assert "Validating constraint at IS NOT NULL" in migrate()
    books.assert_same_as_django()


@only_postgresql
def test_percent_signs_stay_in_indexes_and_constraints(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    condition = Q(title__startswith="%") | ~Q(title=TEXT_WITH_PERCENT_SIGNS)
    unique = UniqueConstraint(fields=["title"], condition=condition, name="one")
    books.add(
        migrations.AddField(
            "Book", "code", char(50, default=TEXT_WITH_PERCENT_SIGNS, db_index=True)
        ),
        migrations.AddIndex(
            "Book", Index(fields=["code"], condition=condition, name="some")
        ),
        migrations.AddConstraint(
            "Book", CheckConstraint(condition=condition, name="fine")
        ),
        migrations.AddConstraint("Book", unique),
    )

    migrate_as_planned("--verbosity=0")

    books.assert_same_as_django()


@only_postgresql
def test_prebuilt_column_is_not_reused_with_another_default(books: Books) -> None:
    """The interrupted run has already added n, filled with the first default, 1."""
    books.deploy()
    books.insert(title="a")
    books.count_as_large()
    books.add(
        migrations.AddField("Book", "n", IntegerField(db_default=1, db_index=True))
    )
    with (
        before_statement("CREATE INDEX CONCURRENTLY", press_ctrl_c),
        pytest.raises(KeyboardInterrupt),
    ):
        migrate()

    books.correct(
        migrations.AddField("Book", "n", IntegerField(db_default=22, db_index=True))
    )
    migrate()

    assert column("n") == [22]
