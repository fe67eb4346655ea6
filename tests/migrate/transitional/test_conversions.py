"""``ConvertFields`` keeps the old and new fields in sync while both releases write.

``both.old`` and ``both.new`` are the ``Product`` managers of the two releases.
"""

from datetime import date
from decimal import Decimal
from typing import Any
from unittest.mock import patch

import pytest
from django.core.management import CommandError
from django.db import connection, connections, migrations
from django.db.models import (
    CASCADE,
    BooleanField,
    Case,
    CharField,
    CompositePrimaryKey,
    DateField,
    DecimalField,
    F,
    Field,
    ForeignKey,
    GeneratedField,
    IntegerField,
    UniqueConstraint,
    Value,
    When,
)
from django.db.models.functions import (
    Cast,
    Coalesce,
    Concat,
    Left,
    NullIf,
    Round,
    StrIndex,
    Substr,
)

from syzygy.database.rows.conversions import Conversion
from syzygy.operations import ConvertFields
from tests.support.both_releases import BothReleases, values
from tests.support.changes import Amount, Unit, develop
from tests.support.commands import migrate, migrate_accepting_loss
from tests.support.diagnostics import refused_with
from tests.support.fields import char, money
from tests.support.kills import run_killed
from tests.support.postgresql import run_copy
from tests.support.project import Project
from tests.support.rollbacks import old_release
from tests.support.schema import snapshot
from tests.support.sql import execute


@pytest.fixture(autouse=True)
def _few_apps(settings: Any, database: None) -> None:
    settings.INSTALLED_APPS = ["syzygy", "tests.shop", "tests.press"]


def fail_if_an_amount_is_null(apps: Any, editor: Any) -> None:
    """Raise an error unless every row has been converted."""
    # Avoid "assert", which would make Syzygy trace pytest's own code.
    if None in values(apps.get_model("shop", "Product").objects, "amount"):
        raise AssertionError("A row isn't converted.")


CONVERT_PRICE_TO_DECIMAL_AMOUNT = [
    migrations.AddField("product", "amount", money(8, 2)),
    ConvertFields(
        "product", forwards={"amount": F("price")}, backwards={"price": Round("amount")}
    ),
    migrations.RemoveField("product", "price"),
]


def test_integer_becomes_a_decimal_while_both_releases_write(project: Project) -> None:
    both = BothReleases(
        project, {"price": IntegerField()}, rows=[{"price": 3}, {"price": 5}]
    )
    both.develop(
        migrations.AddField("product", "amount", money(8, 2)),
        ConvertFields("product", {"amount": F("price")}, {"price": Round("amount")}),
        migrations.RemoveField("product", "price"),
    )

    migrate("--pre-deploy")
    assert values(both.new, "amount") == [3, 5]

    both.old.create(price=7)
    both.new.create(amount="1.10")
    assert values(both.new, "amount") == [3, 5, 7, Decimal("1.10")]
    assert values(both.old, "price") == [3, 5, 7, 1]

    both.old.filter(pk=1).update(price=4)
    both.new.filter(pk=2).update(amount="5.60")
    for row in both.old.all():  # Saving an unchanged price must not round amount.
        row.save()
    assert values(both.new, "amount") == [4, Decimal("5.60"), 7, Decimal("1.10")]
    assert values(both.old, "price") == [4, 6, 7, 1]

    migrate("--pre-deploy")  # Running it again changes nothing.
    assert values(both.new, "amount") == [4, Decimal("5.60"), 7, Decimal("1.10")]

    migrate()
    both.assert_same_as_django()

    both.new.create(amount="2.60")
    assert values(both.new, "amount") == [
        4,
        Decimal("5.60"),
        7,
        Decimal("1.10"),
        Decimal("2.60"),
    ]

    migrate("--pre-deploy", "--rollback-to", old_release(1))
    assert values(both.old, "price") == [4, 6, 7, 1, 3]

    both.old.create(price=8)
    both.new.create(amount="8.80")
    assert values(both.new, "amount") == [
        4,
        Decimal("5.60"),
        7,
        Decimal("1.10"),
        Decimal("2.60"),
        8,
        Decimal("8.80"),
    ]
    assert values(both.old, "price") == [4, 6, 7, 1, 3, 8, 9]

    migrate_accepting_loss("--rollback-to", old_release(1))
    assert snapshot() == both.before

    both.old.create(price=1)
    assert values(both.old, "price") == [4, 6, 7, 1, 3, 8, 9, 1]


