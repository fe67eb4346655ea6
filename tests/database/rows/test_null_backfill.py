"""When a large table's column becomes required, its NULLs are replaced in batches.

The batches can't be rolled back, so they don't run if the migration is going to fail.
"""

import re
from decimal import Decimal
from typing import Any

import pytest
from django.contrib.postgres.constraints import ExclusionConstraint
from django.core.management import CommandError
from django.db import OperationalError, connection, migrations
from django.db.models import (
    CASCADE,
    BigIntegerField,
    CheckConstraint,
    DecimalField,
    F,
    ForeignKey,
    Func,
    GeneratedField,
    Index,
    IntegerField,
    JSONField,
    PositiveIntegerField,
    Q,
    UniqueConstraint,
)
from django.db.models.functions import Abs

from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import refused_with
from tests.support.fields import char
from tests.support.marks import only_postgresql, only_servers
from tests.support.sql import applied, column, execute

pytestmark = only_servers


@pytest.mark.parametrize(
    "operations",
    [
        [migrations.AlterField("Book", "n", IntegerField(default=7, unique=True))],
        [
            migrations.AlterField("Book", "n", IntegerField(default=7)),
            migrations.AlterUniqueTogether("Book", {("title", "n")}),
        ],
        [
            migrations.AlterField("Book", "n", IntegerField(default=7)),
            migrations.AddConstraint(
                "Book", UniqueConstraint(fields=["title"], condition=Q(n=7), name="one")
            ),
        ],
        [
            migrations.AlterField("Book", "n", IntegerField(default=7)),
            migrations.AddConstraint(
                "Book", UniqueConstraint(Abs("n").desc(), name="one")
            ),
        ],
        [
            migrations.AlterField("Book", "n", IntegerField(default=7)),
            migrations.AddConstraint(
                "Book", CheckConstraint(condition=Q(n__lt=F("n") * 0 + 5), name="small")
            ),
        ],
    ],
    ids=[
        "unique-field",
        "unique-together",
        "unique-condition",
        "unique-expression",
        "check",
    ],
)
def test_nulls_stay_if_a_new_constraint_would_reject_the_default(
    books: Books, operations: list[Any]
) -> None:
    """Replacing both NULLs with 7 would violate the uniqueness, or the check that "n"
    is below 5. Batches can't be rolled back, so this must be found before the first.
    """
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    books.insert(title="a", n=None)
    books.insert(title="b", n=1)
    books.count_as_large()
    books.add(*operations)

    with pytest.raises(
        CommandError, match=r"Replacing the NULLs in shop_book\.n .* would violate"
    ):
        migrate()

    assert column("n") == [None, None, 1]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (IntegerField(null=True, unique=True), IntegerField(default=7, unique=True)),
        (PositiveIntegerField(null=True), PositiveIntegerField(default=-7)),
        (
            ForeignKey("shop.Book", CASCADE, null=True, db_column="n"),
            ForeignKey("shop.Book", CASCADE, default=7, db_column="n"),
        ),
    ],
    ids=["unique", "positive", "foreign-key"],
)
def test_nulls_stay_if_the_field_rejects_its_default(
    books: Books, old: Any, new: Any
) -> None:
    """The default can't fill both NULLs: 7 wouldn't be unique, -7 isn't positive, and
    there's no book 7 to refer to.
    """
    books.deploy(n=old)
    books.insert(title="a", n=None)
    books.insert(title="a", n=None)
    books.insert(title="b", n=1)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "n", new))

    with pytest.raises(CommandError, match="would violate"):
        migrate()

    assert column("n") == [None, None, 1]


@only_postgresql
def test_nulls_are_replaced_after_a_partial_unique_constraint_is_gone(
    books: Books,
) -> None:
    """The old constraint would reject a second "". Django drops it with DROP INDEX."""
    old = UniqueConstraint(fields=["code"], condition=Q(code__isnull=False), name="old")
    new = UniqueConstraint(fields=["code"], condition=~Q(code=""), name="new")
    books.deploy(code=char(null=True), options={"constraints": [old]})
    books.insert(title="a", code=None)
    books.insert(title="b", code=None)
    books.count_as_large()
    books.add(
        migrations.RemoveConstraint("Book", "old"),
        migrations.AlterField("Book", "code", char(default="")),
        migrations.AddConstraint("Book", new),
    )

    migrate()

    assert column("code") == ["", ""]
    books.assert_same_as_django()


