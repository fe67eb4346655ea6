"""Track a client's acknowledged writes, and the releases that it makes them through.

Each row is only written by one client, so that client knows what every read should
return. The ledger uses the same name and unit for a field, whichever release wrote it.
"""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any

from django.db.migrations.state import ProjectState

from tests.generative.load.results import Fault
from tests.generative.load.scenarios import APP_LABEL, CENTS, Values


class LedgerRelease:
    """The models of a release. It translates between their fields and the ledger."""

    def __init__(self, name: str, state: ProjectState) -> None:
        self.name = name
        self.apps = state.apps
        self.settings: Any = state.apps.get_model(APP_LABEL, "Setting").objects
        self.teams: Any = state.apps.get_model(APP_LABEL, "Team").objects
        self.accounts: Any = state.apps.get_model(APP_LABEL, "Account").objects
        self.entries: Any = state.apps.get_model(APP_LABEL, "Entry").objects
        # The fields of an account, by their names in the ledger.
        self.fields = {
            model_field.attname.removesuffix(CENTS): model_field
            for model_field in self.accounts.model._meta.fields
            if model_field.name not in {"id", "padding"}
        }

    def to_fields(self, values: Values) -> Values:
        """Return values of the ledger under this release's names, and in its units."""
        converted = {}
        for name, value in values.items():
            attname = self.fields[name].attname
            is_in_cents = attname.endswith(CENTS) and value is not None
            converted[attname] = value * 100 if is_in_cents else value
        return converted

    def to_ledger(self, account: Any) -> Values:
        """Return the values of an account under the ledger's names, in its units."""
        converted = {}
        for name, model_field in self.fields.items():
            value = getattr(account, model_field.attname)
            if model_field.attname.endswith(CENTS) and value is not None:
                # A remainder is a wrong value, which must not be rounded away.
                value = value / 100 if value % 100 else value // 100
            converted[name] = value
        return converted


@dataclass
class Writes:
    """What a request has written. It enters the ledger once it is acknowledged."""

    # The new values of each account, by its primary key.
    accounts: dict[int, Values] = field(default_factory=dict)
    # The account of each new entry.
    entries: dict[int, int] = field(default_factory=dict)
    deleted_accounts: list[int] = field(default_factory=list)


class Ledger:
    """What the rows of one client have to contain."""

    def __init__(self, defaults: Values) -> None:
        """``defaults`` are the values of the fields that the client hasn't written."""
        self.defaults = defaults
        self.accounts: dict[int, Values] = {}
        self.entries: dict[int, int] = {}
        # The values that may replace NULL at any moment, as their backfill is running.
        self.backfills: Values = {}

    def record(self, writes: Writes) -> None:
        """Enter the writes of an acknowledged request."""
        for key, values in writes.accounts.items():
            self.accounts.setdefault(key, {}).update(values)
        self.entries.update(writes.entries)
        for key in writes.deleted_accounts:
            del self.accounts[key]
            self.entries = {
                entry: account
                for entry, account in self.entries.items()
                if account != key
            }

    def record_read(self, release: LedgerRelease, key: int, account: Any) -> None:
        """Raise ``Fault`` unless an account has its values. None is a missing row.

        The values that a migration has chosen enter the ledger, because they must not
        change once a client has read them.
        """
        if account is None:
            raise Fault(f"The {release.name} release doesn't find account {key}.")
        row = self.accounts[key]
        found = release.to_ledger(account)
        for name, value in found.items():
            expected = row.get(name, self.defaults.get(name))
            is_backfilled = expected is None and value == self.backfills.get(name)
            if expected != value and not is_backfilled:
                raise Fault(
                    f"The {release.name} release reads {name} = {value} in account "
                    f"{key}, but the ledger has {expected}."
                )
        row.update(found)

    def finish_backfills(self) -> None:
        """From now on, expect the backfills to have replaced each NULL."""
        for row in self.accounts.values():
            for name, value in self.backfills.items():
                if row.get(name) is None:
                    row[name] = value
        self.backfills = {}

    def forget(self, names: Collection[str]) -> None:
        """Forget the values of fields whose columns were dropped."""
        for row in self.accounts.values():
            for name in names:
                row.pop(name, None)


def check_tables(release: LedgerRelease, ledgers: list[Ledger]) -> None:
    """Raise ``Fault`` unless a release finds exactly the rows of the ledgers."""
    accounts = {
        account.id: account for account in release.accounts.values_list(named=True)
    }
    for ledger in ledgers:
        for key in ledger.accounts:
            ledger.record_read(release, key, accounts.pop(key, None))
    if accounts:
        raise Fault(f"Account {min(accounts)} was deleted, or was never inserted.")

    found = set(release.entries.values_list("id", "account"))
    expected = {entry for ledger in ledgers for entry in ledger.entries.items()}
    if found != expected:
        missing, unknown = sorted(expected - found), sorted(found - expected)
        raise Fault(
            f"The {release.name} release misses the entries {missing[:5]}, and finds "
            f"the unknown entries {unknown[:5]}."
        )


def check_payouts(release: LedgerRelease) -> None:
    """Raise ``Fault`` unless ``pay_bonuses()`` changed each account exactly once."""
    payouts: Any = release.apps.get_model(APP_LABEL, "Payout").objects
    counts = Counter(payouts.values_list("account", flat=True))
    # A client may have replaced the bonus or deleted the account since it was paid.
    with_bonus = release.accounts.filter(bonus=-1).values_list("pk", flat=True)
    for key in sorted({*counts, *with_bonus}):
        if counts[key] != 1:
            raise Fault(f"Account {key} has {counts[key]} payouts.")