def test_field_is_split_in_two_and_merged_again(project: Project) -> None:
    space = Value(" ")
    split_name = {
        "first": Left("name", StrIndex("name", space) - 1),
        "last": Substr("name", StrIndex("name", space) + 1),
    }
    rows = [{"name": "Ada Lovelace"}, {"name": "Alan Mathison Turing"}]
    both = BothReleases(project, {"name": char(100)}, rows=rows)
    both.develop(
        migrations.AddField("product", "first", char(100)),
        migrations.AddField("product", "last", char(100)),
        ConvertFields("product", split_name, {"name": Concat("first", space, "last")}),
        migrations.RemoveField("product", "name"),
    )

    migrate("--pre-deploy")
    both.old.create(name="Grace Hopper")
    both.new.create(first="Edsger", last="Dijkstra")
    both.new.filter(pk=1).update(last="lovelace")  # Only the case changes.
    both.old.filter(pk=3).update(name="Grace M. Hopper")
    names = [
        ("Ada", "lovelace"),
        ("Alan", "Mathison Turing"),
        ("Grace", "M. Hopper"),
        ("Edsger", "Dijkstra"),
    ]
    assert values(both.new, "first", "last") == names
    assert values(both.old, "name") == list(map(" ".join, names))

    migrate()
    both.assert_same_as_django()

    migrate("--pre-deploy", "--rollback-to", old_release(1))
    both.old.create(name="Barbara Liskov")
    assert values(both.new, "first", "last") == [*names, ("Barbara", "Liskov")]
    assert values(both.old, "name") == [*map(" ".join, names), "Barbara Liskov"]

    migrate("--rollback-to", old_release(1))
    assert snapshot() == both.before


def test_case_expression_converts_numbers_to_text_and_back(project: Project) -> None:
    states = {1: "new", 2: "100% paid", 3: "it's \\ gone"}
    both = BothReleases(
        project, {"status": IntegerField()}, rows=[{"status": each} for each in states]
    )
    texts = [When(status=number, then=Value(text)) for number, text in states.items()]
    numbers = [When(state=text, then=Value(number)) for number, text in states.items()]
    both.develop(
        migrations.AddField("product", "state", char(100, db_index=True)),
        ConvertFields(
            "product",
            {"state": Case(*texts, default=Value("?"))},
            {"status": Case(*numbers, default=Value(0))},
        ),
        migrations.RemoveField("product", "status"),
    )

    migrate("--pre-deploy")
    both.old.bulk_create([both.old.model(status=n) for n in (3, 2)])
    both.new.bulk_create([both.new.model(state=text) for text in states.values()])
    assert values(both.new, "state") == [
        *states.values(),
        states[3],
        states[2],
        *states.values(),
    ]
    assert values(both.old, "status") == [1, 2, 3, 3, 2, 1, 2, 3]

    migrate()
    both.assert_same_as_django()

    migrate("--pre-deploy", "--rollback-to", old_release(1))
    assert values(both.old, "status") == [1, 2, 3, 3, 2, 1, 2, 3]

    migrate("--rollback-to", old_release(1))
    assert snapshot() == both.before


def test_both_releases_upsert_by_their_own_unique_field(project: Project) -> None:
    """A unique field is converted to a unique one, so both releases find their rows."""
    old = {"number": IntegerField(unique=True), "stock": IntegerField()}
    both = BothReleases(
        project, old, rows=[{"number": 1, "stock": 10}, {"number": 2, "stock": 20}]
    )
    both.develop(
        migrations.AddField("product", "code", char(100, unique=True)),
        ConvertFields(
            "product",
            {"code": Concat(Value("P"), "number", output_field=CharField())},
            {"number": Cast(Substr("code", 2), IntegerField())},
        ),
        migrations.RemoveField("product", "number"),
    )

    migrate("--pre-deploy")

    def upsert(manager: Any, unique_field: str, *rows: dict[str, Any]) -> None:
        manager.bulk_create(
            [manager.model(**row) for row in rows],
            update_conflicts=True,
            update_fields=["stock"],
            unique_fields=None if connection.vendor == "mysql" else [unique_field],
        )

    upsert(both.old, "number", {"number": 1, "stock": 11}, {"number": 3, "stock": 30})
    upsert(both.new, "code", {"code": "P2", "stock": 22}, {"code": "P4", "stock": 40})
    assert sorted(both.new.values_list("code", "stock")) == [
        ("P1", 11),
        ("P2", 22),
        ("P3", 30),
        ("P4", 40),
    ]
    assert sorted(both.old.values_list("number", "stock")) == [
        (1, 11),
        (2, 22),
        (3, 30),
        (4, 40),
    ]

    migrate()
    both.assert_same_as_django()
    migrate("--pre-deploy", "--rollback-to", old_release(1))
    migrate("--rollback-to", old_release(1))
    assert snapshot() == both.before
    assert sorted(both.old.values_list("number", "stock")) == [
        (1, 11),
        (2, 22),
        (3, 30),
        (4, 40),
    ]


