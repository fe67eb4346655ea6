"""Fields are converted while both releases run. SYZYGY_TEST_DB names the database."""

from __future__ import annotations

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
from tests.support.commands import migrate_quietly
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


def expect_amounts(apps: Any, editor: Any) -> None:
    """Code that runs after the conversion finds all rows converted."""
    # Syzygy reads all that this function refers to. With "assert", that is pytest.
    if None in values(apps.get_model("shop", "Product").objects, "amount"):
        raise AssertionError("A row isn't converted.")


CENTS = [
    migrations.AddField("product", "amount", money(8, 2)),
    ConvertFields(
        "product", forwards={"amount": F("price")}, backwards={"price": Round("amount")}
    ),
    migrations.RemoveField("product", "price"),
]


def test_integer_becomes_a_decimal_while_both_releases_write(project: Project) -> None:
    both = BothReleases(
        project, {"price": IntegerField()}, [{"price": 3}, {"price": 5}]
    )
    both.develop(*CENTS)
    both.begin()
    assert values(both.new, "amount") == [3, 5]
    both.old.create(price=7)
    both.new.create(amount="1.10")
    assert values(both.new, "amount") == [3, 5, 7, Decimal("1.10")]
    assert values(both.old, "price") == [3, 5, 7, 1]
    both.old.filter(pk=1).update(price=4)
    both.new.filter(pk=2).update(amount="5.60")
    for row in both.old.all():  # Saves all fields, though none has changed.
        row.save()
    assert values(both.new, "amount") == [4, Decimal("5.60"), 7, Decimal("1.10")]
    assert values(both.old, "price") == [4, 6, 7, 1]
    both.begin()  # Run it again: nothing changes.
    assert values(both.new, "amount") == [4, Decimal("5.60"), 7, Decimal("1.10")]
    both.end()
    both.new.create(amount="2.60")
    assert values(both.new, "amount") == [
        4,
        Decimal("5.60"),
        7,
        Decimal("1.10"),
        Decimal("2.60"),
    ]
    both.begin_rollback()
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
    both.end_rollback()
    both.old.create(price=1)
    assert values(both.old, "price") == [4, 6, 7, 1, 3, 8, 9, 1]


def test_field_is_split_in_two_and_merged_again(project: Project) -> None:
    space = Value(" ")
    words = {
        "first": Left("name", StrIndex("name", space) - 1),
        "last": Substr("name", StrIndex("name", space) + 1),
    }
    rows = [{"name": "Ada Lovelace"}, {"name": "Alan Mathison Turing"}]
    both = BothReleases(project, {"name": char(100)}, rows)
    both.develop(
        migrations.AddField("product", "first", char(100)),
        migrations.AddField("product", "last", char(100)),
        ConvertFields("product", words, {"name": Concat("first", space, "last")}),
        migrations.RemoveField("product", "name"),
    )
    both.begin()
    both.old.create(name="Grace Hopper")
    both.new.create(first="Edsger", last="Dijkstra")
    both.new.filter(pk=1).update(last="lovelace")  # Another case is another name.
    both.old.filter(pk=3).update(name="Grace M. Hopper")
    names = [
        ("Ada", "lovelace"),
        ("Alan", "Mathison Turing"),
        ("Grace", "M. Hopper"),
        ("Edsger", "Dijkstra"),
    ]
    assert values(both.new, "first", "last") == names
    assert values(both.old, "name") == list(map(" ".join, names))
    both.end()
    both.begin_rollback()  # The old release merges the names.
    both.old.create(name="Barbara Liskov")
    assert values(both.new, "first", "last") == [*names, ("Barbara", "Liskov")]
    assert values(both.old, "name") == [*map(" ".join, names), "Barbara Liskov"]
    both.end_rollback()


STATES = {1: "new", 2: "100% paid", 3: "it's \\ gone"}