def test_nulls_are_replaced_after_a_unique_expression_is_gone(books: Books) -> None:
    if not connection.features.supports_expression_indexes:
        pytest.skip("This database doesn't have indexes on expressions.")
    unique = UniqueConstraint(Abs("n"), name="unique_n")
    books.deploy(n=IntegerField(null=True), options={"constraints": [unique]})
    books.insert(title="a", n=None)
    books.insert(title="b", n=None)
    books.count_as_large()
    books.add(
        migrations.RemoveConstraint("Book", "unique_n"),
        migrations.AlterField("Book", "n", IntegerField(default=7)),
    )

    migrate()

    assert column("n") == [7, 7]
    books.assert_same_as_django()


def test_nulls_are_replaced_in_batches_despite_a_removed_index(books: Books) -> None:
    index = Index(fields=["n"], name="by_n")
    books.deploy(n=IntegerField(null=True), options={"indexes": [index]})
    books.insert(title="a", n=None)
    books.insert(title="b", n=None)
    books.count_as_large()
    books.add(
        migrations.RemoveIndex("Book", "by_n"),
        migrations.AlterField("Book", "n", IntegerField(default=7)),
    )

    assert "Replacing the NULLs in shop_book.n" in migrate()

    books.assert_same_as_django()


@only_postgresql
def test_nulls_stay_if_a_constraint_on_another_column_fails(books: Books) -> None:
    """The duplicate titles doom the migration, so no NULL may be replaced for it."""
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    books.insert(title="a", n=None)
    books.insert(title="b", n=1)
    books.count_as_large()
    books.add(
        migrations.AlterField("Book", "n", IntegerField(default=7)),
        migrations.AddConstraint(
            "Book", UniqueConstraint(fields=["title"], name="one")
        ),
    )

    with pytest.raises(CommandError, match='"one"'):
        migrate()

    assert column("n") == [None, None, 1]


@only_postgresql
def test_nulls_stay_if_a_check_names_the_column_of_a_foreign_key(books: Books) -> None:
    books.deploy()
    books.insert(title="a")
    books.add(
        migrations.AddField(
            "Book", "sequel", ForeignKey("shop.Book", CASCADE, null=True)
        )
    )
    migrate()
    books.count_as_large()
    check = CheckConstraint(condition=Q(sequel_id__gt=1), name="later")
    books.add(
        migrations.AlterField(
            "Book", "sequel", ForeignKey("shop.Book", CASCADE, default=1)
        ),
        migrations.AddConstraint("Book", check),
    )

    with pytest.raises(CommandError, match="would violate later"):
        migrate()

    assert column("sequel_id") == [None]


@only_postgresql
def test_nulls_stay_if_an_exclusion_constraint_rejects_the_default(
    books: Books,
) -> None:
    """Both NULLs would become 7, and their ranges from 7 to 8 would overlap."""
    span = Func("n", F("n") + 1, function="int4range")
    apart = ExclusionConstraint(
        name="apart", expressions=[(span, "&&")], condition=Q(n__isnull=False)
    )
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    books.insert(title="a", n=None)
    books.insert(title="b", n=1)
    books.count_as_large()
    books.add(
        migrations.AlterField("Book", "n", IntegerField(default=7)),
        migrations.AddConstraint("Book", apart),
    )

    with pytest.raises(CommandError, match='"apart"'):
        migrate()

    assert column("n") == [None, None, 1]


@only_postgresql
def test_nulls_stay_if_a_constraint_on_a_new_column_fails(books: Books) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    books.insert(title="a", n=None)
    books.insert(title="b", n=1)
    books.count_as_large()
    books.add(
        migrations.AddField("Book", "k", IntegerField(default=1)),
        migrations.AlterField("Book", "n", IntegerField(default=7)),
        migrations.AddConstraint(
            "Book", UniqueConstraint(fields=["n", "k"], name="one")
        ),
    )

    with pytest.raises(CommandError, match='"one"'):
        migrate()

    assert column("n") == [None, None, 1]