def test_required_field_is_converted_to_a_required_one(project: Project) -> None:
    rows = [{"price": 0}, {"price": 3}]
    both = BothReleases(project, {"price": IntegerField()}, rows=rows)
    both.develop(
        migrations.AddField("product", "amount", money(8, 2)),
        ConvertFields(
            "product",
            forwards={"amount": Coalesce(F("price"), 0)},
            backwards={"price": Coalesce(Round("amount"), 0)},
        ),
        migrations.RemoveField("product", "price"),
    )

    migrate("--pre-deploy")
    assert values(both.new, "amount") == [0, 3]

    both.old.all().delete()
    both.new.create(amount=4)
    both.old.create(price=5)
    migrate()
    both.assert_same_as_django()

    migrate("--pre-deploy", "--rollback-to", old_release(1))
    assert None not in values(both.old, "price")

    migrate("--rollback-to", old_release(1))
    assert snapshot() == both.before


def test_null_in_the_old_field_is_zero_in_a_required_new_one(project: Project) -> None:
    rows = [{"price": 0}, {"price": 3}, {"price": None}]
    both = BothReleases(project, {"price": IntegerField(null=True)}, rows=rows)
    both.develop(
        migrations.AddField("product", "amount", money(8, 2)),
        ConvertFields(
            "product",
            forwards={"amount": Coalesce(F("price"), 0)},
            backwards={"price": Round("amount")},
        ),
        migrations.RemoveField("product", "price"),
    )
    project.ignore("lossy-conversion")

    migrate("--pre-deploy")
    both.old.create(price=None)
    assert values(both.new, "amount") == [0, 3, 0, 0]

    both.old.all().delete()
    both.new.create(amount=4)
    both.old.create(price=5)
    migrate()
    both.assert_same_as_django()

    migrate("--pre-deploy", "--rollback-to", old_release(1))
    migrate("--rollback-to", old_release(1))
    assert snapshot() == both.before


def test_null_in_the_new_field_is_zero_in_a_required_old_one(project: Project) -> None:
    rows = [{"price": 0}, {"price": 3}]
    both = BothReleases(project, {"price": IntegerField()}, rows=rows)
    both.develop(
        migrations.AddField("product", "amount", money(8, 2, null=True)),
        ConvertFields(
            "product",
            forwards={"amount": F("price")},
            backwards={"price": Coalesce(Round("amount"), 0)},
        ),
        migrations.RemoveField("product", "price"),
    )

    migrate("--pre-deploy")
    assert values(both.new, "amount") == [0, 3]

    both.old.all().delete()
    both.new.create(amount=4)
    both.old.create(price=5)
    both.new.create(amount=None)
    both.new.filter(amount=4).update(amount=None)
    migrate("--pre-deploy")  # Neither this nor saving the rows replaces a NULL.
    for row in [*both.old.all(), *both.new.all()]:
        row.save()
    assert values(both.new, "amount") == [None, 5, None]
    assert values(both.old, "price") == [0, 5, 0]

    migrate()
    both.assert_same_as_django()
    assert values(both.new, "amount") == [None, 5, None]

    migrate("--pre-deploy", "--rollback-to", old_release(1))
    assert None not in values(both.old, "price")

    migrate_accepting_loss("--rollback-to", old_release(1))
    assert snapshot() == both.before


def test_null_is_kept_if_both_fields_are_nullable(project: Project) -> None:
    rows = [{"price": 0}, {"price": 3}, {"price": None}]
    both = BothReleases(project, {"price": IntegerField(null=True)}, rows=rows)
    both.develop(
        migrations.AddField("product", "amount", money(8, 2, null=True)),
        ConvertFields(
            "product",
            forwards={"amount": F("price")},
            backwards={"price": Round("amount")},
        ),
        migrations.RemoveField("product", "price"),
    )

    migrate("--pre-deploy")
    both.old.create(price=None)
    assert values(both.new, "amount") == [0, 3, None, None]

    both.old.all().delete()
    both.new.create(amount=4)
    both.old.create(price=5)
    both.new.create(amount=None)
    both.new.filter(amount=4).update(amount=None)
    migrate("--pre-deploy")  # Neither this nor saving the rows replaces a NULL.
    for row in [*both.old.all(), *both.new.all()]:
        row.save()
    assert values(both.new, "amount") == [None, 5, None]
    assert values(both.old, "price") == [None, 5, None]

    migrate()
    both.assert_same_as_django()
    assert values(both.new, "amount") == [None, 5, None]

    migrate("--pre-deploy", "--rollback-to", old_release(1))
    migrate("--rollback-to", old_release(1))
    assert snapshot() == both.before


