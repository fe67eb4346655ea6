"""Run the README's examples against the example shop and check their output.

The README leaves out most of its setup, so each test supplies what one section needs.
"""

import doctest
import os
import re
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from textwrap import dedent

import pytest

from tests.settings import VENDOR
from tests.support import ROOT
from tests.support.clusters import server
from tests.support.example_shop import Shop, find_blocks, follow_story, succeed
from tests.support.plugin import require_program
from tests.support.processes import ForkServer
from tests.support.servers import free_port

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(VENDOR != "sqlite", reason="The shop uses SQLite."),
]

README = (ROOT / "README.rst").read_text()
_, *PARTS = re.split(r"^(.+)\n=+\n", README, flags=re.MULTILINE)
SECTIONS = dict(zip(PARTS[::2], PARTS[1::2], strict=True))
# The README's output may be wrapped or indented differently than the command's.
FLAGS = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE

OLD_COLUMNS = {"id", "name", "phone"}
NEW_COLUMNS = {"id", "name", "language"}


@pytest.fixture
def shop(deployed_shop: Path, tmp_path: Path, processes: ForkServer) -> Shop:
    return Shop(deployed_shop, tmp_path, processes)


@pytest.fixture
def redis_url() -> Iterator[str]:
    port = free_port()
    with server(port, "redis-server", "--save", "", "--port", str(port)):
        yield f"redis://127.0.0.1:{port}"


def find_examples(section: str, language: str) -> list[str]:
    blocks = find_blocks(SECTIONS[section])
    return [code for found, _, code in blocks if found == language]


def add_stage_settings(shop: Shop) -> None:
    """Copy both of the settings that the section "Stages" gives."""
    fallback, override = re.findall(r"``(MIGRATION_\w+ = .+?)``", SECTIONS["Stages"])
    shop.write(
        "config/settings.py", f"from syzygy import Stage\n{fallback}\n{override}"
    )


def replace_phone_with_language(shop: Shop) -> None:
    """Write the new release's model and migrations, without deploying them."""
    model = dedent("""
        class Customer(models.Model):
            name = models.CharField(max_length=100)
            language = models.CharField(max_length=5, default="en")
    """)
    shop.write("shop/models.py", model)
    output = succeed(shop, "makemigrations")
    assert output.splitlines()[-3:] == [
        "Stages:",
        "  pre-deploy   shop.0002_customer_language",
        "  post-deploy  shop.0003_remove_customer_phone",
    ]


def add_own_command(shop: Shop, name: str, *, status: int = 0) -> None:
    """Add a stand-in for "./roll-out" or "./roll-back" that copies the database."""
    path = shop.folder / name
    path.write_text(f"#!/bin/sh\ncp db.sqlite3 during.sqlite3\nexit {status}\n")
    path.chmod(0o755)


def start_script(shop: Shop, script: str, **variables: str) -> subprocess.Popen[str]:
    environment = {
        key: value for key, value in os.environ.items() if key[:6] != "DJANGO"
    }
    environment["PATH"] = os.pathsep.join(
        [str(Path(sys.executable).parent), os.environ["PATH"]]
    )
    return subprocess.Popen(
        [require_program("sh"), "-c", script],
        cwd=shop.folder,
        env=environment | variables,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
    )


def run_script(shop: Shop, script: str, **variables: str) -> int:
    with start_script(shop, script, **variables) as process:
        process.communicate()
    return process.returncode


def query(shop: Shop, sql: str, database: str = "db.sqlite3") -> set[object]:
    """Return the values in the query's first column."""
    with closing(sqlite3.connect(shop.folder / database)) as connection, connection:
        return {row[0] for row in connection.execute(sql)}


def get_customer_columns(shop: Shop, database: str = "db.sqlite3") -> set[object]:
    return query(shop, "SELECT name FROM pragma_table_info('shop_customer')", database)


def test_every_example_has_a_test() -> None:
    """If you add an example to the README, run it in this file and list it here."""
    examples = {
        title: languages
        for title, text in SECTIONS.items()
        if (languages := [language for language, _, _ in find_blocks(text)])
    }

    assert examples == {
        "Syzygy": ["sh"],
        # test_demo.py runs the demo, and .ci/run runs the tests' command.
        "Getting started": ["sh", "sh", "console"],
        "Stages": ["python"],
        "Checks": ["console"],
        "Multiple clusters": ["sh", "python"],
        "Rolling back": ["sh"],
    }


