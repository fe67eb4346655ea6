"""Files as people save them, comments as they type them, and names in reports."""

import json
import shutil
from collections.abc import Callable
from importlib import import_module
from typing import Any

import pytest
from django.apps import apps
from django.db import migrations, models

from syzygy.checks.codes.missing_migration import _find_source
from tests.support.commands import run
from tests.support.diagnostics import find_codes
from tests.support.project import Project
from tests.support.repository import commit

Encode = Callable[[str], bytes]

SAVING_MIGRATION = """\
from django.db import migrations

def fill(apps, editor):
    for product in apps.get_model("shop", "Product").objects.all():
        product.name = "caf\xe9"
        product.save()

class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]
    operations = [
        # syzygy: ignore[irreversible]
        migrations.RunPython(fill),
    ]
"""

# Each function adds one line above the text.
every_encoding = pytest.mark.parametrize(
    "encode",
    [
        pytest.param(lambda text: f"#\n{text}".encode(), id="utf-8"),
        pytest.param(
            lambda text: f"# coding: latin-1\n{text}".encode("latin-1"), id="latin-1"
        ),
        pytest.param(
            lambda text: f"#\n{text}".replace("\n", "\r\n").encode("utf-8-sig"),
            id="windows",
        ),
        pytest.param(lambda text: f"#\n{text}".replace("\n", "\r").encode(), id="cr"),
        pytest.param(lambda text: f"#\f\u2028\n{text}".encode(), id="separators"),
    ],
)


def check_as_json(*, status: int) -> list[dict[str, Any]]:
    """Return the diagnostics that have a code."""
    report = run("check_migrations", "--since=HEAD", "--format=json", status=status)
    document, _ = json.JSONDecoder().raw_decode(report)
    return [item for item in document["diagnostics"] if item["code"]]


@every_encoding
def test_encoding_does_not_change_the_findings(
    committed_shop: Project, encode: Encode
) -> None:
    committed_shop.path("shop", "0002_fill").write_bytes(encode(SAVING_MIGRATION))

    findings = check_as_json(status=1)

    assert {item["code"] for item in findings} == {"stale-save", "undeclared-stage"}
    assert all(item["location"].endswith("0002_fill.py:13") for item in findings)


@every_encoding
def test_edit_is_reported_in_any_encoding(
    committed_shop: Project, encode: Encode
) -> None:
    path = committed_shop.path("shop", "0002_fill")
    path.write_bytes(encode(SAVING_MIGRATION))
    commit()
    path.write_bytes(encode(SAVING_MIGRATION.replace("caf\xe9", "th\xe9")))

    [finding] = check_as_json(status=0)

    assert finding["code"] == "edited-migration"
    assert "'caf\xe9'" in finding["reason"]


@every_encoding
def test_converting_a_file_to_utf_8_is_not_an_edit(
    committed_shop: Project, encode: Encode
) -> None:
    path = committed_shop.path("shop", "0002_fill")
    path.write_bytes(encode(SAVING_MIGRATION))
    commit()
    path.write_bytes(SAVING_MIGRATION.encode())

    assert check_as_json(status=0) == []


def test_undecodable_comment_is_explained(
    committed_shop: Project,
) -> None:
    path = committed_shop.path("shop", "0002_fill")
    path.write_bytes(b"# R\xe9vision\n" + SAVING_MIGRATION.encode())
    commit()

    done = committed_shop.run("check_migrations", "--since=HEAD")

    assert done.returncode != 0
    assert "Non-UTF-8" in done.stderr
    assert "0002_fill" in done.stderr
    assert "Traceback" not in done.stderr

    # Older versions of Python imported the file, so it may have been deployed.
    path.write_bytes(f"# R\xe9vision\n{SAVING_MIGRATION}".encode())

    assert check_as_json(status=0) == []


def test_old_version_is_read_as_git_would_check_it_out(committed_shop: Project) -> None:
    """Git stores this file as UTF-8, whatever its first line says."""
    attributes = committed_shop.folder / ".gitattributes"
    attributes.write_text("0002_fill.py working-tree-encoding=ISO-8859-1\n")
    path = committed_shop.path("shop", "0002_fill")
    source = f"# coding: latin-1\n{SAVING_MIGRATION}"
    path.write_text(source, encoding="latin-1")
    commit()
    path.write_text(f"{source}# A comment.\n", encoding="latin-1")

    assert check_as_json(status=0) == []


@pytest.mark.parametrize(
    "comment",
    [
        "# Syzygy: ignore[irreversible]",
        "# syzygy: ignore [irreversible]",
        "#SYZYGY:IGNORE[IRREVERSIBLE]",
        "# syzygy : ignore[ irreversible, ]",
        "# syzygy:\N{NO-BREAK SPACE}ignore[irreversible]",
        "# syzygy ignore[irreversible]",
        "# syzygy: ignore(irreversible)",
        '# syzygy: ignore["long-lock", "irreversible"]',
        "# syzygy: ignore[long_lock irreversible]",
        "# noqa: E501  # syzygy: ignore[irreversible] We never roll back (yet).",
    ],
)
def test_ignore_comment_works_as_people_type_it(
    committed_shop: Project, comment: str
) -> None:
    source = SAVING_MIGRATION.replace("# syzygy: ignore[irreversible]", comment)
    committed_shop.write("shop", "0002_fill", source)

    report = run("check_migrations", "--since", "HEAD", status=1)

    assert "[irreversible]" not in report
    assert "doesn't recognize" not in report
    assert "needs a code" not in report