@pytest.mark.slow
@pytest.mark.parametrize(
    "later_migrations",
    [
        pytest.param(
            [
                [
                    migrations.AddConstraint(
                        "product", UniqueConstraint(fields=["amount"], name="only")
                    )
                ]
            ],
            id="unique",
        ),
        pytest.param(
            [
                [
                    migrations.RunPython(
                        fail_if_an_amount_is_null, migrations.RunPython.noop
                    )
                ]
            ],
            id="code",
        ),
        pytest.param(
            [
                [migrations.RemoveField("product", "size")],
                [migrations.AddField("product", "more", IntegerField(default=3))],
            ],
            id="other-fields",
        ),
        pytest.param(
            [
                [
                    migrations.AlterField(
                        "product",
                        "amount",
                        DecimalField(max_digits=12, decimal_places=2),
                    )
                ]
            ],
            id="larger",
        ),
        pytest.param(
            [
                [
                    migrations.AlterModelTable("product", "shop_product"),
                    migrations.RenameModel("Product", "Item"),
                ]
            ],
            id="model",
        ),
    ],
)
def test_conversion_is_deployed_together_with_later_migrations(
    project: Project, later_migrations: list[list[Any]]
) -> None:
    """Product.price, an integer, is converted to a decimal field, amount.

    Each inner list is one more migration of the same release. The old release's writes
    must still be converted, and survive a rollback.
    """
    fields = {"price": IntegerField(), "size": IntegerField(default=2)}
    both = BothReleases(project, fields, rows=[{"price": 3}, {"price": 5}])
    both.develop(*CONVERT_PRICE_TO_DECIMAL_AMOUNT)
    new = both.new  # Keep this manager, since the model may be renamed.
    for operations in later_migrations:
        both.state = develop(project, both.state, operations)

    migrate("--pre-deploy")
    both.old.create(price=7)
    assert values(new, "amount") == [3, 5, 7]

    migrate()
    both.assert_same_as_django()

    migrate("--pre-deploy", "--rollback-to", old_release(1))
    both.old.create(price=8)
    migrate("--rollback-to", old_release(1))
    assert snapshot() == both.before
    assert values(both.old, "price") == [3, 5, 7, 8]


def test_table_with_a_composite_primary_key_is_converted(project: Project) -> None:
    key = {
        "pk": CompositePrimaryKey("a", "b"),
        "a": IntegerField(),
        "b": IntegerField(),
    }
    both = BothReleases(
        project, key | {"price": IntegerField()}, rows=[{"a": 1, "b": 2, "price": 3}]
    )
    both.develop(
        migrations.AddField("product", "amount", money(8, 2)),
        ConvertFields("product", {"amount": F("price")}, {"price": Round("amount")}),
        migrations.RemoveField("product", "price"),
    )

    migrate("--pre-deploy")
    both.old.create(a=2, b=1, price=7)
    both.new.create(a=2, b=2, amount="7.60")
    assert values(both.new, "amount") == [3, 7, Decimal("7.60")]
    assert values(both.old, "price") == [3, 7, 8]

    migrate()
    both.assert_same_as_django()


TRIGGER_THAT_MAKES_PRICE_POSITIVE = {
    "postgresql": (
        "CREATE FUNCTION own() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN "
        "NEW.price := abs(NEW.price); RETURN NEW; END$$; CREATE TRIGGER z_own "
        "BEFORE INSERT ON shop_product FOR EACH ROW EXECUTE FUNCTION own()"
    ),
    "mysql": (
        "CREATE TRIGGER own BEFORE INSERT ON shop_product FOR EACH ROW "
        "SET NEW.price = abs(NEW.price)"
    ),
    "sqlite": (
        "CREATE TRIGGER own AFTER INSERT ON shop_product WHEN NEW.price < 0 BEGIN "
        "UPDATE shop_product SET price = -NEW.price WHERE id = NEW.id; END"
    ),
}


