"""If you accept an offer to override an error, it only costs what the offer says."""

import re
from dataclasses import dataclass, field
from typing import Any

import pytest
from django.db import DatabaseError, migrations, models
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.operations.base import Operation

from syzygy import Stage
from syzygy.checks.workarounds import OFFERED_CODES
from syzygy.operations import Backfill
from tests.support.books import Books, migrate_with_django
from tests.support.commands import migrate, refusal, run
from tests.support.diagnostics import find_diagnostics, read_offer
from tests.support.fields import char
from tests.support.pasting import paste_into_migration, paste_offer
from tests.support.schema import schema
from tests.support.third_party import set_third_party

ADD_NULLABLE_TOTAL = migrations.AddField(
    "book", "total", models.IntegerField(null=True)
)
REMOVE_NOTES = migrations.RemoveField("book", "notes")
RENAME_PAGES = migrations.RenameField("book", "pages", "total")
MAKE_NOTES_NOT_NULL = migrations.AlterField("book", "notes", models.IntegerField())

# The words that an offer has to use for the release that it breaks.
WORDING = {
    "old": "old release (may fail|fails)|reject the old release's writes",
    "new": "new release may fail",
}


@dataclass(frozen=True)
class Offer:
    """Migrations that are rejected with ``code``, and who fails if they're accepted."""

    code: str
    # Each file is a list of operations.
    files: list[list[Operation]]
    failing_release: str = "old"
    attributes: dict[str, Any] = field(default_factory=dict)
    # The new release's names for the Book model and its "pages" field.
    new_model: str = "Book"
    new_field: str = "pages"


OFFERS = [
    Offer(
        "adds-and-drops",
        [
            [
                migrations.RunSQL(
                    "ALTER TABLE shop_book ADD total integer NULL; "
                    "ALTER TABLE shop_book DROP notes",
                    "",
                    [ADD_NULLABLE_TOTAL, REMOVE_NOTES],
                )
            ]
        ],
    ),
    Offer(
        "ambiguous-plan",
        [
            [REMOVE_NOTES],
            [migrations.RunSQL("CREATE VIEW titles AS SELECT 1 AS number", "")],
        ],
    ),
    Offer("ambiguous-stage", [[ADD_NULLABLE_TOTAL, REMOVE_NOTES]]),
    Offer("ambiguous-stage", [[ADD_NULLABLE_TOTAL, MAKE_NOTES_NOT_NULL]]),
    Offer(
        "copy-then-drop",
        [
            [
                ADD_NULLABLE_TOTAL,
                migrations.RunSQL("UPDATE shop_book SET total = pages", ""),
                migrations.RemoveField("book", "pages"),
            ]
        ],
        new_field="total",
    ),
    Offer(
        "rename-by-sql",
        [
            [
                migrations.RunSQL(
                    "ALTER TABLE shop_book RENAME COLUMN pages TO total",
                    "",
                    [RENAME_PAGES],
                )
            ]
        ],
        new_field="total",
    ),
    Offer(
        "rename-column",
        [
            [
                migrations.AlterField(
                    "book", "pages", models.IntegerField(null=True, db_column="total")
                )
            ]
        ],
    ),
    Offer("rename-field", [[RENAME_PAGES]], new_field="total"),
    Offer(
        "rename-field",
        [[RENAME_PAGES]],
        attributes={"stage": Stage.POST_DEPLOY},
        failing_release="new",
        new_field="total",
    ),
    Offer("rename-model", [[migrations.RenameModel("Book", "Work")]], new_model="Work"),
    Offer("rename-table", [[migrations.AlterModelTable("book", "works")]]),
    Offer("wrong-stage", [[REMOVE_NOTES]], attributes={"stage": Stage.PRE_DEPLOY}),
    Offer(
        "wrong-stage",
        [[ADD_NULLABLE_TOTAL]],
        attributes={"stage": Stage.POST_DEPLOY},
        failing_release="new",
    ),
]


class Release:
    """A release that uses the current models and logs successful writes in a ledger."""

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


def deploy_books_a_to_e(books: Books) -> None:
    """Create five books, titled "a" to "e", whose "pages" and "notes" are 1."""
    books.deploy(
        *(f"'{title}', 1, 1" for title in "abcde"),
        pages=models.IntegerField(null=True),
        notes=models.IntegerField(null=True),
    )


def test_each_offered_code_is_tested() -> None:
    """``OFFERS`` has an example for each error that comes with a way to accept it."""
    assert {offer.code for offer in OFFERS} == OFFERED_CODES


@pytest.mark.parametrize("offer", OFFERS, ids=lambda offer: offer.code)
def test_accepted_offer_only_breaks_the_release_that_it_names(
    books: Books, offer: Offer
) -> None:
    """Each example is an unsafe change, such as a rename. No writes may be lost.

    An ``offer`` has the migrations, the error's code, and the release that should fail,
    "old" or "new". For example, renaming "pages" gives "rename-field" and breaks the
    old one. A ``Release`` writes through the models as they were when it was created,
    and sets ``has_failed`` on a database error.
    """
    deploy_books_a_to_e(books)
    pages_by_title = dict.fromkeys("abcde", 1)  # Successful writes update this.
    old = Release(pages_by_title, "Book", "pages")
    for operations in offer.files:
        books.add(*operations, **offer.attributes)

    # Paste the lines that the error offers.
    report = run("check_migrations", status=1)
    assert find_diagnostics(report, "error", offer.code)
    consequences, edits = read_offer(report)
    paste_offer(books, edits)
    assert "no errors" in run("check_migrations")

    # Deploy while both releases write.
    new = Release(pages_by_title, offer.new_model, offer.new_field)
    migrate("--pre-deploy")
    old.write(inserted="f", updated="a", deleted="b")
    new.write(inserted="g", updated="c", deleted="d")
    migrate("--wait=0")

    assert re.search(WORDING[offer.failing_release], consequences)
    assert old.has_failed == (offer.failing_release == "old")
    assert new.has_failed == (offer.failing_release == "new")
    assert new.read() == pages_by_title
    migrate_with_django()
    assert schema() == schema("other")