@pytest.mark.parametrize(
    "comment",
    [
        "# syzygy: ignore",
        "# syzygy: ignore[]",
        "# syzygy: ignore irreversible",
        "# syzygy: ignore=irreversible",
        "# syzygy: ignore[irreversible",
    ],
)
def test_ignore_comment_without_brackets_is_pointed_out(
    committed_shop: Project, comment: str
) -> None:
    source = SAVING_MIGRATION.replace("# syzygy: ignore[irreversible]", comment)
    committed_shop.write("shop", "0002_fill", source)

    report = run("check_migrations", "--since", "HEAD", status=1)

    assert "irreversible" in find_codes(report, "error", "warning")
    assert "needs a code in brackets" in report


def test_sentence_about_an_ignore_comment_ignores_nothing(
    committed_shop: Project,
) -> None:
    source = SAVING_MIGRATION.replace("# syzygy:", "# Don't add syzygy:")
    committed_shop.write("shop", "0002_fill", source)

    report = run("check_migrations", "--since", "HEAD", status=1)

    assert "irreversible" in find_codes(report, "error", "warning")


@every_encoding
def test_model_is_found_in_any_encoding(
    committed_shop: Project, monkeypatch: pytest.MonkeyPatch, encode: Encode
) -> None:
    """``missing-migration`` looks for an ignore comment in these lines."""
    source = (
        "from django.db import models\n"
        "class Review(models.Model):\n"
        "    # syzygy: ignore[missing-migration]\n"
        "    class Meta:\n"
        "        app_label = 'shop'\n"
    )
    committed_shop.path("shop", "_models").write_bytes(encode(source))
    monkeypatch.setitem(apps.all_models, "shop", dict(apps.all_models["shop"]))
    shop = apps.get_app_config("shop")
    monkeypatch.setattr(shop, "models", apps.all_models["shop"])
    import_module(f"{committed_shop.packages['shop']}._models")

    found = _find_source(migrations.CreateModel("Review", []), shop)

    assert found.first_line == 3
    assert found.lines[1] == "    # syzygy: ignore[missing-migration]\n"


@pytest.mark.parametrize(
    ("sql", "cell"),
    [
        ("UPDATE shop_product SET stock=id*2*3", r"shop_product SET stock=id\*2\*3"),
        ("UPDATE `shop_product` SET _a_=~b", r"\`shop_product\` SET \_a\_=\~b"),
        ("SELECT a[1](b), $1$, a__b", r"a\[1\](b), \$1\$, a__b"),
        (r"SELECT a\|b<c", r"a\\\|b&lt;c"),
    ],
)
def test_operation_stays_text_in_a_markdown_table(
    committed_shop: Project, sql: str, cell: str
) -> None:
    committed_shop.add("shop", "0002_sql", [migrations.RunSQL(sql, "")])
    committed_shop.ignore("undeclared-stage")

    report = run("check_migrations", "--since", "HEAD", "--format", "markdown")

    assert cell in report.splitlines()[2]


def test_backticks_do_not_end_the_code_block(committed_shop: Project) -> None:
    rename = migrations.AlterModelTable("Product", "a\r```\nb")
    committed_shop.add("shop", "0002_rename", [rename])

    report = run("check_migrations", "--since=HEAD", "--format=markdown", status=1)

    table, text = report.split("\n\n````text\n")
    assert r"a<br>\`\`\`<br>b" in table
    assert text.endswith("\n````\n")


@pytest.mark.parametrize("variable", ["GITHUB_WORKSPACE", "CI_PROJECT_DIR"])
def test_path_is_relative_to_the_workspace_without_a_repository(
    committed_shop: Project, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    rename = migrations.RenameField("Product", "name", "title")
    committed_shop.add("shop", "0002_rename", [rename])
    shutil.rmtree(".git")
    monkeypatch.delenv("GITHUB_WORKSPACE", raising=False)
    monkeypatch.setenv(variable, str(committed_shop.path("shop", "").parent))

    report = run("check_migrations", "--all", "--format", "github", status=1)

    assert report.startswith("::error file=0002_rename.py,")


@pytest.mark.parametrize(
    ("operations", "advice"),
    [
        ([migrations.AlterModelTable("Order", "b")], r'db_table = "\"order\""'),
        (
            [migrations.AlterField("Order", "size", models.IntegerField(null=True))],
            r'db_column="\"größe\\n\""',
        ),
        (
            [
                migrations.RemoveField("Order", "size"),
                migrations.AddField("Order", "sizes", models.IntegerField(null=True)),
            ],
            r'db_column="\"größe\\n\""',
        ),
    ],
)
def test_names_in_advice_are_python_strings(
    committed_shop: Project, operations: list[Any], advice: str
) -> None:
    fields: list[Any] = [
        ("id", models.BigAutoField(primary_key=True)),
        ("size", models.IntegerField(null=True, db_column=r'"größe\n"')),
    ]
    create = migrations.CreateModel("Order", fields, {"db_table": '"order"'})
    committed_shop.add("shop", "0002_order", [create])
    commit()
    committed_shop.add("shop", "0003_change", operations)

    report = run("check_migrations", "--since", "HEAD", status=1)

    assert advice in report