def test_value_that_a_trigger_of_the_project_writes_is_converted(
    project: Project,
) -> None:
    """The project's own trigger turns -7 into 7, so amount must be 7 as well."""
    both = BothReleases(project, {"price": IntegerField()}, rows=[])
    execute(TRIGGER_THAT_MAKES_PRICE_POSITIVE[connection.vendor])
    both.develop(*CONVERT_PRICE_TO_DECIMAL_AMOUNT)
    project.ignore("table-copy")  # SQLite loses the trigger after the rollout.

    migrate("--pre-deploy")
    both.old.create(price=-7)

    assert values(both.new, "amount") == values(both.old, "price") == [7]


def test_plain_migrate_applies_and_unapplies_a_whole_conversion(
    project: Project,
) -> None:
    """Without --pre-deploy, each direction takes a single command."""
    both = BothReleases(
        project, {"price": IntegerField()}, rows=[{"price": 3}, {"price": 5}]
    )
    both.develop(
        migrations.AddField("product", "amount", money(8, 2)),
        ConvertFields("product", {"amount": F("price")}, {"price": Round("amount")}),
        migrations.RemoveField("product", "price"),
    )

    migrate()
    both.assert_same_as_django()

    both.new.create(amount="1.60")
    assert values(both.new, "amount") == [3, 5, Decimal("1.60")]

    migrate_accepting_loss("--rollback-to", old_release(1))
    assert snapshot() == both.before
    assert values(both.old, "price") == [3, 5, 2]


def test_old_field_returns_with_its_data_instead_of_its_default(
    project: Project,
) -> None:
    """price is removed by a later migration than the one that converts it.

    Unapplying the removal fills it with 0, so the rollback has to copy amount back.
    """
    rows = [{"price": 3}, {"price": 5}]
    both = BothReleases(
        project, {"price": IntegerField(null=True, default=0)}, rows=rows
    )
    both.develop(  # 0002
        migrations.AddField("product", "amount", money(8, 2)),
        ConvertFields("product", {"amount": F("price")}, {"price": Round("amount")}),
    )
    both.develop(migrations.RemoveField("product", "price"))  # 0003
    migrate("--pre-deploy")
    migrate()
    both.assert_same_as_django()

    migrate("--rollback-to", old_release(1))
    assert snapshot() == both.before
    assert values(both.old, "price") == [3, 5]


def test_old_field_that_has_returned_alone_is_filled_by_hand(project: Project) -> None:
    """Unapplying only the removal restores price with its default, not its data."""
    rows = [{"price": 3}, {"price": 5}]
    both = BothReleases(
        project, {"price": IntegerField(null=True, default=0)}, rows=rows
    )
    both.develop(  # 0002
        migrations.AddField("product", "amount", money(8, 2)),
        ConvertFields("product", {"amount": F("price")}, {"price": Round("amount")}),
    )
    both.develop(migrations.RemoveField("product", "price"))  # 0003
    migrate("--pre-deploy")
    migrate()
    both.assert_same_as_django()

    migrate("shop", "0002")
    with refused_with("sides-differ") as error:
        migrate("shop", "0001")
    assert "price doesn't contain the data from amount" in str(error.value)

    execute("UPDATE shop_product SET price = round(amount)")
    migrate("shop", "0001")
    assert values(both.old, "price") == [3, 5]


@pytest.mark.slow
def test_killed_conversion_resumes_and_converts_no_row_twice(project: Project) -> None:
    """``run_killed()`` kills and restarts migrate before each change that it makes.

    Converting a row twice would lose the fractions that the new release writes.
    """
    rows = [{"price": number} for number in range(250)]
    both = BothReleases(project, {"price": IntegerField()}, rows=rows)
    both.develop(
        migrations.AddField("product", "amount", money(8, 2)),
        ConvertFields("product", {"amount": F("price")}, {"price": Round("amount")}),
        migrations.RemoveField("product", "price"),
    )

    run_killed(project, "shop", "--pre-deploy")
    assert values(both.new, "amount") == [*range(250)]

    both.new.filter(pk__lte=100).update(amount=F("amount") + Decimal("0.60"))
    amounts = values(both.new, "amount")
    assert values(both.old, "price") == [*range(1, 101), *range(100, 250)]

    run_killed(project, "shop")
    assert values(both.new, "amount") == amounts
    migrate()
    both.assert_same_as_django()

    both.new.filter(pk__gt=200).update(amount=F("amount") - Decimal("0.60"))
    target = "--rollback-to", old_release()
    run_killed(project, *target, "--pre-deploy")
    prices = [*range(1, 101), *range(100, 200), *range(199, 249)]
    assert values(both.old, "price") == prices

    run_killed(project, *target, "--accept-loss", "shop.0002_by_hand")
    migrate("--rollback-to", old_release(1))
    assert snapshot() == both.before
    assert values(both.old, "price") == prices


