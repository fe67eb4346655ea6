"""A new model's fixed rows need no stage, but rows from an existing table do."""

from typing import Any

import pytest
from django.db import migrations, models

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import migrate, refusal, run
from tests.support.diagnostics import find_codes, find_diagnostics
from tests.support.sql import query

CREATE_SECRET = migrations.CreateModel(
    "Secret",
    [("id", models.AutoField(primary_key=True)), ("text", models.TextField())],
)
SELECT_KEYS = "SELECT text FROM keyring_key"


def copy_with_a_literal(apps: Any, schema_editor: Any) -> None:
    with schema_editor.connection.cursor() as cursor:
        cursor.execute("SELECT text FROM keyring_key")
        for (text,) in cursor.fetchall():
            apps.get_model("shop", "Secret").objects.create(text=text)


def copy_with_a_constant(apps: Any, schema_editor: Any) -> None:
    with schema_editor.connection.cursor() as cursor:
        cursor.execute(SELECT_KEYS)
        for (text,) in cursor.fetchall():
            apps.get_model("shop", "Secret").objects.create(text=text)


@pytest.mark.parametrize(
    "copy",
    [
        migrations.RunPython(copy_with_a_literal),
        migrations.RunPython(copy_with_a_constant),
        migrations.RunSQL(
            "INSERT INTO shop_secret (text) SELECT text FROM keyring_key"
        ),
    ],
)
def test_copy_from_an_uninstalled_package_is_refused(books: Books, copy: Any) -> None:
    """Each operation copies ``keyring_key``, which has no model, to a new table.

    If it's declared pre-deploy, it misses the "late" row.
    """
    books.deploy()
    books.execute_in_both("CREATE TABLE keyring_key (text varchar(40))")
    books.execute_in_both("INSERT INTO keyring_key VALUES ('early')")
    books.add(CREATE_SECRET, copy)

    report = run("check_migrations", status=1)
    error = refusal()
    books.correct(CREATE_SECRET, copy, stage=Stage.PRE_DEPLOY)
    migrate("--pre-deploy")
    books.execute_in_both("INSERT INTO keyring_key VALUES ('late')")
    migrate()

    assert find_codes(report, "error") == ["undeclared-stage"]
    assert find_codes(error, "error") == ["undeclared-stage"]
    assert query("SELECT text FROM shop_secret") == [("early",)]


def test_copy_into_a_new_app_is_reported(books: Books) -> None:
    books.deploy()
    copy = "INSERT INTO press_secret (text) SELECT text FROM keyring_key"
    books.project.add("press", "0001_initial", [CREATE_SECRET, migrations.RunSQL(copy)])

    assert find_codes(run("check_migrations", status=1), "error") == [
        "undeclared-stage"
    ]


@pytest.mark.parametrize(
    "select",
    [
        'select text from "vault"."keyring_key" k',
        "SELECT text FROM ONLY keyring_key",
        "SELECT (SELECT max(text) FROM keyring_key)",
        "SELECT EXTRACT(year FROM created) FROM keyring_key",
        "SELECT k.text FROM shop_secret s JOIN keyring_key k ON k.id = s.id",
        "SELECT text FROM generate_series(1, 3), keyring_key",
        "SELECT text FROM shop_secret UNION SELECT text FROM keyring_key",
        "WITH old AS (SELECT text FROM keyring_key) SELECT text FROM old",
    ],
)
def test_table_is_found_anywhere_in_the_query(books: Books, select: str) -> None:
    """``shop_secret`` is new, but the old release may write to ``keyring_key``."""
    books.deploy()
    books.add(CREATE_SECRET, migrations.RunSQL(f"INSERT INTO shop_secret {select}"))

    assert find_codes(run("check_migrations", status=1), "error") == [
        "undeclared-stage"
    ]


@pytest.mark.parametrize(
    "select",
    [
        "SELECT 'greetings from home' -- from home",
        "SELECT 'a' WHERE NOT EXISTS (SELECT 1 FROM shop_secret)",
        "SELECT text FROM shop_secret ORDER BY id, text",
        "SELECT id FROM shop_secret_related",
        "SELECT text IS DISTINCT FROM id FROM shop_secret",
        "SELECT EXTRACT(year FROM current_date), TRIM(lower('A') FROM current_user)",
        "SELECT n FROM generate_series(1, 3) AS numbers (n)",
        "SELECT n FROM shop_secret, LATERAL unnest(ARRAY[1, 2]) n",
        "SELECT n FROM (VALUES (1), (2)) AS numbers (n)",
        "WITH a AS (SELECT 1 AS n), b (n) AS (SELECT n FROM a) SELECT n FROM b",
        "SELECT 'a' FROM DUAL ON DUPLICATE KEY UPDATE id = 1, text = 'a'",
        "SELECT 'a' FROM information_schema.tables",
    ],
)
def test_query_without_an_existing_table_is_a_seed(books: Books, select: str) -> None:
    """Each query has a FROM, but reads no table that the old release writes to."""
    books.deploy()
    books.add(
        CREATE_SECRET,
        migrations.AddField("Secret", "related", models.ManyToManyField("shop.Secret")),
        migrations.RunSQL(f"INSERT INTO shop_secret {select}"),
    )

    assert not find_diagnostics(run("check_migrations"), code="undeclared-stage")


def seed_with_the_orm(apps: Any, schema_editor: Any) -> None:
    apps.get_model("shop", "Secret").objects.create(text="Select a plan from the list")


def seed_with_a_parameter(apps: Any, schema_editor: Any) -> None:
    schema_editor.execute(
        "INSERT INTO shop_secret (text) VALUES (%s)", ["Select a plan from the list"]
    )


@pytest.mark.parametrize(
    "operation",
    [
        migrations.RunPython(seed_with_the_orm),
        migrations.RunPython(seed_with_a_parameter),
        migrations.RunSQL("CREATE VIEW old_keys AS SELECT text FROM keyring_key"),
        migrations.RunSQL(
            "CREATE TEMPORARY TABLE seeds (text text); INSERT INTO seeds VALUES ('a');"
            "INSERT INTO shop_secret (text) SELECT text FROM seeds"
        ),
    ],
)
def test_code_that_copies_nothing_is_a_seed(books: Books, operation: Any) -> None:
    """Nothing is copied from an existing table into the new ``shop_secret``.

    Both functions insert the text "Select a plan from the list", which only looks like
    SQL.
    """
    books.deploy()
    books.add(CREATE_SECRET, operation)

    assert not find_diagnostics(run("check_migrations"), code="undeclared-stage")
