"""A report on many migrations gives each piece of advice once."""

import json
import re
from collections.abc import Callable
from typing import Any

import pytest
from django.db import migrations, models
from django.db.migrations.operations.base import Operation

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import migrate, read_status, refusal, run
from tests.support.diagnostics import (
    find_diagnostics,
    find_places,
    read_offer,
    refused_with,
)
from tests.support.sources import write


def deploy_with_fields_a_to_d(books: Books) -> None:
    """Create a book with four nullable integer fields, "a" to "d"."""
    fields: dict[str, Any] = {name: models.IntegerField(null=True) for name in "abcd"}
    books.deploy(**fields)
    books.insert(title="a", a=1, b=2, c=3, d=4)


def add_integer_field(name: str) -> Operation:
    return migrations.AddField("book", name, models.IntegerField(null=True))


def copy_to_new_field(name: str) -> list[Operation]:
    """Return operations that add "new_NAME" and fill it with the field's values."""
    update = migrations.RunSQL(f"UPDATE shop_book SET new_{name} = {name}", "")
    return [add_integer_field(f"new_{name}"), update]


def find_headings_and_advice(output: str) -> list[str]:
    """Return the lines that start with "warning", "error", "help" or "note"."""
    return re.findall(r"(?m)^ *((?:warning|error|help|note)\b.*)", output)


@pytest.mark.parametrize(
    ("make_operations", "attributes", "code", "advice"),
    [
        pytest.param(
            lambda name: [migrations.RenameField("book", name, f"{name}2")],
            {},
            "rename-field",
            "To rename the",
            id="rename",
        ),
        pytest.param(
            lambda name: [
                add_integer_field(f"{name}2"),
                migrations.RemoveField("book", name),
            ],
            {},
            "ambiguous-stage",
            "do the split",
            id="add and remove",
        ),
        pytest.param(
            lambda name: [
                *copy_to_new_field(name),
                migrations.RemoveField("book", name),
            ],
            {"stage": Stage.PRE_DEPLOY},
            "copy-then-drop",
            "Move the data",
            id="copy and remove",
        ),
    ],
)
def test_advice_appears_once_in_text_but_for_each_place_in_a_gitlab_report(
    books: Books,
    make_operations: Callable[[str], list[Operation]],
    attributes: dict[str, Any],
    code: str,
    advice: str,
) -> None:
    """Four migrations make the same mistake, each with a different field."""
    deploy_with_fields_a_to_d(books)
    for name in "abcd":
        books.add(*make_operations(name), **attributes)

    message = refusal()
    report = run("check_migrations", status=1)
    issues = json.loads(run("check_migrations", "--format", "gitlab", status=1))

    assert message.startswith("4 migrations were rejected.")
    for text in (message, report):
        assert text.count(advice) == 1
        assert text.index(advice) < text.index("To accept these risks")
        numbers = [place[:4] for place in find_places(text, "error", code)]
        assert numbers == ["0002", "0003", "0004", "0005"]
    descriptions = [
        item["description"] for item in issues if item["check_name"] == code
    ]
    assert [advice in description for description in descriptions] == [True] * 4


def test_each_place_keeps_its_own_advice(books: Books) -> None:
    deploy_with_fields_a_to_d(books)
    for name in "abcd":
        books.add(migrations.RenameField("book", name, f"{name}2"))

    message = refusal()

    # Each rename is followed by the advice to set db_column to that field's old name.
    pattern = r'Rename field (\w) on book to \w2\n(?: .*\n)* .* adding db_column="\1"'
    assert re.findall(pattern, message) == ["a", "b", "c", "d"]


def test_renames_in_one_file_share_an_error(books: Books) -> None:
    """The two files can't share one, since each is unapplied by a different command."""
    deploy_with_fields_a_to_d(books)
    books.add(
        migrations.RenameField("book", "a", "a2"),
        migrations.RenameField("book", "b", "b2"),
    )
    books.add(
        migrations.RenameField("book", "c", "c2"),
        migrations.RenameField("book", "d", "d2"),
    )

    message = refusal()

    assert len(find_diagnostics(message, "error")) == 2
    assert re.findall(r'adding db_column="(\w)"', message) == ["a", "b", "c", "d"]
    assert re.findall(r'run "migrate shop (\d+)', message) == ["0001", "0002"]