@pytest.mark.parametrize("failing_method", ["get_create_triggers_sql", "backfill"])
@pytest.mark.parametrize("null", [False, True])
def test_conversion_that_stopped_before_its_backfill_is_rolled_back(
    project: Project, failing_method: str, null: bool
) -> None:
    """The new field is still empty, so the rollback must not copy anything from it."""
    both = BothReleases(
        project, {"price": IntegerField(null=null)}, rows=[{"price": 3}]
    )
    both.develop(*CONVERT_PRICE_TO_DECIMAL_AMOUNT)

    with (
        patch.object(Conversion, failing_method, side_effect=RuntimeError),
        pytest.raises(RuntimeError),
    ):
        migrate("--pre-deploy")
    assert values(both.new, "amount") == [None]

    both.old.create(price=5)
    migrate("--pre-deploy", "--rollback-to", old_release(1))
    both.old.create(price=7)
    migrate("--rollback-to", old_release(1))
    assert snapshot() == both.before
    assert values(both.old, "price") == [3, 5, 7]


def test_sync_triggers_survive_other_migrations_of_the_table(project: Project) -> None:
    """On SQLite, Django rebuilds the table for these, which drops its triggers."""
    both = BothReleases(
        project, {"price": IntegerField(), "size": IntegerField()}, rows=[]
    )
    both.old.create(price=3, size=1)
    both.develop(*CONVERT_PRICE_TO_DECIMAL_AMOUNT)

    migrate("--pre-deploy")
    both.develop(
        migrations.AddField("product", "note", char(100, default="x")),
        migrations.AlterField("product", "size", IntegerField(null=True)),
    )
    migrate("--pre-deploy")
    both.old.create(price=7, size=1)
    both.old.filter(pk=1).update(price=4)
    assert values(both.new, "amount") == [4, 7]

    migrate()
    both.assert_same_as_django()


@pytest.mark.parametrize(
    ("added_field", "forwards", "backwards", "message"),
    [
        pytest.param(
            "amount",
            F("cost"),
            {"price": F("id")},
            "Cannot resolve keyword 'cost'",
            id="unknown-source",
        ),
        pytest.param(
            "amount",
            F("id"),
            {"price": F("brand__price")},
            "Cannot resolve keyword 'brand'",
            id="join",
        ),
        pytest.param(
            "amount",
            F("name"),
            {"price": F("id"), "name": F("amount")},
            "(?s)name must be a field.*db_default",
            id="source-with-db-default",
        ),
        pytest.param(
            "amount",
            F("price") * F("size"),
            {"price": F("id")},
            "amount also depends on size",
            id="source-that-is-not-converted",
        ),
        pytest.param(
            "cost",
            F("price"),
            {"price": F("id")},
            "amount must be a field|keyword 'amount'",
            id="unknown-target",
        ),
    ],
)
def test_invalid_conversion_is_refused_before_anything_changes(
    project: Project, added_field: str, forwards: Any, backwards: Any, message: str
) -> None:
    """``forwards`` computes amount, and ``backwards`` the old fields of Product.

    Each case has one mistake, such as a field that doesn't exist, which ``message``
    names.
    """
    old_fields = {
        "price": IntegerField(),
        "brand": ForeignKey("self", CASCADE, null=True),
        "name": char(100, db_default="x"),
        "size": IntegerField(default=1),
    }
    both = BothReleases(project, old_fields, rows=[])
    both.develop(
        migrations.AddField("product", added_field, money(8, 2)),
        ConvertFields("product", {"amount": forwards}, backwards),
        migrations.RemoveField("product", "price"),
    )

    with pytest.raises(CommandError, match=message):
        migrate("--pre-deploy")

    assert snapshot() == both.before


@pytest.mark.parametrize(
    ("field", "message"),
    [
        (ForeignKey("self", CASCADE, null=True), "source is a relation"),
        (
            GeneratedField(
                expression=F("price") + 1, output_field=IntegerField(), db_persist=True
            ),
            "source must be a field",
        ),
    ],
    ids=["relation", "generated"],
)
def test_conversion_of_an_unsuitable_field_is_refused(
    project: Project, field: Field, message: str
) -> None:
    both = BothReleases(project, {"price": IntegerField(), "source": field}, rows=[])
    both.develop(
        migrations.AddField("product", "copy", IntegerField(null=True)),
        ConvertFields("product", {"copy": F("id")}, {"source": F("copy")}),
        migrations.RemoveField("product", "source"),
    )

    with pytest.raises(CommandError, match=message):
        migrate("--pre-deploy")

    assert snapshot() == both.before


