"""``migrate --pre-deploy`` prints its warnings in a fixed order."""

import re
from typing import Any

import pytest
from django.db import migrations, models

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import migrate
from tests.support.diagnostics import find_diagnostics
from tests.support.third_party import set_third_party


def read_labels_and_migrations(output: str) -> list[tuple[str, str]]:
    """Return each diagnostic's label and the first migration that it points to."""
    results = []
    for text in find_diagnostics(output):
        label, _, _ = text.strip().partition(":")
        place = re.search(r"--> \S*[./\\]\d{4}_(\w+)", text)
        results.append((label, place[1] if place else ""))
    return results


def test_warnings_are_ordered_by_check_and_not_by_migration(
    books: Books, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Deploy a release that triggers many kinds of warning at once.

    The result lists each warning with the name of the migration that it points to.
    They follow the order of the checks, whatever order the migrations are in.
    """
    settings.INSTALLED_APPS += ["django.contrib.contenttypes"]
    set_third_party(monkeypatch, lambda label: label == "press")

    # The old release has five models, one of them in a third-party app.
    key = "id", models.BigAutoField(primary_key=True)
    books.project.add(
        "press",
        "0001_initial",
        [migrations.CreateModel("Printer", [key, ("size", models.IntegerField())])],
    )
    books.add(
        migrations.CreateModel("Author", [key]),
        migrations.CreateModel("Shelf", [key], {"db_table": "shop_shelf"}),
        migrations.CreateModel(
            "Review",
            [
                key,
                ("stars", models.IntegerField(null=True)),
                ("likes", models.IntegerField(null=True)),
                ("author", models.ForeignKey("Author", models.CASCADE, null=True)),
            ],
            {"indexes": [models.Index(fields=["stars"], name="by_stars")]},
        ),
    )
    books.deploy(pages=models.IntegerField(null=True))

    # The new release changes all of them.
    author = models.ForeignKey("shop.Author", models.CASCADE, null=True)
    books.add(migrations.AddField("Book", "author", author), name="add_author")
    books.add(migrations.RenameModel("Shelf", "Rack"), name="rename_shelf")
    books.add(
        migrations.RunSQL("UPDATE shop_book SET title = 'Emma'", ""),
        name="fill_titles",
        stage=Stage.PRE_DEPLOY,
    )
    books.add(
        migrations.AddField("Review", "number", models.IntegerField(null=True)),
        name="add_number",
    )
    books.add(
        migrations.RemoveIndex("Review", "by_stars"),
        migrations.AddConstraint(
            "Review", models.UniqueConstraint(fields=["number"], name="one_number")
        ),
        name="remove_index",
    )
    books.add(
        migrations.RemoveField("Review", "likes"),
        name="remove_likes",
        stage=Stage.PRE_DEPLOY,
    )
    books.add(
        migrations.AddField("Book", "leaves", models.IntegerField(null=True)),
        migrations.AddField("Book", "isbn", models.CharField(max_length=13, null=True)),
        name="add_fields",
    )
    books.add(
        migrations.RunSQL("UPDATE shop_book SET leaves = pages", ""),
        name="squashed_copy",
        stage=Stage.PRE_DEPLOY,
        replaces=[("shop", "0010_copy")],
    )
    books.add(
        migrations.SeparateDatabaseAndState(
            state_operations=[migrations.RemoveField("Review", "author")]
        ),
        name="forget_author",
    )
    books.add(
        migrations.RemoveField("Book", "pages"),
        migrations.AddConstraint(
            "Book", models.UniqueConstraint(fields=["isbn"], name="one_isbn")
        ),
        name="remove_pages",
        ignore="constraint-gap, copy-then-drop",
    )
    books.project.add(
        "press", "0002_resize", [migrations.RunSQL("UPDATE press_printer SET size = 1")]
    )
    books.project.add(
        "press",
        "0003_move_size",
        [
            migrations.AddField("Printer", "width", models.IntegerField(null=True)),
            migrations.RunSQL("UPDATE press_printer SET width = size"),
            migrations.RemoveField("Printer", "size"),
        ],
    )
    settings.MIGRATION_STAGES_FALLBACK = {"press.0002_resize": Stage.PRE_DEPLOY}
    settings.MIGRATION_STAGES_OVERRIDE = {"press.0003_move_size": Stage.PRE_DEPLOY}

    output = migrate("--pre-deploy")

    assert read_labels_and_migrations(output) == [
        ("warning[wrong-stage]", "move_size"),
        ("warning[wrong-stage]", "remove_index"),
        ("warning[removed-foreign-key]", "forget_author"),
        ("warning[rename-content-type]", "rename_shelf"),
        ("warning[probable-rename]", "remove_likes"),
        ("warning[copy-then-drop]", ""),
        ("warning[new-foreign-key]", ""),
    ]