def test_rollout_has_the_columns_of_both_releases(shop: Shop) -> None:
    replace_phone_with_language(shop)
    add_own_command(shop, "roll-out")
    [script] = find_examples("Syzygy", "sh")

    assert run_script(shop, script) == 0

    assert get_customer_columns(shop, "during.sqlite3") == OLD_COLUMNS | NEW_COLUMNS
    assert get_customer_columns(shop) == NEW_COLUMNS


def test_failed_rollout_keeps_the_old_column(shop: Shop) -> None:
    replace_phone_with_language(shop)
    add_own_command(shop, "roll-out", status=1)
    [script] = find_examples("Syzygy", "sh")

    assert run_script(shop, script) == 1

    assert get_customer_columns(shop) == OLD_COLUMNS | NEW_COLUMNS


def test_plan_shows_sql_and_locks(shop: Shop) -> None:
    command = "migrate --pre-deploy --plan -v 2"
    assert f"``{command}``" in README
    replace_phone_with_language(shop)

    output = succeed(shop, command)

    assert "\"language\" varchar(5) DEFAULT 'en' NOT NULL" in output
    assert "blocks writes" in output
    assert get_customer_columns(shop) == OLD_COLUMNS


def test_deployment_prints_what_the_readme_shows(shop: Shop) -> None:
    section = SECTIONS["Getting started"]
    replace_phone_with_language(shop)

    follow_story(shop, section[section.index(".. code-block:: console") :])

    assert get_customer_columns(shop) == NEW_COLUMNS


def test_renamed_field_is_refused(shop: Shop) -> None:
    model = dedent("""
        class Product(models.Model):
            title = models.CharField(max_length=100)
            price = models.IntegerField()
    """)
    shop.write("shop/models.py", model)

    follow_story(shop, SECTIONS["Checks"], FLAGS)

    assert list(shop.folder.glob("shop/migrations/0002*")) == []


def test_commands_for_ci_accept_a_safe_release(shop: Shop) -> None:
    replace_phone_with_language(shop)
    # The first command is for the main branch, which the shop has already deployed.
    _, *commands = re.findall(r"``manage\.py (.+?)``", SECTIONS["Getting started"])

    check, review, plan = (succeed(shop, command) for command in commands)

    assert check == "System check identified no issues (0 silenced)."
    assert review == "Checked 2 migrations: no errors or warnings."
    assert "shop.0002" in plan


def test_declared_stage_postpones_the_data_migration(shop: Shop) -> None:
    replace_phone_with_language(shop)
    succeed(shop, "migrate")
    query(shop, "UPDATE shop_product SET price = -1")
    [migration] = find_examples("Stages", "python")
    shop.write("shop/migrations/0004_fix_prices.py", migration)

    succeed(shop, "migrate --pre-deploy")
    assert query(shop, "SELECT price FROM shop_product") == {-1}

    succeed(shop, "migrate")
    assert query(shop, "SELECT price FROM shop_product") == {0}


def install_blog(shop: Shop, name: str, operation: str) -> None:
    """Deploy a third-party app, and then upgrade it to a version with one migration."""
    first = dedent("""
        from django.db import migrations, models

        class Migration(migrations.Migration):
            operations = [
                migrations.CreateModel(
                    "Post",
                    [
                        ("id", models.AutoField(primary_key=True)),
                        ("summary", models.TextField()),
                    ],
                )
            ]
    """)
    second = dedent(f"""
        from django.db import migrations

        class Migration(migrations.Migration):
            dependencies = [("blog", "0001_initial")]
            operations = [migrations.{operation}]
    """)
    settings = dedent("""
        import sys

        sys.path.append(str(Path("site-packages").resolve()))
        INSTALLED_APPS.append("blog")
    """)
    shop.write("site-packages/blog/__init__.py", "")
    shop.write("site-packages/blog/migrations/0001_initial.py", first)
    shop.write("config/settings.py", settings)
    succeed(shop, "migrate")
    shop.write(f"site-packages/blog/migrations/{name}.py", second)