def test_conversion_of_a_field_from_the_same_deployment_is_refused(
    project: Project,
) -> None:
    both = BothReleases(project, {"price": IntegerField()}, rows=[])
    both.develop(migrations.AddField("product", "source", IntegerField(null=True)))
    both.develop(
        migrations.AddField("product", "copy", IntegerField(null=True)),
        ConvertFields("product", {"copy": F("id")}, {"source": F("copy")}),
        migrations.RemoveField("product", "source"),
    )

    with pytest.raises(CommandError, match="column source is added in the same"):
        migrate("--pre-deploy")

    assert snapshot() == both.before


def test_row_that_converts_to_null_is_named_and_can_be_fixed(project: Project) -> None:
    """ "XL" converts to NULL, but the new field width is required."""
    both = BothReleases(
        project,
        {"size": char(100)},
        rows=[{"size": "12"}, {"size": "XL"}, {"size": "7"}],
    )
    number = Cast(NullIf("size", Value("XL")), IntegerField())
    both.develop(
        migrations.AddField("product", "width", IntegerField()),
        ConvertFields("product", {"width": number}, {"size": Cast("width", char(100))}),
        migrations.RemoveField("product", "size"),
    )

    with refused_with("rejected-row") as error:
        migrate("--pre-deploy")
    error.match(r"Row 2 of shop_product .*width")

    both.old.create(size="XL")  # The old release can still write.
    assert both.old.filter(size="XL").update(size="14") == 2
    migrate("--pre-deploy")
    assert values(both.new, "width") == [12, 14, 7, 14]


@pytest.mark.skipif(
    connection.vendor == "sqlite", reason="SQLite stores any value in any column."
)
def test_row_that_overflows_is_named_and_can_be_fixed(project: Project) -> None:
    """amount allows six digits before the point, and the second price has seven."""
    both = BothReleases(
        project, {"price": IntegerField()}, rows=[{"price": 7}, {"price": 1_234_567}]
    )
    both.develop(
        migrations.AddField("product", "amount", money(8, 2)),
        ConvertFields("product", {"amount": F("price")}, {"price": Round("amount")}),
        migrations.RemoveField("product", "price"),
    )

    with refused_with("rejected-row") as error:
        migrate("--pre-deploy")
    error.match(r"Row 2 of shop_product .*(overflow|range)")

    both.old.create(price=2_345_678)
    both.old.filter(price__gt=1_000_000).update(price=4)
    migrate("--pre-deploy")
    assert values(both.new, "amount") == [7, 4, 4]


@pytest.mark.skipif(
    connection.vendor != "postgresql", reason="It uses COPY and schemas."
)
def test_rows_from_copy_are_converted_in_a_table_of_another_schema(
    project: Project,
) -> None:
    for alias in connections:
        with connections[alias].cursor() as cursor:
            cursor.execute(
                'DROP SCHEMA IF EXISTS "My store" CASCADE; CREATE SCHEMA "My store"'
            )
    table = {"db_table": 'My store"."the products'}
    both = BothReleases(project, {"price": IntegerField()}, rows=[], options=table)
    both.develop(*CONVERT_PRICE_TO_DECIMAL_AMOUNT)
    both.old.create(price=3)

    migrate("--pre-deploy")
    with connection.cursor() as cursor:
        for column in ("price", "amount"):
            sql = f'COPY "My store"."the products" ({column}) FROM STDIN'
            run_copy(cursor, sql, "5\n7\n")
    assert values(both.new, "amount") == values(both.old, "price") == [3, 5, 7, 5, 7]

    migrate()
    both.assert_same_as_django()
    assert values(both.new, "amount") == [3, 5, 7, 5, 7]

    migrate("--pre-deploy", "--rollback-to", old_release(1))
    both.old.create(price=8)
    assert values(both.old, "price") == values(both.new, "amount") == [3, 5, 7, 5, 7, 8]

    migrate("--rollback-to", old_release(1))
    assert snapshot() == both.before