def test_migrations_with_the_same_dependency_share_the_advice(books: Books) -> None:
    """Three pre-deploy views all come after the same post-deploy removal."""
    deploy_with_fields_a_to_d(books)
    books.add(migrations.RemoveField("book", "a"), name="remove")
    for number in (3, 4, 5):
        books.add(migrations.RunSQL(f"CREATE VIEW view_{number} AS SELECT 1 AS n", ""))

    message = refusal()
    report = run("check_migrations", status=1)

    for text in (message, report):
        [error] = find_diagnostics(text, "error")
        assert len(find_places(error, "error", "ambiguous-plan")) == 3
        assert error.count("Deploy shop.0002_remove in an earlier release") == 1
    assert "1 error," in report


def test_python_operations_in_one_migration_share_their_advice(books: Books) -> None:
    """Four ``RunPython`` operations have no stage, but no heading or help repeats."""
    deploy_with_fields_a_to_d(books)
    operations = [
        "migrations.RunPython(lambda apps, _: "
        f"apps.get_model('shop', 'Book').objects.update({name}=1))"
        for name in "abcd"
    ]
    write(books, 2, ",\n".join(operations))

    for output in (
        run("check_migrations", status=1),
        run("migrate", "--pre-deploy", "--plan", status=1),
    ):
        assert find_diagnostics(output)
        lines = find_headings_and_advice(output)
        assert len(lines) == len(set(lines))


def test_early_removals_in_one_migration_share_their_advice(books: Books) -> None:
    """Four fields are removed too early, but no heading or help is printed twice."""
    deploy_with_fields_a_to_d(books)
    removals = [migrations.RemoveField("book", name) for name in "abcd"]
    books.add(*removals, stage=Stage.PRE_DEPLOY)

    for output in (
        run("check_migrations", status=1),
        migrate("--pre-deploy", "--plan"),
    ):
        assert find_diagnostics(output)
        lines = find_headings_and_advice(output)
        assert len(lines) == len(set(lines))


def test_forgotten_migrate_is_mentioned_once(books: Books) -> None:
    """Two deployments skip their post-deploy stage, and a third is rejected."""
    deploy_with_fields_a_to_d(books)
    for name in ("e", "f"):
        books.add(migrations.AddField("book", name, models.IntegerField(null=True)))
        migrate("--pre-deploy")
    books.add(migrations.RenameField("book", "a", "a2"))
    assert [each["status"] for each in read_status()["rollouts"]] == ["expanded"] * 2

    with refused_with("rename-field") as raised:
        migrate("--pre-deploy")

    assert str(raised.value).count("An earlier deployment hasn't finished") == 1


def test_errors_come_after_warnings(books: Books) -> None:
    deploy_with_fields_a_to_d(books)
    books.add(migrations.RenameField("book", "a", "a2"))  # An error.
    books.add(migrations.RunSQL("UPDATE shop_book SET c = 1"))  # Warnings.

    report = run("check_migrations", status=1)

    assert report.rindex("warning[") < report.index("error[")


def test_offer_to_accept_the_risks_lists_the_consequences(books: Books) -> None:
    deploy_with_fields_a_to_d(books)
    books.add(
        migrations.AddField("book", "new_a", models.IntegerField(null=True)),
        migrations.RunSQL("UPDATE shop_book SET new_a = a", ""),
        migrations.RemoveField("book", "a"),
    )

    consequences, _ = read_offer(refusal())

    assert "fails on anything dropped (shop.book.a)" in consequences
    assert "Writes to the copied data may be lost" in consequences


def test_pair_of_migrations_is_named_once(books: Books) -> None:
    """One migration copies four fields, and the next drops them."""
    deploy_with_fields_a_to_d(books)
    books.add(*(operation for name in "abcd" for operation in copy_to_new_field(name)))
    books.add(*(migrations.RemoveField("book", name) for name in "abcd"), name="drop")

    fields = "shop.book.a, shop.book.b, shop.book.c, shop.book.d"
    for text in (refusal(), run("check_migrations", status=1)):
        assert text.count("error[copy-then-drop]") == 1
        assert f"may copy {fields}, which shop.0003_drop drops." in text