def test_settings_reject_an_unsafe_third_party_migration(shop: Shop) -> None:
    install_blog(shop, "0002_rename", 'RenameField("post", "summary", "teaser")')
    succeed(shop, "migrate --pre-deploy --plan")  # It's accepted by default.
    add_stage_settings(shop)

    output, status = shop.run("python manage.py migrate --pre-deploy")

    assert status != 0
    assert "blog.0002_rename was rejected" in output


def test_settings_postpone_a_third_party_migration(shop: Shop) -> None:
    operation = "RunSQL(\"UPDATE blog_post SET summary = 'Filled'\", '')"
    install_blog(shop, "0042_fill_summaries", operation)
    query(shop, "INSERT INTO blog_post (summary) VALUES ('')")
    add_stage_settings(shop)

    succeed(shop, "migrate --pre-deploy")
    assert query(shop, "SELECT summary FROM blog_post") == {""}

    succeed(shop, "migrate")
    assert query(shop, "SELECT summary FROM blog_post") == {"Filled"}


def test_check_rejects_a_migration_that_needs_both_stages(shop: Shop) -> None:
    migration = dedent("""
        from django.db import migrations, models

        class Migration(migrations.Migration):
            dependencies = [("shop", "0001_initial")]
            operations = [
                migrations.AddField("customer", "email", models.EmailField(null=True)),
                migrations.RemoveField("customer", "phone"),
            ]
    """)
    shop.write("shop/migrations/0002_contact.py", migration)

    output, status = shop.run("python manage.py check")

    assert status == 1
    assert "[ambiguous-stage]" in output
    assert "HINT: Split the migration into these files" in output


def deploy_in_three_clusters(shop: Shop) -> None:
    """Run the README's commands three times at once. Each migration must run once."""
    [commands] = find_examples("Multiple clusters", "sh")
    script = f"set -e\n{commands}"
    with ExitStack() as stack:
        clusters = [stack.enter_context(start_script(shop, script)) for _ in range(3)]
        output = "".join(cluster.communicate()[0] for cluster in clusters)

    assert [cluster.returncode for cluster in clusters] == [0, 0, 0], output
    assert "Waiting for a quorum of 3" in output
    assert output.count("Applying shop.0002_customer_language... OK") == 1
    assert output.count("Applying shop.0003_remove_customer_phone... OK") == 1
    assert get_customer_columns(shop) == NEW_COLUMNS


def test_clusters_coordinate_through_a_table(shop: Shop) -> None:
    replace_phone_with_language(shop)

    deploy_in_three_clusters(shop)

    assert "syzygy_quorum" in query(shop, "SELECT name FROM sqlite_master")


def test_clusters_coordinate_through_a_cache(shop: Shop, redis_url: str) -> None:
    replace_phone_with_language(shop)
    caches = {
        "default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
        "quorum": {
            "BACKEND": "django.core.cache.backends.redis.RedisCache",
            "LOCATION": redis_url,
        },
    }
    [setting] = find_examples("Multiple clusters", "python")
    shop.write("config/settings.py", f"CACHES = {caches!r}\n{setting}")

    deploy_in_three_clusters(shop)

    assert "syzygy_quorum" not in query(shop, "SELECT name FROM sqlite_master")


def test_rollback_restores_the_column_without_its_data(shop: Shop) -> None:
    status = succeed(shop, "migrate --status")
    [fingerprint] = re.findall(r"This code is release (\w+)", status)
    assert query(shop, "SELECT phone FROM shop_customer") != {""}
    replace_phone_with_language(shop)
    succeed(shop, "migrate --pre-deploy")
    succeed(shop, "migrate")
    add_own_command(shop, "roll-back")
    [script] = find_examples("Rolling back", "sh")

    assert run_script(shop, script, OLD_RELEASE=fingerprint) == 0

    assert get_customer_columns(shop, "during.sqlite3") == OLD_COLUMNS | NEW_COLUMNS
    assert get_customer_columns(shop) == OLD_COLUMNS
    assert query(shop, "SELECT phone FROM shop_customer") == {""}