def test_converted_field_can_keep_its_name(project: Project) -> None:
    """Both releases call the field price, but each uses its own column."""
    both = BothReleases(project, {"price": IntegerField()}, rows=[{"price": 3}])
    both.develop(
        migrations.AlterField("product", "price", IntegerField(db_column="price")),
        migrations.RenameField("product", "price", "price_old"),
        migrations.AddField("product", "price", money(8, 2, db_column="price_decimal")),
        ConvertFields(
            "product",
            {"price": Cast("price_old", money(8, 2))},
            {"price_old": Cast("price", IntegerField())},
        ),
        migrations.RemoveField("product", "price_old"),
    )
    # Casting 7.60 to an integer truncates on SQLite and rounds elsewhere.
    cast_price = 7 if connection.vendor == "sqlite" else 8

    migrate("--pre-deploy")
    both.old.create(price=5)
    both.new.create(price="7.60")
    assert values(both.new, "price") == [3, 5, Decimal("7.60")]
    assert values(both.old, "price") == [3, 5, cast_price]

    migrate()
    both.assert_same_as_django()
    assert values(both.new, "price") == [3, 5, Decimal("7.60")]

    migrate("--pre-deploy", "--rollback-to", old_release(1))
    both.new.create(price="9.20")
    assert values(both.old, "price") == [3, 5, cast_price, 9]

    migrate_accepting_loss("--rollback-to", old_release(1))
    assert snapshot() == both.before


@pytest.mark.parametrize(
    ("old", "new", "old_values", "new_values"),
    [
        (IntegerField(), money(8, 2, default=1), [3, 5, 7], [3, 5, Decimal("7.00")]),
        (IntegerField(unique=True), char(100, unique=True), [3, 5, 7], ["3", "5", "7"]),
        (char(100, null=True), IntegerField(null=True), ["3", None, "7"], [3, None, 7]),
    ],
    ids=["integer-to-decimal", "unique-integer-to-text", "nullable-text-to-integer"],
)
def test_makemigrations_writes_a_conversion_for_a_new_type_and_column(
    project: Project,
    old: Field,
    new: Field,
    old_values: list[Any],
    new_values: list[Any],
) -> None:
    """The first two values are existing rows. Each release then writes the third."""
    rows = [{"price": value} for value in old_values[:2]]
    both = BothReleases(project, {"price": old}, rows=rows)
    new = new.clone()
    new.db_column = "new"
    # Run Syzygy's makemigrations for the changed field.
    state = develop(project, both.state, {"Product.price": new}, disable_syzygy=False)
    both.new = state.apps.get_model("shop", "Product")._base_manager

    def assert_writes_are_converted_both_ways() -> None:
        both.new.create(price=new_values[2])
        assert values(both.old, "price") == old_values
        both.new.last().delete()
        both.old.create(price=old_values[2])
        assert values(both.new, "price") == new_values
        both.old.last().delete()

    migrate("--pre-deploy")
    assert_writes_are_converted_both_ways()
    migrate()
    both.assert_same_as_django()

    migrate("--pre-deploy", "--rollback-to", old_release(1))
    assert_writes_are_converted_both_ways()
    migrate("--rollback-to", old_release(1))
    assert snapshot() == both.before


def test_field_that_adds_a_companion_field_works_in_both_releases(
    project: Project,
) -> None:
    """Like a money field, ``Amount`` adds a second field, price_unit, to its model."""
    both = BothReleases(project, {"size": IntegerField()}, rows=[{"size": 1}])
    unit = Unit(max_length=20, default="EUR")
    both.develop(
        migrations.AddField("product", "price", Amount(null=True)),
        migrations.AddField("product", "price_unit", unit),
    )

    migrate("--pre-deploy")
    both.old.create(size=2)
    both.new.create(size=3, price=4)
    assert values(both.new, "price_unit") == ["EUR"] * 3

    migrate()
    both.assert_same_as_django()


def test_date_and_boolean_literals_work_in_sync_triggers(project: Project) -> None:
    day, other = date(2000, 1, 1), date(2020, 2, 3)
    old = {"day": DateField(null=True), "fine": BooleanField(null=True)}
    both = BothReleases(
        project, old, rows=[{"day": None, "fine": None}, {"day": other, "fine": False}]
    )
    forwards = {
        "start": Coalesce("day", Value(day)),
        "good": Coalesce("fine", Value(True)),
    }
    both.develop(
        migrations.AddField("product", "start", DateField(default=day)),
        migrations.AddField("product", "good", BooleanField(default=True)),
        ConvertFields("product", forwards, {"day": F("start"), "fine": F("good")}),
        migrations.RemoveField("product", "day"),
        migrations.RemoveField("product", "fine"),
    )
    project.ignore("lossy-conversion")

    migrate("--pre-deploy")
    both.old.create(day=None, fine=True)
    both.new.create(start=other, good=False)
    assert values(both.new, "start") == [day, other, day, other]
    assert values(both.new, "good") == [True, False, True, False]

    migrate()
    both.assert_same_as_django()