def test_case_expression_converts_numbers_to_text_and_back(project: Project) -> None:
    both = BothReleases(
        project, {"status": IntegerField()}, [{"status": each} for each in STATES]
    )
    texts = [When(status=number, then=Value(text)) for number, text in STATES.items()]
    numbers = [When(state=text, then=Value(number)) for number, text in STATES.items()]
    both.develop(
        migrations.AddField("product", "state", char(100, db_index=True)),
        ConvertFields(
            "product",
            {"state": Case(*texts, default=Value("?"))},
            {"status": Case(*numbers, default=Value(0))},
        ),
        migrations.RemoveField("product", "status"),
    )
    both.begin()
    both.old.bulk_create([both.old.model(status=n) for n in (3, 2)])
    both.new.bulk_create([both.new.model(state=text) for text in STATES.values()])
    assert values(both.new, "state") == [
        *STATES.values(),
        STATES[3],
        STATES[2],
        *STATES.values(),
    ]
    assert values(both.old, "status") == [1, 2, 3, 3, 2, 1, 2, 3]
    both.end()
    both.begin_rollback()
    assert values(both.old, "status") == [1, 2, 3, 3, 2, 1, 2, 3]
    both.end_rollback()


def test_both_releases_upsert_by_their_own_unique_field(project: Project) -> None:
    """A unique field is converted to a unique one, so both releases find their rows."""
    old = {"number": IntegerField(unique=True), "stock": IntegerField()}
    both = BothReleases(
        project, old, [{"number": 1, "stock": 10}, {"number": 2, "stock": 20}]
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
    both.begin()
    my = connection.vendor == "mysql"

    def upsert(rows: Any, name: str, *found: dict[str, Any]) -> None:
        rows.bulk_create(
            [rows.model(**each) for each in found],
            update_conflicts=True,
            update_fields=["stock"],
            unique_fields=None if my else [name],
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
    both.end()
    both.begin_rollback()
    both.end_rollback()
    assert sorted(both.old.values_list("number", "stock")) == [
        (1, 11),
        (2, 22),
        (3, 30),
        (4, 40),
    ]


@pytest.mark.parametrize("is_old_null", [False, True])
@pytest.mark.parametrize("is_new_null", [False, True])
def test_no_release_reads_null_from_a_required_field(
    project: Project, is_old_null: bool, is_new_null: bool
) -> None:
    """No release reads a NULL from a column that it declares as required."""
    old_rows = [{"price": 0}, {"price": 3}, *([{"price": None}] if is_old_null else [])]
    both = BothReleases(project, {"price": IntegerField(null=is_old_null)}, old_rows)
    up, down = F("price"), Round("amount")
    both.develop(
        migrations.AddField("product", "amount", money(8, 2, null=is_new_null)),
        ConvertFields(
            "product",
            {"amount": up if is_new_null else Coalesce(up, 0)},
            {"price": down if is_old_null else Coalesce(down, 0)},
        ),
        migrations.RemoveField("product", "price"),
    )
    if is_old_null and not is_new_null:
        project.ignore("lossy-conversion")
    both.begin()
    third = {(True, True): None, (True, False): 0}
    if is_old_null:
        both.old.create(price=None)
        assert values(both.new, "amount") == [0, 3, *[third[True, is_new_null]] * 2]
        both.old.all().delete()
    else:
        assert values(both.new, "amount") == [0, 3]
        both.old.all().delete()
    both.new.create(amount=4)
    both.old.create(price=5)
    if is_new_null:
        both.new.create(amount=None)
        both.new.filter(amount=4).update(amount=None)
        both.begin()  # A NULL stays.
        for row in [*both.old.all(), *both.new.all()]:
            row.save()
        assert values(both.new, "amount") == [None, 5, None]
        assert values(both.old, "price") == (
            [None, 5, None] if is_old_null else [0, 5, 0]
        )
    both.end()
    if is_new_null:
        assert values(both.new, "amount") == [None, 5, None]
    both.begin_rollback()
    assert is_old_null or None not in values(both.old, "price")
    both.end_rollback()


OTHERS: dict[str, list[list[migrations.operations.base.Operation]]] = {
    "unique": [
        [
            migrations.AddConstraint(
                "product", UniqueConstraint(fields=["amount"], name="only")
            )
        ]
    ],
    "code": [[migrations.RunPython(expect_amounts, migrations.RunPython.noop)]],
    "other-fields": [
        [migrations.RemoveField("product", "size")],
        [migrations.AddField("product", "more", IntegerField(default=3))],
    ],
    "larger": [
        [
            migrations.AlterField(
                "product", "amount", DecimalField(max_digits=12, decimal_places=2)
            )
        ]
    ],
    "model": [
        [
            migrations.AlterModelTable("product", "shop_product"),
            migrations.RenameModel("Product", "Item"),
        ]
    ],
}


@pytest.mark.slow
@pytest.mark.parametrize("name", OTHERS)
def test_conversion_shares_a_rollout_with_other_pull_requests(
    project: Project, name: str
) -> None:
    """They are deployed in the same rollout."""
    fields = {"price": IntegerField(), "size": IntegerField(default=2)}
    both = BothReleases(project, fields, [{"price": 3}, {"price": 5}])
    both.develop(*CENTS)
    new = both.new
    for step in OTHERS[name]:
        both.state = develop(project, both.state, step)
    both.begin()
    both.old.create(price=7)
    assert values(new, "amount") == [3, 5, 7]
    both.end()
    both.begin_rollback()
    both.old.create(price=8)
    both.end_rollback()
    assert values(both.old, "price") == [3, 5, 7, 8]


def test_table_with_a_composite_primary_key_is_converted(project: Project) -> None:
    key = {
        "pk": CompositePrimaryKey("a", "b"),
        "a": IntegerField(),
        "b": IntegerField(),
    }
    both = BothReleases(
        project, key | {"price": IntegerField()}, [{"a": 1, "b": 2, "price": 3}]
    )
    both.develop(*CENTS)
    both.begin()
    both.old.create(a=2, b=1, price=7)
    both.new.create(a=2, b=2, amount="7.60")
    assert values(both.new, "amount") == [3, 7, Decimal("7.60")]
    assert values(both.old, "price") == [3, 7, 8]
    both.end()


OWN_TRIGGER = {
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
    """Its result is converted."""
    both = BothReleases(project, {"price": IntegerField()}, [])
    with connection.cursor() as cursor:
        cursor.execute(OWN_TRIGGER[connection.vendor])
    both.develop(*CENTS)
    both.begin()
    both.old.create(price=-7)
    assert values(both.new, "amount") == values(both.old, "price") == [7]


def test_plain_migrate_applies_and_reverts_a_whole_conversion(project: Project) -> None:
    """Without --pre-deploy, one command does all of it, there and back."""
    both = BothReleases(
        project, {"price": IntegerField()}, [{"price": 3}, {"price": 5}]
    )
    both.develop(*CENTS)
    both.end()
    both.new.create(amount="1.60")
    assert values(both.new, "amount") == [3, 5, Decimal("1.60")]
    both.end_rollback()
    assert values(both.old, "price") == [3, 5, 2]


def convert_and_remove_separately(project: Project) -> BothReleases:
    """Deploy a conversion whose old field has a default, and a migration of its own."""
    rows = [{"price": 3}, {"price": 5}]
    both = BothReleases(project, {"price": IntegerField(null=True, default=0)}, rows)
    *conversion, removal = CENTS
    both.develop(*conversion)
    both.develop(removal)
    both.begin()
    both.end()
    return both


def test_old_field_returns_with_its_data_instead_of_its_default(
    project: Project,
) -> None:
    both = convert_and_remove_separately(project)
    both.end_rollback()
    assert values(both.old, "price") == [3, 5]


def test_old_field_that_has_returned_alone_is_filled_by_hand(project: Project) -> None:
    both = convert_and_remove_separately(project)
    migrate_quietly("shop", "0002")
    with pytest.raises(
        CommandError, match="price doesn't contain the data from amount"
    ):
        migrate_quietly("shop", "0001")
    execute("UPDATE shop_product SET price = round(amount)")
    migrate_quietly("shop", "0001")
    assert values(both.old, "price") == [3, 5]


@pytest.mark.slow
def test_killed_conversion_resumes_and_converts_no_row_twice(project: Project) -> None:
    """The next run goes on, and no row is computed twice."""
    rows = [{"price": number} for number in range(250)]
    both = BothReleases(project, {"price": IntegerField()}, rows)
    both.develop(*CENTS)

    run_killed(project, "shop", "--pre-deploy")
    assert values(both.new, "amount") == [*range(250)]
    both.new.filter(pk__lte=100).update(amount=F("amount") + Decimal("0.60"))
    amounts = values(both.new, "amount")
    assert values(both.old, "price") == [*range(1, 101), *range(100, 250)]
    run_killed(project, "shop")
    assert values(both.new, "amount") == amounts
    both.end()
    both.new.filter(pk__gt=200).update(amount=F("amount") - Decimal("0.60"))
    target = "--rollback-to", old_release()
    run_killed(project, *target, "--pre-deploy")
    prices = [*range(1, 101), *range(100, 200), *range(199, 249)]
    assert values(both.old, "price") == prices
    run_killed(project, *target)
    both.end_rollback()
    assert values(both.old, "price") == prices


@pytest.mark.parametrize("step", ["get_create_triggers_sql", "backfill"])
@pytest.mark.parametrize("null", [False, True])
def test_conversion_that_stopped_before_its_backfill_is_rolled_back(
    project: Project, step: str, null: bool
) -> None:
    """The new field is still empty, and the old field needs nothing from it."""
    both = BothReleases(project, {"price": IntegerField(null=null)}, [{"price": 3}])
    both.develop(*CENTS)
    with (
        patch.object(Conversion, step, side_effect=RuntimeError),
        pytest.raises(RuntimeError),
    ):
        both.begin()
    assert values(both.new, "amount") == [None]
    both.old.create(price=5)
    both.begin_rollback()
    both.old.create(price=7)
    both.end_rollback()
    assert values(both.old, "price") == [3, 5, 7]


def test_sync_triggers_survive_other_migrations_of_the_table(project: Project) -> None:
    """On SQLite, Django copies the table for these, and would drop its triggers."""
    both = BothReleases(project, {"price": IntegerField(), "size": IntegerField()}, [])
    both.old.create(price=3, size=1)
    both.develop(*CENTS)
    both.begin()
    both.develop(
        migrations.AddField("product", "note", char(100, default="x")),
        migrations.AlterField("product", "size", IntegerField(null=True)),
    )
    both.begin()
    both.old.create(price=7, size=1)
    both.old.filter(pk=1).update(price=4)
    assert values(both.new, "amount") == [4, 7]
    both.end()


@pytest.mark.parametrize(
    ("up", "why"),
    [
        (F("cost"), "Cannot resolve keyword 'cost'"),
        (F("id"), "Cannot resolve keyword 'brand'"),
        (F("name"), "(?s)name must be a field.*db_default"),
        (F("price") * F("size"), "amount also depends on size"),
        (
            OPERATIONS := [migrations.AddField("product", "cost", money(8, 2))],
            "amount must be a field|keyword 'amount'",
        ),
    ],
)
def test_invalid_conversion_is_refused_before_anything_changes(
    project: Project, up: Any, why: str
) -> None:
    old = {"price": IntegerField(), "brand": ForeignKey("self", CASCADE, null=True)}
    old |= {"name": char(100, db_default="x"), "size": IntegerField(default=1)}
    both = BothReleases(project, old, [])
    add, _, remove = CENTS
    if up is OPERATIONS:
        add, up = *up, F("price")
    if up == "new":  # Another pull request adds it.
        both.develop(migrations.AddField("product", "cost", IntegerField(default=1)))
        up, remove = F("cost"), migrations.RemoveField("product", "cost")
    down = {"price": F("brand__price") if "brand" in why else F("id")}
    if remove.references_field("product", "cost", "shop"):
        down = {"cost": F("amount")}
    if "default" in why:
        down["name"] = F("amount")
    both.develop(add, ConvertFields("product", {"amount": up}, down), remove)
    with pytest.raises(CommandError, match=why):
        both.begin()
    assert snapshot() == both.before


@pytest.mark.parametrize(
    ("field", "is_new", "why"),
    [
        (ForeignKey("self", CASCADE, null=True), False, "source is a relation"),
        (
            GeneratedField(
                expression=F("price") + 1, output_field=IntegerField(), db_persist=True
            ),
            False,
            "source must be a field",
        ),
        (IntegerField(null=True), True, "column source is added in the same"),
    ],
    ids=["relation", "generated", "unknown-to-the-old-release"],
)
def test_conversion_of_an_unsuitable_field_is_refused(
    project: Project, field: Field, is_new: bool, why: str
) -> None:
    old: dict[str, Field] = {"price": IntegerField()}
    if not is_new:
        old["source"] = field
    both = BothReleases(project, old, [])
    if is_new:
        both.develop(migrations.AddField("product", "source", field))
    both.develop(
        migrations.AddField("product", "copy", IntegerField(null=True)),
        ConvertFields("product", {"copy": F("id")}, {"source": F("copy")}),
        migrations.RemoveField("product", "source"),
    )
    with pytest.raises(CommandError, match=why):
        both.begin()
    assert snapshot() == both.before


def test_row_that_converts_to_null_is_named_and_can_be_fixed(project: Project) -> None:
    both = BothReleases(
        project, {"size": char(100)}, [{"size": "12"}, {"size": "XL"}, {"size": "7"}]
    )
    number = Cast(NullIf("size", Value("XL")), IntegerField())
    both.develop(
        migrations.AddField("product", "width", IntegerField()),
        ConvertFields("product", {"width": number}, {"size": Cast("width", char(100))}),
        migrations.RemoveField("product", "size"),
    )
    with pytest.raises(CommandError, match=r"Row 2 of shop_product .*width"):
        both.begin()
    both.old.create(size="XL")  # The old release goes on.
    assert both.old.filter(size="XL").update(size="14") == 2
    both.begin()
    assert values(both.new, "width") == [12, 14, 7, 14]


@pytest.mark.skipif(
    connection.vendor == "sqlite", reason="It stores any value in any column."
)
def test_row_that_overflows_is_named_and_can_be_fixed(project: Project) -> None:
    both = BothReleases(
        project, {"price": IntegerField()}, [{"price": 7}, {"price": 1_234_567}]
    )
    both.develop(*CENTS)
    with pytest.raises(CommandError, match=r"Row 2 of shop_product .*(overflow|range)"):
        both.begin()
    both.old.create(price=2_345_678)
    both.old.filter(price__gt=1_000_000).update(price=4)
    both.begin()
    assert values(both.new, "amount") == [7, 4, 4]


@pytest.mark.skipif(connection.vendor != "postgresql", reason="Others have neither.")
def test_rows_from_copy_are_converted_in_a_table_of_another_schema(
    project: Project,
) -> None:
    for alias in connections:
        with connections[alias].cursor() as cursor:
            cursor.execute(
                'DROP SCHEMA IF EXISTS "My store" CASCADE; CREATE SCHEMA "My store"'
            )
    table = {"db_table": 'My store"."the products'}
    both = BothReleases(project, {"price": IntegerField()}, [], options=table)
    both.develop(*CENTS)
    both.old.create(price=3)
    both.begin()
    with connection.cursor() as cursor:
        for column in ("price", "amount"):
            sql = f'COPY "My store"."the products" ({column}) FROM STDIN'
            run_copy(cursor, sql, "5\n7\n")
    assert values(both.new, "amount") == values(both.old, "price") == [3, 5, 7, 5, 7]
    both.end()
    assert values(both.new, "amount") == [3, 5, 7, 5, 7]
    both.begin_rollback()
    both.old.create(price=8)
    assert values(both.old, "price") == values(both.new, "amount") == [3, 5, 7, 5, 7, 8]
    both.end_rollback()


def test_converted_field_can_keep_its_name(project: Project) -> None:
    """The field keeps its name, and gets another column."""
    both = BothReleases(project, {"price": IntegerField()}, [{"price": 3}])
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
    both.begin()
    both.old.create(price=5)
    both.new.create(price="7.60")
    assert values(both.new, "price") == [3, 5, Decimal("7.60")]
    assert values(both.old, "price") == [
        3,
        5,
        7 if connection.vendor == "sqlite" else 8,
    ]
    both.end()
    assert values(both.new, "price") == [3, 5, Decimal("7.60")]
    both.begin_rollback()
    both.new.create(price="9.20")
    assert values(both.old, "price") == [
        3,
        5,
        7 if connection.vendor == "sqlite" else 8,
        9,
    ]
    both.end_rollback()


@pytest.mark.parametrize(
    ("old", "new", "rows", "converted"),
    [
        (IntegerField(), money(8, 2, default=1), [3, 5, 7], [3, 5, Decimal("7.00")]),
        (IntegerField(unique=True), char(100, unique=True), [3, 5, 7], ["3", "5", "7"]),
        (char(100, null=True), IntegerField(null=True), ["3", None, "7"], [3, None, 7]),
    ],
)
def test_makemigrations_writes_a_conversion_for_a_new_type_and_column(
    project: Project, old: Field, new: Field, rows: list[Any], converted: list[Any]
) -> None:
    """The field keeps its name, and gets another column for its new type."""
    both = BothReleases(
        project, {"price": old}, [{"price": value} for value in rows[:2]]
    )
    change = {"Product.price": new.clone()}
    change["Product.price"].db_column = "new"
    both.state = develop(project, both.state, change, disable_syzygy=False)
    both.new = both.state.apps.get_model("shop", "Product")._base_manager
    for begin, end in (
        (both.begin, both.end),
        (both.begin_rollback, both.end_rollback),
    ):
        begin()
        both.new.create(price=converted[2])
        assert values(both.old, "price") == rows
        both.new.last().delete()
        both.old.create(price=rows[2])
        assert values(both.new, "price") == converted
        both.old.last().delete()
        end()


def test_field_that_adds_a_companion_field_works_in_both_releases(
    project: Project,
) -> None:
    both = BothReleases(project, {"size": IntegerField()}, [{"size": 1}])
    unit = Unit(max_length=20, default="EUR")
    both.develop(
        migrations.AddField("product", "price", Amount(null=True)),
        migrations.AddField("product", "price_unit", unit),
    )
    both.begin()
    both.old.create(size=2)
    both.new.create(size=3, price=4)
    assert values(both.new, "price_unit") == ["EUR"] * 3
    both.end()


def test_date_and_boolean_literals_work_in_sync_triggers(project: Project) -> None:
    day, other = date(2000, 1, 1), date(2020, 2, 3)
    old = {"day": DateField(null=True), "fine": BooleanField(null=True)}
    both = BothReleases(
        project, old, [{"day": None, "fine": None}, {"day": other, "fine": False}]
    )
    up = {"start": Coalesce("day", Value(day)), "good": Coalesce("fine", Value(True))}
    both.develop(
        migrations.AddField("product", "start", DateField(default=day)),
        migrations.AddField("product", "good", BooleanField(default=True)),
        ConvertFields("product", up, {"day": F("start"), "fine": F("good")}),
        migrations.RemoveField("product", "day"),
        migrations.RemoveField("product", "fine"),
    )
    project.ignore("lossy-conversion")
    both.begin()
    both.old.create(day=None, fine=True)
    both.new.create(start=other, good=False)
    assert values(both.new, "start") == [day, other, day, other]
    assert values(both.new, "good") == [True, False, True, False]
    both.end()
