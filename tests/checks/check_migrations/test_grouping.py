"""A report on many migrations gives each piece of advice once."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest
from django.core.management import CommandError
from django.db.models import IntegerField

from tests.support.books import Books
from tests.support.commands import check_migrations, migrate, read_status, refusal
from tests.support.diagnostics import find_diagnostics, find_places, read_offer
from tests.support.sources import write

NAMES = ["a", "b", "c", "d"]


@pytest.fixture
def shop(books: Books) -> Books:
    fields: dict[str, Any] = {name: IntegerField(null=True) for name in NAMES}
    books.deploy("'a', 1, 2, 3, 4", **fields)
    return books


def write_each(shop: Books, operations: str, attributes: str = "") -> None:
    """Write a migration for each field, with its name in place of X."""
    for number, name in enumerate(NAMES, start=2):
        write(shop, number, operations.replace("X", name), attributes)


def add_integer(name: str) -> str:
    return f'm.AddField("book", "{name}", models.IntegerField(null=True))'


COPY = f'{add_integer("new_X")}, m.RunSQL("UPDATE shop_book SET new_X = X", "")'
DROP = 'm.RemoveField("book", "X")'


@pytest.mark.parametrize(
    ("operations", "attributes", "code", "advice"),
    [
        ('m.RenameField("book", "X", "X2")', "", "rename-field", "To rename the"),
        (f"{add_integer('X2')}, {DROP}", "", "ambiguous-stage", "do the split"),
        (
            f"{COPY}, {DROP}",
            "stage = Stage.PRE_DEPLOY",
            "copy-then-drop",
            "Move the data",
        ),
    ],
)
def test_advice_appears_once_and_machines_get_it_for_each_place(
    shop: Books, operations: str, attributes: str, code: str, advice: str
) -> None:
    write_each(shop, operations, attributes)
    message = refusal()
    assert message.startswith("4 migrations were rejected.")
    for text in (message, check_migrations()):
        assert text.count(advice) == 1
        assert text.index(advice) < text.index("To accept these risks")
        numbers = [place[:4] for place in find_places(text, "error", code)]
        assert numbers == ["0002", "0003", "0004", "0005"]
    issues = json.loads(check_migrations("--format", "gitlab"))
    descriptions = [
        item["description"] for item in issues if item["check_name"] == code
    ]
    assert [advice in description for description in descriptions] == [True] * 4


def test_each_place_keeps_its_own_advice(shop: Books) -> None:
    write_each(shop, 'm.RenameField("book", "X", "X2")')
    pattern = r'Rename field (\w) on book to \w2\n(?: .*\n)* .* adding db_column="\1"'
    message = refusal()
    assert re.findall(pattern, message) == NAMES


def test_renames_of_a_file_share_their_steps(shop: Books) -> None:
    """Each file has a migration of its own to revert."""
    renames = [f'm.RenameField("book", "{name}", "{name}2")' for name in NAMES]
    write(shop, 2, ", ".join(renames[:2]))
    write(shop, 3, ", ".join(renames[2:]))
    message = refusal()
    assert len(find_diagnostics(message, "error")) == 2
    assert re.findall(r'adding db_column="(\w)"', message) == NAMES
    assert re.findall(r'run "migrate shop (\d+)', message) == ["0001", "0002"]


def test_migrations_with_the_same_dependency_share_the_advice(shop: Books) -> None:
    write(shop, 2, DROP.replace("X", "a"))
    for number in (3, 4, 5):
        view = f'm.RunSQL("CREATE VIEW view_{number} AS SELECT 1 AS n", "")'
        write(shop, number, view)
    for text in (refusal(), check_migrations()):
        [error] = find_diagnostics(text, "error")
        assert len(find_places(error, "error", "ambiguous-plan")) == 3
        assert error.count("Deploy shop.0002_step in an earlier release") == 1
    assert "1 error," in check_migrations()


@pytest.mark.parametrize(
    ("operation", "attributes"),
    [
        ("m.RunPython(lambda apps, editor: apps.get_model('shop', 'Book').X)", ""),
        (DROP, "stage = Stage.PRE_DEPLOY"),
    ],
    ids=["python", "drops"],
)
def test_operations_in_one_migration_share_their_advice(
    shop: Books, operation: str, attributes: str
) -> None:
    operations = [operation.replace("X", name) for name in NAMES]
    write(shop, 2, ",\n".join(operations), attributes)
    for text in (check_migrations(), migrate("--pre-deploy", "--plan")):
        assert find_diagnostics(text)
        advice = re.findall(r"(?m)^ *((?:warning|error|help|note)\b.*)", text)
        assert len(advice) == len(set(advice))


def test_forgotten_migrate_is_mentioned_once(shop: Books) -> None:
    for number, name in [(2, "e"), (3, "f")]:
        write(shop, number, add_integer(name))
        migrate("--pre-deploy")
    write(shop, 4, 'm.RenameField("book", "a", "a2")')
    assert [each["status"] for each in read_status()["rollouts"]] == ["expanded"] * 2
    with pytest.raises(CommandError) as raised:
        migrate("--pre-deploy")
    assert str(raised.value).count("An earlier deployment hasn't finished") == 1


def test_errors_come_last(shop: Books) -> None:
    write(shop, 2, 'm.RenameField("book", "a", "a2")')
    write(shop, 3, 'm.RunSQL("UPDATE shop_book SET c = 1")')
    report = check_migrations()
    assert report.rindex("warning[") < report.index("error[")


def test_acceptance_says_what_it_gives_up(shop: Books) -> None:
    write(shop, 2, f"{COPY}, {DROP}".replace("X", "a"))
    consequences, _ = read_offer(refusal())
    assert "fails on anything dropped (shop.book.a)" in consequences
    assert "Writes to the copied data may be lost" in consequences


def test_pair_of_migrations_is_named_once(shop: Books) -> None:
    write(shop, 2, ", ".join(COPY.replace("X", name) for name in NAMES))
    write(shop, 3, ", ".join(DROP.replace("X", name) for name in NAMES))
    fields = ", ".join(f"shop.book.{name}" for name in NAMES)
    for text in (refusal(), check_migrations()):
        assert text.count("error[copy-then-drop]") == 1
        assert f"may copy {fields}, which shop.0003_step drops." in text
