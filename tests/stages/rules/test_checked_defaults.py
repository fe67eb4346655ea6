"""A new field can share a file with a check constraint that its default satisfies."""

from decimal import Decimal
from typing import Any

import pytest
from django.db import IntegrityError, migrations
from django.db.models import (
    BooleanField,
    CheckConstraint,
    F,
    Field,
    IntegerField,
    Q,
    TextField,
)

from tests.support.books import Books
from tests.support.commands import migrate, refusal, run
from tests.support.diagnostics import find_codes
from tests.support.fields import char, money
from tests.support.rollbacks import old_release
from tests.support.sql import applied, column, execute

OLD_INSERT = "INSERT INTO shop_book (title) VALUES ('old')"


def five() -> int:
    return 5


class DoubledField(IntegerField):
    def get_prep_value(self, value: Any) -> Any:
        return value and value * 2


def add_check(condition: Q) -> migrations.AddConstraint:
    return migrations.AddConstraint(
        "Book", CheckConstraint(condition=condition, name="valid")
    )


@pytest.mark.parametrize(
    ("field", "condition", "invalid"),
    [
        (IntegerField(default=3), Q(extra__range=(1, 5)), "9"),
        (IntegerField(default=0), Q(extra__gte=0) & ~Q(extra__in=[1, 2]), "2"),
        (IntegerField(default=0, db_default=1), Q(extra__gt=0), "0"),
        (IntegerField(default=1, null=True), Q(extra__isnull=False), "NULL"),
        (BooleanField(default=False), ~Q(extra=True), "TRUE"),
        (money(5, 2, default=0), Q(extra__gte=0), "-1"),
        (char(default="new"), Q(extra__in=["new", "sent"]), "'lost'"),
        (TextField(blank=True), Q(extra="") | Q(extra__gt="m"), "'a'"),
    ],
    ids=["range", "not", "db_default", "null", "flag", "decimal", "choice", "blank"],
)
def test_check_that_the_default_satisfies_is_added_before_the_rollout(
    books: Books, field: Field, condition: Q, invalid: str
) -> None:
    books.deploy("'Emma'")
    books.add(migrations.AddField("Book", "extra", field), add_check(condition))
    run("check", "--tag=syzygy")

    migrate("--pre-deploy")
    execute(OLD_INSERT)
    with pytest.raises(IntegrityError):
        execute(f"UPDATE shop_book SET extra = {invalid}")
    migrate()

    first, second = column("extra")
    assert first == second


@pytest.mark.parametrize(
    ("field", "condition"),
    [
        pytest.param(IntegerField(default=0), Q(extra__gte=1), id="violated"),
        pytest.param(IntegerField(default=0), ~Q(extra=0), id="negated"),
        pytest.param(
            IntegerField(default=1, db_default=0), Q(extra=1), id="db_default"
        ),
        pytest.param(IntegerField(default=1), Q(extra__isnull=True), id="not null"),
        pytest.param(IntegerField(default=five), Q(extra__gte=1), id="callable"),
        pytest.param(IntegerField(default=1), Q(extra__lte=F("pages")), id="F"),
        pytest.param(IntegerField(default=0), Q(extra=0) | Q(pages=1), id="old column"),
        pytest.param(DoubledField(default=3), Q(extra__lt=5), id="custom"),
        pytest.param(
            IntegerField(default=1, null=True, unique=True),
            Q(extra__isnull=False),
            id="unique",
        ),
        pytest.param(
            money(5, 2, default=Decimal("0.001")), Q(extra__gt=0), id="rounded"
        ),
        pytest.param(char(default="New"), ~Q(extra="new"), id="collation"),
        pytest.param(char(default="a"), Q(extra__gt="B"), id="order"),
        pytest.param(char(default="ab"), Q(extra__in="ab"), id="letters"),
    ],
)
def test_check_that_the_old_release_may_violate_needs_its_own_file(
    books: Books, field: Field, condition: Q
) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.add(migrations.AddField("Book", "extra", field), add_check(condition))

    assert "ambiguous-stage" in find_codes(refusal(), "error")


@pytest.mark.parametrize(
    "later",
    [
        migrations.AlterField("Book", "extra", IntegerField(db_default=0)),
        migrations.AlterField("Book", "extra", IntegerField(default=0)),
        migrations.RunSQL("ALTER TABLE shop_book ALTER extra SET DEFAULT 0", ""),
    ],
    ids=["db_default", "default", "sql"],
)
def test_later_change_of_the_default_counts(books: Books, later: Any) -> None:
    books.deploy()
    addition = migrations.AddField("Book", "extra", IntegerField(default=5))
    books.add(addition, add_check(Q(extra__gte=1)))
    books.add(later)

    assert "ambiguous-stage" in find_codes(refusal(), "error")


@pytest.mark.parametrize("preserve_default", [True, False])
@pytest.mark.parametrize("is_finished", [True, False])
def test_old_release_satisfies_the_check_during_a_rollback(
    books: Books, preserve_default: bool, is_finished: bool
) -> None:
    books.deploy("'Emma'")
    field = IntegerField(default=5)
    addition = migrations.AddField("Book", "extra", field, preserve_default)
    books.add(addition, add_check(Q(extra__gte=1)))
    migrate("--pre-deploy")
    if is_finished:
        migrate()
    release = old_release()

    migrate("--pre-deploy", "--rollback-to", release)
    execute(OLD_INSERT)
    migrate("--rollback-to", release)

    assert applied() == ["0001"]
    assert column("title") == ["Emma", "old"]