@only_postgresql
def test_nulls_stay_if_another_operation_is_known_to_fail(books: Books) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    books.insert(title="a", n=None)
    books.insert(title="b", n=1)
    books.count_as_large()
    execute("CREATE VIEW titles AS SELECT title FROM shop_book")
    books.add(
        migrations.AlterField("Book", "n", IntegerField(default=7)),
        migrations.RemoveField("Book", "title"),
    )

    with refused_with("used-by-view"):
        migrate()

    assert column("n") == [None, None, 1]


def test_first_of_two_defaults_replaces_the_nulls(books: Books) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    books.insert(title="a", n=None)
    books.insert(title="b", n=1)
    books.count_as_large()
    books.add(
        migrations.AlterField("Book", "n", IntegerField(default=7)),
        migrations.AlterField("Book", "n", IntegerField(null=True)),
        migrations.AlterField("Book", "n", IntegerField(default=8)),
    )

    migrate()

    assert column("n") == [7, 7, 1]


def test_constraint_that_only_holds_after_the_backfill_is_accepted(
    books: Books,
) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    books.insert(title="a", n=None)
    books.insert(title="b", n=1)
    books.count_as_large()
    books.add(
        migrations.AlterField("Book", "n", IntegerField(default=7)),
        migrations.AddConstraint(
            "Book", CheckConstraint(condition=Q(n__isnull=False), name="known")
        ),
    )

    assert "Replacing the NULLs in shop_book.n... OK" in migrate()

    books.assert_same_as_django()


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (char(1, null=True), char(9, default="too long")),
        (
            DecimalField(max_digits=4, decimal_places=1, null=True),
            DecimalField(max_digits=6, decimal_places=3, default=Decimal("1.234")),
        ),
        (IntegerField(null=True, unique=True), IntegerField(default=7)),
        (IntegerField(null=True), BigIntegerField(default=10**10)),
    ],
    ids=["longer", "more-places", "no-longer-unique", "larger"],
)
def test_default_that_needs_the_altered_column_is_written_afterward(
    books: Books, old: Any, new: Any
) -> None:
    """The old column can't store the default, so the NULLs aren't replaced early."""
    books.deploy(n=old)
    books.insert(title="a", n=None)
    books.insert(title="a", n=None)
    books.insert(title="b", n=1)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "n", new))

    assert "Replacing the NULLs" not in migrate()

    books.assert_same_as_django()


def test_failure_after_the_backfill_says_how_many_rows_were_changed(
    books: Books,
) -> None:
    def fail_to_disallow_null(run: Any, sql: str, *args: Any) -> Any:
        if re.search(r"(SET|MODIFY `n` integer) NOT NULL", sql):
            raise OperationalError("No space left on device")
        return run(sql, *args)

    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    books.insert(title="a", n=None)
    books.insert(title="b", n=1)
    books.count_as_large()
    books.add(migrations.AlterField("Book", "n", IntegerField(default=7)))
    note = "replaced with the default in 2 rows of"

    with (
        connection.execute_wrapper(fail_to_disallow_null),
        pytest.raises(CommandError, match=note),
    ):
        migrate()

    assert applied() == ["0001"]
    assert column("n") == [7, 7, 1]


@only_postgresql
def test_nulls_stay_if_a_generated_column_would_violate_a_constraint(
    books: Books,
) -> None:
    books.deploy(n=IntegerField(null=True))
    books.insert(title="a", n=None)
    books.insert(title="a", n=None)
    books.insert(title="b", n=1)
    following = GeneratedField(
        expression=F("n") + 1, output_field=IntegerField(), db_persist=True
    )
    books.add(migrations.AddField("Book", "following", following))
    books.count_as_large()
    books.add(
        migrations.AlterField("Book", "n", IntegerField(default=7)),
        migrations.AddConstraint(
            "Book", UniqueConstraint(fields=["following"], name="one")
        ),
    )

    with pytest.raises(CommandError, match='"one"'):
        migrate()

    assert column("n") == [None, None, 1]


def test_json_default_may_satisfy_a_check(books: Books) -> None:
    books.deploy(n=JSONField(null=True))
    books.insert(title="a", n=None)
    books.count_as_large()
    empty = CheckConstraint(condition=Q(n={}), name="empty")
    books.add(
        migrations.AlterField("Book", "n", JSONField(default=dict)),
        migrations.AddConstraint("Book", empty),
    )

    migrate()

    books.assert_same_as_django()