def test_accepted_copy_loses_values_as_announced_but_breaks_no_release(
    books: Books,
) -> None:
    """The old release writes to "pages" after it's been copied to "total".

    Each ``Release`` uses the models as they were when it was created. Every row
    survives, but the old release's values for "a" and "f" don't.
    """
    deploy_books_a_to_e(books)
    pages_by_title = dict.fromkeys("abcde", 1)  # Successful writes update this.
    old = Release(pages_by_title, "Book", "pages")
    books.add(
        migrations.AddField("book", "total", models.IntegerField(null=True)),
        migrations.RunSQL("UPDATE shop_book SET total = pages", ""),
        stage=Stage.PRE_DEPLOY,
    )
    books.add(migrations.RemoveField("book", "pages"), name="remove_pages")

    # Paste the one comment that the error offers.
    report = run("check_migrations", status=1)
    assert find_diagnostics(report, "error", "copy-then-drop")
    [comment] = re.findall(r"# syzygy: ignore\[copy-then-drop.*", report)
    paste_into_migration(books, "0003_remove_pages", comment)
    assert "no errors" in run("check_migrations")

    # Deploy while both releases write.
    new = Release(pages_by_title, "Book", "total")
    migrate("--pre-deploy")
    old.write(inserted="f", updated="a", deleted="b")
    new.write(inserted="g", updated="c", deleted="d")
    migrate("--wait=0")

    assert "may be lost" in report
    assert not old.has_failed
    assert not new.has_failed
    assert new.read() != pages_by_title
    assert new.read().keys() == pages_by_title.keys()
    migrate_with_django()
    assert schema() == schema("other")


@pytest.mark.parametrize(
    ("code", "files"),  # Each file is its operations and its attributes.
    [
        (
            "add-unique-field",
            [
                (
                    [
                        migrations.AddField(
                            "book", "code", models.IntegerField(default=0, unique=True)
                        )
                    ],
                    {},
                )
            ],
        ),
        (
            "alter-type",
            [([migrations.AlterField("book", "notes", char(null=True))], {})],
        ),
        (
            "atomic-backfill",
            [([RENAME_PAGES], {}), ([Backfill("book", "notes", 1)], {})],
        ),
        (
            "empty-backfill",
            [
                ([RENAME_PAGES], {}),
                ([Backfill("book", "title", "a")], {"atomic": False}),
            ],
        ),
        (
            "nulls-not-filled",
            [
                ([ADD_NULLABLE_TOTAL], {}),
                ([migrations.AlterField("book", "total", models.IntegerField())], {}),
            ],
        ),
        (
            "shared-key",
            [
                (
                    [
                        migrations.AddField(
                            "book", "code", models.IntegerField(default=0)
                        ),
                        migrations.AlterUniqueTogether("book", {("code",)}),
                    ],
                    {},
                )
            ],
        ),
        (
            "undeclared-stage",
            [
                ([migrations.RunSQL("UPDATE shop_book SET notes = 1", "")], {}),
                ([MAKE_NOTES_NOT_NULL], {}),
            ],
        ),
    ],
)
def test_error_that_has_to_be_fixed_comes_without_an_offer(
    books: Books, code: str, files: list[tuple[list[Operation], dict[str, Any]]]
) -> None:
    deploy_books_a_to_e(books)
    for operations, attributes in files:
        books.add(*operations, **attributes)

    report = run("check_migrations", status=1)

    assert find_diagnostics(report, "error", code)
    assert "To accept" not in report
    assert "To accept" not in refusal()


def test_offer_includes_a_constraint_gap(books: Books) -> None:
    """Accepting the rename alone wouldn't be enough."""
    books.deploy(
        options={"unique_together": {("title", "notes")}},
        pages=models.IntegerField(null=True),
        notes=models.IntegerField(null=True),
    )
    books.add(migrations.RenameField("book", "pages", "total"))
    books.add(migrations.AlterUniqueTogether("book", set()))
    books.add(migrations.AlterUniqueTogether("book", {("notes",)}))

    message = refusal()
    risks, edits = read_offer(message)
    paste_offer(books, edits)
    migrate("--pre-deploy")

    assert find_diagnostics(message, "error", "constraint-gap")
    assert "while a constraint is missing" in risks


def test_third_party_app_gets_no_offer_for_a_unique_field_with_one_default(
    books: Books, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    deploy_books_a_to_e(books)
    set_third_party(monkeypatch, lambda app_label: True)
    settings.MIGRATION_THIRD_PARTY_STAGES_FALLBACK = None
    books.add(
        migrations.AddField("book", "code", models.IntegerField(default=0, unique=True))
    )

    assert "To accept" not in refusal()
