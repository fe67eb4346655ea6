"""Each offer to accept an error deploys, and costs only what it says."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

import pytest
from django.db import DatabaseError
from django.db.migrations.loader import MigrationLoader
from django.db.models import IntegerField

from syzygy.checks.workarounds import OFFERED_CODES
from tests.support.books import Books, migrate_with_django
from tests.support.commands import check_migrations, migrate, refusal
from tests.support.diagnostics import find_diagnostics, read_offer
from tests.support.schema import schema
from tests.support.sources import write

PRE_DEPLOY = "stage = Stage.PRE_DEPLOY"
POST_DEPLOY = "stage = Stage.POST_DEPLOY"
ADD = 'm.AddField("book", "total", models.IntegerField(null=True))'
DROP = 'm.RemoveField("book", "notes")'
RENAME = 'm.RenameField("book", "pages", "total")'
RETYPE = 'm.AlterField("book", "notes", models.CharField(max_length=20, null=True))'
OTHER_COLUMN = 'models.IntegerField(null=True, db_column="total")'
RENAME_BY_SQL = (
    f'm.RunSQL("ALTER TABLE shop_book RENAME COLUMN pages TO total", "", [{RENAME}])'
)
ADD_AND_DROP = (
    'm.RunSQL("ALTER TABLE shop_book ADD total integer NULL; '
    f'ALTER TABLE shop_book DROP notes", "", [{ADD}, {DROP}])'
)
COPY = 'm.RunSQL("UPDATE shop_book SET total = pages", "")'
DROP_SOURCE = 'm.RemoveField("book", "pages")'
REQUIRE = 'm.AlterField("book", "notes", models.IntegerField())'
UNIQUE = 'm.AlterUniqueTogether("book", {("notes",)})'

# What a test can observe, and the words with which an offer has to announce it.
OLD_FAILS = "old release (may fail|fails)|reject the old release's writes"
NEW_FAILS = "new release may fail"
WRITES_LOST = "may be lost"


@dataclass(frozen=True)
class Offer:
    """A rollout that is refused with a code, and the price of accepting it."""

    code: str
    # Each migration is its operations, followed by its attributes if it has any.
    files: list[str]
    price: str
    # The new release's names for the model Book and for its field "pages".
    model: str = "Book"
    field: str = "pages"


OFFERS = [
    Offer("adds-and-drops", [ADD_AND_DROP], OLD_FAILS),
    Offer(
        "ambiguous-plan",
        [DROP, 'm.RunSQL("CREATE VIEW titles AS SELECT 1 AS number", "")'],
        OLD_FAILS,
    ),
    Offer("ambiguous-stage", [f"{ADD}, {DROP}"], OLD_FAILS),
    Offer("ambiguous-stage", [f"{ADD}, {REQUIRE}"], OLD_FAILS),
    Offer(
        "copy-then-drop",
        [f"{ADD}, {COPY}\n{PRE_DEPLOY}", DROP_SOURCE],
        WRITES_LOST,
        field="total",
    ),
    Offer(
        "copy-then-drop", [f"{ADD}, {COPY}, {DROP_SOURCE}"], OLD_FAILS, field="total"
    ),
    Offer("rename-by-sql", [RENAME_BY_SQL], OLD_FAILS, field="total"),
    Offer(
        "rename-column", [f'm.AlterField("book", "pages", {OTHER_COLUMN})'], OLD_FAILS
    ),
    Offer("rename-field", [RENAME], OLD_FAILS, field="total"),
    Offer("rename-field", [f"{RENAME}\n{POST_DEPLOY}"], NEW_FAILS, field="total"),
    Offer("rename-model", ['m.RenameModel("Book", "Work")'], OLD_FAILS, model="Work"),
    Offer("rename-table", ['m.AlterModelTable("book", "works")'], OLD_FAILS),
    Offer("wrong-stage", [f"{DROP}\n{PRE_DEPLOY}"], OLD_FAILS),
    Offer("wrong-stage", [f"{ADD}\n{POST_DEPLOY}"], NEW_FAILS),
]


class PageWriter:
    """Writes the pages of books, and notes each successful write in a ledger."""

    def __init__(self, ledger: dict[str, int], model: str, field: str) -> None:
        apps = MigrationLoader(None).project_state().apps
        self.books: Any = apps.get_model("shop", model).objects
        self.ledger = ledger
        self.field = field
        self.has_failed = False

    def write(self, inserted: str, updated: str, deleted: str) -> None:
        for request, title in [
            (self.insert, inserted),
            (self.update, updated),
            (self.delete, deleted),
        ]:
            try:
                request(title)
            except DatabaseError:
                self.has_failed = True

    def insert(self, title: str) -> None:
        book = self.books.model(title=title, **{self.field: 2})
        if hasattr(book, "notes") and not book._meta.get_field("notes").null:
            book.notes = 0
        book.save()
        self.ledger[title] = 2

    def update(self, title: str) -> None:
        self.books.filter(title=title).update(**{self.field: 3})
        self.ledger[title] = 3

    def delete(self, title: str) -> None:
        self.books.get(title=title).delete()
        del self.ledger[title]

    def read(self) -> dict[str, int]:
        return dict(self.books.values_list("title", self.field))


@pytest.fixture
def shop(books: Books) -> Books:
    rows = [f"'{title}', 1, 1" for title in "abcde"]
    books.deploy(*rows, pages=IntegerField(null=True), notes=IntegerField(null=True))
    return books


def write_with_offer(
    shop: Books, files: list[str], pasted: dict[int, str] | None = None
) -> None:
    """Write the migrations, with the lines that an offer has for them."""
    for number, file in enumerate(files, start=2):
        operations, _, attributes = file.partition("\n")
        lines = (pasted or {}).get(number, "")
        write(shop, number, operations, f"{attributes}\n{lines}")


def test_each_offered_code_is_tested() -> None:
    assert {offer.code for offer in OFFERS} == OFFERED_CODES


@pytest.mark.parametrize("offer", OFFERS, ids=lambda offer: offer.code)
def test_offer_deploys_at_the_printed_price(shop: Books, offer: Offer) -> None:
    ledger = dict.fromkeys("abcde", 1)
    old = PageWriter(ledger, "Book", "pages")
    write_with_offer(shop, offer.files)
    errors = check_migrations()
    if offer.price == WRITES_LOST:
        # The finding itself has the comment for its operation, and nothing repeats it.
        [comment] = re.findall(r"# syzygy: ignore\[copy-then-drop.*", errors)
        printed_price, edits = errors, {3: comment}
    else:
        printed_price, edits = read_offer(errors)
    assert find_diagnostics(errors, "error", offer.code)
    write_with_offer(shop, offer.files, edits)
    assert "no errors" in check_migrations()
    new = PageWriter(ledger, offer.model, offer.field)

    migrate("--pre-deploy")
    old.write(inserted="f", updated="a", deleted="b")
    new.write(inserted="g", updated="c", deleted="d")
    migrate("--wait=0")

    observed = {
        OLD_FAILS: old.has_failed,
        NEW_FAILS: new.has_failed,
        WRITES_LOST: new.read() != ledger,
    }
    assert [price for price in observed if observed[price]] == [offer.price]
    assert re.search(offer.price, printed_price)
    assert new.read().keys() == ledger.keys()
    migrate_with_django()
    assert schema() == schema("other")


WITHOUT_OFFER = {
    "add-unique-field": [
        'm.AddField("book", "code", models.IntegerField(default=0, unique=True))'
    ],
    "alter-type": [RETYPE],
    "atomic-backfill": [RENAME, 'Backfill("book", "notes", 1)'],
    "empty-backfill": [RENAME, 'Backfill("book", "title", "a")\natomic = False'],
    "nulls-not-filled": [ADD, 'm.AlterField("book", "total", models.IntegerField())'],
    "shared-key": [
        'm.AddField("book", "code", models.IntegerField(default=0)), '
        'm.AlterUniqueTogether("book", {("code",)})'
    ],
    "undeclared-stage": ['m.RunSQL("UPDATE shop_book SET notes = 1", "")', REQUIRE],
}


@pytest.mark.parametrize("code", WITHOUT_OFFER)
def test_other_error_has_only_its_fix(shop: Books, code: str) -> None:
    write_with_offer(shop, WITHOUT_OFFER[code])
    report = check_migrations()
    assert find_diagnostics(report, "error", code)
    assert "To accept" not in report + refusal()


def test_no_offer_if_a_constraint_gap_remains(books: Books) -> None:
    options = {"unique_together": {("title", "notes")}}
    field = IntegerField(null=True)
    books.deploy(options=options, pages=field, notes=field.clone())
    write_with_offer(books, [RENAME, 'm.AlterUniqueTogether("book", set())', UNIQUE])
    message = refusal()
    assert find_diagnostics(message, "error", "constraint-gap")
    assert "To accept these risks" not in message


def test_third_party_app_gets_no_offer_for_another_error(
    shop: Books, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syzygy.conf.is_third_party", lambda app_label: True)
    settings.MIGRATION_THIRD_PARTY_STAGES_FALLBACK = None
    write_with_offer(shop, WITHOUT_OFFER["add-unique-field"])
    assert "To accept" not in refusal()
