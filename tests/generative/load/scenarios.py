"""The old release's models, the changes a new release can make, and how they're chosen.

Each change has its own fields, so any of them can be deployed together.
"""

import random
import uuid
from dataclasses import dataclass, field
from typing import Any

from django.db import migrations, models
from django.db.migrations.operations.base import Operation
from django.db.models import F, Q

from syzygy.operations import Backfill, ConvertFields, for_each_batch

APP_LABEL = "shop"
TEAMS = [1, 2, 3]
# A field with this suffix holds a hundred times the value of the field without it.
CENTS = "_cents"
# With so many characters in each row, few rows make a table large.
PADDING = 600
SMALLEST_ROW_COUNT = 2000

Values = dict[str, Any]


class AnyUUID:
    """Equals each UUID. It stands for a value that a migration generates."""

    __hash__ = object.__hash__

    def __eq__(self, other: object) -> bool:
        return isinstance(other, uuid.UUID)

    def __repr__(self) -> str:
        return "a UUID"


@dataclass(frozen=True)
class AccountChange:
    """A change of the models, and the values that it gives to rows."""

    # The operations of each migration.
    migrations: list[list[Operation]]
    # What a field holds if only a release without that field has written the row.
    defaults: Values = field(default_factory=dict)
    # What replaces the NULLs of a field after the rollout.
    backfills: Values = field(default_factory=dict)


def create_model(name: str, **fields: models.Field[Any, Any]) -> Operation:
    """Return the operation that creates a model with a 32-bit key and padding."""
    key = models.AutoField(primary_key=True)
    padding = models.CharField(max_length=PADDING, default="x" * PADDING)
    return migrations.CreateModel(
        name, [("id", key), ("padding", padding), *fields.items()]
    )


def add_to_account(name: str, new_field: models.Field[Any, Any]) -> Operation:
    return migrations.AddField("account", name, new_field)


def alter_account(name: str, new_field: models.Field[Any, Any]) -> Operation:
    return migrations.AlterField("account", name, new_field)


def constrain(constraint: models.BaseConstraint) -> Operation:
    return migrations.AddConstraint("account", constraint)


def convert_to_cents(name: str, new_field: models.Field[Any, Any]) -> AccountChange:
    conversion = ConvertFields(
        "account",
        forwards={name + CENTS: F(name) * 100},
        backwards={name: F(name + CENTS) / 100},
    )
    removal = migrations.RemoveField("account", name)
    return AccountChange(
        [[add_to_account(name + CENTS, new_field)], [conversion, removal]]
    )


def compute_total(account: models.Model) -> int:
    return -1


def pay_bonuses(apps: Any, schema_editor: Any) -> None:
    """Give a bonus and a payout to each account that doesn't have a bonus yet.

    Saving whole rows would overwrite a client's write if they weren't locked, and an
    account that was changed twice would have two payouts.
    """
    accounts = apps.get_model(APP_LABEL, "Account").objects
    payouts = apps.get_model(APP_LABEL, "Payout").objects

    def pay(batch: Any) -> None:
        payouts.bulk_create(payouts.model(account=account.pk) for account in batch)
        for account in batch:
            account.bonus = -1
            account.save()

    for_each_batch(accounts.filter(bonus=None), pay)


INITIAL_OPERATIONS = [
    create_model("Setting"),
    create_model("Team"),
    create_model(
        "Account",
        code=models.BigIntegerField(),
        visits=models.IntegerField(),
        price=models.IntegerField(),
        discount=models.IntegerField(null=True),
        level=models.IntegerField(null=True),
        note=models.CharField(max_length=20, default="none"),
    ),
    create_model("Entry", account=models.ForeignKey("shop.Account", models.CASCADE)),
]

# The migrations of a rollout are in this order. Clients write no negative numbers, so
# -1 can only come from a migration.
CHANGES = {
    "add-field": AccountChange(
        [[add_to_account("rank", models.IntegerField(default=-1))]],
        defaults={"rank": -1},
    ),
    "add-unique-field": AccountChange(
        [[add_to_account("token", models.UUIDField(default=uuid.uuid4, unique=True))]],
        defaults={"token": AnyUUID()},
    ),
    "add-foreign-key": AccountChange(
        [
            [
                add_to_account(
                    "team", models.ForeignKey("shop.Team", models.CASCADE, null=True)
                )
            ]
        ]
    ),
    "add-index": AccountChange(
        [[migrations.AddIndex("account", models.Index("code", "id", name="by_code"))]]
    ),
    "widen": AccountChange([[alter_account("visits", models.BigIntegerField())]]),
    "widen-key": AccountChange(
        [[alter_account("id", models.BigAutoField(primary_key=True))]]
    ),
    "convert": convert_to_cents("price", models.BigIntegerField(default=0)),
    "convert-nullable": convert_to_cents("discount", models.BigIntegerField(null=True)),
    "backfill": AccountChange(
        [
            [add_to_account("total", models.IntegerField(null=True))],
            [Backfill("account", "total", from_row=compute_total)],
        ],
        backfills={"total": -1},
    ),
    "not-null": AccountChange(
        [[alter_account("level", models.IntegerField(default=-1))]],
        backfills={"level": -1},
    ),
    "unique": AccountChange(
        [[constrain(models.UniqueConstraint(fields=["code"], name="unique_code"))]]
    ),
    "check": AccountChange(
        [[constrain(models.CheckConstraint(condition=Q(code__gte=0), name="natural"))]]
    ),
    "remove-field": AccountChange(
        [[migrations.RemoveField("account", "note")]], defaults={"note": "none"}
    ),
    "loop": AccountChange(
        [
            [
                add_to_account("bonus", models.IntegerField(null=True)),
                # This isn't a foreign key, so that either release can delete accounts.
                create_model("Payout", account=models.BigIntegerField()),
            ],
            [migrations.RunPython(pay_bonuses, migrations.RunPython.noop)],
        ],
        backfills={"bonus": -1},
    ),
}


@dataclass(frozen=True)
class Scenario:
    """What is deployed, and under which circumstances."""

    seed: int
    # Keys of CHANGES.
    changes: list[str]
    # 1 deploys the new release, 2 then rolls it back, and 3 then deploys it again.
    rollouts: int
    # Whether the "backfill" command runs before the post-deploy stage.
    runs_backfill: bool
    # The share of a command's statements at which the command is disrupted.
    disruption_rate: float
    has_tenants: bool = False
    # Whether the sync triggers are made to miss updates, which the test has to notice.
    is_sabotaged: bool = False
    # The number of clients and of initial rows, in each schema.
    clients: int = 3
    rows: int = SMALLEST_ROW_COUNT

    def get_entries(self) -> list[AccountChange]:
        return [change for name, change in CHANGES.items() if name in self.changes]

    def get_migrations(self) -> list[list[Operation]]:
        """Return the operations of each migration that the new release adds."""
        return [
            operations
            for change in self.get_entries()
            for operations in change.migrations
        ]


def generate_scenario(seed: int) -> Scenario:
    """Return the scenario of a seed."""
    rng = random.Random(seed)
    return Scenario(
        seed=seed,
        changes=rng.sample(list(CHANGES), rng.randint(1, 4)),
        rollouts=rng.choice([1, 2, 2, 3]),
        runs_backfill=rng.random() < 0.5,
        disruption_rate=rng.choice([0.02, 0.05, 0.12]),
    )
