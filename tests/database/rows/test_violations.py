"""``migrate --pre-deploy`` counts the rows that violate a postponed constraint."""

from django.db import migrations as m
from django.db.models import CheckConstraint, IntegerField, Q, UniqueConstraint
from django.db.models.functions import Lower

from tests.support.books import Books, migrate, only_postgresql
from tests.support.fields import char


def test_fields_may_have_any_name(books: Books) -> None:
    rows = "'long', 1, 1, 0", "'b', 1, 1, 1"
    books.deploy(
        *rows, length=IntegerField(), count=IntegerField(), holds=IntegerField()
    )
    positive = CheckConstraint(condition=Q(holds__gt=0), name="positive")
    books.add(
        m.AlterField("Book", "title", char(2)),
        m.AlterField("Book", "count", IntegerField(unique=True)),
        m.AddConstraint("Book", positive),
    )
    output = migrate("--pre-deploy")
    assert "Values too long for title in shop_book: 1." in output
    assert "Duplicates of count in shop_book: 1." in output
    assert "Rows violating positive in shop_book: 1." in output


@only_postgresql
def test_duplicates_of_expressions_and_of_nulls_are_counted(books: Books) -> None:
    books.deploy("'a', NULL", "'A', NULL", n=IntegerField(null=True))
    constraints = [
        UniqueConstraint(Lower("title").desc(), name="any_case"),
        UniqueConstraint(fields=["n"], nulls_distinct=False, name="one_null"),
        UniqueConstraint(fields=["n"], name="many_nulls"),
    ]
    books.add(*(m.AddConstraint("Book", constraint) for constraint in constraints))
    output = migrate("--pre-deploy")
    assert "Duplicates violating any_case in shop_book: 1." in output
    assert "Duplicates violating one_null in shop_book: 1." in output
    assert "violating many_nulls" not in output
